//! Following a leader: restarts, truncation, the log start offset and compaction.
//!
//! `batch(n)` has `n` records. `idempotent_batch` and `transactional` take a sequence number. `encoded_at` takes a
//! batch, its base offset and its leader epoch.

use super::*;
use crate::clock::ClockReading;
use crate::partition::{CompactionStatus, EarlyRemoval};
use crate::storage::Fault;
use crate::types::Compression;

/// Returns the clock reading `days` days after `NOW`.
fn after_days(days: i64) -> ClockReading {
    let clock = ManualClock::at(NOW);
    clock.advance(std::time::Duration::from_secs(days.unsigned_abs() * 86_400));
    crate::clock::Clock::now(&clock)
}

fn catch_up(follower: &Partition, leader: &Partition) {
    while follower.log_end_offset() < leader.log_end_offset() {
        let fetched = leader.read_raw(follower.log_end_offset(), None, TO_LOG_END).unwrap();
        assert!(!fetched.records.is_empty());
        replicate(follower, &fetched.records).unwrap();
    }
    follower.replication().update_high_watermark(leader.high_watermark());
}

/// Rolls, commits all records, and compacts as if `days` days had passed.
fn commit_and_compact(partition: &Partition, days: i64) {
    partition.roll().unwrap();
    partition.replication().update_high_watermark(partition.log_end_offset());
    partition.maintenance().compact_all_at(after_days(days)).unwrap();
}

fn tombstones(count: usize, compression: Compression) -> BatchBuilder {
    let mut batch = batch(0).compression(compression);
    for key in 0..count {
        batch.push(&Record::tombstone(&key.to_string())).unwrap();
    }
    batch
}

#[test]
fn uncommitted_marker_holds_last_stable_offset_after_snapshot_is_loaded() {
    // `MemoryStorage::kill` simulates a process kill and returns the storage that the next process sees.
    for event in ["close", "kill", "reopen", "truncate"] {
        let storage = MemoryStorage::new(1);
        let mut partition = open_with_manual_watermark(&storage, PartitionConfig::new());
        append(&partition, transactional(0));
        append(&partition, transactional(1));
        end_transaction(&partition, TransactionResult::Committed).unwrap();
        partition.advance_high_watermark(Offset(2)).unwrap();
        if event != "close" {
            partition.roll().unwrap();
            partition.maintenance().stage_checkpoints().unwrap();
        }
        match event {
            "close" => {
                partition.close().unwrap();
                partition = open_with_manual_watermark(&storage, PartitionConfig::new());
            }
            "kill" => partition = open_with_manual_watermark(&storage.kill(), PartitionConfig::new()),
            "reopen" => partition.reopen().unwrap(),
            _ => {
                append(&partition, batch(1));
                partition.truncate_to(Offset(3), TruncateMode::UncommittedOnly).unwrap();
            }
        }
        assert_eq!((partition.high_watermark(), partition.last_stable_offset()), (Offset(2), Offset(0)), "{event}");
        assert!(read_offsets(&partition, ReadOptions::new()).is_empty(), "{event}");
        partition.advance_high_watermark(Offset(3)).unwrap();
        assert_eq!(read_offsets(&partition, ReadOptions::new()), [0, 1], "{event}");
    }
}

#[test]
fn uncommitted_batches_are_deduplicated_after_restart() {
    let storage = MemoryStorage::new(1);
    for is_retry in [false, true] {
        let partition = open_with_manual_watermark(&storage, PartitionConfig::new());
        for sequence in 0..5 {
            assert_eq!(partition.append(&mut idempotent_batch(sequence)).unwrap().duplicate, is_retry);
        }
    }
}

#[test]
fn stale_high_watermark_checkpoint_does_not_commit_new_records() {
    let storage = MemoryStorage::new(1);
    let config = || PartitionConfig::new().durability(Durability::Os);
    let partition = open_with_manual_watermark(&storage, config());
    append(&partition, batch(3));
    partition.advance_high_watermark(Offset(3)).unwrap();
    partition.maintenance().stage_checkpoints().unwrap();
    let storage = storage.kill();
    storage.set_contents("data/t-0/00000000000000000000.log", &[]).unwrap();
    let partition = open_with_manual_watermark(&storage, config());
    append(&partition, batch(3));
    assert_eq!(open_with_manual_watermark(&storage.kill(), config()).high_watermark(), Offset(0));
}

