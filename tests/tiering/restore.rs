//! Restoring a log from its bucket: takeovers and rehearsals.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::error::{LogDirProblem, TierProblem};
use taffrail::storage::{Fault, MemoryStorage, Storage as _};
use taffrail::testkit::LogTestExt;
use taffrail::testkit::bucket::ListedPartition;
use taffrail::tiering::RestoreMode::{ReadReplica, Rehearsal, TakeOver};
use taffrail::tiering::{
    AttachMode, MemoryObjectStore, ObjectStore, PutCondition, RestoreMode, RestoreReport, StoreFault, StoreMethod,
};
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::types::LeaderEpoch;
use taffrail::{
    BatchBuilder, CleanupPolicy, ClusterConfig, Consumer, Error, InProcessNetwork, Log, LogBuilder, NodeId, Offset,
    Record, Result, TopicConfig,
};

use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};
use crate::support::clients::Poll;
use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::damage::files_in;
use crate::support::trees::snapshot_storage;
use crate::support::{child, sample};

#[path = "../../examples/tiered_storage.rs"]
mod example;

pub(crate) fn numbers(range: Range<u64>) -> Vec<u64> {
    range.collect()
}

pub(crate) fn compacted_topic() -> TopicConfig {
    tiered_topic().cleanup_policy(CleanupPolicy::Compact)
}

/// Returns a running log that has uploaded the numbers `0..count`.
pub(crate) fn uploaded(config: TopicConfig, count: u64) -> (Fixture, Log) {
    let fixture = Fixture::new();
    let log = fixture.open(config);
    append(&log, 0..count);
    fixture.run(&log, 5);
    (fixture, log)
}

/// Returns a builder whose store panics at any write or deletion.
pub(crate) fn read_only_builder(fixture: &Fixture, directory: &str) -> LogBuilder {
    let store = fixture.store.connect();
    store.intercept(|request| {
        assert!(matches!(request.method, StoreMethod::Get | StoreMethod::List), "{request:?}");
        None
    });
    fixture.builder(directory).object_store(Arc::new(store))
}

#[track_caller]
pub(crate) fn problem<T: std::fmt::Debug>(result: Result<T>) -> TierProblem {
    match result {
        Err(Error::Tier { problem, .. }) => problem,
        other => panic!("expected a tier error, got {other:?}"),
    }
}

/// Returns the distinct problems among the background errors.
pub(crate) fn background_problems(log: &Log) -> Vec<TierProblem> {
    let mut problems: Vec<_> = log.background_errors().into_iter().map(|error| problem::<()>(Err(error))).collect();
    problems.dedup();
    problems
}

/// Returns the numbers that a consumer receives until it has been idle for a few seconds.
pub(crate) fn drain(fixture: &Fixture, log: &Log, consumer: &mut dyn Poll) -> Vec<u64> {
    let mut received = Vec::new();
    let mut idle_polls = 0;
    while idle_polls < 4 {
        let records = consumer.try_poll().unwrap();
        idle_polls = if records.is_empty() { idle_polls + 1 } else { 0 };
        for record in &records {
            received.push(record.value_str().unwrap().parse().unwrap());
        }
        fixture.run(log, 1);
    }
    received
}

pub(crate) fn member(log: &Log) -> Consumer {
    log.consumer("group").subscribe([TOPIC]).open().unwrap()
}

/// Compacts [`TOPIC`], and waits until the bucket has the result.
pub(crate) fn compact_and_swap(fixture: &Fixture, log: &Log) {
    let object_count = || fixture.listing().keys.len();
    let before = object_count();
    log.partition((TOPIC, 0)).unwrap().roll().unwrap();
    log.compact((TOPIC, 0)).unwrap();
    fixture.run(log, 70);
    assert!(object_count() < before);
}

/// Appends the number 100 and the offsets of a group in a transaction, and uploads them without their markers. A
/// later transaction, which is still open, holds those back. Calls `check` at that point.
pub(crate) fn upload_without_markers(fixture: &Fixture, log: &Log, commits: bool, check: impl FnOnce()) {
    let mut first = log.transactional_producer("first").open().unwrap();
    let mut second = log.transactional_producer("second").open().unwrap();
    let mut consumers = [(); 2].map(|()| log.consumer("group").assign([(TOPIC, 0)]).open().unwrap());
    for consumer in &mut consumers {
        consumer.position((TOPIC, 0)).unwrap();
    }
    let [first_input, second_input] = &mut consumers;
    let mut decided = first_input.begin_transaction(&mut first).unwrap();
    let mut open = second_input.begin_transaction(&mut second).unwrap();
    for (transaction, value) in [(&mut decided, "100"), (&mut open, "101")] {
        // The last, empty poll sends the offsets.
        drain(fixture, log, transaction);
        transaction.send(TOPIC, Record::new(value).key(value)).unwrap().wait().unwrap();
    }
    if commits {
        decided.commit().unwrap();
    } else {
        decided.abort().unwrap();
    }
    // The offsets wait three upload intervals for the output of the open transaction.
    fixture.run(log, 8);
    check();
    open.commit().unwrap();
}

fn take_over(fixture: &Fixture, directory: &str) -> (Log, RestoreReport) {
    fixture.builder(directory).object_store(Arc::new(fixture.store.connect())).restore_from_store(TakeOver).unwrap()
}

fn committed(log: &Log) -> Option<u64> {
    let offsets = log.describe_group("group").unwrap().offsets;
    offsets.iter().find(|entry| entry.partition.topic == TOPIC).map(|entry| entry.committed.offset.0)
}

pub(crate) fn manifest_key(fixture: &Fixture) -> String {
    fixture.listing().partitions.into_iter().find(|partition| partition.name.topic == TOPIC).unwrap().key
}

