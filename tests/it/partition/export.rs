//! Tests `Partition::export`, which copies an open partition to another directory. The copy must either be a consistent
//! snapshot or fail to open.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use taffrail::config::{Durability, HighWatermarkMode};
use taffrail::error::LogDirProblem;
use taffrail::partition::TruncateMode;
use taffrail::record::{EndTxnMarker, TransactionResult, marker_batch, set_base_offset};
use taffrail::storage::{Fault, FileStorage, MemoryStorage, OperationKind, Storage};
use taffrail::types::{IsolationLevel, LeaderEpoch, ProducerEpoch, ProducerId, Sequence};
use taffrail::{Error, ErrorKind, Offset, Partition, ReadOptions, Timestamp};

use crate::support::fault_stride;
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::oracle::read_content;
use crate::support::wal::{
    DIRECTORY, append, append_as_follower, batch, config, leader_batch, open, read_all, try_open,
};

const EXPORT_PATH: &str = "data/copy-0";
/// The number of segments that the export in a [`Race`] hard-links. The active segment is copied.
const LINKED_SEGMENTS: usize = 4;

fn open_copy(storage: Arc<dyn Storage>, copy: &Path) -> taffrail::Result<Partition> {
    Partition::builder(copy).config(config()).storage(storage).open()
}

/// A race between an export and a truncation.
struct Race {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    copy: PathBuf,
    /// The operation that triggers the truncation: linking a segment or creating a copy of one.
    point: HookPoint,
    /// Which occurrence of that operation triggers the truncation, counting from 0.
    occurrence: usize,
    /// The time for which the `BeforeLink` hook waits for the truncation. The truncation is expected to stay blocked.
    timeout: Duration,
}

/// Returns a record value. Old and new values have the same length, so segments roll at the same offsets.
fn record_value(label: &str, offset: u64) -> String {
    format!("{label} {offset} {}", "v".repeat(100))
}

impl Race {
    /// Exports 40 records while another thread truncates the log to `target` and then runs `append_again`. Appends more
    /// records after the export. Asserts that the copy either has exactly the original 40 records or cannot be opened.
    fn run(&self, target: u64, append_again: fn(&Partition)) {
        let hooked = HookedStorage::new(Arc::clone(&self.storage));
        let source = Partition::builder(&self.directory).config(config()).storage(hooked.shared()).open();
        let source = source.unwrap();
        for offset in 0..40 {
            append(&source, 1, &record_value("old", offset));
        }
        let expected = read_all(&source).unwrap();
        let other = source.clone();
        let copy = self.copy.clone();
        let point = self.point;
        let timeout = self.timeout;
        let mut remaining = self.occurrence + 1;
        let running = Arc::new(Mutex::new(Vec::new()));
        let threads = Arc::clone(&running);
        hooked.set_non_reentrant_hook(point, move |path| {
            let is_exported_segment = path.starts_with(&copy) && path.extension().is_some_and(|e| e == "log");
            if is_exported_segment && remaining > 0 {
                remaining -= 1;
                if remaining == 0 {
                    let other = other.clone();
                    let (done_tx, done_rx) = mpsc::channel();
                    threads.lock().unwrap().push(std::thread::spawn(move || {
                        other.truncate_to(Offset(target), TruncateMode::Force).unwrap();
                        append_again(&other);
                        drop(done_tx);
                    }));
                    // Copying does not block the truncation, so wait for it to finish. Linking holds the lock that the
                    // truncation needs, so wait only long enough for the truncating thread to become next in line for
                    // that lock.
                    let timeout = if point == HookPoint::BeforeLink { timeout } else { Duration::MAX };
                    let _: Result<(), _> = done_rx.recv_timeout(timeout);
                }
            }
        });
        let exported = source.export(&self.copy);
        hooked.clear_hooks();
        let threads = std::mem::take(&mut *running.lock().unwrap());
        assert_eq!(threads.len(), 1, "the hook should have started one truncation");
        for thread in threads {
            thread.join().unwrap();
        }
        append(&source, 1, &"new after the copy".repeat(20));
        append(&source, 1, "new after the copy");
        match (exported, open_copy(Arc::clone(&self.storage), &self.copy)) {
            (Ok(end), Ok(copy)) => {
                assert_eq!((end, copy.log_end_offset()), (Offset(40), Offset(40)));
                assert_eq!(read_all(&copy).unwrap(), expected);
            }
            (Err(error), Err(open_error)) => {
                assert_eq!(error.kind(), ErrorKind::Retriable, "{error}");
                assert!(
                    matches!(open_error, Error::InvalidLogDir { reason: LogDirProblem::UnfinishedExport, .. }),
                    "{open_error}"
                );
            }
            (exported, opened) => panic!("exported: {exported:?}, then opened: {opened:?}"),
        }
    }
}

