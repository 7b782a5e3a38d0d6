//! Tests that the next process repairs a failed sync.
//!
//! After a failed sync, a later sync does not cover the earlier writes, so recovery must write that data again.
//! Otherwise, the next sync or clean shutdown would wrongly report the data as synced. The file `sync-failed.taffrail`
//! records the failure, but a broken disk may not accept that file.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use taffrail::config::{Durability, HighWatermarkMode};
use taffrail::partition::{AppendInfo, TruncateMode};
use taffrail::storage::{Fault, MemoryStorage, Operation, OperationKind, Storage};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, Record, Result};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::wal;
use crate::support::wal::{DIRECTORY, append, config, offsets, open, try_open};

const SYNC_FAILED_FILE: &str = "data/wal-0/sync-failed.taffrail";

fn os_config() -> PartitionConfig {
    config().durability(Durability::Os)
}

fn fail_syncs(storage: &MemoryStorage) {
    storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
}

/// Returns the storage left by a process that runs `shut_down` while every sync fails.
fn storage_after_failed_sync(seed: u64, shut_down: impl Fn(Partition)) -> MemoryStorage {
    let storage = MemoryStorage::new(seed);
    let partition = open(&storage, os_config());
    append(&partition, 3, "v");
    partition.roll().unwrap();
    append(&partition, 2, "w");
    fail_syncs(&storage);
    shut_down(partition);
    storage.clear_faults();
    assert!(storage.contents(SYNC_FAILED_FILE).is_some(), "the failed sync must be recorded in {DIRECTORY}");
    storage.kill()
}

fn fail_sync_then_crash(partition: Partition) {
    assert!(matches!(partition.sync(), Err(Error::Poisoned { .. })));
    std::mem::forget(partition);
}

fn fail_on_close(partition: Partition) {
    assert!(partition.close().is_err());
}

/// Asserts that all records survive a power loss after the next process has run `make_durable`.
fn assert_survives_power_loss(make_durable: impl Fn(Partition), config: &PartitionConfig) {
    for seed in 0..32 {
        for shut_down in [fail_sync_then_crash, fail_on_close] {
            let storage = storage_after_failed_sync(seed, shut_down);
            make_durable(open(&storage, config.clone()));
            assert!(
                storage.contents(SYNC_FAILED_FILE).is_none(),
                "the file must be removed once the data is rewritten"
            );
            let storage = storage.crash(seed + 1);
            assert_eq!(offsets(&open(&storage, os_config())).unwrap(), (0..5).collect::<Vec<_>>());
        }
    }
}

#[test]
fn sync_after_restart_repairs_failed_sync() {
    assert_survives_power_loss(
        |partition| {
            partition.sync().unwrap();
            std::mem::forget(partition);
        },
        &os_config(),
    );
}

#[test]
fn close_after_restart_repairs_failed_sync() {
    assert_survives_power_loss(|partition| partition.close().unwrap(), &os_config());
}

#[test]
fn open_with_sync_durability_repairs_failed_sync() {
    assert_survives_power_loss(std::mem::forget, &config().durability(Durability::Sync));
}

#[test]
fn close_after_restart_repairs_failed_sync_that_could_not_be_recorded() {
    for seed in 0..32 {
        let storage = MemoryStorage::new(seed);
        let partition = open(&storage, os_config());
        append(&partition, 3, "v");
        storage.fail_from(storage.operation_count(), Fault::Io);
        fail_sync_then_crash(partition);
        storage.clear_faults();
        assert!(storage.contents(SYNC_FAILED_FILE).is_none());

        let storage = storage.kill();
        let partition = open(&storage, os_config());
        append(&partition, 2, "w");
        partition.close().unwrap();

        let partition = open(&storage.crash(seed), os_config());
        assert_eq!(offsets(&partition).unwrap(), [0, 1, 2, 3, 4], "seed {seed}");
    }
}

