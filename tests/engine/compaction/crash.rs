//! Simulates a power loss or process crash at every storage operation of a compaction.
//!
//! Compaction rewrites consecutive segments together as a *group*. After recovery, each group must be entirely old or
//! entirely new, never mixed or missing.
//!
//! The `put` helpers append one batch of (key, value, timestamp) rows. `put_from_producer` first takes the producer id,
//! the base sequence and whether the batch is transactional.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.

use std::sync::Arc;

use bytes::Bytes;
use taffrail::clock::ManualClock;
use taffrail::config::{CleanerConfig, CleanupPolicy, Durability};
use taffrail::partition::{CompactionStatus, CompactionStopReason};
use taffrail::record::TransactionResult;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::types::IsolationLevel;
use taffrail::{Offset, Partition, PartitionConfig, Timestamp};

use crate::support::compacted::*;
use crate::support::damage::assert_verifies;
use crate::support::{counts, fault_stride};

/// Writes data that produces two kinds of segment group. Some groups have several segments, the last of which is fully
/// superseded. Other groups have so much remaining data that compaction splits them into several segments.
fn fill(partition: &Partition) {
    for round in 0..4_u64 {
        for n in 0..4_u64 {
            put(partition, &[(Some(&format!("k{n}")), Some(&format!("{round}")), 1)]);
        }
        if round == 1 {
            put_from_producer(partition, 9, 0, /* transactional */ true, &[(Some("k1"), Some("aborted"), 1)]);
            append_marker(partition, 9, TransactionResult::Aborted, 1);
        }
        partition.roll().unwrap();
    }
    for n in 0..8_u64 {
        put(partition, &[(Some(&format!("large-{n}")), Some(&"v".repeat(150)), 1)]);
    }
    put_from_producer(partition, 9, 1, /* transactional */ true, &[(Some("k0"), Some("aborted too"), 1)]);
    append_marker(partition, 9, TransactionResult::Aborted, 1);
    for n in 0..4_u64 {
        put(partition, &[(Some(&format!("k{n}")), Some("last"), 1)]);
    }
    partition.roll().unwrap();
    put(partition, &[(Some("k0"), Some("in active segment"), 1)]);
}

fn initial_config(durability: Durability) -> PartitionConfig {
    config().durability(durability).segment_bytes(1600)
}

/// Returns a configuration that makes cleaned segments smaller than the originals.
fn small_segment_config(durability: Durability) -> PartitionConfig {
    config().durability(durability).segment_bytes(700)
}

struct Fixture {
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
    partition: Partition,
}

fn setup(durability: Durability) -> Fixture {
    let storage = MemoryStorage::new(3);
    let clock = Arc::new(ManualClock::at(Timestamp(1000)));
    let partition = builder(&storage, &clock, initial_config(durability)).open().unwrap();
    fill(&partition);
    partition.sync().unwrap();
    partition.set_config(small_segment_config(durability)).unwrap();
    Fixture { storage, clock, partition }
}

/// Runs a compaction and returns the log's batches before it and after each segment swap.
fn compaction_stages(partition: &Partition) -> Vec<Vec<Bytes>> {
    let mut stages = vec![batches(partition)];
    loop {
        let step = partition.compact_at(at_millis(1000), 1).unwrap();
        let current = batches(partition);
        if stages.last() != Some(&current) {
            stages.push(current);
        }
        if let CompactionStatus::Finished(report) = step {
            assert_eq!(report.stop_reason, CompactionStopReason::Complete);
            assert!(report.segments_before > stages.len(), "expected a group with several segments: {report}");
            return stages;
        }
    }
}

fn file_names(storage: &MemoryStorage) -> Vec<String> {
    storage.paths().iter().filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned())).collect()
}

