//! Work of many requests keeps its progress when some of them fail.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use taffrail::config::TieringConfig;
use taffrail::storage::Storage as _;
use taffrail::tiering::{AttachMode, MemoryObjectStore, RestoreMode, StoreFault, StoreMethod, StoreRequest};
use taffrail::tools::verify::Verifier;
use taffrail::{CleanupPolicy, Log, Offset, TopicConfig};

use crate::evidence::{SETTLE, TIMEOUT, contents, corrupt, delete, keeping_all, local_start, put};
use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};
use crate::support::cluster::TestCluster;

/// Each record has its own object.
const RECORDS: u64 = 200;
const FAILURE: StoreFault = StoreFault::Fail(ErrorKind::TimedOut);

fn small_objects() -> TieringConfig {
    TieringConfig::new().object_bytes(100)
}

fn open(fixture: &Fixture) -> Log {
    fixture.builder("/log").tiering(small_objects()).open().unwrap()
}

fn uploaded(config: TopicConfig) -> (Fixture, Log) {
    let fixture = Fixture::new();
    let log = open(&fixture);
    log.create_topic(TOPIC, config).unwrap();
    append(&log, 0..RECORDS);
    log.upload(10 * TIMEOUT).unwrap();
    assert_eq!(contents(&fixture.store, ".data").len() as u64, RECORDS);
    (fixture, log)
}

/// Returns a topic that a new leader compares with its copy. The lag keeps compaction from removing records.
fn compacted() -> TopicConfig {
    keeping_all().cleanup_policy(CleanupPolicy::Compact).min_compaction_lag(Duration::from_secs(3600))
}

/// Counts the successful reads of each data object.
struct Downloads(Arc<Mutex<BTreeMap<String, u32>>>);

