//! Claims, uploads, commits and sweeps in a standalone log.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use taffrail::config::{Durability, TieringConfig};
use taffrail::error::TierProblem;
use taffrail::testkit::bucket::{ListedPartition, largest_manifest_bytes};
use taffrail::tiering::{AttachMode, ObjectStore, PutCondition, StoreFault, StoreMethod};
use taffrail::{CleanupPolicy, Error, Log, Offset, Record, TopicConfig};

use crate::evidence::{contents, keeping_all, put, uploaded};
use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};

const DAY: Duration = Duration::from_secs(86_400);

fn listed(fixture: &Fixture) -> ListedPartition {
    fixture.listing().partitions.into_iter().find(|partition| partition.name.topic == TOPIC).unwrap()
}

fn local_start(log: &Log) -> Offset {
    log.partition((TOPIC, 0)).unwrap().local_log_start_offset()
}

/// Returns a log whose first `count` records are only in the store.
fn evicted_log(fixture: &Fixture, count: u64) -> Log {
    let log = fixture.open(tiered_topic());
    append(&log, 0..count);
    fixture.run(&log, 5);
    assert_eq!(local_start(&log), Offset(count), "{:?}", log.background_errors());
    log
}

fn record_requests(fixture: &Fixture) -> Arc<Mutex<Vec<StoreMethod>>> {
    let methods = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&methods);
    fixture.store.intercept(move |request| {
        recorded.lock().push(request.method);
        None
    });
    methods
}

#[track_caller]
fn assert_reports(log: &Log, expected: TierProblem, key: &str) {
    let errors = log.background_errors();
    let is_expected = |error: &Error| match error {
        Error::Tier { problem, location, .. } => *problem == expected && location.ends_with(key),
        _ => false,
    };
    assert!(errors.iter().any(is_expected), "{errors:?}");
}

#[track_caller]
fn assert_no_orphans(fixture: &Fixture) {
    assert_eq!(fixture.store.keys(), fixture.listing().keys);
}

#[test]
fn records_are_uploaded_evicted_and_read_back_after_a_restart() {
    let fixture = Fixture::new();
    evicted_log(&fixture, 100).close().unwrap();
    let log = fixture.open(tiered_topic());
    append(&log, 100..110);
    fixture.run(&log, 5);
    assert_eq!(listed(&fixture).offsets, Offset(0)..Offset(110));
    assert_eq!(listed(&fixture).claim, 2);
    assert_eq!(read_all(&log), (0..110).collect::<Vec<_>>());
    assert_no_orphans(&fixture);
}

#[test]
fn partial_object_waits_for_the_interval_or_a_request() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic().local_retention_bytes(None).upload_interval(Duration::from_secs(60)));
    fixture.run(&log, 2);
    append(&log, 0..2);
    fixture.run(&log, 58);
    assert_eq!(listed(&fixture).offsets.end, Offset(0));
    fixture.run(&log, 4);
    assert_eq!(listed(&fixture).offsets.end, Offset(2));

    append(&log, 2..3);
    log.upload(DAY).unwrap();
    assert_eq!(listed(&fixture).offsets.end, Offset(3));
}

#[test]
fn full_objects_do_not_wait_and_share_commits() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic().local_retention_bytes(None).upload_interval(DAY).index_interval_bytes(0));
    fixture.run(&log, 2);
    append(&log, 0..100);
    fixture.run(&log, 5);
    let manifest = listed(&fixture);
    assert!(manifest.offsets.end > Offset(90), "{manifest:?}");
    // The claim, the first object, and all others one second later.
    assert_eq!(manifest.sequence, 3);
}

#[test]
fn uploads_keep_to_the_rate_limit() {
    let fixture = Fixture::new();
    let config = TieringConfig::new().object_bytes(1024).max_copy_bytes_per_second(Some(1000));
    let log = fixture.builder("/log").tiering(config).open().unwrap();
    log.create_topic(TOPIC, tiered_topic()).unwrap();
    append(&log, 0..100);
    fixture.run(&log, 10);
    let bytes: u64 = listed(&fixture).objects.iter().map(|object| object.bytes).sum();
    assert!((7000..11_000).contains(&bytes), "{bytes}");
}

#[test]
fn idle_partition_sends_only_the_daily_sweep() {
    let fixture = Fixture::new();
    let log = evicted_log(&fixture, 10);
    let requests = record_requests(&fixture);
    fixture.run(&log, 1000);
    assert_eq!(*requests.lock(), []);
    fixture.clock.advance(DAY);
    fixture.run(&log, 10);
    assert!(requests.lock().contains(&StoreMethod::List));
    assert!(!requests.lock().contains(&StoreMethod::Put));
}

