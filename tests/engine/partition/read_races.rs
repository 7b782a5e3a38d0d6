//! Tests for changes to the log between a reader's snapshot of the segment list and its file read.
//!
//! A failed read is retried if the segment list has changed. Otherwise the error is returned. The tests need no
//! threads, because a storage hook changes the log in the middle of the read.

use std::io;
use std::sync::{Arc, Mutex};

use taffrail::config::{Durability, HighWatermarkMode};
use taffrail::partition::{ReadLimit, TruncateMode};
use taffrail::storage::{MemoryStorage, Storage};
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp};

use crate::support::hooked_storage::{HookPoint, HookedStorage};

/// A callback that runs inside the next read of a `.log` file. If it returns an error, the read fails with it.
type Interruption = Box<dyn FnOnce() -> io::Result<()> + Send>;

/// In-memory storage that can run an [`Interruption`].
struct InterruptibleStorage {
    storage: Arc<dyn Storage>,
    next: Arc<Mutex<Option<Interruption>>>,
}

impl InterruptibleStorage {
    fn new() -> Self {
        let hooked = HookedStorage::new(MemoryStorage::new(1).shared());
        let next = Arc::new(Mutex::new(None::<Interruption>));
        let pending = Arc::clone(&next);
        hooked.set_hook(HookPoint::BeforeRead, move |path| {
            if path.extension().is_none_or(|extension| extension != "log") {
                return Ok(());
            }
            let interruption = pending.lock().unwrap().take();
            interruption.map_or(Ok(()), |interrupt| interrupt())
        });
        Self { storage: hooked.shared(), next }
    }

    fn interrupt_next_read(&self, callback: impl FnOnce() -> io::Result<()> + Send + 'static) {
        *self.next.lock().unwrap() = Some(Box::new(callback));
    }

    fn has_interrupted(&self) -> bool {
        self.next.lock().unwrap().is_none()
    }
}

fn append(partition: &Partition, values: &[&str]) {
    for value in values {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(value).timestamp(Timestamp(partition.log_end_offset().0.cast_signed()))).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
}

/// Creates a partition with two segments of five one-record batches. Every value is `old`.
fn setup() -> (InterruptibleStorage, Partition) {
    let storage = InterruptibleStorage::new();
    let config = PartitionConfig::new().durability(Durability::Os).high_watermark_mode(HighWatermarkMode::Automatic);
    let partition = Partition::builder("data/wal-0").config(config).storage(Arc::clone(&storage.storage)).open();
    let partition = partition.unwrap();
    append(&partition, &["old"; 5]);
    partition.roll().unwrap();
    append(&partition, &["old"; 5]);
    (storage, partition)
}

const TO_LOG_END: ReadOptions = ReadOptions::new().up_to(ReadLimit::LogEnd);

fn values(partition: &Partition, from: u64) -> taffrail::Result<Vec<String>> {
    let fetched = partition.try_read(Offset(from), TO_LOG_END)?;
    Ok(fetched.records().map(|record| record.value_str().unwrap().to_owned()).collect())
}

#[test]
fn concurrently_truncated_offset_is_out_of_range() {
    let (storage, partition) = setup();
    let writer = partition.clone();
    storage.interrupt_next_read(move || {
        writer.truncate_to(Offset(6), TruncateMode::Force).unwrap();
        Ok(())
    });
    let error = values(&partition, 8).unwrap_err();
    assert!(storage.has_interrupted());
    assert!(matches!(error, Error::OffsetOutOfRange { log_end_offset: Offset(6), .. }), "{error}");
}

#[test]
fn read_returns_records_appended_after_concurrent_truncation() {
    let (storage, partition) = setup();
    let writer = partition.clone();
    storage.interrupt_next_read(move || {
        writer.truncate_to(Offset(6), TruncateMode::Force).unwrap();
        append(&writer, &["new"; 3]);
        Err(io::ErrorKind::NotFound.into())
    });
    assert_eq!(values(&partition, 7).unwrap(), ["new"; 2]);
    assert!(storage.has_interrupted());
}

/// The injected error simulates a failure to reopen the deleted segment's file.
#[test]
fn concurrently_deleted_offset_is_out_of_range() {
    let (storage, partition) = setup();
    values(&partition, 0).unwrap();
    let writer = partition.clone();
    storage.interrupt_next_read(move || {
        writer.delete_records(Offset(5)).unwrap();
        Err(io::ErrorKind::NotFound.into())
    });
    let error = values(&partition, 2).unwrap_err();
    assert!(storage.has_interrupted());
    assert!(matches!(error, Error::OffsetOutOfRange { log_start_offset: Offset(5), .. }), "{error}");
}

#[test]
fn read_retries_after_unrelated_segment_deletion() {
    let (storage, partition) = setup();
    let writer = partition.clone();
    storage.interrupt_next_read(move || {
        writer.delete_records(Offset(5)).unwrap();
        Err(io::ErrorKind::NotFound.into())
    });
    assert_eq!(values(&partition, 7).unwrap(), ["old"; 3]);
    assert!(storage.has_interrupted());
}

#[test]
fn timestamp_lookup_retries_after_truncation() {
    let (storage, partition) = setup();
    let writer = partition.clone();
    storage.interrupt_next_read(move || {
        writer.truncate_to(Offset(6), TruncateMode::Force).unwrap();
        Err(io::ErrorKind::NotFound.into())
    });
    assert_eq!(partition.offset_for_timestamp(Timestamp(8)).unwrap(), None);
    assert!(storage.has_interrupted());
}

#[test]
fn read_error_is_returned_if_log_is_unchanged() {
    let (storage, partition) = setup();
    storage.interrupt_next_read(|| Err(io::ErrorKind::NotFound.into()));
    let error = values(&partition, 7).unwrap_err();
    assert!(matches!(&error, Error::Io { operation: "read", source, .. } if source.kind() == io::ErrorKind::NotFound));
    assert_eq!(values(&partition, 7).unwrap(), ["old"; 3]);
}

/// An append leaves existing data unchanged, so it cannot have caused the read error. The error is therefore returned.
#[test]
fn concurrent_append_does_not_trigger_retry() {
    let (storage, partition) = setup();
    let writer = partition.clone();
    storage.interrupt_next_read(move || {
        append(&writer, &["new"]);
        Err(io::ErrorKind::NotFound.into())
    });
    values(&partition, 7).unwrap_err();
    assert_eq!(values(&partition, 7).unwrap(), ["old", "old", "old", "new"]);
}
