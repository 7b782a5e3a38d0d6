//! Tests how many syncs an operation needs, and that those of different partitions overlap.

use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{Durability, JournalConfig};
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::{
    BatchBuilder, ClusterConfig, InProcessNetwork, Log, LogBuilder, NodeId, Offset, Partition, PartitionConfig, Record,
    Timestamp, TopicConfig,
};

use crate::support::cluster::TestCluster;
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::{WATCHDOG, wait_until};

const DURABILITIES: [Durability; 3] = [Durability::Auto, Durability::Sync, Durability::Os];
const FEW_PARTITIONS: u32 = 6;
const MANY_PARTITIONS: u32 = 48;
/// More than a log's permanent threads and the caller can run at once.
const OVERLAPPING_SYNCS: usize = 8;
const NEVER: Duration = Duration::from_secs(3600);

fn append(partition: &Partition) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("v")).unwrap();
    drop(partition.append(&mut batch).unwrap());
}

/// Appends to each partition of the topic `t`, without waiting for a sync.
fn append_everywhere(log: &Log, count: u32) -> Vec<Partition> {
    let partitions: Vec<_> = (0..count).map(|index| log.raw_partition("t", index).unwrap()).collect();
    partitions.iter().for_each(append);
    partitions
}

fn write_everywhere(log: &Log, count: u32) {
    let mut producer = log.producer().open().unwrap();
    for index in 0..count {
        let _ = producer.send("t", Record::new("v").partition(index)).unwrap();
    }
    producer.flush().unwrap();
}

/// Checks the recorded syncs of the directory called `name`, and of the files in it.
#[track_caller]
fn assert_syncs_at_most(limit: usize, storage: &MemoryStorage, name: &str, context: &str) {
    let mut syncs = storage.history();
    syncs.retain(|operation| matches!(operation.kind, OperationKind::Sync | OperationKind::SyncDirectory));
    let paths = syncs.iter().map(|operation| &operation.path);
    let paths: Vec<_> = paths.filter(|path| path.iter().any(|part| part == name)).collect();
    assert!(paths.len() <= limit, "{context}: {} syncs: {paths:?}", paths.len());
}

fn without_threads(storage: &MemoryStorage) -> LogBuilder {
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    Log::builder("/log").storage(storage.shared()).clock(clock).background_threads(false).disk_reserve_bytes(0)
}

#[test]
fn closing_a_lone_partition_takes_at_most_six_syncs() {
    for durability in DURABILITIES {
        let mut storage = MemoryStorage::new(1);
        for (appends, limit) in [(1, 6), (1, 5), (0, 3)] {
            let config = PartitionConfig::new().durability(durability);
            let partition = Partition::builder("/wal").config(config).storage(storage.shared()).open().unwrap();
            assert!(partition.recovery().clean_shutdown);
            for _ in 0..appends {
                append(&partition);
                partition.sync().unwrap();
            }
            storage.record_history();
            partition.close().unwrap();
            assert_syncs_at_most(limit, &storage, "wal", &format!("{durability:?}"));
            storage = storage.crash(1);
        }
    }
}

#[test]
fn closing_a_log_takes_three_syncs_for_each_written_partition() {
    for durability in DURABILITIES {
        let mut storage = MemoryStorage::new(1);
        let log = without_threads(&storage).open().unwrap();
        log.create_topic("t", TopicConfig::new().partitions(FEW_PARTITIONS).durability(durability)).unwrap();
        log.close().unwrap();
        // Each run lists how many partitions each write has. A write to one partition bypasses the journal.
        for writes in [&[FEW_PARTITIONS, FEW_PARTITIONS, 1][..], &[FEW_PARTITIONS; 3], &[1], &[]] {
            storage = storage.crash(1);
            let log = without_threads(&storage).open().unwrap();
            for &count in writes {
                write_everywhere(&log, count);
            }
            storage.record_history();
            log.close().unwrap();
            let limit = if writes.is_empty() { 0 } else { 3 };
            assert_syncs_at_most(limit, &storage, "t-0", &format!("{durability:?}, {writes:?}"));
        }
    }
}

#[test]
fn index_checkpoint_adds_no_sync_to_a_close() {
    for durability in DURABILITIES {
        let storage = MemoryStorage::new(1);
        let log = without_threads(&storage).open().unwrap();
        let config = TopicConfig::new().partitions(FEW_PARTITIONS).durability(durability).index_interval_bytes(1);
        log.create_topic("t", config).unwrap();
        for _ in 0..3 {
            write_everywhere(&log, FEW_PARTITIONS);
        }
        storage.record_history();
        log.close().unwrap();
        assert_syncs_at_most(3, &storage, "t-0", &format!("{durability:?}"));

        let paths = storage.crash(1).paths();
        let has_file = |part| paths.iter().any(|path| path.to_string_lossy().contains(part));
        assert!(has_file("t-0/indexed-3-") && has_file("t-0/00000000000000000003.snapshot"), "{paths:?}");
    }
}

