//! Tests for follower appends: acknowledged batches are readable, and rejected appends have no effect.
//!
//! `append(partition, count, value)` writes one batch of `count` records. `leader_batch(offset, value, leader_epoch)`
//! encodes a one-record batch for a follower append.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.

use taffrail::config::{CorruptionPolicy, HighWatermarkMode};
use taffrail::partition::ReadLimit;
use taffrail::record::BatchHeader;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::types::LeaderEpoch;
use taffrail::{Error, ErrorKind, Offset, Partition, ReadOptions};

use crate::support::wal;
use crate::support::wal::{append, append_as_follower, batch, config, leader_batch, offsets, open, read_all};

/// A segment's index covers only 2^31 offsets, so a single append that spans more offsets must roll the segment.
#[test]
fn append_spanning_large_offset_range_rolls() {
    const SPAN: u64 = i32::MAX as u64;
    for bases in [vec![0, SPAN], vec![0, SPAN + 1], vec![0, 1 << 32], vec![5, 6, 6 + SPAN, 7 + SPAN, 1 << 40]] {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage, config());
        let bytes: Vec<u8> = bases.iter().flat_map(|base| leader_batch(*base, "v", 0)).collect();
        append_as_follower(&partition, &bytes).unwrap();
        assert_eq!(offsets(&partition).unwrap(), bases);
        let partition = open(&storage.kill(), config());
        assert_eq!(partition.recovery().truncated_tail, None, "{bases:?}");
        assert!(partition.recovery().corrupt_ranges.is_empty(), "{bases:?}");
        assert_eq!(offsets(&partition).unwrap(), bases);
    }
}

/// A partition persists a flag once its log has a legitimate offset gap, and then no longer treats gaps as corruption.
/// If a rejected batch set that flag, missing batches would be skipped silently from then on.
#[test]
fn rejected_batch_does_not_disable_gap_detection() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    append(&partition, 1, "a");
    partition.begin_leader_epoch(LeaderEpoch(5)).unwrap();
    append(&partition, 1, "b");
    let error = append_as_follower(&partition, &leader_batch(100, "x", 3)).unwrap_err();
    assert!(matches!(error, Error::InvalidBatch { .. }), "{error}");
    for _ in 0..40 {
        append(&partition, 1, &"v".repeat(100));
    }
    partition.close().unwrap();
    // Create an illegitimate gap by removing the last batch of the first segment.
    let first = storage.paths().into_iter().find(|path| path.extension().is_some_and(|e| e == "log"));
    let first = first.unwrap();
    let bytes = storage.contents(&first).unwrap();
    let mut position = 0;
    let mut last = 0;
    while position < bytes.len() {
        last = position;
        position += usize::try_from(BatchHeader::parse(&bytes[position..]).unwrap().size()).unwrap();
    }
    storage.set_contents(&first, &bytes[..last]).unwrap();
    // `inventory.taffrail` records the segment sizes, which would reveal the missing batch. Remove it, so that only
    // the offsets show the gap.
    storage.shared().remove(&first.with_file_name("inventory.taffrail")).unwrap();
    let builder = Partition::builder(wal::DIRECTORY).config(config()).storage(storage.shared());
    let partition = builder.corruption_policy(CorruptionPolicy::Tolerate).open().unwrap();
    assert!(matches!(read_all(&partition), Err(Error::Corrupt { .. })));
}

/// A valid follower append that starts before the end of an empty log can restart the log at that lower offset. A
/// rejected append must not do so, and must not append the batches before the invalid one either.
#[test]
fn rejected_append_has_no_effect() {
    let mut corrupt = [leader_batch(3, "a", 0), leader_batch(4, "x", 0)].concat();
    *corrupt.last_mut().unwrap() ^= 1;
    let decreasing_epochs = [leader_batch(3, "a", 5), leader_batch(4, "b", 3)].concat();
    for (bytes, expected_position) in [(corrupt, None), (decreasing_epochs, Some(leader_batch(3, "a", 5).len() as u64))]
    {
        let partition = open(&MemoryStorage::new(1), config());
        append_as_follower(&partition, &leader_batch(9, "gone", 0)).unwrap();
        partition.delete_records(Offset(10)).unwrap();
        let error = append_as_follower(&partition, &bytes).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NonRetriable, "{error}");
        if let (Some(expected_position), Error::InvalidBatch { position, .. }) = (expected_position, &error) {
            assert_eq!(*position, expected_position);
        }
        assert_eq!((partition.log_start_offset(), partition.log_end_offset()), (Offset(10), Offset(10)), "{error}");
        let longer = [&bytes[..], &leader_batch(11, "suffix", 9)].concat();
        append_as_follower(&partition, &longer).unwrap_err();
        assert_eq!((partition.log_start_offset(), partition.log_end_offset()), (Offset(10), Offset(10)), "{error}");
    }
}

/// A batch from an earlier epoch replaces a later epoch that has no records. This must also work after an offset gap,
/// or the follower would reject every batch.
#[test]
fn earlier_epoch_replaces_empty_epoch_after_gap() {
    let manual_watermark_config = || config().high_watermark_mode(HighWatermarkMode::Manual);
    let partition = open(&MemoryStorage::new(1), manual_watermark_config());
    append(&partition, 4, "v");
    partition.begin_leader_epoch(LeaderEpoch(5)).unwrap();
    append_as_follower(&partition, &leader_batch(20 + (1 << 32), "x", 6)).unwrap();
    let end = Offset(20 + (1 << 32));
    assert_eq!(partition.truncate_to(end, taffrail::partition::TruncateMode::Force).unwrap(), end);
    append_as_follower(&partition, &leader_batch(end.0, "y", 3)).unwrap();
    assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(3)), Some((LeaderEpoch(3), end.plus(1))));
    assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(0)), Some((LeaderEpoch(0), end)));
    assert_eq!(partition.leader_epoch(), LeaderEpoch(6), "epoch 6 must still count as used");
}

