//! Samples committed offsets, and the number of records and bytes appended to each partition, to derive produce and
//! consume rates.

use std::time::Duration;

use super::Rate;
use super::series::{SAMPLES_PER_WINDOW, Sample, Series};
use crate::clock::MonotonicTime;
use crate::partition::AppendTotals;
use crate::types::{LeaderEpoch, Offset, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// The window of a caller that has no monitor, and samples with its own queries.
pub(crate) const QUERY_RATE_WINDOW: Duration = Duration::from_secs(60);

/// A partition's produce rate and one group's consume rate.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Throughput {
    pub(super) produce_rate: Option<Rate>,
    pub(super) consume_rate: Option<Rate>,
    /// Records produced in the last two sampling periods (see [`Series`]), or zero if unknown.
    pub(super) recent_records: u64,
}

impl Throughput {
    /// Fills in unknown values from `other`.
    pub(super) fn or(self, other: Self) -> Self {
        let recent_records = if self.produce_rate.is_some() { self.recent_records } else { other.recent_records };
        Self {
            produce_rate: self.produce_rate.or(other.produce_rate),
            consume_rate: self.consume_rate.or(other.consume_rate),
            recent_records,
        }
    }
}

/// The samples of all partitions and groups within the sliding window.
#[derive(Debug)]
pub(crate) struct RateSampler {
    window: Duration,
    produced: SortedMap<TopicPartition, Series>,
    /// In a cluster, the leader epoch in which each partition was sampled.
    leader_epochs: SortedMap<TopicPartition, LeaderEpoch>,
    /// The samples of committed offsets, by group id.
    consumed: SortedMap<String, SortedMap<TopicPartition, Series>>,
    /// The groups that a monitor watches. It samples them whenever they commit, so if one of them has no samples, its
    /// consume rate is zero rather than unknown.
    watched: SortedSet<String>,
}

impl RateSampler {
    pub(crate) fn new(window: Duration) -> Self {
        Self {
            window,
            produced: SortedMap::new(),
            leader_epochs: SortedMap::new(),
            consumed: SortedMap::new(),
            watched: SortedSet::new(),
        }
    }

    pub(super) fn watch(&mut self, group: &str) {
        if !self.watched.contains(group) {
            self.watched.insert(group.to_owned());
        }
    }

    pub(super) fn forget(&mut self, group: &str) {
        self.watched.remove(group);
        self.consumed.remove(group);
    }

    /// Returns the times at which to sample a value that was constant from `from` to `until`. They are evenly spaced
    /// over that period, or over its last `window` if it is longer.
    pub(super) fn sample_times(&self, from: MonotonicTime, until: MonotonicTime) -> Vec<MonotonicTime> {
        let span = until.since(from).min(self.window);
        let start = from.after(until.since(from).saturating_sub(span));
        (0..=SAMPLES_PER_WINDOW).map(|index| start.after(span / SAMPLES_PER_WINDOW * index)).collect()
    }

    /// Discards a partition's samples from other leader epochs, because each leader has its own counters.
    pub(crate) fn set_leader_epoch(&mut self, partition: &TopicPartition, epoch: LeaderEpoch) {
        let previous_epoch = self.leader_epochs.insert(partition.clone(), epoch);
        if previous_epoch != Some(epoch) {
            self.produced.remove(partition);
            for consumed in self.consumed.values_mut() {
                consumed.remove(partition);
            }
        }
    }

    /// Records the total number of records and bytes appended to a partition so far.
    pub(crate) fn record_produced(&mut self, time: MonotonicTime, partition: &TopicPartition, volume: AppendTotals) {
        let sample = Sample { time, records: volume.records, bytes: to_signed(volume.bytes) };
        self.produced.entry(partition.clone()).or_default().push(sample, self.window);
    }

    /// Records a committed offset. Consumed bytes are derived as appended bytes minus `lag_bytes`.
    pub(crate) fn record_consumed(
        &mut self,
        time: MonotonicTime,
        group: &str,
        partition: &TopicPartition,
        committed: Offset,
        lag_bytes: u64,
        appended: AppendTotals,
    ) {
        let consumed_bytes = to_signed(appended.bytes).saturating_sub(to_signed(lag_bytes));
        let sample = Sample { time, records: committed.0, bytes: consumed_bytes };
        let consumed = self.consumed.entry(group.to_owned()).or_default();
        consumed.entry(partition.clone()).or_default().push(sample, self.window);
    }

    pub(super) fn produce_rate(&self, partition: &TopicPartition, now: MonotonicTime) -> Option<Rate> {
        self.produced.get(partition)?.rate(now, self.window)
    }

    fn consume_rate(&self, group: &str, partition: &TopicPartition, now: MonotonicTime) -> Option<Rate> {
        if let Some(consumed) = self.consumed.get(group) {
            return consumed.get(partition)?.rate(now, self.window);
        }
        let is_sampled = self.watched.contains(group) && self.produce_rate(partition, now).is_some();
        is_sampled.then(Rate::default)
    }

    pub(super) fn total_produce_rate(&self, now: MonotonicTime) -> Option<Rate> {
        self.produced.values().filter_map(|series| series.rate(now, self.window)).reduce(Rate::plus)
    }

    pub(crate) fn throughput(&self, group: &str, partition: &TopicPartition, now: MonotonicTime) -> Throughput {
        let produce_rate = self.produce_rate(partition, now);
        let consume_rate = self.consume_rate(group, partition, now);
        let recent_records = match self.produced.get(partition) {
            Some(series) if produce_rate.is_some() => series.recent_records(),
            _ => 0,
        };
        Throughput { produce_rate, consume_rate, recent_records }
    }

    /// Drops every series that has no sample within the window.
    pub(crate) fn prune(&mut self, now: MonotonicTime) {
        let window = self.window;
        self.produced.retain(|_, series| series.is_fresh(now, window));
        self.leader_epochs.retain(|partition, _| self.produced.contains_key(partition));
        for consumed in self.consumed.values_mut() {
            consumed.retain(|_, series| series.is_fresh(now, window));
        }
        self.consumed.retain(|_, consumed| !consumed.is_empty());
    }
}

fn to_signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
