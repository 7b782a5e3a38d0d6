//! Background work that panics or keeps failing.

use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock, MonotonicTime, SystemClock};
use taffrail::config::{CleanerConfig, CleanupPolicy, Durability, Retention};
use taffrail::storage::{Fault, MemoryStorage, Operation, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::{Acks, Error, Log, Offset, Partition, ReadOptions, Record, Timestamp, TopicConfig};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::on_disk::send;
use crate::support::{WATCHDOG, wait_until, wal};

const HOUR: Duration = Duration::from_secs(3600);
const MILLISECOND: Duration = Duration::from_millis(1);

/// The system clock, which panics on the threads with a certain name.
#[derive(Debug, Default)]
struct PanickingClock {
    thread_name: Mutex<Option<&'static str>>,
}

impl Clock for PanickingClock {
    fn wall(&self) -> Timestamp {
        SystemClock.wall()
    }

    fn monotonic(&self) -> MonotonicTime {
        let name = *self.thread_name.lock().unwrap();
        assert!(name.is_none() || std::thread::current().name() != name, "deliberate failure");
        SystemClock.monotonic()
    }
}

/// Checks that a panic on the threads named `thread_name` fails the log and releases everything that waits for it.
fn assert_panic_fails_the_log(thread_name: &'static str) {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(PanickingClock::default());
    let builder = Log::builder("/log").storage(storage.shared()).clock(Arc::clone(&clock) as _);
    let log = builder.cleaner(CleanerConfig::new().backoff(MILLISECOND)).open().unwrap();
    for topic in ["idle", "busy", "lingering"] {
        log.create_topic(topic, TopicConfig::new()).unwrap();
    }
    let _monitor = log.lag_monitor().interval(MILLISECOND).start().unwrap();
    let busy = log.producer().acks(Acks::Leader).linger(MILLISECOND).open().unwrap();
    busy.send("busy", Record::new("acknowledged")).unwrap().wait().unwrap();

    let (sender, failed) = channel();
    let lingering = log.producer().linger(HOUR).open().unwrap();
    let report = sender.clone();
    // The failure appends the lingering batch, which a flush thread may still sync. Either result is therefore right.
    let callback = move |_result: taffrail::Result<_>| report.send(("the callback", true)).unwrap();
    lingering.send_with_callback("lingering", Record::new("lingering"), callback).unwrap();
    let mut reader = log.reader().topics(["idle"]).open().unwrap();
    let report = sender.clone();
    std::thread::spawn(move || report.send(("the reader", reader.poll(HOUR).is_err())));
    let mut consumer = log.consumer("g").subscribe(["idle"]).open().unwrap();
    let report = sender.clone();
    std::thread::spawn(move || report.send(("the consumer", consumer.poll(HOUR).is_err())));
    let partition = log.partition(("idle", 0)).unwrap();
    let options = ReadOptions::new().max_wait(HOUR);
    std::thread::spawn(move || sender.send(("the read", partition.read(Offset(0), options).is_err())));

    *clock.thread_name.lock().unwrap() = Some(thread_name);
    wait_until("sends fail", || busy.send("busy", Record::new("more")).is_err());
    for _ in 0..4 {
        let (waiter, has_failed) = failed.recv_timeout(WATCHDOG).unwrap();
        assert!(has_failed, "{waiter} should fail");
    }
    assert!(matches!(busy.send("busy", Record::new("more")), Err(Error::Internal { .. })));
    assert!(matches!(log.stats(), Err(Error::Internal { .. })));
    assert!(log.background_errors().iter().any(|error| matches!(error, Error::Internal { .. })));
    assert!(log.close().is_err());

    let log = Log::builder("/log").storage(storage.shared()).open().unwrap();
    assert!(log.recovery_problems().is_empty());
    let data = log.partition(("busy", 0)).unwrap().try_read(Offset(0), ReadOptions::new()).unwrap();
    assert_eq!(data.records().next().unwrap().value_str(), Some("acknowledged"));
}

#[test]
fn panic_in_the_timer_thread_fails_the_log() {
    assert_panic_fails_the_log("taffrail-timer");
}

#[test]
fn panic_in_a_flush_thread_fails_the_log() {
    assert_panic_fails_the_log("taffrail-flush");
}

#[test]
fn panic_in_the_maintenance_thread_fails_the_log() {
    assert_panic_fails_the_log("taffrail-maint");
}

#[test]
fn panic_in_the_cleaner_thread_fails_the_log() {
    assert_panic_fails_the_log("taffrail-cleaner");
}

#[test]
fn panic_in_a_lag_monitor_fails_the_log() {
    assert_panic_fails_the_log("taffrail-lag");
}

#[test]
fn callback_receives_an_error_if_the_sync_on_its_thread_panics() {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let log = Log::builder("/log").storage(storage.shared()).open().unwrap();
    log.create_topic("t", TopicConfig::new().flush_interval(HOUR)).unwrap();
    storage.set_hook(HookPoint::BeforeSync, |_| {
        assert_ne!(std::thread::current().name(), Some("taffrail-send"), "deliberate failure");
        Ok(())
    });
    let (sender, results) = channel();
    let producer = log.producer().open().unwrap();
    producer.send_with_callback("t", Record::new("a"), move |result| sender.send(result).unwrap()).unwrap();
    assert!(matches!(results.recv_timeout(WATCHDOG), Ok(Err(Error::Poisoned { .. }))));
    assert!(matches!(log.stats(), Err(Error::Internal { .. })));
}

#[test]
fn panic_in_the_storage_on_the_callers_thread_fails_the_log_and_releases_its_waiters() {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let log = Log::builder("/log").storage(storage.shared()).open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(2)).unwrap();
    let (sender, reads) = channel();
    let idle = log.partition(("t", 1)).unwrap();
    std::thread::spawn(move || sender.send(idle.read(Offset(0), ReadOptions::new().max_wait(HOUR)).is_err()));
    let producer = log.producer().linger(HOUR).open().unwrap();
    let delivery = producer.send("t", Record::new("a").partition(0)).unwrap();
    storage.set_hook(HookPoint::BeforeWrite, |_| panic!("deliberate failure"));
    let error = delivery.wait().unwrap_err();
    assert!(error.to_string().contains("panicked"), "{error}");
    assert!(matches!(log.check_open(), Err(Error::Internal { .. })));
    assert!(reads.recv_timeout(WATCHDOG).unwrap(), "the read should fail");
}