#[test]
fn sweep_keeps_later_claims_and_unknown_keys() {
    let fixture = Fixture::new();
    evicted_log(&fixture, 60).close().unwrap();
    let prefix = listed(&fixture).key.replace("manifest", "");
    let mut expected = fixture.store.keys();
    for (name, is_kept) in [("1-99.data", false), ("1-98.page", false), ("3-0.data", true), ("notes.txt", true)] {
        let key = format!("{prefix}{:020}-{name}", 7);
        fixture.store.put(&key, &[Bytes::new()], &PutCondition::Always).unwrap();
        if is_kept {
            expected.push(key);
        }
    }
    expected.sort();
    fixture.run(&fixture.open(tiered_topic()), 3);
    assert_eq!(fixture.store.keys(), expected);
}

fn paused_topic() -> TopicConfig {
    let config = tiered_topic().local_retention_bytes(None).local_retention_age(None);
    config.set("remote.log.copy.disable", "true").unwrap()
}

/// Returns a log whose commits fail, and the key of the object that it has uploaded.
fn log_with_uncommitted_upload(fixture: &Fixture) -> (Log, String) {
    let log = fixture.open(tiered_topic());
    fixture.run(&log, 2);
    fixture.store.intercept(|request| {
        let is_commit = request.method == StoreMethod::Put && request.key.ends_with("manifest");
        is_commit.then_some(StoreFault::Fail(io::ErrorKind::PermissionDenied))
    });
    append(&log, 0..3);
    fixture.run(&log, 3);
    let uncommitted = fixture.store.keys().into_iter().find(|key| key.ends_with("-1-0.data")).unwrap();
    (log, uncommitted)
}

#[test]
fn sweep_keeps_an_uncommitted_upload_until_its_records_are_uploaded_again() {
    let fixture = Fixture::new();
    let (log, uncommitted) = log_with_uncommitted_upload(&fixture);
    log.close().unwrap();

    fixture.store.intercept(|_| None);
    fixture.storage.flip_bit("/log/events-0/00000000000000000000.log", 100, 0).unwrap();
    let log = fixture.open(tiered_topic());
    fixture.run(&log, 30);
    assert!(fixture.store.keys().contains(&uncommitted));

    log.set_topic_config(TOPIC, paused_topic()).unwrap();
    fixture.run(&log, 30);
    assert!(fixture.store.keys().contains(&uncommitted));

    log.set_topic_config(TOPIC, tiered_topic().reset("remote.log.copy.disable").unwrap()).unwrap();
    let partition = log.partition((TOPIC, 0)).unwrap();
    partition.verify().unwrap();
    partition.acknowledge_corruption().unwrap();
    fixture.run(&log, 30);
    assert_no_orphans(&fixture);
}

#[test]
fn sweep_keeps_the_objects_of_a_manifest_that_has_replaced_its_own() {
    let (fixture, log) = uploaded(keeping_all());
    let old_manifest = contents(&fixture.store, "manifest");
    log.close().unwrap();
    let unlisted = listed(&fixture).key.replace("manifest", &format!("{:020}-1-99.data", 7));
    fixture.store.put(&unlisted, &[Bytes::new()], &PutCondition::Always).unwrap();

    // The sweep cannot list the objects until the manifest has been replaced.
    let failure = StoreFault::Fail(io::ErrorKind::TimedOut);
    fixture.store.intercept(move |request| (request.method == StoreMethod::List).then_some(failure));
    let log = fixture.open(keeping_all());
    fixture.run(&log, 3);
    assert_ne!(contents(&fixture.store, "manifest"), old_manifest);
    put(&fixture.store, old_manifest);
    fixture.store.intercept(|_| None);
    fixture.run(&log, 60);
    assert!(fixture.store.keys().contains(&unlisted));
}

