//! Tests user metadata: a small value that an application can store with an unmanaged partition.

use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::tools::verify::{ProblemKind, RepairMode, Verifier};
use taffrail::{Error, Offset, Partition, PartitionConfig};

use crate::support::clients::ClientFixture;
use crate::support::damage::Damage;
use crate::support::trees::copy_tree;
use crate::support::wal::{DIRECTORY, append, config, open};

fn value(partition: &Partition) -> Option<String> {
    partition.user_metadata().unwrap().map(|value| String::from_utf8(value.to_vec()).unwrap())
}

#[test]
fn value_is_independent_of_the_records_and_is_copied_with_the_directory() {
    let root = tempfile::tempdir().unwrap();
    let open = |name| Partition::open(root.path().join(name), PartitionConfig::new()).unwrap();
    let partition = open("wal");
    assert_eq!(value(&partition), None);
    partition.set_user_metadata(b"").unwrap();
    assert_eq!(value(&partition).unwrap(), "");
    partition.set_user_metadata(b"vote").unwrap();
    append(&partition, 3, "v");
    partition.truncate_to(Offset(1), TruncateMode::Force).unwrap();
    partition.reset_to(Offset(9)).unwrap();
    partition.clone().close().unwrap();
    assert!(matches!(partition.user_metadata(), Err(Error::Closed { .. })));
    assert!(matches!(partition.set_user_metadata(b"late"), Err(Error::Closed { .. })));
    copy_tree(&root.path().join("wal"), &root.path().join("copy"));
    assert_eq!([value(&open("wal")).unwrap(), value(&open("copy")).unwrap()], ["vote"; 2]);
}

#[test]
fn oversized_value_is_rejected_and_keeps_the_old_one() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    let largest = "v".repeat(Partition::MAX_USER_METADATA_BYTES);
    partition.set_user_metadata(largest.as_bytes()).unwrap();
    let error = partition.set_user_metadata(&vec![0; largest.len() + 1]).unwrap_err();
    assert_eq!(error.to_string(), "cannot write 65537 bytes: a partition's user metadata is limited to 65536 bytes");
    assert_eq!(value(&open(&storage.crash(1), config())), Some(largest));
}

#[test]
fn replacement_survives_a_crash_at_every_operation() {
    for (old, seed) in (0..8).flat_map(|seed| [(None, seed), (Some("old"), seed)]) {
        for step in 0.. {
            let start = || {
                let storage = MemoryStorage::new(seed);
                let partition = open(&storage, config());
                if let Some(old) = old {
                    partition.set_user_metadata(old.as_bytes()).unwrap();
                }
                let step = storage.operation_count() + step;
                (storage, partition, step)
            };
            let (storage, partition, at) = start();
            storage.crash_at(at);
            let is_complete = partition.set_user_metadata(b"new").is_ok();
            let storage = storage.crash(seed);
            let found = value(&open(&storage, config()));
            assert!(found.as_deref() == Some("new") || !is_complete && found.as_deref() == old, "step {step}");
            assert!(!storage.paths().iter().any(|path| path.to_string_lossy().ends_with(".tmp")));
            if is_complete {
                break;
            }

            // After a failed write, either the old or the new value is visible. Whichever it is must survive a power
            // loss.
            let (storage, partition, at) = start();
            storage.fail_at(at, Fault::Io);
            let _ = partition.set_user_metadata(b"new");
            let found = value(&partition);
            assert_eq!(value(&open(&storage.crash(seed), config())), found, "step {step}");
        }
    }
}

#[test]
fn corrupt_value_is_reported_until_it_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Partition::open(directory.path(), PartitionConfig::new()).unwrap();
    open().set_user_metadata(b"vote").unwrap();
    std::fs::write(directory.path().join("user-metadata.taffrail"), "corrupt content").unwrap();
    let report = Verifier::new(directory.path()).repair(RepairMode::Write).unwrap();
    assert_eq!(report.remaining.iter().map(|problem| problem.kind).collect::<Vec<_>>(), [ProblemKind::UserMetadata]);
    let partition = open();
    assert!(matches!(partition.user_metadata(), Err(Error::CorruptFile { .. })));
    partition.set_user_metadata(b"new").unwrap();
    assert_eq!(value(&partition).unwrap(), "new");
}

#[test]
fn deleted_value_is_reported_until_it_is_replaced() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    partition.set_user_metadata(b"vote").unwrap();
    let storage = storage.crash(1);
    Damage::Delete.apply(&storage, format!("{DIRECTORY}/user-metadata.taffrail"));
    let partition = open(&storage, config());
    let error = partition.user_metadata().unwrap_err();
    assert!(matches!(error, Error::CorruptFile { .. }), "{error}");
    assert!(error.to_string().contains("set_user_metadata"), "{error}");
    let problems = Verifier::new(DIRECTORY).storage(storage.shared()).verify().unwrap().problems;
    assert_eq!(problems.iter().map(|problem| problem.kind).collect::<Vec<_>>(), [ProblemKind::UserMetadata]);
    partition.set_user_metadata(b"new").unwrap();
    assert_eq!(value(&partition).unwrap(), "new");
}

/// An interrupted write may not have recorded that a value exists.
#[test]
fn deletion_is_reported_once_an_older_value_has_been_read() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    let flags_path = format!("{DIRECTORY}/flags.taffrail");
    let flags = storage.contents(&flags_path).unwrap();
    partition.set_user_metadata(b"vote").unwrap();
    partition.close().unwrap();
    storage.set_contents(&flags_path, &flags).unwrap();
    assert_eq!(value(&open(&storage, config())).unwrap(), "vote");
    Damage::Delete.apply(&storage, format!("{DIRECTORY}/user-metadata.taffrail"));
    assert!(matches!(open(&storage, config()).user_metadata(), Err(Error::CorruptFile { .. })));
}

#[test]
fn partition_of_a_log_has_no_value() {
    let fixture = ClientFixture::standalone(MemoryStorage::new(1));
    fixture.create_topic("t", 1);
    assert!(matches!(fixture.partition("t", 0).set_user_metadata(b"v"), Err(Error::ManagedPartition { .. })));
    assert_eq!(value(&fixture.partition("t", 0)), None);
}