#[test]
fn closing_a_node_takes_three_syncs_for_each_written_replica() {
    for durability in [Durability::Auto, Durability::Sync] {
        let cluster = TestCluster::new(3);
        cluster.create_topic("t", TopicConfig::new().partitions(FEW_PARTITIONS).durability(durability));
        write_everywhere(&cluster.log(1), FEW_PARTITIONS);
        let storage = cluster.storage(2);
        storage.record_history();
        cluster.stop(2);
        for index in 0..FEW_PARTITIONS {
            assert_syncs_at_most(3, &storage, &format!("t-{index}"), &format!("{durability:?}"));
        }
    }
}

#[test]
fn journal_acknowledges_nothing_for_a_partition_whose_stamp_is_not_durable() {
    let storage = MemoryStorage::new(1);
    let log = without_threads(&storage).open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(FEW_PARTITIONS)).unwrap();
    let partitions = append_everywhere(&log, FEW_PARTITIONS);
    storage.fail_when(|operation| operation.path.ends_with("t-1").then_some(Fault::Io));
    partitions[0].sync().unwrap();
    let synced: Vec<_> = partitions.iter().map(|partition| partition.synced_offset().0).collect();
    assert_eq!(synced, [1, 0, 1, 1, 1, 1]);
    partitions[1].sync().unwrap_err();
}

#[test]
fn partition_that_misses_a_commit_during_its_own_sync_joins_the_next() {
    let memory = MemoryStorage::new(1);
    let storage = HookedStorage::new(memory.shared());
    let log = without_threads(&memory).storage(storage.shared()).open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(FEW_PARTITIONS)).unwrap();
    let first = append_everywhere(&log, 1).remove(0);
    let other_thread = log.clone();
    storage.set_non_reentrant_hook(HookPoint::BeforeSync, move |_| {
        append_everywhere(&other_thread, FEW_PARTITIONS)[1].sync().unwrap();
    });
    first.sync().unwrap();
    storage.clear_hooks();

    append_everywhere(&log, FEW_PARTITIONS)[1].sync().unwrap();
    assert_eq!(first.synced_offset(), Offset(3));
}

/// Measures how many syncs of the topic `t` run at once. Each sync waits for others to join it, until enough have.
#[derive(Default)]
struct Overlap {
    counts: Mutex<Counts>,
    changed: Condvar,
}

#[derive(Default)]
struct Counts {
    running: usize,
    peak: usize,
}

impl Overlap {
    fn on_sync(&self, path: &Path) {
        if !path.iter().any(|part| part.to_string_lossy().starts_with("t-")) {
            return;
        }
        let mut counts = self.counts.lock().unwrap();
        counts.running += 1;
        counts.peak = counts.peak.max(counts.running);
        self.changed.notify_all();
        let is_too_low = |counts: &mut Counts| counts.peak < OVERLAPPING_SYNCS;
        let (mut counts, _) = self.changed.wait_timeout_while(counts, Duration::from_millis(100), is_too_low).unwrap();
        counts.running -= 1;
    }
}

#[track_caller]
fn assert_syncs_overlap(storage: &HookedStorage, point: HookPoint, work: impl FnOnce()) {
    let overlap = Arc::new(Overlap::default());
    let shared = Arc::clone(&overlap);
    storage.set_hook(point, move |path| {
        shared.on_sync(path);
        Ok(())
    });
    work();
    storage.clear_hooks();
    let peak = overlap.counts.lock().unwrap().peak;
    assert!(peak >= OVERLAPPING_SYNCS, "at most {peak} syncs ran at once");
}

fn with_threads(storage: &HookedStorage) -> LogBuilder {
    Log::builder("/log").storage(storage.shared()).disk_reserve_bytes(0)
}

/// Opens a log with background threads, and creates the topic `t`.
fn start(journal: JournalConfig, config: TopicConfig) -> (HookedStorage, Log) {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let log = with_threads(&storage).journal(journal).open().unwrap();
    log.create_topic("t", config.partitions(MANY_PARTITIONS)).unwrap();
    (storage, log)
}

fn no_journal() -> JournalConfig {
    JournalConfig::new().max_bytes(0)
}

#[test]
fn flush_does_not_wait_for_records_that_are_sent_during_its_syncs() {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let log = Log::builder("/log").storage(storage.shared()).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(2)).unwrap();
    let mut producer = log.producer().batch_size(1).open().unwrap();
    let earlier = producer.send("t", Record::new("earlier").partition(0)).unwrap();
    let other_handler = producer.clone();
    storage.set_non_reentrant_hook(HookPoint::AfterSync, move |path| {
        if path.starts_with("/log/t-0") {
            let _ = other_handler.send("t", Record::new("later").partition(1)).unwrap();
        }
    });
    producer.flush().unwrap();
    storage.clear_hooks();
    earlier.try_wait().unwrap().unwrap();
    let other = log.raw_partition("t", 1).unwrap();
    assert!(other.log_end_offset() > Offset::ZERO);
    assert_eq!(other.high_watermark(), Offset::ZERO);
}