/// Rejects the writes of the fixture's store for which `is_rejected` holds, given whether they are for [`TOPIC`].
fn reject_writes(fixture: &Fixture, is_rejected: fn(bool) -> bool) {
    let prefix = manifest_key(fixture).replace("manifest", "");
    fixture.store.intercept(move |request| {
        let is_data = request.method == StoreMethod::Put && request.key.contains(".data");
        if is_data && is_rejected(request.key.starts_with(&prefix)) {
            return Some(StoreFault::Fail(ErrorKind::PermissionDenied));
        }
        None
    });
}

fn contents(store: &MemoryObjectStore) -> BTreeMap<String, Vec<u8>> {
    let store = store.connect();
    let keys = store.keys().into_iter().filter(|key| key != "probe");
    keys.map(|key| (key.clone(), store.get(&key, None).unwrap().unwrap().bytes.to_vec())).collect()
}

/// Returns a fixture with an empty disk and a copy of the bucket.
fn copy_bucket(original: &Fixture) -> Fixture {
    let copy = Fixture::new();
    for (key, bytes) in contents(&original.store) {
        copy.store.put(&key, &[bytes.into()], &PutCondition::Always).unwrap();
    }
    copy
}

#[track_caller]
fn directory_problem<T: std::fmt::Debug>(result: Result<T>) -> LogDirProblem {
    match result {
        Err(Error::InvalidLogDir { reason, .. }) => reason,
        other => panic!("expected an invalid directory, got {other:?}"),
    }
}

#[test]
fn takeover_keeps_topics_and_continues_uploads() {
    let (fixture, old) = uploaded(tiered_topic().partitions(2), 60);
    old.create_topic("local", TopicConfig::new().partitions(3)).unwrap();
    old.delete_records((TOPIC, 0), Offset(7)).unwrap();
    fixture.run(&old, 5);
    append(&old, 1000..1003);

    let (log, report) = take_over(&fixture, "/new");
    let offsets: Vec<_> = report.partitions.iter().map(|partition| partition.offsets.clone()).collect();
    assert_eq!(offsets, [Offset(7)..Offset(60), Offset(0)..Offset(0)]);
    assert_eq!(report.owner_epoch, 1);
    assert_eq!(report.untiered_topics, ["local"]);
    for name in [TOPIC, "local"] {
        let original = old.describe_topic(name).unwrap();
        let restored = log.describe_topic(name).unwrap();
        assert_eq!((restored.id, restored.config), (original.id, original.config));
    }
    assert_eq!(log.partition((TOPIC, 0)).unwrap().local_log_start_offset(), Offset(60));
    assert!(log.recovery_problems().is_empty());
    log.close().unwrap();

    let log = fixture.builder("/new").open().unwrap();
    append(&log, 60..80);
    log.delete_topic("local").unwrap();
    fixture.run(&log, 5);
    assert_eq!(background_problems(&log), []);
    let (log, report) = take_over(&fixture, "/newer");
    assert_eq!(report.owner_epoch, 2);
    assert_eq!(log.list_topics().unwrap(), [TOPIC]);
    assert_eq!(read_all(&log), numbers(7..80));
}

#[test]
fn takeover_fences_the_old_log() {
    let (fixture, old) = uploaded(tiered_topic(), 30);
    let (log, _) = take_over(&fixture, "/new");
    let listing = fixture.listing();
    append(&old, 1000..1030);
    old.delete_records((TOPIC, 0), Offset(20)).unwrap();
    fixture.run(&old, 10);
    assert_eq!(background_problems(&old), [TierProblem::Fenced]);
    old.delete_topic(TOPIC).unwrap();
    fixture.run(&old, 10);
    assert_eq!(fixture.listing(), listing);

    fixture.run(&log, 10);
    assert_eq!(read_all(&log), numbers(0..30));
    assert_eq!(fixture.store.keys(), fixture.listing().keys);
}

/// Restores while the old log calls `interfere` before the first `method` request for a key that contains `pattern`.
fn restore_with_race(
    (fixture, old): (Fixture, Log),
    mode: RestoreMode,
    (method, pattern): (StoreMethod, &'static str),
    interfere: fn(&Fixture, &Log),
) -> Log {
    let store = Arc::new(fixture.store.connect());
    let builder = fixture.builder("/new").object_store(Arc::clone(&store) as _);
    let is_first = AtomicBool::new(true);
    store.intercept(move |request| {
        if request.method == method && request.key.contains(pattern) && is_first.swap(false, Ordering::Relaxed) {
            interfere(&fixture, &old);
            fixture.run(&old, 5);
        }
        None
    });
    builder.restore_from_store(mode).unwrap().0
}

#[test]
fn takeover_includes_what_the_old_log_commits_meanwhile() {
    let upload = |_: &Fixture, old: &Log| append(old, 30..40);
    let log = restore_with_race(uploaded(tiered_topic(), 30), TakeOver, (StoreMethod::Put, "manifest"), upload);
    assert_eq!(read_all(&log), numbers(0..40));

    let create = |_: &Fixture, old: &Log| {
        old.create_topic("late", tiered_topic()).unwrap();
    };
    let log = restore_with_race(uploaded(tiered_topic(), 30), TakeOver, (StoreMethod::Put, "metadata"), create);
    assert_eq!(log.list_topics().unwrap(), [TOPIC, "late"]);
}

#[test]
fn download_starts_over_after_a_swap() {
    let second_object = (StoreMethod::Get, "00000000000000000006-");
    let log = restore_with_race(uploaded(compacted_topic(), 100), Rehearsal, second_object, compact_and_swap);
    assert_eq!(read_all(&log), numbers(90..100));
}

#[test]
fn takeover_finishes_the_deletion_of_a_topic() {
    let (fixture, old) = uploaded(tiered_topic(), 30);
    let denied = StoreFault::Fail(ErrorKind::PermissionDenied);
    fixture.store.intercept(move |request| if request.method == StoreMethod::Delete { Some(denied) } else { None });
    old.delete_topic(TOPIC).unwrap();
    fixture.run(&old, 5);
    let (log, _) = take_over(&fixture, "/new");
    fixture.run(&log, 5);
    assert_eq!(fixture.store.keys(), ["metadata", "probe"]);
}

#[test]
fn compacted_topic_is_downloaded_with_its_epochs() {
    let (mut fixture, old) = uploaded(compacted_topic(), 30);
    // A crash starts a new epoch. Compaction then removes all records of the first one.
    fixture.storage = Arc::new(fixture.storage.kill());
    drop(old);
    let old = fixture.open(compacted_topic());
    append(&old, 30..100);
    fixture.run(&old, 5);
    compact_and_swap(&fixture, &old);

    let (log, _) = take_over(&fixture, "/new");
    let partition = log.raw_partition(TOPIC, 0).unwrap();
    assert_eq!(partition.local_log_start_offset()..partition.high_watermark(), Offset(0)..Offset(100));
    assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(0)), Some((LeaderEpoch(0), Offset(30))));
    assert!(log.recovery_problems().is_empty());
    append(&log, 100..103);
    fixture.run(&log, 5);
    assert_eq!(background_problems(&log), []);
    assert_eq!(read_all(&take_over(&fixture, "/newer").0), numbers(90..103));
}

