//! Tests that a damaged end of a partition that stays online can be restored.

use std::sync::Arc;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::clock::ManualClock;
use taffrail::config::{CleanupPolicy, CorruptionPolicy, Durability};
use taffrail::partition::TruncateMode;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Log, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp, TopicConfig};

use crate::support::damage::{Damage, reboot};
use crate::support::{sample, wal};

/// Opens the log, and lets it run until any open transaction has timed out.
fn open(storage: &MemoryStorage, policy: CorruptionPolicy) -> Log {
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    let builder = Log::builder("data").storage(storage.shared()).clock(clock.clone()).corruption_policy(policy);
    let log = builder.background_threads(false).disk_reserve_bytes(0).open().unwrap();
    for _ in 0..10 {
        clock.advance(Duration::from_secs(30));
        log.tick();
    }
    log
}

/// For each policy and kind of damage to the end of `topic`, runs a damaged copy of the log, restores the segment, and
/// passes the reopened log to `check`.
fn damage_and_restore(killed: &MemoryStorage, topic: &str, check: impl Fn(&Log)) {
    let path = format!("data/{topic}-0/00000000000000000000.log");
    let original = killed.contents(&path).unwrap().to_vec();
    let last_byte = original.iter().rposition(|&byte| byte != 0).unwrap();
    for policy in [CorruptionPolicy::Offline, CorruptionPolicy::Tolerate] {
        for damage in [Damage::Flip(last_byte), Damage::Empty, Damage::Delete] {
            println!("{topic}, {policy:?}, {damage:?}");
            let storage = killed.snapshot();
            damage.apply(&storage, &path);
            open(&storage, policy).close().unwrap();
            storage.set_contents(&path, &original).unwrap();
            check(&open(&storage, policy));
        }
    }
}

#[test]
fn transaction_stays_atomic_when_its_decision_is_restored() {
    let topics = ["debits", "credits"];
    for operation in 0..8 {
        println!("killed at operation {operation}");
        let storage = MemoryStorage::new(1);
        let log = open(&storage, CorruptionPolicy::Offline);
        let mut producer = log.transactional_producer("bank").open().unwrap();
        let transaction = producer.begin().unwrap();
        for topic in topics {
            log.create_topic(topic, TopicConfig::new().partitions(1)).unwrap();
            transaction.send(topic, Record::new("1")).unwrap().wait().unwrap();
        }
        storage.kill_at(storage.operation_count() + operation);
        let _ = transaction.commit();
        damage_and_restore(&storage.kill(), "__transaction_state", |log| {
            let [debits, credits] = topics.map(|topic| {
                let partition = log.partition((topic, 0)).unwrap();
                partition.try_read(Offset(0), ReadOptions::new()).unwrap().records().count()
            });
            assert_eq!(debits, credits);
        });
    }
}

#[test]
fn last_records_and_offset_commits_can_be_restored() {
    let storage = MemoryStorage::new(1);
    let log = open(&storage, CorruptionPolicy::Offline);
    log.create_topic("t", TopicConfig::new().partitions(1)).unwrap();
    for _ in 0..2 {
        log.producer().open().unwrap().send("t", Record::new("v")).unwrap().wait().unwrap();
        log.reset_group_offsets("g", "t", OffsetResetTarget::Latest).unwrap();
    }
    let killed = storage.kill();
    for topic in ["t", "__consumer_offsets"] {
        damage_and_restore(&killed, topic, |log| {
            assert!(log.recovery_problems().is_empty(), "{:?}", log.recovery_problems());
            assert_eq!(wal::offsets(&log.raw_partition("t", 0).unwrap()).unwrap().len(), 2);
            let mut consumer = log.consumer("g").assign([("t", 0)]).open().unwrap();
            assert_eq!(consumer.position(("t", 0)).unwrap().offset, Offset(2));
        });
    }
}

#[test]
fn only_segment_can_be_restored_after_its_first_records_were_deleted() {
    let storage = MemoryStorage::new(1);
    let log = open(&storage, CorruptionPolicy::Offline);
    log.create_topic("t", TopicConfig::new().partitions(1)).unwrap();
    for _ in 0..3 {
        log.producer().open().unwrap().send("t", Record::new("v")).unwrap().wait().unwrap();
    }
    log.delete_records(("t", 0), Offset(1)).unwrap();
    damage_and_restore(&storage.kill(), "t", |log| {
        assert_eq!(wal::offsets(&log.raw_partition("t", 0).unwrap()).unwrap(), [1, 2]);
    });
}