#[test]
fn sweep_keeps_an_abandoned_upload_until_its_records_are_uploaded_again() {
    const SEGMENT: &str = "/log/events-0/00000000000000000000.log";
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic());
    fixture.run(&log, 2);
    fixture.store.intercept(|request| (request.method == StoreMethod::Put).then_some(StoreFault::LoseReply));
    append(&log, 0..5);
    fixture.run(&log, 5);
    let abandoned = fixture.store.keys().into_iter().find(|key| key.ends_with("-1-0.data")).unwrap();
    let flip_last_record = || fixture.storage.flip_bit(SEGMENT, 800, 0).unwrap();
    flip_last_record();
    fixture.store.intercept(|_| None);
    fixture.run(&log, 30);
    assert!(fixture.store.keys().contains(&abandoned), "after the next commit");
    fixture.clock.advance(DAY);
    fixture.run(&log, 5);
    assert!(fixture.store.keys().contains(&abandoned), "after the daily sweep");
    log.close().unwrap();
    let log = fixture.open(tiered_topic());
    fixture.run(&log, 30);
    assert!(fixture.store.keys().contains(&abandoned), "after the next claim");
    log.close().unwrap();

    flip_last_record();
    fixture.run(&fixture.open(tiered_topic()), 30);
    assert_no_orphans(&fixture);
}

#[test]
fn sweep_after_attaching_keeps_an_uncommitted_upload() {
    let fixture = Fixture::new();
    let (log, uncommitted) = log_with_uncommitted_upload(&fixture);
    fixture.store.intercept(|_| None);
    fixture.storage.flip_bit("/log/events-0/00000000000000000000.log", 100, 0).unwrap();
    log.attach_store(AttachMode::Write).unwrap();
    fixture.run(&log, 30);
    assert!(fixture.store.keys().contains(&uncommitted));
}

#[test]
fn sweep_deletes_expired_objects_while_copying_is_disabled() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic());
    append(&log, 0..100);
    fixture.run(&log, 10);
    log.set_topic_config(TOPIC, paused_topic()).unwrap();
    append(&log, 100..103);
    log.close().unwrap();

    let log = fixture.open(paused_topic());
    fixture.run(&log, 5);
    log.delete_records((TOPIC, 0), Offset(77)).unwrap();
    fixture.run(&log, 30);
    assert_no_orphans(&fixture);
}

#[test]
fn objects_are_deleted_only_after_the_new_start_is_committed() {
    for start in [3, 30, 77, 100, 105] {
        let fixture = Fixture::new();
        let log = evicted_log(&fixture, 100);
        let keys = fixture.store.keys();
        fixture.store.intercept(|request| match request.method {
            StoreMethod::Put => Some(StoreFault::Fail(io::ErrorKind::PermissionDenied)),
            _ => None,
        });
        append(&log, 100..110);
        log.delete_records((TOPIC, 0), Offset(start)).unwrap();
        fixture.run(&log, 10);
        assert_eq!(fixture.store.keys(), keys);
        assert_reports(&log, TierProblem::AccessDenied, "manifest");

        fixture.store.intercept(|_| None);
        fixture.run(&log, 10);
        assert_eq!(listed(&fixture).offsets, Offset(start)..Offset(110));
        assert_eq!(read_all(&log), (start..110).collect::<Vec<_>>());
        assert_no_orphans(&fixture);
    }
}

#[test]
fn fault_in_any_request_loses_nothing_and_leaves_no_orphan() {
    for fault in [StoreFault::LoseReply, StoreFault::Delay, StoreFault::ShortRead] {
        for faulty in 0.. {
            let fixture = Fixture::new();
            let count = Arc::new(AtomicUsize::new(0));
            let counter = Arc::clone(&count);
            fixture.store.intercept(move |_| {
                let index = counter.fetch_add(1, Ordering::Relaxed);
                if index == faulty { Some(fault) } else { None }
            });
            evicted_log(&fixture, 40).close().unwrap();
            let log = fixture.open(tiered_topic());
            log.delete_records((TOPIC, 0), Offset(30)).unwrap();
            fixture.run(&log, 5);
            fixture.store.intercept(|_| None);
            if fixture.store.delayed_count() > 0 {
                fixture.store.complete_delayed(0);
            }
            fixture.clock.advance(DAY);
            fixture.run(&log, 2);
            assert_eq!(read_all(&log), (30..40).collect::<Vec<_>>(), "{fault:?} in request {faulty}");
            assert_eq!(listed(&fixture).offsets, Offset(30)..Offset(40));
            assert_no_orphans(&fixture);
            if count.load(Ordering::Relaxed) <= faulty {
                break;
            }
        }
    }
}

