//! Tests the journal, which makes the appends to many partitions durable with one fsync.
//!
//! A journal *commit* copies each partition's unsynced bytes (its *tail*) into an *entry* in one of two journal files,
//! and syncs only that file. After a crash, the *replay* writes the entries back into the segments. Entries are
//! replayed only while their partition's *stamp* file exists.
//!
//! In these tests, a *round* appends one record to each partition and then syncs all partitions.
//!
//! `storage.crash(seed)` simulates a power loss and returns the storage as the next process finds it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanerConfig, CleanupPolicy, JournalConfig};
use taffrail::error::LogDirProblem;
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::{
    BatchBuilder, Error, Log, LogBuilder, Offset, Partition, ReadOptions, Record, Result, Timestamp, TopicConfig,
};

use crate::support::damage::{Damage, assert_verifies, files_in};
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::platform::symlink;
use crate::support::{counts, fault_stride, sample};

const PARTITIONS: u32 = 4;
/// The first of the journal's two files.
const FIRST_FILE: &str = "data/journal-0.taffrail";
const SECOND_FILE: &str = "data/journal-1.taffrail";
/// The journal's size limit. Each of its two files then holds about three rounds.
const JOURNAL_BYTES: u64 = 3_000;

fn builder(storage: &MemoryStorage) -> LogBuilder {
    Log::builder("data")
        .storage(storage.shared())
        .clock(Arc::new(ManualClock::at(Timestamp(1_000_000))))
        .background_threads(false)
        .seed(1)
        .disk_reserve_bytes(0)
        .cleaner(CleanerConfig::new().dedupe_buffer_size(64 << 10))
        .journal(JournalConfig::new().max_bytes(JOURNAL_BYTES))
}

fn config() -> TopicConfig {
    TopicConfig::new().partitions(PARTITIONS).cleanup_policy(CleanupPolicy::Compact)
}

fn is_journal(path: &Path) -> bool {
    crate::support::with_slashes(path.display()).starts_with("data/journal-")
}

fn is_segment(path: &Path) -> bool {
    path.to_string_lossy().starts_with("data/t-") && path.extension().is_some_and(|extension| extension == "log")
}

fn append(partition: &Partition, value: &str) -> Result<()> {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(value).key("key"))?;
    partition.append(&mut batch).map(drop)
}

fn records(partition: &Partition) -> Result<BTreeMap<Offset, String>> {
    let mut records = BTreeMap::new();
    let mut next = partition.log_start_offset();
    while next < partition.high_watermark() {
        let fetched = partition.read(next, ReadOptions::default())?;
        records.extend(fetched.records().map(|record| (record.offset(), record.value_str().unwrap().to_owned())));
        next = fetched.next_offset();
    }
    Ok(records)
}

/// The records that each partition of the topic `t` may have, and those that it must have.
#[derive(Clone, Default)]
struct Model {
    allowed: [BTreeMap<Offset, String>; PARTITIONS as usize],
    required: [BTreeSet<Offset>; PARTITIONS as usize],
    rounds: usize,
}

impl Model {
    /// Appends a record to each partition, and then syncs them.
    fn round(&mut self, log: &Log) -> Result<()> {
        self.rounds += 1;
        let mut appended = Vec::new();
        for (index, allowed) in (0..).zip(&mut self.allowed) {
            // The values grow with each round, so that a stale journal entry does not line up with the batches that
            // replaced its data.
            let partition = log.raw_partition("t", index)?;
            let value = format!("{index}:{0:>1$}", self.rounds, self.rounds);
            let offset = partition.log_end_offset();
            allowed.insert(offset, value.clone());
            append(&partition, &value)?;
            appended.push((partition, offset));
        }
        for ((partition, offset), required) in appended.into_iter().zip(&mut self.required) {
            partition.sync()?;
            required.insert(offset);
        }
        Ok(())
    }

    fn rounds(&mut self, log: &Log, count: usize) -> Result<()> {
        (0..count).try_for_each(|_| self.round(log).map(|()| log.tick()))
    }

    fn truncate(&mut self, log: &Log, index: usize, end: Offset) -> Result<()> {
        self.required[index].split_off(&end);
        log.raw_partition("t", index.try_into().unwrap())?.truncate_to(end, TruncateMode::Force)?;
        self.allowed[index].split_off(&end);
        Ok(())
    }

    /// Appends a batch of three records to a partition, lets the journal commit it, and truncates its last record.
    fn truncate_inside_batch(&mut self, log: &Log, index: usize) -> Result<()> {
        let partition = log.raw_partition("t", index.try_into().unwrap())?;
        let mut batch = BatchBuilder::new();
        let start = partition.log_end_offset();
        for (offset, value) in (start.0..).zip(["first", "second", "third"]) {
            self.allowed[index].insert(Offset(offset), value.to_owned());
            batch.push(&Record::new(value).key("key"))?;
        }
        // The append is deliberately not awaited.
        let _ = partition.append(&mut batch)?;
        self.round(log)?;
        self.required[index].extend([start, start + 1]);
        self.truncate(log, index, start + 2)
    }

    fn reset(&mut self, log: &Log, index: usize) -> Result<()> {
        self.required[index].clear();
        log.raw_partition("t", index.try_into().unwrap())?.reset_to(Offset::ZERO)?;
        self.allowed[index].clear();
        Ok(())
    }

    fn delete_all_records(&mut self, log: &Log, index: usize) -> Result<()> {
        self.required[index].clear();
        let partition = log.raw_partition("t", index.try_into().unwrap())?;
        partition.delete_records(partition.high_watermark())?;
        self.allowed[index].clear();
        Ok(())
    }

    fn compact_first_partition(&mut self, log: &Log) -> Result<()> {
        let last = *self.required[0].last().unwrap();
        self.required[0] = [last].into();
        log.partition(("t", 0))?.roll()?;
        log.compact(("t", 0))?;
        self.allowed[0] = self.allowed[0].split_off(&last);
        Ok(())
    }

