//! An oracle for crash tests. It tracks which records were appended, acknowledged and read, and checks a recovered
//! partition against them.

use std::collections::BTreeMap;

use taffrail::partition::ReadLimit;
use taffrail::types::IsolationLevel;
use taffrail::{BatchBuilder, Offset, Partition, ReadOptions, Record};

/// The record values of one batch.
pub type Values = Vec<Vec<u8>>;

/// The history of one partition as the application observed it.
#[derive(Clone, Debug, Default)]
pub struct Oracle {
    /// Every attempted append, by base offset. An offset has several entries if it was reused after a truncation or
    /// crash.
    pub attempted: BTreeMap<u64, Vec<Values>>,
    /// The values of the records that were acknowledged as durable, by offset.
    pub acknowledged: BTreeMap<u64, Vec<u8>>,
    /// The values of the records that a reader fetched below the high watermark, by offset.
    pub observed: BTreeMap<u64, Vec<u8>>,
    /// The upper bound for the recovered log start offset: the highest value ever requested.
    pub max_log_start: u64,
    /// The lower bound for the recovered log start offset: its value after the last completed deletion.
    pub min_log_start: u64,
    /// A counter that gives each record a unique value.
    next_value: u64,
}

/// The record values of every batch in a partition, by base offset.
pub type Content = BTreeMap<u64, Values>;

impl Oracle {
    /// Builds a batch of `records` records with unique values, each padded to `bytes` bytes.
    pub fn next_batch(&mut self, records: u64, bytes: usize) -> (BatchBuilder, Values) {
        let mut builder = BatchBuilder::new();
        let mut values = Values::new();
        for _ in 0..records {
            let mut value = format!("value-{}-", self.next_value).into_bytes();
            value.resize(value.len().max(bytes), b'.');
            self.next_value += 1;
            let timestamp = taffrail::Timestamp(1_000 + self.next_value.cast_signed());
            builder.push(&Record::new(&value).key("key").timestamp(timestamp)).unwrap();
            values.push(value);
        }
        (builder, values)
    }

    /// Records an append attempt. Call this before appending.
    pub fn record_attempt(&mut self, base_offset: Offset, values: &Values) {
        self.attempted.entry(base_offset.0).or_default().push(values.clone());
    }

    pub fn record_ack(&mut self, base_offset: Offset, values: &Values) {
        for (offset, value) in (base_offset.0..).zip(values) {
            self.acknowledged.insert(offset, value.clone());
        }
    }

    /// Stops requiring the records at or after `offset` to survive. Call this before a forced truncation.
    pub fn forget_from(&mut self, offset: u64) {
        self.acknowledged.retain(|record_offset, _| *record_offset < offset);
        self.observed.retain(|record_offset, _| *record_offset < offset);
    }

    /// Records a completed truncation. The truncated batches must never reappear.
    pub fn record_truncation(&mut self, end: Offset) {
        self.attempted.retain(|offset, _| *offset < end.0);
    }

    /// Reads all visible records and requires them to survive from now on.
    pub fn observe(&mut self, partition: &Partition) {
        let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted);
        let mut offset = partition.log_start_offset();
        while let Ok(fetched) = partition.try_read(offset, options) {
            for record in &fetched {
                self.observed.insert(record.offset().0, record.value().unwrap().to_vec());
            }
            if fetched.is_empty() {
                break;
            }
            offset = fetched.next_offset();
        }
    }

    /// Checks the invariants of a partition recovered after a power loss or process crash, and returns its content.
    pub fn check(&self, partition: &Partition) -> Content {
        let content = read_content(partition);
        let start = partition.log_start_offset().0;
        assert!(
            start <= self.max_log_start,
            "log start offset {start} is above the highest requested value, {}",
            self.max_log_start
        );
        assert!(start >= self.min_log_start, "log start offset {start} moved back below {}", self.min_log_start);
        for (base, values) in &content {
            let attempted = self.attempted.get(base).map_or_default(Vec::as_slice);
            assert!(attempted.contains(values), "the batch at offset {base} was never appended there");
        }
        let records = records(&content);
        Self::assert_present("acknowledged", &self.acknowledged, &records, start);
        Self::assert_present("observed", &self.observed, &records, start);
        content
    }

    fn assert_present(kind: &str, required: &BTreeMap<u64, Vec<u8>>, records: &BTreeMap<u64, Vec<u8>>, start: u64) {
        for (offset, value) in required.range(start..) {
            let actual = records.get(offset).map(|value| String::from_utf8_lossy(value));
            let expected = String::from_utf8_lossy(value);
            assert_eq!(actual.as_deref(), Some(&*expected), "{kind} record at offset {offset}");
        }
    }
}

/// Reads up to the log end offset, asserting that offsets are contiguous and batches are complete.
pub fn read_content(partition: &Partition) -> Content {
    let options =
        ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted).up_to(ReadLimit::LogEnd).max_bytes(10_000);
    let mut content = Content::new();
    let mut offset = partition.log_start_offset();
    let mut expected_base = None;
    while offset < partition.log_end_offset() {
        // An injected one-shot fault may hit this read, so retry once.
        let fetched = partition.try_read(offset, options).or_else(|_| partition.try_read(offset, options));
        let fetched = fetched.unwrap();
        assert!(
            !fetched.is_empty(),
            "empty read at offset {offset}, below log end offset {}",
            partition.log_end_offset()
        );
        for batch in fetched.batches() {
            let header = batch.header();
            let base = header.base_offset();
            assert!(
                expected_base.is_none_or(|expected_base| expected_base == base),
                "expected base offset {expected_base:?}, found {base}"
            );
            expected_base = Some(header.next_offset());
            let values: Values = batch.records().map(|record| record.value().unwrap().to_vec()).collect();
            assert_eq!(values.len() as u64, header.next_offset().0 - base.0, "incomplete batch at offset {base}");
            content.insert(base.0, values);
        }
        offset = fetched.next_offset();
    }
    content
}

/// Flattens `content` into a map from offset to record value.
pub fn records(content: &Content) -> BTreeMap<u64, Vec<u8>> {
    content.iter().flat_map(|(base, values)| (*base..).zip(values.iter().cloned())).collect()
}