#[test]
fn panic_in_the_storage_poisons_a_partition_until_it_is_opened_again() {
    let disk = MemoryStorage::new(1);
    let storage = HookedStorage::new(disk.shared());
    let partition = Partition::builder(wal::DIRECTORY).storage(storage.shared()).open().unwrap();
    wal::append(&partition, 1, "acknowledged");
    storage.set_hook(HookPoint::BeforeWrite, |_| panic!("deliberate failure"));
    partition.append(&mut wal::batch(1, "failed")).unwrap_err();
    storage.clear_hooks();
    let error = partition.reopen().unwrap_err();
    assert!(error.to_string().contains("open it again"), "{error}");
    assert_eq!(wal::offsets(&partition).unwrap(), [0]);
    partition.close().unwrap_err();
    assert_eq!(wal::append(&wal::open(&disk, wal::config()), 1, "next"), Offset(1));
}

#[test]
fn next_tick_does_not_wait_for_a_compaction() {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let log = Log::builder("/log").storage(storage.shared()).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    let producer = log.producer().open().unwrap();
    for _ in 0..2 {
        producer.send("t", Record::new("v").key("k")).unwrap().wait().unwrap();
    }
    log.partition(("t", 0)).unwrap().roll().unwrap();

    let (report, results) = channel();
    let shared_log = log.clone();
    storage.set_non_reentrant_hook(HookPoint::BeforeCreate, move |path| {
        if path.extension().is_some_and(|extension| extension == "cleaned") {
            let (sender, next_tick) = channel();
            let log = shared_log.clone();
            std::thread::spawn(move || sender.send(log.next_tick()));
            report.send(next_tick.recv_timeout(WATCHDOG)).unwrap();
        }
    });
    log.tick();
    storage.clear_hooks();
    results.try_recv().expect("the tick should compact").expect("next_tick should return meanwhile");
}

