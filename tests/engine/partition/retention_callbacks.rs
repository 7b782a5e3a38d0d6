//! Tests that the predicate of `Partition::delete_segments_while` can call back into the partition. The predicate would
//! deadlock if it ran under the lock that serializes the partition's writes.

use std::sync::mpsc;
use std::time::Duration;

use taffrail::partition::{DeletionReason, TruncateMode};
use taffrail::storage::MemoryStorage;
use taffrail::types::LeaderEpoch;
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record};

fn setup() -> Partition {
    let config = PartitionConfig::new().segment_bytes(1_500);
    let storage = MemoryStorage::new(1).shared();
    let partition = Partition::builder("data/wal-0").config(config).storage(storage).open().unwrap();
    for _ in 0..50 {
        append(&partition);
    }
    partition
}

fn append(partition: &Partition) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(&"v".repeat(100))).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
}

#[test]
fn predicate_can_call_partition() {
    let partition = setup();
    let (sender, receiver) = mpsc::channel();
    let clone = partition.clone();
    std::thread::spawn(move || {
        let removed = clone.delete_segments_while(|segment| {
            let _ = (clone.leader_epoch(), clone.end_offset_for_epoch(LeaderEpoch(0)));
            let pin = clone.pin(segment.end_offset).unwrap();
            append(&clone);
            drop(pin);
            clone.stats().bytes > 3_000 && segment.base_offset < Offset(20)
        });
        sender.send(removed).unwrap();
    });
    let removed = receiver.recv_timeout(Duration::from_secs(20)).expect("the predicate deadlocked").unwrap();
    assert!(
        !removed.is_empty() && removed.iter().all(|segment| segment.reason == DeletionReason::Manual),
        "{removed:?}"
    );
    assert_eq!(partition.log_start_offset(), removed.last().unwrap().end_offset);
}

/// A segment that is pinned or rewritten while the predicate runs must not be deleted.
#[test]
fn deletion_rechecks_segments_after_predicate() {
    let partition = setup();
    let mut pin = None;
    let removed = partition.delete_segments_while(|segment| {
        if segment.base_offset > Offset(0) && pin.is_none() {
            pin = Some(partition.pin(segment.base_offset).unwrap());
        }
        true
    });
    assert_eq!(removed.unwrap().len(), 1, "a pin created by the predicate must be honored");
    drop(pin);

    let partition = setup();
    let end = partition.log_end_offset();
    let mut is_first = true;
    let removed = partition.delete_segments_while(|_| {
        if std::mem::take(&mut is_first) {
            partition.truncate_to(Offset(3), TruncateMode::Force).unwrap();
            (0..10).for_each(|_| append(&partition));
        }
        true
    });
    assert!(removed.unwrap().is_empty(), "the first segment was rewritten");
    assert_eq!(
        (partition.log_start_offset(), partition.log_end_offset()),
        (Offset(0), Offset(13)),
        "the original log end offset was {end}"
    );
}
