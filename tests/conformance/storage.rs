//! Runs the storage conformance suite against each implementation, with different read modes and open file limits.

use std::cell::RefCell;
use std::sync::Arc;

use taffrail::storage::{FileStorage, MemoryStorage, ReadMode};
use taffrail::testkit::storage_suite;

fn check_file_storage(new_storage: impl Fn() -> FileStorage) {
    let temp_dirs = RefCell::new(Vec::new());
    storage_suite(&|| {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().to_path_buf();
        temp_dirs.borrow_mut().push(temp_dir);
        (Arc::new(new_storage()), path)
    });
}

#[test]
fn mapped_storage_conforms() {
    check_file_storage(|| FileStorage::new().read_mode(ReadMode::Mapped));
}

#[test]
fn buffered_storage_conforms() {
    check_file_storage(|| FileStorage::new().read_mode(ReadMode::Buffered));
}

#[test]
fn mapped_storage_conforms_with_two_open_files() {
    check_file_storage(|| FileStorage::new().read_mode(ReadMode::Mapped).max_open_files(2));
}

#[test]
fn buffered_storage_conforms_with_one_open_file() {
    check_file_storage(|| FileStorage::new().read_mode(ReadMode::Buffered).max_open_files(1));
}

#[test]
fn memory_storage_conforms() {
    storage_suite(&|| (Arc::new(MemoryStorage::new(7)), "/".into()));
}

#[test]
fn memory_storage_conforms_under_windows_rules() {
    storage_suite(&|| {
        let storage = MemoryStorage::new(7);
        storage.enforce_windows_rules();
        (storage.shared(), "/".into())
    });
}