/// Runs the race on both in-memory and file storage.
fn run_race(point: HookPoint, occurrence: usize, timeout: Duration, target: u64, append_again: fn(&Partition)) {
    let memory = MemoryStorage::new(1);
    let directory = PathBuf::from("data/wal-0");
    let copy = PathBuf::from(EXPORT_PATH);
    Race { storage: memory.shared(), directory, copy, point, occurrence, timeout }.run(target, append_again);
    let temporary = tempfile::tempdir().unwrap();
    let directory = temporary.path().join("wal-0");
    let copy = temporary.path().join("copy-0");
    Race { storage: Arc::new(FileStorage::new()), directory, copy, point, occurrence, timeout }
        .run(target, append_again);
}

/// A successful export must neither contain data written after the truncation nor share a file that the source appends
/// to.
#[test]
fn export_is_consistent_under_concurrent_truncation() {
    for (point, occurrence) in
        (0..LINKED_SEGMENTS).map(|occurrence| (HookPoint::BeforeLink, occurrence)).chain([(HookPoint::BeforeCreate, 0)])
    {
        for target in [3, 39] {
            run_race(point, occurrence, Duration::from_millis(5), target, |source| {
                append(source, 1, "new before the copy");
            });
        }
    }
}

/// Rewriting the log recreates the same file names. If linking did not block the truncation, the export would link a
/// rewritten segment.
#[test]
fn export_is_consistent_when_segments_are_rewritten() {
    for occurrence in 0..LINKED_SEGMENTS {
        run_race(HookPoint::BeforeLink, occurrence, Duration::from_millis(200), 3, |source| {
            for offset in source.log_end_offset().0..40 {
                append(source, 1, &record_value("new", offset));
            }
        });
    }
}

/// After a power loss, a partial export could have gaps or expose deleted records.
#[test]
fn interrupted_export_cannot_be_opened() {
    let setup = |seed| {
        let storage = MemoryStorage::new(seed);
        let partition = open(&storage, config());
        for offset in 0..50 {
            append(&partition, 1, &format!("{offset} {}", "v".repeat(100)));
        }
        partition.advance_log_start_offset(Offset(3)).unwrap();
        (storage, partition)
    };
    let operations = {
        let (storage, partition) = setup(0);
        let before = storage.operation_count();
        partition.export(EXPORT_PATH).unwrap();
        storage.operation_count() - before
    };
    let mut rejected = 0;
    let mut complete = 0;
    // Start from the end, so that any stride includes a complete export.
    for crash_point in (0..operations + 2).rev().step_by(fault_stride()) {
        for seed in 0..12 {
            let (storage, partition) = setup(seed);
            let expected = read_all(&partition).unwrap();
            storage.crash_at(storage.operation_count() + crash_point);
            let exported = partition.export(EXPORT_PATH).is_ok();
            let storage = storage.crash(seed);
            assert_eq!(read_all(&open(&storage, config())).unwrap(), expected);
            match try_open(&storage, EXPORT_PATH, config()) {
                Ok(copy) => {
                    let actual = read_all(&copy).unwrap();
                    let is_empty_copy = copy.log_end_offset() == Offset(0) && crash_point < 30;
                    assert!(
                        actual == expected && copy.log_start_offset() == Offset(3) || is_empty_copy,
                        "{crash_point}, {seed}: {actual:?}"
                    );
                    complete += u64::from(!is_empty_copy);
                }
                Err(error) => {
                    assert!(
                        matches!(error, Error::InvalidLogDir { reason: LogDirProblem::UnfinishedExport, .. }),
                        "{error}"
                    );
                    assert_eq!(error.kind(), ErrorKind::NonRetriable);
                    assert!(error.to_string().contains("remove"), "{error}");
                    rejected += 1;
                    assert!(!exported, "operation {crash_point}, seed {seed}");
                }
            }
        }
    }
    assert!(rejected * fault_stride() > 100 && complete > 0, "{rejected} rejected, {complete} complete");
}

/// The partial export must be removed before the directory can be used again.
#[test]
fn failed_export_cannot_be_opened_or_overwritten() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    for _ in 0..50 {
        append(&partition, 1, &"v".repeat(100));
    }
    storage.fail_when(|operation| {
        let is_flags = operation.path.to_string_lossy().contains("copy-0/flags");
        (operation.kind == OperationKind::Create && is_flags).then_some(Fault::NoSpace)
    });
    partition.export(EXPORT_PATH).unwrap_err();
    storage.clear_faults();
    let error = try_open(&storage, EXPORT_PATH, config()).unwrap_err();
    assert!(matches!(error, Error::InvalidLogDir { reason: LogDirProblem::UnfinishedExport, .. }), "{error}");
    let error = partition.export(EXPORT_PATH).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NonRetriable, "{error}");
    for path in storage.paths().iter().filter(|path| path.starts_with(EXPORT_PATH)) {
        storage.shared().remove(path).unwrap();
    }
    partition.export(EXPORT_PATH).unwrap();
    assert_eq!(try_open(&storage, EXPORT_PATH, config()).unwrap().log_end_offset(), Offset(50));
}