    fn recreate_topic(&mut self, log: &Log) -> Result<()> {
        self.required = Default::default();
        log.delete_topic("t")?;
        self.allowed = Default::default();
        log.create_topic("t", config()).map(drop)
    }

    #[track_caller]
    fn check_partition(&self, partition: &Partition, context: &str) {
        let index = partition.name().partition as usize;
        let found = records(partition).unwrap();
        let lost: Vec<_> = self.required[index].iter().filter(|offset| !found.contains_key(offset)).collect();
        assert!(lost.is_empty(), "{context}: partition {index} lost {lost:?}");
        let is_allowed = |(offset, value)| self.allowed[index].get(offset) == Some(value);
        assert!(found.iter().all(is_allowed), "{context}: partition {index} has removed records: {found:?}");
    }

    /// Opens the log and checks its records.
    #[track_caller]
    fn check(&self, storage: &MemoryStorage, context: &str) {
        let crashed = storage.snapshot();
        let log = builder(storage).open().unwrap_or_else(|error| panic!("{context}: {error}"));
        if log.recovery_problems().is_empty() {
            assert_verifies(&crashed, "data", context);
            assert_verifies(storage, "data", &format!("{context}, then recovered"));
        }
        assert_eq!(journal_files(storage), 0, "{context}: recovery must remove the journal and its stamps");
        if log.list_topics().unwrap().is_empty() {
            return assert!(self.required.iter().all(BTreeSet::is_empty), "{context}: the topic was lost");
        }
        (0..PARTITIONS).for_each(|index| self.check_partition(&log.raw_partition("t", index).unwrap(), context));
    }
}

/// Returns the number of journal files and stamp files.
fn journal_files(storage: &MemoryStorage) -> usize {
    storage.paths().iter().filter(|path| path.to_string_lossy().contains("/journal")).count()
}

/// Opens a log, creates the topic `t` and runs `rounds` rounds.
fn start(builder: LogBuilder, rounds: usize) -> (Log, Model) {
    let log = builder.open().unwrap();
    let mut model = Model::default();
    log.create_topic("t", config()).unwrap();
    model.rounds(&log, rounds).unwrap();
    (log, model)
}

/// Simulates a power loss in which the segments keep none of their unsynced bytes.
fn lose_unsynced_records(storage: &MemoryStorage) -> MemoryStorage {
    let segments = files_in(storage, "data").into_iter().filter(|path| path.extension() == Some("log".as_ref()));
    let durable: Vec<_> = segments.map(|path| (storage.durable_contents(&path).unwrap(), path)).collect();
    let manifests = files_in(storage, "data").into_iter().filter(|path| path.ends_with("inventory.taffrail"));
    let manifests: Vec<_> = manifests.map(|path| (storage.contents(&path).unwrap(), path)).collect();
    let rebooted = storage.crash(0);
    durable.iter().chain(&manifests).for_each(|(bytes, path)| rebooted.set_contents(path, bytes).unwrap());
    rebooted
}

/// Returns a storage whose acknowledged records are all only in the journal.
fn only_in_journal() -> (MemoryStorage, Model) {
    let storage = MemoryStorage::new(1);
    let (_log, model) = start(builder(&storage), 2);
    let rebooted = lose_unsynced_records(&storage);
    assert!(rebooted.contents("data/t-0/00000000000000000000.log").unwrap().is_empty());
    (rebooted, model)
}

fn synced_paths(storage: &MemoryStorage) -> Vec<String> {
    let syncs = storage.history().into_iter().filter(|operation| operation.kind == OperationKind::Sync);
    syncs.map(|operation| operation.path.display().to_string()).collect()
}

/// Runs each operation that removes or rewrites records, with rounds in between so that the journal is in use.
fn run_workload(log: Log, model: &mut Model) -> Result<()> {
    model.rounds(&log, 7)?;
    model.truncate(&log, 1, Offset(5))?;
    model.rounds(&log, 1)?;
    model.truncate_inside_batch(&log, 2)?;
    model.reset(&log, 3)?;
    model.rounds(&log, 1)?;
    model.delete_all_records(&log, 1)?;
    model.compact_first_partition(&log)?;
    model.rounds(&log, 2)?;
    log.reopen_partition(("t", 2))?;
    model.rounds(&log, 1)?;
    model.recreate_topic(&log)?;
    model.rounds(&log, 2)?;
    log.close()
}

/// Runs the workload once for each of its storage operations that changes a file. Before each run, `inject` schedules a
/// fault at that operation's number. After the run, `check` receives the storage, the model and the same number.
fn at_every_operation(inject: impl Fn(&MemoryStorage, u64), check: impl Fn(&MemoryStorage, &Model, u64)) {
    let storage = MemoryStorage::new(1);
    let (log, mut model) = start(builder(&storage), 0);
    storage.record_history();
    run_workload(log, &mut model).unwrap();
    let operations = storage.history();
    let from_start =
        operations.iter().filter(|operation| operation.kind == OperationKind::Write && operation.range.start == 0);
    assert!(from_start.filter(|operation| is_journal(&operation.path)).count() >= 4, "both files must be reused");
    for operation in operations.iter().filter(|operation| operation.kind.is_mutating()).step_by(fault_stride()) {
        let storage = MemoryStorage::new(operation.number);
        let (log, mut model) = start(builder(&storage), 0);
        inject(&storage, operation.number);
        // The model reflects how far the workload got.
        let _ = run_workload(log, &mut model);
        check(&storage, &model, operation.number);
    }
}

#[test]
fn power_loss_at_every_operation_keeps_exactly_the_acknowledged_records() {
    at_every_operation(MemoryStorage::crash_at, |storage, model, number| {
        for seed in 0..counts::CRASH_OUTCOMES.get() {
            model.check(&storage.crash(number * 100 + seed), &format!("operation {number}, seed {seed}"));
        }
    });
}

