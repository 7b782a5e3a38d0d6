//! Creates and opens a segment that does not belong to a partition.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::config::SegmentConfig;
use super::file_name::SegmentFileName;
use super::files::FileKind;
use super::segment::Segment;
use crate::config::invalid_setting;
use crate::error::{Error, Result};
use crate::storage::checkpoint::parent_directory;
use crate::storage::directory::{list_or_create, lock_out_partition, sync_ancestors, sync_directory};
use crate::storage::{FileStorage, Storage};
use crate::types::{Offset, Timestamp};

/// Builder for a [`Segment`] with custom storage or settings, returned by [`Segment::builder`].
#[derive(Clone, Debug)]
#[must_use]
pub struct SegmentBuilder {
    directory: PathBuf,
    base_offset: Offset,
    storage: Option<Arc<dyn Storage>>,
    config: SegmentConfig,
}

impl Segment {
    /// Durably creates an empty segment in `directory`, with default settings. The directory is created if necessary.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidConfig`] if `base_offset` is above [`Offset::MAX`].
    /// - [`Error::Locked`] if a log or a partition has the directory open. Neither can open it until the segment is
    ///   dropped.
    /// - [`Error::Io`] if one of the segment's files already exists, or a file operation fails.
    pub fn create(directory: impl AsRef<Path>, base_offset: Offset) -> Result<Self> {
        Self::builder(directory, base_offset).create()
    }

    /// Opens an existing segment in `directory`, with default settings.
    ///
    /// Nothing is written or locked before the first append, so the files may be read-only, or belong to a running log
    /// or broker. The segment has the batches that the file holds now, and preallocated zeros mark its end. Open it
    /// again to see what another writer appends later.
    ///
    /// The first append writes the existing batches again, because an earlier writer's sync may have failed. Keep a
    /// large segment open between appends.
    ///
    /// Opening reads the `.log` from its last index entry onwards. If the last batch is incomplete, it waits up to a
    /// quarter of a second for a writer to finish that batch. If none does, reading the batch reports corruption.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidConfig`] if `base_offset` is above [`Offset::MAX`].
    /// - [`Error::Io`] if the `.log` file cannot be opened or read.
    pub fn open(directory: impl AsRef<Path>, base_offset: Offset) -> Result<Self> {
        Self::builder(directory, base_offset).open()
    }

    /// Like [`Segment::open`], but takes the path of the `.log` file.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`] if the file name is not a 20-digit base offset followed by `.log`.
    /// - [`Error::Io`] if the file cannot be opened.
    pub fn open_file(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        let base_offset = FileKind::Log.parse_base_offset(path)?;
        Self::open(parent_directory(path), base_offset)
    }

    /// Returns a builder for creating or opening a segment with custom storage or settings.
    pub fn builder(directory: impl AsRef<Path>, base_offset: Offset) -> SegmentBuilder {
        let directory = directory.as_ref().to_owned();
        SegmentBuilder { directory, base_offset, storage: None, config: SegmentConfig::default() }
    }
}

impl SegmentBuilder {
    /// Sets the storage backend. Defaults to a [`FileStorage`].
    pub fn storage(mut self, storage: Arc<dyn Storage>) -> Self {
        self.storage = Some(storage);
        self
    }

    /// Sets the number of log bytes between index entries (Kafka: `index.interval.bytes`). Default: 4 KiB.
    pub const fn index_interval_bytes(mut self, bytes: u32) -> Self {
        self.config.index_interval_bytes = bytes;
        self
    }

    /// Limits the decompressed size of one batch, in bytes, for reads and appends. The default is that of
    /// [`PartitionConfig`](crate::PartitionConfig).
    pub const fn max_decompressed_bytes(mut self, bytes: usize) -> Self {
        self.config.max_decompressed_bytes = bytes;
        self
    }

    /// Creates the segment like [`Segment::create`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Segment::create`].
    pub fn create(self) -> Result<Segment> {
        self.validate()?;
        let storage = self.storage.unwrap_or_else(default_storage);
        prepare_directory(&*storage, &self.directory, self.base_offset)?;
        let locks = lock_out_partition(&*storage, &self.directory)?;
        sync_ancestors(&*storage, &self.directory)?;
        // Only a partition uses the creation time, to roll its segments.
        let created = Timestamp::default();
        let mut segment = Segment::create_unsynced(&storage, &self.directory, self.base_offset, &self.config, created)?;
        segment.directory_locks = locks;
        sync_directory(&*storage, &self.directory)?;
        Ok(segment)
    }

    /// Opens the segment like [`Segment::open`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Segment::open`].
    pub fn open(self) -> Result<Segment> {
        self.validate()?;
        let storage = self.storage.unwrap_or_else(default_storage);
        Segment::open_read_only(&storage, &self.directory, self.base_offset, &self.config)
    }

    fn validate(&self) -> Result<()> {
        if self.base_offset > Offset::MAX {
            return Err(invalid_setting("base_offset", format!("must be at most {}", Offset::MAX)));
        }
        Ok(())
    }
}

/// Returns a storage without memory maps, which a Kafka broker that writes the same file could invalidate.
fn default_storage() -> Arc<dyn Storage> {
    Arc::new(FileStorage::new())
}

/// Creates `directory`, or checks that it has no file of the segment. Without this check, the new segment would mistake
/// a leftover index file for its own.
fn prepare_directory(storage: &dyn Storage, directory: &Path, base_offset: Offset) -> Result<()> {
    let entries = list_or_create(storage, directory)?;
    for kind in FileKind::ALL {
        let name = SegmentFileName::new(base_offset, kind.suffix()).to_string();
        if entries.iter().any(|entry| entry.name == name) {
            return Err(Error::io("create", directory.join(name), io::ErrorKind::AlreadyExists.into()));
        }
    }
    Ok(())
}
