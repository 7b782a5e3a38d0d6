//! Measures the throughput of each topic and the lag of each group.

use std::collections::BTreeMap;
use std::time::Instant;

use taffrail::Timestamp;
use taffrail::clock::{Clock as _, SystemClock};
use taffrail::partition::{PartitionStatus, ReadOnlyPartition};
use taffrail::tools::{ReadOnlyLog, StoredTopic};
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

/// The state of a topic in its latest sample.
struct SampledTopic {
    time: Instant,
    partitions: BTreeMap<u32, SampledPartition>,
}

/// The reader of a partition, and its status in the latest sample.
struct SampledPartition {
    reader: ReadOnlyPartition,
    status: PartitionStatus,
}

pub(super) struct Sampler {
    log: ReadOnlyLog,
    /// The id in the key distinguishes a recreated topic.
    topics: BTreeMap<(String, TopicId), SampledTopic>,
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
        let mut topics = self.sample_topics(&mut errors);
        let mut groups = self.sample_groups(&mut errors);
        sort_highest_first(&mut topics);
        sort_highest_first(&mut groups);
        Sample { time: SystemClock.wall(), topics, groups, errors }
    }

    fn sample_topics(&mut self, errors: &mut Vec<String>) -> Vec<Entry> {
        let mut previous_topics = std::mem::take(&mut self.topics);
        let topics = ok_or_record(self.log.list_topics(), errors).unwrap_or_default();
        let mut entries = Vec::new();
        for topic in topics.iter().filter(|topic| !topic.is_internal) {
            let previous = previous_topics.remove(&(topic.name.clone(), topic.id));
            entries.extend(ok_or_record(self.sample_topic(topic, previous), errors));
        }
        entries
    }

    fn sample_groups(&self, errors: &mut Vec<String>) -> Vec<Entry> {
        let groups = ok_or_record(self.log.list_groups(), errors).unwrap_or_default();
        let mut entries = Vec::new();
        for group in groups {
            entries.extend(ok_or_record(self.sample_group(group.name), errors));
        }
        entries
    }

    fn sample_topic(&mut self, topic: &StoredTopic, previous: Option<SampledTopic>) -> taffrail::Result<Entry> {
        let now = Instant::now();
        let previous_time = previous.as_ref().map(|previous| previous.time);
        let mut previous_partitions = previous.map_or_default(|previous| previous.partitions);
        let mut partitions = BTreeMap::new();
        let mut new_records = 0;
        let mut new_bytes = 0;
        let mut size_bytes = 0;
        for &index in &topic.partitions {
            let previous = previous_partitions.remove(&index);
            let previous_status = previous.as_ref().map(|previous| previous.status);
            let mut reader = match previous {
                Some(previous) => previous.reader,
                None => self.log.partition((&topic.name, index))?,
            };
            let status = reader.status()?;
            if let Some(before) = previous_status {
                new_records += status.log_end_offset.0.saturating_sub(before.log_end_offset.0);
                new_bytes += status.appended_bytes - before.appended_bytes;
            }
            size_bytes += status.size_bytes;
            partitions.insert(index, SampledPartition { reader, status });
        }
        self.topics.insert((topic.name.clone(), topic.id), SampledTopic { time: now, partitions });

        let mut rate = None;
        let mut byte_rate = None;
        if let Some(previous_time) = previous_time {
            let micros = now.duration_since(previous_time).as_micros().max(1);
            rate = Some(new_records as f64 * 1e6 / micros as f64);
            byte_rate = u64::try_from(u128::from(new_bytes) * 1_000_000 / micros).ok();
        }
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

fn ok_or_record<T>(result: taffrail::Result<T>, errors: &mut Vec<String>) -> Option<T> {
    if let Err(error) = &result {
        errors.push(describe_error(error));
    }
    result.ok()
}

fn sort_highest_first(entries: &mut [Entry]) {
    let value = |entry: &Entry| entry.value.unwrap_or(0.0);
    entries.sort_by(|a, b| value(b).total_cmp(&value(a)));
}