#[test]
fn replicated_batch_that_spans_log_start_keeps_log_start_offset() {
    for epoch in [0, 2] {
        let storage = MemoryStorage::new(1);
        let partition = open_with_manual_watermark(&storage, PartitionConfig::new());
        replicate(&partition, &encoded_at(batch(5), 0, 0)).unwrap();
        partition.advance_high_watermark(Offset(5)).unwrap();
        partition.delete_records(Offset(5)).unwrap();
        replicate(&partition, &encoded_at(batch(10), 0, epoch)).unwrap();
        assert_eq!(read_offsets(&partition, TO_LOG_END), [5, 6, 7, 8, 9]);
        let restarted = open_with_manual_watermark(&storage.crash(1), PartitionConfig::new());
        assert_eq!(read_offsets(&restarted, TO_LOG_END), [5, 6, 7, 8, 9]);
        for partition in [partition, restarted] {
            assert_eq!((log_start_and_end(&partition), partition.high_watermark()), ((5, 10), Offset(5)));
            assert_eq!(partition.log_state().epochs(), [(LeaderEpoch(epoch), Offset(5))]);
        }
    }
}

#[test]
fn truncating_batch_that_spans_log_start_keeps_log_start_offset() {
    let partition = follower(PartitionConfig::new());
    partition.truncate_fully_and_start_at(Offset(5)).unwrap();
    replicate(&partition, &encoded_at(batch(10), 0, 0)).unwrap();
    assert_eq!(partition.truncate_whole_batches(Offset(7), TruncateMode::UncommittedOnly).unwrap(), Offset(5));
    assert_eq!((log_start_and_end(&partition), partition.log_state().epochs().last()), ((5, 5), None));
    replicate(&partition, &encoded_at(batch(1), 8, 1)).unwrap();
    assert_eq!((log_start_and_end(&partition), read_offsets(&partition, TO_LOG_END)), ((5, 9), vec![8]));
}

/// Loses power at each step of a full truncation and of the append that follows it.
#[test]
fn full_truncation_leaves_prefix_or_new_log_after_crash() {
    let config = || PartitionConfig::new().durability(Durability::Sync);
    for start in [1, 50] {
        for step in (0..).step_by(crate::util::fault_stride()) {
            let storage = MemoryStorage::new(1);
            let partition = open_replica(&storage, config());
            for (base, sequence) in (0..5).zip(0..) {
                replicate(&partition, &encoded_at(transactional(sequence), base, 1)).unwrap();
                partition.roll().unwrap();
            }
            partition.replication().update_high_watermark(Offset(4));
            partition.retention().follow_log_start_offset(Offset(2)).unwrap();
            storage.crash_at(storage.operation_count() + step);
            let truncated = partition.truncate_fully_and_start_at(Offset(start));
            let appended = replicate(&partition, &encoded_at(batch(2), start - 1, 2));
            let restarted = open_replica(&storage.crash(step), config());
            let (log_start, log_end) = log_start_and_end(&restarted);
            assert_eq!(read_offsets(&restarted, TO_LOG_END), (log_start..log_end).collect::<Vec<_>>(), "step {step}");
            assert_eq!(restarted.recovery().lost_offsets, None, "step {step}");
            if log_start == start {
                assert!(log_end <= start + 1 && restarted.open_transactions().is_empty(), "step {step}");
            } else {
                assert!(log_start == 2 && truncated.is_err(), "step {step}");
            }
            if appended.is_ok() {
                assert_eq!(log_end, start + 1);
                break;
            }
            assert!(storage.has_lost_power(), "{appended:?}");
        }
    }
}

#[test]
fn follower_deletes_only_below_leaders_log_start() {
    let mut config = PartitionConfig::new();
    config.retention.bytes = Some(1);
    let partition = follower(config);
    for base in 0..3 {
        replicate(&partition, &encoded_at(batch(1), base, 0)).unwrap();
        partition.roll().unwrap();
    }
    partition.replication().update_high_watermark(Offset(1));
    partition.retention().follow_log_start_offset(Offset(2)).unwrap();
    partition.replication().update_high_watermark(Offset(3));
    partition.maintenance().run_at(after_days(100)).unwrap();
    assert_eq!(log_start_and_end(&partition), (1, 3));
    partition.replication().become_leader(LeaderEpoch(1)).unwrap();
    partition.maintenance().run_at(after_days(100)).unwrap();
    assert_eq!(log_start_and_end(&partition), (2, 3));
}

#[test]
fn follower_accepts_batch_that_compaction_made_larger_than_segment() {
    let storage = MemoryStorage::new(1);
    let config = || compacted().segment_bytes(4000);
    let leader = leader(config());
    let follower = open_replica(&storage, config());
    append(&leader, tombstones(350, Compression::None));
    assert_eq!(leader.stats().bytes, 3_737);
    commit_and_compact(&leader, 0);
    assert_eq!(leader.stats().bytes, 4_787);
    append(&leader, batch(1));
    catch_up(&follower, &leader);
    let follower = open_replica(&storage.kill(), config());
    commit_and_compact(&follower, 0);
    assert_eq!(read_offsets(&follower, TO_LOG_END).len(), 351);
}

