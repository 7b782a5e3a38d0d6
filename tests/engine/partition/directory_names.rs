//! Tests an unmanaged partition whose directory name does not have the form `<topic>-<partition>`.

use taffrail::error::LogDirProblem;
use taffrail::storage::MemoryStorage;
use taffrail::tools::verify::Verifier;
use taffrail::{Error, Offset, Partition, PartitionConfig};

use crate::support::clients::ClientFixture;
use crate::support::wal::{append, config, offsets, try_open};

#[test]
fn directory_can_have_any_name_and_be_renamed() {
    let root = tempfile::tempdir().unwrap();
    let mut path = root.path().join("first");
    let partition = Partition::open(&path, PartitionConfig::new()).unwrap();
    append(&partition, 5, "v");
    partition.delete_records(Offset(3)).unwrap();
    partition.close().unwrap();
    // Each case has a directory name and the partition name that is derived from it.
    for (directory, name) in [
        ("wal", "wal-0"),
        ("wal-", "wal--0"),
        ("wal-x", "wal-x-0"),
        ("-0", "-0-0"),
        ("wa l-0", "partition-0"),
        ("wal-99999999999", "wal-99999999999-0"),
        ("orders-3", "orders-3"),
    ] {
        std::fs::rename(&path, root.path().join(directory)).unwrap();
        path = root.path().join(directory);
        let report = Verifier::new(&path).verify().unwrap();
        assert_eq!((&report.problems[..], &report.partitions[0].offsets), (&[][..], &(Offset(3)..Offset(5))));
        let partition = Partition::open(&path, PartitionConfig::new()).unwrap();
        assert_eq!((partition.name().to_string(), offsets(&partition).unwrap()), (name.to_owned(), vec![3, 4]));
    }
}

/// A checkpoint in the parent directory applies only if the partition's directory is named `<topic>-<partition>`.
#[test]
fn parent_directory_is_ignored() {
    let storage = MemoryStorage::new(1);
    storage.set_contents("data/log-start-offset-checkpoint", b"0\n1\nwal 0 7\n").unwrap();
    assert_eq!(try_open(&storage, "data/wal", config()).unwrap().log_start_offset(), Offset(0));
    assert_eq!(try_open(&storage, "data/wal-0", config()).unwrap().log_start_offset(), Offset(7));
}

/// The root directory of a `Log` cannot be opened as a partition.
#[test]
fn log_directory_is_rejected() {
    let fixture = ClientFixture::standalone(MemoryStorage::new(1));
    fixture.log.close().unwrap();
    let files = fixture.storage.paths();
    let error = try_open(&fixture.storage, "data", config()).unwrap_err();
    assert!(matches!(error, Error::InvalidLogDir { reason: LogDirProblem::IsLog, .. }), "{error}");
    assert!(error.to_string().contains("feature `log`"), "{error}");
    assert_eq!(fixture.storage.paths(), files);
}
