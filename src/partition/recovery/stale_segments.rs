//! Finds the segments that remain when a directory is copied over an older copy of itself.
//!
//! Compaction or a truncation has removed such a *stale* segment from the log. If it counted, its records would return,
//! and would hide those that the previous segment has at the same offsets.
//!
//! The evidence is the *inventory*, the file that lists the segments and their sizes. Suppose that it lists the
//! segments 0 and 100, and that the directory also has a file 50. That file is stale if segment 0 has a batch at or
//! after offset 50, or if the offsets from 50 on are a gap that was made on purpose.

use std::path::Path;

use super::leftover_files::files_with_suffix;
use super::merged_segments::has_batch_from;
use super::report::CorruptRange;
use crate::error::{Error, Result};
use crate::partition::corruption::findings_store::read_findings;
use crate::partition::metadata::file_names::file_base_offset;
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::inventory::Inventory;
use crate::storage::{DirEntry, Storage};
use crate::types::Offset;

/// Returns the base offsets of the stale segments among `files`, which holds the base offset and size of each segment
/// in ascending order. Reads nothing unless a file starts inside a segment of the inventory.
pub(crate) fn find_stale_segments(
    storage: &dyn Storage,
    directory: &Path,
    files: &[(Offset, u64)],
    inventory: &Inventory,
) -> Result<Vec<Offset>> {
    let mut stale = Vec::new();
    for (index, &(base, len)) in files.iter().enumerate() {
        if let Some(active) = inventory.active_segment_around(base)
            && files.iter().any(|(other, _)| *other == active)
            && has_batch_from(storage, directory, active, base)?
        {
            // The later files continue this one, and not the active segment.
            stale.extend(files[index..].iter().map(|(later, _)| *later));
            break;
        }
        let Some(listed) = inventory.sealed_segment_around(base) else { continue };
        // Unless the listed segment exists with its listed size, it may be the inventory that is outdated.
        if files.binary_search(&listed).is_err() {
            continue;
        }
        let hides_records = has_batch_from(storage, directory, listed.0, base)?;
        if hides_records || (len > 0 && is_deliberate_gap(storage, directory, base)?) {
            stale.push(base);
        }
    }
    Ok(stale)
}

/// Removes the files of the stale segments from a listing, and returns their base offsets.
pub(crate) fn hide_stale_segments(
    storage: &dyn Storage,
    directory: &Path,
    entries: &mut Vec<DirEntry>,
    inventory: &Inventory,
) -> Result<Vec<Offset>> {
    let stale = find_stale_segments(storage, directory, &files_with_suffix(entries, ".log"), inventory)?;
    for base in &stale {
        entries.retain(|entry| file_base_offset(&entry.name) != Some(*base));
    }
    Ok(stale)
}

/// Returns the unlisted segment with data that starts just where a cleanly closed log ended. Either that segment or
/// the record of the shutdown is from another copy. Nothing shows which, so the segment stays in the log.
///
/// The recovery point must be at that end too. This excludes a segment that a Kafka broker has added: a broker leaves
/// the inventory outdated, but moves the recovery point when it shuts down.
pub(crate) fn segment_after_clean_end(
    files: &[(Offset, u64)],
    inventory: &Inventory,
    recovery_point: Option<Offset>,
) -> Option<Offset> {
    let active = inventory.active_base_offset()?;
    let end = inventory.synced_offset();
    let &(base, len) = files.iter().find(|(base, _)| *base > active)?;
    (len > 0 && base == end && recovery_point == Some(end)).then_some(base)
}

/// Returns whether the log may lack the records from `offset` on by design, as after compaction. Returns `false` if
/// they may have been lost, because a file that has them is then a restored one.
fn is_deliberate_gap(storage: &dyn Storage, directory: &Path, offset: Offset) -> Result<bool> {
    let covers_offset =
        |range: &CorruptRange| range.is_stand_in() || range.offsets.contains(&offset) || range.may_lack_segment(offset);
    let is_lost = match read_findings(storage, directory) {
        Ok(findings) => findings.ranges.iter().any(covers_offset),
        Err(Error::CorruptFile { .. }) => true,
        Err(error) => return Err(error),
    };
    let flags = PartitionFlags::read_or_unknown(storage, directory)?;
    Ok(!is_lost && flags.is_some_and(|flags| flags.has_gaps))
}
