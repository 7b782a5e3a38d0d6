//! The reads that the workers perform for one fetch session.
//!
//! A response does not wait for its slowest partition. A read that is unfinished when the response is sent continues,
//! and its result goes into a later response.
//!
//! The size of a read is unknown until it ends. The reads therefore share a budget, which is the room left in the
//! response, and those that find it used up are *skipped*. The results that a session holds thus exceed the size of one
//! response by at most one read for each worker.
//!
//! Suppose that the response has room for 250 bytes, and that one worker runs ten reads, each of which returns a batch
//! of 100 bytes. The first three reads find a budget of 250, 150 and 50 bytes. The other seven are skipped.

use std::future::poll_fn;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use crate::error::Result;
use crate::partition::RawFetch;
use crate::runtime::executor::{Executor, Task};
use crate::runtime::job_queue::{Job, JobQueue, wait_for_fast_jobs};
use crate::util::collections::SortedSet;
use crate::util::sync::Mutex;

/// The time for which reads are kept between requests. Their results can keep deleted segments on disk.
const RETENTION: Duration = Duration::from_secs(5);

/// The reads of a session during a request. `K` identifies a partition, and `Q` describes what was asked of it.
pub(crate) struct SessionReads<K, Q> {
    /// The reads whose results have not been taken, oldest first.
    reads: Vec<Read<K, Q>>,
    keys: SortedSet<K>,
    /// The size limit of the response.
    max_bytes: usize,
    /// The number of bytes that the response can still take. Its last batch may exceed that.
    room: usize,
    /// `room`, minus the results that have not been taken.
    budget: Arc<ReadBudget>,
}

/// The number of bytes that the workers may still read.
#[derive(Default)]
struct ReadBudget(AtomicUsize);

