//! Topic settings, tier ids, the catalog and the removal of deleted tiers.

use std::fmt;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use taffrail::admin::OffsetResetTarget;
use taffrail::clock::Clock;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::{CleanupPolicy, ClusterConfig};
use taffrail::error::TierProblem;
use taffrail::testkit::bucket::list_bucket;
use taffrail::tiering::{
    MemoryObjectStore, Object, ObjectStore, PutCondition, PutOutcome, RestoreMode, StoreFault, StoreMethod,
};
use taffrail::types::NodeId;
use taffrail::{Error, Log, Offset, Result, Timestamp, TopicConfig};

use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};
use crate::support::cluster::TestCluster;

const HOUR: Duration = Duration::from_secs(3600);
const OFFSETS: &str = "__consumer_offsets";
const EMPTY_BUCKET: [&str; 2] = ["metadata", "probe"];

fn with_settings(config: TopicConfig, text: &str) -> Result<TopicConfig> {
    config.set_all(text.split_whitespace().map(|pair| pair.split_once('=').unwrap()))
}

fn disabled_topic() -> TopicConfig {
    with_settings(tiered_topic(), "remote.storage.enable=false remote.log.delete.on.disable=true").unwrap()
}

#[track_caller]
fn rejected_setting(result: Result<()>) -> &'static str {
    match result {
        Err(Error::InvalidConfig { setting, .. }) => setting,
        other => panic!("unexpected result: {other:?}"),
    }
}

#[track_caller]
fn problem(error: &Error) -> TierProblem {
    match error {
        Error::Tier { problem, .. } => *problem,
        other => panic!("unexpected error: {other}"),
    }
}

fn background_problems(log: &Log) -> Vec<TierProblem> {
    let mut problems: Vec<_> = log.background_errors().iter().map(problem).collect();
    problems.dedup();
    problems
}

/// Returns a log that has uploaded 60 records, and has removed most of them from its disk.
fn uploaded_log(fixture: &Fixture) -> Log {
    let log = fixture.open(tiered_topic());
    append(&log, 0..60);
    fixture.run(&log, 10);
    assert!(log.partition((TOPIC, 0)).unwrap().local_log_start_offset() > Offset(0));
    log
}

/// Returns a fixture with a copy of the disk, and the same bucket.
fn copy_disk(fixture: &Fixture) -> Fixture {
    let storage = Arc::new(fixture.storage.snapshot());
    Fixture { storage, store: Arc::new(fixture.store.connect()), clock: Arc::clone(&fixture.clock) }
}

fn run_hours(fixture: &Fixture, log: &Log, hours: u32) {
    for _ in 0..hours {
        fixture.clock.advance(HOUR);
        fixture.run(log, 1);
    }
}

fn put(store: &MemoryObjectStore, key: &str, bytes: Bytes) {
    store.connect().put(key, &[bytes], &PutCondition::Always).unwrap();
}

fn catalog_bytes(store: &MemoryObjectStore) -> Bytes {
    store.connect().get("metadata", None).unwrap().unwrap().bytes
}

fn record_requests(store: &MemoryObjectStore) -> Arc<Mutex<Vec<String>>> {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&requests);
    store.intercept(move |request| {
        recorded.lock().push(format!("{:?} {}", request.method, request.key));
        None
    });
    requests
}

fn count(requests: &Mutex<Vec<String>>, request: &str) -> usize {
    requests.lock().iter().filter(|other| *other == request).count()
}

fn fail_catalog_writes(store: &MemoryObjectStore, fault: StoreFault) {
    store.intercept(
        move |request| {
            if request.method == StoreMethod::Put && request.key == "metadata" { Some(fault) } else { None }
        },
    );
}

/// Checks that `log` reports the problem with the catalog, and leaves the bucket alone.
#[track_caller]
fn assert_refuses_bucket(fixture: &Fixture, log: &Log, expected: TierProblem) {
    let changes = fixture.store.change_count();
    append(log, 60..70);
    fixture.run(log, 20);
    assert_eq!(background_problems(log), [expected]);
    let error = log.upload(HOUR).unwrap_err();
    assert_eq!(problem(&error), expected);
    assert!(error.to_string().starts_with("memory://bucket/metadata: "), "{error}");
    assert_eq!(fixture.store.change_count(), changes);
}

