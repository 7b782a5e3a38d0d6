//! Overlaps independent file operations, so that 200 syncs of 5 ms each do not take a second.
//!
//! The helper threads end before the call returns, so an idle log has none.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::clock::{Clock, SystemClock};
use crate::error::Result;
use crate::util::size_class::SizeClass;
use crate::util::sync::Mutex;

/// Up to this many operations are not worth a thread.
const MAX_SERIAL_OPERATIONS: usize = 4;
/// The operations mostly wait for the disk, so even a machine with one core runs this many at once.
const BASE_THREADS: usize = 16;
/// The real time from which an operation has probably waited for the disk, and costs far more than a thread.
const SLOW_OPERATION: Duration = Duration::from_millis(1);
/// If the partitions share the journal, at most this many of their syncs are slow: one waits for the journal's sync
/// that is in progress, and one for the next, which covers all the partitions. A further slow sync shows that each
/// partition needs its own.
const MAX_SHARED_WAITS: usize = 2;

/// Syncs of large writes get just enough threads for one sync to end at this interval. For example, syncs of 5 ms get
/// 10 threads. More threads would only fill the disk's queue, in which the small syncs wait too.
const BULK_SYNC_INTERVAL: Duration = Duration::from_micros(500);

/// Whether a call may start helper threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Parallelism {
    /// The calling thread runs the operations in order, which keeps a log without background threads deterministic.
    Serial,
    Threads,
}

impl Parallelism {
    /// Calls `operation` with each index below `count`. The calling thread takes part, and also does the work of any
    /// thread that cannot be started.
    pub(crate) fn for_each(self, count: usize, operation: &(dyn Fn(usize) + Sync)) {
        self.run_on_threads(count, usize::MAX, operation);
    }

    fn run_on_threads(self, count: usize, max_threads: usize, operation: &(dyn Fn(usize) + Sync)) {
        if self.is_serial_for(count) {
            return (0..count).for_each(operation);
        }
        let next_index = AtomicUsize::new(0);
        let work = || {
            loop {
                let index = next_index.fetch_add(1, Ordering::Relaxed);
                if index >= count {
                    return;
                }
                operation(index);
            }
        };
        let max_helpers = thread_count(count).min(max_threads) - 1;
        std::thread::scope(|scope| {
            let mut helpers = Vec::new();
            while helpers.len() < max_helpers && next_index.load(Ordering::Relaxed) < count {
                let builder = std::thread::Builder::new().name("taffrail-helper".to_owned());
                let Ok(helper) = builder.spawn_scoped(scope, work) else { break };
                helpers.push(helper);
            }
            work();
            for helper in helpers {
                helper.join().expect("a helper thread panicked");
            }
        });
    }

    /// Like [`Self::for_each`], for operations that each make one partition durable. One sync of the journal usually
    /// covers all of them, so threads start only once several operations have been slow.
    pub(crate) fn sync_each(self, count: usize, operation: &(dyn Fn(usize) + Sync)) {
        self.sync_each_in(SizeClass::Small, count, operation);
    }

    /// Like [`Self::sync_each`]. Bulk syncs overlap only as far as the disk's latency requires.
    pub(crate) fn sync_each_in(self, size_class: SizeClass, count: usize, operation: &(dyn Fn(usize) + Sync)) {
        // Run the operations on this thread until too many have been slow, or too few are left to be worth threads.
        // `latency` is the duration of the quickest slow operation.
        let mut finished = 0;
        let mut slow_operations = 0;
        let mut latency = Duration::MAX;
        while !self.is_serial_for(count - finished) && slow_operations <= MAX_SHARED_WAITS {
            let started = SystemClock.monotonic();
            operation(finished);
            finished += 1;
            let duration = SystemClock.monotonic().since(started);
            if duration >= SLOW_OPERATION {
                slow_operations += 1;
                latency = latency.min(duration);
            }
        }
        let max_threads = match size_class {
            SizeClass::Small => usize::MAX,
            SizeClass::Bulk => {
                usize::try_from(latency.as_nanos() / BULK_SYNC_INTERVAL.as_nanos()).unwrap_or(usize::MAX)
            }
        };
        self.run_on_threads(count - finished, max_threads, &|index| operation(finished + index));
    }

    /// Like [`Self::sync_each`]. Continues after an error, and returns the first one that occurred.
    pub(crate) fn try_sync_each(self, count: usize, operation: &(dyn Fn(usize) -> Result<()> + Sync)) -> Result<()> {
        let first_error = Mutex::new(None);
        self.sync_each(count, &|index| {
            if let Err(error) = operation(index) {
                first_error.lock().get_or_insert(error);
            }
        });
        first_error.lock().take().map_or(Ok(()), Err)
    }

    fn is_serial_for(self, count: usize) -> bool {
        self == Self::Serial || count <= MAX_SERIAL_OPERATIONS
    }
}

/// Returns the number of threads for `count` operations. Beyond [`BASE_THREADS`], there is at most one thread for every
/// eight operations, and there are at most four for each core.
fn thread_count(count: usize) -> usize {
    let wanted = count.div_ceil(8);
    if wanted <= BASE_THREADS {
        return count.min(BASE_THREADS);
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    wanted.min(cores * 4).max(BASE_THREADS)
}