#[test]
fn io_error_at_every_operation_keeps_exactly_the_acknowledged_records() {
    at_every_operation(
        |storage, number| {
            storage.fail_at(number, Fault::Io);
            // Kill the process soon after the error. A clean close would sync everything, and so hide any data that the
            // error left unsynced.
            storage.kill_at(number + 40);
        },
        |storage, model, number| model.check(&storage.crash(number), &format!("operation {number}")),
    );
}

#[test]
fn erasure_keeps_the_acknowledged_records_after_a_fault_at_every_operation() {
    let erase = |inject: &dyn Fn(&MemoryStorage, u64)| {
        let storage = MemoryStorage::new(1);
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        // The last round starts the second file, while the first one still has entries that are needed.
        let (log, mut model) = start(builder(&storage).clock(Arc::clone(&clock) as _), 4);
        let first_operation = storage.operation_count();
        inject(&storage, first_operation);
        clock.advance(Duration::from_secs(3600));
        log.tick();
        log.tick();
        let operation_count = storage.operation_count() - first_operation;
        let is_erased =
            [FIRST_FILE, SECOND_FILE].map(|file| storage.contents(file).is_some_and(|bytes| bytes.is_empty()));
        model.check(&storage.snapshot().crash(operation_count), "after the erasure");
        // The round fails if the fault has poisoned a partition.
        let _ = model.round(&log);
        model.check(&storage.crash(operation_count), "after another round");
        (operation_count, is_erased)
    };
    let (operation_count, is_erased) = erase(&|_, _| {});
    assert_eq!(is_erased, [true, true]);
    for index in (0..operation_count).step_by(fault_stride()) {
        erase(&|storage, first| storage.crash_at(first + index));
        erase(&|storage, first| storage.fail_at(first + index, Fault::SyncFailure));
    }
}

#[test]
fn replay_can_be_interrupted_at_every_operation() {
    let (storage, model) = only_in_journal();
    for number in (0..).step_by(fault_stride()) {
        let attempt = storage.snapshot();
        attempt.crash_at(number);
        let _log = builder(&attempt).open();
        let is_complete = journal_files(&attempt) == 0;
        model.check(&attempt.crash(number), &format!("power loss at operation {number}"));

        let attempt = storage.snapshot();
        attempt.fail_at(number, Fault::Io);
        let _log = builder(&attempt).open();
        model.check(&attempt.crash(number), &format!("error at operation {number}"));
        if is_complete {
            break;
        }
    }
}

#[test]
fn journal_of_an_older_copy_does_not_overwrite_compacted_segments() {
    // The compacted segment is shorter than the journal's entries in one case, and longer in the other.
    for value in ["new".to_owned(), "new".repeat(200)] {
        let storage = MemoryStorage::new(1);
        let log = builder(&storage).open().unwrap();
        log.create_topic("t", config()).unwrap();
        let mut model = Model::default();
        for _ in 0..3 {
            model.round(&log).unwrap();
        }
        let copy = storage.snapshot().kill();
        let partition = log.raw_partition("t", 0).unwrap();
        append(&partition, &value).unwrap();
        partition.roll().unwrap();
        partition.sync().unwrap();
        log.compact(("t", 0)).unwrap();
        let expected = records(&partition).unwrap();
        log.close().unwrap();
        crate::support::trees::copy_over(&storage, &copy, "/data");

        assert_eq!(Verifier::new("data").storage(copy.shared()).verify().unwrap().problems, []);
        let log = builder(&copy).open().unwrap();
        assert_eq!(records(&log.raw_partition("t", 0).unwrap()).unwrap(), expected);
        assert!(log.recovery_problems().is_empty());
        assert!(copy.paths().iter().any(|path| path.extension().is_some_and(|extension| extension == "kept")));
    }
}

#[test]
fn clean_shutdown_file_and_inventory_of_an_older_copy_do_not_cancel_the_journal() {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage).open().unwrap();
    log.create_topic("t", config()).unwrap();
    let mut model = Model::default();
    model.round(&log).unwrap();
    log.close().unwrap();
    let copy = storage.snapshot();
    let log = builder(&storage).open().unwrap();
    model.rounds(&log, 2).unwrap();
    let storage = lose_unsynced_records(&storage);
    assert_ne!(journal_files(&storage), 0);
    for path in ["data/.kafka_cleanshutdown", "data/t-0/inventory.taffrail"] {
        storage.set_contents(path, &copy.contents(path).unwrap()).unwrap();
    }

    let log = builder(&storage).open().unwrap();
    assert_eq!(records(&log.raw_partition("t", 0).unwrap()).unwrap().len(), 3);
}

#[test]
fn partitions_share_one_fsync() {
    let storage = MemoryStorage::new(1);
    let (log, mut model) = start(builder(&storage), 1);
    storage.record_history();
    model.round(&log).unwrap();
    assert_eq!(synced_paths(&storage), [FIRST_FILE]);
}

#[test]
fn round_for_readers_leaves_later_appends_to_the_next() {
    let memory = MemoryStorage::new(1);
    let storage = HookedStorage::new(memory.shared());
    let (log, _) = start(builder(&memory).storage(storage.shared()), 1);
    let mut reader = log.reader().topics(["t"]).open().unwrap();
    while !reader.poll(std::time::Duration::ZERO).unwrap().is_empty() {}
    let partitions: Vec<_> = (0..PARTITIONS).map(|index| log.raw_partition("t", index).unwrap()).collect();
    for partition in &partitions {
        append(partition, "awaited").unwrap();
    }
    let mut late_partitions = partitions.clone();
    storage.set_non_reentrant_hook(HookPoint::AfterSync, move |_| {
        for partition in late_partitions.drain(..) {
            append(&partition, "late").unwrap();
        }
    });
    memory.record_history();
    reader.poll(std::time::Duration::ZERO).unwrap();
    log.tick();
    assert_eq!(synced_paths(&memory), [FIRST_FILE]);
    assert!(partitions.iter().all(|partition| partition.synced_offset() == Offset(2)));
}

