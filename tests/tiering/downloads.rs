//! A replica downloads the uploaded records that it has lost.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::config::{CorruptionPolicy, Ratio};
use taffrail::storage::{Fault, MemoryStorage, OperationKind, Storage};
use taffrail::testkit::LogTestExt;
use taffrail::tiering::{ObjectStore, RestoreMode, StoreFault, StoreMethod};
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::{BatchBuilder, CleanupPolicy, IsolationLevel, Log, Offset, ReadOptions, Record, Result, TopicConfig};

use crate::fixture::{Fixture, TOPIC, read_all, tiered_topic};
use crate::restore::{compact_and_swap, numbers, upload_without_markers};
use crate::support::bad_blocks::BadBlocks;
use crate::support::cluster::{DIRECTORY, TestCluster};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLICIES: [CorruptionPolicy; 2] = [CorruptionPolicy::Offline, CorruptionPolicy::Tolerate];

fn plain() -> TopicConfig {
    tiered_topic().local_retention_bytes(None).upload_interval(Duration::from_secs(3600))
}

fn compacted() -> TopicConfig {
    plain().cleanup_policy(CleanupPolicy::Compact)
}

/// Appends records with distinct keys. A segment holds eleven of them.
fn append(log: &Log, numbers: Range<u64>) {
    let producer = log.producer().open().unwrap();
    for number in numbers {
        let key = format!("{number:03}");
        producer.send(TOPIC, Record::new(&format!("{number:0100}")).key(&key)).unwrap().wait().unwrap();
    }
}

/// Returns a log that has uploaded the numbers `0..40`, in two leader epochs.
fn uploaded(config: TopicConfig) -> (Fixture, Log) {
    let mut fixture = Fixture::new();
    let log = fixture.open(config.clone());
    append(&log, 0..15);
    crash(&mut fixture, log);
    let log = fixture.open(config);
    append(&log, 15..40);
    log.upload(TIMEOUT).unwrap();
    (fixture, log)
}

fn crash(fixture: &mut Fixture, log: Log) {
    fixture.storage = Arc::new(fixture.storage.snapshot());
    drop(log);
}

fn open(fixture: &Fixture, policy: CorruptionPolicy) -> Log {
    fixture.builder("/log").corruption_policy(policy).open().unwrap()
}

fn set_outage(fixture: &Fixture, is_down: bool) {
    fixture.store.intercept(move |_| is_down.then_some(StoreFault::Fail(ErrorKind::ConnectionRefused)));
}

fn restored(fixture: &Fixture) -> Log {
    let builder = fixture.builder("/restored").storage(Arc::new(MemoryStorage::new(2)));
    builder.restore_from_store(RestoreMode::Rehearsal).unwrap().0
}

fn verifier(fixture: &Fixture) -> Verifier<'static> {
    Verifier::new("/log").storage(Arc::clone(&fixture.storage) as _)
}

fn commit(log: &Log, offset: u64) {
    log.reset_group_offsets("group", TOPIC, OffsetResetTarget::Offset(Offset(offset))).unwrap();
}

fn committed(log: &Log) -> Result<Vec<u64>> {
    Ok(log.describe_group("group")?.offsets.iter().map(|entry| entry.committed.offset.0).collect())
}

fn segment(base: u64) -> PathBuf {
    format!("/log/events-0/{base:020}.log").into()
}

fn remove_files(storage: &MemoryStorage, pattern: &str) {
    let paths: Vec<_> = storage.paths().into_iter().filter(|path| path.to_str().unwrap().contains(pattern)).collect();
    assert!(!paths.is_empty(), "{pattern}");
    for path in paths {
        storage.remove(&path).unwrap();
    }
}

/// Removes a file that is never synced, as a power loss can.
fn lose_synced_offset(storage: &MemoryStorage) {
    remove_files(storage, "events-0/inventory.taffrail");
}