#[test]
fn open_transactions_end_with_their_recorded_outcome() {
    for (config, commits) in
        [(tiered_topic(), true), (tiered_topic(), false), (compacted_topic(), true), (compacted_topic(), false)]
    {
        let (fixture, old) = uploaded(config, 2);
        upload_without_markers(&fixture, &old, commits, || {
            let (log, report) = take_over(&fixture, "/new");
            assert_eq!(report.partitions[0].offsets.end, Offset(3));
            append(&log, 2..3);
            assert_eq!(log.partition((TOPIC, 0)).unwrap().last_stable_offset(), Offset(5));
            let received = drain(&fixture, &log, &mut member(&log));
            assert_eq!(received, if commits { vec![100, 2] } else { vec![0, 1, 2] });
        });
    }
}

#[test]
fn group_resumes_at_once_and_skips_no_new_record() {
    let (fixture, old) = uploaded(tiered_topic(), 20);
    old.create_topic("local", TopicConfig::new()).unwrap();
    old.producer().open().unwrap().send("local", Record::new("lost")).unwrap().wait().unwrap();
    old.reset_group_offsets("group", "local", OffsetResetTarget::Latest).unwrap();
    reject_writes(&fixture, |is_topic| is_topic);
    append(&old, 1000..1005);
    let mut stale_member = member(&old);
    assert_eq!(drain(&fixture, &old, &mut stale_member).len(), 25);
    stale_member.commit().unwrap();
    fixture.run(&old, 5);

    // The first restored log uploads new records, but not the lowered offsets.
    reject_writes(&fixture, |is_topic| !is_topic);
    let (log, first_report) = fixture.builder("/new").restore_from_store(TakeOver).unwrap();
    let lowered =
        first_report.lowered_offsets.iter().map(|entry| (&*entry.partition.topic, entry.committed.0, entry.lowered.0));
    assert_eq!(lowered.collect::<Vec<_>>(), [(TOPIC, 25, 20), ("local", 1, 0)]);
    assert_eq!(committed(&log), Some(20));
    assert!(log.describe_group("group").unwrap().members.is_empty());
    append(&log, 20..30);
    fixture.run(&log, 5);

    let (log, report) = take_over(&fixture, "/newer");
    assert_eq!(report.lowered_offsets, first_report.lowered_offsets);
    assert_eq!(drain(&fixture, &log, &mut member(&log)), numbers(20..30));
}

#[test]
fn recreated_topic_does_not_inherit_committed_offsets() {
    let (fixture, old) = uploaded(tiered_topic(), 20);
    // The offsets stay in the bucket only as long as some topic is tiered.
    old.create_topic("other", tiered_topic()).unwrap();
    old.reset_group_offsets("group", TOPIC, OffsetResetTarget::Latest).unwrap();
    fixture.run(&old, 5);
    let listing = fixture.listing();
    let offsets = listing.partitions.iter().find(|partition| partition.name.topic == "__consumer_offsets").unwrap();
    let tier = offsets.key.split_once('/').unwrap().0.to_owned();
    let denied = StoreFault::Fail(ErrorKind::PermissionDenied);
    fixture.store.intercept(move |request| if request.key.starts_with(&tier) { Some(denied) } else { None });
    old.delete_topic(TOPIC).unwrap();
    old.create_topic(TOPIC, tiered_topic()).unwrap();
    append(&old, 100..130);
    fixture.run(&old, 5);

    let (log, _) = take_over(&fixture, "/new");
    assert_eq!(drain(&fixture, &log, &mut member(&log)), numbers(100..130));
}

#[test]
fn compacted_topic_can_start_inside_a_batch() {
    let (fixture, old) = uploaded(tiered_topic().set("cleanup.policy", "compact,delete").unwrap(), 0);
    let mut batch = BatchBuilder::new();
    for value in ["0", "1", "2", "3"] {
        batch.push(&Record::new(value).key(value)).unwrap();
    }
    let partition = old.raw_partition(TOPIC, 0).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
    partition.delete_records(Offset(2)).unwrap();
    fixture.run(&old, 5);
    let (log, _) = take_over(&fixture, "/new");
    append(&log, 4..5);
    fixture.run(&log, 5);
    assert_eq!(background_problems(&log), []);
    assert_eq!(read_all(&take_over(&fixture, "/newer").0), [2, 3, 4]);
}