/// A log without threads. Its topic `t` has two sealed segments.
struct Fixture {
    log: Log,
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
}

impl Fixture {
    fn new(config: TopicConfig) -> Self {
        let storage = MemoryStorage::new(1);
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        let builder = Log::builder("/log").storage(storage.shared()).clock(Arc::clone(&clock) as _);
        let log = builder.background_threads(false).open().unwrap();
        log.create_topic("t", config).unwrap();
        let producer = log.producer().open().unwrap();
        for _ in 0..2 {
            producer.send("t", Record::new("v").key("k")).unwrap().wait().unwrap();
            log.partition(("t", 0)).unwrap().roll().unwrap();
        }
        Self { log, storage, clock }
    }

    /// Makes the operations of `kind` fail on the paths that contain `text`.
    fn fail(&self, kind: OperationKind, text: &'static str) {
        self.storage.fail_when(move |operation: &Operation| {
            let is_selected = operation.kind == kind && operation.path.to_string_lossy().contains(text);
            is_selected.then_some(Fault::Io)
        });
    }

    /// Appends a record to each of four partitions, and syncs them through the journal.
    fn write_to_all_partitions(&self) -> taffrail::Result<()> {
        let mut partitions = Vec::new();
        for index in 0..4 {
            let partition = self.log.raw_partition("t", index)?;
            let _unsynced = partition.append(&mut wal::batch(1, &"x".repeat(30_000)))?;
            partitions.push(partition);
        }
        partitions.iter().try_for_each(|partition| partition.sync())
    }

    fn run_for_a_minute(&self) {
        for _ in 0..60 {
            self.clock.advance(Duration::from_secs(1));
            self.log.tick();
        }
    }

    /// Asserts that an error that mentions `text` stays reported.
    #[track_caller]
    fn assert_reported(&self, text: &str) {
        self.run_for_a_minute();
        let errors = self.log.background_errors();
        assert!(errors.iter().any(|error| error.to_string().contains(text)), "{errors:?}");
        assert_eq!(self.log.stats().unwrap().background_errors, errors.len());
    }

    /// Ends the faults, and asserts that the errors go away.
    #[track_caller]
    fn assert_recovers(&self) {
        self.storage.clear_faults();
        self.run_for_a_minute();
        self.run_for_a_minute();
        let errors = self.log.background_errors();
        assert!(errors.is_empty(), "{errors:?}");
    }
}

fn expiring() -> TopicConfig {
    TopicConfig::new().retention(Retention::forever().age(Duration::from_secs(10)))
}

#[test]
fn failing_retention_is_reported() {
    let fixture = Fixture::new(expiring());
    fixture.fail(OperationKind::Create, "log-start-offset-checkpoint");
    fixture.assert_reported("log-start-offset-checkpoint");
}

#[test]
fn failing_deletion_of_segments_is_reported() {
    let fixture = Fixture::new(expiring());
    fixture.fail(OperationKind::Rename, "00.log");
    fixture.assert_reported("00.log");
    fixture.assert_recovers();
}

#[test]
fn failing_checkpoints_are_reported() {
    let fixture = Fixture::new(TopicConfig::new());
    fixture.fail(OperationKind::Create, "recovery-point-offset-checkpoint");
    fixture.assert_reported("recovery-point-offset-checkpoint");
    fixture.assert_recovers();
}

#[test]
fn failing_compaction_is_reported() {
    let fixture = Fixture::new(TopicConfig::new().cleanup_policy(CleanupPolicy::Compact));
    fixture.fail(OperationKind::Create, ".cleaned");
    fixture.assert_reported(".cleaned");
    fixture.assert_recovers();
}

