//! A generated service whose workers share a group. Their handlers are slow and fail, while workers come and
//! go.
//!
//! The model only says that each job is *processed* at least once, unless an error has reported that retention deleted
//! it, and that the group reaches the end once the handlers stop failing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use taffrail::clock::Clock as _;
use taffrail::{Consumer, Error, Log, NodeId, Record, Retention, TopicConfig, TransactionalProducer};

use super::deployment::Deployment;
use super::model::DAY;
use crate::support::counts;

const STEPS: usize = 30;
const SECOND: Duration = Duration::from_secs(1);
const JOBS: &str = "jobs";
const RESULTS: &str = "results";
const GROUP: &str = "workers";
/// The number of turns without progress after which the group counts as stuck. They outlast a killed worker's session.
const MAX_IDLE_TURNS: usize = 100;

/// A record's partition and offset.
type Job = (u32, u64);

/// The loops that the documentation shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    CommitAfterEachPoll,
    AutoCommit,
    Transactional,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Send { jobs: u32 },
    Work,
    StartWorker,
    CloseWorker,
    DropWorker,
    KillNode,
    Idle { days: u32 },
}

/// Why a turn of a worker's loop has ended early.
#[derive(Debug)]
enum Failure {
    Handler,
    Log(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Log(error)
    }
}

struct Worker {
    node: NodeId,
    consumer: Consumer,
    producer: Option<TransactionalProducer>,
}

/// What has happened to the jobs.
#[derive(Default)]
struct Ledger {
    sent: BTreeSet<Job>,
    processed: BTreeSet<Job>,
    /// The first offset that the group must process in each partition: the first that it has received, or the log start
    /// offset that an error has reported since.
    required_from: BTreeMap<u32, u64>,
}

impl Ledger {
    fn receive(&mut self, (partition, offset): Job) {
        self.required_from.entry(partition).or_insert(offset);
    }

    fn required(&self) -> impl Iterator<Item = Job> {
        let is_required =
            |(partition, offset): &Job| self.required_from.get(partition).is_some_and(|from| offset >= from);
        self.sent.iter().copied().filter(is_required)
    }
}

pub(super) struct Service<D> {
    // The nodes end first, so that the clients have nothing to wait for when they are dropped.
    deployment: D,
    workers: Vec<Worker>,
    started_workers: u32,
    random: fastrand::Rng,
    style: Style,
    /// The time that a handler takes for one job.
    job_duration: Duration,
    /// The time of the finished jobs that has not passed on the clock yet.
    unspent_time: Duration,
    /// One in this many handlers fails. `None` if none does.
    failure_rate: Option<u32>,
    ledger: Ledger,
}

