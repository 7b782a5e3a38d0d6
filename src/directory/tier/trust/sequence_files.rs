//! Lets a standalone log notice that its directory is an old or second copy, even after it has deleted the records that
//! it could compare with the bucket.
//!
//! A partition's *manifest* is the object that lists its uploads, and each version of it has a sequence number. Before
//! the log writes a version, it stores the number in the name of an empty file, `upload-<tier
//! id>-<partition>-<sequence>.taffrail`. A manifest with a higher number comes from another copy of the log.
//!
//! The files are in the log's directory, so that they outlast a deleted topic. If a partition has no file, its manifest
//! is not checked.

use std::path::PathBuf;
use std::sync::Arc;

use crate::error::{Error, Result, TierProblem};
use crate::runtime::environment::Environment;
use crate::storage::directory::{list, store_in_name, sync_directory};
use crate::tiering::bucket::Bucket;
use crate::tiering::format::{Manifest, PartitionPrefix};
use crate::types::TierId;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

type Sequences = SortedMap<PartitionPrefix, u64>;

/// The highest sequence number that this directory may have written to each manifest. All methods block.
pub(crate) struct SequenceFiles {
    env: Arc<Environment>,
    /// `None` until the directory has been listed, and again after an error.
    sequences: Mutex<Option<Sequences>>,
}

impl SequenceFiles {
    pub(crate) fn new(env: Arc<Environment>) -> Self {
        Self { env, sequences: Mutex::new(None) }
    }

    /// Durably records that `manifest` is about to be written.
    pub(crate) fn record(&self, prefix: PartitionPrefix, manifest: &Manifest) -> Result<()> {
        let storage = self.env.storage();
        let name = file_name(prefix, manifest.sequence);
        self.with_sequences(|sequences| {
            let previous = sequences.get(&prefix).map(|&sequence| file_name(prefix, sequence));
            match store_in_name(storage, self.env.directory(), previous.as_deref(), &name) {
                Ok(()) => {
                    sequences.insert(prefix, manifest.sequence);
                }
                // Uploads must continue on a full disk, because they free it. Remove the old file, whose lower number
                // would make the new manifest look like that of another copy.
                Err(error) if error.is_disk_full() => self.remove(sequences, prefix)?,
                Err(error) => return Err(error),
            }
            Ok(())
        })?;
        sync_directory(storage, self.env.directory())
    }

    pub(crate) fn get(&self, prefix: PartitionPrefix) -> Result<Option<u64>> {
        self.with_sequences(|sequences| Ok(sequences.get(&prefix).copied()))
    }

    /// Fails if another copy of the directory has written `manifest`.
    pub(crate) fn check(&self, bucket: &Bucket, prefix: PartitionPrefix, manifest: &Manifest) -> Result<()> {
        match self.get(prefix)? {
            Some(sequence) if sequence < manifest.sequence => {
                let detail = format!(
                    "another copy of this log has written the manifest, so this one does not delete its records \
                     (removing {} while the log is closed allows that)",
                    self.path(prefix, sequence).display()
                );
                Err(bucket.raise(&prefix.manifest_key(), TierProblem::Diverged, detail))
            }
            _ => Ok(()),
        }
    }

    /// Returns the partitions of `tier` that have a file.
    pub(crate) fn partitions_of(&self, tier: TierId) -> Result<Vec<PartitionPrefix>> {
        self.with_sequences(|sequences| Ok(sequences.keys().copied().filter(|prefix| prefix.tier == tier).collect()))
    }

    /// Removes the files whose tier id is not among `tiers`.
    pub(crate) fn retain(&self, tiers: &[TierId]) -> Result<()> {
        self.with_sequences(|sequences| {
            let unused: Vec<_> = sequences.keys().copied().filter(|prefix| !tiers.contains(&prefix.tier)).collect();
            for prefix in unused {
                self.remove(sequences, prefix)?;
            }
            Ok(())
        })
    }

    fn remove(&self, sequences: &mut Sequences, prefix: PartitionPrefix) -> Result<()> {
        let Some(sequence) = sequences.remove(&prefix) else { return Ok(()) };
        let path = self.path(prefix, sequence);
        self.env.storage().remove(&path).map_err(|error| Error::io("remove", path, error))
    }

    fn with_sequences<T>(&self, access: impl FnOnce(&mut Sequences) -> Result<T>) -> Result<T> {
        let mut cached = self.sequences.lock();
        self.env.check_open()?;
        let mut sequences = match cached.take() {
            Some(sequences) => sequences,
            None => self.read()?,
        };
        let output = access(&mut sequences)?;
        *cached = Some(sequences);
        Ok(output)
    }

    fn read(&self) -> Result<Sequences> {
        let mut sequences = Sequences::new();
        for entry in list(self.env.storage(), self.env.directory())? {
            if let Some((prefix, sequence)) = parse_name(&entry.name) {
                // Copying a directory over an earlier copy can leave several files.
                let highest = sequences.entry(prefix).or_insert(sequence);
                *highest = sequence.max(*highest);
            }
        }
        Ok(sequences)
    }

    fn path(&self, prefix: PartitionPrefix, sequence: u64) -> PathBuf {
        self.env.directory().join(file_name(prefix, sequence))
    }
}

fn file_name(prefix: PartitionPrefix, sequence: u64) -> String {
    format!("upload-{}-{}-{sequence}.taffrail", prefix.tier, prefix.partition)
}

fn parse_name(name: &str) -> Option<(PartitionPrefix, u64)> {
    let mut fields = name.strip_prefix("upload-")?.split(['-', '.']);
    let tier = TierId(u128::from_str_radix(fields.next()?, 16).ok()?.to_be_bytes());
    let prefix = PartitionPrefix { tier, partition: fields.next()?.parse().ok()? };
    let sequence = fields.next()?.parse().ok()?;
    if file_name(prefix, sequence) == name { Some((prefix, sequence)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_file_is_pinned() {
        let prefix = PartitionPrefix { tier: TierId([1; 16]), partition: 2 };
        assert_eq!(parse_name("upload-01010101010101010101010101010101-2-3.taffrail"), Some((prefix, 3)));
    }
}
