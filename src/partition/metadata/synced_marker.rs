//! The empty file `synced-<offset>.taffrail`, whose name shows how far the metadata log is synced.
//!
//! The metadata log acknowledges nothing above this offset. Recovery can therefore cut whatever is invalid above it,
//! and never takes a corrupt acknowledged entry for a torn write. A tiered partition keeps such an offset in the
//! name of its tier file.

use super::partition_dir::PartitionDir;
use crate::error::Result;
use crate::storage::DirEntry;
use crate::storage::directory::store_in_name;
use crate::types::Offset;

/// Returns the recorded offset, given the entries of a partition's directory. There are several files if one version
/// of the directory was copied over another. The lowest offset then counts, because both versions had synced that far.
pub(crate) fn find(entries: &[DirEntry]) -> Option<Offset> {
    let offsets = entries.iter().filter_map(|entry| parse(&entry.name));
    #[cfg(feature = "tiering")]
    let offsets = offsets.chain(crate::partition::tier::file::TierFile::synced_offset(entries));
    offsets.min()
}

/// Durably records that the log is synced up to `offset`. The log must never be truncated below that offset.
pub(crate) fn write(dir: &PartitionDir, offset: Offset) -> Result<()> {
    let name = format!("synced-{offset}.taffrail");
    let mut markers = dir.list()?;
    markers.retain(|entry| parse(&entry.name).is_some());
    if markers.is_empty() {
        store_in_name(&*dir.storage, &dir.path, None, &name)?;
    }
    for previous in &markers {
        store_in_name(&*dir.storage, &dir.path, Some(&previous.name), &name)?;
    }
    dir.sync_directory()
}

fn parse(name: &str) -> Option<Offset> {
    let digits = name.strip_prefix("synced-")?.strip_suffix(".taffrail")?;
    Offset::from_i64(digits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synced_marker_is_pinned() {
        assert_eq!(parse("synced-12.taffrail"), Some(Offset(12)));
    }
}
