//! Conformance suite for [`Storage`] and [`StorageFile`].
//!
//! Each check covers one behaviour and runs in its own directory. Crash behaviour is not covered, because the traits
//! offer no way to simulate a crash.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use bytes::Bytes;

use crate::storage::{LockMode, Storage, StorageFile};
use crate::types::Timestamp;

/// The capacity, in bytes, with which files are created and opened. It is large enough that an implementation with
/// memory mapping maps the file.
const CAPACITY: u64 = 1 << 20;

type Check = fn(&dyn Storage, &Path);

/// Checks that an implementation satisfies the [`Storage`] and [`StorageFile`] contracts.
///
/// Each call to `setup` must return a storage and a new, empty directory in it.
///
/// # Panics
///
/// Panics at the first violation, with a message that describes it.
pub fn storage_suite(setup: &dyn Fn() -> (Arc<dyn Storage>, PathBuf)) {
    const CHECKS: &[Check] = &[
        create_and_open,
        directories,
        list_and_modified,
        remove_and_rename_by_name,
        remove_directory,
        hard_links,
        locks,
        boot_and_fork,
        write_and_read_back,
        vectored_write,
        overwrite,
        extend,
        truncate,
        rename_open_file,
        removed_while_open,
        returned_bytes_are_immutable,
        many_open_files,
        reopen_file,
        concurrent_readers_and_writer,
        concurrent_writers,
    ];
    for check in CHECKS {
        let (storage, directory) = setup();
        check(storage.as_ref(), &directory);
    }
}

fn create(storage: &dyn Storage, path: &Path, content: &[u8]) -> Arc<dyn StorageFile> {
    let file = storage.create(path, CAPACITY).expect("create failed");
    write(&*file, 0, content);
    file
}

fn create_and_close(storage: &dyn Storage, path: &Path, content: &[u8]) {
    let file = create(storage, path, content);
    drop(file);
}

fn length(file: &dyn StorageFile) -> u64 {
    file.len().expect("reading the file length failed")
}

fn write(file: &dyn StorageFile, position: u64, content: &[u8]) {
    file.write(position, &[IoSlice::new(content)]).expect("write failed");
}

fn read(file: &dyn StorageFile) -> Bytes {
    file.read(0..u64::MAX).expect("read failed")
}

fn assert_fails<T>(result: io::Result<T>, kind: ErrorKind, operation: &str) {
    match result {
        Ok(_) => panic!("{operation}: expected {kind:?}, but it succeeded"),
        Err(error) => assert_eq!(error.kind(), kind, "{operation}: {error}"),
    }
}

fn list_names(storage: &dyn Storage, directory: &Path) -> Vec<String> {
    storage.list(directory).expect("list failed").into_iter().map(|entry| entry.name).collect()
}

/// Bytes that a read has returned, with a copy to detect whether they change later.
struct EarlierRead {
    bytes: Bytes,
    copy: Vec<u8>,
}

impl EarlierRead {
    fn new(bytes: Bytes) -> Self {
        let copy = bytes.to_vec();
        Self { bytes, copy }
    }

    fn is_unchanged(&self) -> bool {
        self.bytes == self.copy
    }
}

fn create_and_open(storage: &dyn Storage, directory: &Path) {
    let path = directory.join("file");
    assert_fails(storage.open(&path, CAPACITY), ErrorKind::NotFound, "opening a missing file");
    let created = storage.create(&path, CAPACITY).expect("create failed");
    assert_eq!(length(&*created), 0, "a new file should be empty");
    assert!(created.is_empty().expect("reading the file length failed"));
    write(&*created, 0, b"content");
    assert!(!created.is_empty().expect("reading the file length failed"));
    assert_fails(storage.create(&path, CAPACITY), ErrorKind::AlreadyExists, "creating an existing file");
    assert_eq!(read(&*created), "content", "a failed create should not modify the file");
    drop(created);
    let opened = storage.open(&path, 0).expect("open should accept any capacity");
    assert_eq!(read(&*opened), "content", "unsynced writes should be readable after reopening");
    assert_fails(
        storage.create(&directory.join("none/file"), 0),
        ErrorKind::NotFound,
        "creating in a missing directory",
    );
}

