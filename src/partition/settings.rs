//! The settings that are read without the writer lock, and the batch validation that depends only on them.
//!
//! The full config is guarded by the writer lock. Values that are needed without the lock are mirrored in atomics. A
//! change takes effect no later than the next append.

use std::time::Duration;

use crate::clock::Clock;
use crate::config::{Durability, HighWatermarkMode, PartitionConfig, TimestampType};
use crate::error::{Error, Result};
use crate::record::builder::BatchBuilder;
use crate::record::header::{BatchHeader, HEADER_BYTES};
use crate::types::{Compression, Offset, Timestamp};
use crate::util::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};

// The bits of `AtomicSettings::flags`.
const DURABILITY_SYNC: u32 = 1;
const COMPACTED: u32 = 2;
const LOG_APPEND_TIME: u32 = 4;
const HAS_TIMESTAMP_BOUNDS: u32 = 8;
const DURABILITY_AUTO: u32 = 16;

/// The value of a timestamp bound that is not configured.
const UNLIMITED_MS: i64 = i64::MAX;

/// The settings that can be read without the writer lock.
#[derive(Debug)]
pub(super) struct AtomicSettings {
    /// Fixed while the partition is open.
    high_watermark_mode: HighWatermarkMode,
    is_replicated: bool,
    /// Whether no other replica is in sync. Always set if the partition is not replicated.
    is_sole_replica: AtomicBool,
    /// Whether syncs are required whatever the durability setting.
    are_syncs_forced: AtomicBool,
    /// The offset below which every replica has synced the log.
    fully_replicated_offset: AtomicU64,
    /// How far compaction may raise the *tombstone horizon*, the offset below which a replica may have missed removed
    /// tombstones. It exceeds `fully_replicated_offset` if the leader stops waiting for an absent replica.
    horizon_limit: AtomicU64,
    flags: AtomicU32,
    max_batch_bytes: AtomicU64,
    max_decompressed_bytes: AtomicU64,
    flush_interval_nanos: AtomicU64,
    max_timestamp_before_ms: AtomicI64,
    max_timestamp_after_ms: AtomicI64,
    /// A recent wall-clock time, or `i64::MIN`. It lets most timestamps be checked without reading the clock.
    cached_wall_time: AtomicI64,
}

impl AtomicSettings {
    pub(super) fn new(config: &PartitionConfig, is_replicated: bool) -> Self {
        let settings = Self {
            high_watermark_mode: config.high_watermark_mode,
            is_replicated,
            is_sole_replica: AtomicBool::new(!is_replicated),
            are_syncs_forced: AtomicBool::new(false),
            fully_replicated_offset: AtomicU64::new(if is_replicated { 0 } else { Offset::MAX.0 }),
            horizon_limit: AtomicU64::new(0),
            flags: AtomicU32::new(0),
            max_batch_bytes: AtomicU64::new(0),
            max_decompressed_bytes: AtomicU64::new(0),
            flush_interval_nanos: AtomicU64::new(0),
            max_timestamp_before_ms: AtomicI64::new(0),
            max_timestamp_after_ms: AtomicI64::new(0),
            cached_wall_time: AtomicI64::new(i64::MIN),
        };
        settings.set(config);
        settings
    }

    /// Applies `config`. The caller must hold the writer lock.
    pub(super) fn set(&self, config: &PartitionConfig) {
        let has_bounds = config.max_timestamp_before.is_some() || config.max_timestamp_after.is_some();
        let mut flags = match config.durability {
            Durability::Sync => DURABILITY_SYNC,
            Durability::Auto => DURABILITY_AUTO,
            Durability::Os => 0,
        };
        if config.cleanup_policy.compacts() {
            flags |= COMPACTED;
        }
        if config.timestamp_type == TimestampType::LogAppendTime {
            flags |= LOG_APPEND_TIME;
        }
        if has_bounds {
            flags |= HAS_TIMESTAMP_BOUNDS;
        }
        let interval = u64::try_from(config.flush_interval.as_nanos()).unwrap_or(u64::MAX);
        self.max_timestamp_before_ms.store(bound_in_millis(config.max_timestamp_before), Ordering::Release);
        self.max_timestamp_after_ms.store(bound_in_millis(config.max_timestamp_after), Ordering::Release);
        self.max_batch_bytes.store(config.max_batch_bytes(), Ordering::Release);
        self.max_decompressed_bytes.store(config.max_decompressed_bytes as u64, Ordering::Release);
        self.flush_interval_nanos.store(interval, Ordering::Release);
        self.flags.store(flags, Ordering::Release);
    }

    pub(super) fn high_watermark_mode(&self) -> HighWatermarkMode {
        self.high_watermark_mode
    }

    fn has_flag(&self, flag: u32) -> bool {
        self.flags.load(Ordering::Acquire) & flag != 0
    }

    /// Returns whether records must be synced before they become visible. If this is the only in-sync replica,
    /// `Durability::Auto` behaves as `Durability::Sync`.
    #[inline]
    pub(super) fn requires_sync(&self) -> bool {
        let durability = match self.flags.load(Ordering::Acquire) & (DURABILITY_SYNC | DURABILITY_AUTO) {
            DURABILITY_SYNC => Durability::Sync,
            DURABILITY_AUTO => Durability::Auto,
            _ => Durability::Os,
        };
        self.would_require_sync(durability)
    }