#[test]
fn failed_background_sync_is_reported() {
    let fixture = Fixture::new(TopicConfig::new());
    fixture.fail(OperationKind::Sync, "02.log");
    let producer = fixture.log.producer().acks(Acks::Leader).open().unwrap();
    producer.send("t", Record::new("v")).unwrap().wait().unwrap();
    fixture.assert_reported("02.log");
    fixture.storage.clear_faults();
    fixture.log.reopen_partition(("t", 0)).unwrap();
    fixture.assert_recovers();
}

#[test]
fn failing_journal_is_reported() {
    let fixture = Fixture::new(TopicConfig::new().partitions(4));
    fixture.fail(OperationKind::Write, "journal-");
    for _ in 0..30 {
        fixture.write_to_all_partitions().unwrap();
        fixture.clock.advance(Duration::from_secs(1));
        fixture.log.tick();
    }
    let errors = fixture.log.background_errors();
    assert!(errors.iter().any(|error| error.to_string().contains("journal-")), "{errors:?}");
    fixture.assert_recovers();
}

#[test]
fn failing_checkpoint_of_the_journal_is_reported() {
    let fixture = Fixture::new(TopicConfig::new().partitions(4));
    fixture.write_to_all_partitions().unwrap();
    fixture.fail(OperationKind::Sync, "t-3/00000000000000000000.log");
    while fixture.write_to_all_partitions().is_ok() {
        fixture.log.tick();
    }
    fixture.assert_reported("t-3/00000000000000000000.log");
}

#[test]
fn journal_that_stays_disabled_is_reported() {
    let Fixture { log, storage, clock } = Fixture::new(TopicConfig::new());
    log.close().unwrap();
    storage.set_contents("/log/journal-0.taffrail", &[]).unwrap();
    storage.fail_when(|operation| operation.path.ends_with("journal-0.taffrail").then_some(Fault::Io));
    let builder = Log::builder("/log").storage(storage.shared()).clock(Arc::clone(&clock) as _);
    let log = builder.background_threads(false).open().unwrap();
    Fixture { log, storage, clock }.assert_reported("journal-0.taffrail");
}

#[test]
fn failing_producer_snapshots_are_reported() {
    let fixture = Fixture::new(TopicConfig::new());
    fixture.fail(OperationKind::Create, ".snapshot");
    send(&fixture.log, "v").unwrap();
    fixture.log.partition(("t", 0)).unwrap().roll().unwrap();
    fixture.assert_reported(".snapshot");
    fixture.assert_recovers();
}

#[test]
fn failing_metadata_snapshots_are_reported() {
    let fixture = Fixture::new(TopicConfig::new());
    fixture.fail(OperationKind::Create, "snapshot.taffrail");
    let change_config = |seconds| {
        let retention = Retention::forever().age(HOUR + Duration::from_secs(seconds));
        fixture.log.set_topic_config("t", TopicConfig::new().retention(retention)).unwrap();
    };
    for seconds in 0..1000 {
        change_config(seconds);
    }
    fixture.assert_reported("snapshot.taffrail");
    // The next change retries the snapshot.
    fixture.storage.clear_faults();
    change_config(0);
    fixture.assert_recovers();
}

#[test]
fn failing_deletion_of_a_topic_is_reported() {
    let fixture = Fixture::new(TopicConfig::new());
    fixture.fail(OperationKind::RemoveDirectory, "t-0");
    fixture.log.delete_topic("t").unwrap_err();
    fixture.assert_reported("t-0");
    fixture.assert_recovers();
}

#[test]
fn failing_transaction_marker_is_reported() {
    // Without preallocation, a failed write is undone by a truncation, and does not poison the partition.
    let fixture = Fixture::new(TopicConfig::new().durability(Durability::Os));
    let mut producer = fixture.log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("v")).unwrap().wait().unwrap();
    fixture.storage.fail_when(|operation| {
        let is_append =
            operation.kind == OperationKind::Write && operation.path.ends_with("t-0/00000000000000000002.log");
        is_append.then_some(Fault::NoSpace)
    });
    transaction.commit().unwrap();
    fixture.assert_reported("02.log");
    fixture.assert_recovers();
}
