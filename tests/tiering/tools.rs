//! Read-only logs, backups, exports, verification and repair of a tiered log.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use taffrail::admin::OffsetResetTarget;
use taffrail::config::CleanupPolicy;
use taffrail::consumer::PartitionSelector;
use taffrail::error::TierProblem;
use taffrail::storage::Storage as _;
use taffrail::tiering::{MemoryObjectStore, ObjectStore as _, PutCondition, RestoreMode, StoreFault};
use taffrail::tools::verify::{ProblemKind, RepairMode, Verifier};
use taffrail::tools::{BackupOptions, KafkaExport, KafkaImport, ReadOnlyLog};
use taffrail::{Error, Log, LogBuilder, Offset, ReadOptions, Record, Timestamp, TopicPartition};

use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};
use crate::support::kafka::FORMATTED_BROKER;
use crate::support::pipeline::read_values;

/// The size of a batch that [`append`] writes.
const BATCH_BYTES: u64 = 171;

/// Returns a log with 100 records, of which 99 have left the disk.
fn evicted_log() -> (Fixture, Log) {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic());
    append(&log, 0..99);
    evict(&fixture, &log);
    append(&log, 99..100);
    (fixture, log)
}

fn evict(fixture: &Fixture, log: &Log) {
    let partition = log.partition((TOPIC, 0)).unwrap();
    partition.roll().unwrap();
    fixture.run(log, 10);
    assert_eq!(partition.local_log_start_offset(), partition.log_end_offset());
}

/// Writes transactions of 15 records, and aborts every second one. Returns the committed numbers.
fn append_transactions(log: &Log, rounds: Range<u64>) -> Vec<u64> {
    let mut producer = log.transactional_producer("writer").open().unwrap();
    let mut committed = Vec::new();
    for round in rounds {
        let numbers = round * 15..(round + 1) * 15;
        let transaction = producer.begin().unwrap();
        for number in numbers.clone() {
            transaction.send(TOPIC, Record::new(&format!("{number:0100}"))).unwrap().wait().unwrap();
        }
        if round % 2 == 0 {
            transaction.commit().unwrap();
            committed.extend(numbers);
        } else {
            transaction.abort().unwrap();
        }
    }
    committed
}

/// Returns a log that starts at offset 3, and has transactions in both tiers and two leader epochs.
fn transactional_log() -> (Fixture, Log, Vec<u64>) {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic());
    let mut committed = append_transactions(&log, 0..2);
    log.partition((TOPIC, 0)).unwrap().sync().unwrap();
    let fixture = Fixture { storage: Arc::new(fixture.storage.crash(1)), ..fixture };
    drop(log);
    let log = fixture.open(tiered_topic());
    committed.extend(append_transactions(&log, 2..5));
    evict(&fixture, &log);
    committed.extend(append_transactions(&log, 5..7));
    log.delete_records((TOPIC, 0), Offset(3)).unwrap();
    log.partition((TOPIC, 0)).unwrap().sync().unwrap();
    (fixture, log, committed.split_off(3))
}

fn without_store(fixture: &Fixture, directory: &str) -> LogBuilder {
    let builder = Log::builder(directory).storage(fixture.storage.shared()).clock(Arc::clone(&fixture.clock) as _);
    builder.background_threads(false).disk_reserve_bytes(0)
}

/// Opens `/log` read-only, with a client that calls `hook` before each request for a data object.
fn read_only_with(fixture: &Fixture, hook: impl Fn(&str) + Send + Sync + 'static) -> ReadOnlyLog {
    let store = fixture.store.connect();
    store.intercept(move |request| {
        if request.key.contains(".data") {
            hook(request.key);
        }
        None
    });
    fixture.builder("/log").object_store(Arc::new(store)).open_read_only().unwrap()
}

fn counting_reader(fixture: &Fixture) -> (ReadOnlyLog, Arc<AtomicU64>) {
    let requests = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&requests);
    let count = move |_: &str| {
        counter.fetch_add(1, Ordering::Relaxed);
    };
    (read_only_with(fixture, count), requests)
}

fn numbers_in(log: &ReadOnlyLog) -> Vec<u64> {
    let values = read_values(&mut log.partition((TOPIC, 0)).unwrap(), 400).unwrap();
    values.iter().map(|value| value.parse().unwrap()).collect()
}

