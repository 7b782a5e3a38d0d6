//! Reads the records and batches of a partition, and compares them with its entry in `expected.json.gz`.

use serde_json::{Value, json};
use taffrail::partition::FetchData;
use taffrail::record::{Batch, ControlRecord, RecordView};
use taffrail::{IsolationLevel, Offset, ReadOptions, Result};

/// Reads a partition from an offset.
pub(crate) type Fetch<'a> = &'a dyn Fn(Offset, ReadOptions) -> Result<FetchData>;

/// What a partition must contain.
pub(crate) struct ExpectedPartition {
    /// The name in messages.
    pub(crate) name: String,
    is_compacted: bool,
    /// Whether markers can raise the high watermark.
    pub(crate) has_transactions: bool,
    pub(crate) log_start: Offset,
    pub(crate) high_watermark: Offset,
    records: Vec<Value>,
    read_committed: Vec<Value>,
    batches: Vec<Value>,
    /// The archive's high watermark. Only the batches below it are listed.
    batches_end: Offset,
}

impl ExpectedPartition {
    pub(crate) fn new(name: String, entry: &Value, is_compacted: bool) -> Self {
        let high_watermark = Offset(number(&entry["high_watermark"]));
        Self {
            name,
            is_compacted,
            has_transactions: array(&entry["batches"]).iter().any(|batch| batch[6] == "transactional"),
            log_start: Offset(number(&entry["log_start"])),
            high_watermark,
            records: array(&entry["records"]).to_vec(),
            read_committed: array(&entry["read_committed"]).to_vec(),
            batches: array(&entry["batches"]).to_vec(),
            batches_end: high_watermark,
        }
    }

    /// Adds a committed record without headers, which must have been appended at the high watermark.
    pub(crate) fn push(&mut self, offset: Offset, timestamp: i64, key: &str, value: &str) {
        assert_eq!(offset, self.high_watermark, "offset of a new record in {}", self.name);
        self.records.push(json!([offset.0, timestamp, key, value, []]));
        self.read_committed.push(offset.0.into());
        self.high_watermark = Offset(offset.0 + 1);
    }

    /// Checks the offsets, records and batches that `ReadUncommitted` returns.
    pub(crate) fn check_uncommitted(&self, fetch: Fetch<'_>) {
        let mut records = Vec::new();
        let mut batches = Vec::new();
        self.read(fetch, IsolationLevel::ReadUncommitted, &mut |data| {
            for record in data {
                records.push(record_row(&record));
            }
            for batch in data.batches() {
                // Compaction replaces a batch whose records are all outdated with an empty one that has no producer.
                let fills_gap = batch.header().record_count() == 0 && batch.header().producer_id().is_none();
                if batch.header().base_offset() < self.batches_end && !(self.is_compacted && fills_gap) {
                    batches.push(batch_row(&batch));
                }
            }
        });
        if self.is_compacted {
            self.assert_equal("latest records", &latest_of_each_key(&records), &latest_of_each_key(&self.records));
            self.assert_common_rows_equal("records", &records, &self.records);
            self.assert_common_rows_equal("batches", &batches, &self.batches);
            return;
        }
        // A read skips the markers that are alone in the last segment, so either list can lack markers at its end.
        let common = batches.len().min(self.batches.len());
        for list in [&batches, &self.batches] {
            if let Some(batch) = list[common..].iter().find(|batch| !is_marker(batch)) {
                panic!("the batch {batch} of {} is missing or unexpected", self.name);
            }
        }
        self.assert_equal("records", &records, &self.records);
        self.assert_equal("batches", &batches[..common], &self.batches[..common]);
    }

    /// Checks the offsets that `ReadCommitted` returns. No transaction may be open.
    pub(crate) fn check_committed(&self, fetch: Fetch<'_>) {
        let mut offsets = Vec::new();
        self.read(fetch, IsolationLevel::ReadCommitted, &mut |data| {
            for record in data {
                offsets.push(Value::from(record.offset().0));
            }
        });
        let mut expected = self.read_committed.clone();
        if self.is_compacted {
            let latest = latest_of_each_key(&self.records);
            let is_latest = |offset: &Value| latest.iter().any(|record| record[0] == *offset);
            offsets.retain(is_latest);
            expected.retain(is_latest);
        }
        self.assert_equal("committed offsets", &offsets, &expected);
    }

