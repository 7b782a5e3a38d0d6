//! Simulates a power loss at every storage operation of a workload, and again during recovery.
//!
//! The workload appends, rolls, truncates and applies retention on in-memory storage. A seed decides whether unsynced
//! data is lost, kept or torn. After recovery, every acknowledged record must be present exactly once, every batch must
//! be complete, and every record read below the high watermark must be unchanged.
//!
//! One in `counts::CRASH_STRIDE` recoveries is also interrupted at each of its operations.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.
//!
//! An `Oracle` tracks which records were appended, acknowledged and read, and checks a recovered partition against
//! them.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::config::{Durability, Retention};
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::{Partition, PartitionConfig, Result, Timestamp};

use crate::support::damage::assert_verifies;
use crate::support::oracle::{Content, Oracle, read_content};
use crate::support::{counts, fault_stride, sample};

const DIRECTORY: &str = "data/wal-0";

fn config(durability: Durability) -> PartitionConfig {
    PartitionConfig::new()
        .durability(durability)
        .segment_bytes(700)
        .index_interval_bytes(100)
        .checkpoint_interval(Duration::from_secs(1))
        .retention(Retention::forever().bytes(1_600))
}

fn open(storage: &MemoryStorage, durability: Durability) -> Result<Partition> {
    Partition::builder(DIRECTORY)
        .config(config(durability))
        .storage(storage.shared())
        .clock(Arc::new(ManualClock::at(Timestamp(1_000_000))))
        .open()
}

/// Appends one batch and, if `wait` is set, waits until it is durable.
fn append(partition: &Partition, oracle: &mut Oracle, record_count: u64, bytes: usize, wait: bool) -> Result<()> {
    let (mut batch, values) = oracle.next_batch(record_count, bytes);
    oracle.record_attempt(partition.log_end_offset(), &values);
    let appended = partition.append(&mut batch)?;
    let base_offset = appended.offsets.start;
    if wait {
        appended.wait()?;
        oracle.record_ack(base_offset, &values);
    }
    oracle.observe(partition);
    Ok(())
}

/// Runs the workload until it completes or hits the injected failure.
fn run_workload(storage: &MemoryStorage, durability: Durability, oracle: &mut Oracle) -> Result<()> {
    let clock = ManualClock::at(Timestamp(1_000_000));
    let partition = open(storage, durability)?;
    let mut recovery_point = 0;
    for round in 0..3_u64 {
        append(&partition, oracle, 1, 40, /* wait */ true)?;
        append(&partition, oracle, 3, 60, /* wait */ false)?;
        append(&partition, oracle, 2, 90, /* wait */ true)?;
        append(&partition, oracle, 1, 200, /* wait */ false)?;
        if round == 1 {
            partition.roll()?;
            append(&partition, oracle, 1, 30, /* wait */ false)?;
        }
        // Truncate the unacknowledged records, which span up to two segments.
        append(&partition, oracle, 1, 350, /* wait */ false)?;
        let target = partition.high_watermark();
        if durability == Durability::Sync {
            oracle.record_truncation(partition.truncate_to(target, TruncateMode::UncommittedOnly)?);
        }
        append(&partition, oracle, 2, 70, /* wait */ true)?;
        if round == 2 {
            // Force a truncation that spans several segments and ends below the checkpointed recovery point. The
            // unsynced appends that follow then get offsets below that old recovery point. Truncation removes whole
            // batches of up to three records, so up to two records before the target may be removed too.
            let target = recovery_point - 2;
            oracle.forget_from(target - 2);
            oracle.record_truncation(partition.truncate_as_follower(taffrail::Offset(target), TruncateMode::Force)?);
            for bytes in [60, 150, 90, 60] {
                append(&partition, oracle, 1, bytes, /* wait */ false)?;
            }
            append(&partition, oracle, 1, 60, /* wait */ true)?;
        }
        clock.advance(Duration::from_secs(2));
        oracle.max_log_start = partition.log_end_offset().0;
        let report = partition.maintain_at(clock.now())?;
        if let Some(last) = report.deleted_segments.last() {
            oracle.min_log_start = last.end_offset.0;
        }
        oracle.observe(&partition);
        recovery_point = partition.high_watermark().0;
    }
    let log_start = partition.delete_records(taffrail::Offset(partition.log_start_offset().0 + 1))?;
    oracle.min_log_start = log_start.0;
    append(&partition, oracle, 1, 50, /* wait */ true)?;
    partition.close()
}