/// Verifies `/backup`, and returns its numbers after a restore without a store.
fn restored_numbers(fixture: &Fixture) -> Vec<u64> {
    let storage = fixture.storage.snapshot();
    assert_eq!(Verifier::new("/backup").storage(storage.shared()).verify().unwrap().problems, []);
    let backup = without_store(fixture, "/backup").storage(storage.shared()).open_read_only().unwrap();
    backup.restore_backup("/restored").unwrap();
    let log = without_store(fixture, "/restored").storage(storage.shared()).open().unwrap();
    assert!(log.recovery_problems().is_empty());
    read_all(&log)
}

fn local_verifier(fixture: &Fixture) -> Verifier<'static> {
    Verifier::new("/log").storage(fixture.storage.shared())
}

fn verifier(fixture: &Fixture) -> Verifier<'static> {
    local_verifier(fixture).object_store(Arc::clone(&fixture.store) as _)
}

fn offsets(range: Range<u64>) -> BTreeMap<TopicPartition, Range<Offset>> {
    [((TOPIC, 0).into(), Offset(range.start)..Offset(range.end))].into()
}

fn files_with(fixture: &Fixture, text: &str) -> Vec<PathBuf> {
    fixture.storage.paths().into_iter().filter(|path| path.to_string_lossy().contains(text)).collect()
}

fn object(fixture: &Fixture, key: &str) -> Vec<u8> {
    fixture.store.get(key, None).unwrap().unwrap().bytes.to_vec()
}

fn replace_object(fixture: &Fixture, key: &str, bytes: Vec<u8>) {
    fixture.store.put(key, &[Bytes::from(bytes)], &PutCondition::Always).unwrap();
}

#[track_caller]
fn problem_of(error: &Error) -> TierProblem {
    match error {
        Error::Tier { problem, .. } => *problem,
        other => panic!("{other}"),
    }
}

#[test]
fn read_only_log_reads_committed_records_of_both_tiers() {
    let (fixture, _log, committed) = transactional_log();
    let reader = fixture.builder("/log").open_read_only().unwrap();
    assert_eq!(numbers_in(&reader), committed);
    assert_eq!(reader.partition((TOPIC, 0)).unwrap().status().unwrap().log_start_offset, Offset(3));
}

#[test]
fn read_only_log_without_a_store_describes_remote_records_but_does_not_skip_them() {
    let (fixture, _log) = evicted_log();
    let mut partition = without_store(&fixture, "/log").open_read_only().unwrap().partition((TOPIC, 0)).unwrap();
    assert_eq!(partition.status().unwrap().log_start_offset, Offset(0));
    let tier = partition.tier_status().unwrap().unwrap();
    assert_eq!((tier.local_log_start_offset, tier.tiered_offset, tier.size_bytes), (Offset(99), Offset(99), None));
    assert_eq!(problem_of(&partition.read(ReadOptions::new()).unwrap_err()), TierProblem::NoStore);
    assert_eq!(problem_of(&partition.offset_for_timestamp(Timestamp(0)).unwrap_err()), TierProblem::NoStore);
    partition.seek(Offset(99));
    assert_eq!(partition.read(ReadOptions::new()).unwrap().next_offset(), Offset(100));
}

#[test]
fn read_only_log_follows_eviction_and_deletion() {
    let (fixture, log) = evicted_log();
    let reader = fixture.builder("/log").open_read_only().unwrap();
    let mut partition = reader.partition((TOPIC, 0)).unwrap();
    partition.read(ReadOptions::new()).unwrap();
    append(&log, 100..150);
    evict(&fixture, &log);
    assert_eq!(numbers_in(&reader), (0..150).collect::<Vec<_>>());

    // Like a follower's, these files know nothing about the deletion.
    let stale = fixture.builder("/log").storage(fixture.storage.snapshot().shared()).open_read_only().unwrap();
    let mut stale_partition = stale.partition((TOPIC, 0)).unwrap();
    stale_partition.read(ReadOptions::new()).unwrap();
    log.delete_records((TOPIC, 0), Offset(50)).unwrap();
    fixture.run(&log, 10);
    for partition in [&mut partition, &mut stale_partition] {
        let error = partition.read(ReadOptions::new()).unwrap_err();
        assert!(matches!(error, Error::OffsetOutOfRange { log_start_offset: Offset(50), .. }), "{error}");
    }
    assert_eq!(numbers_in(&stale), (50..150).collect::<Vec<_>>());
}