#[test]
fn segment_swap_is_atomic() {
    for durability in [Durability::Sync, Durability::Os] {
        let reference = setup(durability);
        let stages = compaction_stages(&reference.partition);
        let end = reference.partition.log_end_offset();
        let visible = read(&reference.partition, IsolationLevel::ReadCommitted);
        assert!(stages.len() >= 4, "{} stages", stages.len());
        let reference = setup(durability);
        let first_operation = reference.storage.operation_count();
        let report = reference.partition.compact_all_at(at_millis(1000)).unwrap();
        assert!(report.segments_after >= stages.len(), "expected a group to be split: {report}");
        let count = reference.storage.operation_count() - first_operation;
        let mut stage_hits = vec![0; stages.len()];
        for crash_point in (0..=count).step_by(fault_stride()) {
            for seed in 0..counts::CRASH_OUTCOMES.get() {
                let fixture = setup(durability);
                let first_operation = fixture.storage.operation_count();
                // Seed 0 simulates a process crash. The other seeds simulate power losses.
                match seed {
                    0 => fixture.storage.fail_from(first_operation + crash_point, Fault::Io),
                    _ => fixture.storage.crash_at(first_operation + crash_point),
                }
                // The injected fault may make the compaction fail.
                let _ = fixture.partition.compact_all_at(at_millis(1000));
                drop(fixture.partition);
                let survivor = if seed == 0 { fixture.storage.kill() } else { fixture.storage.crash(seed) };
                let context = format!("{durability:?}, operation {crash_point}, seed {seed}");
                // Some runs also crash during recovery.
                let survivor = crash_during_recovery(survivor, &fixture.clock, durability, crash_point + seed);
                let crashed = survivor.snapshot();
                let partition = builder(&survivor, &fixture.clock, small_segment_config(durability)).open().unwrap();
                let directory = PATH;
                assert_verifies(&crashed, directory, &context);
                assert_verifies(&survivor, directory, &format!("{context}, then recovered"));
                let recovered = batches(&partition);
                let stage = stages.iter().position(|stage| *stage == recovered);
                stage_hits[stage.unwrap_or_else(|| {
                    panic!("{context}: mix of old and new segments: {:?}", batch_layout(&partition))
                })] += 1;
                assert!(
                    file_names(&survivor).iter().all(|name| !name.ends_with(".cleaned") && !name.ends_with(".swap")),
                    "{context}: {:?}",
                    file_names(&survivor)
                );
                partition.compact_all_at(at_millis(1000)).unwrap();
                assert_eq!(read(&partition, IsolationLevel::ReadCommitted), visible, "{context}");
                assert_eq!(partition.log_end_offset(), end, "{context}");
            }
        }
        assert!(
            stage_hits.iter().all(|count| count * fault_stride() > 10),
            "too few runs recovered to some stage: {stage_hits:?}"
        );
    }
}

/// Simulates up to two power losses while the partition is opening. `seed` decides how many occur, and when.
fn crash_during_recovery(
    storage: MemoryStorage,
    clock: &Arc<ManualClock>,
    durability: Durability,
    seed: u64,
) -> MemoryStorage {
    let stride = counts::CRASH_STRIDE.get();
    let mut storage = storage;
    for round in 0..2 {
        if !(seed + round).is_multiple_of(stride) {
            continue;
        }
        storage.crash_at(storage.operation_count() + 3 + (seed * 7 + round * 5) % 40);
        // The crash may interrupt the recovery.
        let _ = builder(&storage, clock, small_segment_config(durability)).open();
        storage = storage.crash(seed);
    }
    storage
}