#[test]
fn settings_read_back_exactly() {
    for text in [
        "remote.storage.enable=true local.retention.ms=0 local.retention.bytes=5 remote.upload.interval.ms=7",
        "remote.storage.enable=true local.retention.ms=-1 local.retention.bytes=-1",
        "remote.storage.enable=true local.retention.ms=-1 remote.log.copy.disable=true",
        "local.retention.ms=9223372036854775807 remote.log.delete.on.disable=true",
    ] {
        let config = with_settings(TopicConfig::new(), text).unwrap();
        config.validate().unwrap();
        let settings: Vec<_> = config.settings().iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(settings.join(" "), text);
    }
}

#[test]
fn invalid_settings_are_named() {
    for (text, setting) in [
        ("local.retention.ms=-3", "local.retention.ms"),
        ("retention.ms=604800000 local.retention.ms=-1", "local.retention.ms"),
        ("retention.ms=604800000 local.retention.ms=604800001", "local.retention.ms"),
        ("retention.bytes=9 local.retention.bytes=10", "local.retention.bytes"),
        ("remote.log.copy.disable=true local.retention.bytes=10", "local.retention.bytes"),
        ("remote.log.copy.disable=true cleanup.policy=compact", "remote.log.copy.disable"),
        ("remote.upload.interval.ms=-1", "remote.upload.interval.ms"),
    ] {
        let config = with_settings(TopicConfig::new().remote_storage(true), text);
        assert_eq!(rejected_setting(config.and_then(|config| config.validate())), setting, "{text}");
    }
    let fraction = Duration::from_micros(1);
    assert_eq!(rejected_setting(tiered_topic().upload_interval(fraction).validate()), "upload_interval");
    assert_eq!(rejected_setting(tiered_topic().local_retention_age(Some(fraction)).validate()), "local_retention_age");
    let huge = tiered_topic().local_retention_bytes(Some(1 << 63));
    assert_eq!(rejected_setting(huge.validate()), "local_retention_bytes");
}

#[test]
fn changes_that_would_lose_uploaded_records_are_rejected() {
    let log = Fixture::new().open(tiered_topic());
    let unconfirmed = tiered_topic().remote_storage(false);
    assert_eq!(rejected_setting(log.set_topic_config(TOPIC, unconfirmed)), "remote.storage.enable");
    let compacted = tiered_topic().cleanup_policy(CleanupPolicy::Compact);
    assert_eq!(rejected_setting(log.set_topic_config(TOPIC, compacted)), "cleanup.policy");
    assert_eq!(log.describe_topic(TOPIC).unwrap().config, tiered_topic().to_description());
}

#[test]
fn remote_storage_needs_a_store() {
    let fixture = Fixture::new();
    let open = || Log::builder("/log").storage(fixture.storage.shared()).background_threads(false).open();
    let log = open().unwrap();
    log.create_topic("local", TopicConfig::new()).unwrap();
    assert_eq!(problem(&log.create_topic(TOPIC, tiered_topic()).unwrap_err()), TierProblem::NoStore);
    assert_eq!(problem(&log.set_topic_config("local", tiered_topic()).unwrap_err()), TierProblem::NoStore);
    log.close().unwrap();

    fixture.open(tiered_topic()).close().unwrap();
    assert_eq!(problem(&open().unwrap_err()), TierProblem::NoStore);
}

#[test]
fn tiered_partition_is_not_imported() {
    let fixture = Fixture::new();
    uploaded_log(&fixture).close().unwrap();
    let other = Fixture::new();
    other.builder("/log").open().unwrap().close().unwrap();
    crate::support::trees::copy_over(&fixture.storage, &other.storage, "/log/events-0");
    assert_eq!(problem(&other.builder("/log").open().unwrap_err()), TierProblem::Diverged);
}

#[test]
fn only_changes_to_a_tiered_log_cause_requests() {
    let fixture = Fixture::new();
    let requests = record_requests(&fixture.store);
    let log = fixture.open(TopicConfig::new());
    log.upload(HOUR).unwrap();
    run_hours(&fixture, &log, 2);
    assert_eq!(requests.lock().len(), 0);

    log.set_topic_config(TOPIC, tiered_topic()).unwrap();
    fixture.run(&log, 10);
    requests.lock().clear();
    run_hours(&fixture, &log, 2);
    assert_eq!(requests.lock().len(), 0);
    log.create_topic("local", TopicConfig::new()).unwrap();
    fixture.run(&log, 10);
    assert_eq!(*requests.lock(), ["Get metadata", "Put metadata"]);
}