#[test]
fn lost_epochs_and_producer_ids_are_not_reused() {
    let (mut fixture, old) = uploaded(tiered_topic(), 10);
    fixture.storage = Arc::new(fixture.storage.kill());
    drop(old);
    let mut log = fixture.open(tiered_topic());
    // None of these logs uploads anything.
    for directory in ["/first", "/second"] {
        append(&log, 10..13);
        let lost_epoch = log.partition((TOPIC, 0)).unwrap().leader_epoch();
        let lost_id = log.transactional_producer("id").open().unwrap().producer_id();
        log = take_over(&fixture, directory).0;
        fixture.run(&log, 2);
        append(&log, 10..15);
        let partition = log.raw_partition(TOPIC, 0).unwrap();
        assert_eq!(partition.end_offset_for_epoch(lost_epoch), Some((LeaderEpoch(0), Offset(10))));
        assert!(log.transactional_producer("id").open().unwrap().producer_id().0 > lost_id.0 + (1 << 39));
    }
}

#[test]
fn cluster_is_restored_and_becomes_a_cluster_again() {
    let fixture = Fixture::new();
    let store = Arc::clone(&fixture.store);
    let old =
        TestCluster::builder(3).customize(move |_, builder| builder.object_store(Arc::clone(&store) as _)).start();
    old.create_topic(TOPIC, tiered_topic().replication_factor(3));
    append(&old.log(1), 0..20);
    old.log(1).reset_group_offsets("group", TOPIC, OffsetResetTarget::Latest).unwrap();
    old.run_for(Duration::from_secs(5));

    let (log, _) = take_over(&fixture, DIRECTORY);
    assert_eq!(log.describe_topic(TOPIC).unwrap().config, tiered_topic().to_description());
    log.close().unwrap();
    let store = Arc::clone(&fixture.store);
    let customize = move |_, builder: LogBuilder| builder.client_only(false).object_store(Arc::clone(&store) as _);
    let cluster = TestCluster::builder(0).customize(customize).start();
    fixture.builder(DIRECTORY).convert_to_cluster(NodeId(0), cluster.config()).unwrap();
    cluster.restore(0, fixture.storage.snapshot());
    cluster.restart(0);
    cluster.run_for(Duration::from_secs(2));
    append(&cluster.log(0), 20..30);
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(background_problems(&cluster.log(0)), []);

    let (log, _) = take_over(&fixture, "/newer");
    assert_eq!(read_all(&log), numbers(0..30));
    assert_eq!(drain(&fixture, &log, &mut member(&log)), numbers(20..30));
}

#[test]
fn rehearsal_never_writes_and_keeps_its_own_records() {
    let (fixture, owner) = uploaded(tiered_topic(), 30);
    let (log, report) = read_only_builder(&fixture, "/new").restore_from_store(Rehearsal).unwrap();
    assert_eq!(report.owner_epoch, 0);
    append(&log, 30..70);
    append(&owner, 1000..1060);
    fixture.run(&owner, 5);
    fixture.run(&log, 5);
    log.close().unwrap();

    let cluster = ClusterConfig::new("test", [NodeId(1)]);
    assert_eq!(problem(fixture.builder("/new").convert_to_cluster(NodeId(1), &cluster)), TierProblem::NotOwner);
    let log = read_only_builder(&fixture, "/new").open().unwrap();
    assert_eq!(read_all(&log), numbers(0..70));
    assert_eq!(problem(log.upload(Duration::ZERO)), TierProblem::NotOwner);
    owner.delete_records((TOPIC, 0), Offset(50)).unwrap();
    fixture.run(&owner, 5);
    fixture.run(&log, 5);
    assert_eq!(read_all(&log), numbers(30..70));

    log.create_topic("other", tiered_topic()).unwrap();
    log.delete_topic(TOPIC).unwrap();
    fixture.run(&log, 5);
    assert_eq!(background_problems(&log), []);
    assert_eq!(background_problems(&owner), []);
}

#[test]
fn wrong_arguments_are_rejected_before_the_bucket_is_changed() {
    let (fixture, old) = uploaded(tiered_topic(), 10);
    old.close().unwrap();
    let in_use = read_only_builder(&fixture, "/log");
    assert_eq!(directory_problem(in_use.restore_from_store(TakeOver)), LogDirProblem::InvalidRestoreTarget);
    let transport = InProcessNetwork::new().join(NodeId(1));
    let node =
        read_only_builder(&fixture, "/new").cluster(NodeId(1), ClusterConfig::new("test", [NodeId(1)]), transport);
    assert!(matches!(node.restore_from_store(TakeOver), Err(Error::InvalidConfig { setting: "cluster", .. })));
    let without_store = Log::builder("/new").storage(MemoryStorage::new(1).shared());
    assert_eq!(problem(without_store.restore_from_store(TakeOver)), TierProblem::NoStore);
    let error = read_only_builder(&Fixture::new(), "/new").restore_from_store(TakeOver).unwrap_err().to_string();
    assert!(error.starts_with("memory://bucket/metadata: there is no log to restore (a wrong bucket looks empty)"));

    let before = contents(&fixture.store);
    fixture.store.intercept(|_| Some(StoreFault::IgnoreCondition));
    assert_eq!(problem(fixture.builder("/new").restore_from_store(TakeOver)), TierProblem::Unsupported);
    assert_eq!(contents(&fixture.store), before);
}

