//! Tests for the life cycle of a compaction round: interruption, `compact_all` during a round, the cost of the segment
//! swap, and retries. A *round* is one pass of the cleaner: it records the latest offset of each key in its *offset
//! map*, rewrites the segments, and swaps them in.
//!
//! The `put` helpers append one batch of (key, value, timestamp) rows. `record_lines` formats each committed record as
//! "offset key value", with "-" for null.

use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::config::CleanupPolicy;
use taffrail::partition::{CompactionStatus, CompactionStopReason};
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::{Error, ErrorKind, Partition, Timestamp};

use crate::support::compacted::*;

/// The default of `CleanerConfig::backoff`.
const CLEANER_BACKOFF: Duration = Duration::from_secs(15);

/// Appends 20 records with three distinct keys in four segments. The record values count up from `first`.
fn fill(partition: &Partition, first: u64) {
    for n in first..first + 20 {
        put(partition, &[(Some(&format!("k{}", n % 3)), Some(&format!("{n}")), 1)]);
        if n % 5 == 4 {
            partition.roll().unwrap();
        }
    }
}

/// Runs the smallest possible compaction step, and asserts that the round is still in progress.
fn step_round(partition: &Partition) {
    assert!(matches!(partition.compact_at(at_millis(1000), 1).unwrap(), CompactionStatus::InProgress { .. }));
}

/// Compacts until the round ends. Returns `None` if there is nothing to compact.
fn finish_round(partition: &Partition) -> Option<CompactionStopReason> {
    loop {
        match partition.compact_at(at_millis(1000), 1).unwrap() {
            CompactionStatus::Finished(report) => return Some(report.stop_reason),
            CompactionStatus::Idle => return None,
            _ => {}
        }
    }
}

fn cleaned_file_count(storage: &MemoryStorage) -> usize {
    storage.paths().iter().filter(|path| path.extension().is_some_and(|extension| extension == "cleaned")).count()
}

/// An in-flight round must not remove records after compaction is disabled.
#[test]
fn policy_change_interrupts_round() {
    for steps in 1..12 {
        let (partition, storage, _clock) = new_partition(config());
        fill(&partition, 0);
        (0..steps).for_each(|_| step_round(&partition));
        let before = record_lines(&partition);
        partition.set_config(config().cleanup_policy(CleanupPolicy::Delete)).unwrap();
        if steps % 2 == 0 {
            let report = partition.maintain().unwrap().compaction.unwrap();
            assert_eq!(report.stop_reason, CompactionStopReason::Interrupted);
        } else {
            assert_eq!(finish_round(&partition), Some(CompactionStopReason::Interrupted));
        }
        assert_eq!(cleaned_file_count(&storage), 0);
        assert_eq!((finish_round(&partition), record_lines(&partition)), (None, before), "after {steps} steps");
        assert!(matches!(partition.compact_all_at(at_millis(1000)), Err(Error::CleanupPolicyMismatch { .. })));
    }
}

#[test]
fn longer_min_lag_interrupts_round() {
    let (partition, ..) = new_partition(config());
    fill(&partition, 0);
    step_round(&partition);
    partition.set_config(config().min_compaction_lag(Duration::from_secs(2))).unwrap();
    assert_eq!(finish_round(&partition), Some(CompactionStopReason::Interrupted));
    assert_eq!(
        (finish_round(&partition), record_lines(&partition).len()),
        (None, 20),
        "all records are within the minimum lag"
    );
    partition.set_config(config().min_compaction_lag(Duration::from_millis(10))).unwrap();
    step_round(&partition);
    partition.set_config(config()).unwrap();
    assert_eq!(
        finish_round(&partition),
        Some(CompactionStopReason::Complete),
        "a shorter lag must not interrupt the round"
    );
}

#[test]
fn longer_delete_retention_interrupts_round() {
    let with_retention = |millis| config().delete_retention(Duration::from_millis(millis));
    let (partition, ..) = new_partition(with_retention(100));
    put(&partition, &[(Some("a"), None, 1)]);
    partition.roll().unwrap();
    step_round(&partition);
    partition.set_config(with_retention(200)).unwrap();
    assert_eq!(finish_round(&partition), Some(CompactionStopReason::Interrupted));
    assert_eq!(finish_round(&partition), Some(CompactionStopReason::Complete));
    assert_eq!(headers(&partition)[0].delete_horizon(), Some(Timestamp(1200)));
}

/// Before `compact_all` reports `Complete`, it must also compact the segments that were rolled after the in-flight
/// round started.
#[test]
fn compact_all_continues_after_in_flight_round() {
    let (partition, ..) = new_partition(config());
    fill(&partition, 0);
    step_round(&partition);
    fill(&partition, 20);
    let report = partition.compact_all_at(at_millis(1000)).unwrap();
    assert_eq!((report.stop_reason, report.cleaned_offset.0, report.rounds), (CompactionStopReason::Complete, 40, 2));
    assert_eq!(record_lines(&partition), ["37 k1 37", "38 k2 38", "39 k0 39"]);
}

