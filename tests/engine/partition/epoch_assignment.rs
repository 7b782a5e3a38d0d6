//! Tests that a leader epoch is never reused, even if all of its records are lost. Readers and followers rely on epochs
//! to detect log truncation (KIP-320).
//!
//! `append(partition, count, value)` writes one batch of `count` records. `leader_batch(offset, value, leader_epoch)`
//! encodes a one-record batch for a follower append.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.

use taffrail::config::{Durability, HighWatermarkMode};
use taffrail::partition::TruncateMode;
use taffrail::storage::MemoryStorage;
use taffrail::types::LeaderEpoch;
use taffrail::{Offset, Partition, PartitionConfig};

use crate::support::wal::{
    DIRECTORY, append, append_as_follower, append_unsynced, config, leader_batch, open, try_open,
};

fn manual_watermark_config() -> PartitionConfig {
    config().high_watermark_mode(HighWatermarkMode::Manual)
}

/// The ways in which [`restart`] can restart a partition.
const RESTART_KINDS: [&str; 3] = ["closed", "killed", "reopened"];

fn restart(storage: &MemoryStorage, partition: Partition, kind: &str, config: PartitionConfig) -> Partition {
    match kind {
        "closed" => partition.close().unwrap(),
        "killed" => return open(&storage.kill(), config),
        _ => {
            partition.reopen().unwrap();
            return partition;
        }
    }
    open(storage, config)
}

/// If the replacement records reused the truncated epoch, immediately or after a restart, readers could not detect the
/// truncation.
#[test]
fn forced_truncation_starts_new_epoch() {
    for kind in RESTART_KINDS {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage, config());
        append(&partition, 10, "a");
        let storage = storage.kill();
        let partition = open(&storage, config());
        append(&partition, 10, "seen");
        assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(1)), Some((LeaderEpoch(1), Offset(20))));
        partition.truncate_to(Offset(10), TruncateMode::Force).unwrap();
        let new_epoch = partition.leader_epoch();
        assert!(new_epoch > LeaderEpoch(1), "{kind}");
        assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(1)), Some((LeaderEpoch(0), Offset(10))), "{kind}");
        let partition = restart(&storage, partition, kind, config());
        assert!(partition.leader_epoch() >= new_epoch, "{kind}");
        append(&partition, 10, "other");
        assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(1)), Some((LeaderEpoch(0), Offset(10))), "{kind}");
    }
}

#[test]
fn forced_truncation_within_epoch_starts_new_epoch() {
    let partition = open(&MemoryStorage::new(1), config());
    append(&partition, 5, "a");
    append(&partition, 5, "seen");
    partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
    append(&partition, 5, "other");
    assert_eq!(partition.leader_epoch(), LeaderEpoch(1));
    assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(0)), Some((LeaderEpoch(0), Offset(5))));
}

#[test]
fn truncating_uncommitted_records_keeps_epoch() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    append(&partition, 5, "a");
    append_unsynced(&partition, 5, "b");
    partition.truncate_to(Offset(5), TruncateMode::UncommittedOnly).unwrap();
    assert_eq!(partition.leader_epoch(), LeaderEpoch(0));
}

#[test]
fn truncated_epoch_is_not_reused() {
    for kind in RESTART_KINDS {
        for mode in [HighWatermarkMode::Manual, HighWatermarkMode::Automatic] {
            for target in [0, 4] {
                let config = || config().high_watermark_mode(mode);
                let storage = MemoryStorage::new(1);
                let partition = open(&storage, config());
                append(&partition, 4, "a");
                partition.begin_leader_epoch(LeaderEpoch(5)).unwrap();
                append(&partition, 4, "b");
                partition.truncate_to(Offset(target), TruncateMode::Force).unwrap();
                let partition = restart(&storage, partition, kind, config());
                assert!(partition.leader_epoch() >= LeaderEpoch(5), "{kind}, {mode:?}, truncated to {target}");
                partition.begin_leader_epoch(LeaderEpoch(5)).unwrap_err();
                partition.begin_leader_epoch(LeaderEpoch(9)).unwrap();
            }
        }
    }
}

