//! Tests for the guarantees that `FileStorage` adds to the `Storage` contract: a bounded number of descriptors,
//! detection of replaced files, and copy-on-write only when borrowed bytes would change.
//!
//! Bytes are *borrowed* while the result of a read still refers to the memory mapping of the file. A file is *evicted*
//! when its descriptor is closed to stay within `max_open_files`. Its next use reopens it.

use std::fs;
use std::io::{ErrorKind, IoSlice};
#[cfg(target_os = "linux")]
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use taffrail::storage::{FileStorage, ReadMode, Storage, StorageFile};

#[cfg(target_os = "linux")]
use crate::support::child::isolated;

const CAPACITY: u64 = 1 << 20;

fn mapped_storage() -> FileStorage {
    FileStorage::new().read_mode(ReadMode::Mapped)
}

fn create(storage: &FileStorage, path: &Path, content: &[u8]) -> Arc<dyn StorageFile> {
    let file = storage.create(path, CAPACITY).unwrap();
    file.write(0, &[IoSlice::new(content)]).unwrap();
    file
}

/// Counts this process's descriptors for files under `directory`.
#[cfg(target_os = "linux")]
fn descriptor_count(directory: &Path) -> usize {
    let links = fs::read_dir("/proc/self/fd").unwrap().flatten();
    links.filter(|link| fs::read_link(link.path()).is_ok_and(|target| target.starts_with(directory))).count()
}

/// Counts this process's memory mappings of files under `directory`.
#[cfg(target_os = "linux")]
fn mapping_count(directory: &Path) -> usize {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    maps.lines().filter(|line| line.contains(directory.to_str().unwrap())).count()
}

#[test]
#[cfg(target_os = "linux")]
fn descriptors_and_mappings_are_bounded() {
    isolated(|| {
        let temp_dir = tempfile::tempdir().unwrap();
        let storage = mapped_storage().max_open_files(5);
        let files: Vec<_> = (0..50_u8)
            .map(|index| {
                let file = create(&storage, &temp_dir.path().join(index.to_string()), &[index; 10]);
                file.sync().unwrap();
                file
            })
            .collect();
        assert_eq!(descriptor_count(temp_dir.path()), 5);
        for (file, index) in files.iter().zip(0..50_u8) {
            assert_eq!(file.read(0..10).unwrap(), [index; 10].as_slice());
            assert!(descriptor_count(temp_dir.path()) <= 5 && mapping_count(temp_dir.path()) <= 5);
        }
        drop(files);
        assert_eq!((descriptor_count(temp_dir.path()), mapping_count(temp_dir.path())), (0, 0));
    });
}

#[test]
fn released_range_stays_readable() {
    let temp_dir = tempfile::tempdir().unwrap();
    let content: Vec<_> = (0..=250).cycle().take(300_000).collect();
    let file = create(&mapped_storage(), &temp_dir.path().join("file"), &content);
    let read = file.read(0..300_000).unwrap();
    for range in [0..0, 5..70_000, 0..u64::MAX, u64::MAX - 1..u64::MAX] {
        file.release_range(range);
        assert!(read == content && file.read(0..300_000).unwrap() == content);
    }
}

/// If only unsynced files remain, the least recently used one is synced and then closed.
#[test]
#[cfg(target_os = "linux")]
fn synced_files_are_evicted_first() {
    isolated(|| {
        let temp_dir = tempfile::tempdir().unwrap();
        let storage = mapped_storage().max_open_files(2);
        let unsynced = create(&storage, &temp_dir.path().join("unsynced"), b"1");
        let is_open = || {
            let links = fs::read_dir("/proc/self/fd").unwrap().flatten();
            links
                .filter(|link| {
                    fs::read_link(link.path()).is_ok_and(|target| target == temp_dir.path().join("unsynced"))
                })
                .count()
                == 1
        };
        let synced: Vec<_> = (0..5)
            .map(|index| {
                let file = create(&storage, &temp_dir.path().join(index.to_string()), b"2");
                file.sync().unwrap();
                assert!(is_open());
                file
            })
            .collect();
        drop(synced);
        let others = ["a", "b"].map(|name| create(&storage, &temp_dir.path().join(name), b"3"));
        assert!(!is_open(), "the least recently used unsynced file must be evicted");
        assert_eq!(descriptor_count(temp_dir.path()), 2);
        assert_eq!(unsynced.read(0..9).unwrap(), "1");
        assert_eq!(others.map(|file| file.read(0..9).unwrap()), ["3", "3"]);
    });
}

#[test]
fn evicted_file_reopens_after_rename() {
    let temp_dir = tempfile::tempdir().unwrap();
    let storage = mapped_storage().max_open_files(1);
    let file = create(&storage, &temp_dir.path().join("old"), b"content");
    file.sync().unwrap();
    let other = create(&storage, &temp_dir.path().join("other"), b"x");
    file.rename(&temp_dir.path().join("new")).unwrap();
    fs::write(temp_dir.path().join("old"), b"another, longer").unwrap();
    other.sync().unwrap();
    assert_eq!(file.read(0..100).unwrap(), "content");
}