#[test]
fn lost_or_corrupt_manifest_stops_uploads_until_it_is_recovered() {
    for problem in [TierProblem::Missing, TierProblem::Corrupt] {
        let fixture = Fixture::new();
        let log = evicted_log(&fixture, 20);
        let key = listed(&fixture).key;
        let original = fixture.store.get(&key, None).unwrap().unwrap().bytes;
        if problem == TierProblem::Missing {
            fixture.store.delete(std::slice::from_ref(&key)).unwrap();
        } else {
            fixture.store.put(&key, &[original.slice(..40)], &PutCondition::Always).unwrap();
        }
        append(&log, 20..30);
        fixture.run(&log, 5);
        let changes = fixture.store.change_count();
        fixture.run(&log, 60);
        assert_reports(&log, problem, &key);
        assert_eq!(fixture.store.change_count(), changes);
        assert_eq!(local_start(&log), Offset(20));

        fixture.store.put(&key, &[original], &PutCondition::Always).unwrap();
        fixture.run(&log, 15);
        assert_eq!(local_start(&log), Offset(30));
        assert_eq!(read_all(&log), (0..30).collect::<Vec<_>>());
        assert_no_orphans(&fixture);
    }
}

#[test]
fn corrupt_batch_stops_uploads_until_it_is_acknowledged() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic());
    append(&log, 0..30);
    fixture.storage.flip_bit("/log/events-0/00000000000000000000.log", 100, 0).unwrap();
    let error = log.upload(DAY).unwrap_err();
    assert!(error.to_string().contains("acknowledge the corruption"), "{error}");
    assert_eq!(listed(&fixture).offsets.end, Offset(0));

    let partition = log.partition((TOPIC, 0)).unwrap();
    partition.verify().unwrap();
    partition.acknowledge_corruption().unwrap();
    fixture.run(&log, 10);
    assert_eq!(local_start(&log), Offset(30));
    assert_eq!(read_all(&log), (1..30).collect::<Vec<_>>());
}

#[test]
fn corrupt_batch_that_was_uploaded_does_not_block_the_next_claim() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic().local_retention_bytes(None));
    append(&log, 0..1);
    log.upload(DAY).unwrap();
    log.close().unwrap();
    let log = fixture.builder("/log").open().unwrap();
    fixture.storage.flip_bit("/log/events-0/00000000000000000000.log", 100, 0).unwrap();
    append(&log, 1..2);
    log.upload(DAY).unwrap();
    assert_eq!(listed(&fixture).offsets.end, Offset(2));
}

#[test]
fn copies_of_a_directory_never_mix_their_records() {
    // The same history on two disks stands for a copy of the directory.
    let fixture = Fixture::new();
    let original = evicted_log(&fixture, 10);
    let mut copied = Fixture::new();
    evicted_log(&copied, 10).close().unwrap();
    copied.store = Arc::new(fixture.store.connect());
    let copy = copied.open(tiered_topic());
    append(&copy, 10..12);
    copied.run(&copy, 5);

    append(&original, 500..520);
    fixture.run(&original, 60);
    assert_reports(&original, TierProblem::Fenced, "manifest");
    original.close().unwrap();
    let original = fixture.open(tiered_topic());
    fixture.run(&original, 60);
    assert_reports(&original, TierProblem::Diverged, "manifest");
    assert_eq!(listed(&fixture).claim, 2);
    assert_eq!(local_start(&original), Offset(10));
    assert_eq!(read_all(&copy), (0..12).collect::<Vec<_>>());
}

#[test]
fn old_copy_of_a_directory_keeps_new_records_at_deleted_offsets() {
    let mut fixture = Fixture::new();
    evicted_log(&fixture, 10).close().unwrap();
    let old_copy = fixture.storage.snapshot();
    let log = fixture.open(tiered_topic());
    append(&log, 10..20);
    log.delete_records((TOPIC, 0), Offset(20)).unwrap();
    fixture.run(&log, 5);
    log.close().unwrap();

    fixture.storage = Arc::new(old_copy);
    let log = fixture.open(tiered_topic());
    append(&log, 500..520);
    fixture.run(&log, 10);
    log.delete_records((TOPIC, 0), Offset(10)).unwrap();
    assert_eq!(read_all(&log), (500..520).collect::<Vec<_>>());
    assert_reports(&log, TierProblem::Diverged, "manifest");
}