#[test]
fn damaged_bucket_is_rejected_before_it_is_changed() {
    let (original, _old) = uploaded(tiered_topic(), 10);
    let last_object = original.listing().partitions[0].objects.last().unwrap().key.clone();
    for key in ["metadata".to_owned(), manifest_key(&original), last_object] {
        let fixture = copy_bucket(&original);
        fixture.store.put(&key, &["damaged".into()], &PutCondition::Always).unwrap();
        assert_eq!(problem(read_only_builder(&fixture, "/new").restore_from_store(TakeOver)), TierProblem::Corrupt);
        fixture.store.delete(&[key]).unwrap();
        assert_eq!(problem(read_only_builder(&fixture, "/new").restore_from_store(TakeOver)), TierProblem::Missing);
    }
}

/// Returns a bucket in which [`TOPIC`], the plain topic `history` and the committed offsets each have several objects.
fn bucket_with_groups(config: TopicConfig) -> Fixture {
    let (fixture, old) = uploaded(config.segment_bytes(1 << 20), 40);
    old.create_topic("history", tiered_topic()).unwrap();
    for _ in 0..3 {
        old.producer().open().unwrap().send("history", Record::new("old")).unwrap().wait().unwrap();
        old.reset_group_offsets("group", TOPIC, OffsetResetTarget::Offset(Offset(5))).unwrap();
        old.upload(Duration::from_secs(60)).unwrap();
    }
    fixture
}

fn listed(fixture: &Fixture, topic: &str) -> ListedPartition {
    let mut partitions = fixture.listing().partitions.into_iter();
    partitions.find(|listed| listed.name.topic == topic && !listed.objects.is_empty()).unwrap()
}

#[test]
fn takeover_downloads_everything_before_it_fences() {
    let original = bucket_with_groups(compacted_topic());
    for topic in ["__consumer_offsets", TOPIC] {
        let fixture = copy_bucket(&original);
        fixture.store.delete(&[listed(&fixture, topic).objects[0].key.clone()]).unwrap();
        assert_eq!(problem(read_only_builder(&fixture, "/new").restore_from_store(TakeOver)), TierProblem::Missing);
    }
}

#[test]
fn takeover_does_not_fence_if_the_disk_is_too_small() {
    let fixture = copy_bucket(&bucket_with_groups(compacted_topic()));
    fixture.storage.fail_when(|operation| operation.path.starts_with("/new/events-0").then_some(Fault::NoSpace));
    assert!(read_only_builder(&fixture, "/new").restore_from_store(TakeOver).unwrap_err().is_disk_full());
}

#[test]
fn failed_restore_names_every_unreadable_object() {
    let fixture = bucket_with_groups(compacted_topic());
    let objects = listed(&fixture, TOPIC).objects;
    let keys = [objects[0].key.clone(), objects[2].key.clone(), listed(&fixture, "history").key];
    fixture.store.delete(&keys).unwrap();
    let error = read_only_builder(&fixture, "/new").restore_from_store(TakeOver).unwrap_err().to_string();
    assert!(keys.iter().all(|key| error.contains(key)), "{error}");
    assert!(error.contains("offsets 12..18 of events-0") && error.contains("history-0"), "{error}");
}

#[test]
fn partial_restore_lacks_only_the_records_of_the_unreadable_object() {
    for config in [tiered_topic(), compacted_topic()] {
        let is_compacted = config.get_cleanup_policy().compacts();
        let original = bucket_with_groups(config);
        let ListedPartition { key: manifest, objects, .. } = listed(&original, TOPIC);
        let page = original.store.keys().into_iter().find(|key| key.contains(".page")).unwrap();
        let data = |index: usize| (objects[index].key.clone(), Some(objects[index].offsets.clone()));
        let cases = [data(0), data(4), data(6), (page, Some(Offset(0)..Offset(24))), (manifest, None)];
        for (number, (key, offsets)) in cases.into_iter().enumerate() {
            let fixture = copy_bucket(&original);
            let expected = if number < 2 || is_compacted {
                fixture.store.delete(std::slice::from_ref(&key)).unwrap();
                TierProblem::Missing
            } else {
                fixture.store.put(&key, &["damaged".into()], &PutCondition::Always).unwrap();
                TierProblem::Corrupt
            };
            let keys = fixture.store.keys();
            let (log, report) = fixture.builder("/new").restore_from_store_partially(TakeOver).unwrap();
            let [object] = &report.unreadable_objects[..] else { panic!("{key}: {report:?}") };
            assert_eq!((&object.key, &object.offsets, object.problem), (&key, &offsets, expected));
            assert_eq!(log.partition(("history", 0)).unwrap().high_watermark(), Offset(3));
            let Some(lost) = offsets else {
                fixture.run(&log, 5);
                assert!(report.partitions.iter().all(|restored| restored.partition.topic != TOPIC));
                assert_eq!(committed(&log), Some(5));
                assert!(keys.iter().all(|key| fixture.store.keys().contains(key)));
                continue;
            };
            assert_eq!(committed(&log), Some(5));
            let partition = log.partition((TOPIC, 0)).unwrap();
            for offset in [0, 5, 6, 23, 24, 30, 35, 39].map(Offset) {
                let is_readable = matches!(partition.get(offset), Ok(Some(_)));
                assert_eq!(is_readable, !lost.contains(&offset), "{key}: offset {offset}");
            }
            append(&log, 40..41);
            fixture.run(&log, 10);
            assert_eq!(partition.tiered_offset(), Some(Offset(41)), "{key}: {:?}", log.background_errors());
        }
    }
}

