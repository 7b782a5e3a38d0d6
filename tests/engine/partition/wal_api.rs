//! Tests for the partition features that a database needs from its write-ahead log: conditional appends, syncing,
//! truncation, manual commits, retention and export.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.
//!
//! `storage.snapshot()` returns a copy of the storage as a process crash would leave it. The original stays usable.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::config::{Durability, HighWatermarkMode, Retention};
use taffrail::partition::{ReadLimit, TruncateMode};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::PartitionTestExt as _;
use taffrail::types::{IsolationLevel, LeaderEpoch};
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp};

use crate::support::oracle::read_content;

fn open_on(storage: &MemoryStorage, config: PartitionConfig) -> Partition {
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    Partition::builder("data/wal-0").config(config).storage(storage.shared()).clock(clock).open().unwrap()
}

fn batch(record_count: u64, value_bytes: usize, timestamp: i64) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    for _ in 0..record_count {
        let value = vec![b'v'; value_bytes];
        batch.push(&Record::new(&value).key("k").timestamp(Timestamp(timestamp))).unwrap();
    }
    batch
}

fn append(partition: &Partition, record_count: u64, value_bytes: usize) -> Offset {
    let mut batch = batch(record_count, value_bytes, 1_000);
    let appended = partition.append(&mut batch).unwrap();
    let start = appended.offsets.start;
    appended.wait().unwrap();
    start
}

fn committed_record_count(partition: &Partition, from: u64) -> usize {
    partition.read(Offset(from), ReadOptions::new()).unwrap().records().count()
}

#[test]
fn append_at_checks_log_end_offset() {
    let partition = open_on(&MemoryStorage::new(1), PartitionConfig::new());
    let _ = partition.append_at(Offset(0), &mut batch(2, 10, 1)).unwrap();
    let error = partition.append_at(Offset(0), &mut batch(2, 10, 1)).unwrap_err();
    assert!(matches!(error, Error::LogEndOffsetMismatch { expected: Offset(0), actual: Offset(2), .. }), "{error}");
    let _ = partition.append_at(Offset(2), &mut batch(1, 10, 1)).unwrap();
}

#[test]
fn batch_builder_is_reusable_after_append() {
    let partition = open_on(&MemoryStorage::new(1), PartitionConfig::new());
    let mut builder = BatchBuilder::new();
    for round in 0..10_u64 {
        builder.push(&Record::new("v").key("k")).unwrap();
        assert_eq!(partition.append(&mut builder).unwrap().offsets, Offset(round)..Offset(round + 1));
        assert!(builder.is_empty());
    }
}

#[test]
fn sync_to_makes_records_visible() {
    let partition = open_on(&MemoryStorage::new(1), PartitionConfig::new().durability(Durability::Sync));
    let _ = partition.append(&mut batch(2, 10, 1)).unwrap();
    let _ = partition.append(&mut batch(2, 10, 1)).unwrap();
    assert_eq!((partition.synced_offset(), partition.high_watermark()), (Offset(0), Offset(0)));
    assert_eq!(committed_record_count(&partition, 0), 0, "records must be hidden until they are durable");
    let to_log_end = ReadOptions::new().up_to(ReadLimit::LogEnd);
    assert_eq!(partition.read(Offset(0), to_log_end).unwrap().records().count(), 4);
    partition.sync_to(Offset(2)).unwrap();
    assert_eq!(partition.synced_offset(), Offset(4), "a sync covers everything written so far");
    assert_eq!(committed_record_count(&partition, 0), 4);
}

/// With `Durability::Os`, appends do not sync, but an explicit sync still makes them survive a power loss.
#[test]
fn explicit_sync_works_with_os_durability() {
    let storage = MemoryStorage::new(1);
    let partition = open_on(&storage, PartitionConfig::new().durability(Durability::Os).segment_bytes(300));
    for _ in 0..5 {
        append(&partition, 1, 150);
    }
    assert_eq!((partition.high_watermark(), partition.synced_offset()), (Offset(5), Offset(0)));
    partition.sync().unwrap();
    assert_eq!(partition.synced_offset(), Offset(5));
    let partition = open_on(&storage.crash(3), PartitionConfig::new().durability(Durability::Os));
    assert_eq!(partition.log_end_offset(), Offset(5), "synced records must survive a power loss");
}

