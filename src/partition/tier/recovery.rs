//! Keeps the state of a partition's tier consistent with its local log and its flags.
//!
//! Only recovery and the holder of both the removal lock and the writer lock may call these functions.

use super::state::FileRequirement;
use crate::config::{BucketAccess, PartitionTiering};
use crate::error::{Error, Result};
use crate::partition::metadata::flags::FlagsFile;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::storage::checkpoint::skip_if_disk_full;
use crate::types::Offset;

/// Loads the state. This must precede the recovery of the log, which replaces missing or corrupt flags.
pub(crate) fn load_tier(dir: &PartitionDir, config: Option<PartitionTiering>) -> Result<()> {
    if config.is_none() && !dir.tier.was_tiered() {
        return Ok(());
    }
    let requirement = match FlagsFile::read(&*dir.storage, &dir.path) {
        Ok(Some(file)) if !file.requires_tier_file => FileRequirement::NotRequired,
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

/// Durably adjusts the state to a local log that was recovered, truncated or reconfigured. This must precede the next
/// append, whose records would otherwise count as uploaded.
pub(crate) fn fit_tier_to_log(dir: &PartitionDir, local_start: Offset, log_end: Offset) -> Result<()> {
    dir.tier.with_state(|state| {
        state.log_start = state.log_start.min(local_start);
        // Retained records that are not on the disk must have been uploaded.
        if state.log_start < local_start {
            state.tiered_offset = state.tiered_offset.max(local_start);
        }
        state.tiered_offset = state.tiered_offset.min(log_end);
        state.confirmed_end = state.confirmed_end.min(log_end);
        state.inherited_end = log_end;
        state.requests.eviction = Offset::ZERO;
        state.requests.upload_for_space = Offset::ZERO;
        state.download.invalidate_comparison();
        if state.manifest.as_ref().is_some_and(|manifest| manifest.end > log_end) {
            state.manifest = None;
        }
    });
    dir.tier.retract_sync(log_end)?;
    // The flag says that the tier file must exist, so it must never be set while there is no such file. The first call
    // clears it before the file of an old tier is renamed. The second sets it once the file of a new tier is durable.
    save_tier_flag(dir)?;
    dir.tier.save(dir.tier.log_start().unwrap_or(local_start))?;
    save_tier_flag(dir)
}

/// Updates the bit in the partition's flags that requires the tier file, unless the disk is full.
pub(crate) fn save_tier_flag(dir: &PartitionDir) -> Result<()> {
    if dir.tier.is_flag_stored() {
        return Ok(());
    }
    dir.tier.mark_flag_unknown();
    let is_written = skip_if_disk_full(dir.flags().write(dir.flags().read_or_unknown()?))?;
    if is_written {
        dir.tier.mark_flag_stored();
    }
    Ok(())
}
