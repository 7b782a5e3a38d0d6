//! Dynamic reconfiguration of an open partition.
//!
//! The full config is guarded by the writer lock. Values that are needed without the lock are mirrored in atomics. A
//! change takes effect no later than the next append.

use std::time::Duration;

use super::{Inner, Partition};
use crate::config::{Durability, PartitionConfig, TimestampType};
use crate::error::{Error, Result};
use crate::segment::SegmentConfig;
use crate::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};

const REQUIRES_SYNC: u32 = 1;
const COMPACTED: u32 = 2;
const LOG_APPEND_TIME: u32 = 4;
const HAS_TIMESTAMP_BOUNDS: u32 = 8;

/// The settings that can be read without the writer lock.
#[derive(Debug)]
pub(super) struct AtomicSettings {
    flags: AtomicU32,
    max_batch_bytes: AtomicU64,
    max_decompressed_bytes: AtomicU64,
    flush_interval_nanos: AtomicU64,
    max_timestamp_before_ms: AtomicI64,
    max_timestamp_after_ms: AtomicI64,
}

impl AtomicSettings {
    pub(super) fn new(config: &PartitionConfig) -> Self {
        let settings = Self {
            flags: AtomicU32::new(0),
            max_batch_bytes: AtomicU64::new(0),
            max_decompressed_bytes: AtomicU64::new(0),
            flush_interval_nanos: AtomicU64::new(0),
            max_timestamp_before_ms: AtomicI64::new(0),
            max_timestamp_after_ms: AtomicI64::new(0),
        };
        settings.set(config);
        settings
    }

    fn set(&self, config: &PartitionConfig) {
        let has_bounds = config.max_timestamp_before.is_some() || config.max_timestamp_after.is_some();
        let flag = |enabled: bool, flag: u32| if enabled { flag } else { 0 };
        let flags = flag(config.durability != Durability::Os, REQUIRES_SYNC)
            | flag(config.cleanup_policy.compacts(), COMPACTED)
            | flag(config.timestamp_type == TimestampType::LogAppendTime, LOG_APPEND_TIME)
            | flag(has_bounds, HAS_TIMESTAMP_BOUNDS);
        let interval = u64::try_from(config.flush_interval.as_nanos()).unwrap_or(u64::MAX);
        let millis =
            |bound: Option<Duration>| bound.and_then(|bound| i64::try_from(bound.as_millis()).ok()).unwrap_or(i64::MAX);
        self.max_timestamp_before_ms.store(millis(config.max_timestamp_before), Ordering::Release);
        self.max_timestamp_after_ms.store(millis(config.max_timestamp_after), Ordering::Release);
        self.max_batch_bytes.store(config.max_batch_bytes(), Ordering::Release);
        self.max_decompressed_bytes.store(config.max_decompressed_bytes as u64, Ordering::Release);
        self.flush_interval_nanos.store(interval, Ordering::Release);
        self.flags.store(flags, Ordering::Release);
    }

    fn has_flag(&self, flag: u32) -> bool {
        self.flags.load(Ordering::Acquire) & flag != 0
    }

    /// Returns whether records must be synced before they become visible. With a single replica, `Auto` behaves as
    /// `Sync`.
    pub(super) fn requires_sync(&self) -> bool {
        self.has_flag(REQUIRES_SYNC)
    }

    /// Returns whether the cleanup policy includes compaction.
    pub(super) fn is_compacted(&self) -> bool {
        self.has_flag(COMPACTED)
    }

    pub(super) fn uses_log_append_time(&self) -> bool {
        self.has_flag(LOG_APPEND_TIME)
    }

    /// Returns how many milliseconds a timestamp may be before and after the current time, or `None` if both are
    /// unlimited.
    pub(super) fn timestamp_bounds(&self) -> Option<(i64, i64)> {
        let bounds = || {
            (self.max_timestamp_before_ms.load(Ordering::Acquire), self.max_timestamp_after_ms.load(Ordering::Acquire))
        };
        self.has_flag(HAS_TIMESTAMP_BOUNDS).then(bounds)
    }

