//! Tests that the result of a read stays readable and unchanged, whatever other handles and processes do to its file.

mod generated;

use std::fs;
use std::io::{IoSlice, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use taffrail::partition::TruncateMode;
use taffrail::storage::{FileStorage, LockMode, ReadMode, Storage, StorageFile};
use taffrail::{Offset, Partition, ReadOptions, Segment};
use tempfile::TempDir;

use crate::support::child::{self, in_fork, isolated};
use crate::support::wal;

const CAPACITY: u64 = 1 << 20;
const FIRST_SEGMENT: &str = "00000000000000000000.log";

/// Returns whether `bytes` lie in a shared memory map.
pub(crate) fn is_mapped(bytes: &[u8]) -> bool {
    let address = |digits| usize::from_str_radix(digits, 16).unwrap();
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let mut ranges = maps.lines().filter_map(|line| line.split_once(" r--s ")?.0.split_once('-'));
    ranges.any(|(start, end)| (address(start)..address(end)).contains(&bytes.as_ptr().addr()))
}

fn file_with(content: &str) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    fs::write(&path, content).unwrap();
    (directory, path)
}

pub(crate) fn mapped() -> FileStorage {
    FileStorage::new().read_mode(ReadMode::Mapped)
}

fn open(path: &Path) -> Arc<dyn StorageFile> {
    mapped().open(path, CAPACITY).unwrap()
}

fn open_partition(path: impl AsRef<Path>) -> Partition {
    Partition::builder(path.as_ref()).storage(Arc::new(mapped())).open().unwrap()
}

fn replace_second_record(partition: &Partition) {
    partition.truncate_to(Offset(1), TruncateMode::Force).unwrap();
    wal::append(partition, 1, "new");
}

#[test]
fn record_outlives_a_truncation_by_another_process() {
    if let Some(path) = child::enter() {
        return replace_second_record(&open_partition(path));
    }
    let directory = tempfile::tempdir().unwrap();
    let partition = open_partition(&directory);
    wal::append(&partition, 1, "first");
    wal::append(&partition, 1, "old");
    let fetched = partition.read(Offset(1), ReadOptions::new()).unwrap();
    let owned = partition.get(Offset(1)).unwrap().unwrap();
    let value = fetched.records().next().unwrap().value().unwrap();
    assert!(is_mapped(value));
    partition.close().unwrap();
    child::run(directory.path().to_str().unwrap());
    assert_eq!((owned.value_str(), value), (Some("old"), &b"old"[..]));
    assert_eq!(open_partition(&directory).last().unwrap().unwrap().value_str(), Some("new"));
}

#[test]
fn record_outlives_an_append_by_another_segment() {
    let directory = tempfile::tempdir().unwrap();
    let builder = || Segment::builder(&directory, Offset(0)).storage(Arc::new(mapped()));
    let mut first = builder().create().unwrap();
    let mut second = builder().open().unwrap();
    first.append(&mut wal::batch(1, "old")).unwrap();
    let record = first.read(Offset(0)).next().unwrap().unwrap();
    assert_eq!(second.append(&mut wal::batch(1, "new")).unwrap().start, Offset(1));
    first.append(&mut wal::batch(1, "stale")).unwrap_err();
    assert_eq!(record.value_str(), Some("old"));
}

#[test]
fn segment_reader_outlives_a_truncation_by_a_partition() {
    isolated(|| {
        let directory = tempfile::tempdir().unwrap();
        let mut segment = Segment::builder(&directory, Offset(0)).storage(Arc::new(mapped())).create().unwrap();
        for value in ["first", "old"] {
            segment.append(&mut wal::batch(1, value)).unwrap();
        }
        let mut records = segment.read(Offset(1));
        segment.close().unwrap();
        let record = records.next().unwrap().unwrap();
        replace_second_record(&open_partition(&directory));
        assert_eq!(record.value_str(), Some("old"));
    });
}

#[test]
fn bytes_outlive_an_append_at_an_outdated_end() {
    let (_directory, path) = file_with("");
    let (first, second) = (open(&path), open(&path));
    first.write(0, &[IoSlice::new(b"old")]).unwrap();
    let kept = first.read(0..3).unwrap();
    second.write(0, &[IoSlice::new(b"new")]).unwrap();
    assert_eq!(kept, "old");
}