/// A transaction is aborted during the export, so its marker is not copied. If the exported transaction index still
/// listed the abort, the records would stay hidden even after the copy committed the transaction.
#[test]
fn export_excludes_abort_after_its_end_offset() {
    let append_marker = |partition: &Partition, result| {
        let producer_id = ProducerId(7);
        let producer_epoch = ProducerEpoch(0);
        let marker =
            EndTxnMarker { result, producer_id, producer_epoch, coordinator_epoch: 0, timestamp: Timestamp(1) };
        let mut bytes = marker_batch(&marker);
        set_base_offset(&mut bytes, partition.log_end_offset());
        append_as_follower(partition, &bytes).unwrap();
    };
    let memory = MemoryStorage::new(1);
    let hooked = HookedStorage::new(memory.shared());
    let config = || config().high_watermark_mode(HighWatermarkMode::Automatic);
    let source = Partition::builder("data/wal-0").config(config()).storage(hooked.shared()).open().unwrap();
    let mut records = batch(3, "t");
    records.producer(ProducerId(7), ProducerEpoch(0), Sequence(0));
    records.transactional(true);
    source.append(&mut records).unwrap().wait().unwrap();
    let other = source.clone();
    let mut is_first = true;
    hooked.set_non_reentrant_hook(HookPoint::BeforeCreate, move |path| {
        let is_log = path.starts_with(EXPORT_PATH) && path.extension().is_some_and(|e| e == "log");
        if is_log && std::mem::take(&mut is_first) {
            append_marker(&other, TransactionResult::Aborted);
        }
    });
    assert_eq!(source.export(EXPORT_PATH).unwrap(), Offset(3));
    hooked.clear_hooks();
    let copy = open_copy(memory.shared(), Path::new(EXPORT_PATH)).unwrap();
    assert_eq!((copy.log_end_offset(), copy.last_stable_offset()), (Offset(3), Offset(0)));
    append_marker(&copy, TransactionResult::Committed);
    let fetched = copy.read(Offset(0), ReadOptions::new().isolation_level(IsolationLevel::ReadCommitted)).unwrap();
    assert_eq!(fetched.records().count(), 3);
}

/// An export hard-links the sealed segments. Truncation can make such a segment active again without shortening it, and
/// later appends must not reach the export.
#[test]
fn appends_do_not_modify_exported_segment() {
    let check = |partition: Partition, storage: Arc<dyn taffrail::storage::Storage>, copy: &std::path::Path| {
        for base in [0, 1, 1 << 33] {
            let _ = partition.append_as_follower(&leader_batch(base, "old", 0), LeaderEpoch(0)).unwrap();
        }
        partition.export(copy).unwrap();
        partition.truncate_to(Offset(15), TruncateMode::Force).unwrap();
        for _ in 0..3 {
            append(&partition, 1, "new");
        }
        let exported = Partition::builder(copy).config(config()).storage(storage).open().unwrap();
        let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted);
        let first = exported.read(Offset(0), options).unwrap();
        let values: Vec<_> = first.records().map(|record| record.value_str().map(str::to_owned)).collect();
        assert!(values.iter().all(|value| value.as_deref() == Some("old")), "{values:?}");
        assert!(exported.recovery().corrupt_ranges.is_empty());
    };
    let memory = MemoryStorage::new(1);
    check(open(&memory, config()), memory.shared(), "data/copy-0".as_ref());
    let directory = tempfile::tempdir().unwrap();
    let partition = Partition::open(directory.path().join("wal-0"), config()).unwrap();
    check(partition, Arc::new(FileStorage::new()), &directory.path().join("copy-0"));
}

/// With `Durability::Os`, the export must be synced before it is marked as cleanly shut down.
#[test]
fn export_survives_power_loss() {
    for seed in 0..20 {
        let storage = MemoryStorage::new(seed);
        let partition = try_open(&storage, DIRECTORY, config().durability(Durability::Os)).unwrap();
        for _ in 0..12 {
            append(&partition, 5, &"v".repeat(50));
        }
        partition.export("data/copy-0").unwrap();
        let copy = Partition::builder("data/copy-0").config(config()).storage(storage.crash(seed).shared()).open();
        let copy = copy.unwrap();
        assert_eq!((copy.log_end_offset(), read_content(&copy).len()), (Offset(60), 12), "seed {seed}");
    }
}