/// Removes the files by which recovery tells a lost segment from a gap.
fn remove_traces(fixture: &Fixture) {
    for path in fixture.storage.paths() {
        if path.starts_with("/log/events-0") && path.extension().is_some_and(|suffix| suffix == "taffrail") {
            fixture.storage.remove(&path).unwrap();
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    FlippedBit(u64),
    Lost(u64),
    Shortened(u64),
    LostDirectory,
}

impl Damage {
    const IN_SEALED_SEGMENTS: [Self; 4] = [Self::FlippedBit(11), Self::Lost(0), Self::Lost(11), Self::Shortened(22)];
    const AT_END: [Self; 3] = [Self::Lost(33), Self::Shortened(33), Self::LostDirectory];

    fn all() -> impl Iterator<Item = Self> {
        Self::IN_SEALED_SEGMENTS.into_iter().chain(Self::AT_END)
    }

    fn apply(self, storage: &MemoryStorage) {
        match self {
            Self::FlippedBit(base) => storage.flip_bit(segment(base), 300, 0).unwrap(),
            Self::Lost(base) => storage.remove(&segment(base)).unwrap(),
            Self::Shortened(base) => {
                storage.set_contents(segment(base), &storage.contents(segment(base)).unwrap()[..300]).unwrap();
            }
            Self::LostDirectory => remove_files(storage, "events-0/"),
        }
    }
}

/// Checks that the log has `expected`, and that its copy has them too after further uploads.
#[track_caller]
fn assert_whole(fixture: &Fixture, log: Log, mut expected: Vec<u64>) {
    fixture.run(&log, 10);
    assert_eq!(read_all(&log), expected, "{:?}", log.background_errors());
    let report = log.partition((TOPIC, 0)).unwrap().recovery();
    assert!(report.is_intact(), "{report:?}");
    append(&log, 900..901);
    expected.push(900);
    // The clock stands still, so waiting for an upload that fails would never end.
    let _timed_out = log.upload(Duration::ZERO);
    fixture.run(&log, 2);
    let errors = log.background_errors();
    log.close().unwrap();
    assert_eq!(read_all(&restored(fixture)), expected, "{errors:?}");
    assert_eq!(verifier(fixture).verify().unwrap().problems, []);
}

#[test]
fn damage_is_repaired_after_opening() {
    for config in [plain(), compacted()] {
        for (damage, policy) in Damage::all().flat_map(|damage| POLICIES.map(|policy| (damage, policy))) {
            println!("{damage:?}, {policy:?}, {:?}", config.get_cleanup_policy());
            let (fixture, log) = uploaded(config.clone());
            log.close().unwrap();
            damage.apply(&fixture.storage);
            let log = open(&fixture, policy);
            // Opening does not read the sealed segments.
            let _may_fail = log.partition((TOPIC, 0)).unwrap().read(Offset(12), ReadOptions::new());
            assert_whole(&fixture, log, numbers(0..40));
        }
    }
}

#[test]
fn scrubbing_starts_a_download() {
    let (fixture, log) = uploaded(plain());
    Damage::FlippedBit(33).apply(&fixture.storage);
    fixture.run(&log, 70);
    assert_whole(&fixture, log, numbers(0..40));
}

#[test]
fn acknowledging_downloads_first_and_keeps_the_newer_records() {
    for config in [plain(), compacted()] {
        for damage in Damage::IN_SEALED_SEGMENTS.into_iter().chain([Damage::FlippedBit(33)]) {
            let (fixture, log) = uploaded(config.clone());
            append(&log, 40..50);
            log.close().unwrap();
            damage.apply(&fixture.storage);
            let log = open(&fixture, CorruptionPolicy::Offline);
            let partition = log.partition((TOPIC, 0)).unwrap();
            partition.verify().unwrap();
            set_outage(&fixture, true);
            partition.acknowledge_corruption().unwrap_err();
            set_outage(&fixture, false);
            partition.acknowledge_corruption().unwrap();
            assert_eq!(read_all(&log), numbers(0..50), "{damage:?}");
            assert_whole(&fixture, log, numbers(0..50));
        }
    }
}

#[test]
fn loss_above_the_tiered_offset_stays_reported() {
    for config in [plain(), compacted()] {
        let (fixture, log) = uploaded(config);
        append(&log, 40..50);
        log.close().unwrap();
        Damage::Lost(33).apply(&fixture.storage);
        fixture.run(&open(&fixture, CorruptionPolicy::Offline), 5);

        let log = open(&fixture, CorruptionPolicy::Offline);
        let partition = log.partition((TOPIC, 0)).unwrap();
        let lost: Vec<_> = partition.recovery().corrupt_ranges.iter().map(|range| range.offsets.clone()).collect();
        assert_eq!(lost, vec![Offset(40)..Offset(44)]);
        assert!(partition.is_offline());
        partition.acknowledge_corruption().unwrap();
        assert_whole(&fixture, log, (0..40).chain(44..50).collect());
    }
}

#[test]
fn uploaded_offsets_are_not_reused_after_a_loss_of_unknown_size() {
    for config in [plain(), compacted()] {
        for damage in [Damage::LostDirectory, Damage::Lost(33)] {
            let (mut fixture, log) = uploaded(config.clone());
            crash(&mut fixture, log);
            damage.apply(&fixture.storage);
            set_outage(&fixture, true);
            let log = open(&fixture, CorruptionPolicy::Tolerate);
            fixture.run(&log, 5);
            let partition = log.raw_partition(TOPIC, 0).unwrap();
            let mut batch = BatchBuilder::new();
            batch.push(&Record::new("0").key("0")).unwrap();
            partition.append(&mut batch).unwrap_err();

            set_outage(&fixture, false);
            fixture.run(&log, 10);
            assert_eq!(partition.recovery().lost_offsets, Some(Offset(40)..Offset(41)), "{damage:?}");
            partition.acknowledge_corruption().unwrap();
            assert_whole(&fixture, log, numbers(0..40));
        }
    }
}

#[test]
fn corrupt_uploaded_batch_does_not_pass_for_an_unsynced_tail() {
    let (mut fixture, log) = uploaded(plain());
    append(&log, 40..43);
    fixture.storage = Arc::new(fixture.storage.crash(0));
    lose_synced_offset(&fixture.storage);
    Damage::FlippedBit(33).apply(&fixture.storage);
    assert_whole(&fixture, open(&fixture, CorruptionPolicy::Offline), numbers(0..43));
}

#[test]
fn sole_replica_keeps_the_records_after_a_corrupt_uploaded_batch() {
    for (config, base) in [(plain(), 22), (plain(), 33), (compacted(), 33)] {
        let store = Fixture::new().store;
        let cluster = TestCluster::builder(1).customize(move |_, builder| builder.object_store(store.clone())).start();
        cluster.create_topic(TOPIC, config.replication_factor(1));
        append(&cluster.log(0), 0..40);
        cluster.log(1).upload(TIMEOUT).unwrap();
        append(&cluster.log(0), 40..43);
        cluster.power_loss(1);
        lose_synced_offset(&cluster.storage(1));
        Damage::FlippedBit(base).apply(&cluster.storage(1));
        cluster.restart(1);
        cluster.run_for(Duration::from_secs(20));
        assert_eq!(read_all(&cluster.log(1)), numbers(0..43), "{base}");
    }
}

#[test]
fn tools_expect_the_uploaded_records_after_a_power_loss() {
    for damage in [Damage::FlippedBit(33), Damage::Shortened(33)] {
        let (mut fixture, log) = uploaded(plain());
        fixture.run(&log, 2);
        fixture.storage = Arc::new(fixture.storage.crash(0));
        lose_synced_offset(&fixture.storage);
        damage.apply(&fixture.storage);
        assert_ne!(verifier(&fixture).verify().unwrap().problems, [], "{damage:?}");
        let log = fixture.builder("/log").open_read_only().unwrap();
        let result = log
            .partition((TOPIC, 0))
            .and_then(|mut partition| (0..40).try_for_each(|_| partition.read(ReadOptions::new()).map(drop)));
        assert!(matches!(result, Err(taffrail::Error::Corrupt { .. })), "{damage:?}: {result:?}");
    }
}

#[test]
fn faulty_read_of_the_manifest_gives_up_no_records() {
    let (fixture, log) = uploaded(plain());
    Damage::FlippedBit(11).apply(&fixture.storage);
    let partition = log.partition((TOPIC, 0)).unwrap();
    partition.verify().unwrap();
    shorten_next_manifest(&fixture);
    partition.acknowledge_corruption().unwrap();
    assert_eq!(read_all(&log), numbers(0..40));
    log.close().unwrap();

    Damage::Lost(22).apply(&fixture.storage);
    shorten_next_manifest(&fixture);
    verifier(&fixture).object_store(fixture.store.clone()).discard_uploaded(true).repair(RepairMode::Write).unwrap();
    assert_eq!(read_all(&open(&fixture, CorruptionPolicy::Offline)), numbers(0..40));
}

fn shorten_next_manifest(fixture: &Fixture) {
    let is_first = AtomicBool::new(true);
    fixture.store.intercept(move |request| {
        let is_short = request.key.ends_with("manifest") && is_first.swap(false, Ordering::Relaxed);
        is_short.then_some(StoreFault::ShortRead)
    });
}

#[test]
fn repair_needs_the_store_for_uploaded_records() {
    for config in [plain(), compacted()] {
        for damage in Damage::all() {
            let (fixture, log) = uploaded(config.clone());
            log.close().unwrap();
            damage.apply(&fixture.storage);
            let wrong_store = Fixture::new().store;
            for verifier in [verifier(&fixture), verifier(&fixture).object_store(wrong_store)] {
                let report = verifier.repair(RepairMode::Write).unwrap();
                assert!(report.repaired.is_empty() && !report.remaining.is_empty(), "{damage:?}: {report:?}");
            }
            let report = verifier(&fixture).object_store(fixture.store.clone()).repair(RepairMode::Write).unwrap();
            assert_eq!(report.remaining, [], "{damage:?}");
            let log = open(&fixture, CorruptionPolicy::Offline);
            assert_eq!(read_all(&log), numbers(0..40), "{damage:?}");
            assert_whole(&fixture, log, numbers(0..40));
        }
    }
}

#[test]
fn repair_lists_the_offsets_that_it_discards() {
    for (base, has_store, expected) in [(11, true, None), (33, true, Some(40..44)), (33, false, Some(33..44))] {
        let (fixture, log) = uploaded(plain());
        append(&log, 40..50);
        log.close().unwrap();
        Damage::Lost(base).apply(&fixture.storage);
        let expected = expected.map(|offsets| Offset(offsets.start)..Offset(offsets.end));
        for mode in [RepairMode::DryRun, RepairMode::Write] {
            let verifier = verifier(&fixture).discard_uploaded(true);
            let verifier = if has_store { verifier.object_store(fixture.store.clone()) } else { verifier };
            assert_eq!(verifier.repair(mode).unwrap().discarded_offsets[&(TOPIC, 0).into()], expected.as_slice());
        }
    }
}

#[test]
fn loss_that_a_repair_has_accepted_does_not_pass_for_compaction() {
    for damage in [Damage::LostDirectory, Damage::Lost(11)] {
        let (fixture, log) = uploaded(compacted());
        log.close().unwrap();
        damage.apply(&fixture.storage);
        let report = verifier(&fixture).discard_uploaded(true).repair(RepairMode::Write).unwrap();
        assert_eq!(report.remaining, []);
        assert_whole(&fixture, open(&fixture, CorruptionPolicy::Offline), numbers(0..40));
    }
}

#[test]
fn loss_without_a_trace_is_found() {
    for config in [compacted(), plain()] {
        for lost in [[0, 11], [11, 22]] {
            println!("{lost:?}, {:?}", config.get_cleanup_policy());
            let (fixture, log) = uploaded(config.clone());
            log.close().unwrap();
            for base in lost {
                Damage::Lost(base).apply(&fixture.storage);
            }
            remove_traces(&fixture);
            assert_whole(&fixture, open(&fixture, CorruptionPolicy::Offline), numbers(0..40));
        }
    }
}

#[test]
fn lost_abort_marker_does_not_pass_for_compaction() {
    // With this ratio, closing does not compact.
    let (fixture, log) = uploaded(compacted().min_cleanable_dirty_ratio(Ratio::new(1.0)));
    let partition = log.partition((TOPIC, 0)).unwrap();
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(TOPIC, Record::new("40").key("aborted")).unwrap().wait().unwrap();
    partition.roll().unwrap();
    transaction.abort().unwrap();
    partition.roll().unwrap();
    append(&log, 42..43);
    log.upload(TIMEOUT).unwrap();
    log.close().unwrap();
    Damage::Lost(41).apply(&fixture.storage);
    remove_traces(&fixture);

    let log = open(&fixture, CorruptionPolicy::Offline);
    fixture.run(&log, 5);
    let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted);
    let fetched = log.partition((TOPIC, 0)).unwrap().read(Offset(41), options).unwrap();
    assert_eq!(fetched.batches().into_iter().next().unwrap().header().base_offset(), Offset(41));
    assert_whole(&fixture, log, (0..40).chain(42..43).collect());
}

#[test]
fn unreadable_batch_is_downloaded() {
    for base in [11, 33] {
        let (fixture, log) = uploaded(plain());
        log.close().unwrap();
        let disk = BadBlocks::new(Arc::clone(&fixture.storage) as _);
        disk.add(segment(base), 200..300);
        let log = fixture.builder("/log").storage(disk.shared()).open().unwrap();
        log.partition((TOPIC, 0)).unwrap().read(Offset(base + 1), ReadOptions::new()).unwrap_err();
        assert_whole(&fixture, log, numbers(0..40));
    }
}

#[test]
fn download_keeps_a_log_start_inside_a_batch() {
    for config in [plain(), plain().cleanup_policy(CleanupPolicy::CompactAndDelete)] {
        let (fixture, log) = uploaded(config);
        let partition = log.raw_partition(TOPIC, 0).unwrap();
        let mut batch = BatchBuilder::new();
        for number in ["40", "41", "42"] {
            batch.push(&Record::new(number).key(number)).unwrap();
        }
        let _appended = partition.append(&mut batch).unwrap();
        append(&log, 43..45);
        partition.delete_records(Offset(41)).unwrap();
        log.upload(TIMEOUT).unwrap();
        log.close().unwrap();
        Damage::LostDirectory.apply(&fixture.storage);
        assert_whole(&fixture, open(&fixture, CorruptionPolicy::Offline), numbers(41..45));
    }
}

#[test]
fn download_does_not_bring_back_deleted_keys() {
    let (fixture, log) = uploaded(compacted().delete_retention(Duration::ZERO));
    // The log crashed before it had stored its time, so no tombstone expires in the first hour.
    fixture.clock.advance(Duration::from_hours(1));
    log.producer().open().unwrap().send(TOPIC, Record::tombstone("001")).unwrap().wait().unwrap();
    let compact = |log: &Log, first| {
        for number in first..first + 2 {
            append(log, number..number + 1);
            log.partition((TOPIC, 0)).unwrap().roll().unwrap();
            log.upload(TIMEOUT).unwrap();
            log.compact((TOPIC, 0)).unwrap();
            fixture.run(log, 2);
        }
    };
    compact(&log, 40);
    assert_eq!(read_all(&log).len(), 41);
    log.close().unwrap();
    Damage::Lost(0).apply(&fixture.storage);
    let log = open(&fixture, CorruptionPolicy::Offline);
    fixture.run(&log, 5);
    compact(&log, 42);
    assert_eq!(read_all(&log), (0..1).chain(2..44).collect::<Vec<_>>());
}

#[test]
fn download_continues_from_a_copy_that_is_compacted_further() {
    let (fixture, log) = uploaded(compacted());
    let outdated = fixture.storage.contents(segment(0)).unwrap();
    for _ in 0..3 {
        append(&log, 0..40);
    }
    log.upload(TIMEOUT).unwrap();
    compact_and_swap(&fixture, &log);
    log.close().unwrap();
    for path in fixture.storage.paths() {
        if path.starts_with("/log/events-0") && path.extension().is_some_and(|suffix| suffix == "log") {
            fixture.storage.set_contents(path, &[]).unwrap();
        }
    }
    fixture.storage.set_contents(segment(0), &outdated).unwrap();
    let log = open(&fixture, CorruptionPolicy::Offline);
    fixture.run(&log, 10);
    assert!(log.recovery_problems().is_empty(), "{:?}", log.background_errors());
    assert!(read_all(&log).ends_with(&numbers(0..40)));
}

#[test]
fn download_keeps_local_records_whose_object_is_lost() {
    let (fixture, log) = uploaded(compacted());
    log.close().unwrap();
    let first_object = fixture.listing().keys.into_iter().find(|key| key.contains(".data")).unwrap();
    fixture.store.delete(&[first_object]).unwrap();
    Damage::Lost(22).apply(&fixture.storage);
    let log = open(&fixture, CorruptionPolicy::Offline);
    fixture.run(&log, 5);
    assert_eq!(read_all(&log), numbers(0..40));
}

#[test]
fn transactions_keep_their_outcome_if_their_markers_are_lost() {
    for commits in [false, true] {
        let (original, log) = uploaded(plain().upload_interval(Duration::from_secs(1)));
        upload_without_markers(&original, &log, commits, || {
            let storage = Arc::new(original.storage.snapshot());
            let fixture = Fixture { storage, store: original.store.clone(), clock: original.clock.clone() };
            Damage::LostDirectory.apply(&fixture.storage);
            let log = open(&fixture, CorruptionPolicy::Offline);
            fixture.run(&log, 5);
            let partition = log.partition((TOPIC, 0)).unwrap();
            partition.acknowledge_corruption().unwrap();
            assert_eq!(partition.last_stable_offset(), partition.log_end_offset());
            let options = ReadOptions::new().isolation_level(IsolationLevel::ReadCommitted);
            let fetched = partition.read(Offset(40), options).unwrap();
            assert_eq!(fetched.into_iter().count(), usize::from(commits));
        });
    }
}

#[test]
fn outcome_is_not_uploaded_while_its_marker_is_corrupt() {
    let mut fixture = Fixture::new();
    set_outage(&fixture, true);
    let log = fixture.open(plain());
    let mut producer = log.transactional_producer("id").open().unwrap();
    for numbers in [0..100, 100..101] {
        let transaction = producer.begin().unwrap();
        for number in numbers {
            transaction.send(TOPIC, Record::new(&format!("{number:0100}"))).unwrap().wait().unwrap();
        }
        log.partition((TOPIC, 0)).unwrap().roll().unwrap();
        transaction.commit().unwrap();
    }
    drop(producer);
    crash(&mut fixture, log);
    set_outage(&fixture, false);
    remove_files(&fixture.storage, ".snapshot");
    for is_restored in [false, true] {
        fixture.storage.flip_bit(segment(100), 69, 0).unwrap();
        let log = open(&fixture, CorruptionPolicy::Tolerate);
        assert_eq!(log.upload(TIMEOUT).is_ok(), is_restored);
    }
    let log = restored(&fixture);
    let fetched = log.partition((TOPIC, 0)).unwrap().read(Offset(0), ReadOptions::new()).unwrap();
    assert_eq!(fetched.records().next().map(|record| record.offset()), Some(Offset(0)));
}

#[test]
fn group_coordinator_waits_for_the_download() {
    let (fixture, log) = uploaded(plain());
    commit(&log, 25);
    log.upload(TIMEOUT).unwrap();
    log.close().unwrap();
    remove_files(&fixture.storage, "__consumer_offsets-");
    set_outage(&fixture, true);
    let log = open(&fixture, CorruptionPolicy::Offline);
    fixture.run(&log, 5);
    assert_eq!(committed(&log).unwrap_err().kind(), taffrail::ErrorKind::Retriable);
    set_outage(&fixture, false);
    fixture.run(&log, 10);
    assert_eq!(committed(&log).unwrap(), [25]);
    assert_eq!(committed(&restored(&fixture)).unwrap(), [25]);
}

#[test]
fn interrupted_download_is_repeated() {
    let faults: [fn(&MemoryStorage, u64); 2] = [MemoryStorage::crash_at, |disk, step| disk.fail_at(step, Fault::Io)];
    for (config, fault) in [(plain(), faults[0]), (compacted(), faults[0]), (compacted(), faults[1])] {
        let (mut fixture, log) = uploaded(config);
        append(&log, 40..50);
        log.close().unwrap();
        Damage::Lost(33).apply(&fixture.storage);
        // The bucket stays the same in all attempts.
        let denied = StoreFault::Fail(ErrorKind::PermissionDenied);
        fixture.store.intercept(move |request| (request.method != StoreMethod::Get).then_some(denied));
        let disk = Arc::clone(&fixture.storage);
        for step in (0..).step_by(7) {
            fixture.storage = Arc::new(disk.snapshot());
            let log = open(&fixture, CorruptionPolicy::Offline);
            let failing = fixture.storage.operation_count() + step;
            fault(&fixture.storage, failing);
            fixture.run(&log, 1);
            if !fixture.storage.has_lost_power() && fixture.storage.operation_count() < failing {
                break;
            }
            fixture.storage = Arc::new(fixture.storage.crash(step));
            let log = open(&fixture, CorruptionPolicy::Offline);
            fixture.run(&log, 2);
            let partition = log.partition((TOPIC, 0)).unwrap();
            let lost: Vec<_> = partition.recovery().corrupt_ranges.iter().map(|range| range.offsets.clone()).collect();
            assert_eq!(lost, vec![Offset(40)..Offset(44)], "step {step}");
            partition.acknowledge_corruption().unwrap();
            assert_eq!(read_all(&log), (0..40).chain(44..50).collect::<Vec<_>>(), "step {step}");
        }
    }
}

/// Returns three replicas that have uploaded the numbers `0..100` and a committed offset of 40.
fn uploaded_cluster(fixture: &Fixture) -> TestCluster {
    let store = Arc::clone(&fixture.store);
    let cluster = TestCluster::builder(3).customize(move |_, builder| builder.object_store(store.clone())).start();
    cluster.create_topic(TOPIC, compacted().replication_factor(3));
    append(&cluster.log(0), 0..100);
    commit(&cluster.log(0), 40);
    cluster.log(cluster.leader(TOPIC, 0)).upload(TIMEOUT).unwrap();
    for node in 1..=3 {
        cluster.log(node).upload(TIMEOUT).unwrap();
    }
    cluster
}

#[test]
fn replicas_with_empty_disks_download_a_compacted_copy() {
    let fixture = Fixture::new();
    let cluster = uploaded_cluster(&fixture);
    for node in 1..=3 {
        cluster.wipe(node);
    }
    for node in 1..=3 {
        cluster.restart(node);
    }
    cluster.run_for(Duration::from_secs(40));
    for log in [restored(&fixture), cluster.log(1), cluster.log(2), cluster.log(3)] {
        assert_eq!(read_all(&log), numbers(0..100));
        assert_eq!(committed(&log).unwrap(), [40]);
    }
    append(&cluster.log(0), 100..101);
    cluster.log(cluster.leader(TOPIC, 0)).upload(TIMEOUT).unwrap();
    assert_eq!(read_all(&restored(&fixture)), numbers(0..101));
}

#[test]
fn replicas_download_a_compacted_segment_that_all_have_lost() {
    for lost in
        [&["00000000000000000011.log"][..], &["00000000000000000011.log", "inventory.taffrail", "flags.taffrail"]]
    {
        let fixture = Fixture::new();
        let cluster = uploaded_cluster(&fixture);
        append(&cluster.log(0), 100..103);
        set_outage(&fixture, true);
        for node in 1..=3 {
            cluster.stop(node);
            for name in lost {
                remove_files(&cluster.storage(node), &format!("{DIRECTORY}/events-0/{name}"));
            }
        }
        for node in 1..=3 {
            cluster.restart(node);
        }
        cluster.run_for(Duration::from_secs(5));
        set_outage(&fixture, false);
        cluster.run_for(Duration::from_secs(30));
        assert_eq!(read_all(&cluster.log(cluster.leader(TOPIC, 0))), numbers(0..103), "{lost:?}");
    }
}

#[test]
fn coordinator_awaits_no_download_once_its_disk_reads_again() {
    const OFFSETS: &str = "__consumer_offsets";

    let fixture = Fixture::new();
    let cluster = uploaded_cluster(&fixture);
    let replica = |node, index| cluster.log(node).raw_partition(OFFSETS, index).unwrap();
    let index = (0..3).find(|index| replica(1, *index).log_end_offset() > Offset(0)).unwrap();
    let node = cluster.leader(OFFSETS, index);
    let storage = cluster.storage(node);
    // The repair and the download find the segment unreadable, and cannot replace it.
    storage.fail_when(|operation| {
        let is_affected =
            operation.kind == OperationKind::Read || operation.path.extension() == Some("cleaned".as_ref());
        (is_affected && operation.path.to_str().unwrap().contains(OFFSETS)).then_some(Fault::Io)
    });
    replica(node, index).try_read(Offset(0), ReadOptions::new()).unwrap_err();
    cluster.run_for(Duration::from_secs(2));
    // A failed write makes the node recover the replica, which finds the segment intact in the end.
    storage.fail_when(|operation| operation.path.to_str().unwrap().contains(OFFSETS).then_some(Fault::Io));
    commit(&cluster.log(0), 41);
    cluster.run_for(Duration::from_secs(2));
    storage.clear_faults();
    cluster.run_for(Duration::from_secs(30));

    cluster.log(0).cluster().unwrap().elect_preferred_leaders().unwrap();
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(cluster.leader(OFFSETS, index), node);
    assert_eq!(committed(&cluster.log(0)).unwrap(), [41]);
}
