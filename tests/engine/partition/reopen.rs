//! Tests `Partition::reopen`.

use taffrail::config::HighWatermarkMode;
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::{Error, Offset, ReadOptions};

use crate::support::wal::{DIRECTORY, append, batch, config, open, try_open};

/// If reopening reset the high watermark, an unforced truncation could remove records that readers have seen.
#[test]
fn reopen_preserves_manual_high_watermark() {
    let partition =
        try_open(&MemoryStorage::new(1), DIRECTORY, config().high_watermark_mode(HighWatermarkMode::Manual)).unwrap();
    append(&partition, 10, "v");
    partition.advance_high_watermark(Offset(10)).unwrap();
    partition.reopen().unwrap();
    assert_eq!(partition.high_watermark(), Offset(10));
    assert!(matches!(
        partition.truncate_to(Offset(0), TruncateMode::UncommittedOnly),
        Err(Error::BelowHighWatermark { .. })
    ));
}

/// Concurrent readers must never observe an empty log during a reopen.
#[test]
fn reopen_is_invisible_to_readers() {
    let partition = open(&MemoryStorage::new(1), config());
    for _ in 0..10 {
        append(&partition, 10, "v");
    }
    let finished = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !finished.load(std::sync::atomic::Ordering::Acquire) {
                let fetched = partition.try_read(Offset(50), ReadOptions::new()).unwrap();
                assert!(!fetched.is_empty());
            }
        });
        for _ in 0..200 {
            partition.reopen().unwrap();
        }
        finished.store(true, std::sync::atomic::Ordering::Release);
    });
}

#[test]
fn failed_reopen_reports_its_own_error() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    append(&partition, 1, "v");
    storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
    let _ = partition.append(&mut batch(1, "w")).unwrap().wait().unwrap_err();
    storage.clear_faults();
    storage.fail_when(|operation| (operation.kind == OperationKind::List).then_some(Fault::Io));
    let error = partition.reopen().unwrap_err();
    assert!(error.to_string().contains("list"), "{error}");
    storage.clear_faults();
    partition.reopen().unwrap();
}