/// Covers two ways for an epoch to have no records. In the first, a power loss removes its records. In the second, the
/// epoch begins, but the next append is a follower append from an earlier epoch.
#[test]
fn empty_epoch_is_not_reused() {
    let mut lost = 0;
    for seed in 0..32 {
        let storage = MemoryStorage::new(seed);
        let partition = open(&storage, manual_watermark_config());
        append(&partition, 2, "a");
        append_unsynced(&partition, 2, "b");
        partition.begin_leader_epoch(LeaderEpoch(5)).unwrap();
        append_unsynced(&partition, 2, "c");
        let storage = storage.crash(seed);
        let partition = open(&storage, manual_watermark_config());
        lost += u32::from(partition.log_end_offset() < Offset(4));
        // The epoch must also survive a second recovery.
        let partition = restart(&storage, partition, "killed", manual_watermark_config());
        assert_eq!(partition.leader_epoch(), LeaderEpoch(5), "seed {seed}, end {}", partition.log_end_offset());
    }
    assert!(lost > 0);
    for kind in RESTART_KINDS {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage, manual_watermark_config());
        append(&partition, 2, "a");
        partition.begin_leader_epoch(LeaderEpoch(5)).unwrap();
        append_as_follower(&partition, &leader_batch(2, "b", 3)).unwrap();
        let partition = restart(&storage, partition, kind, manual_watermark_config());
        assert_eq!(partition.leader_epoch(), LeaderEpoch(5), "{kind}");
        assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(3)), Some((LeaderEpoch(3), Offset(3))), "{kind}");
        assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(5)), None, "{kind}: epoch 5 has no records");
    }
}

/// Truncation removes the empty epoch from the epoch cache, because a follower's next fetch must carry the epoch of its
/// last record. The partition must still remember the removed epoch, so that it is never begun again.
#[test]
fn truncation_at_log_end_removes_empty_epoch() {
    for kind in RESTART_KINDS {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage, manual_watermark_config());
        append(&partition, 2, "a");
        partition.begin_leader_epoch(LeaderEpoch(5)).unwrap();
        assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(5)), Some((LeaderEpoch(5), Offset(2))));
        assert_eq!(partition.truncate_to(Offset(2), TruncateMode::UncommittedOnly).unwrap(), Offset(2));
        assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(5)), None);
        let partition = restart(&storage, partition, kind, manual_watermark_config());
        assert_eq!(partition.leader_epoch(), LeaderEpoch(5), "{kind}");
        append(&partition, 2, "b");
        assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(5)), Some((LeaderEpoch(5), Offset(4))), "{kind}");
        assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(0)), Some((LeaderEpoch(0), Offset(2))), "{kind}");
    }
}

/// Recovery must start a new epoch even if all records of the previous one were lost.
#[test]
fn lost_epoch_is_not_reused() {
    let os_config = || config().durability(Durability::Os);
    let lost = (0..64).find_map(|seed| {
        let storage = MemoryStorage::new(seed);
        let partition = try_open(&storage, DIRECTORY, os_config()).unwrap();
        append(&partition, 3, "v");
        partition.sync().unwrap();
        let storage = storage.kill();
        let partition = try_open(&storage, DIRECTORY, os_config()).unwrap();
        assert_eq!(partition.leader_epoch(), LeaderEpoch(1));
        append(&partition, 5, "w");
        let partition = try_open(&storage.crash(seed), DIRECTORY, os_config()).unwrap();
        Some(partition).filter(|partition| partition.log_end_offset() == Offset(3))
    });
    let partition = lost.unwrap();
    assert_eq!(partition.leader_epoch(), LeaderEpoch(2));
    append(&partition, 5, "x");
    assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(1)), Some((LeaderEpoch(0), Offset(3))));
}

#[test]
fn empty_epoch_survives_clean_shutdown() {
    let storage = MemoryStorage::new(1);
    let manual_watermark_config = || config().high_watermark_mode(HighWatermarkMode::Manual);
    let partition = try_open(&storage, DIRECTORY, manual_watermark_config()).unwrap();
    append(&partition, 2, "v");
    partition.begin_leader_epoch(LeaderEpoch(5)).unwrap();
    partition.close().unwrap();
    assert_eq!(try_open(&storage, DIRECTORY, manual_watermark_config()).unwrap().leader_epoch(), LeaderEpoch(5));
}
