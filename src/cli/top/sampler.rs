//! Measures the throughput of each topic and the lag of each group.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use taffrail::Timestamp;
use taffrail::clock::{Clock as _, SystemClock};
use taffrail::types::TopicId;

use crate::Result;
use crate::backend::{Backend, Status, Topic};
use crate::output::{Cell, Row, describe_error};

/// The state of the log at one time.
pub(super) struct Sample {
    pub(super) time: Timestamp,
    pub(super) title: String,
    /// How far the sample can be behind the log, if that is known.
    pub(super) staleness: Option<Duration>,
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
    partitions: BTreeMap<u32, Status>,
}

pub(super) struct Sampler<'a> {
    log: Box<dyn Backend + 'a>,
    /// The id in the key distinguishes a recreated topic.
    topics: BTreeMap<(String, TopicId), SampledTopic>,
}

#[expect(clippy::cast_precision_loss, reason = "rates and graphs need not be exact")]
impl<'a> Sampler<'a> {
    pub(super) fn new(log: Box<dyn Backend + 'a>) -> Self {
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
        let title = ok_or_record(self.log.title(), &mut errors).unwrap_or_default();
        let staleness = ok_or_record(self.log.staleness(), &mut errors);
        Sample { time: SystemClock.wall(), title, staleness, topics, groups, errors }
    }

    fn sample_topics(&mut self, errors: &mut Vec<String>) -> Vec<Entry> {
        let mut previous_topics = std::mem::take(&mut self.topics);
        let topics = ok_or_record(self.log.topics(), errors).unwrap_or_default();
        let mut entries = Vec::new();
        for topic in topics.iter().filter(|topic| !topic.is_internal) {
            let previous = previous_topics.remove(&(topic.name.clone(), topic.id));
            entries.extend(ok_or_record(self.sample_topic(topic, previous), errors));
        }
        entries
    }

    fn sample_groups(&mut self, errors: &mut Vec<String>) -> Vec<Entry> {
        let groups = ok_or_record(self.log.group_names(), errors).unwrap_or_default();
        let mut entries = Vec::new();
        for name in groups {
            entries.extend(ok_or_record(self.sample_group(name), errors));
        }
        entries
    }

    fn sample_topic(&mut self, topic: &Topic, previous: Option<SampledTopic>) -> Result<Entry> {
        let now = Instant::now();
        let previous_time = previous.as_ref().map(|previous| previous.time);
        let previous_partitions = previous.map_or_default(|previous| previous.partitions);
        let mut partitions = BTreeMap::new();
        let mut new_records = 0;
        let mut new_bytes = 0;
        let mut size_bytes = 0;
        for (&index, status) in topic.partitions.iter().zip(self.log.statuses(topic)?) {
            let status = status?;
            if let Some(before) = previous_partitions.get(&index) {
                new_records += status.log_end_offset.0.saturating_sub(before.log_end_offset.0);
                // Offsets are the same on all replicas, but each replica counts bytes from the time when it was opened.
                // After a change of the leader, the two totals may come from different replicas.
                if status.leader_epoch == before.leader_epoch {
                    new_bytes += status.appended_bytes.saturating_sub(before.appended_bytes);
                }
            }
            size_bytes += status.size_bytes;
            partitions.insert(index, status);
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

    fn sample_group(&mut self, name: String) -> Result<Entry> {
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

fn ok_or_record<T>(result: Result<T>, errors: &mut Vec<String>) -> Option<T> {
    if let Err(error) = &result {
        errors.push(describe_error(&**error));
    }
    result.ok()
}

fn sort_highest_first(entries: &mut [Entry]) {
    let value = |entry: &Entry| entry.value.unwrap_or(0.0);
    entries.sort_by(|a, b| value(b).total_cmp(&value(a)));
}
