//! Reads the tier file of a partition that another process may have open.
//!
//! The *tier* is the part of a partition that is in the object store. The name of the *tier file*, `tier-*.taffrail`,
//! holds the tier's id, the log start offset, and the offset below which the records are uploaded. The writer renames
//! the file to change them.

use std::path::Path;
use std::sync::Arc;

use crate::config::{BucketAccess, CleanupPolicy, PartitionConfig, PartitionTiering, TopicTiering};
use crate::error::{Error, Result};
use crate::partition::Partition;
use crate::partition::metadata::file_names::is_tier_file;
use crate::partition::metadata::flags::FlagsFile;
use crate::partition::tier::file::TierFile;
use crate::storage::directory::list_partition;
use crate::storage::{DirEntry, Storage};
use crate::tiering::bucket::Bucket;
use crate::types::{Offset, TierId};

/// A listing can miss the tier file while the writer renames it.
const MAX_LISTINGS: usize = 5;

/// What the verifier knows about a partition's tier.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoredTier {
    pub(crate) file: Option<TierFile>,
    /// The topic's tier id in the metadata log, which stands in for a lost file.
    pub(crate) expected_id: Option<TierId>,
    pub(crate) local_log_start: Offset,
    /// The bucket from which a repair downloads lost records, and the topic's cleanup policy.
    pub(crate) download: Option<(Arc<Bucket>, CleanupPolicy)>,
    /// The offset below which that bucket lists the records.
    pub(crate) download_end: Offset,
}

impl StoredTier {
    pub(super) fn read_file(&mut self, storage: &dyn Storage, directory: &Path, entries: &[DirEntry]) -> Result<()> {
        self.file = read_tier_file(storage, directory, entries)?;
        Ok(())
    }

    pub(super) fn log_start(&self) -> Option<Offset> {
        self.file.map(|file| file.log_start)
    }

    pub(crate) fn id(&self) -> Option<TierId> {
        self.file.map(|file| file.id).or(self.expected_id)
    }

    /// Adds the settings with which a repair opens the partition. Without them, the partition would leave its tier.
    pub(super) fn configure(&self, mut config: PartitionConfig) -> PartitionConfig {
        let settings = TopicTiering { is_enabled: true, ..TopicTiering::DEFAULT };
        config.tier = self.id().map(|id| PartitionTiering { id, access: BucketAccess::Owner, settings });
        if let Some((_, policy)) = self.download {
            config.cleanup_policy = policy;
        }
        config
    }

    pub(super) fn download_missing(&self, partition: &Partition) -> Result<()> {
        let Some((bucket, _)) = &self.download else { return Ok(()) };
        partition.downloader().set_copy_source(Arc::downgrade(bucket) as _);
        partition.downloader().download_missing()
    }
}

/// Returns the current tier file, or `None` if the partition is not tiered. `earlier` is an earlier listing.
///
/// Call this after reading the local log start offset, because a deletion first renames the file and then raises that
/// offset.
pub(crate) fn read_tier_file(
    storage: &dyn Storage,
    directory: &Path,
    earlier: &[DirEntry],
) -> Result<Option<TierFile>> {
    if !earlier.iter().any(is_tier_file) && !requires_tier_file(storage, directory)? {
        return Ok(None);
    }
    for _ in 0..MAX_LISTINGS {
        if let Some(file) = TierFile::find(&list_partition(storage, directory)?) {
            return Ok(Some(file));
        }
    }
    if !requires_tier_file(storage, directory)? {
        return Ok(None);
    }
    let reason = "the file tier-*.taffrail is missing; open the log with its object store to recreate it".to_owned();
    Err(Error::malformed_file(directory, reason))
}

fn requires_tier_file(storage: &dyn Storage, directory: &Path) -> Result<bool> {
    match FlagsFile::read(storage, directory) {
        Ok(Some(file)) => Ok(file.requires_tier_file),
        Ok(None) | Err(Error::CorruptFile { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