#[test]
fn leader_reads_the_catalog_between_its_claim_and_its_first_upload() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic());
    let requests = record_requests(&fixture.store);
    append(&log, 0..10);
    log.upload(Duration::from_secs(30)).unwrap();
    let requests = requests.lock().clone();
    let first_put = |name| requests.iter().position(|line| line.starts_with("Put") && line.ends_with(name)).unwrap();
    let between = &requests[first_put("manifest")..first_put(".data")];
    assert!(between.iter().any(|line| line == "Get metadata"), "{requests:?}");
}

#[test]
fn partitions_share_one_read_and_one_probe() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic().partitions(200));
    fixture.run(&log, 1);
    log.close().unwrap();

    let requests = record_requests(&fixture.store);
    let log = fixture.builder("/log").open().unwrap();
    fixture.run(&log, 2);
    // The controller reads the catalog to update it and to sweep, and the partitions before and after that update.
    // Their claims are followed by one read, and by another for those that end while it runs.
    assert_eq!(count(&requests, "Get metadata"), 6);
    assert_eq!(count(&requests, "Put metadata"), 0);
    assert_eq!(count(&requests, "Get probe"), 1);
}

#[test]
fn catalog_follows_the_topics_while_the_clock_stands_still() {
    for has_threads in [false, true] {
        let fixture = Fixture::new();
        let log = fixture.builder("/log").background_threads(has_threads).open().unwrap();
        log.create_topic(TOPIC, tiered_topic()).unwrap();
        log.upload(HOUR).unwrap();
        let local = TopicConfig::new().segment_bytes(4096);
        log.create_topic("local", local.clone()).unwrap();
        log.increase_partitions_to(TOPIC, 2).unwrap();
        log.upload(HOUR).unwrap();

        let (copy, _) = fixture.builder("/copy").restore_from_store(RestoreMode::Rehearsal).unwrap();
        assert_eq!(copy.describe_topic(TOPIC).unwrap().config, tiered_topic().partitions(2).to_description());
        assert_eq!(copy.describe_topic("local").unwrap().config, local.to_description());
    }
}

#[test]
fn offsets_are_tiered_as_long_and_as_often_as_any_topic() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic().upload_interval(HOUR));
    let uploaded_commits = || -> u64 {
        let partitions = fixture.listing().partitions.into_iter();
        partitions.filter(|listed| listed.name.topic == OFFSETS).map(|listed| listed.offsets.end.0).sum()
    };
    log.reset_group_offsets("first", TOPIC, OffsetResetTarget::Earliest).unwrap();
    log.upload(HOUR).unwrap();
    log.reset_group_offsets("second", TOPIC, OffsetResetTarget::Earliest).unwrap();
    fixture.run(&log, 5);
    assert_eq!(uploaded_commits(), 1);
    log.create_topic("frequent", tiered_topic()).unwrap();
    fixture.run(&log, 5);
    assert_eq!(uploaded_commits(), 2);

    let internal = log.describe_topic(OFFSETS).unwrap().config.remote_storage(true);
    assert_eq!(rejected_setting(log.set_topic_config(OFFSETS, internal)), "remote.storage.enable");
    log.delete_topic("frequent").unwrap();
    fixture.run(&log, 1);
    assert_eq!(uploaded_commits(), 2);
    log.set_topic_config(TOPIC, disabled_topic()).unwrap();
    fixture.run(&log, 1);
    assert_eq!(fixture.store.keys(), EMPTY_BUCKET);
}

#[test]
fn enabling_again_starts_a_new_tier() {
    let fixture = Fixture::new();
    let log = uploaded_log(&fixture);
    let old_key = fixture.listing().partitions.remove(0).key;
    let local_start = log.partition((TOPIC, 0)).unwrap().local_log_start_offset();
    log.set_topic_config(TOPIC, disabled_topic()).unwrap();
    log.set_topic_config(TOPIC, tiered_topic()).unwrap();
    fixture.run(&log, 10);
    let listing = fixture.listing();
    assert_ne!(listing.partitions[0].key, old_key);
    assert_eq!(listing.partitions[0].offsets, local_start..Offset(60));
    assert_eq!(fixture.store.keys(), listing.keys);
}