#[test]
fn checkpoint_advances_in_steps_and_ends_before_its_file_is_reused() {
    const COUNT: u32 = 24;
    let storage = MemoryStorage::new(1);
    // Each file holds about ten rounds.
    let log = builder(&storage).journal(JournalConfig::new().max_bytes(66_000)).open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(COUNT)).unwrap();
    let partitions: Vec<_> = (0..COUNT).map(|index| log.raw_partition("t", index).unwrap()).collect();
    let segment_syncs = || synced_paths(&storage).iter().filter(|path| is_segment(path.as_ref())).count();
    storage.record_history();
    for round in 1..=25 {
        let before = segment_syncs();
        for partition in &partitions {
            append(partition, "v").unwrap();
        }
        partitions.iter().try_for_each(|partition| partition.sync()).unwrap();
        log.tick();
        assert!(segment_syncs() - before < COUNT as usize / 2, "round {round}");
    }
    assert!(segment_syncs() > COUNT as usize, "the second checkpoint must have begun");

    let log = builder(&lose_unsynced_records(&storage)).open().unwrap();
    for index in 0..COUNT {
        assert_eq!(records(&log.raw_partition("t", index).unwrap()).unwrap().len(), 25);
    }
}

#[test]
fn commit_that_fails_after_writing_some_of_its_tails_loses_nothing() {
    const COUNT: u32 = 24;
    for failing_position in [300_000, u64::MAX] {
        let storage = MemoryStorage::new(1);
        let log = builder(&storage).journal(JournalConfig::new()).open().unwrap();
        log.create_topic("t", TopicConfig::new().partitions(COUNT)).unwrap();
        let partitions: Vec<_> = (0..COUNT).map(|index| log.raw_partition("t", index).unwrap()).collect();
        for partition in &partitions {
            append(partition, &"x".repeat(27_500)).unwrap();
        }
        storage.fail_when(move |operation| {
            (is_journal(&operation.path) && operation.range.contains(&failing_position)).then_some(Fault::NoSpace)
        });
        storage.record_history();
        partitions.iter().try_for_each(|partition| partition.sync()).unwrap();
        assert_eq!(synced_paths(&storage) == [FIRST_FILE], failing_position == u64::MAX);
        storage.clear_faults();

        let log = builder(&lose_unsynced_records(&storage)).open().unwrap();
        for index in 0..COUNT {
            assert_eq!(records(&log.raw_partition("t", index).unwrap()).unwrap().len(), 1);
        }
    }
}

#[test]
fn busy_journaled_segment_grows_in_aligned_steps_and_recovers() {
    let storage = MemoryStorage::new(1);
    let (log, _) = start(builder(&storage).journal(JournalConfig::new()), 0);
    let partitions: Vec<_> = (0..PARTITIONS).map(|index| log.raw_partition("t", index).unwrap()).collect();
    let file_len = || storage.contents("data/t-0/00000000000000000000.log").unwrap().len();
    let mut lengths = Vec::new();
    for _ in 0..14 {
        for partition in &partitions {
            append(partition, &"x".repeat(15_000)).unwrap();
        }
        partitions.iter().try_for_each(|partition| partition.sync()).unwrap();
        lengths.push(file_len());
    }
    let batch_bytes = lengths[0];
    assert_eq!(lengths[8..], [9 * batch_bytes, 192 << 10, 192 << 10, 192 << 10, 192 << 10, 256 << 10]);

    for seed in 0..counts::CRASH_OUTCOMES.get() {
        let recovered = builder(&storage.snapshot().crash(seed)).open().unwrap();
        for index in 0..PARTITIONS {
            assert!(recovered.partition(("t", index)).unwrap().recovery().is_intact(), "seed {seed}");
            assert_eq!(records(&recovered.raw_partition("t", index).unwrap()).unwrap().len(), 14, "seed {seed}");
        }
    }
    log.close().unwrap();
    assert_eq!(file_len(), 14 * batch_bytes);
}

/// After a failed writeback, a read can return other bytes than were written. Only the segment's sync reports that.
#[test]
fn corrupt_tail_is_not_copied_to_the_journal() {
    const SEGMENT: &str = "data/t-0/00000000000000000000.log";
    let storage = MemoryStorage::new(1);
    let (log, _) = start(builder(&storage), 1);
    let partitions: Vec<_> = (0..PARTITIONS).map(|index| log.raw_partition("t", index).unwrap()).collect();
    for partition in &partitions {
        append(partition, "value").unwrap();
    }
    storage.flip_bit(SEGMENT, partitions[0].stats().bytes - 1, 0).unwrap();
    storage.record_history();
    partitions[0].sync().unwrap();
    assert_eq!(synced_paths(&storage), [FIRST_FILE, SEGMENT]);
}

#[test]
fn few_partitions_and_large_tails_bypass_the_journal() {
    let small = "x".to_owned();
    let large = "x".repeat(65 << 10);
    let enabled = JournalConfig::new();
    for (journal, count, value) in [(enabled, 3, &small), (enabled, 4, &large), (enabled.max_bytes(0), 4, &small)] {
        let storage = MemoryStorage::new(1);
        let (log, _) = start(builder(&storage).journal(journal), 0);
        let partitions: Vec<_> = (0..count).map(|index| log.raw_partition("t", index).unwrap()).collect();
        for partition in &partitions {
            append(partition, value).unwrap();
        }
        partitions.iter().try_for_each(|partition| partition.sync()).unwrap();
        assert_eq!(journal_files(&storage), 0);
    }
}

#[test]
fn invalid_size_is_rejected() {
    let result = builder(&MemoryStorage::new(1)).journal(JournalConfig::new().max_bytes(100)).open();
    assert!(matches!(result, Err(Error::InvalidConfig { setting: "journal.max_bytes", .. })), "{result:?}");
}