fn directories(storage: &dyn Storage, directory: &Path) {
    let inner = directory.join("inner");
    storage.create_directory(&inner).expect("create_directory failed");
    create_and_close(storage, &inner.join("file"), b"1");
    storage.create_directory(&inner).expect("creating an existing directory should succeed");
    assert_eq!(list_names(storage, &inner), ["file"], "creating an existing directory should keep its contents");
    assert_fails(
        storage.create_directory(&directory.join("a/b")),
        ErrorKind::NotFound,
        "creating a directory with a missing parent",
    );
    assert!(storage.create_directory(&inner.join("file")).is_err(), "creating a directory over a file should fail");
    storage.sync_directory(&inner).expect("sync_directory failed");
    assert_fails(storage.sync_directory(&directory.join("none")), ErrorKind::NotFound, "syncing a missing directory");
}

fn list_and_modified(storage: &dyn Storage, directory: &Path) {
    assert_eq!(storage.list(directory).expect("list failed"), [], "the test directory should start empty");
    let file = create(storage, &directory.join("b"), b"12345");
    create_and_close(storage, &directory.join("a.c"), b"");
    storage.create_directory(&directory.join("a")).expect("create failed");
    create_and_close(storage, &directory.join("a/inner"), b"1");
    let entries = storage.list(directory).expect("list failed");
    let listing: Vec<_> = entries.iter().map(|e| (e.name.as_str(), e.len, e.is_directory)).collect();
    assert_eq!(
        listing,
        [("a", 0, true), ("a.c", 0, false), ("b", 5, false)],
        "list should be sorted by name and not recursive"
    );
    assert_fails(storage.list(&directory.join("none")), ErrorKind::NotFound, "listing a missing directory");

    let before = storage.modified(&directory.join("b")).expect("reading the modification time failed");
    write(&*file, 5, b"6");
    assert!(storage.modified(&directory.join("b")).expect("reading the modification time failed") >= before);
    assert_fails(
        storage.modified(&directory.join("none")),
        ErrorKind::NotFound,
        "reading the modification time of a missing file",
    );
    storage.set_modified(&directory.join("b"), Timestamp(1_234)).expect("set_modified failed");
    assert_eq!(
        storage.modified(&directory.join("b")).expect("reading the modification time failed"),
        Timestamp(1_234),
        "set_modified should take effect"
    );
    let result = storage.set_modified(&directory.join("none"), Timestamp(1_234));
    assert_fails(result, ErrorKind::NotFound, "setting the modification time of a missing file");
}

fn remove_directory(storage: &dyn Storage, directory: &Path) {
    let inner = directory.join("inner");
    let path = directory.join("inner/file");
    storage.create_directory(&inner).expect("create failed");
    let file = storage.create(&path, 0).expect("create failed");
    drop(file);
    assert_fails(
        storage.remove_directory(&inner),
        ErrorKind::DirectoryNotEmpty,
        "removing a directory that is not empty",
    );
    storage.remove(&path).expect("remove failed");
    storage.remove_directory(&inner).expect("remove failed");
    assert_fails(storage.remove_directory(&inner), ErrorKind::NotFound, "removing a missing directory");
    storage.create_directory(&inner).expect("recreating a removed directory failed");
    assert!(storage.list(&inner).expect("list failed").is_empty());
}

fn remove_and_rename_by_name(storage: &dyn Storage, directory: &Path) {
    let from = directory.join("from");
    let to = directory.join("to");
    create_and_close(storage, &from, b"new");
    create_and_close(storage, &to, b"old content");
    storage.rename(&from, &to).expect("rename failed");
    assert_eq!(list_names(storage, directory), ["to"], "rename should replace the destination");
    assert_eq!(read(&*storage.open(&to, 0).expect("open failed")), "new");
    assert_fails(storage.rename(&from, &to), ErrorKind::NotFound, "renaming a missing file");
    storage.remove(&to).expect("remove failed");
    assert_eq!(list_names(storage, directory), Vec::<String>::new());
    assert_fails(storage.remove(&to), ErrorKind::NotFound, "removing a missing file");
    create_and_close(storage, &to, b"again");
}