/// A power loss may keep any subset of the unsynced renames. Recovery must produce either the old segment or all of the
/// new segments. In the second case, the last new segment must have its transaction index.
#[test]
fn segment_split_is_atomic() {
    let long_value = "v".repeat(150);
    let prepare = || {
        let storage = MemoryStorage::new(3);
        let clock = Arc::new(ManualClock::at(Timestamp(1000)));
        // The cleaner's key-to-offset map has four slots of 24 bytes and holds three keys, so the first round ends
        // before the aborted record and retains that record.
        let cleaner = CleanerConfig::new().dedupe_buffer_size(24 * 4);
        let partition = builder(&storage, &clock, config()).cleaner(cleaner).open().unwrap();
        put(&partition, &[(Some("gone"), Some("before"), 1)]);
        partition.roll().unwrap();
        partition.delete_records(Offset(1)).unwrap();
        put(&partition, &[(Some("k0"), Some(&long_value), 1)]);
        put_from_producer(&partition, 9, 0, /* transactional */ true, &[(Some("k0"), Some("committed"), 1)]);
        append_marker(&partition, 9, TransactionResult::Committed, 1);
        for n in 0..5_u64 {
            put(&partition, &[(Some(&format!("k{n}")), Some(&long_value), 1)]);
        }
        put_from_producer(&partition, 9, 1, /* transactional */ true, &[(Some("k0"), Some("aborted"), 1)]);
        append_marker(&partition, 9, TransactionResult::Aborted, 1);
        partition.roll().unwrap();
        put(&partition, &[(Some("z"), Some("in active segment"), 1)]);
        partition.set_config(config().segment_bytes(500)).unwrap();
        // A leftover file from an earlier, interrupted compaction.
        storage.set_contents(format!("{PATH}/00000000000000000000.timeindex.cleaned"), b"").unwrap();
        (partition, storage, clock)
    };
    let run_round = |partition: &Partition| loop {
        match partition.compact_at(at_millis(1000), 1 << 20) {
            Ok(CompactionStatus::InProgress { .. }) => {}
            result => break result,
        }
    };
    let (reference, storage, _) = prepare();
    let before = batches(&reference);
    storage.record_history();
    let Ok(CompactionStatus::Finished(report)) = run_round(&reference) else { panic!("the round should finish") };
    assert_eq!(
        (report.segments_before, report.segments_after, report.stop_reason),
        (1, 4, CompactionStopReason::MapFull)
    );
    let after = batches(&reference);
    let visible = read(&reference, IsolationLevel::ReadCommitted);
    let uncommitted = read(&reference, IsolationLevel::ReadUncommitted);
    assert!(uncommitted.len() == visible.len() + 1, "the aborted record should remain: {uncommitted:?}");
    let renames = storage.history().into_iter().filter(|operation| operation.kind == OperationKind::Rename);
    let first_operation = renames.map(|operation| operation.number).min().unwrap();
    for crash_point in (first_operation..=storage.operation_count()).step_by(fault_stride()) {
        let (partition, storage, clock) = prepare();
        storage.crash_at(crash_point);
        // The crash may interrupt the round.
        let _ = run_round(&partition);
        for seed in 0..counts::CRASH_OUTCOMES.get().max(10) {
            let survivor = storage.crash(seed);
            // Recovery must accept the offset gaps that compaction left, even if the cleanup policy no longer includes
            // compaction.
            let cleanup = if seed % 2 == 0 { CleanupPolicy::Compact } else { CleanupPolicy::Delete };
            let partition = builder(&survivor, &clock, config().cleanup_policy(cleanup)).open().unwrap();
            let recovered = batches(&partition);
            let context = format!("operation {crash_point}, seed {seed}: {:?}", batch_layout(&partition));
            assert!(recovered == before || recovered == after, "{context}");
            let visible_now: Vec<_> = read(&partition, IsolationLevel::ReadCommitted);
            assert_eq!(visible_now.last(), visible.last(), "{context}");
            assert!(visible_now.iter().all(|(_, _, value)| value.as_deref() != Some("aborted")), "{context}");
        }
    }
}

/// A synced record may be removed only after the record that supersedes it, and that record's commit marker, are
/// synced. Otherwise a power loss could lose both versions.
#[test]
fn record_is_removed_only_after_replacement_is_synced() {
    for seed in 0..counts::SEEDS.get().min(50) {
        for is_transactional in [false, true] {
            let storage = MemoryStorage::new(seed);
            let clock = Arc::new(ManualClock::at(Timestamp(1000)));
            // The two segments are too large to merge, so each is swapped separately.
            let config = config().durability(Durability::Os).segment_bytes(400);
            let partition = builder(&storage, &clock, config.clone()).open().unwrap();
            put(&partition, &[(Some("a"), Some(&"first".repeat(60)), 1)]);
            partition.sync().unwrap();
            partition.roll().unwrap();
            put_from_producer(&partition, 9, 0, is_transactional, &[(Some("a"), Some(&"later".repeat(60)), 1)]);
            partition.roll().unwrap();
            if is_transactional {
                append_marker(&partition, 9, TransactionResult::Committed, 1);
            }
            while batch_layout(&partition).iter().any(|(base_offset, ..)| *base_offset == 0) {
                partition.compact_at(at_millis(1000), 1).unwrap();
            }
            // Crash first, because dropping the partition closes and syncs it.
            let survivor = storage.crash(seed);
            drop(partition);
            let partition = builder(&survivor, &clock, config).open().unwrap();
            let recovered = read(&partition, IsolationLevel::ReadCommitted);
            assert_eq!(recovered.len(), 1, "seed {seed}, transactional: {is_transactional}: the key was lost");
        }
    }
}
