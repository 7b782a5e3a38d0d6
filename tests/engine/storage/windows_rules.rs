//! The rules of Windows in `MemoryStorage`, and the operations that must work under them while files are in use.

use std::io::ErrorKind;
use std::path::Path;

use taffrail::config::CleanupPolicy;
use taffrail::partition::TruncateMode;
use taffrail::storage::{LockMode, MemoryStorage, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::BackupOptions;
use taffrail::{Log, LogBuilder, Offset, ReadOptions, TopicConfig};

use crate::support::on_disk::{send, values};

fn storage_with(files: &[&str]) -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    storage.enforce_windows_rules();
    for file in files {
        storage.set_contents(file, b"old").unwrap();
    }
    // The rules outlast both kinds of restart.
    storage.crash(0).kill()
}

#[test]
fn open_or_locked_file_cannot_be_replaced() {
    let storage = storage_with(&["/a", "/b"]);
    let replace = || storage.rename(Path::new("/a"), Path::new("/b"));
    let file = storage.open_read_only(Path::new("/b")).unwrap();
    assert_eq!(replace().unwrap_err().kind(), ErrorKind::PermissionDenied);
    drop(file);
    let lock = storage.lock(Path::new("/b"), LockMode::Exclusive).unwrap();
    assert_eq!(replace().unwrap_err().kind(), ErrorKind::PermissionDenied);
    drop(lock);
    replace().unwrap();
}

#[test]
fn removed_file_frees_its_name_but_keeps_its_directory_until_closed() {
    let storage = storage_with(&["/d/a"]);
    let file = storage.open(Path::new("/d/a"), 0).unwrap();
    storage.remove(Path::new("/d/a")).unwrap();
    storage.create(Path::new("/d/a"), 0).unwrap();
    storage.remove(Path::new("/d/a")).unwrap();
    assert_eq!(storage.list(Path::new("/d")).unwrap(), []);
    assert_eq!(file.read(0..3).unwrap(), "old");
    assert_eq!(storage.remove_directory(Path::new("/d")).unwrap_err().kind(), ErrorKind::DirectoryNotEmpty);
    drop(file);
    storage.remove_directory(Path::new("/d")).unwrap();
}

#[test]
fn listing_frees_a_removed_file_that_was_open_during_a_power_loss() {
    let storage = storage_with(&["/a"]);
    let _file = storage.open(Path::new("/a"), 0).unwrap();
    storage.remove(Path::new("/a")).unwrap();
    storage.sync_directory(Path::new("/")).unwrap();
    let rebooted = storage.crash(1);
    assert_eq!(rebooted.used_bytes(), 4096);
    assert_eq!(rebooted.list(Path::new("/")).unwrap(), []);
    assert_eq!(rebooted.used_bytes(), 0);
}

#[test]
fn files_change_under_readers_in_memory() {
    let storage = storage_with(&[]);
    change_files_under_readers(
        |name| Log::builder(name).storage(storage.shared()),
        Path::new("copy"),
        &BackupOptions::new(),
    );
}

#[test]
fn files_change_under_readers_on_disk() {
    let root = tempfile::tempdir().unwrap();
    let options = BackupOptions::new().hard_links(true);
    change_files_under_readers(|name| Log::builder(root.path().join(name)), &root.path().join("copy"), &options);
}

fn change_files_under_readers(builder: impl Fn(&str) -> LogBuilder, copy: &Path, options: &BackupOptions) {
    let log = builder("data").background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    let partition = log.raw_partition("t", 0).unwrap();
    let mut fetches = Vec::new();
    let mut outside_readers = Vec::new();
    for value in ["a", "b", "c"] {
        let offset = send(&log, value).unwrap();
        send(&log, "second").unwrap();
        fetches.push(partition.read(offset, ReadOptions::new()).unwrap());
        let mut reader = builder("data").open_read_only().unwrap().partition(("t", 0)).unwrap();
        reader.seek(offset);
        reader.read(ReadOptions::new()).unwrap();
        outside_readers.push(reader);
        partition.roll().unwrap();
    }
    log.backup_with(copy, options).unwrap();

    // If the segment has a hard link, a truncation replaces it. Windows may first wait for the outside reader.
    outside_readers.pop();
    partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
    partition.delete_records(Offset(2)).unwrap();
    partition.maintain().unwrap();
    assert_eq!(values(&log), ["b", "second", "c"]);
    partition.roll().unwrap();
    log.compact(("t", 0)).unwrap();
    assert_eq!(values(&log), ["c"]);
    log.delete_topic("t").unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    send(&log, "new").unwrap();
    log.close().unwrap();

    assert_eq!(values(&builder("data").open().unwrap()), ["new"]);
    assert_eq!(values(&builder("copy").background_threads(false).restore_backup_in_place().unwrap()).len(), 6);
    for (fetched, value) in fetches.iter().zip(["a", "b", "c"]) {
        assert_eq!(fetched.iter().next().unwrap().value_str(), Some(value));
    }
}
