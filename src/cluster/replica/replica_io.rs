//! The queues through which tasks read and write one replica.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::runtime::job_queue::{Job, JobQueue};
use crate::runtime::partition_workers::PartitionWorkers;
use crate::runtime::worker_pool::Speed;
use crate::types::Offset;
use crate::util::memory_budget::MemoryBudget;
use crate::util::size_class::AtomicSizeClass;
use crate::util::sync::Mutex;

/// The size of the queued batches from which a leader rejects further ones.
const MAX_QUEUED_BYTES: usize = 32 << 20;
/// Records count as recent for one to two of these periods after their commit.
const RECENT_PERIOD: Duration = Duration::from_millis(250);

/// Each kind of work has its own queue, so that a reader of old records delays neither commits nor the readers of
/// recent records.
#[derive(Debug)]
pub(crate) struct ReplicaIo {
    /// A leader's appends, and a follower's appends and truncations.
    pub(crate) writes: Arc<JobQueue>,
    /// A follower's advances of its log start offset.
    pub(super) deletions: Arc<JobQueue>,
    pub(crate) role_changes: Arc<JobQueue>,
    /// A leader's searches, statistics and deletions on behalf of clients.
    pub(super) requests: Arc<JobQueue>,
    followers: ReadQueues,
    consumers: ReadQueues,
    queued_bytes: Arc<MemoryBudget>,
    recent: Mutex<RecentOffsets>,
}

impl ReplicaIo {
    pub(super) fn new(
        workers: &Arc<PartitionWorkers>,
        size_class: &Arc<AtomicSizeClass>,
        high_watermark: Offset,
    ) -> Self {
        Self {
            writes: JobQueue::with_size_class(workers, Speed::Fast, size_class),
            deletions: JobQueue::new(workers, Speed::Slow),
            role_changes: JobQueue::new(workers, Speed::Slow),
            requests: JobQueue::new(workers, Speed::Cold),
            followers: ReadQueues::new(workers, size_class),
            consumers: ReadQueues::new(workers, size_class),
            queued_bytes: MemoryBudget::new(MAX_QUEUED_BYTES),
            recent: Mutex::new(RecentOffsets::starting_at(high_watermark)),
        }
    }

    /// Queues the append of a batch of `bytes`. Returns `None` if too much is queued already.
    pub(crate) fn submit_append<T: Send + 'static>(
        &self,
        bytes: usize,
        append: impl FnOnce() -> T + Send + 'static,
    ) -> Option<Job<T>> {
        let reservation = self.queued_bytes.reserve(bytes)?;
        Some(self.writes.submit_or_run(move || {
            drop(reservation);
            append()
        }))
    }

    pub(crate) fn follower_reads(&self, offset: Offset, high_watermark: Offset) -> &Arc<JobQueue> {
        self.followers.select(offset, high_watermark)
    }

    pub(crate) fn consumer_reads(&self, offset: Offset, now: MonotonicTime) -> &Arc<JobQueue> {
        let mut recent = self.recent.lock();
        recent.advance(now);
        self.consumers.select(offset, recent.previous_start)
    }

    pub(super) fn record_high_watermark(&self, high_watermark: Offset, now: MonotonicTime) {
        let mut recent = self.recent.lock();
        recent.advance(now);
        recent.high_watermark = high_watermark;
    }
}

#[derive(Debug)]
struct ReadQueues {
    tail: Arc<JobQueue>,
    backlog: Arc<JobQueue>,
}

impl ReadQueues {
    fn new(workers: &Arc<PartitionWorkers>, size_class: &Arc<AtomicSizeClass>) -> Self {
        Self {
            tail: JobQueue::with_size_class(workers, Speed::Fast, size_class),
            backlog: JobQueue::new(workers, Speed::Cold),
        }
    }

    fn select(&self, offset: Offset, tail_start: Offset) -> &Arc<JobQueue> {
        if offset < tail_start { &self.backlog } else { &self.tail }
    }
}

/// The high watermark now, and at the start of the current and the previous [`RECENT_PERIOD`].
#[derive(Debug)]
struct RecentOffsets {
    high_watermark: Offset,
    current_start: Offset,
    previous_start: Offset,
    period_end: MonotonicTime,
}

impl RecentOffsets {
    const fn starting_at(offset: Offset) -> Self {
        Self { high_watermark: offset, current_start: offset, previous_start: offset, period_end: MonotonicTime(0) }
    }

    fn advance(&mut self, now: MonotonicTime) {
        if now < self.period_end {
            return;
        }
        let was_idle = now.since(self.period_end) >= RECENT_PERIOD;
        self.previous_start = if was_idle { self.high_watermark } else { self.current_start };
        self.current_start = self.high_watermark;
        self.period_end = now.after(RECENT_PERIOD);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock::ManualClock;
    use crate::runtime::executor::Executor;

    /// Returns queues whose jobs never run.
    fn stalled_queues() -> ReplicaIo {
        let workers = PartitionWorkers::new(&Executor::new(Arc::new(ManualClock::default()), || {}));
        workers.interleave(/* seed */ 0);
        ReplicaIo::new(&workers, &Arc::default(), Offset(100))
    }

    #[test]
    fn stalled_leader_holds_a_bounded_size_of_batches_and_frees_abandoned_ones() {
        let io = stalled_queues();
        let mut jobs: Vec<_> = (0..100).filter_map(|_| io.submit_append(1 << 20, || ())).collect();
        assert_eq!(jobs.len(), 32);
        jobs.pop();
        assert!(io.submit_append(64 << 20, || ()).is_some());
    }

    #[test]
    fn reader_of_recent_records_does_not_queue_behind_a_reader_of_old_ones() {
        let io = stalled_queues();
        let at = |millis| MonotonicTime(0).after(Duration::from_millis(millis));
        let waits_for_replay =
            |offset, now| Arc::ptr_eq(io.consumer_reads(Offset(offset), now), io.consumer_reads(Offset(0), now));
        io.record_high_watermark(Offset(110), at(5_000));
        assert!(waits_for_replay(99, at(5_000)));
        assert!(!waits_for_replay(100, at(5_300)));
        assert!(waits_for_replay(100, at(6_000)));
    }
}