    /// Returns what [`Self::requires_sync`] would return under `durability`.
    #[inline]
    pub(super) fn would_require_sync(&self, durability: Durability) -> bool {
        if self.are_syncs_forced.load(Ordering::Acquire) {
            return true;
        }
        match durability {
            Durability::Sync => true,
            Durability::Auto => self.is_sole_replica.load(Ordering::Acquire),
            Durability::Os => false,
        }
    }

    pub(super) fn is_replicated(&self) -> bool {
        self.is_replicated
    }

    /// Sets whether this is the only in-sync replica. Returns whether the value changed.
    pub(super) fn set_sole_replica(&self, is_sole: bool) -> bool {
        if !self.is_replicated {
            return false;
        }
        let was_sole = self.is_sole_replica.swap(is_sole, Ordering::AcqRel);
        was_sole != is_sole
    }

    /// Returns whether the value changed.
    pub(super) fn set_syncs_forced(&self, are_forced: bool) -> bool {
        let were_forced = self.are_syncs_forced.swap(are_forced, Ordering::AcqRel);
        were_forced != are_forced
    }

    pub(super) fn fully_replicated_offset(&self) -> Offset {
        Offset(self.fully_replicated_offset.load(Ordering::Acquire))
    }

    pub(super) fn set_fully_replicated_offset(&self, offset: Offset) {
        self.fully_replicated_offset.store(offset.0, Ordering::Release);
    }

    pub(super) fn horizon_limit(&self) -> Offset {
        Offset(self.horizon_limit.load(Ordering::Acquire))
    }

    pub(super) fn set_horizon_limit(&self, offset: Offset) {
        self.horizon_limit.store(offset.0, Ordering::Release);
    }

    /// Returns whether the cleanup policy includes compaction.
    pub(super) fn is_compacted(&self) -> bool {
        self.has_flag(COMPACTED)
    }

    pub(super) fn uses_log_append_time(&self) -> bool {
        self.has_flag(LOG_APPEND_TIME)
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

    /// Rejects a batch that is too large for a leader append.
    pub(super) fn check_batch_size(&self, header: &BatchHeader) -> Result<()> {
        let size = header.size();
        let limit = self.max_batch_bytes();
        if size > limit {
            return Err(Error::BatchTooLarge { size, limit });
        }
        Ok(())
    }

    /// Rejects a compressed batch that would exceed the decompression limit when read. `size` is the uncompressed size
    /// of the batch in bytes, including its header.
    pub(super) fn check_decompressed_size(&self, header: &BatchHeader, size: usize) -> Result<()> {
        let records_size = size - HEADER_BYTES;
        let limit = self.max_decompressed_bytes();
        if header.compression() != Compression::None && records_size > limit {
            return Err(Error::DecompressedSizeExceeded { codec: header.compression().name(), limit });
        }
        Ok(())
    }

    /// Checks a batch's keys and timestamps. Returns the append time if the partition uses `LogAppendTime`.
    pub(super) fn validate_client_batch(&self, batch: &BatchBuilder, clock: &dyn Clock) -> Result<Option<Timestamp>> {
        if let Some(index) = batch.first_null_key()
            && self.is_compacted()
        {
            return Err(Error::NullKey { index });
        }
        if self.uses_log_append_time() {
            return Ok(Some(clock.wall()));
        }
        if let Some((min, max)) = batch.given_timestamps() {
            self.check_timestamps(min, max, clock)?;
        }
        Ok(None)
    }

    /// Checks that `min..=max` is within the configured timestamp bounds.
    pub(super) fn check_timestamps(&self, min: Timestamp, max: Timestamp, clock: &dyn Clock) -> Result<()> {
        if !self.has_flag(HAS_TIMESTAMP_BOUNDS) {
            return Ok(());
        }
        let max_before_ms = self.max_timestamp_before_ms.load(Ordering::Acquire);
        let max_after_ms = self.max_timestamp_after_ms.load(Ordering::Acquire);
        let cached_limit = self.cached_wall_time.load(Ordering::Relaxed).saturating_add(max_after_ms);
        // Skip reading the clock if there is no lower bound, and `max` was already acceptable at the cached time. The
        // upper bound only rises as time passes, so `max` is acceptable now too.
        if max_before_ms == UNLIMITED_MS && max.0 <= cached_limit {
            return Ok(());
        }
        let now = clock.wall().0;
        self.cached_wall_time.store(now, Ordering::Relaxed);
        if min.0 < now.saturating_sub(max_before_ms) {
            let reason = "further in the past than message.timestamp.before.max.ms allows";
            return Err(Error::InvalidTimestamp { timestamp: min, reason });
        }
        if max.0 > now.saturating_add(max_after_ms) {
            let reason =
                "further in the future than message.timestamp.after.max.ms allows; timestamps are in milliseconds";
            return Err(Error::InvalidTimestamp { timestamp: max, reason });
        }
        Ok(())
    }

    /// Makes the next timestamp check read the clock, which may have moved backwards.
    pub(super) fn clear_cached_wall_time(&self) {
        self.cached_wall_time.store(i64::MIN, Ordering::Relaxed);
    }
}

/// Converts a timestamp bound to milliseconds.
fn bound_in_millis(bound: Option<Duration>) -> i64 {
    match bound {
        Some(bound) => i64::try_from(bound.as_millis()).unwrap_or(UNLIMITED_MS),
        None => UNLIMITED_MS,
    }
}
