//! A storage in which the segments of the topic `history` can be slow.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use taffrail::Timestamp;
use taffrail::bytes::Bytes;
use taffrail::storage::{BootId, DirEntry, FileStorage, LockMode, Storage, StorageFile, StorageLock};

const SEEK_TIME: Duration = Duration::from_millis(10);

pub(crate) static SLOW_READS: AtomicBool = AtomicBool::new(false);
pub(crate) static SLOW_WRITES: AtomicBool = AtomicBool::new(false);
/// The most slow calls that one node has had in progress.
pub(crate) static PEAK_CALLS: AtomicUsize = AtomicUsize::new(0);

/// Returns the storage for one node.
pub(crate) fn new() -> Arc<dyn Storage> {
    Arc::new(Slow { inner: FileStorage::new(), calls: Arc::default() })
}

#[derive(Debug)]
struct Slow<T> {
    inner: T,
    calls: Arc<AtomicUsize>,
}

impl<T> Slow<T> {
    fn wrap(&self, path: &Path, file: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        let name = path.to_string_lossy();
        if name.contains("history-") && name.contains(".log") {
            Arc::new(Slow { inner: file, calls: Arc::clone(&self.calls) })
        } else {
            file
        }
    }

    fn seek(&self, is_slow: &AtomicBool) {
        if is_slow.load(Ordering::Relaxed) {
            let others = self.calls.fetch_add(1, Ordering::Relaxed);
            PEAK_CALLS.fetch_max(others + 1, Ordering::Relaxed);
            thread::sleep(SEEK_TIME);
            self.calls.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

macro_rules! forward {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $output:ty;)*) => {
        $(fn $name(&self, $($argument: $kind),*) -> $output { self.inner.$name($($argument),*) })*
    };
}

impl Storage for Slow<FileStorage> {
    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        Ok(self.wrap(path, self.inner.open(path, capacity)?))
    }

    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        Ok(self.wrap(path, self.inner.create(path, capacity)?))
    }

    forward! {
        create_directory(path: &Path) -> io::Result<()>;
        remove(path: &Path) -> io::Result<()>;
        remove_directory(path: &Path) -> io::Result<()>;
        rename(from: &Path, to: &Path) -> io::Result<()>;
        link(from: &Path, to: &Path) -> io::Result<()>;
        list(path: &Path) -> io::Result<Vec<DirEntry>>;
        modified(path: &Path) -> io::Result<Timestamp>;
        set_modified(path: &Path, time: Timestamp) -> io::Result<()>;
        sync_directory(path: &Path) -> io::Result<()>;
        lock(path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>>;
        boot_id() -> Option<BootId>;
    }
}

impl StorageFile for Slow<Arc<dyn StorageFile>> {
    fn write(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        self.seek(&SLOW_WRITES);
        self.inner.write(position, slices)
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.seek(&SLOW_READS);
        self.inner.read(range)
    }

    forward! {
        extend(len: u64) -> io::Result<()>;
        truncate(len: u64) -> io::Result<()>;
        unshare() -> io::Result<()>;
        rename(to: &Path) -> io::Result<()>;
        sync() -> io::Result<()>;
        len() -> io::Result<u64>;
    }
}