#[test]
fn recovery_rewrites_only_the_records_after_the_last_successful_sync() {
    let config = os_config().segment_bytes(1 << 20);
    let value = "v".repeat(5_000);
    for seed in 0..8 {
        let storage = MemoryStorage::new(seed);
        let partition = open(&storage, config.clone());
        for _ in 0..5 {
            append(&partition, 1, &value);
        }
        partition.sync().unwrap();
        let synced_bytes = partition.stats().bytes;
        for _ in 0..3 {
            append(&partition, 1, &value);
        }
        let unsynced_bytes = partition.stats().bytes - synced_bytes;
        storage.fail_from(storage.operation_count(), Fault::Io);
        fail_sync_then_crash(partition);
        storage.clear_faults();

        let storage = storage.kill();
        storage.record_history();
        open(&storage, config.clone()).close().unwrap();
        let mut rewritten_bytes = 0;
        for operation in storage.history() {
            if operation.kind == OperationKind::Write && operation.path.extension() == Some("log".as_ref()) {
                rewritten_bytes += operation.range.end - operation.range.start;
            }
        }
        assert_eq!(rewritten_bytes, unsynced_bytes);
        assert_eq!(offsets(&open(&storage.crash(seed), config.clone())).unwrap().len(), 8, "seed {seed}");
    }
}

#[test]
fn offline_repair_rewrites_the_records_that_it_declares_synced() {
    let config = os_config().segment_bytes(1 << 20);
    for seed in 0..8 {
        let storage = MemoryStorage::new(seed);
        let partition = open(&storage, config.clone());
        for _ in 0..4 {
            append(&partition, 1, &"v".repeat(5_000));
        }
        storage.fail_from(storage.operation_count(), Fault::Io);
        fail_sync_then_crash(partition);
        storage.clear_faults();

        // Give the repair a reason to run.
        let storage = storage.kill();
        let epochs = Path::new(DIRECTORY).join("leader-epoch-checkpoint");
        storage.open(&epochs, 0).unwrap().write(0, &[IoSlice::new(b"invalid")]).unwrap();
        let report = Verifier::new(DIRECTORY).storage(storage.shared()).repair(RepairMode::Write).unwrap();
        assert_ne!(report.repaired, []);
        assert_eq!(offsets(&open(&storage.crash(seed), config.clone())).unwrap(), [0, 1, 2, 3], "seed {seed}");
    }
}

/// Runs `first`, and starts `second` while the failure of its sync has been consumed but not yet returned. The
/// operating system reports a failure only once, so the sync of `second` succeeds on the disk.
fn assert_overlapping_call_fails(first: fn(&Partition) -> Result<()>, second: fn(&Partition) -> Result<()>) {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let partition = Partition::builder(DIRECTORY).config(os_config()).storage(storage.shared()).open().unwrap();
    (0..3).for_each(|_| wal::append_unsynced(&partition, 1, "v"));

    let (sender, outcome) = mpsc::channel();
    let hooks = storage.clone();
    let other_handle = partition.clone();
    storage.set_hook(HookPoint::BeforeSync, move |path| {
        if path.extension() != Some("log".as_ref()) {
            return Ok(());
        }
        hooks.clear_hooks();
        let handle = other_handle.clone();
        let sender = sender.clone();
        thread::spawn(move || sender.send(second(&handle)));
        // This only gives a call that does not wait the time to finish. The correct outcome does not depend on it.
        thread::sleep(Duration::from_millis(100));
        Err(io::Error::other("the writeback failed"))
    });
    first(&partition).unwrap_err();
    outcome.recv().unwrap().unwrap_err();
    assert_eq!(partition.synced_offset(), Offset(0));
}

#[test]
fn truncation_fails_if_an_overlapping_sync_fails() {
    let truncate = |partition: &Partition| partition.truncate_to(Offset(2), TruncateMode::Force).map(drop);
    assert_overlapping_call_fails(|partition| partition.sync(), truncate);
}

#[test]
fn close_fails_if_an_overlapping_sync_fails() {
    assert_overlapping_call_fails(|partition| partition.sync(), |partition| partition.clone().close());
}

#[test]
fn sync_fails_if_an_overlapping_sync_of_sealed_segments_fails() {
    let sync_sealed = |partition: &Partition| {
        partition.roll().unwrap();
        partition.maintain_at(wal::far_future()).map(drop)
    };
    assert_overlapping_call_fails(sync_sealed, |partition| partition.sync());
}

