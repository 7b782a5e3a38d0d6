//! Measures the throughput of each topic and the lag of each group.

use std::collections::BTreeMap;
use std::time::Instant;

use taffrail::Timestamp;
use taffrail::admin::{ReadOnlyLog, StoredTopic};
use taffrail::clock::{Clock as _, SystemClock};
use taffrail::partition::{PartitionStatus, ReadOnlyPartition};
use taffrail::types::TopicId;

use crate::output::{Cell, Row, describe_error};

/// The state of the log at one time.
pub(super) struct Sample {
    pub(super) time: Timestamp,
    /// Sorted by records per second, highest first.
    pub(super) topics: Vec<Entry>,
    /// Sorted by lag, highest first.
    pub(super) groups: Vec<Entry>,
    /// The reasons why topics or groups are missing from this sample.
    pub(super) errors: Vec<String>,
}

/// One topic or group in a sample.
pub(super) struct Entry {
    pub(super) name: String,
    /// The value for the graph, if it is known: records per second for a topic, or lag in records for a group.
    pub(super) value: Option<f64>,
    pub(super) row: Row,
}

/// The readers of a topic's partitions, each with its status in the previous sample.
type Readers = BTreeMap<u32, (ReadOnlyPartition, PartitionStatus)>;

pub(super) struct Sampler {
    log: ReadOnlyLog,
    /// The time of each topic's previous sample, and its readers. The id in the key distinguishes a recreated topic.
    topics: BTreeMap<(String, TopicId), (Instant, Readers)>,
}

#[expect(clippy::cast_precision_loss, reason = "rates and graphs need not be exact")]
impl Sampler {
    pub(super) fn new(log: ReadOnlyLog) -> Self {
        Self { log, topics: BTreeMap::new() }
    }

    /// Takes a sample. A topic or group that cannot be read is left out and reported in `errors`. That does not fail
    /// the whole sample, because the application can delete a topic or group at any time.
    pub(super) fn sample(&mut self) -> Sample {
        let mut errors = Vec::new();
        let mut record = |error: taffrail::Error| errors.push(describe_error(&error));
        let mut previous = std::mem::take(&mut self.topics);
        let mut topics = Vec::new();
        for topic in self.log.topics().map_err(&mut record).iter().flatten().filter(|topic| !topic.is_internal) {
            let previous = previous.remove(&(topic.name.clone(), topic.id));
            topics.extend(self.sample_topic(topic, previous).map_err(&mut record));
        }
        let mut groups = Vec::new();
        for group in self.log.list_groups().map_err(&mut record).into_iter().flatten() {
            groups.extend(self.sample_group(group.name).map_err(&mut record));
        }
        for entries in [&mut topics, &mut groups] {
            entries.sort_by(|a, b| b.value.unwrap_or(0.0).total_cmp(&a.value.unwrap_or(0.0)));
        }
        Sample { time: SystemClock.wall(), topics, groups, errors }
    }

    fn sample_topic(&mut self, topic: &StoredTopic, previous: Option<(Instant, Readers)>) -> taffrail::Result<Entry> {
        let (previous_time, previous_readers) = previous.unzip();
        let (now, mut previous_readers) = (Instant::now(), previous_readers.unwrap_or_default());
        let (mut readers, mut records, mut bytes, mut size_bytes) = (Readers::new(), 0, 0, 0);
        for &index in &topic.partitions {
            let (mut reader, before) = match previous_readers.remove(&index) {
                Some((reader, status)) => (reader, Some(status)),
                None => (self.log.partition(&topic.name, index)?, None),
            };
            let status = reader.status()?;
            let before = before.unwrap_or(status);
            records += status.log_end_offset.0.saturating_sub(before.log_end_offset.0);
            bytes += status.appended_bytes - before.appended_bytes;
            size_bytes += status.size_bytes;
            readers.insert(index, (reader, status));
        }
        self.topics.insert((topic.name.clone(), topic.id), (now, readers));
        let micros = previous_time.map(|time| now.duration_since(time).as_micros().max(1));
        let rate = micros.map(|micros| records as f64 * 1e6 / micros as f64);
        let byte_rate = micros.and_then(|micros| u64::try_from(u128::from(bytes) * 1_000_000 / micros).ok());
        let row = vec![
            ("topic", Cell::text(&topic.name)),
            ("partitions", Cell::count(topic.partitions.len())),
            ("records_per_second", rate.map(Cell::Rate).into()),
            ("bytes_per_second", byte_rate.map(Cell::Bytes).into()),
            ("size_bytes", Cell::Bytes(size_bytes)),
        ];
        Ok(Entry { name: topic.name.clone(), value: rate, row })
    }

    fn sample_group(&self, name: String) -> taffrail::Result<Entry> {
        let lag = self.log.lag(&name)?.total;
        let row = vec![
            ("group", Cell::text(&name)),
            ("lag", Cell::Number(lag.records)),
            ("time_lag_ms", lag.time.into()),
            ("records_per_second", lag.consume_rate.map(|rate| Cell::Rate(rate.records)).into()),
            ("time_to_catch_up_ms", lag.time_to_catch_up.into()),
            ("time_to_deletion_ms", lag.time_to_deletion.into()),
            ("lost", Cell::Number(lag.lost)),
        ];
        Ok(Entry { name, value: Some(lag.records as f64), row })
    }
}
