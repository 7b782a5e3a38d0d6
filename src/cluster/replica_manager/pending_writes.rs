//! The writes that a follower has started for the fetch responses of one leader.
//!
//! The next fetch should report those writes. A write that finishes later costs four more frames: an interrupt request,
//! the two responses, and another fetch. Yet the fetch must not wait long for one slow partition, because it serves the
//! others too. It therefore waits a few milliseconds at most, unless the whole disk is slow.
//!
//! The disk counts as slow if the latest write of most partitions was slow. If most partitions take 100 ms, the fetch
//! waits for up to 200 ms. If only a few do, it does not wait for them. A *bulk* write, in a partition with large
//! batches, never counts as slow. It mostly waits for other bulk writes, and the extra frames cost little in
//! comparison.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::partition_map::PartitionMap;
use crate::clock::MonotonicTime;
use crate::cluster::replica::PartitionFetch;
use crate::ids::PartitionId;
use crate::runtime::executor::Executor;
use crate::runtime::job_queue::{Job, SLOW_JOB, wait_for_fast_jobs};
use crate::util::collections::SortedMap;
use crate::util::size_class::SizeClass;

/// All times are [running times](Executor::running_time).
pub(super) struct PendingWrites {
    executor: Arc<Executor>,
    /// The longest that a fetch waits. The leader expects a fetch about this often.
    max_wait: Duration,
    writes: Vec<Write>,
    /// The duration of each partition's latest write, unless that write was fast.
    slow_durations: SortedMap<PartitionId, Duration>,
}

struct Write {
    id: PartitionId,
    job: Job<()>,
    bytes: usize,
    started_at: MonotonicTime,
}

impl PendingWrites {
    pub(super) fn new(executor: &Arc<Executor>, max_wait: Duration) -> Self {
        Self { executor: Arc::clone(executor), max_wait, writes: Vec::new(), slow_durations: SortedMap::new() }
    }

    pub(super) fn push(&mut self, id: PartitionId, job: Job<()>, bytes: usize, now: MonotonicTime) {
        self.writes.push(Write { id, job, bytes, started_at: now });
    }

    pub(super) fn bytes(&self) -> usize {
        self.writes.iter().map(|write| write.bytes).sum()
    }

    pub(super) fn remove_finished(&mut self, now: MonotonicTime) {
        for write in self.writes.extract_if(.., |write| write.job.is_finished()) {
            let duration = now.since(write.started_at);
            if duration < SLOW_JOB || write.job.size_class() == SizeClass::Bulk {
                self.slow_durations.remove(&write.id);
            } else {
                self.slow_durations.insert(write.id, duration);
            }
        }
    }

    /// Waits briefly for the writes that are expected to be fast. If most of the session's `partitions` are slow, then
    /// waits for the writes of the response that arrived at `start`, until twice the median duration has passed since
    /// `start`.
    pub(super) async fn wait(&mut self, start: MonotonicTime, partitions: &PartitionMap<PartitionFetch>) {
        let jobs = self.writes.iter_mut().map(|write| &mut write.job).collect();
        wait_for_fast_jobs(&self.executor, jobs).await;
        if self.slow_durations.is_empty() {
            return;
        }
        self.slow_durations.retain(|id, _| partitions.get(*id).is_some());
        let Some(median) = self.median_duration(partitions.len()) else { return };
        let executor = Arc::clone(&self.executor);
        let deadline = executor.to_clock_time(start.after(self.max_wait.min(2 * median)));
        executor.timeout_at(deadline, poll_fn(|context| self.poll_started_since(start, context))).await;
    }

    /// Returns the median duration of the partitions' latest writes, or `None` unless over half of them were slow.
    ///
    /// Only the slow durations are stored, and they rank above all others. With 5 partitions, the median is the third
    /// longest. If 4 durations are stored, that is index 1 in ascending order.
    fn median_duration(&self, partition_count: usize) -> Option<Duration> {
        let index = self.slow_durations.len().checked_sub(partition_count / 2 + 1)?;
        let mut durations: Vec<_> = self.slow_durations.values().copied().collect();
        let (_, median, _) = durations.select_nth_unstable(index);
        Some(*median)
    }

    /// Returns `Ready` once all writes that started at or after `start` have finished. Also removes the finished
    /// writes.
    fn poll_started_since(&mut self, start: MonotonicTime, context: &Context<'_>) -> Poll<()> {
        let mut result = Poll::Ready(());
        // Every write wakes the task, so that its own duration is measured.
        for write in &self.writes {
            let is_pending = write.job.poll_finished(context).is_pending();
            if is_pending && write.started_at >= start {
                result = Poll::Pending;
            }
        }
        self.remove_finished(self.executor.running_time());
        result
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock::ManualClock;
    use crate::types::TopicId;

    #[test]
    fn fetch_does_not_wait_for_a_minority_of_slow_partitions() {
        let executor = Executor::new(Arc::new(ManualClock::default()), || {});
        let mut writes = PendingWrites::new(&executor, Duration::MAX);
        for (index, millis) in [(0, 900), (1, 10), (2, 400)] {
            writes.slow_durations.insert(PartitionId::new(TopicId([1; 16]), index), Duration::from_millis(millis));
        }
        let median_millis = [3, 4, 5, 6].map(|count| writes.median_duration(count).map(|median| median.as_millis()));
        assert_eq!(median_millis, [Some(400), Some(10), Some(10), None]);
    }
}
