//! The application's storage or clock panics in each call of a random workload in turn. The application catches the
//! panic and carries on. No call may hang, no transaction may be torn, and nothing that was acknowledged may be lost.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use fastrand::Rng;
use taffrail::clock::{Clock, ManualClock, SystemClock};
use taffrail::config::{CleanupPolicy, Retention};
use taffrail::partition::TruncateMode;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{IsolationLevel, Log, LogBuilder, Offset, Partition, ReadOptions, Record, Result, TopicConfig};

use crate::support::panicking::{Site, Trap};
use crate::support::{WATCHDOG, counts, sample, wait_until, wal};

const HOUR: Duration = Duration::from_secs(3600);
const SITES: [Site; 4] = [Site::BeforeStorageCall, Site::AfterStorageCall, Site::FailedSync, Site::Clock];

/// Runs `scenario` once for each call at each site, with a panic in that call.
fn panic_in_every_call(scenario: fn(&Arc<Trap>, u64)) {
    let mut failures = Vec::new();
    for seed in counts::PANIC_SEEDS.seeds() {
        for site in SITES {
            let counter = Trap::new(site, u64::MAX);
            scenario(&counter, seed);
            for target in sample(0..counter.calls()) {
                let (sender, finished) = channel();
                thread::spawn(move || {
                    scenario(&Trap::new(site, target), seed);
                    sender.send(())
                });
                match finished.recv_timeout(WATCHDOG) {
                    Ok(()) => {}
                    Err(RecvTimeoutError::Disconnected) => failures.push((seed, site, target)),
                    Err(RecvTimeoutError::Timeout) => panic!("seed {seed} hangs after {site:?} {target}"),
                }
            }
        }
    }
    assert!(failures.is_empty(), "{} cases failed: {failures:?}", failures.len());
}

/// Returns the output of `call`, unless it fails or panics.
fn attempt<T>(call: impl FnOnce() -> Result<T>) -> Option<T> {
    catch_unwind(AssertUnwindSafe(call)).ok()?.ok()
}

/// What the application has been told.
#[derive(Default)]
struct Model {
    value_count: u64,
    /// The acknowledged records that nobody has asked to delete, with their partitions and offsets.
    acknowledged: Vec<(u32, Offset, String)>,
    transactions: Vec<([String; 2], Outcome)>,
    committed_offset: Option<Offset>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Committed,
    NeverCommitted,
    Unknown,
}

impl Model {
    fn new_value(&mut self) -> String {
        self.value_count += 1;
        format!("{:0100}", self.value_count)
    }

    fn forget(&mut self, partition: u32, is_deleted: impl Fn(Offset) -> bool) {
        self.acknowledged.retain(|(index, offset, _)| *index != partition || !is_deleted(*offset));
    }

    fn check(&self, partitions: &[Partition]) {
        let mut stored = BTreeSet::new();
        for (index, partition) in (0..).zip(partitions) {
            let options = ReadOptions::new().isolation_level(IsolationLevel::ReadCommitted);
            let mut offset = partition.log_start_offset();
            while offset < partition.last_stable_offset() {
                let fetched = partition.try_read(offset, options).unwrap();
                for record in fetched.records() {
                    stored.insert((index, record.offset(), record.value_str().unwrap().to_owned()));
                }
                offset = fetched.next_offset();
            }
        }
        for record in &self.acknowledged {
            assert!(stored.contains(record), "an acknowledged record is lost: {record:?}");
        }
        for (values, outcome) in &self.transactions {
            let [first, second] = values.each_ref().map(|value| stored.iter().any(|record| record.2 == *value));
            assert_eq!(first, second, "a transaction is torn");
            let opposite = if first { Outcome::NeverCommitted } else { Outcome::Committed };
            assert_ne!(*outcome, opposite, "a transaction has the wrong outcome");
        }
    }
}

#[test]
fn partition_survives_a_panic_in_any_call() {
    panic_in_every_call(|trap, seed| {
        let mut model = Model::default();
        let builder = Partition::builder(wal::DIRECTORY).config(wal::config().retention(Retention::forever()));
        let builder = builder.storage(trap.storage()).clock(trap.clock(Arc::new(ManualClock::default())));
        if let Some(partition) = attempt(|| builder.open()) {
            let mut rng = Rng::with_seed(seed);
            for _ in 0..40 {
                attempt(|| partition_step(&partition, &mut model, &mut rng));
            }
            let is_unaffected = trap.has_panicked() && partition.poison_cause().is_none();
            attempt(|| if rng.bool() { partition.close() } else { Ok(()) });
            check_partition(&trap.disk, &mut model, trap.calls());
            assert!(!is_unaffected, "the partition should be poisoned");
        } else {
            assert!(trap.has_panicked());
            check_partition(&trap.disk, &mut model, trap.calls());
        }
    });
}