#[test]
#[cfg_attr(windows, ignore = "removes or moves files that are in use")]
fn evicted_file_detects_removal_or_replacement() {
    let temp_dir = tempfile::tempdir().unwrap();
    let storage = mapped_storage().max_open_files(1);
    let path = temp_dir.path().join("file");
    let file = create(&storage, &path, b"content");
    let borrowed = file.read(0..7).unwrap();
    file.sync().unwrap();
    let inode_guard = fs::File::open(&path).unwrap(); // Prevents reuse of the inode number.
    create(&storage, &temp_dir.path().join("other"), b"x").sync().unwrap();
    fs::remove_file(&path).unwrap();
    assert_eq!(file.read(0..7).unwrap_err().kind(), ErrorKind::NotFound);
    fs::write(&path, b"content").unwrap();
    assert_eq!(file.read(0..7).unwrap_err().to_string(), "the file was replaced or modified externally");
    assert!(file.write(7, &[IoSlice::new(b"x")]).is_err());
    assert_eq!(borrowed, "content");
    drop(inode_guard);
}

#[test]
fn evicted_file_detects_external_truncation() {
    let temp_dir = tempfile::tempdir().unwrap();
    let storage = mapped_storage().max_open_files(1);
    let path = temp_dir.path().join("file");
    let file = create(&storage, &path, b"content");
    file.sync().unwrap();
    create(&storage, &temp_dir.path().join("other"), b"x").sync().unwrap();
    fs::File::options().write(true).open(&path).unwrap().set_len(3).unwrap();
    assert_eq!(file.read(0..7).unwrap(), "con");
    assert_eq!(file.write(7, &[IoSlice::new(b"x")]).unwrap_err().to_string(), "the file was truncated externally");
}

#[cfg(target_os = "linux")]
fn inode(path: &Path) -> u64 {
    fs::metadata(path).unwrap().ino()
}

/// Every segment roll truncates the preallocated space at the end of the file. That must not copy the segment just
/// because a reader has borrowed its data.
#[test]
#[cfg(target_os = "linux")]
fn truncation_after_borrowed_range_does_not_copy() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("0.log");
    let file = create(&mapped_storage(), &path, &[1; 1000]);
    file.extend(500_000).unwrap();
    let borrowed = [file.read(0..1000).unwrap(), file.read(0..500_000).unwrap()];
    let before = inode(&path);
    file.truncate(1000).unwrap();
    assert_eq!(inode(&path), before, "preallocated space is never borrowed, so it must be truncated in place");
    assert!(borrowed[0][..] == [1; 1000] && borrowed[1][1000..].iter().all(|byte| *byte == 0));
    file.truncate(999).unwrap();
    assert_ne!(inode(&path), before, "truncating borrowed bytes must copy the file");
    assert_eq!(borrowed[0][..], [1; 1000]);

    let before = inode(&path);
    drop((borrowed, file.read(0..999).unwrap()));
    file.truncate(500).unwrap();
    assert_eq!(inode(&path), before, "released bytes must not force a copy");
    assert_eq!(file.read(0..1000).unwrap(), [1; 500].as_slice());
}

#[test]
#[cfg(target_os = "linux")]
fn copy_on_write_keeps_permissions_and_cleans_up() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("0.log");
    let file = create(&mapped_storage(), &path, b"0123456789");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    fs::write(temp_dir.path().join("0.log.copy.deleted"), b"left by a crash, and longer").unwrap();
    let borrowed = file.read(0..10).unwrap();
    file.truncate(4).unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"0123");
    assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
    assert_eq!(fs::read_dir(temp_dir.path()).unwrap().count(), 1);
    file.write(4, &[IoSlice::new(b"!")]).unwrap();
    assert_eq!((borrowed, fs::read(&path).unwrap()), ("0123456789".into(), b"0123!".to_vec()));
}

/// Recovery writes back bytes that it has just read and still borrows. That must not copy the file.
#[test]
#[cfg(target_os = "linux")]
fn rewriting_identical_bytes_does_not_copy() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("0.log");
    let content: Vec<u8> = (0..200_000_u32).map(|i| (i % 251) as u8).collect();
    let file = create(&mapped_storage(), &path, &content);
    let borrowed = file.read(0..200_000).unwrap();
    let before = inode(&path);
    file.write(1000, &[IoSlice::new(&content[1000..])]).unwrap();
    assert_eq!(inode(&path), before);
    file.write(150_000, &[IoSlice::new(b"different")]).unwrap();
    assert_ne!(inode(&path), before);
    assert_eq!(borrowed, content);
    assert_eq!(file.read(150_000..150_009).unwrap(), "different");
}

#[test]
fn read_only_file_can_be_opened() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("file");
    fs::write(&path, b"content").unwrap();
    let mut permissions = fs::metadata(&path).unwrap().permissions();
    permissions.set_readonly(true);
    fs::set_permissions(&path, permissions).unwrap();
    let file = FileStorage::new().open(&path, CAPACITY).unwrap();
    assert_eq!(file.read(0..7).unwrap(), "content");
}

#[test]
fn space_for_unsynced_appends_is_proportional_and_released() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    let file = FileStorage::new().create(&path, 1 << 30).unwrap();
    let used_bytes = || crate::support::platform::disk_usage(&path);
    let data = vec![1; 150_000];
    file.write(0, &[IoSlice::new(&data)]).unwrap();
    for start in (150_000..2_400_000).step_by(data.len()) {
        let end = start + 150_000;
        if let Some(len) = file.prepare_append(start..end) {
            assert_eq!(len, fs::metadata(&path).unwrap().len());
            assert!(used_bytes() <= 2 * len, "{} bytes for a length of {len}", used_bytes());
        }
        file.write(start, &[IoSlice::new(&data)]).unwrap();
    }
    file.truncate(2_400_000).unwrap();
    assert!(used_bytes() < 3_000_000);
    assert!(fs::read(&path).unwrap() == vec![1; 2_400_000]);
}