/// A swap blocks appends, so the number of directory syncs in a swap must not grow with the number of segments.
#[test]
fn segment_swap_uses_bounded_directory_syncs() {
    // Returns the number of segments after compaction and the number of directory syncs.
    let syncs = |segment_bytes: u32| {
        let (partition, storage, _) = new_partition(config());
        for n in 0..60_u64 {
            put(&partition, &[(Some(&format!("key-{n}")), Some(&"v".repeat(100)), 1)]);
        }
        partition.roll().unwrap();
        partition.set_config(config().segment_bytes(segment_bytes)).unwrap();
        storage.record_history();
        let report = partition.compact_all_at(at_millis(1000)).unwrap();
        let count = storage.history().iter().filter(|operation| operation.kind == OperationKind::SyncDirectory).count();
        assert_eq!(report.segments_before, 1);
        (report.segments_after, count)
    };
    let ((single_segments, single_syncs), (split_segments, split_syncs)) = (syncs(1 << 20), syncs(500));
    assert!(single_segments == 1 && split_segments >= 20, "{split_segments} segments");
    assert!(
        split_syncs <= single_syncs + 1,
        "{single_syncs} syncs for one segment, {split_syncs} for {split_segments}"
    );
}

/// A single retriable I/O error must not make the partition uncleanable.
#[test]
fn transient_error_is_retried() {
    let (partition, storage, clock) = new_partition(config());
    fill(&partition, 0);
    storage.fail_at(storage.operation_count() + 1, Fault::Io);
    let error = partition.compact_all().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Retriable);
    assert!(matches!(partition.compaction_error(), Some(Error::Io { .. })), "the error must be reported");
    assert_eq!(partition.compact(1).unwrap(), CompactionStatus::Idle);
    clock.advance(CLEANER_BACKOFF);
    assert!(matches!(partition.compact(1), Ok(CompactionStatus::InProgress { .. })));
    assert_eq!(finish_round(&partition), Some(CompactionStopReason::Complete));
    assert!(partition.compaction_error().is_none() && record_lines(&partition).len() == 3);
}

#[test]
fn persistent_error_exhausts_retries() {
    let (partition, storage, clock) = new_partition(config());
    fill(&partition, 0);
    storage.fail_when(|operation| (operation.kind == OperationKind::Create).then_some(Fault::Io));
    storage.record_history();
    let attempts = || storage.history().iter().filter(|operation| operation.kind == OperationKind::Create).count();
    let mut tried_at = Vec::new();
    for tick in 0..200 {
        let before = attempts();
        clock.advance(CLEANER_BACKOFF);
        assert!(!matches!(partition.compact(1 << 20), Ok(CompactionStatus::Finished(_))));
        tried_at.extend((attempts() > before).then_some(tick));
    }
    assert_eq!(tried_at, [0, 1, 3, 6, 10, 15, 21, 28, 36, 45], "retries must back off and then stop");
    storage.clear_faults();
    assert!(
        matches!(partition.compact_all_at(at_millis(1)), Err(Error::Io { .. })),
        "the error must persist until reopen"
    );
    partition.reopen().unwrap();
    partition.roll().unwrap();
    partition.compact_all_at(at_millis(1)).unwrap();
    assert_eq!(record_lines(&partition).len(), 3);
}

/// The batch checksum does not cover the leader epoch, so the cleaner must validate the epoch before it copies the
/// batch.
#[test]
fn corrupt_leader_epoch_is_detected() {
    let (partition, storage, _clock) = new_partition(config());
    fill(&partition, 0);
    // Byte 15 is in the leader epoch of the first batch.
    storage.flip_bit(format!("{PATH}/00000000000000000005.log"), 15, 1).unwrap();
    let error = partition.compact_all().unwrap_err();
    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
    assert_eq!(partition.stats().segments, 5, "no segment should be swapped");
}

#[test]
fn repeated_checks_for_compaction_work_do_no_io() {
    let lag = Duration::from_millis(1);
    let config = config().min_compaction_lag(lag).max_compaction_lag(Some(Duration::from_secs(1_000_000)));
    let (partition, storage, clock) = new_partition(config);
    fill(&partition, 0);
    partition.compact_all().unwrap();
    put(&partition, &[(Some("k0"), Some("more"), 1)]);
    partition.roll().unwrap();
    assert_eq!(partition.compact(1).unwrap(), CompactionStatus::Idle);
    let before = storage.operation_count();
    for _ in 0..100 {
        assert_eq!(partition.compact(1).unwrap(), CompactionStatus::Idle);
    }
    assert_eq!(storage.operation_count(), before);
    assert_eq!(clock.wall(), Timestamp(1000));
}

/// Closing and truncating wait for the current step, so a few small batches must not make it arbitrarily long.
#[test]
#[cfg(feature = "zstd")]
fn highly_compressed_batches_use_up_the_budget_of_both_passes() {
    const BATCHES: usize = 8;
    const BUDGET_BYTES: u64 = 32 << 10;
    let (partition, ..) = new_partition(config());
    let value = "0".repeat(1 << 20);
    for key in 0..BATCHES {
        let mut batch = taffrail::BatchBuilder::new().compression(taffrail::Compression::Zstd);
        push(&mut batch, (Some(&key.to_string()), Some(&value), 1));
        append(&partition, &mut batch);
        partition.roll().unwrap();
    }
    assert!(partition.stats().bytes < BUDGET_BYTES / 4);
    let mut steps = 0;
    while let CompactionStatus::InProgress { .. } = partition.compact(BUDGET_BYTES).unwrap() {
        steps += 1;
    }
    assert_eq!(steps, 2 * BATCHES, "each pass should stop after each batch");
}
