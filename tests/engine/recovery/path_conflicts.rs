//! Tests for unusable paths, such as a directory in place of a file or a symlink loop. The error must name the path and
//! be non-retriable.

use std::fs;
use std::io;
use std::path::Path;

use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::{BatchBuilder, Error, ErrorKind, Offset, Partition, PartitionConfig, ReadOptions, Record};

use crate::support::platform::symlink;

fn open(path: &Path) -> taffrail::Result<Partition> {
    Partition::open(path, PartitionConfig::new())
}

/// Asserts that opening `path` fails with a non-retriable I/O error that names `culprit`.
fn assert_open_fails(path: &Path, culprit: &Path) {
    let error = open(path).unwrap_err();
    assert!(matches!(error, Error::Io { .. }), "{error:?}");
    assert_eq!(error.kind(), ErrorKind::NonRetriable, "{error:?}");
    let message = error.to_string();
    assert!(message.contains(&*culprit.to_string_lossy()), "{message} does not name {}", culprit.display());
}

fn assert_record_count(path: &Path, records: usize) {
    let partition = open(path).unwrap();
    assert_eq!(partition.read(Offset(0), ReadOptions::new()).unwrap().records().count(), records);
    partition.close().unwrap();
}

#[test]
fn rejects_directory_in_place_of_new_file() {
    let temp_dir = tempfile::tempdir().unwrap();
    let names = [
        ".lock",
        ".kafka_cleanshutdown",
        "recovery-point-offset-checkpoint",
        "log-start-offset-checkpoint",
        "replication-offset-checkpoint",
        "leader-epoch-checkpoint",
        "flags.taffrail",
        "00000000000000000000.log",
    ];
    for (index, name) in names.iter().enumerate() {
        let path = temp_dir.path().join(format!("wal-{index}"));
        let obstacle = path.join(name);
        fs::create_dir_all(&obstacle).unwrap();
        assert_open_fails(&path, &obstacle);
        fs::remove_dir(&obstacle).unwrap();
        assert_record_count(&path, 0);
    }
}

#[test]
fn rejects_directory_in_place_of_existing_file() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("wal-0");
    let partition = open(&path).unwrap();
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("v")).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
    partition.close().unwrap();
    for name in ["recovery-point-offset-checkpoint", "leader-epoch-checkpoint", "flags.taffrail"] {
        let file = path.join(name);
        let backup = temp_dir.path().join("aside");
        fs::rename(&file, &backup).unwrap();
        fs::create_dir(&file).unwrap();
        assert_open_fails(&path, &file);
        fs::remove_dir(&file).unwrap();
        fs::rename(&backup, &file).unwrap();
    }
    assert_record_count(&path, 1);
}

#[test]
fn rejects_file_in_place_of_directory() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("wal-0");
    fs::write(&file, "something else").unwrap();
    assert_open_fails(&file, &file);
    assert_open_fails(&file.join("wal-1"), &file);
    assert_open_fails(&file.join("deeper/wal-1"), &file);
    assert_eq!(fs::read(&file).unwrap(), b"something else");
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn rejects_overlong_paths_and_symlink_loops() {
    let temp_dir = tempfile::tempdir().unwrap();
    let long = temp_dir.path().join("x".repeat(300)).join("wal-0");
    assert_open_fails(&long, &long);
    let long = temp_dir.path().join("x/".repeat(3_000)).join("wal-0");
    assert_open_fails(&long, temp_dir.path());
    let first_link = temp_dir.path().join("one");
    let second_link = temp_dir.path().join("other");
    symlink(&first_link, &second_link).unwrap();
    symlink(&second_link, &first_link).unwrap();
    assert_open_fails(&first_link.join("wal-0"), &first_link);
}

#[test]
fn read_only_file_system_is_not_retriable() {
    // `ERROR_WRITE_PROTECT` or `EROFS`.
    let source = io::Error::from_raw_os_error(if cfg!(windows) { 19 } else { 30 });
    let error = Error::io("write", "/mnt/wal-0/.lock", source);
    assert_eq!(error.kind(), ErrorKind::NonRetriable, "{error}");
    assert!(error.to_string().contains("/mnt/wal-0/.lock"), "{error}");
}

#[test]
fn rejects_path_with_nul_byte() {
    let temp_dir = tempfile::tempdir().unwrap();
    let nul_path = temp_dir.path().join("a\0b");
    assert_open_fails(&nul_path.join("wal-0"), &nul_path);
}

#[test]
fn permanent_io_errors_are_not_retriable() {
    for kind in [io::ErrorKind::InvalidInput, io::ErrorKind::CrossesDevices, io::ErrorKind::PermissionDenied] {
        let error = Error::io("link", "/mnt/wal-0", kind.into());
        assert_eq!(error.kind(), ErrorKind::NonRetriable, "{error}");
    }
}

/// The parent directory has execute permission but no read permission.
#[test]
#[cfg(target_os = "linux")]
fn opens_under_unreadable_parent() {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    const NOBODY: u32 = 65_534;

    let parent = tempfile::tempdir().unwrap();
    fs::set_permissions(&parent, Permissions::from_mode(0o333)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // SAFETY: The call takes no pointers. It subjects root to permissions, in this thread only.
            unsafe { libc::setfsuid(NOBODY) };
            fs::read_dir(&parent).unwrap_err();
            for _ in 0..2 {
                Partition::builder(parent.path().join("wal-0")).open().unwrap().close().unwrap();
            }
        });
    });
    fs::set_permissions(&parent, Permissions::from_mode(0o700)).unwrap();
}

#[test]
fn new_directory_is_not_used_until_its_parent_is_synced() {
    for fault in [Fault::PermissionDenied, Fault::Io] {
        let storage = MemoryStorage::new(1);
        storage.set_contents("home/other", b"somebody's").unwrap();
        storage.fail_when(move |operation| {
            let is_parent = operation.path.to_str() == Some("home");
            (operation.kind == OperationKind::SyncDirectory && is_parent).then_some(fault)
        });
        let open = || Partition::builder("home/wal-0").storage(storage.shared()).open();
        open().unwrap_err();
        // The directory exists now, but may not be durable.
        open().unwrap_err();
        storage.clear_faults();
        open().unwrap();
    }
}
