//! Tests that the work of a restart follows the recent writes, and not the size of the active segment.
//!
//! Each test writes a small and a large history, continues in the same way after both, and counts the bytes that the
//! restart reads and writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::producer::TransactionalProducer;
use taffrail::storage::{MemoryStorage, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::{Durability, Log, Partition, PartitionConfig, Record, Retention, Timestamp, TopicConfig};

use crate::support::cluster::TestCluster;
use crate::support::wal;

const MIB: u64 = 1 << 20;
const SMALL_HISTORY_BYTES: u64 = 2 * MIB;
const LARGE_HISTORY_BYTES: u64 = 10 * MIB;
const VALUE: [u8; 16 << 10] = [b'v'; 16 << 10];
const SECOND: Duration = Duration::from_secs(1);
/// More than two periods of the index checkpoints.
const SECONDS_AFTER_HISTORY: u32 = 135;

#[derive(Clone, Copy, Debug)]
enum Stop {
    Kill,
    PowerLoss { seed: u64 },
}

const STOPS: [Stop; 4] =
    [Stop::Kill, Stop::PowerLoss { seed: 1 }, Stop::PowerLoss { seed: 2 }, Stop::PowerLoss { seed: 3 }];

impl Stop {
    /// Returns the storage as the next process would find it, and leaves `storage` running.
    fn apply_to_copy(self, storage: &MemoryStorage) -> MemoryStorage {
        match self {
            Self::Kill => storage.snapshot(),
            Self::PowerLoss { seed } => storage.snapshot().crash(seed),
        }
    }
}

/// What happens between the history and the stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Afterwards {
    Idle,
    Writes,
    WritesAndRoll,
    RollAndIdle,
    CleanRestart,
}

/// The bytes that a restart has read and written.
#[derive(Clone, Copy, Debug, Default)]
struct Work {
    read: u64,
    written: u64,
}

impl Work {
    fn recorded_by(storage: &MemoryStorage) -> Self {
        let mut work = Self::default();
        for operation in storage.history() {
            let bytes = operation.range.end - operation.range.start;
            match operation.kind {
                OperationKind::Read => work.read += bytes,
                OperationKind::Write => work.written += bytes,
                _ => {}
            }
        }
        work
    }
}

/// `restarts` returns the work after each of the [`STOPS`], given the size of the history.
fn assert_work_is_independent_of_history(case: &str, restarts: impl Fn(u64) -> Vec<Work>) {
    // This allows for the indexes, and for a power loss that keeps more of the recent writes in one of the runs.
    const TOLERANCE_BYTES: u64 = (LARGE_HISTORY_BYTES - SMALL_HISTORY_BYTES) / 4;
    let pairs = restarts(SMALL_HISTORY_BYTES).into_iter().zip(restarts(LARGE_HISTORY_BYTES));
    for (stop, (small, large)) in STOPS.into_iter().zip(pairs) {
        println!("{case}, {stop:?}: {small:?}, {large:?}");
        let is_bounded = large.read < small.read + TOLERANCE_BYTES && large.written < small.written + TOLERANCE_BYTES;
        assert!(is_bounded, "{case}, {stop:?}: the work grows from {small:?} to {large:?}");
    }
}

fn new_clock() -> Arc<ManualClock> {
    Arc::new(ManualClock::at(Timestamp(1_000_000)))
}

fn open_log(storage: &MemoryStorage, clock: &Arc<ManualClock>) -> Log {
    let builder = Log::builder("data").storage(storage.shared()).clock(clock.clone());
    builder.background_threads(false).scrub_interval(None).open().unwrap()
}

fn topic() -> TopicConfig {
    TopicConfig::new().partitions(1).retention(Retention::forever())
}

fn send(log: &Log, bytes: u64) {
    let producer = log.producer().open().unwrap();
    for _ in 0..bytes / VALUE.len() as u64 {
        producer.send("t", Record::new(&VALUE)).unwrap().wait().unwrap();
    }
}

