//! Stores a partition's tier and its offsets in the name of an empty file. A *tier* is the set of objects that a topic
//! has uploaded to the bucket, and the *tiered offset* is the end of the partition's uploaded records.
//!
//! ```text
//! tier-<tier id>-<log start offset>-<tiered offset>
//!     [-t<largest evicted timestamp>][-d<damaged offset>][-s<synced offset>]-c<checksum>.taffrail
//! ```
//!
//! The checksum is the CRC-32 of the name before it, in hexadecimal. A file whose name does not match counts as lost.
//!
//! A change is a rename, which is atomic and needs no free space. When the partition leaves a tier, the name gets the
//! prefix `former-`. The file is kept, because a node whose metadata is out of date may return to that tier.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::Result;
use crate::storage::directory::{list, store_in_name, sync_directory};
use crate::storage::{DirEntry, Storage};
use crate::types::{Offset, TierId, Timestamp};

const FORMER_PREFIX: &str = "former-";

/// The stored state of a partition's tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TierFile {
    pub(crate) id: TierId,
    /// The first retained offset, including the records that are only in the bucket. The log starts at the lower of
    /// this offset and the first offset on the disk. A deletion raises this offset first.
    pub(crate) log_start: Offset,
    pub(crate) tiered_offset: Offset,
    /// The largest timestamp of the records that have left the disk. Only release `c2674e2a` and earlier ones wrote it.
    pub(super) max_evicted_timestamp: Option<Timestamp>,
    /// An offset whose object may be missing or corrupt.
    pub(super) damaged_offset: Option<Offset>,
    /// The local log is synced below this offset. It is 0 if that is unknown.
    pub(super) synced_offset: Offset,
    pub(super) is_former: bool,
}

impl TierFile {
    /// Returns the file of the current tier in the listing of a partition's directory.
    pub(crate) fn find(entries: &[DirEntry]) -> Option<Self> {
        Self::parse_all(entries).into_iter().find(|file| !file.is_former)
    }

    /// Returns the synced offset in a listing. If copying directories has left several, only the lowest holds for all.
    pub(crate) fn synced_offset(entries: &[DirEntry]) -> Option<Offset> {
        Self::parse_all(entries).iter().filter(|file| !file.is_former).map(|file| file.synced_offset).min()
    }

    fn is_damaged(name: &str) -> bool {
        name.starts_with("tier-") && name.ends_with(".taffrail") && Self::parse(name).is_none()
    }

    fn parse_all(entries: &[DirEntry]) -> Vec<Self> {
        entries.iter().filter_map(|entry| Self::parse(&entry.name)).collect()
    }

    fn parse(name: &str) -> Option<Self> {
        let stem = name.trim_start_matches(FORMER_PREFIX).strip_suffix(".taffrail")?;
        let (stem, _checksum) = stem.rsplit_once("-c")?;
        let mut fields = stem.strip_prefix("tier-")?.split('-');
        let id = u128::from_str_radix(fields.next()?, 16).ok()?;
        let mut file = Self {
            id: TierId(id.to_be_bytes()),
            log_start: Offset(fields.next()?.parse().ok()?),
            tiered_offset: Offset(fields.next()?.parse().ok()?),
            max_evicted_timestamp: None,
            damaged_offset: None,
            synced_offset: Offset::ZERO,
            is_former: name.starts_with(FORMER_PREFIX),
        };
        for field in fields {
            match field.split_at_checked(1)? {
                ("t", digits) => file.max_evicted_timestamp = Some(Timestamp(digits.parse().ok()?)),
                ("d", digits) => file.damaged_offset = Some(Offset(digits.parse().ok()?)),
                ("s", digits) => file.synced_offset = Offset(digits.parse().ok()?),
                _ => return None,
            }
        }
        if file.name() == name { Some(file) } else { None }
    }

