//! Helpers for segment tests: storage backends, batches of a given size, and direct file access.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::record::{BatchBuilder, BatchHeader, Record};
use crate::segment::{ReadBounds, Segment, SegmentConfig, SegmentReader};
use crate::storage::{FileStorage, MemoryStorage, ReadMode, Storage};
use crate::types::{LeaderEpoch, Offset, Timestamp};

/// The leader epoch of every batch created by [`batch`].
pub(super) const EPOCH: LeaderEpoch = LeaderEpoch(7);

/// A directory for segment files on one storage backend.
pub(super) struct SegmentDir {
    pub(super) name: &'static str,
    pub(super) storage: Arc<dyn Storage>,
    pub(super) directory: PathBuf,
    _temp_dir: Option<tempfile::TempDir>,
}

/// Returns an empty directory on each backend: in-memory, memory-mapped files and buffered files.
pub(super) fn all_backends() -> Vec<SegmentDir> {
    let file_backed = |name, read_mode| {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().to_owned();
        SegmentDir {
            name,
            storage: Arc::new(FileStorage::new().read_mode(read_mode)),
            directory,
            _temp_dir: Some(temp_dir),
        }
    };
    vec![memory_dir(), file_backed("mapped", ReadMode::Mapped), file_backed("buffered", ReadMode::Buffered)]
}

pub(super) fn memory_dir() -> SegmentDir {
    root_dir(&MemoryStorage::new(1))
}

/// Returns the root directory of `storage`.
pub(super) fn root_dir(storage: &MemoryStorage) -> SegmentDir {
    SegmentDir { name: "memory", storage: storage.shared(), directory: PathBuf::from("/"), _temp_dir: None }
}

impl SegmentDir {
    pub(super) fn path(&self, base: u64, extension: &str) -> PathBuf {
        self.directory.join(format!("{base:020}.{extension}"))
    }

    /// Returns the contents of a file, if it exists.
    pub(super) fn read_file(&self, base: u64, extension: &str) -> Option<Vec<u8>> {
        let file = self.storage.open(&self.path(base, extension), 0).ok()?;
        Some(file.read(0..file.len().unwrap()).unwrap().to_vec())
    }

    /// Replaces a file with a new one, so that existing handles do not see `bytes`.
    pub(super) fn write_file(&self, base: u64, extension: &str, bytes: &[u8]) {
        self.remove_file(base, extension);
        let file = self.storage.create(&self.path(base, extension), 0).unwrap();
        file.write(0, &[IoSlice::new(bytes)]).unwrap();
    }

    pub(super) fn remove_file(&self, base: u64, extension: &str) {
        let _ = self.storage.remove(&self.path(base, extension));
    }

    pub(super) fn create_segment(&self, base: u64, config: &SegmentConfig) -> Segment {
        Segment::create_unsynced(&self.storage, &self.directory, Offset(base), config, Timestamp(0)).unwrap()
    }

    pub(super) fn load_segment(&self, base: u64, config: &SegmentConfig) -> Segment {
        let path = self.path(base, "log");
        let entries = self.storage.list(&self.directory).unwrap().into_iter();
        let len = entries.filter(|e| Path::new(&e.name) == path.file_name().unwrap()).map(|e| e.len).sum();
        Segment::load(&self.storage, &self.directory, Offset(base), len, config).unwrap()
    }
}

/// Returns the default settings with an index interval of `interval` bytes.
pub(super) fn config(interval: u32) -> SegmentConfig {
    SegmentConfig { index_interval_bytes: interval, ..SegmentConfig::default() }
}

/// Encodes a batch of `records` records with the same `timestamp`, starting at offset `base` and padded to about `size`
/// bytes.
pub(super) fn batch(base: u64, records: u64, size: usize, timestamp: i64) -> Vec<u8> {
    let mut builder = BatchBuilder::new();
    builder.set_base_offset(Offset(base));
    builder.set_leader_epoch(EPOCH);
    for i in 1..=records {
        // A record has 7 bytes of overhead, or up to 9 if its two length varints need a second byte.
        let padding = if i == records { size.saturating_sub(builder.size_bytes() + 7) } else { 0 };
        let mut value = vec![b'v'; padding];
        if padding > 56 {
            value.truncate(padding - 2);
        }
        builder.push(&Record::new(&value).timestamp(Timestamp(timestamp))).unwrap();
    }
    builder.encode().unwrap().to_vec()
}

pub(super) fn header(bytes: &[u8]) -> BatchHeader {
    BatchHeader::parse(bytes).unwrap()
}

/// Appends one batch and returns its header.
pub(super) fn append(segment: &mut Segment, bytes: &[u8]) -> BatchHeader {
    let header = header(bytes);
    segment.append_unchecked(bytes, &[header]).unwrap();
    header
}

/// Reads all batches from offset `from`, at most `max_bytes` at a time.
pub(super) fn read_all(
    reader: &SegmentReader,
    from: Offset,
    max_bytes: usize,
    bounds: &ReadBounds<'_>,
) -> crate::error::Result<Vec<Vec<u8>>> {
    let mut batches = Vec::new();
    let mut next = from;
    loop {
        let fetched = reader.read(next, max_bytes, bounds)?;
        batches.extend(fetched.batches.iter().map(|batch| batch.bytes().to_vec()));
        if fetched.end_of_segment || fetched.batches.is_empty() {
            return Ok(batches);
        }
        next = fetched.next_offset;
    }
}