fn hard_links(storage: &dyn Storage, directory: &Path) {
    let inner = directory.join("inner");
    storage.create_directory(&inner).expect("create failed");
    let path = directory.join("file");
    let second = inner.join("second");
    let file = create(storage, &path, b"0123456789");
    storage.link(&path, &second).expect("link failed");
    assert_fails(storage.link(&path, &second), ErrorKind::AlreadyExists, "linking to an existing path");
    assert_fails(
        storage.link(&directory.join("none"), &inner.join("x")),
        ErrorKind::NotFound,
        "linking a missing file",
    );
    let content = || read(&*storage.open(&second, CAPACITY).expect("open failed"));
    assert_eq!(content(), "0123456789");
    file.truncate(4).expect("truncate failed");
    write(&*file, 4, b"XYZ");
    assert_eq!(read(&*file), "0123XYZ");
    assert_eq!(content(), "0123456789", "truncate should not affect other links");
    storage.remove(&path).expect("remove failed");
    assert_eq!(content(), "0123456789", "remove should not affect other links");

    let file = storage.open(&second, CAPACITY).expect("open failed");
    let third = inner.join("third");
    storage.link(&second, &third).expect("link failed");
    let borrowed = file.read(0..10).expect("read failed");
    file.unshare().expect("unshare failed");
    file.unshare().expect("unsharing a file without other links should succeed");
    write(&*file, 10, b"more");
    assert_eq!(read(&*file), "0123456789more");
    assert_eq!(
        read(&*storage.open(&third, CAPACITY).expect("open failed")),
        "0123456789",
        "a write after unshare should not affect other links"
    );
    assert_eq!(&borrowed[..], b"0123456789", "unshare changed previously returned bytes");
}

fn locks(storage: &dyn Storage, directory: &Path) {
    let path = directory.join(".lock");
    let lock = |mode| storage.lock(&path, mode);
    let exclusive = lock(LockMode::Exclusive).expect("lock should create the lock file and succeed");
    let holder = read(&*storage.open(&path, 0).expect("opening the lock file failed"));
    assert_eq!(holder, std::process::id().to_string(), "the lock file should contain the holder's process id");
    assert_fails(lock(LockMode::Exclusive), ErrorKind::WouldBlock, "taking a second exclusive lock");
    assert_fails(lock(LockMode::Shared), ErrorKind::WouldBlock, "taking a shared lock while an exclusive lock is held");
    drop(exclusive);
    let first_shared = lock(LockMode::Shared).expect("shared locks should not conflict");
    let second_shared = lock(LockMode::Shared).expect("shared locks should not conflict");
    assert_fails(
        lock(LockMode::Exclusive),
        ErrorKind::WouldBlock,
        "taking an exclusive lock while shared locks are held",
    );
    drop(first_shared);
    drop(second_shared);
    let old_lock = lock(LockMode::Exclusive).expect("dropping a lock should release it");
    storage.remove(&path).expect("removing a held lock file failed");
    assert_fails(lock(LockMode::Exclusive), ErrorKind::WouldBlock, "locking after the held lock file was removed");
    assert_fails(lock(LockMode::Shared), ErrorKind::WouldBlock, "sharing a lock after its held file was removed");
    drop(old_lock);
    let new_lock = lock(LockMode::Exclusive).expect("lock should recreate a removed lock file");
    drop(new_lock);
    let result = storage.lock(&directory.join("none/.lock"), LockMode::Exclusive);
    assert_fails(result, ErrorKind::NotFound, "locking in a missing directory");
}

fn boot_and_fork(storage: &dyn Storage, _directory: &Path) {
    assert_eq!(storage.boot_id(), storage.boot_id(), "the boot id should be stable");
    assert!(!storage.is_forked(), "is_forked should be false in the process that created the storage");
}