    fn name(self) -> String {
        let prefix = if self.is_former { FORMER_PREFIX } else { "" };
        let timestamp = self.max_evicted_timestamp.map_or_default(|time| format!("-t{}", time.0.max(0)));
        let damage = self.damaged_offset.map_or_default(|offset| format!("-d{offset}"));
        let synced =
            if self.synced_offset > Offset::ZERO { format!("-s{}", self.synced_offset) } else { String::new() };
        let stem = format!(
            "{prefix}tier-{}-{:020}-{:020}{timestamp}{damage}{synced}",
            self.id, self.log_start.0, self.tiered_offset.0
        );
        format!("{stem}-c{:08x}.taffrail", crc32fast::hash(stem.as_bytes()))
    }
}

/// The tier files in a partition's directory.
#[derive(Debug)]
pub(super) struct TierFiles {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    files: Vec<TierFile>,
    /// Whether `files` is known to match the disk, even after a power loss.
    is_durable: bool,
}

impl TierFiles {
    pub(super) fn new(storage: &Arc<dyn Storage>, directory: &Path, entries: &[DirEntry]) -> Self {
        let files = TierFile::parse_all(entries);
        // The previous process may not have synced its last rename.
        Self { storage: Arc::clone(storage), directory: directory.to_owned(), is_durable: files.is_empty(), files }
    }

    /// Returns the file of a tier. If copying directories has left several, this is the one that retains the most.
    pub(super) fn get(&self, id: TierId) -> Option<TierFile> {
        self.files.iter().copied().filter(|file| file.id == id).min_by_key(|file| file.log_start)
    }

    /// Durably changes the synced offset in the file of the current tier, if there is one.
    pub(super) fn save_synced_offset(&mut self, synced_offset: Offset) -> Result<()> {
        self.refresh()?;
        let current = self.files.iter().copied().filter(|file| !file.is_former).min_by_key(|file| file.log_start);
        self.save(current.map(|file| TierFile { synced_offset, ..file }))
    }

    /// Durably stores `current`, and marks all other tiers as former ones.
    pub(super) fn save(&mut self, current: Option<TierFile>) -> Result<()> {
        self.refresh()?;
        if let Some(current) = current
            && self.get(current.id).is_none()
        {
            self.create(current)?;
        }
        let mut saved = Vec::new();
        for &file in &self.files {
            let wanted = match current {
                Some(current) if current.id == file.id => current,
                _ => TierFile { is_former: true, ..file },
            };
            if wanted.name() != file.name() {
                self.is_durable = false;
                store_in_name(&*self.storage, &self.directory, Some(&file.name()), &wanted.name())?;
            }
            if !saved.contains(&wanted) {
                saved.push(wanted);
            }
        }
        self.files = saved;
        if !self.is_durable {
            sync_directory(&*self.storage, &self.directory)?;
            self.is_durable = true;
        }
        Ok(())
    }

    /// Creates `file` durably, so that a crash cannot leave only former tiers. It replaces any file whose name is
    /// damaged, which would make the directory look tiered for ever.
    fn create(&mut self, file: TierFile) -> Result<()> {
        self.is_durable = false;
        let entries = list(&*self.storage, &self.directory)?;
        let mut names = entries.iter().map(|entry| entry.name.as_str());
        let damaged = names.find(|name| TierFile::is_damaged(name));
        store_in_name(&*self.storage, &self.directory, damaged, &file.name())?;
        self.files.push(file);
        sync_directory(&*self.storage, &self.directory)?;
        self.is_durable = true;
        Ok(())
    }

    fn refresh(&mut self) -> Result<()> {
        if !self.is_durable {
            self.files = TierFile::parse_all(&list(&*self.storage, &self.directory)?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tier_file_is_pinned() {
        let name = "former-tier-01010101010101010101010101010101-00000000000000000002-00000000000000000003\
                    -t4-d5-s6-c2c03e92e.taffrail";
        let file = TierFile {
            id: TierId([1; 16]),
            log_start: Offset(2),
            tiered_offset: Offset(3),
            max_evicted_timestamp: Some(Timestamp(4)),
            damaged_offset: Some(Offset(5)),
            synced_offset: Offset(6),
            is_former: true,
        };
        assert_eq!(TierFile::parse(name), Some(file));
    }
}