#[test]
fn tiers_and_pending_deletions_survive_a_snapshot_and_a_crash() {
    let mut fixture = Fixture::new();
    let log = uploaded_log(&fixture);
    let keys = fixture.store.keys();
    log.create_topic("deleted", tiered_topic()).unwrap();
    fixture.run(&log, 2);
    assert_ne!(fixture.store.keys(), keys);
    log.delete_topic("deleted").unwrap();
    for step in 0..1000 {
        log.set_topic_config(TOPIC, tiered_topic().index_interval_bytes(step)).unwrap();
    }
    assert!(fixture.storage.contents("/log/__taffrail_metadata-0/snapshot.taffrail").is_some());
    fixture.storage = Arc::new(fixture.storage.crash(1));
    drop(log);

    let log = fixture.builder("/log").open().unwrap();
    fixture.run(&log, 2);
    assert_eq!(fixture.store.keys(), keys);
    assert_eq!(read_all(&log), (0..60).collect::<Vec<_>>());
}

#[test]
fn deleted_tier_is_swept_until_it_has_been_empty_for_a_day() {
    let fixture = Fixture::new();
    let log = uploaded_log(&fixture);
    let late_key = fixture.listing().partitions.remove(0).key;
    log.delete_topic(TOPIC).unwrap();
    fixture.run(&log, 1);
    assert_eq!(fixture.store.keys(), EMPTY_BUCKET);

    fixture.clock.set_wall(Timestamp(fixture.clock.wall().0 * 2));
    run_hours(&fixture, &log, 22);
    put(&fixture.store, &late_key, Bytes::new());
    run_hours(&fixture, &log, 13);
    assert_eq!(fixture.store.keys(), EMPTY_BUCKET);

    // A restart neither shortens the day nor begins it again.
    log.close().unwrap();
    let log = fixture.builder("/log").open().unwrap();
    run_hours(&fixture, &log, 11);
    assert_eq!(fixture.listing().deleted_tiers, 1);
    run_hours(&fixture, &log, 1);
    assert_eq!(fixture.listing().deleted_tiers, 0);
    let requests = record_requests(&fixture.store);
    run_hours(&fixture, &log, 2);
    assert_eq!(requests.lock().len(), 0);
}

#[test]
fn deleted_tier_leaves_the_catalog_although_the_log_restarts_every_hour() {
    let fixture = Fixture::new();
    let mut log = uploaded_log(&fixture);
    log.delete_topic(TOPIC).unwrap();
    for _ in 0..26 {
        fixture.run(&log, 1);
        fixture.clock.advance(HOUR * 9 / 10);
        fixture.run(&log, 1);
        log.close().unwrap();
        fixture.clock.advance(HOUR / 10);
        log = fixture.builder("/log").open().unwrap();
    }
    assert_eq!(fixture.listing().deleted_tiers, 0);
}

#[test]
fn failing_sweep_does_not_delay_a_new_topic() {
    let fixture = Fixture::new();
    let log = uploaded_log(&fixture);
    fixture.store.intercept(|request| match request.method {
        StoreMethod::Delete => Some(StoreFault::Fail(ErrorKind::PermissionDenied)),
        _ => None,
    });
    log.delete_topic(TOPIC).unwrap();
    fixture.run(&log, 1);
    log.create_topic(TOPIC, tiered_topic()).unwrap();
    append(&log, 0..3);
    log.upload(HOUR).unwrap();
    assert_eq!(fixture.listing().partitions[0].offsets, Offset(0)..Offset(3));
    assert_eq!(background_problems(&log), [TierProblem::AccessDenied]);
}

/// Keys that other programs have added to a tier. A client lists the folder `TIER/0/` of a web console as `TIER/0`.
fn add_foreign_keys(fixture: &Fixture) -> Vec<String> {
    let key = fixture.listing().partitions.remove(0).key;
    let (tier, _) = key.split_once('/').unwrap();
    let names = ["", "/0", "/0/notes.txt", "/0/old/manifest", "/00/manifest", "/1/folder"];
    let mut keys = names.map(|name| format!("{tier}{name}")).to_vec();
    // These fill more than a page before the log's own keys.
    keys.extend((1000..2100).map(|number| format!("{tier}/0/0.{number}")));
    for key in &keys {
        put(&fixture.store, key, Bytes::new());
    }
    keys
}