#[test]
fn timestamp_lookups_and_lag_match_those_before_the_eviction() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic());
    let producer = log.producer().open().unwrap();
    for number in 0..100 {
        let record = Record::new(&[0; 100]).timestamp(Timestamp(number * 10 + number % 3 * 25));
        producer.send(TOPIC, record).unwrap().wait().unwrap();
    }
    let groups = [0, 17, 50, 97].map(|offset| {
        let target = OffsetResetTarget::Offset(Offset(offset));
        log.reset_group_offsets(&offset.to_string(), PartitionSelector::Topic(TOPIC), target).unwrap();
        offset.to_string()
    });
    let frozen = fixture.builder("/log").storage(fixture.storage.snapshot().shared()).open_read_only().unwrap();
    evict(&fixture, &log);

    let (reader, requests) = counting_reader(&fixture);
    let lookup = |log: &ReadOnlyLog, time| log.partition((TOPIC, 0)).unwrap().offset_for_timestamp(time).unwrap();
    assert_eq!(lookup(&reader, Timestamp(700)), Some(Offset(65)));
    assert_eq!(requests.load(Ordering::Relaxed), 2);
    for time in (0..1100).step_by(35).map(Timestamp) {
        assert_eq!(lookup(&reader, time), lookup(&frozen, time), "{time}");
    }
    for group in &groups {
        assert_eq!(reader.lag(group).unwrap().partitions, frozen.lag(group).unwrap().partitions);
    }
}

#[test]
fn backup_has_all_records_and_is_detached() {
    let (fixture, log, committed) = transactional_log();
    assert_eq!(log.backup("/backup").unwrap().omitted_offsets, BTreeMap::new());
    assert_eq!(restored_numbers(&fixture), committed);
    assert!(files_with(&fixture, "/backup/events-0/tier").is_empty());

    fixture.store.intercept(|request| panic!("{request:?}"));
    let copy = fixture.builder("/backup").restore_backup_in_place().unwrap();
    assert!(!copy.describe_topic(TOPIC).unwrap().config.get_remote_storage());
    let added = append_transactions(&copy, 7..9);
    fixture.run(&copy, 10);
    assert_eq!(read_all(&copy), [committed, added].concat());
    fixture.store.intercept(|_| None);
}

#[test]
fn incremental_backup_downloads_only_what_it_lacks() {
    let (fixture, log) = evicted_log();
    log.backup("/backup").unwrap();
    append(&log, 100..104);
    evict(&fixture, &log);
    let (reader, requests) = counting_reader(&fixture);
    reader.backup("/backup").unwrap();
    // The index of each object, and the four new batches.
    assert_eq!(requests.load(Ordering::Relaxed), fixture.listing().partitions[0].objects.len() as u64 + 4);
    assert_eq!(reader.backup("/backup").unwrap().copied_bytes, 0);
    assert_eq!(restored_numbers(&fixture), (0..104).collect::<Vec<_>>());

    fixture.storage.remove(Path::new("/backup/events-0/00000000000000000044.log")).unwrap();
    log.delete_records((TOPIC, 0), Offset(30)).unwrap();
    log.backup("/backup").unwrap();
    assert_eq!(restored_numbers(&fixture), (30..104).collect::<Vec<_>>());
    assert!(files_with(&fixture, "/backup/events-0/00000000000000000011").is_empty());
}

#[test]
fn incremental_backup_replaces_damaged_copies_of_evicted_segments() {
    let (fixture, log) = evicted_log();
    log.backup("/backup").unwrap();
    fixture.storage.flip_bit("/backup/events-0/00000000000000000044.log", 100, 0).unwrap();
    assert_eq!(log.backup("/backup").unwrap().copied_bytes, 11 * BATCH_BYTES);
    assert_eq!(restored_numbers(&fixture), (0..100).collect::<Vec<_>>());
}