    pub(super) fn max_batch_bytes(&self) -> u64 {
        self.max_batch_bytes.load(Ordering::Acquire)
    }

    pub(super) fn max_decompressed_bytes(&self) -> usize {
        usize::try_from(self.max_decompressed_bytes.load(Ordering::Acquire)).unwrap_or(usize::MAX)
    }

    pub(super) fn flush_interval(&self) -> Duration {
        Duration::from_nanos(self.flush_interval_nanos.load(Ordering::Acquire))
    }
}

impl Partition {
    /// Returns the current configuration.
    pub fn config(&self) -> PartitionConfig {
        self.inner.writer.lock().config.clone()
    }

    /// Replaces the configuration of a standalone partition.
    ///
    /// Segment and index settings apply from the next segment. Switching from [`Durability::Os`] to a stronger level
    /// syncs the log before returning.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidConfig`] if the config is invalid, changes the high watermark mode, or holds records for
    ///   groups.
    /// - [`Error::PolicyViolation`] if the partition belongs to a [`Log`](crate::Log). Set the topic config instead.
    /// - Any error from [`Partition::sync`]. A poisoned partition only fails if the change needs a sync, and still
    ///   applies all settings except the durability.
    pub fn set_config(&self, config: PartitionConfig) -> Result<()> {
        if !self.inner.dir.is_standalone() {
            return Err(Error::PolicyViolation(
                "cannot configure a partition that belongs to a log; use `Log::set_topic_config`",
            ));
        }
        check_no_group_hold(&config)?;
        self.set_config_in_log(config)
    }

    /// Replaces the configuration without the checks for standalone partitions.
    pub(crate) fn set_config_in_log(&self, config: PartitionConfig) -> Result<()> {
        let inner = &*self.inner;
        config.validate()?;
        if config.high_watermark_mode != inner.high_watermark_mode {
            let reason = "cannot be changed while the partition is open".to_owned();
            return Err(Error::InvalidConfig { setting: "high_watermark_mode", reason });
        }
        inner.check_readable()?;
        let mut writer = inner.writer.lock();
        inner.check_readable()?;
        let (required_sync, compacts) = (inner.requires_sync(), config.cleanup_policy.compacts());
        let mut config = config;
        let enables_sync = !required_sync && config.durability != Durability::Os;
        // A poisoned partition cannot sync records that are already visible, so it keeps its old durability.
        let has_visible_unsynced = inner.published.high_watermark().0 > inner.group_commit.synced_offset();
        let needs_flush = config.durability != Durability::Os && (enables_sync || has_visible_unsynced);
        let health_error = inner.check_health().err().filter(|_| needs_flush);
        if health_error.is_some() {
            config.durability = writer.config.durability;
        }
        writer.segment_config = SegmentConfig::from(&config);
        for segment in &inner.published.view().segments {
            segment.set_max_decompressed_bytes(config.max_decompressed_bytes);
        }
        inner.settings.set(&config);
        writer.config = config;
        if compacts && inner.published.view().contiguous {
            inner.published.publish(inner.next_view(|view| view.contiguous = false));
        }
        if required_sync && !inner.requires_sync() {
            inner.unsynced_since.store(0, Ordering::Release);
            inner.mark_durable(inner.published.log_end());
        }
        drop(writer);
        inner.changed.notify();
        if let Some(error) = health_error {
            return Err(error);
        }
        // This also retries a flush that failed in an earlier call.
        if needs_flush { inner.flush() } else { Ok(()) }
    }
}

/// Rejects `hold_for_groups`, because a standalone partition has no consumer groups.
pub(super) fn check_no_group_hold(config: &PartitionConfig) -> Result<()> {
    if config.retention.held_groups.is_empty() {
        return Ok(());
    }
    let reason = "a standalone partition has no consumer groups; use hold_for_groups on a topic".to_owned();
    Err(Error::InvalidConfig { setting: "retention", reason })
}

impl Inner {
    /// Returns whether records must be synced before they become visible.
    pub(super) fn requires_sync(&self) -> bool {
        self.settings.requires_sync()
    }
}
