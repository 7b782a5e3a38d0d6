//! Keeps the bytes that recovery has cut from a log, until the segment in which it cut is deleted or rewritten.
//!
//! ```text
//! <base>.cut-<position>      the bytes of the segment from that position onwards
//! <base>.cut-segment-<next>  a whole later segment
//! ```

use std::path::PathBuf;

use super::segment_removal::remove_segment_files;
use crate::error::{Error, Result};
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::segment::{Segment, SegmentFileName};
use crate::storage::DirEntry;
use crate::types::Offset;
use crate::util::trace;

/// The `.cut-` files of a partition.
#[derive(Debug, Default)]
pub(crate) struct SavedTails {
    /// The base offset of the segment that each file belongs to, and the file's name.
    files: Vec<(Offset, String)>,
}

impl SavedTails {
    pub(crate) fn from_entries(entries: &[DirEntry]) -> Self {
        let mut files = Vec::new();
        for entry in entries {
            if let Some((digits, _)) = entry.name.split_once(".cut-")
                && let Some(base) = SegmentFileName::parse_offset(digits, "")
                && !entry.is_directory
            {
                files.push((base, entry.name.clone()));
            }
        }
        Self { files }
    }

    /// Durably copies the bytes of `segment` from `position` onwards. Returns the path of the copy.
    pub(crate) fn copy_tail(&mut self, dir: &PartitionDir, segment: &Segment, position: u64) -> Result<PathBuf> {
        let path = self.add(dir, segment.base_offset(), &format!(".cut-{position}"))?;
        if let Err(error) = segment.reader().salvage_range(position..segment.size(), &path, &dir.storage) {
            // The error of the copy is the one to report, even if the partial file cannot be removed.
            let _ = dir.storage.remove(&path);
            return Err(error);
        }
        dir.sync_directory()?;
        Ok(path)
    }

    /// Moves the segment at `base` out of the log, which ends in the segment at `last_base`. Returns the new path.
    /// This needs no free space. The caller must sync the directory.
    pub(crate) fn move_segment(&mut self, dir: &PartitionDir, base: Offset, last_base: Offset) -> Result<PathBuf> {
        let from = SegmentFileName::log(base).path_in(&dir.path);
        let to = self.add(dir, last_base, &format!(".cut-segment-{base}"))?;
        // Rename through a handle, because readers may have the file open.
        let file = dir.storage.open(&from, 0).map_err(|error| Error::io("open", &from, error))?;
        file.rename(&to).map_err(|error| Error::io("rename", &from, error))?;
        remove_segment_files(dir, base)?;
        Ok(to)
    }

    /// Returns the path for a new file, after removing any older file that has its name.
    fn add(&mut self, dir: &PartitionDir, base: Offset, suffix: &str) -> Result<PathBuf> {
        let name = SegmentFileName::new(base, suffix).to_string();
        dir.remove(&name)?;
        let path = dir.join(&name);
        self.files.push((base, name));
        Ok(path)
    }

    /// Removes the files of the segments whose base offset satisfies `is_deleted`. If that fails, the next recovery
    /// finds the file again.
    pub(crate) fn expire(&mut self, dir: &PartitionDir, is_deleted: impl Fn(Offset) -> bool) {
        for (_, name) in self.files.extract_if(.., |(base, _)| is_deleted(*base)) {
            if let Err(error) = dir.remove(&name) {
                trace::warn!(dir, error = &error, "failed to delete the expired file {name}");
            }
        }
    }
}
