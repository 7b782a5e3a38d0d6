//! A small value that the application stores with an unmanaged partition.
//!
//! `user-metadata.taffrail` is a checksummed frame (see `storage::checkpoint::framed`) at version 1, whose content is
//! the value. It is replaced by renaming a synced temporary file. A partition flag records that it exists, so that a
//! lost file cannot pass for a value that was never set.

use std::path::Path;

use bytes::Bytes;

use super::file_names::USER_METADATA_FILE;
use super::flags::PartitionFlags;
use super::partition_dir::PartitionDir;
use crate::error::{Error, Result};
use crate::partition::Partition;
use crate::storage::Storage;
use crate::storage::checkpoint::{framed, skip_if_disk_full};
use crate::storage::formats;

const VERSION: u16 = formats::USER_METADATA.version;
const MAX_BYTES: usize = 64 << 10;

/// A cache of the value on disk. Calls that use it also hold the writer lock, so that the partition cannot be closed
/// meanwhile.
#[derive(Default)]
pub(crate) enum UserMetadata {
    /// The file has not been read yet, or the last write failed.
    #[default]
    Unknown,
    Durable(Option<Bytes>),
}

/// Reads the value in a partition directory, or returns `None` if none was ever set.
///
/// `flags` must have been read before this call. A writer creates the file before it sets the flag, so a set flag then
/// proves that the file should exist.
pub(crate) fn read(storage: &dyn Storage, directory: &Path, flags: PartitionFlags) -> Result<Option<Bytes>> {
    let path = directory.join(USER_METADATA_FILE);
    let value = framed::read_framed(storage, &path, VERSION, MAX_BYTES as u64)?;
    if value.is_none() && flags.has_user_metadata {
        let reason = "the file is missing; restore it, or replace the value with `Partition::set_user_metadata`";
        return Err(Error::malformed_file(path, reason));
    }
    // Copy the value, so that it does not keep a memory map alive.
    Ok(value.map(|value| Bytes::copy_from_slice(&value)))
}

pub(crate) fn write(dir: &PartitionDir, value: &[u8]) -> Result<()> {
    dir.write_file(USER_METADATA_FILE, &framed::frame(VERSION, value))
}

impl Partition {
    /// The maximum size of a value for [`Partition::set_user_metadata`]: 64 KiB.
    pub const MAX_USER_METADATA_BYTES: usize = MAX_BYTES;

    /// Returns the value of the last [`Partition::set_user_metadata`], or `None` if none was ever set.
    ///
    /// The returned value is durable, even if the call that wrote it failed or was interrupted.
    ///
    /// # Errors
    ///
    /// - [`Error::CorruptFile`] if the stored value is corrupt or its file is missing. Setting a new value replaces it.
    /// - [`Error::UnsupportedVersion`] if a newer version of this crate wrote it in another format.
    /// - [`Error::Io`] if a file operation fails.
    /// - [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used.
    pub fn user_metadata(&self) -> Result<Option<Bytes>> {
        let inner = &*self.inner;
        let dir = &*inner.dir;
        inner.health.check_readable()?;
        let mut writer = inner.writer.lock();
        let mut state = inner.user_metadata.lock();
        inner.health.check_readable()?;
        if let UserMetadata::Durable(value) = &*state {
            return Ok(value.clone());
        }
        let value = read(&*dir.storage, &dir.path, writer.metadata().flags)?;
        if value.is_some() {
            // An earlier write may have renamed the file but not synced the directory. Make the value durable before
            // returning it.
            dir.sync_directory()?;
            // That write may not have set the flag.
            skip_if_disk_full(writer.record_user_metadata())?;
        }
        *state = UserMetadata::Durable(value.clone());
        Ok(value)
    }

    /// Atomically replaces a small value that is stored with the partition, such as a Raft vote or a checkpoint.
    ///
    /// The value is synced before the call returns, whatever the partition's [`Durability`](crate::config::Durability).
    /// That takes two fsyncs (four the first time), during which appends wait. After a crash or an error, the partition
    /// has either the old value or the new one.
    ///
    /// The value is independent of the records. This call does not sync them, and truncation, retention and
    /// [`Partition::reset_to`] do not change the value.
    ///
    /// ```
    /// use taffrail::{Partition, PartitionConfig};
    /// # let directory = tempfile::tempdir()?;
    /// let partition = Partition::open(directory.path().join("wal"), PartitionConfig::new())?;
    /// partition.set_user_metadata(b"term=3 vote=2")?;
    /// assert_eq!(partition.user_metadata()?.as_deref(), Some(&b"term=3 vote=2"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::RecordTooLarge`] if `value` exceeds [`Partition::MAX_USER_METADATA_BYTES`]. The old value is kept.
    /// - [`Error::ManagedPartition`] if the partition belongs to a `Log`, which would neither replicate the value nor
    ///   back it up.
    /// - [`Error::Io`] if a file operation fails. The call can be retried.
    /// - [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    pub fn set_user_metadata(&self, value: &[u8]) -> Result<()> {
        self.inner.dir.check_unmanaged(
            "cannot set user metadata on a partition that belongs to a log; store the value in a \
                         compacted topic",
        )?;
        if value.len() > MAX_BYTES {
            let size = value.len() as u64;
            let limit = MAX_BYTES as u64;
            return Err(Error::RecordTooLarge { size, limit, container: "a partition's user metadata" });
        }
        self.inner.ensure_writable()?;
        let mut writer = self.inner.lock_writer()?;
        let mut state = self.inner.user_metadata.lock();
        *state = UserMetadata::Unknown;
        write(&self.inner.dir, value)?;
        writer.record_user_metadata()?;
        *state = UserMetadata::Durable(Some(Bytes::copy_from_slice(value)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryStorage;
    use crate::storage::checkpoint::read_all;
    use crate::util::pinned_bytes::frame;

    #[test]
    fn user_metadata_is_pinned() {
        let storage = MemoryStorage::new(0);
        let partition = Partition::builder("/p").storage(storage.shared()).open().unwrap();
        partition.set_user_metadata(b"ab").unwrap();
        let file = read_all(&storage, Path::new("/p/user-metadata.taffrail"), 100).unwrap().unwrap();
        assert_eq!(file, frame(1, "6162"));
    }
}