fn partition_step(partition: &Partition, model: &mut Model, rng: &mut Rng) -> Result<()> {
    let (start, end) = (partition.log_start_offset(), partition.log_end_offset());
    match rng.u32(..14) {
        0 => partition.roll(),
        1 => partition.maintain().map(drop),
        2 => partition.reopen(),
        3 => partition.set_user_metadata(b"state"),
        4 => wal::read_all(partition).map(drop),
        5 => partition.append(&mut wal::batch(2, &model.new_value())).map(drop),
        6 => {
            let before = start.plus(2).min(partition.high_watermark());
            model.forget(0, |offset| offset < before);
            partition.delete_records(before).map(drop)
        }
        7 => {
            let new_end = Offset(end.0.saturating_sub(2)).max(start);
            model.forget(0, |offset| offset >= new_end);
            partition.truncate_to(new_end, TruncateMode::Force).map(drop)
        }
        _ => append(partition, model),
    }
}

fn append(partition: &Partition, model: &mut Model) -> Result<()> {
    let value = model.new_value();
    let appended = partition.append(&mut wal::batch(1, &value))?;
    let offset = appended.offsets.start;
    appended.wait()?;
    model.acknowledged.push((0, offset, value));
    Ok(())
}

/// Checks the partition in the same boot, writes to it, and checks it again after a power loss.
fn check_partition(disk: &MemoryStorage, model: &mut Model, seed: u64) {
    let config = || wal::config().retention(Retention::forever());
    let partition = wal::open(disk, config());
    append(&partition, model).unwrap();
    model.check(std::slice::from_ref(&partition));
    model.check(&[wal::open(&disk.crash(seed), config())]);
}

#[test]
fn log_without_threads_survives_a_panic_in_any_call() {
    panic_in_every_call(|trap, seed| {
        let builder = log_builder(trap, Arc::new(ManualClock::default())).background_threads(false);
        run_log(trap, builder, seed, |_| Vec::new());
    });
}

#[test]
fn log_with_threads_survives_a_panic_in_any_call() {
    panic_in_every_call(|trap, seed| run_log(trap, log_builder(trap, Arc::new(SystemClock)), seed, start_waiters));
}

/// Starts threads that wait for the log, until it fails or closes.
fn start_waiters(log: &Log) -> Vec<JoinHandle<()>> {
    let mut waiters = Vec::new();
    if let Some(mut reader) = attempt(|| log.reader().topics(["t"]).open()) {
        waiters.push(thread::spawn(move || while attempt(|| reader.poll(HOUR)).is_some() {}));
    }
    if let Some(partition) = attempt(|| log.partition(("t", 1))) {
        let options = ReadOptions::new().max_wait(HOUR);
        let read = move |offset| attempt(|| partition.read(offset, options));
        waiters.push(thread::spawn(move || {
            let mut offset = Offset::ZERO;
            while let Some(fetched) = read(offset) {
                offset = fetched.next_offset();
            }
        }));
    }
    if let Some(producer) = attempt(|| log.producer().open()) {
        let send = move || producer.send("t", Record::new("concurrent").partition(0))?.wait();
        waiters.push(thread::spawn(move || {
            for _ in 0..10 {
                attempt(&send);
            }
        }));
    }
    waiters
}

fn log_builder(trap: &Arc<Trap>, clock: Arc<dyn Clock>) -> LogBuilder {
    Log::builder("/log").storage(trap.storage()).clock(trap.clock(clock)).disk_reserve_bytes(4096).seed(1)
}

/// Transactions write to the partitions 0 and 1, and records are deleted from partition 2.
fn topic_config() -> TopicConfig {
    TopicConfig::new().partitions(3).segment_bytes(600).retention(Retention::forever())
}

fn run_log(trap: &Trap, builder: LogBuilder, seed: u64, start_threads: fn(&Log) -> Vec<JoinHandle<()>>) {
    let mut model = Model::default();
    if let Some(log) = attempt(|| builder.open()) {
        attempt(|| log.create_topic("t", topic_config()));
        let mut threads = start_threads(&log);
        let mut rng = Rng::with_seed(seed);
        // Every kind of step runs, and the first few run twice.
        let mut steps: Vec<_> = (0..10).chain(0..4).collect();
        rng.shuffle(&mut steps);
        for step in steps {
            attempt(|| log_step(&log, step, &mut model, &mut rng));
        }
        if trap.has_panicked() {
            wait_until("the log fails", || log.check_open().is_err());
            threads.drain(..).for_each(|thread| thread.join().unwrap());
        }
        // The clients of the other threads would keep a dropped log open.
        let is_dropped = threads.is_empty() && trap.calls().is_multiple_of(2);
        attempt(move || if is_dropped { Ok(()) } else { log.close() });
        for thread in threads {
            thread.join().unwrap();
        }
    }
    check_log(&trap.disk, &mut model, trap.calls());
}

