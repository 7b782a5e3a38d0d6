//! Tests with real files, in which a seccomp filter makes the kernel fail the syncs of one thread.
//!
//! `FileStorage` uses `fdatasync` for open files, and `fsync` for directories and for the copy that replaces a file.

use std::fs;
use std::io::IoSlice;
use std::mem::offset_of;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;

use taffrail::storage::{FileStorage, Storage as _};

use crate::support::child::isolated;

/// Runs `body` on a thread in which the system call `number` fails with `code` for descriptors up to `max_descriptor`.
#[expect(unsafe_code, reason = "seccomp has no safe wrapper")]
fn with_failing_call(number: libc::c_long, code: i32, max_descriptor: i32, body: impl FnOnce() + Send) {
    let instruction = |code: u32, k, jt, jf| libc::sock_filter { code: code.try_into().unwrap(), jt, jf, k };
    let load = |offset: usize| instruction(libc::BPF_LD | libc::BPF_ABS, offset.try_into().unwrap(), 0, 0);
    let mut filter = [
        load(offset_of!(libc::seccomp_data, nr)),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, number.try_into().unwrap(), 0, 3),
        load(offset_of!(libc::seccomp_data, args)),
        instruction(libc::BPF_JMP | libc::BPF_JGT, max_descriptor.cast_unsigned(), 1, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | code.cast_unsigned(), 0, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0),
    ];
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let program = libc::sock_fprog { len: filter.len().try_into().unwrap(), filter: filter.as_mut_ptr() };
            let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
            // SAFETY: the only pointer is to a valid program, which the kernel copies.
            unsafe {
                assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_usize, 0_usize, 0_usize, 0_usize), 0);
                assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program), 0);
            }
            body();
        });
    });
}

#[test]
fn copy_of_a_linked_file_is_unusable_until_its_directory_is_synced() {
    isolated(|| {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        fs::write(&path, "old").unwrap();
        fs::hard_link(&path, directory.path().join("link")).unwrap();
        let file = FileStorage::new().open(&path, 0).unwrap();
        // The directory is opened before the copy, so it gets this number.
        let next_descriptor = fs::File::open(&path).unwrap().as_raw_fd();
        with_failing_call(libc::SYS_fsync, libc::EIO, next_descriptor, || {
            file.unshare().unwrap_err();
            assert_eq!(fs::metadata(&path).unwrap().nlink(), 1);
            let results = [file.unshare(), file.write(3, &[IoSlice::new(b"new")]), file.truncate(3), file.sync()];
            assert!(results.iter().all(Result::is_err), "{results:?}");
        });
        file.write(3, &[IoSlice::new(b"new")]).unwrap();
        file.sync().unwrap();
    });
}

/// After a failed writeback, the copy may have been made from the outdated bytes on the disk.
#[test]
fn copy_inherits_the_failed_writeback_of_its_original() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    let file = FileStorage::new().create(&path, 0).unwrap();
    file.write(0, &[IoSlice::new(b"lost")]).unwrap();
    fs::hard_link(&path, directory.path().join("link")).unwrap();
    with_failing_call(libc::SYS_fdatasync, libc::EIO, i32::MAX, || file.unshare().unwrap());
    file.sync().unwrap_err();
}

/// A file system that has become read-only because of an error fails its syncs with `EROFS`.
#[test]
#[cfg(feature = "slow-tests")]
fn directory_store_does_not_confirm_an_object_that_it_cannot_sync() {
    use taffrail::tiering::{DirectoryStore, ObjectStore as _, PutCondition};

    for code in [libc::EIO, libc::ENOSPC, libc::EROFS] {
        let directory = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(&directory).unwrap();
        with_failing_call(libc::SYS_fsync, code, i32::MAX, || {
            store.put("a/manifest", &["new".into()], &PutCondition::IfAbsent).unwrap_err();
            assert!(store.get("a/manifest", None).is_err(), "the object was confirmed despite error {code}");
        });
        assert!(store.get("a/manifest", None).unwrap().is_some());
    }
}