/// `maintain` syncs sealed segments outside the append path, so recovery verifies only the active segment.
#[test]
fn recovery_skips_synced_segments() {
    let storage = MemoryStorage::new(1);
    let config = PartitionConfig::new().durability(Durability::Os).segment_bytes(300);
    let partition = open_on(&storage, config.clone());
    for _ in 0..6 {
        append(&partition, 1, 150);
    }
    let verified = |storage: &MemoryStorage| open_on(&storage.snapshot(), config.clone()).recovery().segments_verified;
    assert_eq!(verified(&storage), 6);
    let clock = ManualClock::at(Timestamp(1_000_000));
    clock.advance(Duration::from_secs(60));
    assert_eq!(partition.maintain_at(clock.now()).unwrap().segments_synced, 5);
    assert_eq!((verified(&storage), partition.synced_offset()), (1, Offset(5)));
    let partition = open_on(&storage.crash(1), config);
    assert!(partition.log_end_offset() >= Offset(5));
}

#[test]
fn truncation_below_high_watermark_requires_force() {
    let partition = open_on(&MemoryStorage::new(1), PartitionConfig::new().segment_bytes(400));
    for _ in 0..6 {
        append(&partition, 3, 40);
    }
    let error = partition.truncate_to(Offset(4), TruncateMode::UncommittedOnly).unwrap_err();
    assert!(matches!(error, Error::BelowHighWatermark { high_watermark: Offset(18), .. }), "{error}");
    assert_eq!(partition.log_end_offset(), Offset(18));
    // Offset 4 is in the batch 3..6, which is removed entirely.
    assert_eq!(partition.truncate_as_follower(Offset(4), TruncateMode::Force).unwrap(), Offset(3));
    assert_eq!((partition.log_end_offset(), partition.high_watermark()), (Offset(3), Offset(3)));
    assert_eq!(append(&partition, 1, 10), Offset(3));
    assert_eq!(partition.truncate_to(Offset(100), TruncateMode::UncommittedOnly).unwrap(), Offset(4));
    assert_eq!(partition.truncate_to(Offset(0), TruncateMode::Force).unwrap(), Offset(0));
    assert_eq!(append(&partition, 1, 10), Offset(0));
}

#[test]
fn epoch_end_offsets_follow_truncation() {
    let storage = MemoryStorage::new(1);
    let config = PartitionConfig::new().high_watermark_mode(HighWatermarkMode::Manual);
    let partition = open_on(&storage, config.clone());
    append(&partition, 2, 10);
    partition.begin_leader_epoch(LeaderEpoch(3)).unwrap();
    append(&partition, 2, 10);
    partition.begin_leader_epoch(LeaderEpoch(5)).unwrap();
    append(&partition, 1, 10);
    let end_of = |epoch| partition.end_offset_for_epoch(LeaderEpoch(epoch)).map(|(epoch, end)| (epoch.0, end.0));
    assert_eq!(
        [end_of(0), end_of(1), end_of(3), end_of(4), end_of(5), end_of(6)],
        [Some((0, 2)), Some((0, 2)), Some((3, 4)), Some((3, 4)), Some((5, 5)), None]
    );
    let epochs: Vec<_> = partition
        .read(Offset(0), ReadOptions::new().up_to(ReadLimit::LogEnd))
        .unwrap()
        .batches()
        .iter()
        .map(|batch| batch.header().leader_epoch().unwrap().0)
        .collect();
    assert_eq!(epochs, [0, 3, 5]);
    partition.truncate_as_follower(Offset(3), TruncateMode::UncommittedOnly).unwrap();
    assert_eq!((end_of(0), end_of(3)), (Some((0, 2)), None), "offset 3 was in the first batch of epoch 3");
    // In manual mode the application assigns epochs, so recovery does not start a new one.
    let partition = open_on(&storage.kill(), config);
    assert!(!partition.recovery().clean_shutdown && partition.recovery().new_leader_epoch.is_none());
}

