//! Injects a fault at each storage operation in turn: a full disk, an I/O error, a short write or a failed sync.
//!
//! The affected call must return an error, acknowledged records must survive, and the partition must work again after a
//! retry or reopen.
//!
//! An `Oracle` tracks which records were appended, acknowledged and read, and checks a recovered partition against
//! them.

use std::sync::{Arc, Barrier};
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::config::{Durability, Retention};
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::{
    BatchBuilder, Error, ErrorKind, Offset, Partition, PartitionConfig, ReadOptions, Record, Result, Timestamp,
};

use crate::support::fault_stride;
use crate::support::oracle::{Oracle, read_content};

const DIRECTORY: &str = "data/wal-0";

fn open(storage: &MemoryStorage, durability: Durability) -> Result<Partition> {
    let config = PartitionConfig::new()
        .durability(durability)
        .segment_bytes(700)
        .index_interval_bytes(100)
        .checkpoint_interval(Duration::from_secs(1))
        .retention(Retention::forever().bytes(1_600));
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    Partition::builder(DIRECTORY).config(config).storage(storage.shared()).clock(clock).open()
}

/// A workload that retries failed steps and reopens the partition when it is poisoned.
struct Workload {
    storage: MemoryStorage,
    durability: Durability,
    oracle: Oracle,
    failures: u64,
}

impl Workload {
    fn retry<T>(&mut self, partition: &Partition, mut step: impl FnMut(&Partition) -> Result<T>) -> T {
        for _ in 0..4 {
            match step(partition) {
                Ok(value) => return value,
                Err(error) => self.recover(partition, &error),
            }
        }
        panic!("a one-shot fault caused four failures");
    }

    /// Counts a failed call, reopens the partition if it is poisoned, and checks it against the oracle.
    fn recover(&mut self, partition: &Partition, error: &Error) {
        self.failures += 1;
        match error.kind() {
            ErrorKind::Poisoned => {
                while partition.reopen().is_err() {
                    self.failures += 1;
                    assert!(self.failures < 10, "reopen keeps failing");
                }
            }
            ErrorKind::Retriable => {}
            kind => panic!("unexpected error kind {kind:?} for a disk fault: {error}"),
        }
        self.oracle.check(partition);
    }

    fn append(&mut self, partition: &Partition, records: u64, bytes: usize) {
        for _ in 0..4 {
            let (mut batch, values) = self.oracle.next_batch(records, bytes);
            let end = partition.log_end_offset();
            self.oracle.record_attempt(end, &values);
            let result = partition.append(&mut batch).and_then(|appended| {
                let base_offset = appended.offsets.start;
                appended.wait().map(|()| base_offset)
            });
            match result {
                Ok(base_offset) => {
                    self.oracle.record_ack(base_offset, &values);
                    self.oracle.observe(partition);
                    return;
                }
                Err(error) => {
                    if error.kind() != ErrorKind::Poisoned {
                        assert_eq!(partition.log_end_offset(), end, "records were added despite: {error}");
                    }
                    self.recover(partition, &error);
                }
            }
        }
        panic!("a one-shot fault caused four failures");
    }

    fn open(&mut self) -> Partition {
        for _ in 0..4 {
            match open(&self.storage, self.durability) {
                Ok(partition) => return partition,
                Err(_) => self.failures += 1,
            }
        }
        panic!("a one-shot fault caused four failures");
    }

    fn run(&mut self) {
        let clock = ManualClock::at(Timestamp(1_000_000));
        let partition = self.open();
        for _ in 0..3 {
            self.append(&partition, 1, 40);
            self.append(&partition, 3, 100);
            self.append(&partition, 1, 300);
            let (mut batch, values) = self.oracle.next_batch(1, 200);
            let end = partition.log_end_offset();
            self.oracle.record_attempt(end, &values);
            if partition.append(&mut batch).is_err() && partition.sync().is_err() {
                while partition.reopen().is_err() {}
            }
            let target = partition.high_watermark();
            self.retry(&partition, |partition| {
                partition
                    .truncate_to(target.min(partition.log_end_offset()), TruncateMode::UncommittedOnly)
                    .map(drop)
                    .or_else(|error| match error {
                        // This error is acceptable: a reopen has made the last batch durable in the meantime, which
                        // moved the high watermark past that batch.
                        Error::BelowHighWatermark { .. } => Ok(()),
                        other => Err(other),
                    })
            });
            self.append(&partition, 2, 70);
            clock.advance(Duration::from_secs(2));
            self.oracle.max_log_start = partition.log_end_offset().0;
            self.retry(&partition, |partition| partition.maintain_at(clock.now()));
            self.oracle.min_log_start = partition.log_start_offset().0;
        }
        self.oracle.check(&partition);
        // An injected fault may make closing fail.
        let _ = partition.close();
        let partition = self.open();
        self.oracle.check(&partition);
    }
}

