//! Detects that a log and a manifest describe different histories, for example after a directory was copied.
//!
//! The *manifest* is the object in the bucket that lists a partition's uploaded records. It also has their leader
//! epochs, and the checksum of their last batch.

use super::upload::{original_checksum, read_batches};
use crate::error::Result;
use crate::partition::published::LogSegments;
use crate::partition::replica::api::LogState;
use crate::record::header::BatchHeader;
use crate::tiering::format::Manifest;
use crate::types::{LeaderEpoch, Offset};

/// Describes how the log contradicts `manifest`, or returns `None` if uploads can continue at the manifest's end.
pub(super) fn find(view: &LogSegments, log_end: Offset, manifest: &Manifest) -> Result<Option<String>> {
    let end = manifest.end;
    if log_end < end {
        return Ok(Some(format!("the manifest ends at offset {end}, but the local log ends earlier")));
    }
    let next = end.max(view.log_start());
    let local_start = view.local_log_start;
    if next < local_start {
        return Ok(Some(format!("the offsets {next}..{local_start} are neither on the disk nor in the manifest")));
    }
    for (_, start) in view.epochs.iter().chain(&manifest.epochs) {
        let offset = manifest.log_start.max(*start);
        if has_different_epoch(view, log_end, manifest, offset)? {
            return Ok(Some(format!("the manifest and the local log have different leader epochs at offset {offset}")));
        }
    }
    // What remains is to compare the last uploaded batch, which needs both sides to still have it.
    if manifest.objects.is_empty() || end <= view.local_log_start {
        return Ok(None);
    }
    let Some(last) = first_header_from(view, log_end, Offset(end.0 - 1))? else { return Ok(None) };
    if last.base_offset() >= end {
        // Compaction has removed the last uploaded batch.
        return Ok(None);
    }
    if last.next_offset() != end {
        return Ok(Some(format!("the manifest ends at offset {end}, which is inside a local batch")));
    }
    if are_different(original_checksum(&last), manifest.last_batch_checksum) {
        return Ok(Some(format!("the manifest and the local log have different records before offset {end}")));
    }
    Ok(None)
}

fn has_different_epoch(view: &LogSegments, log_end: Offset, manifest: &Manifest, offset: Offset) -> Result<bool> {
    if !are_different(view.epoch_before(offset.plus(1)), uploaded_epoch(manifest, offset)) {
        return Ok(false);
    }
    if view.contiguous {
        return Ok(true);
    }
    // A replica that has fetched a compacted log learns the start of an epoch from the first batch that compaction has
    // kept, which can be later than the true start. Only the epoch of an actual batch proves a difference.
    let Some(header) = first_header_from(view, log_end, offset.max(view.local_log_start))? else { return Ok(false) };
    Ok(are_different(header.leader_epoch(), uploaded_epoch(manifest, header.last_offset())))
}

fn uploaded_epoch(manifest: &Manifest, offset: Offset) -> Option<LeaderEpoch> {
    if offset < manifest.end { epoch_at(&manifest.epochs, offset) } else { None }
}

/// Returns `true` if both values are known, and differ.
fn are_different<T: Copy + PartialEq>(local: Option<T>, uploaded: Option<T>) -> bool {
    local.is_some() && uploaded.is_some() && local != uploaded
}

/// Returns the header of the first batch that ends after `offset`, unless it is a *gap filler*: an empty batch in place
/// of those that compaction has removed. A filler's offsets and epoch say nothing about the removed batches.
fn first_header_from(view: &LogSegments, log_end: Offset, offset: Offset) -> Result<Option<BatchHeader>> {
    let read = read_batches(view, log_end, offset..log_end, 1)?;
    Ok(read.batches.get(0).map(|batch| *batch.header()).filter(|header| !header.is_gap_filler()))
}

impl LogState {
    /// Returns the first offset whose leader epoch differs between the log and the manifest, or else the end of the
    /// shorter of the two.
    pub(crate) fn matching_end(&self, manifest: &Manifest) -> Offset {
        let mut end = self.log_end.min(manifest.end);
        // Equal epochs at the last offset prove that all earlier records match (KIP-101), even if compaction has made
        // the start of an epoch imprecise.
        let last = Offset(end.0.saturating_sub(1));
        if epoch_at(self.epochs(), last) == epoch_at(&manifest.epochs, last) {
            return end;
        }
        for &(_, start) in self.epochs().iter().chain(&manifest.epochs) {
            if are_different(epoch_at(self.epochs(), start), epoch_at(&manifest.epochs, start)) {
                end = end.min(start);
            }
        }
        end
    }
}

fn epoch_at(epochs: &[(LeaderEpoch, Offset)], offset: Offset) -> Option<LeaderEpoch> {
    let (epoch, _) = epochs.iter().rfind(|(_, start)| *start <= offset)?;
    Some(*epoch)
}