impl Downloads {
    /// Fails the requests for which `should_fail` returns `true`.
    fn count(store: &MemoryObjectStore, should_fail: impl FnMut(&StoreRequest<'_>) -> bool + Send + 'static) -> Self {
        let counts = Arc::new(Mutex::new(BTreeMap::new()));
        let shared = Arc::clone(&counts);
        let should_fail = Mutex::new(should_fail);
        store.intercept(move |request| {
            if should_fail.lock()(request) {
                return Some(FAILURE);
            }
            if request.method == StoreMethod::Get && request.key.ends_with(".data") {
                *shared.lock().entry(request.key.to_owned()).or_default() += 1;
            }
            None
        });
        Self(counts)
    }

    /// Returns the reads of the object that starts at `offset`.
    fn of(&self, offset: u64) -> u32 {
        let name = format!("{offset:020}-");
        self.0.lock().iter().filter(|(key, _)| key.contains(&name)).map(|(_, count)| count).sum()
    }
}

fn fail_one_in_seven(store: &MemoryObjectStore) -> Downloads {
    let mut rng = fastrand::Rng::with_seed(1);
    Downloads::count(store, move |_| rng.u32(..7) == 0)
}

/// Fails the first 100 requests for the object at offset 150, which is more than any one request is repeated.
fn interrupt_at_150(store: &MemoryObjectStore) -> Downloads {
    let mut count = 0;
    Downloads::count(store, move |request| {
        let is_affected = request.key.contains("0150-");
        count += u32::from(is_affected);
        is_affected && count <= 100
    })
}

/// Empties the disk of a follower, whose leader has evicted only its first records. Returns once it has rejoined.
fn rejoin(inject: fn(&MemoryObjectStore) -> Downloads) -> Downloads {
    let store = MemoryObjectStore::new();
    let stores: Vec<_> = (0..=3).map(|_| Arc::new(store.connect())).collect();
    let connections = stores.clone();
    let cluster = TestCluster::builder(3)
        .customize(move |node, builder| {
            builder.object_store(connections[node as usize].clone()).tiering(small_objects())
        })
        .start();
    cluster.create_topic(TOPIC, tiered_topic().local_retention_bytes(Some((RECORDS - 20) * 171)));
    append(&cluster.log(0), 0..RECORDS);
    let leader = cluster.leader(TOPIC, 0);
    cluster.log(leader).upload(10 * TIMEOUT).unwrap();
    cluster.run_for(SETTLE);
    assert_eq!(local_start(&cluster.log(leader)), 11);

    let follower = cluster.followers(TOPIC, 0)[0];
    cluster.wipe(follower);
    cluster.run_until("the follower has left the ISR", || !cluster.isr(TOPIC, 0).contains(&follower));
    let downloads = inject(&stores[follower as usize]);
    cluster.restart(follower);
    cluster.run_until("the follower has rejoined", || cluster.isr(TOPIC, 0).contains(&follower));
    assert_eq!(local_start(&cluster.log(follower)), RECORDS);
    downloads
}

#[test]
fn emptied_replica_rejoins_although_some_requests_fail() {
    // The index, the batches and the producer snapshot.
    assert_eq!(rejoin(fail_one_in_seven).of(20), 3);
}

#[test]
fn restart_from_the_tier_continues_after_an_outage() {
    assert_eq!(rejoin(interrupt_at_150).of(20), 3);
}

#[test]
fn eviction_continues_within_a_large_segment() {
    for inject in [fail_one_in_seven, interrupt_at_150] {
        let (fixture, log) = uploaded(keeping_all().segment_bytes(1 << 20));
        let downloads = inject(&fixture.store);
        log.set_topic_config(TOPIC, tiered_topic().segment_bytes(1 << 20)).unwrap();
        fixture.run(&log, 60);
        assert_eq!(local_start(&log), RECORDS);
        assert_eq!(downloads.of(20), 3);
    }
}

#[test]
fn fault_is_dismissed_although_some_requests_fail() {
    let (fixture, log) = uploaded(keeping_all());
    let intact = contents(&fixture.store, "0006-");
    corrupt(&fixture.store, "0006-");
    log.set_topic_config(TOPIC, tiered_topic()).unwrap();
    fixture.run(&log, 5);
    assert_eq!(local_start(&log), 0);
    put(&fixture.store, intact);
    fail_one_in_seven(&fixture.store);
    fixture.run(&log, 30);
    assert_eq!(local_start(&log), RECORDS);
}

#[test]
fn compacted_copy_is_downloaded_once_for_a_claim() {
    let (fixture, log) = uploaded(compacted());
    log.close().unwrap();
    let mut rng = fastrand::Rng::with_seed(1);
    let mut claims = 0;
    let downloads = Downloads::count(&fixture.store, move |request| {
        let is_claim = request.method == StoreMethod::Put && request.key.ends_with("manifest");
        claims += u32::from(is_claim);
        (is_claim && claims <= 100) || rng.u32(..4) == 0
    });
    let log = open(&fixture);
    append(&log, RECORDS..RECORDS + 1);
    log.upload(100 * TIMEOUT).unwrap();
    // The index and the batches.
    assert_eq!(downloads.of(20), 2);
}

#[test]
fn lost_records_are_downloaded_although_some_requests_fail() {
    let (fixture, log) = uploaded(compacted());
    log.close().unwrap();
    fixture.storage.remove("/log/events-0/00000000000000000022.log".as_ref()).unwrap();
    let mut rng = fastrand::Rng::with_seed(1);
    Downloads::count(&fixture.store, move |_| rng.u32(..3) == 0);
    let log = open(&fixture);
    fixture.run(&log, 30);
    assert_eq!(read_all(&log), (0..RECORDS).collect::<Vec<_>>());
}

#[test]
fn attach_finishes_although_some_requests_fail() {
    for lost in ["manifest", "metadata", "0020-", ""] {
        let (fixture, log) = uploaded(keeping_all());
        delete(&fixture.store, lost);
        fail_one_in_seven(&fixture.store);
        assert_eq!(log.attach_store(AttachMode::Write).unwrap().lost_offsets, BTreeMap::new(), "{lost}");
        log.upload(100 * TIMEOUT).unwrap();
        assert_eq!(log.partition((TOPIC, 0)).unwrap().tiered_offset(), Some(Offset(RECORDS)));
    }
}

#[test]
fn topic_with_many_partitions_is_swept_although_some_requests_fail() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic().partitions(60));
    append(&log, 0..10);
    log.upload(TIMEOUT).unwrap();
    fixture.run(&log, 2);
    let data_key = contents(&fixture.store, ".data").remove(0).0;
    let (tier, _) = data_key.split_once('/').unwrap();
    fail_one_in_seven(&fixture.store);
    log.delete_topic(TOPIC).unwrap();
    fixture.run(&log, 30);
    assert_eq!(contents(&fixture.store, tier).len(), 0);
}

/// These calls sleep between their attempts, so only one object fails.
#[test]
fn tools_finish_although_some_requests_fail() {
    let fail_three_times = |fixture: &Fixture| {
        let mut count = 0;
        Downloads::count(&fixture.store, move |request| {
            let is_affected = request.key.contains("0150-");
            count += u32::from(is_affected);
            is_affected && count <= 3
        });
    };
    let (fixture, log) = uploaded(tiered_topic());
    fixture.run(&log, 5);
    assert_eq!(local_start(&log), RECORDS);
    fail_three_times(&fixture);
    log.backup("/backup").unwrap();
    fail_three_times(&fixture);
    let verifier = Verifier::new("/log").storage(fixture.storage.shared()).object_store(fixture.store.clone());
    assert_eq!(verifier.verify().unwrap().problems, []);

    let (fixture, _log) = uploaded(compacted());
    fail_three_times(&fixture);
    let (restored, _) = fixture.builder("/restored").restore_from_store(RestoreMode::Rehearsal).unwrap();
    assert_eq!(read_all(&restored), (0..RECORDS).collect::<Vec<_>>());
}