#[test]
fn transactions_keep_their_outcomes_if_any_object_is_lost() {
    let (original, old) = uploaded(compacted_topic().segment_bytes(1 << 20), 0);
    let mut producer = old.transactional_producer("id").open().unwrap();
    for number in 0..4 {
        // Each record fills an object, so its marker is in the next one.
        let value = format!("{number:01100}");
        let transaction = producer.begin().unwrap();
        transaction.send(TOPIC, Record::new(&value).key(&value)).unwrap().wait().unwrap();
        if number % 2 == 0 { transaction.commit().unwrap() } else { transaction.abort().unwrap() }
    }
    original.run(&old, 5);
    for object in listed(&original, TOPIC).objects {
        let fixture = copy_bucket(&original);
        fixture.store.delete(&[object.key]).unwrap();
        let (log, _) = read_only_builder(&fixture, "/new").restore_from_store_partially(Rehearsal).unwrap();
        append(&log, 10..11);
        let mut expected = vec![0, 2, 10];
        expected.retain(|number| !object.offsets.contains(&Offset(number * 2)));
        assert_eq!(read_all(&log), expected, "without {:?}", object.offsets);
    }
}

#[test]
fn commit_is_kept_if_its_gap_is_too_short_for_all_open_transactions() {
    let (fixture, old) = uploaded(compacted_topic().segment_bytes(1 << 20), 0);
    let mut producers = ["a", "b", "c"].map(|id| old.transactional_producer(id).open().unwrap());
    // Each record fills an object.
    let values = [0, 1, 2, 3, 4].map(|number| format!("{number:01100}"));
    let record = |number: usize| Record::new(&values[number]).key(&values[number]);
    let [first, second, third] = &mut producers;
    let (first, second, committed) = (first.begin().unwrap(), second.begin().unwrap(), third.begin().unwrap());
    first.send(TOPIC, record(0)).unwrap().wait().unwrap();
    second.send(TOPIC, record(1)).unwrap().wait().unwrap();
    committed.send(TOPIC, record(2)).unwrap().wait().unwrap();
    committed.commit().unwrap();
    let aborted = third.begin().unwrap();
    for number in [3, 4] {
        aborted.send(TOPIC, record(number)).unwrap().wait().unwrap();
    }
    aborted.abort().unwrap();
    first.commit().unwrap();
    second.commit().unwrap();
    fixture.run(&old, 5);

    let lost = listed(&fixture, TOPIC).objects.into_iter().find(|object| object.offsets.contains(&Offset(3)));
    fixture.store.delete(&[lost.unwrap().key]).unwrap();
    let (log, _) = read_only_builder(&fixture, "/new").restore_from_store_partially(Rehearsal).unwrap();
    assert_eq!(read_all(&log), [0, 1, 2]);
}

#[test]
fn takeover_without_a_manifest_reuses_no_uploaded_offset() {
    for (config, topic) in [(tiered_topic(), TOPIC), (compacted_topic(), TOPIC), (tiered_topic(), "__consumer_offsets")]
    {
        let fixture = copy_bucket(&bucket_with_groups(config));
        fixture.store.delete(&[listed(&fixture, topic).key]).unwrap();
        let (log, _) = fixture.builder("/new").restore_from_store_partially(TakeOver).unwrap();
        assert_eq!(log.partition((TOPIC, 0)).unwrap().log_end_offset(), Offset(40));
        append(&log, 40..42);
        fixture.run(&log, 5);
        assert_eq!(log.describe_group("group").is_ok(), topic == TOPIC);
        assert!(log.attach_store(AttachMode::Write).unwrap().lost_offsets.is_empty());
        fixture.run(&log, 35);
        let (copy, _) = read_only_builder(&fixture, "/copy").restore_from_store(Rehearsal).unwrap();
        for log in [log, copy] {
            assert!(read_all(&log).ends_with(&numbers(32..42)), "{topic}: {:?}", log.background_errors());
            assert_eq!(committed(&log), Some(5), "{topic}");
        }
    }
}

#[test]
fn attached_log_that_has_lost_its_leader_epochs_stays_restorable() {
    let (fixture, first) = uploaded(compacted_topic(), 3);
    first.close().unwrap();
    // A takeover raises the epoch of the next records.
    let (second, _) = fixture.builder("/second").restore_from_store(TakeOver).unwrap();
    append(&second, 3..6);
    fixture.run(&second, 5);
    second.close().unwrap();
    fixture.store.delete(&[manifest_key(&fixture)]).unwrap();
    let (third, _) = fixture.builder("/third").restore_from_store_partially(TakeOver).unwrap();
    third.close().unwrap();
    for path in files_in(&fixture.storage, "/third/events-0") {
        fixture.storage.remove(&path).unwrap();
    }
    fixture.storage.remove_directory(Path::new("/third/events-0")).unwrap();
    Verifier::new("/third").storage(fixture.storage.shared()).repair(RepairMode::Write).unwrap();

    let log = fixture.builder("/third").open().unwrap();
    fixture.run(&log, 5);
    log.attach_store(AttachMode::Write).unwrap();
    append(&log, 6..8);
    fixture.run(&log, 35);
    let (copy, _) = read_only_builder(&fixture, "/copy").restore_from_store(Rehearsal).unwrap();
    assert_eq!(read_all(&copy), numbers(0..8));
    assert_eq!(read_all(&log), numbers(0..8));
}