#[test]
fn journal_is_bounded_and_removed_on_close() {
    for (max_bytes, value_bytes, limit) in [(JOURNAL_BYTES, 10, JOURNAL_BYTES), (1 << 30, 30_000, 4 * (600 << 10))] {
        let storage = MemoryStorage::new(1);
        let (log, _) = start(builder(&storage).journal(JournalConfig::new().max_bytes(max_bytes)), 0);
        let partitions: Vec<_> = (0..PARTITIONS).map(|index| log.raw_partition("t", index).unwrap()).collect();
        for _ in 0..40 {
            for partition in &partitions {
                append(partition, &"x".repeat(value_bytes)).unwrap();
            }
            partitions.iter().try_for_each(|partition| partition.sync()).unwrap();
            log.tick();
        }
        let files = files_in(&storage, "data").into_iter().filter(|path| is_journal(path));
        let bytes: u64 = files.map(|path| storage.contents(path).unwrap().len() as u64).sum();
        assert!((limit / 2..=limit).contains(&bytes), "{bytes} bytes");
        log.close().unwrap();
        assert_eq!(journal_files(&storage), 0);
    }
}

#[test]
fn recovery_point_stays_below_records_that_are_only_in_the_journal() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    let (log, _) = start(builder(&storage).clock(clock.clone()), 2);
    clock.advance(std::time::Duration::from_secs(600));
    log.tick();
    let checkpoint = |name| String::from_utf8(storage.contents(format!("data/{name}")).unwrap().to_vec()).unwrap();
    assert!(checkpoint("replication-offset-checkpoint").contains("t 0 2\n"));
    assert!(checkpoint("recovery-point-offset-checkpoint").contains("t 0 0\n"));
}

#[test]
fn segments_are_synced_if_the_journal_fails() {
    for fault in [Fault::SyncFailure, Fault::NoSpace, Fault::ShortWrite(50)] {
        let storage = MemoryStorage::new(1);
        let (log, mut model) = start(builder(&storage), 1);
        storage.fail_when(move |operation| is_journal(&operation.path).then_some(fault));
        model.rounds(&log, 4).unwrap();
        model.check(&lose_unsynced_records(&storage.snapshot()), &format!("during {fault:?}"));

        storage.clear_faults();
        model.rounds(&log, 1).unwrap();
        storage.record_history();
        model.round(&log).unwrap();
        assert!(synced_paths(&storage).iter().all(|path| is_journal(path.as_ref())), "the journal must be used again");
        model.check(&lose_unsynced_records(&storage), &format!("after {fault:?}"));
    }
}

#[test]
fn failed_segment_sync_keeps_the_entries_until_the_partition_is_reopened() {
    let storage = MemoryStorage::new(1);
    let (log, mut model) = start(builder(&storage).journal(JournalConfig::new().max_bytes(3_000).min_partitions(3)), 1);
    let segment = "data/t-0/00000000000000000000.log";
    storage.fail_when(move |operation| (operation.path == Path::new(segment)).then_some(Fault::SyncFailure));
    assert!(matches!(model.rounds(&log, 10), Err(Error::Poisoned { .. })));
    storage.clear_faults();

    // The other partitions continue, and write more than the journal holds.
    let others: Vec<_> = (1..PARTITIONS).map(|index| log.raw_partition("t", index).unwrap()).collect();
    for _ in 0..20 {
        for (partition, allowed) in others.iter().zip(&mut model.allowed[1..]) {
            allowed.insert(partition.log_end_offset(), "other".to_owned());
            append(partition, "other").unwrap();
        }
        others.iter().try_for_each(|partition| partition.sync()).unwrap();
        log.tick();
    }
    let rebooted = lose_unsynced_records(&storage.snapshot());
    rebooted.set_contents(segment, &[]).unwrap();
    model.check(&rebooted, "while poisoned");

    // The operating system may also drop the pages that it failed to write.
    storage.set_contents(segment, &vec![0; storage.contents(segment).unwrap().len()]).unwrap();
    log.reopen_partition(("t", 0)).unwrap();
    model.check_partition(&log.raw_partition("t", 0).unwrap(), "after reopening");
    model.rounds(&log, 2).unwrap();
    storage.record_history();
    model.round(&log).unwrap();
    assert!(synced_paths(&storage).iter().all(|path| is_journal(path.as_ref())), "the journal must be used again");
    model.check(&lose_unsynced_records(&storage), "after a power loss");
}

#[test]
fn commit_does_not_acknowledge_records_that_replaced_truncated_ones() {
    let memory = MemoryStorage::new(1);
    let storage = HookedStorage::new(memory.shared());
    let (log, mut model) = start(builder(&memory).storage(storage.shared()), 1);
    let partitions: Vec<_> = (0..PARTITIONS).map(|index| log.raw_partition("t", index).unwrap()).collect();
    let last = partitions[3].clone();
    storage.set_non_reentrant_hook(HookPoint::AfterSync, move |path| {
        if is_journal(path) {
            last.truncate_to(Offset(1), TruncateMode::Force).unwrap();
            append(&last, "new").unwrap();
        }
    });
    for partition in &partitions {
        append(partition, "old").unwrap();
    }
    partitions[0].sync().unwrap();
    storage.clear_hooks();
    assert_eq!((partitions[2].synced_offset(), partitions[3].synced_offset()), (Offset(2), Offset(1)));

    for (allowed, value) in model.allowed.iter_mut().zip(["old", "old", "old", "new"]) {
        allowed.insert(Offset(1), value.to_owned());
    }
    model.check(&lose_unsynced_records(&memory), "after a power loss");
}