#[test]
fn zeros_outlive_an_append_to_preallocated_space() {
    let (_directory, path) = file_with("");
    let writer = open(&path);
    writer.extend(3).unwrap();
    let kept = open(&path).read(0..3).unwrap();
    writer.write(0, &[IoSlice::new(b"new")]).unwrap();
    assert_eq!(kept, "\0\0\0");
}

#[test]
fn bytes_outlive_a_hint() {
    let (_directory, path) = file_with("old");
    let kept = open(&path).read(0..3).unwrap();
    mapped().open(&path, 0).unwrap().write_hint(0, b"new").unwrap();
    assert_eq!(kept, "old");
}

#[test]
fn bytes_outlive_the_use_of_their_file_as_a_lock() {
    let (_directory, path) = file_with("old");
    let kept = open(&path).read(0..3).unwrap();
    let _lock = mapped().lock(&path, LockMode::Exclusive).unwrap();
    assert_eq!(kept, "old");
}

#[test]
fn bytes_outlive_an_overwrite_that_is_retried_after_a_failed_copy() {
    let (directory, path) = file_with("old");
    let file = open(&path);
    let kept = file.read(0..3).unwrap();
    let obstacle = directory.path().join("file.copy.deleted");
    fs::create_dir(&obstacle).unwrap();
    file.write(0, &[IoSlice::new(b"new")]).unwrap_err();
    fs::remove_dir(&obstacle).unwrap();
    file.write(0, &[IoSlice::new(b"new")]).unwrap();
    assert_eq!(kept, "old");
}

#[test]
fn read_ends_where_another_handle_has_truncated() {
    let (_directory, path) = file_with("old");
    let reader = open(&path);
    open(&path).truncate(1).unwrap();
    assert_eq!(reader.read(0..3).unwrap(), "o");
}

#[test]
fn mapped_append_survives_a_truncation_by_another_handle() {
    isolated(|| {
        let (_directory, path) = file_with("");
        let writer = mapped().mapped_writes(true).open(&path, CAPACITY).unwrap();
        writer.prepare_append(0..3);
        open(&path).truncate(0).unwrap();
        // The write may notice that the file was replaced, but must not raise `SIGBUS`.
        let _ = writer.write(0, &[IoSlice::new(b"new")]);
    });
}

#[test]
fn forked_child_cannot_change_the_bytes_of_its_parent() {
    isolated(|| {
        let (_directory, path) = file_with("old");
        let file = open(&path);
        let mut kept = Some(file.read(0..3).unwrap());
        in_fork(|| {
            kept = None;
            file.write(0, &[IoSlice::new(b"new")]).unwrap_err();
            file.truncate(1).unwrap_err();
            file.release();
            0
        });
        open(&path).write(0, &[IoSlice::new(b"new")]).unwrap();
        assert_eq!(kept.unwrap(), "old");
    });
}

#[test]
fn parent_cannot_change_the_bytes_of_its_forked_child() {
    isolated(|| {
        let (_directory, path) = file_with("old");
        let file = open(&path);
        let kept = std::sync::Mutex::new(file.read(0..3).ok());
        let (mut to_child, mut to_parent) = UnixStream::pair().unwrap();
        let in_child = || {
            to_parent.write_all(&[0]).unwrap();
            to_parent.read_exact(&mut [0]).unwrap();
            assert_eq!(kept.lock().unwrap().take().unwrap(), "old");
            0
        };
        std::thread::scope(|scope| {
            scope.spawn(|| in_fork(in_child));
            to_child.read_exact(&mut [0]).unwrap();
            *kept.lock().unwrap() = None;
            file.write(0, &[IoSlice::new(b"new")]).unwrap();
            to_child.write_all(&[0]).unwrap();
        });
    });
}

#[test]
fn kept_records_cause_no_copy_when_a_partition_is_reopened_and_appended_to() {
    let directory = tempfile::tempdir().unwrap();
    let mut kept = Vec::new();
    let mut inodes = Vec::new();
    for _ in 0..3 {
        let partition = open_partition(&directory);
        let offset = wal::append(&partition, 1, "value");
        let fetched = partition.read(offset, ReadOptions::new()).unwrap();
        assert!(is_mapped(fetched.records().next().unwrap().value().unwrap()));
        kept.push((fetched, partition.clone()));
        partition.close().unwrap();
        inodes.push(fs::metadata(directory.path().join(FIRST_SEGMENT)).unwrap().ino());
    }
    assert_eq!(inodes, [inodes[0]; 3]);
}