#[test]
fn incremental_backup_replaces_the_records_of_a_recreated_topic() {
    let (fixture, log) = evicted_log();
    log.backup("/backup").unwrap();
    log.delete_topic(TOPIC).unwrap();
    log.create_topic(TOPIC, tiered_topic()).unwrap();
    append(&log, 500..620);
    evict(&fixture, &log);
    log.backup("/backup").unwrap();
    assert_eq!(restored_numbers(&fixture), (500..620).collect::<Vec<_>>());
}

#[test]
fn backup_finishes_although_new_records_are_evicted_after_each_step() {
    let shared = Arc::new(evicted_log());
    let writer = Arc::clone(&shared);
    let last_copied = AtomicU64::new(0);
    let options = BackupOptions::new().on_progress(move |progress| {
        let is_between_partitions = last_copied.swap(progress.copied_bytes, Ordering::Relaxed) == progress.copied_bytes;
        if is_between_partitions && progress.done == progress.total {
            let (fixture, log) = &*writer;
            let end = log.partition((TOPIC, 0)).unwrap().log_end_offset().0;
            append(log, end..end + 15);
            evict(fixture, log);
        }
    });
    let (fixture, log) = &*shared;
    log.backup_with("/backup", &options).unwrap();
    assert_eq!(restored_numbers(fixture), (0..130).collect::<Vec<_>>());
}

#[test]
fn backup_starts_at_the_new_log_start_if_a_deletion_overtakes_the_download() {
    let shared = Arc::new(evicted_log());
    let writer = Arc::clone(&shared);
    let requests = AtomicU64::new(0);
    let reader = read_only_with(&shared.0, move |_| {
        if requests.fetch_add(1, Ordering::Relaxed) == 20 {
            let (fixture, log) = &*writer;
            log.delete_records((TOPIC, 0), Offset(62)).unwrap();
            fixture.run(log, 10);
        }
    });
    reader.backup("/backup").unwrap();
    assert_eq!(restored_numbers(&shared.0), (62..100).collect::<Vec<_>>());
}

#[test]
fn copies_fail_or_name_the_records_that_they_lack() {
    let (fixture, log) = evicted_log();
    let reader = without_store(&fixture, "/log").open_read_only().unwrap();
    assert_eq!(problem_of(&reader.backup("/backup").unwrap_err()), TierProblem::NoStore);
    let report = reader.backup_with("/backup", &BackupOptions::new().local_only(true)).unwrap();
    assert_eq!(report.omitted_offsets, offsets(0..99));
    assert_eq!(restored_numbers(&fixture), [99]);

    fixture.store.delete(&[fixture.listing().partitions[0].objects[3].key.clone()]).unwrap();
    assert_eq!(problem_of(&log.backup("/backup").unwrap_err()), TierProblem::Missing);
    assert_eq!(restored_numbers(&fixture), [99]);

    log.close().unwrap();
    assert_eq!(problem_of(&export(&fixture).run().unwrap_err()), TierProblem::NoStore);
    assert_eq!(export(&fixture).local_only(true).run().unwrap().omitted_offsets, offsets(0..99));
    assert_eq!(exported_numbers(&fixture), [99]);
}

fn export(fixture: &Fixture) -> KafkaExport<'static> {
    fixture.storage.create_directory(Path::new("/broker")).unwrap();
    fixture.storage.create_directory(Path::new("/broker/__cluster_metadata-0")).unwrap();
    for (name, bytes) in FORMATTED_BROKER {
        fixture.storage.set_contents(Path::new("/broker").join(name), bytes).unwrap();
    }
    KafkaExport::new("/log", "/broker").storage(fixture.storage.shared())
}

fn exported_numbers(fixture: &Fixture) -> Vec<u64> {
    fixture.storage.set_contents("/broker/__cluster_metadata-0/00000000000000000000.log", &[]).unwrap();
    let report = KafkaImport::new("/broker", "/imported").storage(fixture.storage.shared()).run().unwrap();
    assert!(report.has_all_records(), "{report:?}");
    assert!(report.skipped_settings.iter().all(|setting| !setting.name.contains("remote")), "{report:?}");
    read_all(&without_store(fixture, "/imported").open().unwrap())
}

#[test]
fn export_has_the_remote_records() {
    let (fixture, log, committed) = transactional_log();
    log.close().unwrap();
    let report = export(&fixture).object_store(Arc::clone(&fixture.store) as _).run().unwrap();
    assert_eq!(report.omitted_offsets, BTreeMap::new());
    assert_eq!(exported_numbers(&fixture), committed);
}