/// Recovery needs both the producer state and the transaction index for such a record.
fn send_and_abort(producer: &mut TransactionalProducer) {
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new(&VALUE[..8 << 10])).unwrap().wait().unwrap();
    transaction.abort().unwrap();
}

fn restart_standalone_log(durability: Durability, afterwards: Afterwards, history_bytes: u64) -> Vec<Work> {
    let storage = MemoryStorage::new(1);
    let clock = new_clock();
    let mut log = open_log(&storage, &clock);
    log.create_topic("t", topic().durability(durability)).unwrap();
    send(&log, history_bytes);
    let mut producer = log.transactional_producer("writer").open().unwrap();
    send_and_abort(&mut producer);
    if afterwards == Afterwards::RollAndIdle {
        log.raw_partition("t", 0).unwrap().roll().unwrap();
    }
    let is_busy = matches!(afterwards, Afterwards::Writes | Afterwards::WritesAndRoll);
    if afterwards == Afterwards::CleanRestart {
        drop(producer);
        log.close().unwrap();
        log = open_log(&storage, &clock);
    } else {
        for _ in 0..SECONDS_AFTER_HISTORY {
            if is_busy {
                send_and_abort(&mut producer);
            }
            clock.advance(SECOND);
            log.tick();
        }
    }
    if afterwards == Afterwards::WritesAndRoll {
        // As in a roll under load, the recovery point stays in the sealed segment.
        send(&log, VALUE.len() as u64);
        log.raw_partition("t", 0).unwrap().roll().unwrap();
    }
    if is_busy || afterwards == Afterwards::CleanRestart {
        send(&log, VALUE.len() as u64);
    }
    let restart = |stop: Stop| {
        let storage = stop.apply_to_copy(&storage);
        storage.record_history();
        let log = open_log(&storage, &clock);
        assert!(log.recovery_problems().is_empty());
        assert!(log.raw_partition("t", 0).unwrap().stats().bytes > history_bytes);
        // The first append loads what the open has left for later.
        send(&log, VALUE.len() as u64);
        Work::recorded_by(&storage)
    };
    STOPS.map(restart).to_vec()
}

fn check_standalone_log(afterwards: Afterwards) {
    for durability in [Durability::Os, Durability::Auto, Durability::Sync] {
        let case = format!("{durability:?}, {afterwards:?}");
        assert_work_is_independent_of_history(&case, |bytes| restart_standalone_log(durability, afterwards, bytes));
    }
}

#[test]
fn idle_log_does_not_recover_its_history() {
    check_standalone_log(Afterwards::Idle);
}

#[test]
fn busy_log_does_not_recover_its_history() {
    check_standalone_log(Afterwards::Writes);
}

#[test]
fn log_that_has_just_rolled_does_not_recover_its_history() {
    check_standalone_log(Afterwards::WritesAndRoll);
}

#[test]
fn idle_log_does_not_rebuild_the_indexes_of_a_sealed_segment() {
    check_standalone_log(Afterwards::RollAndIdle);
}

#[test]
fn log_does_not_recover_the_history_of_an_earlier_process() {
    check_standalone_log(Afterwards::CleanRestart);
}

fn restart_replica(afterwards: Afterwards, history_bytes: u64) -> Vec<Work> {
    let builder = TestCluster::builder(3).customize(|_, builder| builder.scrub_interval(None));
    let cluster = builder.config(|config| config.offsets_topic_partitions(1)).start();
    cluster.create_topic("t", topic().replication_factor(3));
    send(&cluster.log(0), history_bytes);
    let mut producer = cluster.log(0).transactional_producer("writer").open().unwrap();
    for _ in 0..SECONDS_AFTER_HISTORY {
        if afterwards == Afterwards::Writes {
            send_and_abort(&mut producer);
        }
        cluster.run_for(SECOND);
    }
    let nodes = [cluster.leader("t", 0), cluster.followers("t", 0)[0]];
    let restart = |node: u32, stop: fn(&TestCluster, u32)| {
        stop(&cluster, node);
        cluster.run_until("the replica has left the ISR", || cluster.isr("t", 0).len() == 2);
        cluster.storage(node).record_history();
        cluster.restart(node);
        cluster.run_until("the replica is in sync", || cluster.isr("t", 0).len() == 3);
        Work::recorded_by(&cluster.storage(node))
    };
    vec![restart(nodes[0], TestCluster::kill), restart(nodes[1], TestCluster::power_loss)]
}