/// The application advances the high watermark, but records stay hidden until they are durable.
#[test]
fn manual_high_watermark_is_capped_at_durable_offset() {
    let storage = MemoryStorage::new(1);
    let config = PartitionConfig::new().high_watermark_mode(HighWatermarkMode::Manual);
    let partition = open_on(&storage, config.clone());
    append(&partition, 4, 10);
    assert_eq!(partition.high_watermark(), Offset(0));
    partition.advance_high_watermark(Offset(2)).unwrap();
    assert_eq!(partition.high_watermark(), Offset(2));
    let _ = partition.append(&mut batch(2, 10, 1)).unwrap();
    partition.advance_high_watermark(Offset(6)).unwrap();
    assert_eq!(partition.high_watermark(), Offset(4), "the last batch is not durable");
    partition.sync().unwrap();
    assert_eq!(partition.high_watermark(), Offset(6));
    partition.advance_high_watermark(Offset(1)).unwrap();
    assert_eq!(partition.high_watermark(), Offset(6));
    partition.close().unwrap();
    assert_eq!(open_on(&storage, config).high_watermark(), Offset(6), "the high watermark must be checkpointed");
}

#[test]
fn deletes_records_of_compacted_partition() {
    let config = PartitionConfig::new().cleanup_policy(taffrail::CleanupPolicy::Compact);
    let partition = open_on(&MemoryStorage::new(1), config);
    let mut batch = taffrail::BatchBuilder::new();
    batch.push(&taffrail::Record::new("value").key("key")).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
    assert_eq!(partition.delete_records(Offset(1)).unwrap(), Offset(1));
}

#[test]
fn pin_limits_log_start_offset() {
    let partition = open_on(&MemoryStorage::new(1), PartitionConfig::new().segment_bytes(400));
    for _ in 0..8 {
        append(&partition, 2, 100);
    }
    let pin = partition.pin(Offset(5)).unwrap();
    assert_eq!(pin.offset(), Offset(5));
    assert!(matches!(partition.delete_records(Offset(11)), Err(Error::OffsetPinned { pinned: Offset(5), .. })));
    assert_eq!(partition.log_start_offset(), Offset(0));
    assert_eq!(partition.delete_records(Offset(5)).unwrap(), Offset(5));
    drop(pin);
    assert_eq!(partition.delete_records(Offset(11)).unwrap(), Offset(11));
    let before = partition.stats();
    assert_eq!((before.log_start_offset, before.log_end_offset), (Offset(11), Offset(16)));
    assert!(before.segments <= 4, "segments below the log start offset must be deleted: {before:?}");
    // The batch that contains the log start offset is returned whole, but iteration skips its earlier records.
    let fetched = partition.read(Offset(11), ReadOptions::new()).unwrap();
    assert_eq!(fetched.records().next().unwrap().offset(), Offset(11));
    assert_eq!(fetched.batches().iter().next().unwrap().header().base_offset(), Offset(10));
    // Deleting every record leaves a single empty segment.
    assert_eq!(partition.delete_records(partition.high_watermark()).unwrap(), Offset(16));
    let after = partition.stats();
    assert_eq!((after.segments, after.bytes), (1, 0));
    assert_eq!(append(&partition, 1, 10), Offset(16));
}

#[test]
fn log_start_offset_survives_power_loss() {
    for seed in 0..20 {
        let storage = MemoryStorage::new(seed);
        let partition = open_on(&storage, PartitionConfig::new().segment_bytes(400));
        for _ in 0..6 {
            append(&partition, 2, 100);
        }
        partition.delete_records(Offset(7)).unwrap();
        let partition = open_on(&storage.crash(seed), PartitionConfig::new());
        assert_eq!(partition.log_start_offset(), Offset(7), "seed {seed}");
        let remaining: usize = read_content(&partition).values().map(Vec::len).sum();
        assert_eq!(remaining, 6, "the batch containing the log start offset must be complete");
    }
}

