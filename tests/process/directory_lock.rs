//! Tests that the directory lock excludes other processes, and that a forked child can neither use nor release its
//! parent's lock.

use std::io::ErrorKind;
use std::path::Path;

use taffrail::storage::{FileStorage, LockMode, Storage};
#[cfg(unix)]
use taffrail::{BatchBuilder, Offset, ReadOptions, Record};
use taffrail::{Error, Partition, PartitionConfig};

use crate::support::child;
#[cfg(unix)]
use crate::support::child::{in_fork, isolated};

/// The result of [`try_lock`] if the lock is already held. A child process reports this or `ACQUIRED` as its exit code.
const BLOCKED: i32 = 10;
const ACQUIRED: i32 = 11;

/// Returns `ACQUIRED` or `BLOCKED`. An acquired lock is released immediately.
fn try_lock(path: &Path, mode: LockMode) -> i32 {
    match FileStorage::new().lock(path, mode) {
        Ok(_) => ACQUIRED,
        Err(error) if error.kind() == ErrorKind::WouldBlock => BLOCKED,
        Err(error) => panic!("{error}"),
    }
}

/// The entry point of the child process. Does nothing when run as a normal test.
#[test]
fn child_main() {
    if let Some(path) = child::enter() {
        std::process::exit(try_lock(Path::new(&path), LockMode::Exclusive));
    }
}

fn try_lock_in_child(path: &Path) -> i32 {
    child::spawn(&mut child::command("directory_lock::child_main", path)).wait().unwrap().code().unwrap()
}

#[test]
fn lock_excludes_other_processes_until_dropped() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join(".lock");
    std::fs::write(&path, "4294967295, and more that an earlier holder left").unwrap();
    let storage = FileStorage::new();
    let lock = storage.lock(&path, LockMode::Exclusive).unwrap();
    assert_eq!(std::fs::read_to_string(&path).unwrap(), std::process::id().to_string());
    assert_eq!(try_lock_in_child(&path), BLOCKED);
    std::fs::remove_file(&path).unwrap();
    assert_eq!(try_lock_in_child(&path), BLOCKED, "the lock must outlast its file");
    drop(lock);
    let shared = storage.lock(&path, LockMode::Shared).unwrap();
    assert_eq!(try_lock_in_child(&path), BLOCKED);
    drop(shared);
    assert_eq!(try_lock_in_child(&path), ACQUIRED);
    assert_eq!(try_lock(&path, LockMode::Exclusive), ACQUIRED, "the lock must be released when its process exits");
}

#[test]
fn lock_excludes_second_handle_in_same_process() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join(".lock");
    let lock = FileStorage::new().lock(&path, LockMode::Exclusive).unwrap();
    assert_eq!(try_lock(&path, LockMode::Exclusive), BLOCKED);
    assert_eq!(try_lock(&path, LockMode::Shared), BLOCKED);
    drop(lock);
    assert_eq!(try_lock(&path, LockMode::Exclusive), ACQUIRED);
}

/// Two threads repeatedly acquire the lock, unlink its file and release it. A thread that opened the file before it was
/// unlinked must not end up holding a lock on the unlinked file.
#[test]
fn lock_is_never_acquired_on_unlinked_file() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join(".lock");
    let acquire = || FileStorage::new().lock(&path, LockMode::Exclusive);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                for _ in 0..2000 {
                    let Ok(lock) = acquire() else { continue };
                    assert!(acquire().is_err(), "the lock was acquired twice");
                    std::fs::remove_file(&path).unwrap();
                    drop(lock);
                }
            });
        }
    });
}

