//! Tests explicit syncs with `Durability::Os`. Appends are acknowledged once written, but records covered by a
//! successful `sync` must also survive a power loss.
//!
//! `append(partition, count, value)` writes one batch of `count` records. `leader_batch(offset, value, leader_epoch)`
//! encodes a one-record batch for a follower append.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.

use taffrail::config::{Durability, HighWatermarkMode};
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::{Offset, Partition, PartitionConfig};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::wal::{DIRECTORY, append, append_as_follower, config, leader_batch, offsets, open};
use crate::support::{sample, wal};

fn os_config() -> PartitionConfig {
    config().durability(Durability::Os)
}

/// Opens a partition that runs `callback` once, right after the `nth` sync (counting from 1) of the file `name`.
fn open_hooked(
    storage: &MemoryStorage,
    name: &'static str,
    nth: u32,
    callback: impl Fn(&Partition) + Send + 'static,
) -> Partition {
    let hooked = HookedStorage::new(storage.shared());
    let partition = Partition::builder(DIRECTORY).config(os_config()).storage(hooked.shared()).open().unwrap();
    let other = partition.clone();
    let mut syncs = 0;
    hooked.set_non_reentrant_hook(HookPoint::AfterSync, move |path| {
        if path.ends_with(name) {
            syncs += 1;
            if syncs == nth {
                callback(&other);
            }
        }
    });
    partition
}

/// A segment that is appended to and rolled during its sync must remain on the list of unsynced segments.
#[test]
fn segment_appended_to_during_sync_is_synced_again() {
    // Run 60 seeds, with the hook on the first or the second sync.
    for (seed, nth) in (0..60).flat_map(|seed| [(seed, 1), (seed, 2)]) {
        let storage = MemoryStorage::new(seed);
        let partition = open_hooked(&storage, "00000000000000000003.log", nth, |partition| {
            append(partition, 1, "later");
            partition.roll().unwrap();
            append(partition, 1, "later still");
        });
        append(&partition, 3, "v");
        partition.roll().unwrap();
        append(&partition, 1, "v");
        partition.sync().unwrap();
        partition.sync().unwrap();
        let end = partition.log_end_offset();
        assert_eq!((partition.synced_offset(), nth > 1 || end == Offset(6)), (end, true));
        let partition = open(&storage.crash(seed), os_config());
        let actual = offsets(&partition).unwrap();
        assert_eq!(actual, (0..end.0).collect::<Vec<_>>(), "seed {seed}, sync {nth}");
    }
}

/// If the new segment's directory entry were never synced, a power loss could remove the file together with its synced
/// records.
#[test]
fn new_segment_directory_entry_is_synced_after_recovery() {
    for (manual_watermark, reopens) in [(true, true), (true, false), (false, true), (false, false)] {
        for seed in sample(0..60) {
            let config = || {
                if manual_watermark { os_config().high_watermark_mode(HighWatermarkMode::Manual) } else { os_config() }
            };
            let storage = MemoryStorage::new(seed);
            let partition = open(&storage, config());
            append(&partition, 3, "v");
            partition.close().unwrap();
            let partition = open(&storage, config());
            partition.roll().unwrap();
            let (storage, partition) = if reopens {
                partition.reopen().unwrap();
                (storage, partition)
            } else {
                let killed = storage.kill();
                let partition = open(&killed, config());
                (killed, partition)
            };
            append(&partition, 1, "acknowledged");
            partition.sync().unwrap();
            let end = open(&storage.crash(seed), config()).log_end_offset();
            assert_eq!(end, Offset(4), "manual watermark: {manual_watermark}, reopened: {reopens}, seed {seed}");
        }
    }
}

/// A failed append can leave an empty segment whose base offset is beyond the log end offset. If maintenance advanced
/// the synced offset to that base offset, later syncs would skip the records appended below it.
#[test]
fn synced_offset_never_exceeds_log_end_offset() {
    for seed in 0..40 {
        let storage = MemoryStorage::new(seed);
        let config = || os_config().high_watermark_mode(HighWatermarkMode::Manual);
        let partition = open(&storage, config());
        append(&partition, 3, "v");
        storage.fail_when(|operation| {
            let is_log = operation.path.extension().is_some_and(|e| e == "log");
            (operation.kind == OperationKind::Write && is_log).then_some(Fault::NoSpace)
        });
        append_as_follower(&partition, &leader_batch(3 + (1 << 32), "far", 0)).unwrap_err();
        storage.clear_faults();
        partition.maintain_at(wal::far_future()).unwrap();
        assert!(partition.synced_offset() <= partition.log_end_offset());
        append(&partition, 2, "acknowledged");
        partition.sync().unwrap();
        assert_eq!(open(&storage.crash(seed), config()).log_end_offset(), Offset(5), "seed {seed}");
    }
}

/// A truncation that was killed before its sync looks complete to the next process, so repeating it changes no file.
#[test]
fn truncation_that_is_repeated_after_a_kill_survives_power_loss() {
    // An automatic high watermark would start a new leader epoch, which makes recovery cut the returning records.
    let config = os_config().high_watermark_mode(HighWatermarkMode::Manual);
    // These offsets are inside a batch, between two batches, and between two segments.
    for end in [3, 2, 4] {
        for operations in 0.. {
            let storage = MemoryStorage::new(operations);
            let partition = open(&storage, config.clone());
            append(&partition, 2, "v");
            append(&partition, 2, "v");
            partition.roll().unwrap();
            append(&partition, 2, "v");
            partition.sync().unwrap();
            storage.kill_at(storage.operation_count() + operations);
            let result = partition.truncate_to(Offset(end), TruncateMode::Force);
            if !storage.is_killed() {
                result.unwrap();
                break;
            }

            let storage = storage.kill();
            let partition = open(&storage, config.clone());
            partition.truncate_to(Offset(end), TruncateMode::Force).unwrap();

            for seed in 0..4 {
                let partition = open(&storage.snapshot().crash(operations + seed), config.clone());
                let case = format!("truncated to {end}, killed after {operations} operations, seed {seed}");
                assert!(partition.recovery().is_intact(), "{case}: {:?}", partition.recovery());
                assert_eq!(offsets(&partition).unwrap(), (0..end).collect::<Vec<_>>(), "{case}");
            }
        }
    }
}