#[test]
fn verifier_says_what_it_has_checked() {
    let (fixture, _log) = evicted_log();
    let report = local_verifier(&fixture).verify().unwrap();
    assert_eq!((report.problems, report.unchecked_offsets, report.remote_bytes), (vec![], offsets(0..99), 0));
    let report = verifier(&fixture).decode_records(true).verify().unwrap();
    assert_eq!((report.problems, report.unchecked_offsets.len(), report.remote_bytes), (vec![], 0, 99 * BATCH_BYTES));
    assert_eq!(report.partitions[0].offsets, Offset(0)..Offset(100));

    let report = verifier(&fixture).object_store(Arc::new(MemoryObjectStore::new())).verify().unwrap();
    assert_eq!(report.problems[0].path, Path::new("memory://bucket/metadata"));
    assert_eq!(report.problems[1].offsets, Some(Offset(0)..Offset(99)));
    fixture.store.intercept(|_| Some(StoreFault::Fail(io::ErrorKind::PermissionDenied)));
    assert_eq!(problem_of(&verifier(&fixture).verify().unwrap_err()), TierProblem::AccessDenied);
}

#[test]
fn verifier_finds_damage_to_any_object() {
    let (fixture, _log) = evicted_log();
    let listing = fixture.listing();
    for key in listing.keys.iter().filter(|key| *key != "probe") {
        let intact = object(&fixture, key);
        for flipped in [Some(5), Some(intact.len() - 1), None] {
            if let Some(position) = flipped {
                let mut bytes = intact.clone();
                bytes[position] ^= 1;
                replace_object(&fixture, key, bytes);
            } else {
                fixture.store.delete(std::slice::from_ref(key)).unwrap();
            }
            let problems = verifier(&fixture).verify().unwrap().problems;
            let [problem] = &problems[..] else { panic!("{key}: {problems:?}") };
            assert_eq!(problem.kind, ProblemKind::ObjectStore);
            assert!(problem.to_string().starts_with(&format!("memory://bucket/{key}: ")), "{problem}");
            if let Some(object) = listing.partitions[0].objects.iter().find(|object| object.key == *key) {
                assert_eq!(problem.offsets.as_ref(), Some(&object.offsets));
                assert!(problem.description.contains("recover the object"), "{problem}");
            }
        }
        replace_object(&fixture, key, intact);
    }
}

#[test]
fn verifier_finds_an_old_directory_or_manifest() {
    let (fixture, log) = evicted_log();
    let key = fixture.listing().partitions[0].key.clone();
    let old_manifest = object(&fixture, &key);
    let old_disk = fixture.storage.snapshot();
    append(&log, 100..120);
    evict(&fixture, &log);
    let problems = verifier(&fixture).storage(old_disk.shared()).verify().unwrap().problems;
    assert!(problems[0].description.starts_with("events-0 lacks the record that was uploaded at offset 119"));

    replace_object(&fixture, &key, old_manifest);
    let problems = verifier(&fixture).verify().unwrap().problems;
    assert_eq!((problems.len(), &problems[0].offsets), (1, &Some(Offset(99)..Offset(120))));
    assert_eq!(problem_of(&log.backup("/backup").unwrap_err()), TierProblem::Diverged);
}

#[test]
fn verifier_ignores_objects_that_are_deleted_meanwhile() {
    let shared = Arc::new(evicted_log());
    let writer = Arc::clone(&shared);
    let store = shared.0.store.connect();
    let has_deleted = AtomicBool::new(false);
    store.intercept(move |request| {
        if request.key.contains(".data") && !has_deleted.swap(true, Ordering::Relaxed) {
            let (fixture, log) = &*writer;
            log.delete_records((TOPIC, 0), Offset(62)).unwrap();
            fixture.run(log, 10);
        }
        None
    });
    assert_eq!(verifier(&shared.0).object_store(Arc::new(store)).verify().unwrap().problems, []);
}