/// `sync-failed.taffrail` must remain until a recovery has rewritten the data successfully.
#[test]
fn failed_recovery_keeps_sync_failed_file() {
    let storage = storage_after_failed_sync(1, fail_sync_then_crash);
    storage.fail_when(|operation| (operation.kind == OperationKind::Write).then_some(Fault::Io));
    assert!(wal::try_open(&storage, DIRECTORY, os_config()).is_err());
    storage.clear_faults();
    assert!(storage.contents(SYNC_FAILED_FILE).is_some());
}

/// A failed open can leave `sync-failed.taffrail` behind, and the retry must remove it. Otherwise, in a cluster, an
/// intact replica would report at its next start that it may have lost records.
#[test]
fn retried_open_of_new_or_cleanly_closed_partition_removes_sync_failed_file() {
    for is_new in [true, false] {
        for failing_operation in 0.. {
            let storage = MemoryStorage::new(1);
            if !is_new {
                open(&storage, os_config()).close().unwrap();
            }
            let failing_operation = storage.operation_count() + failing_operation;
            storage.fail_at(failing_operation, Fault::Io);
            // The injected fault may make opening fail. If it succeeds, the partition is dropped immediately.
            let _ = wal::try_open(&storage, DIRECTORY, os_config());
            if storage.operation_count() <= failing_operation {
                break;
            }
            let _partition = open(&storage, os_config());
            assert!(storage.contents(SYNC_FAILED_FILE).is_none(), "operation {failing_operation} failed");
        }
    }
}

/// A file that stayed behind would make a replica report a possible loss after its next restart.
#[test]
fn recovery_fails_if_it_cannot_look_for_the_sync_failed_file() {
    let storage = storage_after_failed_sync(1, fail_sync_then_crash);
    storage.fail_when(|operation| {
        let is_lookup = operation.kind == OperationKind::Modified && operation.path.ends_with(SYNC_FAILED_FILE);
        is_lookup.then_some(Fault::Io)
    });
    assert!(wal::try_open(&storage, DIRECTORY, os_config()).is_err());
    storage.clear_faults();
    let _partition = open(&storage, os_config());
    assert!(storage.contents(SYNC_FAILED_FILE).is_none());
}

#[test]
fn power_loss_does_not_restore_sync_failed_file() {
    // With a manual high watermark, as in a cluster, recovery starts no new leader epoch. Saving a new epoch would sync
    // the directory, which would hide a missing sync after the removal of the file.
    let config = config().durability(Durability::Sync).high_watermark_mode(HighWatermarkMode::Manual);
    for seed in 0..32 {
        let storage = storage_after_failed_sync(seed, fail_sync_then_crash);
        std::mem::forget(open(&storage, config.clone()));
        assert!(storage.crash(seed).contents(SYNC_FAILED_FILE).is_none());
    }
}

/// If switching to `Durability::Sync` fails on a full disk, the retry must still sync the records that are already
/// visible.
#[test]
fn retried_switch_to_sync_durability_syncs_visible_records() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, os_config());
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("v").key("k")).unwrap();
    batch.set_producer(ProducerId(1), ProducerEpoch(0), Sequence(0));
    partition.append(&mut batch).and_then(AppendInfo::wait).unwrap();
    let disk_full = |operation: &Operation| operation.path.ends_with("flags.taffrail.tmp").then_some(Fault::NoSpace);
    storage.fail_when(disk_full);
    partition.set_config(config().durability(Durability::Sync)).unwrap_err();
    storage.clear_faults();
    partition.set_config(config().durability(Durability::Sync)).unwrap();
    let stats = partition.stats();
    assert_eq!((stats.high_watermark, stats.synced_offset), (Offset(1), Offset(1)));
}

#[test]
fn sync_after_failed_sync_is_durable_with_os_durability() {
    for seed in 0..16 {
        let storage = MemoryStorage::new(seed);
        let os_config = || config().durability(Durability::Os);
        let partition = try_open(&storage, DIRECTORY, os_config()).unwrap();
        append(&partition, 1, "a");
        partition.sync().unwrap();
        append(&partition, 1, "b");
        storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
        partition.sync().unwrap_err();
        storage.clear_faults();
        partition.reopen().unwrap();
        append(&partition, 1, "c");
        partition.sync().unwrap();
        assert_eq!(
            try_open(&storage.crash(seed), DIRECTORY, os_config()).unwrap().log_end_offset(),
            Offset(3),
            "seed {seed}"
        );
    }
}