#[test]
fn last_segment_can_be_restored_while_an_obsolete_one_remains() {
    let config = wal::config().cleanup_policy(CleanupPolicy::CompactAndDelete);
    let storage = MemoryStorage::new(1);
    let partition = wal::open(&storage, config.clone());
    wal::append(&partition, 2, "compacted");
    partition.roll().unwrap();
    partition.compact_all().unwrap();
    wal::append(&partition, 2, "obsolete");
    wal::append(&partition, 3, "value");
    partition.delete_records(Offset(5)).unwrap();
    // The rest of the last batch moves to a segment of its own.
    partition.truncate_to(Offset(6), TruncateMode::Force).unwrap();
    partition.close().unwrap();
    let path = format!("{}/00000000000000000004.log", wal::DIRECTORY);
    let original = storage.contents(&path).unwrap().to_vec();
    Damage::Delete.apply(&storage, &path);
    wal::open(&storage, config.clone()).close().unwrap();

    storage.set_contents(&path, &original).unwrap();
    assert_eq!(wal::offsets(&wal::open(&storage, config)).unwrap(), [5]);
}

#[test]
fn restored_segment_lacks_no_offsets_without_its_preallocated_zeros() {
    let storage = MemoryStorage::new(1);
    let log = open(&storage, CorruptionPolicy::Tolerate);
    log.create_topic("t", TopicConfig::new().partitions(1)).unwrap();
    log.producer().open().unwrap().send("t", Record::new("v")).unwrap().wait().unwrap();
    log.close().unwrap();
    let path = "data/t-0/00000000000000000000.log";
    let batch = storage.contents(path).unwrap().to_vec();
    storage.set_contents(path, &[&batch[..], &[0; 1000]].concat()).unwrap();
    Damage::Flip(30).apply(&storage, path);
    // Recovery seals the damaged segment, and lists it with its zeros.
    open(&storage, CorruptionPolicy::Tolerate).close().unwrap();
    let inventory_path = "data/t-0/inventory.taffrail";
    let inventory = storage.contents(inventory_path).unwrap().to_vec();

    // The next recovery removes the zeros, and a power loss undoes its update of the inventory.
    Damage::Flip(30).apply(&storage, path);
    open(&storage, CorruptionPolicy::Tolerate).close().unwrap();
    assert_eq!(storage.contents(path).unwrap().len(), batch.len());
    storage.set_contents(inventory_path, &inventory).unwrap();

    let missing_offsets = || {
        let log = Log::builder("data").storage(storage.shared()).open_read_only().unwrap();
        log.partition(("t", 0)).unwrap().missing_offsets().unwrap()
    };
    assert_eq!(missing_offsets(), []);
    for damage in [Damage::Halve, Damage::Empty, Damage::Delete] {
        damage.apply(&storage, path);
        assert_eq!(missing_offsets(), [Offset(0)..Offset(1)], "{damage:?}");
    }
}

const LONE_SEGMENT: &str = "t-0/00000000000000000000.log";

fn open_lone(storage: &MemoryStorage) -> Partition {
    let config = PartitionConfig::new().durability(Durability::Os).cleanup_policy(CleanupPolicy::Compact);
    Partition::builder("t-0").config(config).storage(storage.shared()).open().unwrap()
}

/// Fills a sealed segment with a synced batch and an unsynced one. Returns the partition and the first batch.
fn seal_two_batches(storage: &MemoryStorage) -> (Partition, Vec<u8>) {
    let append = |partition: &Partition| {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("v").key("k")).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    };
    let partition = open_lone(storage);
    append(&partition);
    partition.close().unwrap();
    let first = storage.contents(LONE_SEGMENT).unwrap().to_vec();
    let partition = open_lone(storage);
    append(&partition);
    partition.roll().unwrap();
    (partition, first)
}

#[test]
fn corrupt_batch_does_not_hide_that_a_power_loss_has_cut_its_segment() {
    let original = MemoryStorage::new(1);
    let (_partition, first) = seal_two_batches(&original);
    let killed = original.kill();
    for position in sample(0..first.len()) {
        for zeros in [&[][..], &[0; 100]] {
            let storage = reboot(&killed.snapshot());
            storage.set_contents(LONE_SEGMENT, &[&first, zeros].concat()).unwrap();
            Damage::Flip(position).apply(&storage, LONE_SEGMENT);
            open_lone(&storage).close().unwrap();

            Damage::Flip(position).apply(&storage, LONE_SEGMENT);
            let restored = open_lone(&storage);
            assert_eq!(restored.log_end_offset(), Offset(1), "byte {position}");
            assert!(restored.recovery().is_intact(), "byte {position}: {:?}", restored.recovery());
        }
    }
}

#[test]
fn partly_restored_segment_does_not_pass_for_a_compacted_one() {
    let storage = MemoryStorage::new(1);
    let (partition, first) = seal_two_batches(&storage);
    partition.close().unwrap();
    Damage::Empty.apply(&storage, LONE_SEGMENT);
    open_lone(&storage).close().unwrap();
    storage.set_contents(LONE_SEGMENT, &first).unwrap();
    assert!(!open_lone(&storage).recovery().is_intact());
}