/// Recovers the partition, checks it against the oracle and verifies that it accepts appends.
fn check(survivor: &MemoryStorage, durability: Durability, oracle: &Oracle, context: &str) -> Content {
    let crashed = survivor.snapshot();
    let partition = open(survivor, durability).unwrap_or_else(|error| panic!("{context}: reopen failed: {error}"));
    assert!(partition.recovery().is_intact(), "{context}: {:?}", partition.recovery());
    assert_verifies(&crashed, DIRECTORY, context);
    assert_verifies(survivor, DIRECTORY, &format!("{context}, then recovered"));
    let recovered_log = oracle.check(&partition);
    let mut oracle = oracle.clone();
    append(&partition, &mut oracle, 2, 40, /* wait */ true)
        .unwrap_or_else(|error| panic!("{context}: append failed: {error}"));
    oracle.check(&partition);
    partition.close().unwrap();
    assert_verifies(survivor, DIRECTORY, &format!("{context}, then closed"));
    recovered_log
}

/// Interrupts recovery at each of its operations and checks that the final content is the same.
fn crash_during_recovery(
    survivor: &MemoryStorage,
    seed_count: u64,
    oracle: &Oracle,
    expected: &Content,
    context: &str,
) {
    let operations = {
        let copy = survivor.snapshot();
        let partition = open(&copy, Durability::Sync).unwrap();
        let operations = copy.operation_count();
        drop(partition);
        operations
    };
    for crash_point in sample(0..operations) {
        for seed in 0..seed_count {
            let copy = survivor.snapshot();
            copy.crash_at(crash_point);
            // The crash interrupts the recovery.
            let _ = open(&copy, Durability::Sync);
            let crashed_twice = copy.crash(seed);
            let context = format!("{context}, then at operation {crash_point} of the recovery (seed {seed})");
            let partition = open(&crashed_twice, Durability::Sync).unwrap_or_else(|error| panic!("{context}: {error}"));
            oracle.check(&partition);
            assert_eq!(&read_content(&partition), expected, "{context}: the recovered log differs");
        }
    }
}

#[test]
fn survives_power_loss_at_every_operation() {
    let seed_count = counts::CRASH_OUTCOMES.get();
    let stride = counts::CRASH_STRIDE.get();
    let operation_count = {
        let storage = MemoryStorage::new(0);
        run_workload(&storage, Durability::Sync, &mut Oracle::default()).unwrap();
        storage.operation_count()
    };
    assert!(operation_count > 150, "the workload is too short: {operation_count} operations");
    for operation in (0..operation_count).step_by(fault_stride()) {
        for seed in 0..seed_count {
            let storage = MemoryStorage::new(seed);
            storage.crash_at(operation);
            let mut oracle = Oracle::default();
            let result = run_workload(&storage, Durability::Sync, &mut oracle);
            assert!(result.is_err(), "operation {operation} did not crash");
            let survivor = storage.crash(seed);
            let context = format!("power loss at operation {operation} of {operation_count} (seed {seed})");
            let recovered_log = check(&survivor.snapshot(), Durability::Sync, &oracle, &context);
            if (operation + seed) % stride == 0 {
                crash_during_recovery(&survivor, 2, &oracle, &recovered_log, &context);
            }
        }
    }
}

/// With `Durability::Os`, acknowledged records survive a process crash at any point.
#[test]
fn survives_process_crash_at_every_operation() {
    let operation_count = {
        let storage = MemoryStorage::new(0);
        run_workload(&storage, Durability::Os, &mut Oracle::default()).unwrap();
        storage.operation_count()
    };
    for operation in (0..operation_count).step_by(fault_stride()) {
        let storage = MemoryStorage::new(operation);
        // Failing every later operation simulates a dead process.
        storage.fail_from(operation, Fault::Io);
        let mut oracle = Oracle::default();
        assert!(run_workload(&storage, Durability::Os, &mut oracle).is_err(), "operation {operation} did not fail");
        let survivor = storage.kill();
        check(&survivor, Durability::Os, &oracle, &format!("killed at operation {operation} of {operation_count}"));
    }
}
