//! The threads that read and write the partitions of a node in a cluster.
//!
//! Any free worker takes the next job of any `JobQueue`. There is a `WorkerPool` for each [`Speed`], so that the
//! queues whose jobs wait for the disk do not hold up those that the page cache serves. A fourth pool runs the
//! executor's blocking jobs.
//!
//! Without background threads, each job runs as a task of the executor.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::executor::{BlockingJob, Executor, MAX_SCANS, stop_deferring, yield_now};
use super::worker_pool::{SerialJobs, Speed, WorkerHost, WorkerPool};
use crate::error::Result;
use crate::util::random::Random;
use crate::util::sync::Mutex;

const SLOW_POOL_SIZE: usize = 16;
/// One thread each for applying metadata, syncing the metadata log and recovering replicas, plus those for scans.
const BLOCKING_POOL_SIZE: usize = 3 + MAX_SCANS;

/// A blocking job is a queue of one job.
impl SerialJobs for Mutex<Option<BlockingJob>> {
    fn run_next(&self, _: &dyn Fn() -> Duration) -> Option<Speed> {
        let job = self.lock().take()?;
        // The job may continue for long after it has woken a task.
        stop_deferring();
        job();
        None
    }

    fn schedule(self: Arc<Self>, _: Speed) {}
}

/// Runs the jobs of all `JobQueue`s of a node.
pub(crate) struct PartitionWorkers {
    executor: Arc<Executor>,
    /// Unset without background threads.
    pools: OnceLock<Pools>,
    /// The source of a simulation's delays.
    delays: Mutex<Option<NextDelay>>,
}

type NextDelay = Box<dyn FnMut() -> Delay + Send>;

struct Pools {
    fast: Arc<WorkerPool>,
    slow: Arc<WorkerPool>,
    cold: Arc<WorkerPool>,
    blocking: Arc<WorkerPool>,
}

impl PartitionWorkers {
    pub(crate) fn new(executor: &Arc<Executor>) -> Arc<Self> {
        Arc::new(Self { executor: Arc::clone(executor), pools: OnceLock::new(), delays: Mutex::new(None) })
    }

    /// Starts the first threads of each pool. Up to `count` workers will run fast jobs.
    pub(super) fn start_threads(&self, host: &Arc<dyn WorkerHost>, count: usize) -> Result<()> {
        let pools = self.pools.get_or_init(|| Pools {
            fast: WorkerPool::new(host, "taffrail-io", Speed::Fast, count),
            slow: WorkerPool::new(host, "taffrail-slow", Speed::Slow, SLOW_POOL_SIZE),
            cold: WorkerPool::new(host, "taffrail-cold", Speed::Cold, SLOW_POOL_SIZE),
            blocking: WorkerPool::new(host, "taffrail-block", Speed::Slow, BLOCKING_POOL_SIZE),
        });
        let blocking = Arc::clone(&pools.blocking);
        self.executor.enable_blocking_pool(move |job| blocking.push(Arc::new(Mutex::new(Some(job)))));
        for pool in [&pools.blocking, &pools.fast, &pools.slow, &pools.cold] {
            pool.start(host)?;
        }
        Ok(())
    }

    /// Makes the threads exit after their current jobs.
    pub(super) fn stop_threads(&self) {
        if let Some(pools) = self.pools.get() {
            for pool in [&pools.blocking, &pools.fast, &pools.slow, &pools.cold] {
                pool.close();
            }
        }
    }

    /// Makes a node without background threads reorder and delay its jobs, as threads and disks would.
    pub(crate) fn interleave(&self, seed: u64) {
        let mut random = Random::seeded(seed);
        *self.delays.lock() = Some(Box::new(move || Delay::random(&mut random)));
    }

    /// Makes each job of a node without background threads take between half of `max_time` and all of it.
    #[cfg(feature = "internals")]
    pub(crate) fn slow_down(&self, max_time: Duration) {
        let mut random = Random::seeded(0);
        let next_delay = move || {
            let percent = 50 + u32::try_from(random.below(51)).unwrap_or_default();
            Delay { time: max_time * percent / 100, yields: 0 }
        };
        *self.delays.lock() = Some(Box::new(next_delay));
    }

    /// Returns `true` if the workers are threads, or simulate them.
    pub(super) fn are_concurrent(&self) -> bool {
        self.pools.get().is_some() || self.delays.lock().is_some()
    }

    /// Passes `queue` to the pool for `speed`, which runs its next job. Without threads, a task runs the job.
    pub(super) fn schedule(&self, queue: Arc<dyn SerialJobs>, speed: Speed) {
        match (self.pools.get(), speed) {
            (Some(pools), Speed::Fast) => pools.fast.push(queue),
            (Some(pools), Speed::Slow) => pools.slow.push(queue),
            (Some(pools), Speed::Cold) => pools.cold.push(queue),
            (None, _) => self.spawn_task(queue),
        }
    }

    fn spawn_task(&self, queue: Arc<dyn SerialJobs>) {
        let delay = self.delays.lock().as_mut().map_or_default(|next_delay| next_delay());
        let executor = Arc::clone(&self.executor);
        self.executor.spawn_detached(Box::pin(async move {
            executor.sleep(delay.time).await;
            for _ in 0..delay.yields {
                yield_now().await;
            }
            if let Some(speed) = queue.run_next(&|| delay.time) {
                queue.schedule(speed);
            }
        }));
    }
}

/// The wait of a job in a simulation.
#[derive(Default)]
struct Delay {
    time: Duration,
    yields: u64,
}

impl Delay {
    fn random(random: &mut Random) -> Self {
        let max_millis = match random.below(256) {
            0 => 300,
            1..32 => 12,
            _ => 0,
        };
        Self { time: Duration::from_millis(random.below(max_millis)), yields: random.below(3) }
    }
}
