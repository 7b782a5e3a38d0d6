//! Reads and changes the configuration of an open partition.

use super::write::writer::ConfigOutcome;
use super::{Partition, PartitionHandle};
#[cfg(doc)]
use crate::config::Durability;
use crate::config::{PartitionConfig, Retention, invalid_setting};
use crate::error::Result;

impl PartitionHandle {
    /// Returns the current configuration.
    pub fn config(&self) -> PartitionConfig {
        self.inner.writer.lock().config().clone()
    }
}

impl Partition {
    /// Replaces the configuration of an unmanaged partition.
    ///
    /// Segment and index settings apply from the next segment, but a lower `segment_bytes` also limits the active one.
    /// Switching from [`Durability::Os`] to a stronger level syncs the log before returning.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidConfig`](crate::Error::InvalidConfig) if the config is invalid, changes the high watermark
    ///   mode, or uses [`Retention::hold_for_groups`](crate::config::Retention::hold_for_groups).
    /// - [`Error::ManagedPartition`](crate::Error::ManagedPartition) if the partition belongs to a `Log`. Set the topic
    ///   config instead.
    /// - Any error from [`PartitionHandle::sync`]. On a poisoned partition, the call fails only if the change needs a
    ///   sync. In that case, the durability is unchanged, but all other settings are applied.
    pub fn set_config(&self, config: PartitionConfig) -> Result<()> {
        self.inner
            .dir
            .check_unmanaged("cannot configure a partition that belongs to a log; use `Log::set_topic_config`")?;
        check_unmanaged_retention(&config)?;
        self.apply_config(config)
    }

    /// Replaces the configuration without the checks for unmanaged partitions.
    pub(crate) fn apply_config(&self, mut config: PartitionConfig) -> Result<()> {
        let inner = &*self.inner;
        config.validate()?;
        if self.is_replicated() {
            config.high_watermark_mode = inner.settings.high_watermark_mode();
        }
        if config.high_watermark_mode != inner.settings.high_watermark_mode() {
            return Err(invalid_setting("high_watermark_mode", "cannot be changed while the partition is open"));
        }
        inner.health.check_readable()?;
        // The tier (where the partition uploads to) must not change while uploaded segments are removed from the disk.
        let changes_tier = config.tier.map(|tier| tier.id) != inner.dir.tier.id();
        let _removal = if changes_tier { Some(inner.removal_lock.lock()) } else { None };
        let mut writer = inner.writer.lock();
        inner.health.check_readable()?;
        // The other settings apply even if the tier cannot be changed, so that error is returned last.
        let tier_result = writer.set_tier(config.tier.take());
        let outcome = writer.set_config(config);
        drop(writer);
        inner.published.notify();
        if outcome? == ConfigOutcome::NeedsFlush {
            inner.flusher.flush()?;
            // Until the next roll, the flags still say that the sealed segments may be unsynced. Recovery then needs
            // the synced offset in the inventory (the stored list of segments) to tell damage from a lost write.
            inner.dir.sync_inventory();
        }
        tier_result?;
        Ok(())
    }
}

/// Rejects limits of zero, and `hold_for_groups`, because an unmanaged partition has no consumer groups.
pub(super) fn check_unmanaged_retention(config: &PartitionConfig) -> Result<()> {
    if !config.retention.zero_limits().is_empty() {
        return Err(Retention::zero_limit_error());
    }
    if config.retention.held_groups.is_empty() {
        return Ok(());
    }
    Err(invalid_setting("retention", "an unmanaged partition has no consumer groups; use hold_for_groups on a topic"))
}