#[cfg(feature = "lz4")]
#[test]
fn batch_that_compaction_made_larger_than_decompression_limit_is_readable() {
    let partition = leader(compacted().max_message_bytes(4000).max_decompressed_bytes(4000));
    append(&partition, tombstones(350, Compression::Lz4));
    commit_and_compact(&partition, 0);
    assert_eq!(read_offsets(&partition, TO_LOG_END).len(), 350);
}

/// The batch is labelled as zstd but not compressed, so any attempt to decompress it fails.
#[test]
fn replication_and_recovery_never_decompress() {
    // Byte 22 is the low byte of the attributes: 0x10 means transactional, and 0x04 means zstd.
    let bytes = patched(encoded_at(transactional(0), 0, 0), 22, &[0x14]);
    let storage = MemoryStorage::new(1);
    let partition = open_replica(&storage, PartitionConfig::new());
    replicate(&partition, &bytes).unwrap();
    let partition = open_replica(&storage.kill(), PartitionConfig::new());
    assert_eq!(partition.read_raw(Offset(0), None, TO_LOG_END).unwrap().records, bytes);
    partition.try_read(Offset(0), TO_LOG_END).unwrap_err();
}

#[test]
fn compaction_keeps_tombstones_and_markers_for_lagging_follower() {
    let leader = leader(compacted());
    let follower = follower(compacted());
    append(&leader, batch(1));
    append(&leader, transactional(0));
    catch_up(&follower, &leader);
    leader.replication().set_fully_replicated_offset(Offset(2));
    end_transaction(&leader, TransactionResult::Aborted).unwrap();
    append(&leader, idempotent_batch(1));
    let mut tombstone = batch(0);
    tombstone.push(&Record::tombstone("k")).unwrap();
    append(&leader, tombstone);
    for days in [0, 2, 4, 6] {
        commit_and_compact(&leader, days);
    }
    catch_up(&follower, &leader);
    assert_eq!(read_offsets(&follower, ReadOptions::new()), [0, 4]);
    for partition in [leader, follower] {
        partition.replication().set_fully_replicated_offset(Offset(5));
        commit_and_compact(&partition, 8);
        assert!(read_offsets(&partition, TO_LOG_END).is_empty());
    }
}

#[test]
fn early_removal_waits_for_lagging_follower() {
    let leader = leader(compacted());
    // The first batch of a leader epoch keeps its header, so it must not be part of the transaction.
    append(&leader, batch(1));
    append(&leader, transactional(0));
    end_transaction(&leader, TransactionResult::Aborted).unwrap();
    append(&leader, idempotent_batch(1));
    append(&leader, tombstones(1, Compression::None));
    append(&leader, batch(1));
    commit_and_compact(&leader, 0);
    let now = after_days(0);
    let early_removal = EarlyRemoval::MarkersAndTombstones;
    let run_round = || {
        let status = leader.cleaner().force_step(now, early_removal).unwrap();
        assert!(matches!(status, CompactionStatus::Finished(_)));
        leader.cleaner().backlog(now, early_removal).unwrap()
    };
    let has_marker = || {
        let data = leader.try_read(Offset(0), TO_LOG_END).unwrap();
        data.batches().iter().any(|batch| batch.control().is_some())
    };

    let backlog = run_round();
    assert_eq!(backlog.expired_bytes, 0);
    assert!(backlog.unreplicated_bytes > 0);
    assert!(has_marker());
    assert_eq!(read_offsets(&leader, TO_LOG_END), [4, 5]);

    leader.replication().set_fully_replicated_offset(Offset(6));
    assert_eq!(leader.cleaner().backlog(now, early_removal).unwrap().expired_bytes, backlog.unreplicated_bytes);
    let removal_count = leader.cleaner().early_removal_count();
    assert_eq!(run_round().expired_bytes, 0);
    assert!(!has_marker());
    assert_eq!(read_offsets(&leader, TO_LOG_END), [5]);
    assert_ne!(leader.cleaner().early_removal_count(), removal_count);
}

#[test]
fn compaction_stops_at_high_watermark_and_preserves_epochs() {
    let leader = leader(compacted());
    let follower = follower(compacted());
    for epoch in 0..4 {
        leader.replication().become_leader(LeaderEpoch(epoch)).unwrap();
        append(&leader, batch(1));
        append(&leader, batch(1));
        leader.roll().unwrap();
    }
    leader.replication().update_high_watermark(Offset(7));
    leader.maintenance().compact_all_at(after_days(0)).unwrap();
    catch_up(&follower, &leader);
    assert_eq!(read_offsets(&follower, TO_LOG_END), [5, 6, 7]);
    assert_eq!(follower.log_state().epochs(), leader.log_state().epochs());
}