#[test]
fn records_lost_with_a_damaged_journal_are_reported() {
    let (storage, model) = only_in_journal();
    // Each case has the damage and the number of partitions that must report a problem.
    for (damage, expected) in [(Damage::Flip(0), 0), (Damage::Flip(60), 1), (Damage::Halve, 4), (Damage::Delete, 4)] {
        let storage = storage.snapshot();
        damage.apply(&storage, FIRST_FILE);
        let log = builder(&storage).open().unwrap();
        let problems = log.recovery_problems();
        assert_eq!(problems.len(), expected, "{damage:?}: {problems:?}");
        for index in (0..PARTITIONS).filter(|index| problems.iter().all(|(name, _)| name.partition != *index)) {
            model.check_partition(&log.raw_partition("t", index).unwrap(), &format!("{damage:?}"));
        }
    }
}

#[test]
fn journal_of_a_newer_version_is_kept_and_reported() {
    let (storage, _) = only_in_journal();
    let mut bytes = storage.contents(FIRST_FILE).unwrap().to_vec();
    // Set the format version (bytes 8..10) to 2, with a matching checksum (bytes 4..8).
    bytes[4..10].copy_from_slice(&[&crc32fast::hash(&[0, 2]).to_be_bytes()[..], &[0, 2]].concat());
    storage.set_contents(FIRST_FILE, &bytes).unwrap();
    let result = builder(&storage).open();
    assert!(matches!(result, Err(Error::UnsupportedVersion { found: 2, .. })), "{result:?}");
    assert_eq!(storage.contents(FIRST_FILE).unwrap(), bytes);
}

#[test]
fn replay_on_a_full_disk_uses_the_reserve_or_waits_for_space() {
    for reserve_bytes in [256 << 10, 0] {
        let storage = MemoryStorage::new(1);
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        let (_log, model) = start(builder(&storage).disk_reserve_bytes(reserve_bytes), 2);
        let storage = lose_unsynced_records(&storage);
        storage.set_capacity(Some(storage.used_bytes()));
        let log = builder(&storage).clock(clock.clone()).disk_reserve_bytes(reserve_bytes).open().unwrap();
        if reserve_bytes == 0 {
            assert!(log.partition(("t", 0)).is_err());
            storage.set_capacity(None);
            clock.advance(std::time::Duration::from_secs(60));
            log.tick();
        }
        (0..PARTITIONS).for_each(|index| model.check_partition(&log.raw_partition("t", index).unwrap(), "full disk"));
    }
}

/// Returns a storage on which an offset commit, and a transaction in the topics `a` and `b`, are only in the journal.
fn commits_only_in_journal() -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage).journal(JournalConfig::new().min_partitions(1)).open().unwrap();
    log.create_topic("a", TopicConfig::new()).unwrap();
    log.create_topic("b", TopicConfig::new()).unwrap();
    log.commit_offset("billing", ("a", 0), Offset(1)).unwrap();
    let mut producer = log.transactional_producer("billing-1").open().unwrap();
    let transaction = producer.begin().unwrap();
    drop(transaction.send("a", Record::new("placed")).unwrap());
    drop(transaction.send("b", Record::new("placed")).unwrap());
    transaction.commit().unwrap();
    lose_unsynced_records(&storage)
}

#[test]
fn commits_are_not_denied_while_their_replay_waits_for_space() {
    for topic in ["a", "b", "__transaction_state", "__consumer_offsets"] {
        let storage = commits_only_in_journal();
        let directory = Path::new("data").join(format!("{topic}-0"));
        storage.fail_when(move |operation| {
            let needs_space = matches!(operation.kind, OperationKind::Write | OperationKind::Extend);
            (needs_space && operation.path.starts_with(&directory)).then_some(Fault::NoSpace)
        });
        match builder(&storage).open() {
            Ok(log) => {
                log.tick();
                if let Ok(committed) = log.committed_offset("billing", ("a", 0)) {
                    assert_eq!(committed.map(|committed| committed.offset), Some(Offset(1)), "{topic}");
                }
            }
            Err(error) => assert!(error.is_disk_full(), "{topic}: {error}"),
        }

        storage.clear_faults();
        let log = builder(&storage).open().unwrap();
        log.tick();
        assert_eq!(log.committed_offset("billing", ("a", 0)).unwrap().unwrap().offset, Offset(1), "{topic}");
        for output in ["a", "b"] {
            let options = ReadOptions::new().max_wait(std::time::Duration::from_secs(1));
            let (fetched, _) = log.fetch((output, 0), Offset(0), options).unwrap();
            assert_eq!(fetched.records().count(), 1, "{output}, after {topic} had no space");
        }
    }
}

/// The power loss also undoes the synced offset, which would otherwise reveal the loss.
#[test]
fn deleted_journal_is_reported_after_a_power_loss() {
    let (storage, _) = only_in_journal();
    for path in files_in(&storage, "data") {
        if path.ends_with("inventory.taffrail") || path.ends_with("journal-0.taffrail") {
            storage.shared().remove(&path).unwrap();
        }
    }
    assert!(builder(&storage.snapshot()).open().unwrap().partition(("t", 0)).unwrap().is_offline());
    let error = builder(&storage).open_read_only().unwrap().backup("backup").unwrap_err();
    assert!(error.to_string().contains("journal is missing"), "{error}");
    assert_eq!(Verifier::new("data").storage(storage.shared()).verify().unwrap().problems.len(), 4);

    let log = builder(&storage).open().unwrap();
    for index in 0..PARTITIONS {
        log.partition(("t", index)).unwrap().acknowledge_corruption().unwrap();
    }
    log.close().unwrap();
    assert_verifies(&storage, "data", "after the loss was acknowledged");
}

/// Durably removes the files whose names end in one of `suffixes`.
fn remove_durably(storage: &MemoryStorage, suffixes: &[&str]) {
    for path in files_in(storage, "data") {
        if suffixes.iter().any(|suffix| path.ends_with(suffix)) {
            storage.shared().remove(&path).unwrap();
            storage.shared().sync_directory(path.parent().unwrap()).unwrap();
        }
    }
}

