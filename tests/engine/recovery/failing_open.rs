//! Tests that opening a log and creating topics never hang on a failing disk, and succeed once the disk recovers.

use std::path::Path;

use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::{Log, TopicConfig};

use crate::support::fault_stride;

fn open(storage: &MemoryStorage) -> taffrail::Result<Log> {
    Log::builder("data").storage(storage.shared()).background_threads(false).seed(1).open()
}

/// Guards against a call such as `create_topic` that hangs because the metadata log failed while the node was becoming
/// that log's leader.
#[test]
fn open_and_create_topic_complete_on_failing_disk() {
    let reference = MemoryStorage::new(1);
    let log = open(&reference).unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    let mut opened = 0;
    for first_failure in (0..reference.operation_count()).step_by(fault_stride()) {
        for fault in [Fault::NoSpace, Fault::Io, Fault::SyncFailure, Fault::PermissionDenied] {
            for failure_count in [1, 3, 10, 10_000] {
                let storage = MemoryStorage::new(first_failure);
                storage.fail_between(first_failure..first_failure + failure_count, fault);
                if let Ok(log) = open(&storage) {
                    // The first call may fail. The second must succeed once the faults are cleared.
                    let _ = log.create_topic("orders", TopicConfig::new());
                    storage.clear_faults();
                    log.ensure_topic("orders", TopicConfig::new()).unwrap();
                    opened += 1;
                }
                storage.clear_faults();
                // The log must also open after a process crash. `kill` returns the storage as the next process finds
                // it.
                open(&storage.kill()).unwrap();
            }
        }
    }
    assert!(opened > 0);
}

/// An open that overlooks the failed syncs of a directory can lose everything in it.
#[test]
fn topic_survives_power_loss_whichever_directory_failed_to_sync_during_open() {
    for directory in [".", "data", "data/__taffrail_metadata-0"] {
        for fault in [Fault::NoSpace, Fault::Io, Fault::PermissionDenied] {
            for seed in 0..4 {
                let storage = MemoryStorage::new(seed);
                storage.fail_when(move |operation| {
                    let is_match = Path::new(".").join(&operation.path) == Path::new(".").join(directory);
                    (operation.kind == OperationKind::SyncDirectory && is_match).then_some(fault)
                });
                let first_attempt = open(&storage);
                storage.clear_faults();
                let log = first_attempt.or_else(|_| open(&storage)).unwrap();
                log.create_topic("orders", TopicConfig::new()).unwrap();
                let topics = open(&storage.crash(seed)).unwrap().list_topics().unwrap();
                assert_eq!(topics, ["orders"], "{fault:?} in {directory}, seed {seed}");
            }
        }
    }
}
