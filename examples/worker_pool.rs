//! A consumer group as a worker pool. Workers join, leave, crash and hang while jobs keep arriving, and the group
//! rebalances without losing a job.
//!
//! ```text
//! cargo run --release --example worker_pool
//! ```
//!
//! A worker commits after it has processed its jobs, so every job is processed at least once. The key is the customer,
//! so each customer's jobs are processed in order.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use taffrail::config::GroupConfig;
use taffrail::{Consumer, Durability, Log, Producer, Record, TopicConfig};

type AppResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const TOPIC: &str = "jobs";
pub(crate) const GROUP: &str = "workers";
const CUSTOMERS: usize = 100;
/// A production pool would allow minutes.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The ways to stop a worker.
#[derive(Clone, Copy)]
pub(crate) enum Exit {
    /// It commits and leaves the group. Its partitions are reassigned immediately.
    Leave,
    /// It leaves without committing. Its last jobs are processed again.
    Crash,
    /// It stops polling. Its partitions are reassigned after `MAX_POLL_INTERVAL`.
    Hang,
}

fn main() -> ExitCode {
    if let Err(error) = run() {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run() -> AppResult<()> {
    let directory = tempfile::tempdir()?;
    let mut pool = Pool::open(directory.path())?;
    for _ in 0..3 {
        pool.run_jobs_during(Pool::start_worker)?;
    }
    for exit in [Exit::Leave, Exit::Crash, Exit::Hang].repeat(2) {
        pool.run_jobs_during(Pool::start_worker)?;
        pool.run_jobs_during(|pool| pool.stop_oldest_worker(exit))?;
    }
    pool.stop_all_workers()?;
    pool.log.close()?;
    println!(
        "verified: {} jobs processed at least once by {} workers ({} duplicates), in order per customer, \
         with one owner per partition",
        pool.published, pool.workers_started, pool.duplicates
    );
    Ok(())
}

/// The loop of each worker thread: poll, process, commit. Each job is just its number.
fn work(mut consumer: Consumer, results: &Sender<usize>, exit: &Receiver<Exit>) -> AppResult<()> {
    loop {
        let records = consumer.poll(Duration::from_millis(20))?;
        for record in &records {
            let job = record.value_str().unwrap_or_default().parse()?;
            results.send(job)?;
        }
        match exit.try_recv() {
            Err(_) => commit(&mut consumer),
            Ok(Exit::Leave) => {
                commit(&mut consumer);
                consumer.close()?;
                return Ok(());
            }
            Ok(Exit::Crash) => return Ok(()),
            Ok(Exit::Hang) => {
                // Leak the consumer, so that it neither polls nor leaves the group.
                std::mem::forget(consumer);
                return Ok(());
            }
        }
    }
}

/// A commit fails if the worker has lost its partitions, or during an outage of a cluster. The next poll rejoins the
/// group, and returns any error that must end the loop.
fn commit(consumer: &mut Consumer) {
    if let Err(error) = consumer.commit() {
        eprintln!("the jobs of a poll may be repeated: {error}");
    }
}

struct Worker {
    name: String,
    exit: Sender<Exit>,
    thread: JoinHandle<AppResult<()>>,
}

/// Publishes jobs, starts and stops the workers, and collects their results.
pub(crate) struct Pool {
    pub(crate) log: Log,
    producer: Producer,
    /// Oldest first.
    workers: VecDeque<Worker>,
    workers_started: usize,
    result_sender: Sender<usize>,
    results: Receiver<usize>,
    published: usize,
    done: BTreeSet<usize>,
    duplicates: usize,
}

impl Pool {
    pub(crate) fn open(directory: &Path) -> AppResult<Self> {
        // Workers learn of a rebalance from their heartbeats.
        let groups = GroupConfig::new().heartbeat_interval(Duration::from_millis(50));
        let log = Log::builder(directory).groups(groups).open()?;
        log.create_topic(TOPIC, TopicConfig::new().partitions(16).durability(Durability::Os))?;
        let producer = log.producer().open()?;
        let (result_sender, results) = mpsc::channel();
        Ok(Self {
            log,
            producer,
            workers: VecDeque::new(),
            workers_started: 0,
            result_sender,
            results,
            published: 0,
            done: BTreeSet::new(),
            duplicates: 0,
        })
    }

    pub(crate) fn start_worker(&mut self) -> AppResult<()> {
        self.workers_started += 1;
        let name = format!("worker-{}", self.workers_started);
        println!("{name} joins");
        let consumer = self
            .log
            .consumer(GROUP)
            .subscribe([TOPIC])
            .client_id(&name)
            .max_poll_interval(MAX_POLL_INTERVAL)
            .max_poll_records(50)
            .open()?;
        let results = self.result_sender.clone();
        let (exit, exit_receiver) = mpsc::channel();
        let thread = thread::spawn(move || work(consumer, &results, &exit_receiver));
        self.workers.push_back(Worker { name, exit, thread });
        Ok(())
    }

    pub(crate) fn stop_oldest_worker(&mut self, exit: Exit) -> AppResult<()> {
        let worker = self.workers.pop_front().ok_or("the pool has no workers")?;
        match exit {
            Exit::Leave => println!("{} leaves", worker.name),
            Exit::Crash => println!("{} crashes", worker.name),
            Exit::Hang => println!("{} hangs", worker.name),
        }
        // Sending fails only if the worker has already failed, and `join` returns that error.
        let _ = worker.exit.send(exit);
        worker.thread.join().map_err(|_| format!("{} panicked", worker.name))?
    }

    pub(crate) fn stop_all_workers(&mut self) -> AppResult<()> {
        while !self.workers.is_empty() {
            self.stop_oldest_worker(Exit::Leave)?;
        }
        // Every job is done, so any further result is a duplicate.
        self.duplicates += self.results.try_iter().count();
        Ok(())
    }

    /// Publishes jobs before and after a change of the workers, and waits until all of them are done.
    pub(crate) fn run_jobs_during(&mut self, change: impl FnOnce(&mut Self) -> AppResult<()>) -> AppResult<()> {
        self.publish(2000)?;
        change(self)?;
        self.publish(2000)?;
        self.wait_for_results()?;
        self.print_assignments()
    }

    fn publish(&mut self, count: usize) -> AppResult<()> {
        for _ in 0..count {
            let customer = format!("customer-{}", self.published % CUSTOMERS);
            let _ = self.producer.send(TOPIC, Record::new(&self.published.to_string()).key(&customer))?;
            self.published += 1;
        }
        self.producer.flush()?;
        Ok(())
    }

    fn wait_for_results(&mut self) -> AppResult<()> {
        while self.done.len() < self.published {
            let job = self.results.recv_timeout(Duration::from_secs(20)).map_err(|_| "timed out waiting for a job")?;
            if job >= CUSTOMERS && !self.done.contains(&(job - CUSTOMERS)) {
                return Err(format!("job {job} was processed before the customer's previous job").into());
            }
            let is_new = self.done.insert(job);
            if !is_new {
                self.duplicates += 1;
            }
        }
        Ok(())
    }

    /// Prints each member's partitions. Fails if a partition has two owners.
    fn print_assignments(&self) -> AppResult<()> {
        let mut owned = BTreeSet::new();
        for member in self.log.describe_group(GROUP)?.members {
            let partitions: Vec<u32> = member.assigned.iter().map(|assigned| assigned.partition).collect();
            println!("    {} owns {partitions:?}", member.client_id);
            if partitions.iter().any(|partition| owned.contains(partition)) {
                return Err("a partition has two owners".into());
            }
            owned.extend(partitions);
        }
        Ok(())
    }
}