fn write_and_read_back(storage: &dyn Storage, directory: &Path) {
    let file = create(storage, &directory.join("file"), b"");
    write(&*file, 0, b"0123");
    write(&*file, 4, b"456789");
    assert_eq!(length(&*file), 10);
    let read_range = |range| file.read(range).expect("read failed");
    assert_eq!(read_range(0..10), "0123456789");
    assert_eq!(read_range(3..5), "34");
    assert_eq!(read_range(8..u64::MAX), "89", "a read should stop at the end of the file");
    assert_eq!(read_range(10..20), "", "a read past the end should be empty");
    assert_eq!(read_range(u64::MAX - 1..u64::MAX), "");
    assert_eq!(read_range(5..5), "");
    file.write(10, &[]).expect("an empty write should succeed");
    assert_fails(file.write(11, &[IoSlice::new(b"x")]), ErrorKind::InvalidInput, "a write that leaves a hole");
    assert_eq!(read_range(0..u64::MAX), "0123456789");
    file.sync().expect("sync failed");
    file.sync().expect("repeated sync failed");
    assert_eq!(read_range(0..u64::MAX), "0123456789");
}

fn vectored_write(storage: &dyn Storage, directory: &Path) {
    let file = create(storage, &directory.join("file"), b">");
    let sizes = [3, 0, 70_000, 1, 40_000, 40_000, 9];
    let pieces: Vec<Vec<u8>> = sizes.into_iter().zip(b'a'..).map(|(size, byte)| vec![byte; size]).collect();
    let slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    file.write(1, &slices).expect("vectored write failed");
    assert!(read(&*file)[1..] == pieces.concat()[..], "slices should be written contiguously and in order");
}

fn overwrite(storage: &dyn Storage, directory: &Path) {
    let path = directory.join("file");
    let file = create(storage, &path, b"0123456789");
    let earlier_read = read(&*file);
    write(&*file, 2, b"23");
    write(&*file, 4, b"XY");
    write(&*file, 9, b"Zz");
    assert_eq!(read(&*file), "0123XY678Zz");
    assert_eq!(earlier_read, "0123456789", "overwriting changed previously returned bytes");
    drop(file);
    drop(earlier_read);
    assert_eq!(read(&*storage.open(&path, CAPACITY).expect("open failed")), "0123XY678Zz");
    assert_eq!(list_names(storage, directory), ["file"], "no temporary files should remain");
}

fn extend(storage: &dyn Storage, directory: &Path) {
    let file = create(storage, &directory.join("file"), b"ab");
    file.extend(200_000).expect("extend failed");
    assert_eq!(length(&*file), 200_000);
    let extended = read(&*file);
    assert!(extended[..2] == b"ab"[..] && extended[2..].iter().all(|byte| *byte == 0), "extend should append zeros");
    file.extend(10).expect("extending to a smaller length should be a no-op");
    assert_eq!(length(&*file), 200_000);
    write(&*file, 2, b"cd");
    write(&*file, 1000, b"ef");
    assert!(extended[2..].iter().all(|byte| *byte == 0), "a write changed previously returned zeros");
    assert_eq!(file.read(0..6).expect("read failed"), "abcd\0\0".as_bytes());
    assert_eq!(file.read(999..1003).expect("read failed"), "\0ef\0".as_bytes());
    assert_eq!(length(&*file), 200_000, "a write into preallocated space should not grow the file");
    file.sync().expect("sync failed");
    file.truncate(4).expect("truncating preallocated space failed");
    assert_eq!(read(&*file), "abcd");
    file.extend(8).expect("extend failed");
    assert_eq!(read(&*file), "abcd\0\0\0\0".as_bytes(), "truncated data reappeared after extend");
}

fn truncate(storage: &dyn Storage, directory: &Path) {
    let path = directory.join("file");
    let file = create(storage, &path, &vec![7; 100_000]);
    file.truncate(200_000).expect("truncating to a larger length should be a no-op");
    assert_eq!(length(&*file), 100_000);
    let earlier_read = file.read(50_000..100_000).expect("read failed");
    file.truncate(10).expect("truncate failed");
    assert_eq!(length(&*file), 10);
    assert_eq!(read(&*file), Bytes::from_static(&[7; 10]));
    assert!(
        earlier_read.len() == 50_000 && earlier_read.iter().all(|byte| *byte == 7),
        "truncate changed previously returned bytes"
    );
    assert_fails(file.write(11, &[IoSlice::new(b"x")]), ErrorKind::InvalidInput, "writing past the truncated end");
    write(&*file, 10, &vec![8; 90_000]);
    assert!(earlier_read.iter().all(|byte| *byte == 7), "a write after truncate changed previously returned bytes");
    let reread = read(&*file);
    assert_eq!(reread[..10], [7; 10]);
    assert!(reread[10..].iter().all(|byte| *byte == 8));
    assert_eq!(reread.len(), 90_010);
    file.truncate(0).expect("truncating to zero failed");
    assert!(file.is_empty().expect("reading the file length failed"));
    assert!(read(&*file).is_empty());
    file.sync().expect("sync failed");
    drop(file);
    drop(earlier_read);
    drop(reread);
    assert_eq!(length(&*storage.open(&path, CAPACITY).expect("open failed")), 0);
    assert_eq!(list_names(storage, directory), ["file"], "no temporary files should remain");
}

