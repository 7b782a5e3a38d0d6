//! Tests that a log opened by a relative path stays in the same directory when the working directory changes.

use std::env;
use std::fs;
use std::io::IoSlice;
use std::path::{Path, PathBuf};

use taffrail::storage::{FileStorage, LockMode, ReadMode, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Error, Log, Offset, Record, Timestamp, TopicConfig};
use tempfile::TempDir;

use crate::support::child::isolated;

#[test]
fn relative_paths_ignore_working_directory_changes() {
    isolated(|| {
        let temp_dir = TempDir::new().unwrap();
        let [original_dir, other_dir] = ["there", "elsewhere"].map(|name| temp_dir.path().join(name));
        for directory in [&original_dir, &other_dir] {
            fs::create_dir(directory).unwrap();
        }
        check_storage_operations(&original_dir, &other_dir);
        check_log(&original_dir, &other_dir);
        // Windows cannot delete a working directory.
        if cfg!(unix) {
            check_deleted_working_directory(temp_dir.path());
        }
    });
}

/// Returns every path under `directory`, sorted.
fn list_recursively(directory: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            paths.extend(list_recursively(&path));
        }
        paths.push(path);
    }
    paths.sort();
    paths
}

fn change_directory(to: &Path) {
    env::set_current_dir(to).unwrap();
}

fn check_storage_operations(original_dir: &Path, other_dir: &Path) {
    change_directory(original_dir);
    // With a limit of one open file, using a file closes the previous one, which must later be reopened by its path.
    let storage = FileStorage::new().read_mode(ReadMode::Buffered).max_open_files(1);
    change_directory(other_dir);
    let data = Path::new("data");
    storage.create_directory(data).unwrap();
    let [one, two, three] = ["data/one", "data/two", "data/three"].map(Path::new);
    let file = storage.create(one, 100).unwrap();
    file.write(0, &[IoSlice::new(b"cast off")]).unwrap();
    let other = storage.create(two, 100).unwrap();
    file.sync().unwrap();
    other.sync().unwrap();
    assert_eq!(&file.read(0..100).unwrap()[..], b"cast off");
    storage.link(one, three).unwrap();
    file.truncate(4).unwrap();
    file.rename(Path::new("data/four")).unwrap();
    drop((file, other));
    storage.rename(two, Path::new("./data/five")).unwrap();
    storage.sync_directory(data).unwrap();
    storage.set_modified(three, Timestamp(2_000)).unwrap();
    assert_eq!(storage.modified(three).unwrap(), Timestamp(2_000));
    let names = |directory: &str| -> Vec<_> {
        storage.list(Path::new(directory)).unwrap().into_iter().map(|entry| entry.name).collect()
    };
    assert_eq!(
        (names("data"), names("."), names("data/..")),
        (strings(["five", "four", "three"]), strings(["data"]), strings(["data"]))
    );
    let lock = storage.lock(Path::new("data/.lock"), LockMode::Exclusive).unwrap();
    let second = storage.lock(&original_dir.join("data/.lock"), LockMode::Exclusive).unwrap_err();
    assert_eq!(second.kind(), std::io::ErrorKind::WouldBlock);
    drop(lock);
    let text = |path: &str| storage.open(Path::new(path), 100).unwrap().read(0..100).unwrap();
    assert_eq!((&text("data/four")[..], &text("data/three")[..]), (&b"cast"[..], &b"cast off"[..]));
    storage.open(Path::new(""), 100).unwrap_err();
    assert!(storage.list(Path::new("")).is_err(), "an empty path is not a directory");
    for file in ["data/four", "data/five", "data/three", "data/.lock"] {
        storage.remove(Path::new(file)).unwrap();
    }
    storage.remove_directory(data).unwrap();
    assert_eq!((list_recursively(original_dir), list_recursively(other_dir)), (Vec::new(), Vec::new()));
}

fn strings<const N: usize>(names: [&str; N]) -> Vec<String> {
    names.map(str::to_owned).into()
}

fn append(log: &Log, value: &str) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(value)).unwrap();
    let partition = log.raw_partition("orders", 0).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
}

/// Returns the log start offset and log end offset of `orders-0`.
fn offsets(log: &Log) -> (Offset, Offset) {
    let partition = log.partition(("orders", 0)).unwrap();
    (partition.log_start_offset(), partition.log_end_offset())
}

/// Checks that two logs with the same relative path in different directories stay separate.
fn check_log(original_dir: &Path, other_dir: &Path) {
    let config = || TopicConfig::new().segment_bytes(150);
    change_directory(other_dir);
    let other = Log::open("data").unwrap();
    other.create_topic("orders", config()).unwrap();
    append(&other, "of the other");
    other.close().unwrap();
    let before = list_recursively(other_dir);

    change_directory(original_dir);
    let log = Log::open("data").unwrap();
    log.create_topic("orders", config()).unwrap();
    append(&log, "before");
    change_directory(other_dir);
    for _ in 0..8 {
        append(&log, "behind");
    }
    let partition = log.raw_partition("orders", 0).unwrap();
    partition.delete_records(Offset(6)).unwrap();
    log.backup("backup").unwrap();
    log.create_topic("invoices", config()).unwrap();
    let error = Log::open(original_dir.join("data")).unwrap_err();
    assert!(matches!(error, Error::Locked { .. }), "{error}");
    // Error messages show the path as the application supplied it.
    let message = log.backup("data/backup").unwrap_err().to_string();
    assert!(!message.contains(&*original_dir.to_string_lossy()), "{message}");
    log.close().unwrap();

    assert_eq!(list_recursively(other_dir), before, "the new working directory must be unchanged");
    assert!(original_dir.join("backup").is_dir() && original_dir.join("data/invoices-0").is_dir());
    let log = Log::open(original_dir.join("data")).unwrap();
    assert_eq!((log.list_topics().unwrap().len(), offsets(&log)), (2, (Offset(6), Offset(9))));
    let other = Log::open("data").unwrap();
    assert_eq!((other.list_topics().unwrap().len(), offsets(&other)), (1, (Offset(0), Offset(1))));
}

/// Checks that relative paths are left unresolved if the working directory was deleted before the storage was created.
fn check_deleted_working_directory(temp_dir: &Path) {
    let deleted = temp_dir.join("gone");
    fs::create_dir(&deleted).unwrap();
    change_directory(&deleted);
    fs::remove_dir(&deleted).unwrap();
    let storage = FileStorage::new();
    storage.create_directory(Path::new("data")).unwrap_err();
    change_directory(temp_dir);
    storage.create_directory(Path::new("data")).unwrap();
    assert!(temp_dir.join("data").is_dir());
}