#[test]
fn manifest_from_before_a_takeover_does_not_replace_newer_records() {
    // The old manifest lists all of its records, only those after the new ones, or none. If the new records are
    // deleted, no batch contradicts it.
    for (start, deleted) in [(0, 0), (4, 0), (6, 0), (0, 3), (4, 3), (6, 3)] {
        let fixture = Fixture::new();
        let old = fixture.open(tiered_topic().local_retention_bytes(None));
        append(&old, 0..6);
        old.delete_records((TOPIC, 0), Offset(start)).unwrap();
        fixture.run(&old, 5);
        old.close().unwrap();
        let key = manifest_key(&fixture);
        let outdated = fixture.store.get(&key, None).unwrap().unwrap().bytes;
        let mut lost = fixture.store.keys();
        lost.retain(|other| other.starts_with(key.trim_end_matches("manifest")));
        fixture.store.delete(&lost).unwrap();

        let (log, _) = fixture.builder("/new").restore_from_store_partially(TakeOver).unwrap();
        for number in 10..13 {
            append(&log, number..number + 1);
            fixture.run(&log, 5);
        }
        log.delete_records((TOPIC, 0), Offset(deleted)).unwrap();
        fixture.run(&log, 35);
        log.close().unwrap();
        fixture.store.put(&key, &[outdated], &PutCondition::Always).unwrap();
        let log = fixture.builder("/new").open().unwrap();
        fixture.run(&log, 5);
        assert_eq!(log.partition((TOPIC, 0)).unwrap().log_end_offset(), Offset(3), "start {start}, {deleted} deleted");
        assert_eq!(problem(log.attach_store(AttachMode::Write)), TierProblem::Diverged);

        fixture.store.delete(&[key]).unwrap();
        log.attach_store(AttachMode::Write).unwrap();
        fixture.run(&log, 35);
        append(&log, 13..14);
        assert_eq!(read_all(&log), [10, 11, 12, 13][usize::try_from(deleted).unwrap()..], "start {start}");
    }
}

#[test]
fn faulty_download_is_not_taken_for_damage() {
    let original = bucket_with_both_policies();
    let is_first = AtomicBool::new(true);
    original.store.intercept(move |request| {
        let is_short = request.key.contains(".data") && is_first.swap(false, Ordering::Relaxed);
        is_short.then_some(StoreFault::ShortRead)
    });
    let (log, report) = original.builder("/new").restore_from_store_partially(TakeOver).unwrap();
    assert_eq!(report.unreadable_objects, []);
    assert_complete(&original, &log);
}

#[test]
fn topic_name_from_the_bucket_is_not_used_as_a_path() {
    let (fixture, _old) = uploaded(tiered_topic(), 1);
    let mut catalog = contents(&fixture.store).remove("metadata").unwrap();
    let name = catalog.windows(TOPIC.len()).position(|bytes| bytes == TOPIC.as_bytes()).unwrap();
    catalog[name..name + 3].copy_from_slice(b"../");
    // The frame starts with a magic number, and a checksum of the rest.
    let checksum = crc32fast::hash(&catalog[8..]);
    catalog[4..8].copy_from_slice(&checksum.to_be_bytes());
    fixture.store.put("metadata", &[catalog.into()], &PutCondition::Always).unwrap();
    for mode in [TakeOver, Rehearsal, ReadReplica] {
        let error = read_only_builder(&fixture, "/new").restore_from_store(mode).unwrap_err().to_string();
        assert!(error.contains("topic \"../nts\" is invalid"), "{error}");
    }
}

/// Returns a bucket with eight records in the compacted [`TOPIC`], and one in another topic.
fn bucket_with_both_policies() -> Fixture {
    let (fixture, old) = uploaded(compacted_topic(), 8);
    old.create_topic("history", tiered_topic()).unwrap();
    old.producer().open().unwrap().send("history", Record::new("old")).unwrap().wait().unwrap();
    fixture.run(&old, 5);
    fixture
}

fn assert_complete(fixture: &Fixture, log: &Log) {
    assert!(log.recovery_problems().is_empty());
    assert_eq!(log.partition(("history", 0)).unwrap().first().unwrap().unwrap().value_str(), Some("old"));
    append(log, 8..9);
    fixture.run(log, 3);
    assert_eq!(read_all(log), numbers(0..9));
    assert_eq!(log.partition((TOPIC, 0)).unwrap().tiered_offset(), Some(Offset(9)));
}

#[test]
fn restore_can_be_repeated_after_a_crash_or_disk_error_at_any_step() {
    let original = bucket_with_both_policies();
    let counted = copy_bucket(&original);
    let _log = take_over(&counted, "/new");
    for step in sample(0..counted.storage.operation_count()) {
        for fault in [None, Some(Fault::Io), Some(Fault::NoSpace)] {
            let mut fixture = copy_bucket(&original);
            match fault {
                Some(fault) => fixture.storage.fail_at(step, fault),
                None => fixture.storage.crash_at(step),
            }
            let _outcome = fixture.builder("/new").restore_from_store(TakeOver);
            fixture.storage = Arc::new(fixture.storage.crash(step));
            println!("{fault:?} at step {step}");
            let log = match fixture.builder("/new").restore_from_store(TakeOver) {
                Ok((log, _)) => log,
                finished => {
                    assert_eq!(directory_problem(finished), LogDirProblem::InvalidRestoreTarget);
                    fixture.builder("/new").open().unwrap()
                }
            };
            assert_complete(&fixture, &log);
        }
    }
}

/// Injects `fault` into the request with this `number`, counting only those for which `is_counted` holds.
fn fail_request(fixture: &Fixture, number: u64, fault: StoreFault, is_counted: fn(StoreMethod) -> bool) {
    let count = AtomicU64::new(0);
    fixture.store.intercept(move |request| {
        if !is_counted(request.method) {
            return None;
        }
        if count.fetch_add(1, Ordering::Relaxed) == number { Some(fault) } else { None }
    });
}