fn rename_open_file(storage: &dyn Storage, directory: &Path) {
    let first = directory.join("1");
    let second = directory.join("2");
    let third = directory.join("3");
    let file = create(storage, &first, b"content");
    let earlier_read = read(&*file);
    file.rename(&second).expect("rename failed");
    assert_eq!(list_names(storage, directory), ["2"]);
    write(&*file, 7, b"!");
    create_and_close(storage, &third, b"in the way");
    file.rename(&third).expect("renaming over an existing file failed");
    assert_eq!(list_names(storage, directory), ["3"]);
    assert_eq!(read(&*file), "content!");
    assert_eq!(earlier_read, "content");
    drop(earlier_read);
    file.truncate(1).expect("truncate after rename failed");
    file.sync().expect("sync failed");
    assert_eq!(list_names(storage, directory), ["3"]);
    assert_eq!(read(&*storage.open(&third, 0).expect("open failed")), "c");

    storage.create_directory(&directory.join("inner")).expect("create failed");
    assert_fails(file.rename(&directory.join("inner/3")), ErrorKind::InvalidInput, "renaming into another directory");
    assert_eq!(list_names(storage, directory), ["3", "inner"]);

    storage.remove(&third).expect("remove failed");
    assert_fails(file.rename(&first), ErrorKind::NotFound, "renaming a removed file");
    create_and_close(storage, &third, b"another");
    assert!(file.rename(&first).is_err(), "a stale handle should not rename a new file at the same path");
    assert_eq!(list_names(storage, directory), ["3", "inner"]);
}

fn removed_while_open(storage: &dyn Storage, directory: &Path) {
    let path = directory.join("file");
    let file = create(storage, &path, b"content");
    let earlier_read = read(&*file);
    storage.remove(&path).expect("remove failed");
    assert_eq!(list_names(storage, directory), Vec::<String>::new());
    match file.read(0..7) {
        Ok(bytes) => assert_eq!(bytes, "content"),
        Err(error) => assert_eq!(error.kind(), ErrorKind::NotFound),
    }
    let other = create(storage, &path, b"another file");
    drop(file);
    assert_eq!(earlier_read, "content", "returned bytes should outlive the file");
    assert_eq!(read(&*other), "another file");
}

fn returned_bytes_are_immutable(storage: &dyn Storage, directory: &Path) {
    let file = create(storage, &directory.join("file"), b"");
    let mut earlier_reads = Vec::new();
    for round in 0..40_u8 {
        let len = length(&*file);
        match round % 5 {
            0 | 1 => write(&*file, len, &vec![round; 5000]),
            2 => file.extend(len + 3000).expect("extend failed"),
            3 => file.truncate(len - 2000).expect("truncate failed"),
            _ => write(&*file, len / 2, &vec![round; 1000]),
        }
        let bytes = read(&*file);
        earlier_reads.push(EarlierRead::new(bytes.clone()));
        earlier_reads.push(EarlierRead::new(bytes.slice(bytes.len() / 3..)));
        if round % 7 == 0 {
            file.sync().expect("sync failed");
            earlier_reads.remove(0);
        }
        assert!(
            earlier_reads.iter().all(EarlierRead::is_unchanged),
            "previously returned bytes changed in round {round}"
        );
    }
}