#[test]
fn first_writes_to_new_partitions_overlap_their_syncs() {
    let (storage, log) = start(JournalConfig::new(), TopicConfig::new().flush_interval(NEVER));
    assert_syncs_overlap(&storage, HookPoint::BeforeDirectorySync, || write_everywhere(&log, MANY_PARTITIONS));
}

#[test]
fn first_writes_after_reopening_overlap_their_syncs() {
    let (storage, log) = start(JournalConfig::new(), TopicConfig::new().flush_interval(NEVER));
    write_everywhere(&log, MANY_PARTITIONS);
    log.close().unwrap();
    let log = with_threads(&storage).open().unwrap();
    assert_syncs_overlap(&storage, HookPoint::BeforeSync, || write_everywhere(&log, MANY_PARTITIONS));
}

#[test]
fn checkpoint_of_the_journal_overlaps_its_syncs() {
    // Each file holds about three writes to every partition.
    let (storage, log) = start(JournalConfig::new().max_bytes(40_000), TopicConfig::new().flush_interval(NEVER));
    assert_syncs_overlap(&storage, HookPoint::BeforeSync, || {
        for _ in 0..8 {
            append_everywhere(&log, MANY_PARTITIONS).iter().try_for_each(|partition| partition.sync()).unwrap();
        }
    });
}

#[test]
fn flushes_that_nobody_waits_for_overlap() {
    let (storage, log) = start(no_journal(), TopicConfig::new());
    assert_syncs_overlap(&storage, HookPoint::BeforeSync, || {
        for partition in append_everywhere(&log, MANY_PARTITIONS) {
            wait_until("the record is synced", || partition.synced_offset() == Offset(1));
        }
    });
}

#[test]
fn flushes_for_a_reader_overlap() {
    let (storage, log) = start(no_journal(), TopicConfig::new().flush_interval(NEVER));
    append_everywhere(&log, MANY_PARTITIONS);
    assert_syncs_overlap(&storage, HookPoint::BeforeSync, || {
        let mut reader = log.reader().topics(["t"]).open().unwrap();
        let mut received = 0;
        while received < MANY_PARTITIONS as usize {
            received += reader.poll(WATCHDOG).unwrap().len();
        }
    });
}

#[test]
fn first_transactional_writes_overlap_their_syncs() {
    let (storage, log) = start(JournalConfig::new(), TopicConfig::new().flush_interval(NEVER));
    write_everywhere(&log, MANY_PARTITIONS);
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    for index in 0..MANY_PARTITIONS {
        transaction.send("t", Record::new("v").partition(index)).unwrap();
    }
    assert_syncs_overlap(&storage, HookPoint::BeforeDirectorySync, || transaction.commit().unwrap());
}

#[test]
fn syncs_of_transaction_markers_overlap() {
    let (storage, log) = start(no_journal(), TopicConfig::new().flush_interval(NEVER));
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    for index in 0..MANY_PARTITIONS {
        transaction.send("t", Record::new("v").partition(index)).unwrap().wait().unwrap();
    }
    transaction.commit().unwrap();
    // The next transaction waits for the markers.
    assert_syncs_overlap(&storage, HookPoint::BeforeSync, || {
        let next = producer.begin().unwrap();
        next.send("t", Record::new("v")).unwrap();
        next.commit().unwrap();
    });
}

#[test]
fn creating_and_closing_a_dozen_partitions_overlaps_their_syncs() {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let log = with_threads(&storage).open().unwrap();
    assert_syncs_overlap(&storage, HookPoint::BeforeSync, || {
        log.create_topic("t", TopicConfig::new().partitions(12)).unwrap();
    });
    write_everywhere(&log, 12);
    assert_syncs_overlap(&storage, HookPoint::BeforeSync, || log.close().unwrap());
}

#[test]
fn first_writes_to_synced_replicas_overlap_their_syncs() {
    let cases = [(no_journal(), HookPoint::BeforeSync), (JournalConfig::new(), HookPoint::BeforeDirectorySync)];
    for (journal, point) in cases {
        let storage = HookedStorage::new(MemoryStorage::new(1).shared());
        let config = ClusterConfig::new("test", [NodeId(1)]).shutdown_timeout(Duration::from_millis(100));
        with_threads(&storage).format(NodeId(1), &config).unwrap();
        let transport = InProcessNetwork::new().join(NodeId(1));
        let log = with_threads(&storage).journal(journal).cluster(NodeId(1), config, transport).open().unwrap();
        log.cluster().unwrap().wait_for_nodes(1, WATCHDOG).unwrap();
        let topic = TopicConfig::new().partitions(MANY_PARTITIONS).replication_factor(1).durability(Durability::Sync);
        log.create_topic("t", topic).unwrap();
        for index in 0..MANY_PARTITIONS {
            // This waits until the replica leads, which takes syncs too.
            log.high_watermark(("t", index)).unwrap();
        }
        assert_syncs_overlap(&storage, point, || write_everywhere(&log, MANY_PARTITIONS));
    }
}
