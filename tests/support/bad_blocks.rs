//! A storage wrapper in which chosen bytes of a file cannot be read, as on a disk with bad sectors.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use taffrail::Timestamp;
use taffrail::storage::{BootId, DirEntry, FileStorage, LockMode, Storage, StorageFile, StorageLock};

/// `EIO`, or `ERROR_CRC` on Windows.
const READ_ERROR: i32 = if cfg!(windows) { 23 } else { 5 };

/// Forwards every operation to another storage, but fails the reads that overlap a bad range.
///
/// A byte stays bad until it is overwritten or truncated away, or its file is removed or replaced. It follows renames
/// and hard links. Only the operations that go through this wrapper or its clones count.
#[derive(Clone, Debug)]
pub struct BadBlocks {
    inner: Arc<dyn Storage>,
    files: Arc<Mutex<BTreeMap<PathBuf, Arc<BadRanges>>>>,
}

impl BadBlocks {
    pub fn new(inner: Arc<dyn Storage>) -> Self {
        Self { inner, files: Arc::default() }
    }

    /// Returns a wrapper of `inner` that shares the bad ranges of this one, for the same disk after a restart.
    pub fn wrapping(&self, inner: Arc<dyn Storage>) -> Self {
        Self { inner, files: Arc::clone(&self.files) }
    }

    pub fn shared(&self) -> Arc<dyn Storage> {
        Arc::new(self.clone())
    }

    /// Makes `range` of the file at `path` unreadable, also through the handles that are already open.
    pub fn add(&self, path: impl AsRef<Path>, range: Range<u64>) {
        self.ranges(path.as_ref()).0.lock().unwrap().push(range);
    }

    /// Makes everything readable again.
    pub fn clear(&self) {
        for ranges in self.files.lock().unwrap().values() {
            ranges.remove(0..u64::MAX);
        }
    }

    /// Returns the files that have bad ranges.
    pub fn paths(&self) -> Vec<PathBuf> {
        let files = self.files.lock().unwrap();
        files.iter().filter(|(_, ranges)| ranges.overlaps(0..u64::MAX)).map(|(path, _)| path.clone()).collect()
    }

    fn ranges(&self, path: &Path) -> Arc<BadRanges> {
        Arc::clone(self.files.lock().unwrap().entry(path.to_owned()).or_default())
    }

    fn move_ranges(&self, from: &Path, to: &Path) {
        let mut files = self.files.lock().unwrap();
        let ranges = files.remove(from).unwrap_or_default();
        files.insert(to.to_owned(), ranges);
    }

    fn wrap_file(&self, path: &Path, inner: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        Arc::new(File { inner, path: Mutex::new(path.to_owned()), bad: self.ranges(path), storage: self.clone() })
    }
}

impl Storage for BadBlocks {
    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        Ok(self.wrap_file(path, self.inner.open(path, capacity)?))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        Ok(self.wrap_file(path, self.inner.open_read_only(path)?))
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        Ok(self.wrap_file(path, self.inner.open_uncached(path)?))
    }

    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.inner.create(path, capacity)?;
        self.files.lock().unwrap().remove(path);
        Ok(self.wrap_file(path, file))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.create_directory(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)?;
        self.files.lock().unwrap().remove(path);
        Ok(())
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_directory(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)?;
        self.move_ranges(from, to);
        Ok(())
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.link(from, to)?;
        let ranges = self.ranges(from);
        self.files.lock().unwrap().insert(to.to_owned(), ranges);
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.inner.list(path)
    }

    fn modified(&self, path: &Path) -> io::Result<Timestamp> {
        self.inner.modified(path)
    }

    fn set_modified(&self, path: &Path, time: Timestamp) -> io::Result<()> {
        self.inner.set_modified(path, time)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_directory(path)
    }

    fn lock(&self, path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>> {
        self.inner.lock(path, mode)
    }

    fn lock_subdirectory(&self, path: &Path) -> io::Result<Option<Box<dyn StorageLock>>> {
        self.inner.lock_subdirectory(path)
    }

    fn restrict_access(&self, copy: &Path, source: &Path) -> io::Result<()> {
        self.inner.restrict_access(copy, source)
    }

    fn boot_id(&self) -> Option<BootId> {
        self.inner.boot_id()
    }

    fn as_file_storage(&self) -> Option<&FileStorage> {
        self.inner.as_file_storage()
    }
}

/// The unreadable parts of one file.
#[derive(Debug, Default)]
struct BadRanges(Mutex<Vec<Range<u64>>>);

impl BadRanges {
    fn overlaps(&self, range: Range<u64>) -> bool {
        self.0.lock().unwrap().iter().any(|bad| bad.start.max(range.start) < bad.end.min(range.end))
    }

    fn remove(&self, range: Range<u64>) {
        let mut ranges = self.0.lock().unwrap();
        let remainders = |bad: &Range<u64>| [bad.start..bad.end.min(range.start), bad.start.max(range.end)..bad.end];
        *ranges = ranges.iter().flat_map(remainders).filter(|bad| !bad.is_empty()).collect();
    }
}

#[derive(Debug)]
struct File {
    inner: Arc<dyn StorageFile>,
    path: Mutex<PathBuf>,
    bad: Arc<BadRanges>,
    storage: BadBlocks,
}

impl StorageFile for File {
    fn write(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        self.inner.write(position, slices)?;
        let len: usize = slices.iter().map(|slice| slice.len()).sum();
        self.bad.remove(position..position + len as u64);
        Ok(())
    }

    fn write_hint(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.inner.write_hint(position, bytes)?;
        self.bad.remove(position..position + bytes.len() as u64);
        Ok(())
    }

    fn extend(&self, len: u64) -> io::Result<()> {
        self.inner.extend(len)
    }

    fn prepare_append(&self, range: Range<u64>) -> Option<u64> {
        self.inner.prepare_append(range)
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        let start = range.start;
        let bytes = self.inner.read(range)?;
        if self.bad.overlaps(start..start + bytes.len() as u64) {
            return Err(io::Error::from_raw_os_error(READ_ERROR));
        }
        Ok(bytes)
    }

    fn release_range(&self, range: Range<u64>) {
        self.inner.release_range(range);
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.inner.truncate(len)?;
        self.bad.remove(len..u64::MAX);
        Ok(())
    }

    fn unshare(&self) -> io::Result<()> {
        self.inner.unshare()
    }

    fn rename(&self, to: &Path) -> io::Result<()> {
        self.inner.rename(to)?;
        let mut path = self.path.lock().unwrap();
        self.storage.move_ranges(&path, to);
        to.clone_into(&mut path);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.inner.sync()
    }

    fn start_writeback(&self, range: Range<u64>) {
        self.inner.start_writeback(range);
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn release(&self) {
        self.inner.release();
    }
}