#[test]
fn old_copy_of_a_directory_deletes_nothing_in_the_bucket() {
    let deletions: [fn(&Log); 3] = [
        |log| assert_eq!(log.delete_records((TOPIC, 0), Offset(30)).unwrap(), Offset(30)),
        |log| log.delete_topic(TOPIC).unwrap(),
        |log| {
            let config = tiered_topic().remote_storage(false).set("remote.log.delete.on.disable", "true").unwrap();
            log.set_topic_config(TOPIC, config).unwrap();
        },
    ];
    for delete in deletions {
        let fixture = Fixture::new();
        let original = evicted_log(&fixture, 10);
        let storage = Arc::new(fixture.storage.snapshot());
        let copied = Fixture { storage, store: Arc::clone(&fixture.store), ..Fixture::new() };
        append(&original, 10..20);
        fixture.run(&original, 5);
        let listing = fixture.listing();

        let copy = copied.open(tiered_topic());
        append(&copy, 500..520);
        delete(&copy);
        copied.run(&copy, 10);
        assert_eq!(fixture.listing(), listing);
        assert_reports(&copy, TierProblem::Diverged, "manifest");
        assert_eq!(read_all(&original), (0..20).collect::<Vec<_>>());
    }
}

#[test]
fn log_recognizes_its_own_unconfirmed_commit_after_a_power_loss() {
    let mut fixture = Fixture::new();
    let log = evicted_log(&fixture, 10);
    fixture
        .store
        .intercept(|request| if request.key.ends_with("manifest") { Some(StoreFault::LoseReply) } else { None });
    append(&log, 10..12);
    fixture.run(&log, 5);
    assert_eq!(listed(&fixture).offsets.end, Offset(12));
    fixture.storage = Arc::new(fixture.storage.crash(1));
    fixture.store.intercept(|_| None);

    let log = fixture.open(tiered_topic());
    log.delete_records((TOPIC, 0), log.high_watermark((TOPIC, 0)).unwrap()).unwrap();
    fixture.run(&log, 5);
    assert_eq!(listed(&fixture).offsets, Offset(12)..Offset(12));
    log.delete_topic(TOPIC).unwrap();
    fixture.run(&log, 5);
    assert!(!fixture.storage.paths().iter().any(|path| path.to_string_lossy().contains("upload-")));
}

#[test]
fn segments_stay_on_disk_while_the_manifest_is_lost_or_corrupt() {
    for is_lost in [true, false] {
        let fixture = Fixture::new();
        let log = fixture.open(tiered_topic().local_retention_bytes(Some(10_000)));
        append(&log, 0..40);
        log.upload(DAY).unwrap();
        if is_lost {
            fixture.store.delete(&fixture.store.keys()).unwrap();
        } else {
            fixture.store.put(&listed(&fixture).key, &[], &PutCondition::Always).unwrap();
        }
        append(&log, 40..41);
        fixture.run(&log, 5);
        append(&log, 41..120);
        fixture.run(&log, 5);
        assert_eq!(local_start(&log), Offset(0));
    }
}

#[test]
fn compacted_copy_is_replaced_in_one_commit() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic().cleanup_policy(CleanupPolicy::Compact));
    append(&log, 0..200);
    log.upload(DAY).unwrap();
    let before = listed(&fixture);
    log.compact((TOPIC, 0)).unwrap();
    fixture.run(&log, 10);

    let after = listed(&fixture);
    assert_eq!(after.offsets, before.offsets);
    assert_eq!(after.sequence, before.sequence + 2, "one claim and one commit");
    let bytes: u64 = after.objects.iter().map(|object| object.bytes).sum();
    assert_eq!(bytes, log.partition((TOPIC, 0)).unwrap().stats().bytes);
    assert_no_orphans(&fixture);
}

#[test]
fn manifest_for_a_week_of_the_largest_partition_is_small() {
    assert!(largest_manifest_bytes(500_000) <= 128 << 10);
}

/// An object records the outcomes of its transactions, so a power loss must not change them afterwards.
#[test]
fn upload_syncs_the_markers_that_follow_its_object() {
    let fixture = Fixture::new();
    let config = tiered_topic().durability(Durability::Os).segment_bytes(1 << 20);
    let log = fixture.open(config.checkpoint_interval(DAY).upload_interval(DAY));
    fixture.run(&log, 2);
    let partition = log.partition((TOPIC, 0)).unwrap();
    let mut producer = log.transactional_producer("billing").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(TOPIC, Record::new(&[7; 1024])).unwrap().wait().unwrap();
    partition.sync().unwrap();
    transaction.commit().unwrap();
    assert_eq!(partition.stats().synced_offset, Offset(1));
    fixture.run(&log, 2);
    assert_eq!(listed(&fixture).offsets, Offset(0)..Offset(1));
    assert_eq!(partition.stats().synced_offset, Offset(2));
}
