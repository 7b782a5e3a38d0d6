//! Routine operations must not hold the writer lock during an fsync.

use std::time::Duration;

use super::*;
use crate::storage::OperationKind;

fn append(partition: &Partition, sequence: i32) {
    let mut batch = BatchBuilder::new();
    batch.set_producer(ProducerId(1), ProducerEpoch(0), Sequence(sequence));
    batch.push(&Record::new(&[0; 400])).unwrap();
    // Do not wait for the acknowledgement.
    let _ticket = partition.append(&mut batch).unwrap();
}

#[test]
fn rolls_deletions_and_checkpoints_sync_outside_the_writer_lock() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(NOW));
    let config = PartitionConfig::new().durability(Durability::Sync).segment_bytes(1024);
    let partition = builder(&storage, config).clock(clock.clone()).open().unwrap();
    // The first sync also writes the flags.
    append(&partition, 0);
    partition.sync().unwrap();

    let syncs = Arc::new(Mutex::new(Vec::new()));
    let observed = Arc::clone(&syncs);
    let writer = Arc::downgrade(&partition.inner.writer);
    // Inject no faults, but record for each sync whether the writer lock was free.
    storage.fail_when(move |operation| {
        if matches!(operation.kind, OperationKind::Sync | OperationKind::SyncDirectory) {
            observed.lock().push((operation.path.clone(), writer.upgrade()?.try_lock().is_some()));
        }
        None
    });
    let check = |step: &str| {
        let syncs = std::mem::take(&mut *syncs.lock());
        assert!(!syncs.is_empty() && syncs.iter().all(|(_, was_unlocked)| *was_unlocked), "{step}: {syncs:?}");
    };

    (1..7).for_each(|sequence| append(&partition, sequence));
    assert_eq!((partition.stats().segments, partition.synced_offset()), (4, Offset(6)));
    check("appends that roll");
    partition.roll().unwrap();
    check("explicit roll");
    partition.delete_records(Offset(3)).unwrap();
    check("deleting sealed segments");
    append(&partition, 7);
    partition.sync().unwrap();
    assert_eq!(partition.delete_records(partition.high_watermark()).unwrap(), Offset(8));
    assert_eq!(partition.stats().bytes, 0);
    check("deleting the active segment");
    clock.advance(Duration::from_secs(600));
    assert!(partition.maintenance().run_at(clock.now()).unwrap().checkpointed);
    check("checkpoint");
    let batches: Vec<u8> = (8..50).flat_map(|offset| encoded_at(batch(1), offset, 0)).collect();
    assert_eq!(partition.append_from_leader(&batches, LeaderEpoch(0)).unwrap().offsets, Offset(8)..Offset(50));
    assert_eq!(partition.stats().segments, 3);
    check("follower append that spans segments");
    partition.sync().unwrap();
    partition.set_config(partition.config().durability(Durability::Os)).unwrap();
    check("sync that preallocates");
    partition.roll().unwrap();
    check("roll that only removes the preallocation");
}

#[test]
fn follower_append_stops_if_the_log_is_truncated_during_its_roll() {
    let config = PartitionConfig::new().durability(Durability::Sync).segment_bytes(1024);
    let partition = builder(&MemoryStorage::new(1), config).open().unwrap();
    // The observer first runs when the append releases the writer lock to sync its first segment.
    let pending = Mutex::new(Some(partition.clone()));
    partition.inner.published.set_observer(Box::new(move || {
        let Some(partition) = pending.lock().take() else { return };
        partition.truncate_to(Offset(2), TruncateMode::Force).unwrap();
    }));
    let batches: Vec<u8> = (0..20).flat_map(|offset| encoded_at(batch(1), offset, 0)).collect();
    assert!(matches!(replicate(&partition, &batches), Err(Error::LogChanged { .. })));
    assert_eq!(read_offsets(&partition, TO_LOG_END), [0, 1]);
}