#[test]
fn deletion_of_a_topic_leaves_foreign_keys_alone() {
    let fixture = Fixture::new();
    let log = uploaded_log(&fixture);
    let mut expected = add_foreign_keys(&fixture);
    expected.extend(EMPTY_BUCKET.map(str::to_owned));
    expected.sort();
    log.delete_topic(TOPIC).unwrap();
    fixture.run(&log, 1);
    assert!(fixture.store.keys() == expected);
    assert_eq!(background_problems(&log), []);
}

#[test]
fn foreign_keys_do_not_pass_for_a_lost_manifest() {
    let fixture = Fixture::new();
    let log = uploaded_log(&fixture);
    add_foreign_keys(&fixture);
    log.close().unwrap();
    let log = fixture.builder("/log").open().unwrap();
    let _ = log.increase_partitions_to(TOPIC, 2).unwrap();
    fixture.run(&log, 5);
    assert_eq!(background_problems(&log), []);
    assert!(fixture.store.keys().iter().any(|key| key.ends_with("/1/manifest")));
}

/// Reports success for the deletion of one key, but keeps it.
#[derive(Debug)]
struct StubbornStore {
    inner: MemoryObjectStore,
    kept: String,
    attempts: AtomicUsize,
}

impl fmt::Display for StubbornStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl ObjectStore for StubbornStore {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        self.inner.get(key, range)
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        self.inner.put(key, parts, condition)
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        self.inner.list(prefix, after)
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        let mut keys = keys.to_vec();
        if keys.contains(&self.kept) {
            // The panic ends a loop that has no pause.
            assert!(self.attempts.fetch_add(1, Ordering::Relaxed) < 100, "the deletion is repeated too often");
            keys.retain(|key| *key != self.kept);
        }
        self.inner.delete(&keys)
    }
}

#[test]
fn deletion_without_effect_is_reported_and_delays_no_other_topic() {
    let fixture = Fixture::new();
    uploaded_log(&fixture).close().unwrap();
    let kept = fixture.listing().partitions.remove(0).key;
    let store = StubbornStore { inner: fixture.store.connect(), kept: kept.clone(), attempts: AtomicUsize::new(0) };
    let log = fixture.builder("/log").object_store(Arc::new(store)).open().unwrap();
    log.create_topic("later", tiered_topic()).unwrap();
    fixture.run(&log, 2);
    for topic in [TOPIC, "later"] {
        log.delete_topic(topic).unwrap();
        fixture.run(&log, 15);
    }
    assert_eq!(fixture.store.keys(), [kept.as_str(), "metadata", "probe"]);
    let errors = log.background_errors();
    assert!(errors.iter().any(|error| error.to_string().contains(&kept)), "{errors:?}");
}

#[test]
fn unknown_prefix_is_reported_but_neither_listed_nor_deleted() {
    let fixture = Fixture::new();
    for number in 0..500 {
        put(&fixture.store, &format!("videos/{number}"), Bytes::new());
    }
    let requests = record_requests(&fixture.store);
    let log = fixture.open(tiered_topic());
    fixture.run(&log, 2);
    assert_eq!(count(&requests, "List "), 2);
    let errors = log.background_errors();
    assert!(errors.len() == 1 && errors[0].to_string().starts_with("memory://bucket/videos/: "), "{errors:?}");
    run_hours(&fixture, &log, 25);
    assert_eq!(fixture.store.keys().len(), fixture.listing().keys.len() + 500);
}

#[test]
fn prefix_of_another_log_is_left_alone() {
    let fixture = Fixture::new();
    uploaded_log(&fixture).close().unwrap();
    let other = fixture.builder("/other").open().unwrap();
    other.create_topic(TOPIC, tiered_topic()).unwrap();
    assert_refuses_bucket(&fixture, &other, TierProblem::OtherLog);
}

#[test]
fn empty_bucket_is_the_wrong_one_after_first_use() {
    let mut fixture = Fixture::new();
    uploaded_log(&fixture).close().unwrap();
    fixture.store = Arc::default();
    assert_refuses_bucket(&fixture, &fixture.open(tiered_topic()), TierProblem::Missing);
}

#[test]
fn corrupt_catalog_stops_uploads_until_it_is_recovered() {
    let fixture = Fixture::new();
    uploaded_log(&fixture).close().unwrap();
    let original = catalog_bytes(&fixture.store);
    put(&fixture.store, "metadata", original.slice(..50));
    let log = fixture.open(tiered_topic());
    assert_refuses_bucket(&fixture, &log, TierProblem::Corrupt);
    put(&fixture.store, "metadata", original);
    fixture.run(&log, 10);
    assert_eq!(fixture.listing().partitions[0].offsets.end, Offset(70));
}