/// A reader that skipped a gap above the high watermark would miss the records that fill it after a truncation.
#[test]
fn read_does_not_skip_gap_above_high_watermark() {
    let partition = open(&MemoryStorage::new(1), config().high_watermark_mode(HighWatermarkMode::Manual));
    append(&partition, 6, &"v".repeat(100));
    append_as_follower(&partition, &leader_batch(9, &"x".repeat(1_400), 0)).unwrap();
    partition.advance_high_watermark(Offset(6)).unwrap();
    let (mut received, mut fetch_offset) = wal::read_from(&partition, Offset(0), ReadLimit::HighWatermark).unwrap();
    assert_eq!(fetch_offset, Offset(6));
    partition.truncate_to(Offset(6), taffrail::partition::TruncateMode::UncommittedOnly).unwrap();
    for base in 6..12 {
        append_as_follower(&partition, &leader_batch(base, "n", 1)).unwrap();
        partition.advance_high_watermark(Offset(base + 1)).unwrap();
        let (records, next) = wal::read_from(&partition, fetch_offset, ReadLimit::HighWatermark).unwrap();
        received.extend(records);
        fetch_offset = next;
    }
    assert_eq!(received.iter().map(|(offset, _)| *offset).collect::<Vec<_>>(), (0..12).collect::<Vec<_>>());
}

/// The records after the gap are hidden because they are not synced yet.
#[test]
fn read_does_not_skip_gap_before_unsynced_records() {
    let partition = open(&MemoryStorage::new(1), config());
    append(&partition, 8, &"v".repeat(100));
    // The append is not awaited, so the batch stays unsynced.
    let _ = partition.append_as_follower(&leader_batch(14, &"x".repeat(1_400), 0), LeaderEpoch(0)).unwrap();
    for from in [0, 8] {
        let fetched = partition.read(Offset(from), ReadOptions::new()).unwrap();
        assert_eq!((fetched.next_offset(), partition.high_watermark()), (Offset(8), Offset(8)));
    }
    partition.sync().unwrap();
    let fetched = partition.read(Offset(8), ReadOptions::new()).unwrap();
    assert_eq!((fetched.is_empty(), fetched.next_offset()), (false, Offset(15)));
}

/// Neither maintenance nor an explicit request may round the log start offset up across a gap, since it could then
/// exceed a pinned offset or the high watermark.
#[test]
fn log_start_offset_does_not_skip_gap() {
    let partition = open(&MemoryStorage::new(1), config().high_watermark_mode(HighWatermarkMode::Manual));
    append_as_follower(&partition, &leader_batch(5_000_000_000, "x", 0)).unwrap();
    let pin = partition.pin(Offset(0)).unwrap();
    assert!(partition.maintain_at(wal::far_future()).unwrap().deleted_segments.is_empty());
    assert!(partition.delete_segments_while(|_| true).unwrap().is_empty());
    assert_eq!((partition.log_start_offset(), partition.high_watermark()), (Offset(0), Offset(0)));
    drop(pin);
    partition.advance_high_watermark(Offset(7)).unwrap();
    assert_eq!(partition.delete_records(Offset(3)).unwrap(), Offset(3));
    assert_eq!(partition.high_watermark(), Offset(7));
}

/// A follower batch that starts before the end of an empty log makes the log restart at the batch's base offset. The
/// restart deletes the only segment. If the new segment then cannot be created, the partition has no segment to append
/// to and must be poisoned.
#[test]
fn failure_to_restart_empty_log_at_another_offset_poisons_partition() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    append(&partition, 10, "v");
    partition.delete_records(Offset(10)).unwrap();
    let mut spanning = wal::batch(4, "v");
    spanning.set_base_offset(Offset(8));
    spanning.set_leader_epoch(LeaderEpoch(0));
    let bytes = spanning.encode().unwrap().to_vec();
    storage.fail_when(|operation| {
        let is_segment = operation.path.extension().is_some_and(|extension| extension == "log");
        (operation.kind == OperationKind::Create && is_segment).then_some(Fault::Io)
    });
    let error = append_as_follower(&partition, &bytes).unwrap_err();
    assert!(matches!(error, Error::Poisoned { .. }), "{error}");
    storage.clear_faults();
    partition.reopen().unwrap();
    append_as_follower(&partition, &bytes).unwrap();
    assert_eq!(offsets(&partition).unwrap(), [10, 11]);
}

/// A record beyond the maximum offset must be rejected, because recovery would truncate it.
#[test]
fn append_rejects_offset_overflow() {
    let partition = open(&MemoryStorage::new(1), config());
    let error = partition.append_as_follower(&leader_batch(Offset::MAX.0, "v", 0), LeaderEpoch(0)).unwrap_err();
    assert!(matches!(error, Error::InvalidRecord { .. }), "{error}");
    let _ = partition.append_as_follower(&leader_batch(Offset::MAX.0 - 1, "v", 0), LeaderEpoch(0)).unwrap();
    let error = partition.append(&mut batch(1, "v")).unwrap_err();
    assert!(matches!(error, Error::InvalidRecord { .. }), "{error}");
}