#[test]
fn custom_predicate_deletes_segments() {
    let partition = open_on(&MemoryStorage::new(1), PartitionConfig::new().segment_bytes(400));
    for _ in 0..8 {
        append(&partition, 2, 100);
    }
    let removed = partition.delete_segments_while(|segment| segment.end_offset <= Offset(9)).unwrap();
    assert!(!removed.is_empty() && removed.iter().all(|removed| removed.end_offset <= Offset(9)));
    assert_eq!(partition.log_start_offset(), removed.last().unwrap().end_offset);
}

/// Uses five segments of equal size with one record each. Each case has the retention size, in units of half a segment,
/// and the expected log start offset.
#[test]
fn retention_deletes_segments_above_the_size_limit() {
    for (half_segments, expected_start) in [(5, 2), (1, 4), (10, 0)] {
        let storage = MemoryStorage::new(1);
        let segment_bytes = 300;
        let config = PartitionConfig::new().segment_bytes(segment_bytes).durability(Durability::Os);
        let probe = open_on(&storage, config.clone());
        append(&probe, 1, 150);
        let segment = probe.stats().bytes;
        let keep = segment * half_segments / 2;
        let storage = MemoryStorage::new(1);
        let partition = open_on(&storage, config.retention(Retention::forever().bytes(keep)));
        for _ in 0..5 {
            append(&partition, 1, 150);
        }
        assert_eq!(partition.stats().segments, 5);
        let clock = ManualClock::at(Timestamp(1_000_000));
        let report = partition.maintain_at(clock.now()).unwrap();
        assert_eq!(
            partition.log_start_offset(),
            Offset(expected_start),
            "retention limit of {half_segments} half segments"
        );
        assert_eq!(report.deleted_segments.len() as u64, expected_start);
        assert_eq!(partition.log_end_offset(), Offset(5));
    }
}

/// Retention counts from the append, and stops at the first segment that has not expired.
#[test]
fn retention_deletes_expired_segments() {
    let config = PartitionConfig::new()
        .segment_bytes(300)
        .durability(Durability::Os)
        .retention(Retention::forever().age(Duration::from_millis(100)));
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    let builder = Partition::builder("wal-0").config(config).storage(MemoryStorage::new(1).shared());
    let partition = builder.clock(clock.clone()).open().unwrap();
    for (delay, timestamp) in [(0, 999_999), (50, 10), (0, 10)] {
        clock.advance(Duration::from_millis(delay));
        let _ = partition.append(&mut batch(1, 150, timestamp)).unwrap();
    }
    clock.advance(Duration::from_millis(100));
    assert_eq!(partition.maintain().unwrap().deleted_segments.len(), 1, "the others are exactly 100 ms old");
    assert_eq!(partition.log_start_offset(), Offset(1));
    clock.advance(Duration::from_millis(1));
    assert_eq!(partition.maintain().unwrap().deleted_segments.len(), 2);
    assert_eq!(partition.log_start_offset(), Offset(3));
}

#[test]
fn segment_rolls_by_record_timestamp() {
    let config = PartitionConfig::new().max_segment_age(Some(Duration::from_millis(10))).durability(Durability::Os);
    let partition = open_on(&MemoryStorage::new(1), config);
    for (timestamp, segments) in [(1_000, 1), (1_010, 1), (1_011, 2), (500, 2)] {
        let _ = partition.append(&mut batch(1, 10, timestamp)).unwrap();
        assert_eq!(partition.stats().segments, segments, "after the record with timestamp {timestamp}");
    }
}

