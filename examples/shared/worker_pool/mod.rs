//! The pool of the `worker_pool` example. It publishes jobs while it starts and stops the workers, which are the
//! members of one consumer group.

mod tracker;
mod worker;

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use taffrail::config::{Durability, GroupConfig};
use taffrail::{Log, Producer, Record, TopicConfig};

use crate::program::AppResult;
use tracker::Tracker;
use worker::StopSignal;

pub(crate) const TOPIC: &str = "jobs";
pub(crate) const GROUP: &str = "workers";
const PARTITIONS: u32 = 16;
const CUSTOMERS: u64 = 100;
const JOBS_PER_SCENARIO: u64 = 4_000;
/// The session timeout and maximum poll interval. A production pool would allow minutes.
pub(crate) const WORKER_TIMEOUT: Duration = Duration::from_millis(500);
/// Time limit for completing all published jobs. Much longer than a rebalance takes.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(20);

/// A change in the pool's membership.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scenario {
    /// A new worker joins the group.
    Join,
    /// The oldest worker commits and leaves. Its partitions are reassigned immediately.
    Leave,
    /// The oldest worker leaves without committing. Its last jobs are processed again.
    Crash,
    /// The oldest worker stops polling. Its partitions are reassigned after [`WORKER_TIMEOUT`].
    Hang,
}

/// A handle to a worker thread.
struct Worker {
    id: usize,
    stop_signal: Arc<StopSignal>,
    thread: JoinHandle<taffrail::Result<()>>,
}

pub(crate) struct Pool {
    log: Log,
    producer: Producer,
    tracker: Arc<Tracker>,
    /// Oldest first.
    workers: Vec<Worker>,
    workers_started: usize,
    jobs_published: u64,
}

impl Pool {
    pub(crate) fn open(directory: &Path) -> AppResult<Self> {
        let groups = GroupConfig::new().session_timeout(WORKER_TIMEOUT).heartbeat_interval(WORKER_TIMEOUT / 10);
        let log = Log::builder(directory).groups(groups).open()?;
        log.create_topic(TOPIC, TopicConfig::new().partitions(PARTITIONS).durability(Durability::Os))?;
        let (producer, tracker) = (log.producer().open()?, Arc::new(Tracker::default()));
        Ok(Self { log, producer, tracker, workers: Vec::new(), workers_started: 0, jobs_published: 0 })
    }

    /// Applies `scenario` while publishing jobs, then waits until all jobs are complete.
    pub(crate) fn run_scenario(&mut self, scenario: Scenario, out: &mut impl Write) -> AppResult<()> {
        let start = Instant::now();
        self.publish(JOBS_PER_SCENARIO / 2)?;
        let worker_id = match scenario {
            Scenario::Join => self.start_worker(),
            Scenario::Leave | Scenario::Crash | Scenario::Hang => self.stop_oldest_worker(scenario)?,
        };
        self.publish(JOBS_PER_SCENARIO / 2)?;
        self.wait_until_done()?;
        let action = match scenario {
            Scenario::Join => "joins",
            Scenario::Leave => "leaves",
            Scenario::Crash => "crashes",
            Scenario::Hang => "hangs",
        };
        let job_counts: Vec<_> =
            self.tracker.take_job_counts().iter().map(|(worker_id, count)| format!("#{worker_id}: {count}")).collect();
        let seconds = start.elapsed().as_secs_f64();
        Ok(writeln!(
            out,
            "worker #{worker_id} {action:<13} all jobs done after {seconds:>5.2} s   {}",
            job_counts.join("  ")
        )?)
    }

    fn publish(&mut self, count: u64) -> AppResult<()> {
        for _ in 0..count {
            // 31 is coprime to `CUSTOMERS`, so each cycle gives every customer one job, in a scattered order.
            let (customer, job) = (self.jobs_published * 31 % CUSTOMERS, self.jobs_published / CUSTOMERS);
            let value = format!("{customer}:{job}");
            self.producer.send(TOPIC, Record::new(&value).key(&format!("customer-{customer}")))?;
            self.jobs_published += 1;
        }
        Ok(self.producer.flush()?)
    }

    fn start_worker(&mut self) -> usize {
        self.workers_started += 1;
        let (worker_id, stop_signal) = (self.workers_started, Arc::new(StopSignal::default()));
        let (log, tracker, worker_signal) = (self.log.clone(), Arc::clone(&self.tracker), Arc::clone(&stop_signal));
        let thread = std::thread::spawn(move || worker::run(&log, &tracker, worker_id, &worker_signal));
        self.workers.push(Worker { id: worker_id, stop_signal, thread });
        worker_id
    }

    fn stop_oldest_worker(&mut self, scenario: Scenario) -> AppResult<usize> {
        let Worker { id: worker_id, stop_signal, thread } = self.workers.remove(0);
        stop_signal.set(scenario);
        thread.join().map_err(|_| format!("worker {worker_id} panicked"))??;
        Ok(worker_id)
    }

    fn wait_until_done(&self) -> AppResult<()> {
        let start = Instant::now();
        while self.tracker.completed_count() < self.jobs_published {
            if start.elapsed() > COMPLETION_TIMEOUT {
                return Err(format!(
                    "timed out with {} of {} jobs complete",
                    self.tracker.completed_count(),
                    self.jobs_published
                )
                .into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Stops all workers and checks for violations and uncommitted jobs. Returns a summary line.
    pub(crate) fn verify(mut self) -> AppResult<String> {
        while !self.workers.is_empty() {
            self.stop_oldest_worker(Scenario::Leave)?;
        }
        if let Some(violation) = self.tracker.first_violation() {
            return Err(violation.into());
        }
        let lag = self.log.lag(GROUP)?.total.records;
        if lag > 0 {
            return Err(format!("{lag} jobs were processed but not committed").into());
        }
        let duplicates = self.tracker.duplicate_count();
        self.log.close()?;
        Ok(format!(
            "verified: {} jobs processed at least once by {} workers ({duplicates} duplicates), in order per \
                 customer, with one owner per partition",
            self.jobs_published, self.workers_started
        ))
    }
}
