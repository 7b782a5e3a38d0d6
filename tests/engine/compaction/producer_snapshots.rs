//! Tests that compaction does not make a completed transaction look open again.
//!
//! Compaction removes a transaction's marker once its data is gone, but a producer snapshot taken before the marker
//! still lists the transaction as open. Replaying the log from that snapshot would never find the marker, and the last
//! stable offset would never advance.
//!
//! The `put` helpers append one batch of (key, value, timestamp) rows. `put_from_producer` first takes the producer id,
//! the base sequence and whether the batch is transactional.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::Durability;
use taffrail::partition::TruncateMode;
use taffrail::record::TransactionResult;
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::types::IsolationLevel;
use taffrail::{Offset, Partition, PartitionConfig, Timestamp};

use crate::support::compacted::*;
use crate::support::fault_stride;

fn base_config(durability: Durability) -> PartitionConfig {
    config()
        .durability(durability)
        .segment_bytes(500)
        .delete_retention(Duration::ZERO)
        .producer_id_expiration(Duration::from_millis(50))
        .checkpoint_interval(Duration::from_secs(5))
}

/// Creates a partition with a transaction's data in the first segment, its marker in the second, and the recovery point
/// between them. The producer has expired, so compaction may remove all of its batches.
fn setup(durability: Durability, outcome: TransactionResult) -> (Partition, MemoryStorage, Arc<ManualClock>) {
    let storage = MemoryStorage::new(3);
    let clock = Arc::new(ManualClock::at(Timestamp(1000)));
    let partition = builder(&storage, &clock, base_config(durability)).open().unwrap();
    let long_value = "x".repeat(220);
    put(&partition, &[(Some("x"), Some(&long_value), 1)]);
    put_from_producer(&partition, 9, 0, /* transactional */ true, &[(Some("a"), Some("1"), 1)]);
    partition.roll().unwrap();
    clock.advance(Duration::from_secs(6));
    assert!(partition.maintain().unwrap().checkpointed);
    append_marker(&partition, 9, outcome, 1);
    put(&partition, &[(Some("a"), Some(&long_value), 1)]);
    put(&partition, &[(Some("c"), Some("2"), 1)]);
    partition.roll().unwrap();
    put(&partition, &[(Some("z"), Some("1"), 1)]);
    partition.sync().unwrap();
    clock.advance(Duration::from_secs(1));
    partition.maintain().unwrap();
    (partition, storage, clock)
}

/// Runs enough rounds to remove the data, set the marker's delete horizon and remove the marker.
fn compact(partition: &Partition) {
    for millis in 8000..8004 {
        // The callers check the state of the partition, whether or not a round succeeds.
        let _ = partition.compact_all_at(at_millis(millis));
    }
}

fn assert_no_open_transaction(partition: &Partition, context: &str) {
    assert_eq!(
        partition.last_stable_offset(),
        partition.high_watermark(),
        "{context}: a completed transaction is open again"
    );
    let keys: Vec<_> =
        read(partition, IsolationLevel::ReadCommitted).into_iter().filter_map(|(_, key, _)| key).collect();
    assert_eq!(keys, ["x", "a", "c", "z"], "{context}");
}

#[test]
fn completed_transaction_stays_closed_after_crash() {
    for durability in [Durability::Sync, Durability::Os] {
        let (partition, storage, clock) = setup(durability, TransactionResult::Committed);
        compact(&partition);
        assert!(
            headers(&partition).iter().all(|header| header.producer_id().is_none()),
            "the marker should have been removed"
        );
        assert_no_open_transaction(&partition, "before");
        partition.reopen().unwrap();
        assert_no_open_transaction(&partition, "after a reopen");
        for survivor in [storage.kill(), storage.crash(1)] {
            let partition = builder(&survivor, &clock, base_config(durability)).open().unwrap();
            assert_no_open_transaction(&partition, "after a crash");
        }
    }
}

/// Unlike in the other tests, the producer has not expired. The truncation removes the producer's second transaction,
/// and must not reopen its first.
#[test]
fn completed_transaction_stays_closed_after_truncation() {
    let (partition, ..) =
        new_partition(base_config(Durability::Sync).producer_id_expiration(Duration::from_secs(3600)));
    let long_value = "x".repeat(220);
    put(&partition, &[(Some("x"), Some(&long_value), 1)]);
    put_from_producer(&partition, 9, 0, /* transactional */ true, &[(Some("a"), Some("1"), 1)]);
    partition.roll().unwrap();
    append_marker(&partition, 9, TransactionResult::Committed, 1);
    put(&partition, &[(Some("a"), Some(&long_value), 1)]);
    put(&partition, &[(Some("c"), Some("2"), 1)]);
    partition.roll().unwrap();
    put_from_producer(&partition, 9, 1, /* transactional */ true, &[(Some("b"), Some("1"), 1)]);
    append_marker(&partition, 9, TransactionResult::Committed, 1);
    partition.roll().unwrap();
    put(&partition, &[(Some("z"), Some("1"), 1)]);
    compact(&partition);
    assert_eq!(
        batch_layout(&partition).iter().map(|(base_offset, ..)| *base_offset).collect::<Vec<_>>(),
        [0, 3, 4, 5, 6, 7]
    );
    assert_eq!(partition.truncate_to(Offset(4), TruncateMode::Force).unwrap(), Offset(4));
    assert_eq!(partition.last_stable_offset(), Offset(4));
    put(&partition, &[(Some("after"), Some("1"), 1)]);
    assert_eq!(partition.last_stable_offset(), Offset(5));
}

/// Crashes at every storage operation of the compaction.
#[test]
fn completed_transaction_stays_closed_after_interrupted_compaction() {
    for outcome in [TransactionResult::Committed, TransactionResult::Aborted] {
        let (partition, storage, _) = setup(Durability::Sync, outcome);
        let first_operation = storage.operation_count();
        compact(&partition);
        let count = storage.operation_count() - first_operation;
        for crash_point in (0..=count).step_by(fault_stride()) {
            // Kind 0 is a process crash. The other kinds are power losses.
            let crash_kind = crash_point % 3;
            let (partition, storage, clock) = setup(Durability::Sync, outcome);
            let first_operation = storage.operation_count();
            match crash_kind {
                0 => storage.fail_from(first_operation + crash_point, Fault::Io),
                _ => storage.crash_at(first_operation + crash_point),
            }
            compact(&partition);
            drop(partition);
            let survivor = if crash_kind == 0 { storage.kill() } else { storage.crash(crash_point) };
            let context = format!("{outcome:?}, operation {crash_point}");
            let partition = builder(&survivor, &clock, base_config(Durability::Sync)).open().unwrap();
            assert_eq!(partition.last_stable_offset(), partition.high_watermark(), "{context}");
            compact(&partition);
            assert_no_open_transaction(&partition, &context);
            let paths = survivor.paths();
            assert!(paths.iter().all(|path| path.extension().is_none_or(|extension| extension != "tmp")), "{context}");
        }
    }
}
