//! Tests for `MemoryStorage` between crashes: fault injection, locks, file handles and inspection helpers.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.

use std::io::{ErrorKind, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use taffrail::Timestamp;
use taffrail::storage::{Fault, LockMode, MemoryStorage, OperationKind, Storage, StorageFile};

fn create(storage: &MemoryStorage, path: &str) -> Arc<dyn StorageFile> {
    storage.create(Path::new(path), 0).unwrap()
}

fn write(file: &Arc<dyn StorageFile>, position: u64, bytes: &[u8]) -> std::io::Result<()> {
    file.write(position, &[IoSlice::new(bytes)])
}

fn error_kind<T>(result: std::io::Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

#[test]
fn injected_error_identifies_operation() {
    let storage = MemoryStorage::new(1);
    let file = create(&storage, "log");
    storage.fail_at(2, Fault::PermissionDenied);
    write(&file, 0, b"abc").unwrap();
    let error = write(&file, 3, b"def").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    assert_eq!(error.to_string(), "permission denied (operation 2: write log, bytes 3 to 6)");
    write(&file, 3, b"def").unwrap();
    assert_eq!(storage.contents("log").unwrap(), "abcdef");
    assert_eq!(storage.operation_count(), 4);
}

#[test]
fn every_operation_is_counted_and_can_fail() {
    // Performs every kind of operation and returns how many of them hit the injected fault.
    let run = |storage: &MemoryStorage| {
        let file = storage.create(Path::new("/a"), 0);
        let errors = [
            error_kind(storage.open(Path::new("/a"), 0)),
            error_kind(storage.create_directory(Path::new("/d"))),
            error_kind(storage.link(Path::new("/a"), Path::new("/d/a"))),
            error_kind(storage.list(Path::new("/"))),
            error_kind(storage.modified(Path::new("/a"))),
            error_kind(storage.set_modified(Path::new("/a"), Timestamp(1))),
            error_kind(storage.sync_directory(Path::new("/"))),
            error_kind(storage.lock(Path::new("/lock"), LockMode::Shared)),
            error_kind(storage.remove(Path::new("/d/a"))),
            error_kind(storage.rename(Path::new("/lock"), Path::new("/lock2"))),
        ];
        let mut failed = errors.iter().filter(|kind| **kind == Some(ErrorKind::Other)).count();
        match file {
            Ok(file) => {
                let errors = [
                    error_kind(write(&file, 0, b"abc")),
                    error_kind(file.extend(9)),
                    error_kind(file.read(0..3)),
                    error_kind(file.truncate(1)),
                    error_kind(file.sync()),
                    error_kind(file.len()),
                    error_kind(file.rename(Path::new("/b"))),
                ];
                failed += errors.iter().filter(|kind| **kind == Some(ErrorKind::Other)).count();
            }
            Err(_) => failed += 1,
        }
        failed
    };
    let reference = MemoryStorage::new(1);
    reference.record_history();
    assert_eq!(run(&reference), 0);
    let history = reference.history();
    assert_eq!(history.len(), 17);
    assert_eq!(history[3].to_string(), "operation 3: link /a as /d/a");
    let kinds: std::collections::BTreeSet<_> = history.iter().map(|operation| operation.kind).collect();
    assert_eq!(kinds.len(), 16, "every kind should occur, and rename twice");
    for index in 0..17 {
        let storage = MemoryStorage::new(1);
        storage.fail_at(index, Fault::Io);
        assert_eq!(run(&storage), 1, "{}", history[usize::try_from(index).unwrap()]);
    }
}

#[test]
fn failed_directory_operations_have_no_effect() {
    let storage = MemoryStorage::new(1);
    storage.set_contents("/a", b"a").unwrap();
    storage.fail_from(0, Fault::Io);
    assert!(storage.create(Path::new("/b"), 0).is_err());
    assert!(storage.create_directory(Path::new("/d")).is_err());
    assert!(storage.rename(Path::new("/a"), Path::new("/c")).is_err());
    assert!(storage.remove(Path::new("/a")).is_err());
    assert!(storage.lock(Path::new("/lock"), LockMode::Exclusive).is_err());
    storage.clear_faults();
    assert_eq!(storage.list(Path::new("/")).unwrap().len(), 1);
}

#[test]
fn failed_write_may_be_partial() {
    let write_with_fault = |fault, seed| {
        let storage = MemoryStorage::new(seed);
        let file = create(&storage, "/log");
        write(&file, 0, b"....").unwrap();
        storage.fail_at(2, fault);
        let error = error_kind(write(&file, 4, b"abcdefgh"));
        (error.unwrap(), storage.contents("/log").unwrap()[4..].to_vec())
    };
    assert_eq!(write_with_fault(Fault::ShortWrite(3), 0), (ErrorKind::WriteZero, b"abc".to_vec()));
    assert_eq!(write_with_fault(Fault::ShortWrite(99), 0), (ErrorKind::WriteZero, b"abcdefgh".to_vec()));
    let full: std::collections::BTreeSet<_> = (0..100).map(|seed| write_with_fault(Fault::NoSpace, seed)).collect();
    assert_eq!(full.len(), 9, "every prefix");
    assert!(full.iter().all(|(kind, written)| *kind == ErrorKind::StorageFull && b"abcdefgh".starts_with(written)));
    let torn: std::collections::BTreeSet<_> = (0..100).map(|seed| write_with_fault(Fault::Io, seed)).collect();
    assert!(
        torn.iter().any(|(_, written)| written.is_empty()) && torn.iter().any(|(_, written)| written == b"abcdefgh")
    );
    assert!(torn.iter().any(|(_, written)| written.contains(&0)), "expected a write with a hole");
}

#[test]
fn full_disk_rejects_growth_until_freed() {
    let storage = MemoryStorage::new(1);
    let file = create(&storage, "log");
    file.extend(8).unwrap();
    storage.set_disk_full();
    write(&file, 0, b"in place").unwrap();
    assert_eq!(error_kind(write(&file, 4, b"beyond")), Some(ErrorKind::StorageFull));
    assert_eq!(error_kind(file.extend(99)), Some(ErrorKind::StorageFull));
    assert_eq!(error_kind(storage.create(Path::new("new"), 0)), Some(ErrorKind::StorageFull));
    assert_eq!(error_kind(storage.lock(Path::new("lock"), LockMode::Exclusive)), Some(ErrorKind::StorageFull));
    file.truncate(2).unwrap();
    file.sync().unwrap();
    storage.clear_disk_full();
    write(&file, 2, b"beyond").unwrap();
    assert_eq!(storage.contents("log").unwrap(), "inbeyond");
}

#[test]
fn fault_range_affects_only_applicable_operations() {
    let storage = MemoryStorage::new(1);
    let file = create(&storage, "log");
    storage.fail_between(1..4, Fault::SyncFailure);
    write(&file, 0, b"abc").unwrap();
    assert!(file.sync().is_err() && file.sync().is_err());
    file.sync().unwrap();
    storage.fail_at(5, Fault::ShortWrite(1));
    file.sync().unwrap();

    storage.fail_from(0, Fault::PermissionDenied);
    assert_eq!(error_kind(write(&file, 0, b"x")), Some(ErrorKind::PermissionDenied));
    assert_eq!(error_kind(storage.remove(Path::new("log"))), Some(ErrorKind::PermissionDenied));
    assert_eq!(error_kind(storage.lock(Path::new("lock"), LockMode::Shared)), Some(ErrorKind::PermissionDenied));
    assert_eq!(file.read(0..3).unwrap(), "abc");
    storage.open(Path::new("log"), 0).unwrap();
    storage.clear_faults();
    write(&file, 0, b"x").unwrap();
}

#[test]
fn fault_predicate_selects_by_kind_and_path() {
    let storage = MemoryStorage::new(1);
    storage.fail_when(|operation| {
        let is_index = operation.path.extension().is_some_and(|extension| extension == "index");
        (is_index && operation.kind == OperationKind::Write && operation.range.end > 8).then_some(Fault::NoSpace)
    });
    let log = create(&storage, "0.log");
    let index = create(&storage, "0.index");
    write(&log, 0, &[0; 100]).unwrap();
    write(&index, 0, &[0; 8]).unwrap();
    assert_eq!(error_kind(write(&index, 8, &[0; 8])), Some(ErrorKind::StorageFull));
}

#[test]
fn locks_conflict_until_released() {
    let storage = MemoryStorage::new(1);
    let lock = |storage: &MemoryStorage, mode| storage.lock(Path::new("/.lock"), mode);
    let exclusive = lock(&storage, LockMode::Exclusive).unwrap();
    assert_eq!(storage.contents("/.lock").unwrap(), std::process::id().to_string());
    assert_eq!(error_kind(lock(&storage, LockMode::Exclusive)), Some(ErrorKind::WouldBlock));
    assert_eq!(error_kind(lock(&storage, LockMode::Shared)), Some(ErrorKind::WouldBlock));
    drop(exclusive);
    let first = lock(&storage, LockMode::Shared).unwrap();
    let second = lock(&storage, LockMode::Shared).unwrap();
    drop(first);
    assert_eq!(error_kind(lock(&storage, LockMode::Exclusive)), Some(ErrorKind::WouldBlock));
    drop(second);
    let exclusive = lock(&storage, LockMode::Exclusive).unwrap();
    let restarted = storage.kill();
    let new_lock = lock(&restarted, LockMode::Exclusive).unwrap();
    drop(exclusive);
    assert_eq!(
        error_kind(lock(&restarted, LockMode::Shared)),
        Some(ErrorKind::WouldBlock),
        "dropping a dead process's lock must not release the new one"
    );
    lock(&restarted.crash(1), LockMode::Exclusive).unwrap();
    drop(new_lock);
}

#[test]
fn lock_belongs_to_directory_not_file() {
    let storage = MemoryStorage::new(1);
    let held = storage.lock(Path::new("/.lock"), LockMode::Exclusive).unwrap();
    storage.remove(Path::new("/.lock")).unwrap();
    assert_eq!(error_kind(storage.lock(Path::new("/.lock"), LockMode::Shared)), Some(ErrorKind::WouldBlock));
    drop(held);
    storage.lock(Path::new("/.lock"), LockMode::Exclusive).unwrap();
}

#[test]
fn returned_bytes_are_immutable() {
    let storage = MemoryStorage::new(1);
    let file = create(&storage, "/log");
    write(&file, 0, &[1; 10_000]).unwrap();
    let read = file.read(2_000..9_000).unwrap();
    write(&file, 0, &[2; 10_000]).unwrap();
    file.truncate(0).unwrap();
    storage.remove(Path::new("/log")).unwrap();
    assert_eq!(read, vec![1; 7_000]);
    assert_eq!(file.read(0..10).unwrap(), "");
}

#[test]
fn reads_stop_at_end_of_file() {
    let storage = MemoryStorage::new(1);
    let file = create(&storage, "/log");
    file.write(0, &[IoSlice::new(b"ab"), IoSlice::new(b""), IoSlice::new(b"cd")]).unwrap();
    assert_eq!(file.read(1..u64::MAX).unwrap(), "bcd");
    assert_eq!(file.read(4..9).unwrap(), "");
    assert_eq!(file.read(90..99).unwrap(), "");
    assert_eq!(
        error_kind(write(&file, 5, b"x")),
        Some(ErrorKind::InvalidInput),
        "a write beyond the end of the file must fail"
    );
    assert_eq!(file.len().unwrap(), 4);
}

#[test]
fn handles_follow_renames() {
    let storage = MemoryStorage::new(1);
    let first = create(&storage, "/a");
    let second = storage.open(Path::new("/a"), 0).unwrap();
    write(&first, 0, b"it").unwrap();
    first.rename(Path::new("/b")).unwrap();
    second.rename(Path::new("/c")).unwrap();
    assert_eq!(storage.paths(), [PathBuf::from("/c")]);
    assert_eq!(
        error_kind(first.rename(Path::new("/d/c"))),
        Some(ErrorKind::InvalidInput),
        "a handle cannot move its file to another directory"
    );
    assert_eq!(error_kind(storage.rename(Path::new("/c"), Path::new("/d"))), Some(ErrorKind::ResourceBusy));
    drop((first, second));
    storage.set_contents("/d", b"replaced").unwrap();
    storage.rename(Path::new("/c"), Path::new("/d")).unwrap();
    assert_eq!(storage.contents("/d").unwrap(), "it");
    let unlinked = storage.open(Path::new("/d"), 0).unwrap();
    storage.remove(Path::new("/d")).unwrap();
    let replacement = create(&storage, "/d");
    drop(replacement);
    assert_eq!(
        error_kind(unlinked.rename(Path::new("/e"))),
        Some(ErrorKind::NotFound),
        "the path now belongs to another file"
    );
}

#[test]
fn missing_and_existing_paths_return_errors() {
    let storage = MemoryStorage::new(1);
    storage.set_contents("/d/file", b"").unwrap();
    assert_eq!(error_kind(storage.open(Path::new("/x"), 0)), Some(ErrorKind::NotFound));
    assert_eq!(error_kind(storage.create(Path::new("/d/file"), 0)), Some(ErrorKind::AlreadyExists));
    assert_eq!(error_kind(storage.create(Path::new("/x/file"), 0)), Some(ErrorKind::NotFound));
    assert_eq!(error_kind(storage.create_directory(Path::new("/x/y"))), Some(ErrorKind::NotFound));
    assert_eq!(error_kind(storage.create_directory(Path::new("/d/file"))), Some(ErrorKind::AlreadyExists));
    storage.create_directory(Path::new("/d/")).unwrap();
    assert_eq!(error_kind(storage.list(Path::new("/d/file"))), Some(ErrorKind::NotADirectory));
    assert_eq!(error_kind(storage.remove(Path::new("/d"))), Some(ErrorKind::IsADirectory));
    assert_eq!(error_kind(storage.link(Path::new("/d/file"), Path::new("/d/file"))), Some(ErrorKind::AlreadyExists));
    assert_eq!(error_kind(storage.open(Path::new("/d/../d/file"), 0)), Some(ErrorKind::InvalidInput));
    storage.open(Path::new("/./d/./file"), 0).unwrap();
    let dot = storage.list(Path::new(".")).unwrap();
    assert!(dot.is_empty());
}

#[test]
fn directory_listing_is_sorted() {
    let storage = MemoryStorage::new(1);
    for (path, len) in [("/d/b", 3), ("/d/a", 0), ("/d/c/deep", 1), ("/d2", 1), ("d/elsewhere", 1)] {
        storage.set_contents(path, &vec![0; len]).unwrap();
    }
    let entries = storage.list(Path::new("/d")).unwrap();
    let listing: Vec<_> = entries.iter().map(|entry| (entry.name.as_str(), entry.len, entry.is_directory)).collect();
    assert_eq!(listing, [("a", 0, false), ("b", 3, false), ("c", 0, true)]);
    let names = |path: &str| {
        let entries = storage.list(Path::new(path)).unwrap();
        entries.into_iter().map(|entry| entry.name).collect::<Vec<_>>()
    };
    assert_eq!((names("/"), names("")), (vec!["d".to_owned(), "d2".to_owned()], vec!["d".to_owned()]));
}

#[test]
fn flip_bit_affects_cached_and_durable_bytes() {
    let storage = MemoryStorage::new(1);
    let file = create(&storage, "/log");
    storage.sync_directory(Path::new("/")).unwrap();
    write(&file, 0, b"aa").unwrap();
    file.sync().unwrap();
    write(&file, 2, b"aa").unwrap();
    storage.flip_bit("/log", 1, 1).unwrap();
    storage.flip_bit("/log", 3, 1).unwrap();
    storage.flip_bit("/log", 99, 1).unwrap();
    assert_eq!(storage.contents("/log").unwrap(), "acac");
    assert_eq!(storage.durable_contents("/log").unwrap(), "ac");
    file.sync().unwrap();
    assert_eq!(storage.crash(1).contents("/log").unwrap(), "acac");
    assert_eq!(error_kind(storage.flip_bit("/x", 0, 0)), Some(ErrorKind::NotFound));
}

#[test]
fn modification_time_follows_set_time() {
    let storage = MemoryStorage::new(1);
    let file = create(&storage, "/log");
    let modified = |storage: &MemoryStorage| storage.modified(Path::new("/log")).unwrap().0;
    assert_eq!(modified(&storage), 0);
    storage.set_time(Timestamp(5));
    assert_eq!(modified(&storage), 0);
    write(&file, 0, b"x").unwrap();
    assert_eq!(modified(&storage), 5);
    storage.set_modified("/log", Timestamp(3)).unwrap();
    assert_eq!(modified(&storage.kill()), 3);
}

#[test]
fn scheduled_kill_precedes_the_next_mutating_operation() {
    let storage = MemoryStorage::new(1);
    let file = create(&storage, "/unsynced");
    storage.kill_at(storage.operation_count());
    assert!(file.len().is_ok() && !storage.is_killed());
    assert!(file.sync().is_err() && storage.is_killed());
    assert!(storage.kill().contents("/unsynced").is_some());
}

#[test]
fn restart_clears_faults_and_history() {
    let storage = MemoryStorage::new(1);
    storage.fail_from(0, Fault::PermissionDenied);
    storage.set_disk_full();
    storage.crash_at(5);
    storage.record_history();
    for restarted in [storage.kill(), storage.crash(1)] {
        assert_eq!(restarted.operation_count(), 0);
        for index in 0..9 {
            create(&restarted, &format!("/{index}"));
        }
        assert!(restarted.history().is_empty());
    }
}