fn many_open_files(storage: &dyn Storage, directory: &Path) {
    let path = |index: u8| directory.join(format!("{index:02}"));
    let files: Vec<_> = (0..20).map(|index| create(storage, &path(index), &[index; 100])).collect();
    let earlier_reads: Vec<_> = files.iter().map(|file| read(&**file)).collect();
    for (file, index) in files.iter().zip(0_u8..) {
        write(&**file, 100, &vec![index; 70_000]);
        if index % 2 == 0 {
            file.sync().expect("sync failed");
        }
        if index % 3 == 0 {
            file.rename(&directory.join(format!("{index:02}.renamed"))).expect("rename failed");
        }
    }
    for (file, index) in files.iter().zip(0..20_u8).rev() {
        let bytes = read(&**file);
        assert!(bytes.len() == 70_100 && bytes.iter().all(|byte| *byte == index), "file {index}");
        file.truncate(50).expect("truncate failed");
        assert_eq!(read(&**file), vec![index; 50]);
    }
    for (bytes, index) in earlier_reads.iter().zip(0_u8..) {
        assert_eq!(bytes, &[index; 100][..]);
    }
}

fn reopen_file(storage: &dyn Storage, directory: &Path) {
    let path = directory.join("file");
    let file = create(storage, &path, b"first");
    file.extend(1000).expect("extend failed");
    let earlier_read = read(&*file);
    drop(file);
    let file = storage.open(&path, CAPACITY).expect("open failed");
    assert_eq!(length(&*file), 1000, "the length should include preallocated space");
    file.truncate(5).expect("truncate failed");
    file.sync().expect("syncing the writes of an earlier handle failed");
    write(&*file, 5, b" second");
    assert_eq!(read(&*file), "first second");
    assert_eq!(earlier_read.len(), 1000);
}

/// Size of a record in the concurrency check. A record is eight copies of a 64-bit word that encodes its byte position
/// and the iteration (*round*) of the writer's loop.
const RECORD_BYTES: u64 = 64;

fn record(position: u64, round: u64) -> [u8; 64] {
    let mut bytes = [0; 64];
    // The round is in the top 24 bits. Bit 0 is set so that a record never looks like preallocated zeros.
    let word = (round << 40 | position | 1).to_be_bytes();
    bytes.as_chunks_mut::<8>().0.fill(word);
    bytes
}

fn check_records(bytes: &[u8]) {
    for (index, record) in bytes.chunks(64).enumerate() {
        // Each word must equal the one before it.
        assert!(record[8..] == record[..record.len() - 8], "record {index} is torn");
        let word = u64::from_be_bytes(record[..8].try_into().expect("the slice is 8 bytes long"));
        // Remove the round and bit 0.
        let position = word & 0xff_ffff_fffe;
        assert_eq!(position, index as u64 * RECORD_BYTES, "record is at the wrong position");
    }
}

/// Progress that the writer thread publishes to the readers.
#[derive(Default)]
struct WriterProgress {
    end: AtomicU64,
    truncations: AtomicU64,
    done: AtomicBool,
}

fn concurrent_readers_and_writer(storage: &dyn Storage, directory: &Path) {
    let path = directory.join("0.log");
    let file = create(storage, &path, b"");
    let progress = WriterProgress::default();
    let reads = AtomicU64::new(0);
    thread::scope(|scope| {
        for seed in 0..3 {
            let file = &*file;
            let progress = &progress;
            let reads = &reads;
            scope.spawn(move || run_reader(file, progress, reads, seed));
        }
        let writer = scope.spawn(|| run_writer(&*file, directory, &progress));
        let result = writer.join();
        progress.done.store(true, Ordering::Release);
        result.expect("the writer thread panicked");
    });
    assert!(reads.load(Ordering::Relaxed) > 0, "the reader threads made no reads");
}

