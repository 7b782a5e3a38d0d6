//! Keeps a partition's [`TierState`](super::state::TierState) consistent with its local log and its flags.
//!
//! The *tier file* stores the durable part of that state (see `file.rs`). The *tier flag* is the bit in
//! `flags.taffrail` which records that the tier file must exist (see `state.rs`).
//!
//! [`tier_progress`] only reads the state in memory. The other functions may be called only while the partition is
//! being opened, or by the holder of both the writer lock and the *removal lock*. The removal lock is the partition's
//! lock for removing, replacing or pinning records (see "Lock order" in `partition/mod.rs`).

use super::state::FileRequirement;
use crate::config::{BucketAccess, PartitionTiering};
use crate::error::{Error, Result};
use crate::partition::metadata::flags::FlagsFile;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::storage::checkpoint::skip_if_disk_full;
use crate::types::Offset;

/// Initializes the tier's state from the tier file and the tier flag. This must precede the recovery of the log, which
/// replaces missing or corrupt flags.
pub(crate) fn load_tier(dir: &PartitionDir, config: Option<PartitionTiering>) -> Result<()> {
    if config.is_none() && !dir.tier.was_tiered() {
        return Ok(());
    }
    let requirement = match FlagsFile::read(&*dir.storage, &dir.path) {
        Ok(Some(file)) if !file.requires_tier_file => FileRequirement::NotRequired,
        // The tier flag is set, or the flags are missing or corrupt and it may have been set. If there is no tier file,
        // that file then counts as lost, which keeps the leader from deleting the uploaded records.
        Ok(_) | Err(Error::CorruptFile { .. }) => FileRequirement::Required,
        Err(error) => return Err(error),
    };
    dir.tier.load(config, requirement);
    Ok(())
}

/// Returns the offset up to which the partition is uploaded and its access to the bucket, or `None` if it has no tier.
pub(crate) fn tier_progress(dir: &PartitionDir) -> Option<(Offset, BucketAccess)> {
    dir.tier.with_state(|state| (state.tiered_offset, state.config.access))
}

/// Durably adjusts the tier's state to a local log that was recovered, truncated or reconfigured. This must precede the
/// next append, whose records would otherwise count as uploaded.
pub(crate) fn fit_tier_to_log(dir: &PartitionDir, local_start: Offset, log_end: Offset) -> Result<()> {
    dir.tier.with_state(|state| {
        // The log includes the whole local log, so it cannot start above `local_start`.
        state.log_start = state.log_start.min(local_start);
        // Retained records that are not on the disk must have been uploaded.
        if state.log_start < local_start {
            state.tiered_offset = state.tiered_offset.max(local_start);
        }
        // The offsets from `log_end` onwards will belong to new records, which are not in the bucket.
        state.tiered_offset = state.tiered_offset.min(log_end);
        state.confirmed_end = state.confirmed_end.min(log_end);
        // A manifest that reaches beyond this log must not pass for the work of an earlier leader.
        state.inherited_end = log_end;
        // These requests and the comparison with the bucket refer to the segments as they were before. A request covers
        // the records below its offset, so zero withdraws it. Retention repeats the requests that still apply.
        state.requests.eviction = Offset::ZERO;
        state.requests.upload_for_space = Offset::ZERO;
        state.download.invalidate_comparison();
        // A manifest that lists records beyond the end of the log no longer matches the log.
        if state.manifest.as_ref().is_some_and(|manifest| manifest.end > log_end) {
            state.manifest = None;
        }
    });
    // The tier file also stores an offset below which the local log is synced. Lower that offset to `log_end` if it is
    // higher, because it must not cover the new records.
    dir.tier.retract_sync(log_end)?;
    // The tier flag must never be set while there is no tier file. The first call clears the flag before the file of an
    // old tier is renamed. The second sets it once the file of a new tier is durable.
    save_tier_flag(dir)?;
    dir.tier.save(dir.tier.log_start().unwrap_or(local_start))?;
    save_tier_flag(dir)
}

/// Makes the tier flag on the disk agree with `TierTracker::requires_file`, unless the disk is full.
pub(crate) fn save_tier_flag(dir: &PartitionDir) -> Result<()> {
    // "Stored" means that the disk is known to have the wanted value already, whether that is set or clear.
    if dir.tier.is_flag_stored() {
        return Ok(());
    }
    // A write that fails may still have changed the flag.
    dir.tier.mark_flag_unknown();
    // Write the other flags back unchanged. The tier flag is not among them: `write` takes it from `dir.tier`.
    let other_flags = dir.flags().read_or_unknown()?;
    let is_written = skip_if_disk_full(dir.flags().write(other_flags))?;
    if is_written {
        dir.tier.mark_flag_stored();
    }
    Ok(())
}