    fn read(&self, fetch: Fetch<'_>, isolation: IsolationLevel, consume: &mut dyn FnMut(&FetchData)) {
        let name = &self.name;
        let mut next = self.log_start;
        loop {
            let data = match fetch(next, ReadOptions::new().isolation_level(isolation)) {
                Ok(data) => data,
                Err(error) => panic!("cannot read {name} at {next}: {error}"),
            };
            assert_eq!(data.log_start_offset(), self.log_start, "log start of {name}");
            assert_eq!(data.high_watermark(), self.high_watermark, "high watermark of {name}");
            consume(&data);
            if data.next_offset() == self.high_watermark {
                return;
            }
            assert!(data.next_offset() > next, "{isolation:?} stops at {next} in {name}");
            next = data.next_offset();
        }
    }

    fn assert_equal(&self, what: &str, actual: &[Value], expected: &[Value]) {
        for index in 0..actual.len().max(expected.len()) {
            let [actual, expected] = [actual, expected].map(|rows| rows.get(index).unwrap_or(&Value::Null));
            assert!(actual == expected, "the {what} of {} have {actual} in place of {expected}", self.name);
        }
    }

    /// Compares the rows whose offset is in both lists. Each replica compacts at its own pace, so either list can have
    /// rows that the other lacks.
    fn assert_common_rows_equal(&self, what: &str, actual: &[Value], expected: &[Value]) {
        for row in actual {
            if let Some(expected) = expected.iter().find(|expected| expected[0] == row[0]) {
                assert!(row == expected, "the {what} of {} have {row} in place of {expected}", self.name);
            }
        }
    }
}

/// Returns the elements of an array, or none if the field is absent.
pub(crate) fn array(value: &Value) -> &[Value] {
    if value.is_null() { &[] } else { value.as_array().expect("the field should be an array") }
}

/// Returns the fields of an object, or none if the field is absent.
pub(crate) fn object(value: &Value) -> Vec<(&String, &Value)> {
    if value.is_null() {
        Vec::new()
    } else {
        value.as_object().expect("the field should be an object").iter().collect()
    }
}

pub(crate) fn number(value: &Value) -> u64 {
    value.as_u64().expect("the field should be a number")
}

/// Returns bytes as a string with one character for each.
pub(crate) fn latin1(bytes: Option<&[u8]>) -> Value {
    let Some(bytes) = bytes else { return Value::Null };
    let mut text = String::with_capacity(2 * bytes.len());
    for &byte in bytes {
        text.push(char::from(byte));
    }
    Value::String(text)
}

fn record_row(record: &RecordView<'_>) -> Value {
    let mut headers = Vec::new();
    for header in record.headers() {
        headers.push(Value::Array(vec![latin1(Some(header.name())), latin1(header.value())]));
    }
    let timestamp = record.timestamp().map(|timestamp| timestamp.0);
    let (key, value) = (latin1(record.key()), latin1(record.value()));
    Value::Array(vec![record.offset().0.into(), timestamp.into(), key, value, Value::Array(headers)])
}

fn batch_row(batch: &Batch<'_>) -> Value {
    let header = batch.header();
    let kind = match batch.control() {
        Some(ControlRecord::Abort { .. }) => "abort",
        Some(ControlRecord::Commit { .. }) => "commit",
        Some(other) => panic!("unexpected control record: {other:?}"),
        None if header.is_transactional() => "transactional",
        None => "plain",
    };
    Value::Array(vec![
        header.base_offset().0.into(),
        header.last_offset().0.into(),
        header.leader_epoch().map(|epoch| i64::from(epoch.0)).into(),
        header.producer_id().map(|id| id.0).into(),
        header.producer_epoch().map(|epoch| i64::from(epoch.0)).into(),
        header.base_sequence().map(|sequence| i64::from(sequence.0)).into(),
        kind.into(),
    ])
}

fn is_marker(batch: &Value) -> bool {
    batch[6] == "abort" || batch[6] == "commit"
}

fn latest_of_each_key(records: &[Value]) -> Vec<Value> {
    let mut latest: Vec<Value> = Vec::new();
    for record in records {
        latest.retain(|earlier| earlier[2] != record[2]);
        latest.push(record.clone());
    }
    latest
}