#[test]
fn lost_tier_file_is_reported() {
    let (fixture, log) = evicted_log();
    log.close().unwrap();
    fixture.storage.remove(&files_with(&fixture, "events-0/tier-")[0]).unwrap();
    let error = fixture.builder("/log").open_read_only().unwrap().backup("/backup").unwrap_err();
    assert!(error.to_string().contains("tier-*.taffrail is missing"), "{error}");
    assert_eq!(verifier(&fixture).repair(RepairMode::Write).unwrap().remaining.len(), 1);
    assert_eq!(read_all(&fixture.open(tiered_topic())), (0..100).collect::<Vec<_>>());
    assert_eq!(verifier(&fixture).verify().unwrap().problems, []);
}

#[test]
fn repair_of_lost_files_keeps_the_remote_records() {
    for lost in ["events-0/00000000000000000099.log", "events-0/leader-epoch", "events-0/"] {
        let (fixture, log) = evicted_log();
        log.close().unwrap();
        for path in files_with(&fixture, lost) {
            fixture.storage.remove(&path).unwrap();
        }
        let report = verifier(&fixture).repair(RepairMode::Write).unwrap();
        assert!(!report.repaired.is_empty() && report.remaining.is_empty(), "{lost}: {report:?}");
        let expected = (0..99).collect::<Vec<_>>();
        assert!(numbers_in(&fixture.builder("/log").open_read_only().unwrap()).starts_with(&expected), "{lost}");
        let log = fixture.open(tiered_topic());
        fixture.run(&log, 10);
        assert!(read_all(&log).starts_with(&expected), "{lost}");
        log.backup("/backup").unwrap();
        assert!(restored_numbers(&fixture).starts_with(&expected), "{lost}");
    }
}

#[test]
fn repair_of_the_metadata_keeps_the_bucket_or_refuses() {
    let (fixture, log) = evicted_log();
    log.set_topic_config(TOPIC, tiered_topic().segment_bytes(4096)).unwrap();
    log.close().unwrap();
    let path = "/log/__taffrail_metadata-0/00000000000000000000.log";
    let bytes = fixture.storage.contents(path).unwrap();

    fixture.storage.set_contents(path, &[]).unwrap();
    let report = local_verifier(&fixture).repair(RepairMode::Write).unwrap();
    assert!(report.repaired.is_empty() && report.remaining[0].description.contains("bucket is lost"), "{report:?}");

    fixture.storage.set_contents(path, &bytes[..bytes.len() - 20]).unwrap();
    let report = local_verifier(&fixture).repair(RepairMode::Write).unwrap();
    assert_eq!((report.lost_settings.len(), report.remaining), (1, vec![]));
    let log = fixture.builder("/log").open().unwrap();
    log.set_topic_config(TOPIC, tiered_topic()).unwrap();
    append(&log, 100..120);
    evict(&fixture, &log);
    assert_eq!(read_all(&log), (0..120).collect::<Vec<_>>());
}

#[test]
fn compacted_topic_is_copied_from_its_owner_and_from_a_read_replica() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic().cleanup_policy(CleanupPolicy::Compact));
    append(&log, 0..100);
    log.partition((TOPIC, 0)).unwrap().roll().unwrap();
    fixture.run(&log, 60);
    without_store(&fixture, "/log").open_read_only().unwrap().backup("/other").unwrap();
    assert_eq!(
        read_all(&without_store(&fixture, "/other").restore_backup_in_place().unwrap()),
        (90..100).collect::<Vec<_>>()
    );
    assert_eq!(verifier(&fixture).verify().unwrap().problems, []);

    let (replica, _) = fixture.builder("/replica").restore_from_store(RestoreMode::ReadReplica).unwrap();
    assert_eq!(numbers_in(&fixture.builder("/replica").open_read_only().unwrap()), (90..100).collect::<Vec<_>>());
    replica.backup("/backup").unwrap();
    assert_eq!(restored_numbers(&fixture), (90..100).collect::<Vec<_>>());
}

#[test]
fn backup_of_a_restored_log_hides_aborted_records() {
    let (fixture, log, committed) = transactional_log();
    evict(&fixture, &log);
    let (rehearsal, _) = fixture.builder("/rehearsal").restore_from_store(RestoreMode::Rehearsal).unwrap();
    append(&log, 500..510);
    evict(&fixture, &log);
    append(&rehearsal, 900..901);
    rehearsal.backup("/backup").unwrap();
    assert_eq!(restored_numbers(&fixture), [committed, vec![900]].concat());
}