fn run_writer(file: &dyn StorageFile, directory: &Path, progress: &WriterProgress) {
    let mut end = 0;
    for round in 0..40_u64 {
        for _ in 0..4 {
            let mut records = Vec::new();
            for index in 0..512 {
                records.extend_from_slice(&record(end + index * RECORD_BYTES, round));
            }
            write(file, end, &records);
            end += records.len() as u64;
            progress.end.store(end, Ordering::Release);
        }
        if round % 3 == 0 {
            file.extend(end + 30_000).expect("extend failed");
        }
        if round % 5 == 1 {
            file.sync().expect("sync failed");
            file.rename(&directory.join(format!("{round}.log"))).expect("rename failed");
        }
        if round % 4 == 3 {
            end = end / 2 / RECORD_BYTES * RECORD_BYTES;
            // Lower the end first, so that a reader that sees the new truncation count also sees the new end.
            progress.end.store(end, Ordering::SeqCst);
            progress.truncations.fetch_add(1, Ordering::SeqCst);
            file.truncate(end).expect("truncate failed");
        }
    }
}

fn run_reader(file: &dyn StorageFile, progress: &WriterProgress, reads: &AtomicU64, seed: u64) {
    let mut earlier_reads = VecDeque::new();
    let mut count = 0_u64;
    while !progress.done.load(Ordering::Acquire) || count == 0 {
        count += 1;
        let truncations = progress.truncations.load(Ordering::SeqCst);
        let end = progress.end.load(Ordering::SeqCst);
        // Read either the whole file, or only the bytes after `end`, which the writer may still be writing.
        let range = if (count + seed).is_multiple_of(3) { 0..u64::MAX } else { end..u64::MAX };
        let bytes = file.read(range.clone()).expect("read failed");
        // The bytes below `end` must be complete records, unless the writer has truncated the file meanwhile.
        if range.start == 0 && progress.truncations.load(Ordering::SeqCst) == truncations {
            assert!(bytes.len() as u64 >= end, "read is missing published bytes");
            check_records(&bytes[..usize::try_from(end).expect("the file size fits in usize")]);
        }
        earlier_reads.push_back(EarlierRead::new(bytes));
        if earlier_reads.len() > 4 {
            let oldest = earlier_reads.pop_front().expect("the queue is not empty");
            assert!(oldest.is_unchanged(), "previously returned bytes changed");
        }
    }
    assert!(earlier_reads.iter().all(EarlierRead::is_unchanged), "previously returned bytes changed");
    reads.fetch_add(count, Ordering::Relaxed);
}

/// Runs three threads that each write two files and read the others' files. An implementation that limits open
/// descriptors then has to close files that other threads are using.
fn concurrent_writers(storage: &dyn Storage, directory: &Path) {
    let files: Vec<_> = (0..6).map(|index| create(storage, &directory.join(format!("{index}.0")), b"")).collect();
    let ends: Vec<AtomicU64> = files.iter().map(|_| AtomicU64::new(0)).collect();
    thread::scope(|scope| {
        for thread_index in 0..3 {
            let files = &files;
            let ends = &ends;
            scope.spawn(move || write_own_files_and_read_others(thread_index, files, ends, directory));
        }
    });
    for (file, end) in files.iter().zip(&ends) {
        assert_eq!(length(&**file), end.load(Ordering::Relaxed));
    }
}

/// Runs one thread of [`concurrent_writers`]. Each file is filled with its own index, and `ends` holds the number of
/// bytes written to it.
fn write_own_files_and_read_others(
    thread_index: usize,
    files: &[Arc<dyn StorageFile>],
    ends: &[AtomicU64],
    directory: &Path,
) {
    const CHUNK_BYTES: usize = 5_000;
    for round in 0..60 {
        // Thread 1, for example, alternates between the files 1 and 4.
        let index = thread_index + 3 * (round % 2);
        let file = &*files[index];
        let byte = u8::try_from(index).expect("the file index fits in u8");
        let end = ends[index].load(Ordering::Relaxed);
        write(file, end, &[byte; CHUNK_BYTES]);
        ends[index].store(end + CHUNK_BYTES as u64, Ordering::Release);
        if round % 5 == 0 {
            file.sync().expect("sync failed");
        }
        if round % 7 == 0 {
            file.rename(&directory.join(format!("{index}.{round}"))).expect("rename failed");
        }

        let other = (thread_index + round) % files.len();
        let end = ends[other].load(Ordering::Acquire);
        let bytes = files[other].read(end / 2..end).expect("read failed");
        assert_eq!(bytes.len() as u64, end - end / 2);
        assert!(bytes.iter().all(|byte| usize::from(*byte) == other), "read returned another file's data");
    }
}