#[test]
fn idle_replica_does_not_recover_its_history() {
    assert_work_is_independent_of_history("idle replica", |bytes| restart_replica(Afterwards::Idle, bytes));
}

#[test]
fn busy_replica_does_not_recover_its_history() {
    assert_work_is_independent_of_history("busy replica", |bytes| restart_replica(Afterwards::Writes, bytes));
}

/// These settings lower the growth that justifies a checkpoint to 4 KiB in a minute, or 512 KiB in ten seconds.
fn dense_index_config() -> PartitionConfig {
    PartitionConfig::new().durability(Durability::Os).index_interval_bytes(64)
}

fn open_partition(storage: &MemoryStorage, clock: &Arc<ManualClock>, name: &str) -> Partition {
    let builder = Partition::builder(format!("data/{name}")).config(dense_index_config());
    builder.storage(storage.shared()).clock(clock.clone()).open().unwrap()
}

fn append(partition: &Partition, bytes: u64) {
    let value = str::from_utf8(&VALUE).unwrap();
    for _ in 0..bytes / VALUE.len() as u64 {
        wal::append_unsynced(partition, 1, value);
    }
}

#[test]
fn fast_writer_recovers_only_its_last_seconds() {
    const BYTES_PER_SECOND: u64 = 128 << 10;
    let storage = MemoryStorage::new(1);
    let clock = new_clock();
    let partition = open_partition(&storage, &clock, "wal-0");
    for _ in 0..45 {
        append(&partition, BYTES_PER_SECOND);
        clock.advance(SECOND);
        partition.maintain().unwrap();
        let recovered = open_partition(&storage.snapshot(), &clock, "wal-0");
        assert!(recovered.recovery().bytes_verified < 15 * BYTES_PER_SECOND);
    }
}

#[test]
fn crash_loop_does_not_accumulate_work() {
    let mut storage = MemoryStorage::new(1);
    let clock = new_clock();
    for _ in 0..5 {
        let partition = open_partition(&storage, &clock, "wal-0");
        assert!(partition.recovery().bytes_verified < 2 * MIB);
        append(&partition, MIB);
        storage = storage.kill();
    }
}

#[test]
fn partitions_sync_their_active_segments_at_different_times() {
    const PARTITIONS: usize = 200;
    let storage = MemoryStorage::new(1);
    let clock = new_clock();
    let partitions: Vec<_> =
        (0..PARTITIONS).map(|index| open_partition(&storage, &clock, &format!("t-{index}"))).collect();
    for partition in &partitions {
        append(partition, 2 * VALUE.len() as u64);
    }
    storage.record_history();
    let mut synced_count = 0;
    for _ in 0..120 {
        clock.advance(SECOND);
        for partition in &partitions {
            partition.maintain().unwrap();
        }
        let previous_count = synced_count;
        synced_count = partitions.iter().filter(|partition| partition.synced_offset().0 > 0).count();
        assert!(synced_count - previous_count <= 10, "{} partitions sync at once", synced_count - previous_count);
    }
    let mut syncs_by_extension = BTreeMap::new();
    for operation in storage.history().iter().filter(|operation| operation.kind == OperationKind::Sync) {
        let extension = operation.path.extension().unwrap().to_str().unwrap().to_owned();
        *syncs_by_extension.entry(extension).or_insert(0) += 1;
    }
    for extension in ["log", "index", "timeindex"] {
        assert_eq!(
            syncs_by_extension.get(extension),
            Some(&PARTITIONS),
            "an idle partition syncs its {extension} once"
        );
    }
}