#[track_caller]
fn assert_all_partitions_offline(storage: &MemoryStorage, context: &str) {
    let log = builder(storage).open().unwrap();
    for index in 0..PARTITIONS {
        assert!(log.partition(("t", index)).unwrap().is_offline(), "{context}: partition {index}");
    }
}

#[test]
fn deleted_journal_is_reported_after_an_interrupted_recovery() {
    let (storage, _) = only_in_journal();
    remove_durably(&storage, &["inventory.taffrail", FIRST_FILE]);
    for number in sample(0..) {
        let attempt = storage.snapshot();
        attempt.kill_at(number);
        let result = builder(&attempt).open();
        let killed = attempt.kill();
        assert_all_partitions_offline(&killed.snapshot().crash(number), &format!("power loss at operation {number}"));
        assert_all_partitions_offline(&killed, &format!("kill at operation {number}"));
        if result.is_ok() {
            break;
        }
    }
}

#[test]
fn entries_of_a_missing_active_segment_are_kept_and_reported() {
    let (storage, _) = only_in_journal();
    // A power loss can take the inventory, which is never synced.
    remove_durably(&storage, &["t-0/00000000000000000000.log", "t-0/inventory.taffrail"]);
    let verdict = Verifier::new("data").storage(storage.shared()).verify();
    assert!(!verdict.is_ok_and(|report| report.problems.is_empty()));
    assert!(builder(&storage).open().unwrap().partition(("t", 0)).unwrap().is_offline());
    let kept = files_in(&storage, "data/t-0").into_iter().find(|path| path.to_str().unwrap().ends_with(".kept"));
    let batches = storage.contents(kept.unwrap()).unwrap();
    assert!(batches.windows(4).any(|value| value == b"0: 2"));
}

#[test]
fn journal_is_kept_until_a_missing_directory_returns() {
    let (storage, model) = only_in_journal();
    let original = storage.snapshot();
    let empty_directory = || {
        for path in files_in(&storage, "data/t-0") {
            storage.shared().remove(&path).unwrap();
        }
    };
    empty_directory();
    for _ in 0..2 {
        let log = builder(&storage).open().unwrap();
        assert!(log.partition(("t", 0)).unwrap().is_offline());
        log.close().unwrap();
    }
    empty_directory();
    crate::support::trees::copy_over(&original, &storage, "/data/t-0");
    let log = builder(&storage).open().unwrap();
    model.check_partition(&log.raw_partition("t", 0).unwrap(), "restored");
    assert_eq!(journal_files(&storage), 0);
}

#[test]
fn loss_of_either_journal_file_is_reported() {
    let storage = MemoryStorage::new(1);
    let (log, mut model) = start(builder(&storage), 0);
    // Without a tick there is no checkpoint, so both files are needed.
    while storage.contents(SECOND_FILE).is_none_or(|bytes| bytes.is_empty()) {
        model.round(&log).unwrap();
    }
    let intact = lose_unsynced_records(&storage);
    for file in [SECOND_FILE, FIRST_FILE] {
        let storage = intact.snapshot();
        remove_durably(&storage, &["inventory.taffrail", file]);
        assert_all_partitions_offline(&storage.snapshot(), file);
        builder(&storage).open_read_only().unwrap().backup("backup").unwrap_err();

        // The entries of the other file are still replayed.
        let log = builder(&storage).open().unwrap();
        let partition = log.raw_partition("t", 3).unwrap();
        partition.acknowledge_corruption().unwrap();
        assert!(file == FIRST_FILE || !records(&partition).unwrap().is_empty());
        assert_eq!(journal_files(&storage), 0);
    }
}

#[test]
fn stamp_that_a_killed_process_removed_does_not_outlive_the_journal() {
    let storage = MemoryStorage::new(1);
    let (log, _) = start(builder(&storage), 2);
    // Stop the close between the removal of a stamp and the sync of its directory.
    storage.fail_when(|operation| (operation.path == Path::new("data/t-0")).then_some(Fault::Io));
    log.close().unwrap_err();
    let killed = storage.kill();
    for number in sample(0..) {
        let attempt = killed.snapshot();
        attempt.crash_at(number);
        let result = builder(&attempt).open();
        for seed in 0..4 {
            let problems = builder(&attempt.crash(seed)).open().unwrap().recovery_problems();
            assert!(problems.is_empty(), "operation {number}, seed {seed}: {problems:?}");
        }
        if result.is_ok() {
            break;
        }
    }
}

#[test]
fn partition_that_fails_to_close_after_a_checkpoint_reports_no_loss() {
    let storage = MemoryStorage::new(1);
    let (log, _) = start(builder(&storage).journal(JournalConfig::new().max_bytes(3_000).min_partitions(3)), 1);
    // The other partitions write more than the journal holds, so it no longer has entries of partition 0.
    let others: Vec<_> = (1..PARTITIONS).map(|index| log.raw_partition("t", index).unwrap()).collect();
    for _ in 0..20 {
        for partition in &others {
            append(partition, "other").unwrap();
        }
        others.iter().try_for_each(|partition| partition.sync()).unwrap();
        log.tick();
    }
    storage.fail_when(|operation| operation.path.starts_with("data/t-0").then_some(Fault::SyncFailure));
    log.close().unwrap_err();

    let log = builder(&storage.crash(1)).open().unwrap();
    let report = log.partition(("t", 0)).unwrap().recovery();
    assert!(report.is_intact(), "{report:?}");
}

