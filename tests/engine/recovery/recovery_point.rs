//! Tests that truncation lowers the checkpointed recovery point.
//!
//! ```text
//!   synced up to 10       |0|1|2|3|4|5|6|7|8|9|        recovery point 10
//!   truncated to 4        |0|1|2|3|                    recovery point 4
//!   appended, not synced  |0|1|2|3|a|b|c|d|e|f|g|h|
//!   power lost            |0|1|2|3|a|?|c|d|e|f|g|h|    `?` has a valid header but torn records
//! ```
//!
//! With a stale recovery point of 10, recovery would not verify `?`, and the log would keep an unreadable batch
//! forever. Verifying from offset 4 truncates the log before `?`.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::config::Durability;
use taffrail::partition::{ReadLimit, TruncateMode};
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp};

use crate::support::damage::reboot;

const SEGMENT_PATH: &str = "data/wal-0/00000000000000000000.log";
const INDEX_INTERVAL_BYTES: u32 = 200;

fn open(storage: &MemoryStorage, durability: Durability, clock: &Arc<ManualClock>) -> Partition {
    let config = PartitionConfig::new()
        .durability(durability)
        .index_interval_bytes(INDEX_INTERVAL_BYTES)
        .checkpoint_interval(Duration::from_secs(1));
    let builder = Partition::builder("data/wal-0").config(config).storage(storage.shared());
    builder.clock(Arc::clone(clock) as Arc<dyn Clock>).open().unwrap()
}

/// Appends a one-record batch and returns its size in bytes.
fn append(partition: &Partition, value: &str) -> u64 {
    let before = partition.stats().bytes;
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(value).timestamp(Timestamp(1))).unwrap();
    let _ = partition.append(&mut batch).unwrap();
    partition.stats().bytes - before
}

fn values(partition: &Partition) -> Vec<String> {
    let options = ReadOptions::new().up_to(ReadLimit::LogEnd);
    let mut values = Vec::new();
    let mut offset = partition.log_start_offset();
    while offset < partition.log_end_offset() {
        let fetched = partition.try_read(offset, options).unwrap();
        values.extend(fetched.records().map(|record| record.value_str().unwrap().to_owned()));
        offset = fetched.next_offset();
    }
    values
}

/// Zeroes the second half of a batch, as if a page had never been written.
fn tear(storage: &MemoryStorage, batch: std::ops::Range<usize>) {
    let mut bytes = storage.contents(SEGMENT_PATH).unwrap().to_vec();
    let middle = batch.start.midpoint(batch.end);
    bytes[middle..batch.end].fill(0);
    storage.set_contents(SEGMENT_PATH, &bytes).unwrap();
}

fn check_torn_batch_below_old_recovery_point(durability: Durability) {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    let partition = open(&storage, durability, &clock);
    let old = "an old record ".repeat(20);
    let size = append(&partition, &old);
    (1..10).for_each(|_| assert_eq!(append(&partition, &old), size, "all batches must have the same size"));
    assert!(size > u64::from(INDEX_INTERVAL_BYTES), "each batch has an index entry");
    partition.sync().unwrap();
    clock.advance(Duration::from_secs(2));
    assert!(partition.maintain().unwrap().checkpointed);

    assert_eq!(partition.truncate_to(Offset(4), TruncateMode::Force).unwrap(), Offset(4));
    for value in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        assert_eq!(append(&partition, &value.repeat(old.len())), size, "all batches must have the same size");
    }
    let size = usize::try_from(size).unwrap();
    let durable = storage.durable_contents(SEGMENT_PATH).unwrap().len();
    assert_eq!(durable, 4 * size, "the new batches should be unsynced");

    // Simulate a power loss in which every write reached the disk, except for part of the batch at offset 5.
    let survivor = reboot(&storage.kill());
    drop(partition);
    tear(&survivor, 5 * size..6 * size);
    let partition = open(&survivor, durability, &clock);
    assert_eq!(partition.log_end_offset(), Offset(5), "the log ends before the torn batch");
    let recovered = values(&partition);
    assert_eq!(recovered.len(), 5);
    assert!(recovered[..4].iter().all(|value| *value == old) && recovered[4].starts_with('a'));
    let tail = partition.recovery().truncated_tail.clone().unwrap();
    assert_eq!(tail.position, 5 * size as u64);
    assert!(tail.saved_to.is_some_and(|path| survivor.contents(path).is_some()));
}

#[test]
fn batches_after_a_hole_are_cut_although_their_copy_does_not_fit() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    let partition = open(&storage, Durability::Os, &clock);
    let value = "a record ".repeat(20);
    let size = usize::try_from(append(&partition, &value)).unwrap();
    append(&partition, &value);
    append(&partition, &value);
    let survivor = reboot(&storage.kill());
    drop(partition);
    tear(&survivor, size..2 * size);
    survivor.fail_when(|operation| {
        let is_copy = operation.kind == OperationKind::Create && operation.path.to_string_lossy().contains(".cut-");
        if is_copy { Some(Fault::NoSpace) } else { None }
    });

    let partition = open(&survivor, Durability::Os, &clock);
    assert_eq!(partition.log_end_offset(), Offset(1));
    assert!(partition.recovery().is_intact());
    assert_eq!(partition.recovery().truncated_tail.clone().unwrap().saved_to, None);
}

#[test]
fn truncation_lowers_recovery_point_with_sync_durability() {
    check_torn_batch_below_old_recovery_point(Durability::Sync);
}

#[test]
fn truncation_lowers_recovery_point_with_os_durability() {
    check_torn_batch_below_old_recovery_point(Durability::Os);
}