impl ReadBudget {
    fn remaining(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    fn spend(&self, bytes: usize) {
        self.0.update(Ordering::Relaxed, Ordering::Relaxed, |remaining| remaining.saturating_sub(bytes));
    }

    fn reset(&self, bytes: usize) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

struct Read<K, Q> {
    key: K,
    query: Q,
    job: Job<Option<Result<RawFetch>>>,
}

pub(crate) struct FinishedRead<K, Q> {
    pub(crate) key: K,
    pub(crate) query: Q,
    /// `None` if the read was skipped.
    pub(crate) result: Option<Result<RawFetch>>,
}

impl<K, Q> Default for SessionReads<K, Q> {
    fn default() -> Self {
        Self { reads: Vec::new(), keys: SortedSet::new(), max_bytes: 0, room: 0, budget: Arc::default() }
    }
}

impl<K: Copy + Ord + Send + Sync + 'static, Q: Send + Sync + 'static> SessionReads<K, Q> {
    pub(crate) const fn has_room(&self) -> bool {
        self.room > 0
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    pub(crate) fn contains(&self, key: K) -> bool {
        self.keys.contains(&key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = K> {
        self.reads.iter().map(|read| read.key)
    }

    /// Returns the room for records that are cached in memory, and so need no worker. They may fill only the first half
    /// of the response, so that they cannot starve the partitions that must be read from the disk.
    pub(crate) const fn room_for_cached(&self) -> usize {
        self.room.saturating_sub(self.max_bytes / 2)
    }

    /// Counts records that go into the response without a worker.
    pub(crate) fn record_cached(&mut self, bytes: usize) {
        self.room = self.room.saturating_sub(bytes);
        self.budget.spend(bytes);
    }

    /// Starts a read of a partition that has none. `read` receives its size limit, and may return `None` to skip.
    pub(crate) fn start(
        &mut self,
        key: K,
        query: Q,
        queue: &Arc<JobQueue>,
        read: impl FnOnce(usize) -> Option<Result<RawFetch>> + Send + 'static,
    ) {
        let budget = Arc::clone(&self.budget);
        let work = move || {
            let max_bytes = budget.remaining();
            if max_bytes == 0 {
                return None;
            }
            let result = read(max_bytes)?;
            budget.spend(size(&result));
            Some(result)
        };
        let has_done_io = Option::is_some;
        let job = queue.submit_with(work, has_done_io);
        self.keys.insert(key);
        self.reads.push(Read { key, query, job });
    }

    /// Cancels the reads whose results would no longer answer the client's latest request.
    pub(crate) fn cancel_if(&mut self, mut is_outdated: impl FnMut(K, &Q) -> bool) {
        for read in self.reads.extract_if(.., |read| is_outdated(read.key, &read.query)) {
            self.keys.remove(&read.key);
        }
    }

    /// Takes the finished reads that fit in the response, and lets the others use the room that is left.
    pub(crate) fn take_finished(&mut self) -> Vec<FinishedRead<K, Q>> {
        let mut finished = Vec::new();
        // `extract_if` is lazy, so the reads that the loop does not reach stay in `self.reads`.
        let mut ended_reads = self.reads.extract_if(.., |read| read.job.is_finished());
        while self.room > 0 {
            let Some(Read { key, query, job }) = ended_reads.next() else { break };
            let result = job.try_take().flatten();
            self.room = self.room.saturating_sub(result.as_ref().map_or(0, size));
            self.keys.remove(&key);
            finished.push(FinishedRead { key, query, result });
        }
        self.budget.reset(self.room);
        finished
    }

    /// Waits until some read has finished.
    pub(crate) async fn wait_for_any(&self) {
        poll_fn(|context| {
            for read in &self.reads {
                if read.job.poll_finished(context).is_ready() {
                    return Poll::Ready(());
                }
            }
            Poll::Pending
        })
        .await;
    }

    /// Briefly waits for the reads that can still go into the response.
    pub(crate) async fn wait_for_fast(&mut self, executor: &Executor) {
        if self.has_room() {
            let jobs = self.reads.iter_mut().map(|read| &mut read.job).collect();
            wait_for_fast_jobs(executor, jobs).await;
        }
    }

    /// Keeps the remaining reads for the next request. If no request arrives within [`RETENTION`], the reads are
    /// dropped, so the caller must remember that their partitions need a read.
    pub(crate) fn keep(self, executor: &Arc<Executor>) -> KeptReads<K, Q> {
        if self.reads.is_empty() {
            return KeptReads::Empty;
        }
        let reads = Arc::new(Mutex::new(self));
        let expiring = Arc::clone(&reads);
        let timers = Arc::clone(executor);
        let expiry = executor.spawn(async move {
            timers.sleep(RETENTION).await;
            *expiring.lock() = Self::default();
        });
        KeptReads::Expiring { reads, _expiry: expiry }
    }
}

/// The reads of a session between requests.
#[derive(Default)]
pub(crate) enum KeptReads<K, Q> {
    #[default]
    Empty,
    /// The task drops the reads after [`RETENTION`].
    Expiring { reads: Arc<Mutex<SessionReads<K, Q>>>, _expiry: Task<()> },
}

impl<K, Q> KeptReads<K, Q> {
    /// Takes the reads, for a response of `max_bytes`. Call [`SessionReads::take_finished`] before starting more.
    pub(crate) fn resume(&mut self, max_bytes: usize) -> SessionReads<K, Q> {
        let mut reads = match mem::take(self) {
            Self::Expiring { reads, .. } => mem::take(&mut *reads.lock()),
            Self::Empty => SessionReads::default(),
        };
        reads.max_bytes = max_bytes;
        reads.room = max_bytes;
        reads
    }
}

fn size(result: &Result<RawFetch>) -> usize {
    result.as_ref().map_or(0, |fetched| fetched.records.len())
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock::ManualClock;
    use crate::runtime::partition_workers::PartitionWorkers;
    use crate::runtime::worker_pool::Speed;

    #[test]
    fn session_reads_no_more_than_one_response_and_drops_what_nobody_collects() {
        for (pause, expected) in [(Duration::ZERO, 3), (RETENTION, 0)] {
            let clock = Arc::new(ManualClock::default());
            let executor = Executor::new(Arc::clone(&clock) as _, || {});
            let queue = JobQueue::new(&PartitionWorkers::new(&executor), Speed::Fast);
            let mut reads = KeptReads::default().resume(250);
            assert!(reads.take_finished().is_empty());
            for key in 0..10 {
                reads.start(key, (), &queue, |_| {
                    Some(Ok(RawFetch { records: vec![0; 100].into(), ..RawFetch::default() }))
                });
            }
            let mut kept = reads.keep(&executor);
            executor.run(executor.now());
            clock.advance(pause);
            executor.run(executor.now());
            let finished = kept.resume(usize::MAX).take_finished();
            assert_eq!(finished.iter().filter(|read| read.result.is_some()).count(), expected);
        }
    }
}