#[test]
fn fenced_log_deletes_nothing() {
    let fixture = Fixture::new();
    let log = uploaded_log(&fixture);
    let _successor = fixture.builder("/new").restore_from_store(RestoreMode::TakeOver).unwrap();
    log.set_topic_config(TOPIC, disabled_topic()).unwrap();
    assert_refuses_bucket(&fixture, &log, TierProblem::Fenced);
}

#[test]
fn old_copy_of_the_directory_never_takes_over() {
    // Each change comes with the numbers of changes after which the copy must still be refused.
    let cases: [(fn(&Log), _); 4] = [
        (|log| log.set_topic_config(TOPIC, tiered_topic().segment_bytes(4096)).unwrap(), [0, 1]),
        (|log| assert!(log.create_topic("later", tiered_topic()).is_ok()), [0, 5]),
        (|log| assert!(log.increase_partitions_to(TOPIC, 2).is_ok()), [0, 5]),
        (|log| log.delete_topic(TOPIC).unwrap(), [0, 5]),
    ];
    for (change, counts) in cases {
        let fixture = Fixture::new();
        fixture.open(tiered_topic()).upload(HOUR).unwrap();
        let old = copy_disk(&fixture);
        let log = fixture.open(tiered_topic());
        change(&log);
        fixture.run(&log, 2);
        for count in counts {
            let copy = copy_disk(&old);
            let stale = copy.open(tiered_topic());
            for step in 0..count {
                stale.set_topic_config(TOPIC, tiered_topic().index_interval_bytes(step)).unwrap();
            }
            assert_refuses_bucket(&copy, &stale, TierProblem::Diverged);
        }
    }
}

#[test]
fn unusable_store_gets_no_catalog_and_no_records() {
    for (fault, expected) in [
        (StoreFault::IgnoreCondition, TierProblem::Unsupported),
        (StoreFault::Fail(ErrorKind::PermissionDenied), TierProblem::AccessDenied),
        (StoreFault::Fail(ErrorKind::NotFound), TierProblem::Missing),
        (StoreFault::Delay, TierProblem::Unavailable),
    ] {
        let fixture = Fixture::new();
        fixture.store.intercept(move |_| Some(fault));
        let log = fixture.open(tiered_topic());
        append(&log, 0..60);
        fixture.run(&log, 20);
        assert_eq!(background_problems(&log), [expected]);
        assert!(fixture.store.keys().iter().all(|key| key == "probe"));
        assert_eq!(log.partition((TOPIC, 0)).unwrap().local_log_start_offset(), Offset(0));
    }
}

#[test]
fn upload_returns_the_error_of_the_catalog_write() {
    let fixture = Fixture::new();
    fail_catalog_writes(&fixture.store, StoreFault::Fail(ErrorKind::PermissionDenied));
    let log = fixture.open(tiered_topic());
    assert_eq!(problem(&log.upload(HOUR).unwrap_err()), TierProblem::AccessDenied);
}

#[test]
fn each_request_can_be_late_or_lose_its_reply() {
    for fault in [StoreFault::Delay, StoreFault::LoseReply] {
        for failing in 1..=24 {
            let fixture = Fixture::new();
            let requests = Mutex::new(0);
            fixture.store.intercept(move |_| {
                let mut requests = requests.lock();
                *requests += 1;
                if *requests == failing { Some(fault) } else { None }
            });
            let log = fixture.open(tiered_topic());
            fixture.run(&log, 2);
            log.delete_topic(TOPIC).unwrap();
            fixture.run(&log, 2);
            while fixture.store.delayed_count() > 0 {
                fixture.store.complete_delayed(0);
            }
            fixture.run(&log, 5);
            assert_eq!(fixture.store.keys(), EMPTY_BUCKET, "{fault:?} of request {failing}");
            assert_eq!(fixture.listing().deleted_tiers, 1);
        }
    }
}

#[test]
fn converted_log_keeps_its_bucket() {
    let fixture = Fixture::new();
    uploaded_log(&fixture).close().unwrap();
    let node = NodeId(1);
    let config = ClusterConfig::new("shop", [node]);
    fixture.builder("/log").convert_to_cluster(node, &config).unwrap();
    let log = fixture.builder("/log").cluster(node, config, InProcessNetwork::new().join(node)).open().unwrap();
    fixture.run(&log, 5);
    assert_eq!(read_all(&log), (0..60).collect::<Vec<_>>());
    log.delete_topic(TOPIC).unwrap();
    fixture.run(&log, 2);
    assert_eq!(fixture.store.keys(), EMPTY_BUCKET);
    assert_eq!(background_problems(&log), []);
}