#[test]
fn power_loss_leaves_no_hole_in_a_compacted_replica() {
    let storage = MemoryStorage::new(1);
    let config = compacted().durability(Durability::Os).segment_bytes(200);
    let partition = open_replica(&storage, config.clone());
    for offset in 0..10 {
        replicate(&partition, &encoded_at(batch(1), offset, 0)).unwrap();
    }
    for seed in 0..50 {
        let recovered = open_replica(&storage.crash(seed), config.clone());
        let expected: Vec<_> = (0..recovered.log_end_offset().0).collect();
        assert_eq!(read_offsets(&recovered, TO_LOG_END), expected, "seed {seed}");
    }
}

#[test]
fn repeated_recovery_reads_the_segments_of_an_interrupted_swap() {
    for failing_operation in 0.. {
        let storage = MemoryStorage::new(1);
        let partition = open_replica(&storage, compacted());
        for (offset, key) in (0..).zip(["a", "b", "b"]) {
            let mut batch = batch(0);
            batch.push(&Record::new("v").key(key)).unwrap();
            replicate(&partition, &encoded_at(batch, offset, 0)).unwrap();
            partition.roll().unwrap();
        }
        partition.replication().update_high_watermark(Offset(3));
        storage.fail_when(|operation| (operation.destination.as_ref()?.extension()? == "deleted").then_some(Fault::Io));
        partition.maintenance().compact_all_at(after_days(1)).unwrap_err();
        storage.clear_faults();

        let failure = storage.operation_count() + failing_operation;
        storage.fail_at(failure, Fault::Io);
        // Recovery may fail at the injected fault.
        let _ = partition.recover();
        if storage.operation_count() <= failure {
            break;
        }
        partition.recover().unwrap();
        assert_eq!(read_offsets(&partition, TO_LOG_END), [0, 2], "operation {failing_operation}");
    }
}

/// Returns the storage of a killed replica whose last synced batch, at offset 9, is missing.
fn replica_with_lost_end() -> MemoryStorage {
    const SEGMENT: &str = "data/t-0/00000000000000000000.log";
    let storage = MemoryStorage::new(1);
    let partition = open_replica(&storage, PartitionConfig::new());
    for offset in 0..9 {
        replicate(&partition, &encoded_at(batch(1), offset, 0)).unwrap();
    }
    let shorter = storage.contents(SEGMENT).unwrap();
    replicate(&partition, &encoded_at(batch(1), 9, 0)).unwrap();
    partition.sync().unwrap();
    let storage = storage.kill();
    storage.set_contents(SEGMENT, &shorter).unwrap();
    storage
}

#[test]
fn recovery_reports_corruption_again_until_it_is_repaired() {
    let recovered = open_replica(&replica_with_lost_end(), PartitionConfig::new());
    assert_eq!(recovered.recovery().lost_end_start(), Some(Offset(9)));
    recovered.recover().unwrap();
    assert_eq!(recovered.recovery().lost_end_start(), Some(Offset(9)));
}

#[test]
fn gap_found_on_a_full_disk_is_reported_by_the_next_open() {
    let storage = replica_with_lost_end();
    storage.fail_when(|operation| {
        operation.path.to_str()?.contains(corruption::findings::FINDINGS_FILE).then_some(Fault::NoSpace)
    });
    // Opening may fail at the injected fault.
    let _ = builder(&storage, PartitionConfig::new()).in_log(context(&storage, /* clean_shutdown */ false)).open();
    storage.clear_faults();
    assert_eq!(open_replica(&storage, PartitionConfig::new()).recovery().lost_end_start(), Some(Offset(9)));
}

#[test]
fn marker_lost_below_the_log_start_offset_leaves_no_open_transaction() {
    let storage = MemoryStorage::new(1);
    let partition = open_replica(&storage, PartitionConfig::new());
    partition.replication().become_leader(LeaderEpoch(0)).unwrap();
    append(&partition, transactional(0));
    let marker_position = partition.stats().bytes;
    end_transaction(&partition, TransactionResult::Committed).unwrap();
    append(&partition, batch(1));
    append(&partition, batch(1));
    partition.sync().unwrap();
    partition.replication().update_high_watermark(Offset(4));
    partition.delete_records(Offset(3)).unwrap();

    let storage = storage.kill();
    storage.flip_bit("data/t-0/00000000000000000000.log", marker_position + 16, 6).unwrap();
    let partition = open_replica(&storage, PartitionConfig::new());
    assert!(partition.open_transactions().is_empty());
    partition.truncate_at_corruption(Offset(1)).unwrap();
    assert_eq!(log_start_and_end(&partition), (0, 0));
    assert!(partition.open_transactions().is_empty());
}
