//! Removes the files of a segment that is not part of the open log, or sets them aside.

use std::path::PathBuf;

use crate::error::Result;
use crate::partition::metadata::dir_files::DirFiles;
use crate::segment::SegmentFileName;
use crate::types::Offset;

/// Removes the `.log` file and the indexes of a segment.
pub(super) fn remove_segment_files(dir: &DirFiles, base: Offset) -> Result<()> {
    for suffix in [".log", ".index", ".timeindex", ".txnindex"] {
        dir.remove(&SegmentFileName::new(base, suffix).to_string())?;
    }
    Ok(())
}

/// Sets a segment aside by renaming it to `.kept`, and removes the indexes that can be rebuilt.
pub(super) fn quarantine(dir: &DirFiles, base: Offset, quarantined: &mut Vec<PathBuf>) -> Result<()> {
    let entries = dir.list()?;
    let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
    for suffix in [".log", ".txnindex"] {
        let name = SegmentFileName::new(base, suffix).to_string();
        if !exists(&name) {
            continue;
        }
        let mut kept_name = format!("{name}.kept");
        let mut attempt = 1;
        while exists(&kept_name) {
            attempt += 1;
            kept_name = format!("{name}.{attempt}.kept");
        }
        let from = dir.join(&name);
        let to = dir.join(&kept_name);
        dir.rename(&from, &to)?;
        quarantined.push(to);
    }
    remove_segment_files(dir, base)
}
