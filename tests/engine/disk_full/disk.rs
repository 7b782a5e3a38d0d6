//! A small disk, either simulated or mounted, and a log on it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::storage::{FileStorage, MemoryStorage, Storage};
use taffrail::{Log, LogBuilder, Record, Result, Timestamp};
use tempfile::TempDir;

use crate::support::platform::disk_usage;

pub(super) const MIB: u64 = 1 << 20;
pub(super) const RECORD_BYTES: usize = 60_000;

pub(super) struct Disk {
    pub(super) storage: Arc<dyn Storage>,
    pub(super) clock: Arc<ManualClock>,
    kind: Kind,
}

enum Kind {
    Memory(MemoryStorage),
    Mounted(TempDir),
}

impl Disk {
    pub(super) fn in_memory(mebibytes: u64) -> Self {
        let storage = MemoryStorage::new(1);
        storage.set_capacity(Some(mebibytes * MIB));
        Self::from_storage(storage)
    }

    /// Uses an existing simulated storage, without changing its capacity.
    pub(super) fn from_storage(storage: MemoryStorage) -> Self {
        Self::new(storage.shared(), Kind::Memory(storage))
    }

    /// Uses the file system that is mounted at `$TAFFRAIL_MOUNTS/<mebibytes>`. Tests that use the same mount must not
    /// run concurrently.
    pub(super) fn mounted(mebibytes: u64) -> Self {
        let mounts = std::env::var("TAFFRAIL_MOUNTS").expect("run this test with `.ci/run disk_full`");
        let directory = tempfile::tempdir_in(format!("{mounts}/{mebibytes}")).unwrap();
        // A full XFS cannot even create an empty file.
        fs::write(directory.path().join("filler"), "").unwrap();
        Self::new(Arc::new(FileStorage::new()), Kind::Mounted(directory))
    }

    fn new(storage: Arc<dyn Storage>, kind: Kind) -> Self {
        Self { storage, clock: Arc::new(ManualClock::at(Timestamp(1_000_000))), kind }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        match &self.kind {
            Kind::Memory(_) => Path::new("/").join(name),
            Kind::Mounted(directory) => directory.path().join(name),
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        match &self.kind {
            Kind::Memory(storage) => storage.used_bytes(),
            Kind::Mounted(directory) => allocated_bytes(directory.path()),
        }
    }

    /// Takes all but `free_bytes` of the free space, as another program would.
    pub(super) fn fill(&self, free_bytes: u64) {
        let path = self.path("filler");
        let file = self.storage.open(&path, 0).or_else(|_| self.storage.create(&path, 0)).unwrap();
        file.extend(128 * MIB).unwrap_err();
        // A file system may still have a few blocks left after a large write has failed.
        file.sync().unwrap();
        while file.extend(file.len().unwrap() + 1024).is_ok() {}
        file.truncate(file.len().unwrap() - free_bytes).unwrap();
        file.sync().unwrap();
    }

    /// Undoes [`Self::fill`].
    pub(super) fn remove_filler(&self) {
        self.storage.remove(&self.path("filler")).unwrap();
    }

    pub(super) fn builder(&self) -> LogBuilder {
        let builder = Log::builder(self.path("log")).storage(Arc::clone(&self.storage));
        builder.clock(Arc::clone(&self.clock) as _).background_threads(false).seed(1)
    }

    pub(super) fn open(&self) -> Log {
        self.builder().open().unwrap()
    }

    /// Advances the clock so that the log runs retention and writes its checkpoints.
    pub(super) fn maintain(&self, log: &Log) {
        self.clock.advance(Duration::from_secs(5));
        log.tick();
    }
}

/// Returns the disk space that `path` and everything below it occupy.
fn allocated_bytes(path: &Path) -> u64 {
    let children = fs::read_dir(path).into_iter().flatten().map(|entry| allocated_bytes(&entry.unwrap().path()));
    disk_usage(path) + children.sum::<u64>()
}

/// Sends `count` large records one at a time, and stops at the first error.
pub(super) fn send(log: &Log, topic: &str, count: usize) -> Result<()> {
    let producer = log.producer().open()?;
    let value = vec![b'x'; RECORD_BYTES];
    for _ in 0..count {
        producer.send(topic, Record::new(&value).key("k"))?.wait()?;
    }
    Ok(())
}

#[track_caller]
pub(super) fn send_until_full(log: &Log, topic: &str) {
    let error = send(log, topic, 1_000).unwrap_err();
    assert!(error.is_disk_full(), "{error}");
}

/// Commits an offset in every partition of `topic` for the group `g`.
pub(super) fn commit(log: &Log, topic: &str, offset: u64) -> Result<()> {
    let target = taffrail::admin::OffsetResetTarget::Offset(taffrail::Offset(offset));
    log.reset_group_offsets("g", topic, target).map(drop)
}