#[test]
#[cfg(unix)]
fn forked_child_is_detected_and_cannot_release_lock() {
    isolated(|| {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join(".lock");
        let storage = FileStorage::new();
        let lock = storage.lock(&path, LockMode::Exclusive).unwrap();
        assert_eq!(in_fork(|| i32::from(storage.is_forked())), 1);
        assert!(!storage.is_forked());
        assert_eq!(
            in_fork(|| i32::from(FileStorage::new().is_forked())),
            0,
            "storage created after the fork belongs to the child"
        );

        let mut lock = Some(lock);
        let in_child = in_fork(|| {
            let inherited = lock.take();
            drop(inherited);
            try_lock(&path, LockMode::Exclusive)
        });
        assert_eq!(in_child, BLOCKED, "dropping the lock in the child must not release it");
        assert_eq!(try_lock_in_child(&path), BLOCKED);
        drop(lock);
        assert_eq!(try_lock_in_child(&path), ACQUIRED);
    });
}

#[test]
#[cfg(unix)]
fn surviving_fork_does_not_retain_lock() {
    isolated(|| {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join(".lock");
        let lock = FileStorage::new().lock(&path, LockMode::Exclusive).unwrap();
        // The grandchild keeps all inherited descriptors open until the pipe is closed.
        let (reader, writer) = std::io::pipe().unwrap();
        let code = in_fork(|| {
            #[expect(unsafe_code, reason = "fork has no safe wrapper")]
            // SAFETY: As in `in_fork`. The grandchild also terminates with `_exit` when this closure returns.
            let is_grandchild = unsafe { libc::fork() } == 0;
            if is_grandchild {
                wait_for_eof(&reader, &writer);
            }
            0
        });
        assert_eq!(code, 0);
        drop(lock);
        assert_eq!(try_lock_in_child(&path), ACQUIRED, "an inherited descriptor must not keep the lock");
        drop(writer);
    });
}

/// Blocks in a fork until the parent closes its end of the pipe.
#[expect(unsafe_code, reason = "closes the inherited write end by its raw descriptor")]
#[cfg(unix)]
fn wait_for_eof(mut reader: &std::io::PipeReader, writer: &std::io::PipeWriter) {
    use std::io::Read as _;
    use std::os::fd::AsRawFd as _;
    // SAFETY: This process terminates with `_exit` and never uses or drops `writer` again.
    unsafe { libc::close(writer.as_raw_fd()) };
    let _ = reader.read(&mut [0]);
}

#[cfg(unix)]
fn batch() -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("v").key("k")).unwrap();
    batch
}

/// Each call fails in the child and leaves the parent's partition unaffected.
#[test]
#[cfg(unix)]
fn forked_child_cannot_use_partition() {
    isolated(|| {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("wal-0");
        let partition = Partition::open(&path, PartitionConfig::default()).unwrap();
        partition.append(&mut batch()).unwrap().wait().unwrap();
        let rejected_calls = in_fork(|| {
            let mut batch = batch();
            let forked = |result: Result<(), Error>| i32::from(matches!(result, Err(Error::Forked)));
            forked(partition.append(&mut batch).map(drop))
                + forked(partition.read(Offset(0), ReadOptions::new()).map(drop))
                + forked(partition.sync())
                + forked(partition.clone().close())
        });
        assert_eq!(rejected_calls, 4);
        partition.append(&mut batch()).unwrap().wait().unwrap();
        assert_eq!(partition.log_end_offset(), Offset(2));
        partition.close().unwrap();
        assert!(Partition::open(&path, PartitionConfig::default()).unwrap().recovery().clean_shutdown);
    });
}

#[test]
fn locked_error_reports_owner_pid() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("wal-0");
    let partition = Partition::open(&path, PartitionConfig::default()).unwrap();
    let error = Partition::open(&path, PartitionConfig::default()).unwrap_err();
    assert!(matches!(error, Error::Locked { owner: Some(owner), .. } if owner == std::process::id()), "{error}");
    assert_eq!(try_lock_in_child(&path.join(".lock")), BLOCKED);
    drop(partition);
    assert_eq!(try_lock_in_child(&path.join(".lock")), ACQUIRED);
}