#[test]
fn restore_can_be_repeated_after_a_store_error_at_any_step() {
    let original = bucket_with_both_policies();
    for step in 0.. {
        let fixture = copy_bucket(&original);
        fail_request(&fixture, step, StoreFault::Fail(ErrorKind::PermissionDenied), |_| true);
        let result = fixture.builder("/new").restore_from_store(TakeOver);
        if result.is_ok() {
            assert!(step > 20);
            break;
        }
        assert_eq!(problem(result), TierProblem::AccessDenied);
        if fixture.storage.list(Path::new("/new")).is_ok() {
            assert_eq!(directory_problem(fixture.builder("/new").open()), LogDirProblem::UnfinishedRestore);
        }
        assert_complete(&fixture, &take_over(&fixture, "/new").0);
    }
}

#[test]
fn takeover_tolerates_lost_replies_and_late_writes() {
    let original = bucket_with_both_policies();
    // A takeover writes the probe five times, and then the catalog and the two manifests.
    for step in sample(0..8) {
        for fault in [StoreFault::LoseReply, StoreFault::Delay] {
            let fixture = copy_bucket(&original);
            fail_request(&fixture, step, fault, |method| method == StoreMethod::Put);
            let (log, report) = fixture.builder("/new").restore_from_store(TakeOver).unwrap();
            assert_eq!(report.owner_epoch, 1);
            if fault == StoreFault::Delay {
                fixture.store.complete_delayed(0);
            }
            assert_complete(&fixture, &log);
        }
    }
}

#[test]
fn example_restores_every_flight() {
    if child::enter().is_some() {
        let failed = example::main() != ExitCode::SUCCESS;
        std::process::exit(i32::from(failed));
    }
    // The example reads the first argument of the process. To the test harness, it is a filter that matches no test.
    let flights = crate::support::repository().join("examples/data/flights.jsonl");
    let mut command = child::command(flights.to_str().unwrap(), "");
    let output = child::spawn(command.arg(child::current_test())).wait_with_output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && stdout.contains("its lag is 0\n"), "{stdout}");
    let (_, rest) = stdout.split_once("\npublished 6099, local ").expect(&stdout);
    let local = rest.strip_suffix(", replayed 6099, restored 6099\n").expect(&stdout);
    assert!(local.parse::<u64>().unwrap() < 2000, "{stdout}");
}

#[test]
fn refused_restore_changes_nothing_on_the_disk() {
    let original = bucket_with_groups(compacted_topic());
    let mut keys = vec!["metadata".to_owned(), manifest_key(&original)];
    keys.extend(listed(&original, TOPIC).objects.into_iter().map(|object| object.key));
    let mut sources = vec![Fixture::new(), copy_bucket(&original), copy_bucket(&original)];
    sources[1].store.intercept(|_| Some(StoreFault::IgnoreCondition));
    let denied = StoreFault::Fail(ErrorKind::PermissionDenied);
    sources[2].store.intercept(move |request| (request.method == StoreMethod::Put).then_some(denied));
    for key in &keys {
        let fixture = copy_bucket(&original);
        fixture.store.put(key, &["damaged".into()], &PutCondition::Always).unwrap();
        sources.push(fixture);
    }
    for fixture in sources {
        fixture.storage.create_directory(Path::new("/empty")).unwrap();
        fixture.storage.create_directory(Path::new("/mount")).unwrap();
        fixture.storage.create_directory(Path::new("/mount/lost+found")).unwrap();
        let before = snapshot_storage(&fixture.storage);
        for directory in ["/missing", "/empty", "/mount"] {
            let error = fixture.builder(directory).restore_from_store(TakeOver).unwrap_err();
            assert_eq!(snapshot_storage(&fixture.storage), before, "after: {error}");
        }
        assert!(fixture.storage.list(Path::new("/missing")).is_err());
    }
}

#[test]
fn refused_restore_keeps_the_files_that_others_have_added() {
    let fixture = copy_bucket(&bucket_with_groups(compacted_topic()));
    let storage = Arc::clone(&fixture.storage);
    fixture.store.intercept(move |request| {
        if request.method == StoreMethod::Put {
            let _exists = storage.create(Path::new("/new/notes.txt"), 0);
        }
        Some(StoreFault::IgnoreCondition)
    });
    assert_eq!(problem(fixture.builder("/new").restore_from_store(TakeOver)), TierProblem::Unsupported);
    assert_eq!(fixture.storage.paths(), [Path::new("/new/notes.txt")]);
}

#[test]
fn refused_restore_keeps_the_mark_of_an_unfinished_one() {
    let fixture = copy_bucket(&bucket_with_groups(compacted_topic()));
    fixture.storage.fail_when(|operation| operation.path.starts_with("/new/events-0").then_some(Fault::NoSpace));
    fixture.builder("/new").restore_from_store(TakeOver).unwrap_err();
    fixture.storage.clear_faults();
    fixture.store.delete(&[listed(&fixture, TOPIC).objects[0].key.clone()]).unwrap();
    assert_eq!(problem(fixture.builder("/new").restore_from_store(TakeOver)), TierProblem::Missing);
    assert_eq!(directory_problem(fixture.builder("/new").open()), LogDirProblem::UnfinishedRestore);
}

#[test]
fn restored_service_starts_with_the_retention_that_an_operator_had_chosen() {
    let requested = tiered_topic().set("retention.ms", "604800000").unwrap();
    let (fixture, log) = uploaded(requested.clone(), 10);
    log.set_topic_config(TOPIC, TopicConfig::new().set("retention.ms", "86400000").unwrap()).unwrap();
    fixture.run(&log, 5);
    log.close().unwrap();

    let (restored, _) = fixture.builder("/restored").restore_from_store(TakeOver).unwrap();
    let differences = restored.ensure_topic(TOPIC, requested).unwrap().differences;
    assert_eq!(differences[0].existing.as_deref(), Some("86400000"), "{differences:?}");
}