/// Starts three voters with a connection each, and a client-only node 0 without a store.
#[cfg(feature = "raft")]
fn start_voters(store: &MemoryObjectStore) -> (TestCluster, Vec<Arc<MemoryObjectStore>>) {
    let connections: Vec<_> = (0..=3).map(|_| Arc::new(store.connect())).collect();
    let stores = connections.clone();
    let builder = TestCluster::builder(3).voters(1..=3).config(|config| config.metadata_snapshot_interval(4));
    let builder = builder.customize(move |id, builder| match id {
        0 => builder,
        _ => builder.object_store(Arc::clone(&stores[id as usize]) as _),
    });
    (builder.start(), connections)
}

#[cfg(feature = "raft")]
#[test]
fn next_controller_finishes_a_deletion_and_the_stale_one_does_no_harm() {
    let store = Arc::new(MemoryObjectStore::new());
    let listing = || list_bucket(Arc::clone(&store) as _).unwrap();
    let (cluster, connections) = start_voters(&store);
    cluster.create_topic("deleted", tiered_topic());
    cluster.run_until("the partition is claimed", || listing().partitions.len() == 1);
    let old = cluster.controller();
    fail_catalog_writes(&connections[old as usize], StoreFault::Delay);
    cluster.log(0).delete_topic("deleted").unwrap();
    cluster.run_until("a write is in flight", || store.delayed_count() > 0);
    cluster.pause(old);
    cluster.run_until("the tier is swept", || store.keys() == EMPTY_BUCKET);
    cluster.create_topic(TOPIC, tiered_topic());
    cluster.run_until("the partition is claimed", || listing().partitions.len() == 1);

    let catalog = catalog_bytes(&store);
    connections[old as usize].intercept(|_| None);
    cluster.isolate(old);
    cluster.resume(old);
    store.complete_delayed(0);
    cluster.run_for(Duration::from_secs(6));
    assert!(!background_problems(&cluster.log(old)).contains(&TierProblem::Diverged));
    cluster.heal();
    cluster.restart(old);
    cluster.run_until("the old controller is in sync", || cluster.isr(TOPIC, 0).len() == 3);
    assert_eq!(cluster.log(old).partition((TOPIC, 0)).unwrap().tiered_offset(), Some(Offset(0)));
    assert_eq!(catalog_bytes(&store), catalog);
    assert_eq!(store.keys(), listing().keys);
}

#[test]
fn node_without_a_store_refuses_tiered_replicas() {
    let store = Arc::new(MemoryObjectStore::new());
    let without_store = Arc::new(Mutex::new(0));
    let shared_store = Arc::clone(&store);
    let excluded = Arc::clone(&without_store);
    let builder = TestCluster::builder(3).customize(move |id, builder| {
        if id == *excluded.lock() { builder } else { builder.object_store(Arc::clone(&shared_store) as _) }
    });
    let cluster = builder.start();
    assert_eq!(problem(&cluster.log(1).create_topic(TOPIC, tiered_topic()).unwrap_err()), TierProblem::NoStore);

    *without_store.lock() = 3;
    cluster.restart(0);
    cluster.restart(3);
    cluster.create_topic(TOPIC, TopicConfig::new());
    cluster.run_until("all replicas are in sync", || cluster.isr(TOPIC, 0).len() == 3);
    cluster.log(0).set_topic_config(TOPIC, tiered_topic()).unwrap();
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(cluster.isr(TOPIC, 0), [1, 2]);
    assert_eq!(background_problems(&cluster.log(3)), [TierProblem::NoStore]);
    assert_eq!(list_bucket(Arc::clone(&store) as _).unwrap().partitions.len(), 1);

    *without_store.lock() = 2;
    let requests = record_requests(&store);
    cluster.restart(3);
    cluster.run_until("the node rejoins with a store", || cluster.isr(TOPIC, 0).len() == 3);
    assert_eq!(count(&requests, "Put metadata"), 0);
    assert_eq!(problem(&cluster.try_restart(2, cluster.config().clone()).unwrap_err()), TierProblem::NoStore);
}
