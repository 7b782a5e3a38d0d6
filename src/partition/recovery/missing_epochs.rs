//! Completes a leader epoch checkpoint that is older than the log, as after a write that the disk has lost.
//!
//! A batch's checksum does not cover its epoch, so the checkpoint normally overrules a batch. An outdated checkpoint
//! has a valid checksum too, however, and would make every newer batch look corrupt.

use super::merged_segments::ScannedFile;
use crate::error::Result;
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::segment::Segment;
use crate::types::LeaderEpoch;
use crate::util::trace;

/// The checkpoint counts as outdated only if the log ends in this many batches with newer epochs. A single such batch
/// may just as well be corrupt.
const MIN_NEWER_BATCHES: u64 = 2;

/// If the log ends in batches whose epochs are newer than all of `epochs`, returns `epochs` with those added.
pub(super) fn complete_epochs(
    dir: &PartitionDir,
    segments: &[Segment],
    epochs: &LeaderEpochCache,
) -> Result<Option<LeaderEpochCache>> {
    let Some(latest) = epochs.latest() else { return Ok(None) };
    let mut missing = Vec::new();
    let mut newer_batches = 0;
    for segment in &segments[last_segment_starting_by(latest, segments)?..] {
        let file = ScannedFile::open(&*dir.storage, &dir.path, segment.base_offset(), "")?;
        let mut batches = file.batches()?;
        while let Some(batch) = &batches.current {
            let epoch = batch.header.leader_epoch().unwrap_or(latest);
            // Epochs never decrease, so any higher one before this batch was corrupt.
            missing.retain(|(earlier, _)| *earlier <= epoch);
            if epoch > missing.last().map_or(latest, |(last, _)| *last) {
                missing.push((epoch, batch.header.base_offset()));
            }
            newer_batches = if epoch > latest { newer_batches + 1 } else { 0 };
            batches.advance()?;
        }
    }
    if newer_batches < MIN_NEWER_BATCHES {
        return Ok(None);
    }
    let mut completed = epochs.clone();
    for (epoch, start) in missing {
        completed.assign(epoch, start);
    }
    Ok(Some(completed))
}

pub(super) fn store_completed_epochs(dir: &PartitionDir, epochs: &LeaderEpochCache) -> Result<()> {
    trace::warn!(dir, "taking the leader epochs that their checkpoint lacks from the log");
    dir.epoch_checkpoint.write_or_defer(epochs.entries())
}

/// Returns the index of the last segment whose first batch is not newer than `epoch`, or 0 if there is none.
fn last_segment_starting_by(epoch: LeaderEpoch, segments: &[Segment]) -> Result<usize> {
    for (index, segment) in segments.iter().enumerate().rev() {
        if segment.reader().header_at(0)?.is_some_and(|header| header.leader_epoch() <= Some(epoch)) {
            return Ok(index);
        }
    }
    Ok(0)
}