impl<D: Deployment> Service<D> {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(!seed);
        let styles = [Style::CommitAfterEachPoll, Style::AutoCommit, Style::Transactional];
        Self {
            deployment: D::new(seed),
            workers: Vec::new(),
            started_workers: 0,
            style: random.choice(styles).unwrap(),
            job_duration: Duration::from_millis(random.choice([0, 2, 100]).unwrap()),
            unspent_time: Duration::ZERO,
            failure_rate: random.choice([Some(4), Some(30), None]).unwrap(),
            random,
            ledger: Ledger::default(),
        }
    }

    pub(super) fn run(mut self) {
        for &node in D::NODES {
            self.deployment.start(node).unwrap();
        }
        let (_, log) = self.random_node();
        log.ensure_topic(JOBS, TopicConfig::new().partitions(self.random.u32(1..5))).unwrap();
        log.ensure_topic(RESULTS, TopicConfig::new().retention(Retention::forever())).unwrap();
        for _ in 0..STEPS {
            let step = self.random_step();
            self.perform(step);
        }
        while !self.workers.is_empty() {
            let step = if self.random.bool() { Step::CloseWorker } else { Step::DropWorker };
            self.perform(step);
        }
        self.finish_jobs();
        self.check_results();
    }

    fn random_step(&mut self) -> Step {
        match self.random.u8(..100) {
            0 if D::NODES.len() == 1 => Step::Send { jobs: 4000 },
            0..20 => Step::Send { jobs: self.random.u32(1..40) },
            20..65 => Step::Work,
            65..80 => Step::StartWorker,
            80..88 => Step::CloseWorker,
            88..93 => Step::DropWorker,
            93..96 => Step::KillNode,
            _ => Step::Idle { days: 8 },
        }
    }

    fn random_node(&mut self) -> (NodeId, Log) {
        let node = *self.random.choice(D::NODES).unwrap();
        (node, self.deployment.log(node).unwrap())
    }

    fn take_random_worker(&mut self) -> Option<Worker> {
        let index = self.random.choice(0..self.workers.len())?;
        Some(self.workers.swap_remove(index))
    }

    fn perform(&mut self, step: Step) {
        if counts::repeats_one_seed() {
            println!("{} ms, {:?}: {step:?}", self.deployment.clock().monotonic().0 / 1_000_000, self.style);
        }
        match step {
            Step::Send { jobs } => self.send(jobs),
            Step::Work => self.work(),
            Step::StartWorker => self.start_worker(),
            Step::CloseWorker => {
                if let Some(worker) = self.take_random_worker() {
                    close(worker);
                }
            }
            Step::DropWorker => drop(self.take_random_worker()),
            Step::KillNode => {
                let (node, _) = self.random_node();
                self.deployment.kill(node);
                self.workers.retain(|worker| worker.node != node);
                self.deployment.start(node).unwrap();
            }
            Step::Idle { days } => {
                for _ in 0..2 {
                    self.deployment.clock().advance(DAY * days / 2);
                    self.deployment.run_for(2 * SECOND);
                }
            }
        }
    }

    /// Sends the jobs of one customer.
    fn send(&mut self, jobs: u32) {
        let producer = self.random_node().1.producer().open().unwrap();
        let key = self.random.u8(..).to_string();
        let deliveries: Vec<_> =
            (0..jobs).map(|_| producer.send(JOBS, Record::new("job").key(&key)).unwrap()).collect();
        for delivery in deliveries {
            let metadata = delivery.wait().unwrap();
            self.ledger.sent.insert((metadata.partition, metadata.offset.0));
        }
    }

    fn start_worker(&mut self) {
        let (node, log) = self.random_node();
        self.started_workers += 1;
        let mut builder = log.consumer(GROUP).subscribe([JOBS]);
        if self.style == Style::AutoCommit {
            builder = builder.auto_commit(SECOND);
        }
        let mut producer = None;
        if self.style == Style::Transactional {
            producer = Some(log.transactional_producer(format!("worker-{}", self.started_workers)).open().unwrap());
        }
        self.workers.push(Worker { node, consumer: builder.open().unwrap(), producer });
    }

    /// Runs one turn of a worker's loop.
    fn work(&mut self) {
        let Some(mut worker) = self.take_random_worker() else { return };
        let result = match self.style {
            Style::CommitAfterEachPoll | Style::AutoCommit => self.run_sequentially(&mut worker),
            Style::Transactional => self.run_in_transaction(&mut worker),
        };
        if counts::repeats_one_seed() {
            println!("    {result:?}");
        }
        match result {
            // A transactional loop logs a failure and continues. The others return it from the service.
            Err(Failure::Handler) if self.style != Style::Transactional => return close(worker),
            Ok(()) | Err(Failure::Handler) => {}
            Err(Failure::Log(error)) => self.handle_error(&mut worker.consumer, &error),
        }
        self.workers.push(worker);
    }

    /// Does what the message of `error` suggests.
    fn handle_error(&mut self, consumer: &mut Consumer, error: &Error) {
        let result = match error {
            Error::OffsetOutOfRange { partition, log_start_offset, .. } => {
                self.ledger.required_from.insert(partition.partition, log_start_offset.0);
                consumer.seek(partition, *log_start_offset)
            }
            _ => Err(error.clone()),
        };
        if let Err(error) = result {
            assert!(is_removal(&error), "a call failed: {error}");
        }
    }

    fn run_sequentially(&mut self, worker: &mut Worker) -> Result<(), Failure> {
        let records = self.deployment.poll(|timeout| worker.consumer.poll(timeout))?;
        for record in &records {
            self.ledger.receive((record.partition(), record.offset().0));
        }
        for record in &records {
            self.run_handler()?;
            self.ledger.processed.insert((record.partition(), record.offset().0));
        }
        if self.style == Style::CommitAfterEachPoll {
            worker.consumer.commit()?;
        }
        Ok(())
    }

    fn run_in_transaction(&mut self, worker: &mut Worker) -> Result<(), Failure> {
        let mut transaction = worker.consumer.begin_transaction(worker.producer.as_mut().unwrap())?;
        let records = self.deployment.poll(|timeout| transaction.poll(timeout))?;
        let jobs: Vec<Job> = records.iter().map(|record| (record.partition(), record.offset().0)).collect();
        for &job in &jobs {
            self.ledger.receive(job);
        }
        for (partition, offset) in &jobs {
            self.run_handler()?;
            transaction.send(RESULTS, Record::new(&format!("{partition} {offset}")))?;
        }
        transaction.commit()?;
        self.ledger.processed.extend(jobs);
        Ok(())
    }

    fn does_handler_fail(&mut self) -> bool {
        self.failure_rate.is_some_and(|rate| self.random.u32(..rate) == 0)
    }

    fn run_handler(&mut self) -> Result<(), Failure> {
        // Letting the time pass in larger steps saves real time.
        self.unspent_time += self.job_duration;
        if self.unspent_time >= SECOND {
            self.deployment.run_for(std::mem::take(&mut self.unspent_time));
        }
        if self.does_handler_fail() { Err(Failure::Handler) } else { Ok(()) }
    }

    /// Lets one worker, whose handlers do not fail, run until the group has committed all jobs.
    fn finish_jobs(&mut self) {
        self.failure_rate = None;
        self.perform(Step::StartWorker);
        let mut lowest_lag = u64::MAX;
        let mut idle_turns = 0;
        while lowest_lag > 0 {
            self.perform(Step::Work);
            let lag = self.uncommitted_jobs();
            idle_turns = if lag < lowest_lag { 0 } else { idle_turns + 1 };
            assert!(idle_turns < MAX_IDLE_TURNS, "the group is stuck {lag} jobs before the end ({:?})", self.style);
            lowest_lag = lowest_lag.min(lag);
        }
    }

    fn uncommitted_jobs(&mut self) -> u64 {
        let offsets = self.random_node().1.describe_group(GROUP).map_or_default(|group| group.offsets);
        let committed: BTreeMap<u32, u64> =
            offsets.iter().map(|entry| (entry.partition.partition, entry.committed.offset.0)).collect();
        let is_uncommitted = |(partition, offset): &&Job| committed.get(partition).is_none_or(|next| offset >= next);
        self.ledger.sent.iter().filter(is_uncommitted).count() as u64
    }

    fn check_results(&mut self) {
        let missed: Vec<Job> = self.ledger.required().filter(|job| !self.ledger.processed.contains(job)).collect();
        assert!(
            missed.is_empty(),
            "{} jobs were never processed, from {:?} ({:?})",
            missed.len(),
            missed[0],
            self.style
        );
        if self.style != Style::Transactional {
            return;
        }
        self.deployment.run_for(SECOND);
        let mut reader = self.random_node().1.reader().topics([RESULTS]).open().unwrap();
        let mut results = Vec::new();
        while let Some(records) = reader.poll_to_end(30 * SECOND).unwrap() {
            results.extend(records.iter().map(|record| record.value_str().unwrap().to_owned()));
        }
        let mut expected: Vec<_> =
            self.ledger.processed.iter().map(|(partition, offset)| format!("{partition} {offset}")).collect();
        results.sort();
        expected.sort();
        assert!(results == expected, "{} jobs have {} results", expected.len(), results.len());
    }
}

fn close(worker: Worker) {
    if let Err(error) = worker.consumer.close() {
        assert!(is_removal(&error), "failed to close a consumer: {error}");
    }
}

/// Returns `true` if the group has removed the worker, which happens if the steps leave it waiting for too long.
const fn is_removal(error: &Error) -> bool {
    matches!(error, Error::UnknownMemberId { .. } | Error::FencedMemberEpoch { .. })
}
