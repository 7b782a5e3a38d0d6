//! Tests appends, truncation and deletion in a log whose offsets have gaps.

use taffrail::config::Durability;
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::types::{IsolationLevel, LeaderEpoch};
use taffrail::{Error, Offset, ReadOptions};

use crate::support::oracle::read_content;
use crate::support::wal::{DIRECTORY, append, batch, config, leader_batch, open, try_open};

/// A follower append after an offset gap can roll a segment and then fail. The next record must not be written to the
/// new segment, because that record's offset is below the segment's base offset.
#[test]
fn append_succeeds_after_failed_append_across_gap() {
    let config = || config().segment_bytes(200);
    let setup = |storage: &MemoryStorage| {
        let partition = try_open(storage, DIRECTORY, config()).unwrap();
        for _ in 0..3 {
            append(&partition, 1, &"v".repeat(100));
        }
        partition
    };
    for fault_point in 0..30 {
        let storage = MemoryStorage::new(1);
        let partition = setup(&storage);
        storage.fail_at(storage.operation_count() + fault_point, Fault::NoSpace);
        let failed = partition.append_as_follower(&leader_batch(20, "far", 0), LeaderEpoch(0)).is_err();
        storage.clear_faults();
        if !failed {
            continue;
        }
        if matches!(
            partition.append_at(partition.log_end_offset(), &mut batch(1, "probe")),
            Err(Error::Poisoned { .. })
        ) {
            partition.reopen().unwrap();
        }
        let fetched =
            partition.read(Offset(2), ReadOptions::new().up_to(taffrail::partition::ReadLimit::LogEnd)).unwrap();
        assert!(fetched.next_offset() <= partition.log_end_offset(), "operation {fault_point}");
        let offset = append(&partition, 1, "near");
        let partition = try_open(&storage.kill(), DIRECTORY, config()).unwrap();
        assert!(partition.recovery().corrupt_ranges.is_empty(), "operation {fault_point}: {:?}", partition.recovery());
        let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted);
        let recovered = partition.read(offset, options).unwrap();
        assert_eq!(
            recovered.records().next().and_then(|record| record.value_str()),
            Some("near"),
            "operation {fault_point}"
        );
    }
}

/// The log end offset that truncation returns must match the one that recovery computes.
#[test]
fn truncation_after_gap_matches_recovery() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    for base in [0, 5] {
        let _ = partition.append_as_follower(&leader_batch(base, "v", 0), LeaderEpoch(0)).unwrap();
    }
    let end = partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
    assert_eq!(end, Offset(1));
    let offset = append(&partition, 1, "w");
    assert_eq!(offset, Offset(1));
    let storage = storage.crash(1);
    let partition = open(&storage, config());
    assert_eq!(partition.log_end_offset(), Offset(2), "the append after the truncation must be durable");
}

/// The first segment stays empty, because the first batch's offset is more than 2^31 above the segment's base offset.
/// The empty segment must not block deletion.
#[test]
fn empty_segment_does_not_block_deletion() {
    let partition = open(&MemoryStorage::new(1), config());
    let far = 1_u64 << 33;
    for base in [far, far + 1, far + 2] {
        let _ = partition.append_as_follower(&leader_batch(base, &"v".repeat(1_000), 0), LeaderEpoch(0)).unwrap();
    }
    partition.sync().unwrap();
    partition.delete_records(Offset(far + 2)).unwrap();
    assert_eq!(partition.stats().segments, 1, "{:?}", partition.stats());
}

/// Truncating into a gap can move the log end offset below the checkpointed log start offset. Recovery must not restart
/// the log at that stale offset.
#[test]
fn truncation_into_gap_below_log_start_survives_crash() {
    for durability in [Durability::Sync, Durability::Os] {
        let storage = MemoryStorage::new(1);
        let partition = try_open(&storage, DIRECTORY, config().durability(durability)).unwrap();
        append(&partition, 3, "v");
        partition.append_as_follower(&leader_batch(20, "far", 0), LeaderEpoch(0)).unwrap().wait().unwrap();
        partition.delete_records(Offset(10)).unwrap();
        let end = partition.truncate_to(Offset(15), TruncateMode::Force).unwrap();
        assert_eq!(append(&partition, 1, "a"), end);
        append(&partition, 1, "b");
        partition.sync().unwrap();
        let expected = read_content(&partition);
        let partition = open(&storage.kill(), config());
        assert_eq!((partition.log_end_offset(), partition.recovery().restarted_at), (end.plus(2), None));
        assert_eq!(read_content(&partition), expected);
    }
}

/// A partition persists a flag to record that its log has a legitimate offset gap. If the segment after the gap were
/// persisted before that flag, recovery would report the gap as corruption.
#[test]
fn gap_flag_is_persisted_before_segment() {
    for seed in 0..4 {
        for fault_point in 0..20 {
            let storage = MemoryStorage::new(seed);
            let config = || config().segment_bytes(230);
            let partition = try_open(&storage, DIRECTORY, config()).unwrap();
            append(&partition, 3, "v");
            storage.crash_at(storage.operation_count() + fault_point);
            let _ = partition.append_as_follower(&leader_batch(20, &"far".repeat(20), 0), LeaderEpoch(0));
            let partition = try_open(&storage.crash(seed), DIRECTORY, config()).unwrap();
            assert!(
                partition.recovery().corrupt_ranges.is_empty(),
                "operation {fault_point}: {:?}",
                partition.recovery()
            );
            let fetched = partition.read(Offset(0), ReadOptions::new()).unwrap();
            let next = partition.read(fetched.next_offset(), ReadOptions::new());
            assert!(next.is_ok(), "operation {fault_point}: {next:?}");
        }
    }
}