fn log_step(log: &Log, step: u32, model: &mut Model, rng: &mut Rng) -> Result<()> {
    match step {
        0 => send(log, &[rng.u32(..3)], model),
        1 => send(log, &[0, 1, 2, 2], model),
        2 => transact(log, Outcome::Committed, model),
        3 => {
            log.tick();
            attempt(|| log.reopen_partition(("t", rng.u32(..3))));
            transact(log, Outcome::Committed, model)
        }
        4 => transact(log, Outcome::NeverCommitted, model),
        5 => {
            let end = log.high_watermark(("t", 0))?;
            log.commit_offset("offsets", ("t", 0), end)?;
            model.committed_offset = Some(end);
            Ok(())
        }
        6 => {
            let mut consumer = log.consumer("members").subscribe(["t"]).open()?;
            attempt(|| consumer.try_poll());
            attempt(|| consumer.commit());
            consumer.close()
        }
        7 => {
            let end = log.high_watermark(("t", 2))?;
            model.forget(2, |offset| offset < end);
            log.delete_records(("t", 2), end).map(drop)
        }
        8 => log.set_topic_config("t", topic_config().segment_bytes(500)),
        _ => compact_and_delete_topic(log),
    }
}

fn send(log: &Log, partitions: &[u32], model: &mut Model) -> Result<()> {
    let mut producer = log.producer().linger(HOUR).open()?;
    let mut deliveries = Vec::new();
    for &partition in partitions {
        let value = model.new_value();
        let delivery = attempt(|| producer.send("t", Record::new(&value).partition(partition)));
        deliveries.extend(delivery.map(|delivery| (delivery, value)));
    }
    attempt(|| producer.flush());
    for (delivery, value) in deliveries {
        if let Some(stored) = attempt(|| delivery.wait()) {
            model.acknowledged.push((stored.partition, stored.offset, value));
        }
    }
    producer.close()
}

fn transact(log: &Log, intention: Outcome, model: &mut Model) -> Result<()> {
    let values = [model.new_value(), model.new_value()];
    let index = model.transactions.len();
    model.transactions.push((values.clone(), Outcome::NeverCommitted));
    let mut producer = log.transactional_producer("id").open()?;
    let transaction = producer.begin()?;
    for (partition, value) in (0..).zip(&values) {
        let delivery = transaction.send("t", Record::new(value).partition(partition))?;
        // If this fails, so must the commit.
        attempt(|| delivery.wait());
    }
    if intention == Outcome::NeverCommitted {
        return transaction.abort();
    }
    model.transactions[index].1 = Outcome::Unknown;
    transaction.commit()?;
    model.transactions[index].1 = Outcome::Committed;
    Ok(())
}

fn compact_and_delete_topic(log: &Log) -> Result<()> {
    log.create_topic("compacted", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact))?;
    let producer = log.producer().open()?;
    for _ in 0..2 {
        attempt(|| producer.send("compacted", Record::new("v").key("k"))?.wait());
    }
    attempt(|| log.partition(("compacted", 0))?.roll());
    attempt(|| log.compact(("compacted", 0)));
    log.delete_topic("compacted")
}

/// Checks the log in the same boot, writes to it, and checks it again after a power loss.
fn check_log(disk: &MemoryStorage, model: &mut Model, seed: u64) {
    let _log = open_and_check(disk, model);
    open_and_check(&disk.crash(seed), model);
}

fn open_and_check(disk: &MemoryStorage, model: &mut Model) -> Log {
    let builder = Log::builder("/log").storage(disk.shared()).background_threads(false).disk_reserve_bytes(0);
    let log = builder.clock(Arc::new(ManualClock::default())).open().unwrap();
    assert!(log.recovery_problems().is_empty(), "{:?}", log.recovery_problems());
    log.ensure_topic("t", topic_config()).unwrap();
    // This also ends any transaction that was left open.
    transact(&log, Outcome::Committed, model).unwrap();
    send(&log, &[0, 1, 2], model).unwrap();
    let partitions = [0, 1, 2].map(|index| log.raw_partition("t", index).unwrap());
    wait_until("all transactions have ended", || {
        log.tick();
        partitions.iter().all(|partition| partition.last_stable_offset() == partition.log_end_offset())
    });
    model.check(&partitions);
    if let Some(expected) = model.committed_offset {
        let committed = log.committed_offset("offsets", ("t", 0)).unwrap().unwrap();
        assert_eq!(committed.offset, expected, "a committed offset is lost");
    }
    log
}
