//! An exactly-once pipeline, and checks that a backup of its log is consistent.
//!
//! One producer writes consecutive numbers to both partitions of `input` and to one key of the compacted topic `last`.
//! Another copies `input-0` to the topic `copied`, and commits the consumed offsets in the same transaction. The group
//! `audit` also reads `input-0`, but commits its offsets without transactions.

use std::time::Duration;

use taffrail::config::CleanupPolicy;
use taffrail::partition::ReadOnlyPartition;
use taffrail::producer::TransactionalProducer;
use taffrail::{Consumer, Log, Offset, ReadOptions, Record, TopicConfig};

pub(crate) struct Pipeline {
    log: Log,
    /// Writes the consecutive numbers.
    counter: TransactionalProducer,
    copier: TransactionalProducer,
    input: Consumer,
    audit: Consumer,
    /// The number of values that have been committed to `input`.
    pub(crate) count: usize,
}

impl Pipeline {
    pub(crate) fn new(log: &Log) -> Self {
        let config = TopicConfig::new().segment_bytes(16 << 10);
        log.create_topic("input", config.clone().partitions(2)).unwrap();
        log.create_topic("copied", config.clone()).unwrap();
        log.create_topic("last", config.cleanup_policy(CleanupPolicy::Compact)).unwrap();
        let counter = log.transactional_producer("counter").open().unwrap();
        let copier = log.transactional_producer("copier").open().unwrap();
        let input = log.consumer("copier").assign([("input", 0)]).open().unwrap();
        let audit = log.consumer("audit").assign([("input", 0)]).open().unwrap();
        Self { log: log.clone(), counter, copier, input, audit, count: 0 }
    }

    /// Commits the next number, copies the new input, and commits the offset of `audit`. Every fourth step starts with
    /// an aborted transaction.
    pub(crate) fn step(&mut self) {
        if self.count.is_multiple_of(4) {
            self.write("aborted", /* commit */ false);
        }
        self.write(&self.count.to_string(), /* commit */ true);
        self.count += 1;

        let mut transaction = self.input.begin_transaction(&mut self.copier).unwrap();
        for record in &transaction.poll(Duration::ZERO).unwrap() {
            transaction.send("copied", Record::new(record.value_str().unwrap())).unwrap();
        }
        transaction.commit().unwrap();
        self.audit.poll(Duration::ZERO).unwrap();
        self.audit.commit().unwrap();
    }

    pub(crate) fn compact(&self) {
        self.log.partition(("last", 0)).unwrap().roll().unwrap();
        self.log.compact(("last", 0)).unwrap();
    }

    fn write(&mut self, value: &str, commit: bool) {
        let transaction = self.counter.begin().unwrap();
        for (topic, partition) in [("input", 0), ("input", 1), ("last", 0)] {
            transaction.send(topic, Record::new(value).key("key").partition(partition)).unwrap().wait().unwrap();
        }
        if commit { transaction.commit() } else { transaction.abort() }.unwrap();
    }
}

/// Asserts that the topics and committed offsets of a restored or recovered log agree with each other. Returns the
/// number of values in each partition of `input`.
pub(crate) fn check_restored(log: &Log) -> usize {
    assert!(log.recovery_problems().is_empty(), "{:?}", log.recovery_problems());
    let end = log.partition(("input", 0)).unwrap().log_end_offset();
    // Opening a producer ends any open transaction with the same transactional id.
    for id in ["counter", "copier"] {
        log.transactional_producer(id).open().unwrap();
    }
    let committed_offset = |group: &str| {
        let offsets = log.describe_group(group).map_or_default(|group| group.offsets);
        offsets.first().map_or(Offset::ZERO, |offset| offset.committed.offset)
    };
    let copier = committed_offset("copier");
    let audit = committed_offset("audit");
    assert!(copier.max(audit) <= end, "offsets {copier} and {audit} are ahead of {end}");
    let input = values_below(log, "input", 0, Offset::MAX);
    assert_eq!(input, numbers(0..input.len()));
    assert_eq!(values_below(log, "input", 1, Offset::MAX), input);
    assert_eq!(values_below(log, "last", 0, Offset::MAX).last(), input.last());
    assert_eq!(values_below(log, "copied", 0, Offset::MAX), values_below(log, "input", 0, copier));
    input.len()
}

pub(crate) fn numbers(range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

/// Returns the committed values below `end`.
pub(crate) fn values_below(log: &Log, topic: &str, index: u32, end: Offset) -> Vec<String> {
    let partition = log.partition((topic, index)).unwrap();
    let mut values = Vec::new();
    let mut offset = partition.log_start_offset();
    while offset < partition.last_stable_offset() {
        let fetched = partition.read(offset, ReadOptions::new()).unwrap();
        let records = fetched.iter().filter(|record| record.offset() < end);
        values.extend(records.map(|record| record.value_str().unwrap().to_owned()));
        offset = fetched.next_offset();
    }
    values
}

/// Reads committed values, at least up to the current last stable offset.
pub(crate) fn read_values(partition: &mut ReadOnlyPartition, max_bytes: usize) -> taffrail::Result<Vec<String>> {
    let mut values = Vec::new();
    let end = partition.status()?.last_stable_offset;
    loop {
        let fetched = partition.read(ReadOptions::new().max_bytes(max_bytes))?;
        values.extend(fetched.iter().map(|record| record.value_str().unwrap().to_owned()));
        if fetched.next_offset() >= end {
            return Ok(values);
        }
    }
}

/// Appends one batch per number to partition 0. The record's value is the number, its key is the number's last digit,
/// and its timestamp is 1,000,000 plus the number.
pub(crate) fn append_numbers(log: &Log, topic: &str, range: std::ops::Range<usize>) {
    let producer = log.producer().open().unwrap();
    for value in numbers(range) {
        let timestamp = taffrail::Timestamp(1_000_000 + value.parse::<i64>().unwrap());
        let record = Record::new(&value).key(&value[value.len() - 1..]).partition(0).timestamp(timestamp);
        producer.send(topic, record).unwrap().wait().unwrap();
    }
}