fn inject_at_every_operation(durability: Durability, fault: Fault) {
    // Returns the number of storage operations and the number of failed calls.
    let run = |fail_at: Option<u64>| {
        let storage = MemoryStorage::new(fail_at.unwrap_or_default());
        if let Some(operation) = fail_at {
            storage.fail_at(operation, fault);
        }
        let mut workload = Workload { storage, durability, oracle: Oracle::default(), failures: 0 };
        workload.run();
        (workload.storage.operation_count(), workload.failures)
    };
    let (total, failures) = run(None);
    assert_eq!(failures, 0, "the workload failed without a fault");
    let total_failures: u64 = (0..total).step_by(fault_stride()).map(|operation| run(Some(operation)).1).sum();
    assert!(total_failures * fault_stride() as u64 > 10, "{fault:?} caused only {total_failures} failures");
}

#[test]
fn recovers_from_full_disk() {
    inject_at_every_operation(Durability::Sync, Fault::NoSpace);
    inject_at_every_operation(Durability::Os, Fault::NoSpace);
}

#[test]
fn recovers_from_io_errors() {
    inject_at_every_operation(Durability::Sync, Fault::Io);
    inject_at_every_operation(Durability::Os, Fault::Io);
}

#[test]
fn recovers_from_short_writes() {
    inject_at_every_operation(Durability::Sync, Fault::ShortWrite(7));
    inject_at_every_operation(Durability::Os, Fault::ShortWrite(7));
}

#[test]
fn recovers_from_failed_syncs() {
    inject_at_every_operation(Durability::Sync, Fault::SyncFailure);
}

fn append(partition: &Partition, value: &str) -> Result<Offset> {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(value).key("k").timestamp(Timestamp(1)))?;
    let appended = partition.append(&mut batch)?;
    let offset = appended.offsets.start;
    appended.wait().map(|()| offset)
}

fn fail_syncs(storage: &MemoryStorage) {
    storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
}

/// Writes and syncs fail while the partition is poisoned, but reads still work.
#[test]
fn failed_sync_poisons_until_reopen() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, Durability::Sync).unwrap();
    append(&partition, "safe").unwrap();
    fail_syncs(&storage);
    let error = append(&partition, "may be lost").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Poisoned, "{error}");
    storage.clear_faults();
    for result in [append(&partition, "more").map(drop), partition.sync(), partition.roll()] {
        assert!(matches!(result, Err(Error::Poisoned { .. })), "{result:?}");
    }
    assert_eq!(partition.high_watermark(), Offset(1));
    assert_eq!(partition.read(Offset(0), ReadOptions::new()).unwrap().records().count(), 1);
    partition.reopen().unwrap();
    assert_eq!(partition.high_watermark(), partition.log_end_offset());
    append(&partition, "more").unwrap();
}

/// After a failed sync, readable data is not necessarily on disk. Everything visible after the reopen must still
/// survive a power loss.
#[test]
fn records_acknowledged_after_failed_sync_are_durable() {
    for seed in 0..64 {
        let storage = MemoryStorage::new(seed);
        let partition = open(&storage, Durability::Sync).unwrap();
        append(&partition, "first").unwrap();
        fail_syncs(&storage);
        append(&partition, "unknown").unwrap_err();
        storage.clear_faults();
        partition.reopen().unwrap();
        let recovered_end = partition.log_end_offset();
        append(&partition, "after").unwrap();
        let before = read_content(&partition);
        let survivor = storage.crash(seed);
        let partition = open(&survivor, Durability::Sync).unwrap();
        assert_eq!(read_content(&partition), before, "seed {seed}");
        assert_eq!(partition.log_end_offset(), recovered_end.plus(1));
    }
}

#[test]
fn failed_sync_wakes_every_waiter() {
    const THREADS: usize = 8;
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, Durability::Sync).unwrap();
    append(&partition, "safe").unwrap();
    fail_syncs(&storage);
    let barrier = Barrier::new(THREADS);
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                barrier.wait();
                let error = append(&partition, "may be lost").unwrap_err();
                assert!(matches!(error, Error::Poisoned { .. }), "{error}");
            });
        }
    });
}

#[test]
fn appends_resume_after_space_is_freed() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, Durability::Os).unwrap();
    append(&partition, "before").unwrap();
    storage.set_disk_full();
    for _ in 0..3 {
        let error = append(&partition, "no room").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Retriable, "{error}");
    }
    storage.clear_disk_full();
    assert_eq!(append(&partition, "after").unwrap(), Offset(1));
    let values: Vec<_> = read_content(&partition).into_values().flatten().collect();
    assert_eq!(values, [b"before".to_vec(), b"after".to_vec()]);
}

#[test]
fn poisoned_partition_writes_no_clean_shutdown_file() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, Durability::Sync).unwrap();
    fail_syncs(&storage);
    append(&partition, "may be lost").unwrap_err();
    storage.clear_faults();
    // Every handle learns of the failure, not only the one that closes the partition.
    for handle in [partition.clone(), partition] {
        assert!(matches!(handle.close(), Err(Error::Poisoned { .. })));
    }
    let partition = open(&storage, Durability::Sync).unwrap();
    assert!(!partition.recovery().clean_shutdown);
}