#[test]
fn read_finds_segment_for_offset() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("orders-2");
    let partition =
        Partition::open(&path, PartitionConfig::new().high_watermark_mode(HighWatermarkMode::Manual)).unwrap();
    // Follower appends allow offset gaps, so each segment needs only two batches: one at its first offset and one at
    // its last.
    for (base, next) in [(0, 1_000_000), (1_000_000, 2_000_000), (2_000_000, 3_000_000), (3_000_000, 3_000_010)] {
        let mut builder = batch(1, 10, 1);
        builder.set_base_offset(Offset(base));
        builder.set_leader_epoch(LeaderEpoch(0));
        let _ = partition.append_as_follower(builder.encode().unwrap(), LeaderEpoch(0)).unwrap();
        let mut last = batch(1, 10, 1);
        last.set_base_offset(Offset(next - 1));
        last.set_leader_epoch(LeaderEpoch(0));
        let _ = partition.append_as_follower(last.encode().unwrap(), LeaderEpoch(0)).unwrap();
        if next % 1_000_000 == 0 {
            partition.roll().unwrap();
        }
    }
    let names: Vec<_> = fs::read_dir(&path)
        .unwrap()
        .filter_map(|entry| entry.unwrap().file_name().into_string().ok())
        .filter(|name| name.ends_with(".log"))
        .collect();
    for base in ["00000000000000000000", "00000000000001000000", "00000000000002000000", "00000000000003000000"] {
        assert!(names.contains(&format!("{base}.log")), "{names:?}");
    }
    let options =
        ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted).up_to(ReadLimit::LogEnd).max_bytes(1);
    let first_of = |offset: u64| {
        let fetched = partition.read(Offset(offset), options).unwrap();
        fetched.batches().iter().next().map(|batch| batch.header().base_offset().0)
    };
    assert_eq!(first_of(2_350_000), Some(2_999_999));
    assert_eq!(first_of(2_000_000), Some(2_000_000));
    assert_eq!(first_of(1_999_999), Some(1_999_999));
    assert_eq!(first_of(3_000_000), Some(3_000_000));
    let error = partition.read(partition.log_end_offset().plus(1), options).unwrap_err();
    assert!(
        matches!(error, Error::OffsetOutOfRange { log_start_offset: Offset(0), log_end_offset: Offset(3_000_010), .. }),
        "{error}"
    );
}

#[test]
fn copy_of_a_closed_partition_opens_under_another_name() {
    let directory = tempfile::tempdir().unwrap();
    let [source, target] = ["wal-0", "copy"].map(|name| directory.path().join(name));
    let config = PartitionConfig::new().segment_bytes(500);
    let partition = Partition::open(&source, config.clone()).unwrap();
    for _ in 0..9 {
        append(&partition, 2, 100);
    }
    partition.delete_records(Offset(3)).unwrap();
    let before = read_content(&partition);
    partition.close().unwrap();
    crate::support::trees::copy_tree(&source, &target);
    let copy = Partition::open(&target, config).unwrap();
    assert!(copy.recovery().clean_shutdown && !copy.recovery().imported);
    assert_eq!((copy.log_start_offset(), read_content(&copy)), (Offset(3), before));
    assert_eq!(append(&copy, 1, 10), Offset(18));
}

/// Follows the steps in the guide.
#[test]
fn copy_of_an_open_partition_keeps_its_offsets() {
    let source = open_on(&MemoryStorage::new(0), PartitionConfig::new());
    append(&source, 9, 100);
    source.delete_records(Offset(3)).unwrap();
    source.set_user_metadata(b"vote").unwrap();

    let copy = open_on(&MemoryStorage::new(0), PartitionConfig::new());
    let start = source.log_start_offset();
    let _pin = source.pin(start).unwrap();
    copy.reset_to(start).unwrap();
    let mut batch = BatchBuilder::new();
    for entry in source.range(..) {
        let entry = entry.unwrap();
        batch.push(&Record::from(&entry)).unwrap();
        let _unsynced = copy.append_at(entry.offset(), &mut batch).unwrap();
    }
    copy.set_user_metadata(&source.user_metadata().unwrap().unwrap()).unwrap();
    copy.sync().unwrap();

    assert_eq!((copy.log_start_offset(), copy.log_end_offset()), (Offset(3), Offset(9)));
    assert_eq!(committed_record_count(&copy, 3), 6);
    assert_eq!(copy.user_metadata().unwrap().unwrap(), b"vote".as_slice());
}