#[test]
fn reading_without_recovery_does_not_miss_records() {
    let (storage, model) = only_in_journal();
    let is_rejected =
        |error| matches!(error, Some(Error::InvalidLogDir { reason: LogDirProblem::UnreplayedJournal, .. }));
    let read_only = builder(&storage).open_read_only().unwrap();
    let read = || read_only.partition(("t", 0))?.read(ReadOptions::default()).map(|fetched| fetched.records().count());
    let verifier = |path| Verifier::new(path).storage(storage.shared());
    assert!(is_rejected(read().err()));
    assert!(is_rejected(read_only.backup("backup").err()));
    for (path, expected) in [("data", 4), ("data/t-0", 1)] {
        let problems = verifier(path).verify().unwrap().problems;
        assert_eq!(problems.iter().filter(|problem| problem.description.contains("journal")).count(), expected);
    }

    let report = verifier("data").repair(RepairMode::Write).unwrap();
    assert!(report.repaired.is_empty() && report.remaining.is_empty(), "{report:?}");
    assert_eq!(read().unwrap(), 2);
    model.check(&storage, "after a repair");
}

#[test]
fn running_log_can_be_read_verified_and_backed_up() {
    let storage = MemoryStorage::new(1);
    let (log, model) = start(builder(&storage), 2);
    let mut partition = builder(&storage).open_read_only().unwrap().partition(("t", 0)).unwrap();
    assert_eq!(partition.read(ReadOptions::default()).unwrap().records().count(), 2);
    assert_eq!(Verifier::new("data").storage(storage.shared()).verify().unwrap().problems, []);
    log.backup("backup").unwrap();

    let storage = lose_unsynced_records(&storage);
    let path = "backup/t-0";
    model.check_partition(&Partition::builder(path).storage(storage.shared()).open().unwrap(), path);
}

#[test]
fn partition_that_is_opened_without_its_log_replays_its_entries() {
    let (storage, mut model) = only_in_journal();
    let partition = Partition::builder("data/t-0").storage(storage.shared()).open().unwrap();
    model.check_partition(&partition, "unmanaged");
    partition.truncate_to(Offset(1), TruncateMode::Force).unwrap();
    partition.close().unwrap();
    model.allowed[0].remove(&Offset(1));
    model.required[0].remove(&Offset(1));
    model.check(&storage, "in the log");
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn journal_is_kept_while_a_partition_is_on_an_unmounted_disk() {
    let directory = tempfile::tempdir().unwrap();
    let journal = directory.path().join("journal-0.taffrail");
    let link = directory.path().join("elsewhere-0");
    Log::open(&directory).unwrap().close().unwrap();
    std::fs::write(&journal, []).unwrap();
    symlink("unmounted", &link).unwrap();
    // The journal must be kept whether or not the log opens.
    let _ = Log::open(&directory);
    assert!(journal.exists());

    std::fs::remove_file(link).unwrap();
    let log = Log::open(&directory).unwrap();
    drop(log);
    assert!(!journal.exists());
}

#[test]
fn concurrent_commits_and_checkpoints_keep_acknowledged_records() {
    for seed in 0..counts::CRASH_OUTCOMES.get() * 4 {
        let storage = MemoryStorage::new(seed);
        let journal = JournalConfig::new().max_bytes(JOURNAL_BYTES).min_partitions(1);
        let threaded = Log::builder("data").storage(storage.shared()).disk_reserve_bytes(0).journal(journal);
        let log = threaded.open().unwrap();
        log.create_topic("t", TopicConfig::new().partitions(PARTITIONS).segment_bytes(5_000)).unwrap();
        storage.crash_at(storage.operation_count() + 1_000 + seed * 137);
        let produce = || {
            let mut acknowledged = Vec::new();
            let mut send = |index| -> Result<()> {
                let partition = log.raw_partition("t", index)?;
                let mut batch = BatchBuilder::new();
                batch.push(&Record::new("value"))?;
                let appended = partition.append(&mut batch)?;
                let offset = appended.offsets.start;
                appended.wait().map(|()| acknowledged.push((index, offset)))
            };
            (0..PARTITIONS).cycle().try_for_each(&mut send).unwrap_err();
            acknowledged
        };
        let acknowledged =
            std::thread::scope(|scope| [(); 6].map(|()| scope.spawn(produce)).map(std::thread::ScopedJoinHandle::join));
        let recovered = builder(&storage.crash(seed)).open().unwrap();
        let found: Vec<_> =
            (0..PARTITIONS).map(|index| records(&recovered.raw_partition("t", index).unwrap())).collect();
        for (index, offset) in acknowledged.into_iter().flat_map(std::result::Result::unwrap) {
            assert!(
                found[index as usize].as_ref().unwrap().contains_key(&offset),
                "seed {seed}: lost {index}:{offset}"
            );
        }
    }
}

#[test]
fn value_that_is_a_valid_entry_is_never_replayed() {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage).journal(JournalConfig::new()).open().unwrap();
    log.create_topic("t", config()).unwrap();
    Model::default().rounds(&log, 3).unwrap();
    // Forge an entry that overwrites the same bytes as the first real one.
    let journal = storage.contents(FIRST_FILE).unwrap();
    let first = journal.windows(4).position(|bytes| bytes == b"TAFJ").unwrap();
    let fields = [&journal[first + 8..first + 28], &6_u32.to_be_bytes(), b"forged"].concat();
    let forged = [b"TAFJ", &crc32fast::hash(&fields).to_be_bytes(), &fields[..], b"end of the value"].concat();
    let partitions: Vec<_> = (0..PARTITIONS).map(|index| log.raw_partition("t", index).unwrap()).collect();
    for partition in &partitions {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&forged).key("key")).unwrap();
        drop(partition.append(&mut batch).unwrap());
    }
    for partition in &partitions {
        partition.sync().unwrap();
    }

    let storage = storage.kill();
    let journal = storage.contents(FIRST_FILE).unwrap();
    let last_byte = journal.iter().rposition(|byte| *byte != 0).unwrap();
    storage.set_contents(FIRST_FILE, &journal[..last_byte]).unwrap();
    let problems = builder(&storage).open().unwrap().recovery_problems();
    assert!(problems.is_empty(), "{problems:?}");
}