#[test]
fn stats_count_deleted_segments_held_by_readers() {
    let partition = open_on(&MemoryStorage::new(1), PartitionConfig::new().segment_bytes(400));
    for _ in 0..4 {
        append(&partition, 2, 150);
    }
    let fetched = partition.read(Offset(0), ReadOptions::new()).unwrap();
    partition.delete_records(Offset(8)).unwrap();
    let stats = partition.stats();
    assert!(stats.pending_delete_bytes > 0 && stats.oldest_pending_delete.is_some(), "{stats:?}");
    assert_eq!(fetched.records().count(), 2, "fetched data must stay readable");
    drop(fetched);
    assert_eq!(partition.stats().pending_delete_bytes, 0);
}

/// Reads and appends still work after the in-memory index is dropped.
#[test]
fn idle_partition_drops_its_index() {
    let storage = MemoryStorage::new(1);
    let config = PartitionConfig::new().index_interval_bytes(100).durability(Durability::Os);
    let partition = open_on(&storage, config);
    for _ in 0..200 {
        append(&partition, 1, 100);
    }
    let clock = ManualClock::at(Timestamp(1_000_000));
    assert!(!partition.maintain_at(clock.now()).unwrap().index_unloaded);
    clock.advance(Duration::from_secs(11));
    assert!(partition.maintain_at(clock.now()).unwrap().index_unloaded);
    for offset in [0, 77, 199] {
        let fetched = partition.read(Offset(offset), ReadOptions::new().max_bytes(1)).unwrap();
        assert_eq!(fetched.records().next().unwrap().offset(), Offset(offset));
    }
    assert_eq!(append(&partition, 1, 100), Offset(200));
    partition.close().unwrap();
    // The index must equal the one that recovery rebuilds.
    let index = storage.contents("data/wal-0/00000000000000000000.index").unwrap();
    let killed = storage.kill();
    killed.set_contents("data/wal-0/00000000000000000000.index", b"").unwrap();
    let partition = open_on(&killed, PartitionConfig::new().index_interval_bytes(100));
    partition.close().unwrap();
    assert_eq!(killed.contents("data/wal-0/00000000000000000000.index").unwrap(), index);
}

#[test]
fn retention_skips_pinned_segments() {
    let config = PartitionConfig::new()
        .segment_bytes(300)
        .durability(Durability::Os)
        .retention(Retention::forever().bytes(1).age(Duration::from_millis(1)));
    let partition = open_on(&MemoryStorage::new(1), config);
    for _ in 0..5 {
        append(&partition, 1, 150);
    }
    let pin = partition.pin(Offset(2)).unwrap();
    let clock = ManualClock::at(Timestamp(1_000_000));
    clock.advance(Duration::from_millis(2));
    assert_eq!(partition.maintain_at(clock.now()).unwrap().deleted_segments.len(), 2);
    assert_eq!(partition.log_start_offset(), Offset(2));
    drop(pin);
    partition.maintain_at(clock.now()).unwrap();
    assert_eq!(partition.log_start_offset(), Offset(5));
}

/// Opening removes the clean-shutdown file, so a later crash is detected.
#[test]
fn crash_after_a_clean_restart_is_detected() {
    for durability in [Durability::Sync, Durability::Os] {
        let storage = MemoryStorage::new(1);
        let config = || PartitionConfig::new().durability(durability);
        let partition = open_on(&storage, config());
        append(&partition, 1, 10);
        partition.close().unwrap();
        let partition = open_on(&storage, config());
        assert!(partition.recovery().clean_shutdown);
        append(&partition, 1, 10);
        let partition = open_on(&storage.kill(), config());
        assert!(!partition.recovery().clean_shutdown, "{durability:?}");
        assert_eq!(partition.log_end_offset(), Offset(2));
    }
}
