//! Settings for topics, partitions, compaction, consumer groups and clusters.
//!
//! | Type | Configures |
//! |---|---|
//! | [`TopicConfig`] | a topic in a [`Log`][crate::Log] |
//! | [`PartitionConfig`] | an unmanaged [`Partition`](crate::Partition) |
//! | [`Retention`] | the age and size limits of either |
//! | [`DiskQuota`] | the total size of a log |
//! | [`JournalConfig`] | the journal that lets many partitions share one fsync |
//! | [`CleanerConfig`] | the memory and I/O that compaction may use |
//! | [`GroupConfig`] | the timeouts and limits of consumer groups |
//! | [`ClusterConfig`] | the id, voters and timeouts of a cluster |
//!
//! Start from the defaults and chain setters. Each setter documents its default and the equivalent Kafka property.
//! The settings that a log returns have getters, such as [`PartitionConfig::get_retention`].
//! [`TopicConfig::set`] accepts Kafka's property names and values as text, and so do the builders of producers,
//! consumers and readers. With the `serde` feature, the properties can come from a file; see `Settings`.
//!
//! A configuration is validated as a whole by the call that uses it, such as
//! [`Log::create_topic`][crate::Log::create_topic]. That call returns [`Error::InvalidConfig`] if a value is out of
//! range or conflicts with another.
#![cfg_attr(
    not(feature = "log"),
    doc = "",
    doc = "[`TopicConfig`]: crate#cargo-features",
    doc = "[crate::Log]: crate#cargo-features",
    doc = "[`GroupConfig`]: crate#cargo-features",
    doc = "[`ClusterConfig`]: crate#cargo-features",
    doc = "[`TopicConfig::set`]: crate#cargo-features",
    doc = "[crate::Log::create_topic]: crate#cargo-features"
)]

mod cleaner;
#[cfg(feature = "log")]
mod cluster;
mod disk_quota;
#[cfg(feature = "log")]
mod groups;
mod journal;
mod retention;
#[cfg(feature = "log")]
pub(crate) mod settings;
#[cfg(feature = "tiering")]
mod tiering;
#[cfg(feature = "log")]
mod topic;
mod topic_tiering;

use std::time::Duration;

use crate::error::{Error, Result};
use crate::types::named_variants;

#[cfg(feature = "log")]
pub(crate) use self::{
    settings::Protection, settings::StoredTopicConfig, topic::MAX_PARTITIONS, topic::SettingValues,
    topic::default_min_isr,
};
pub(crate) use cleaner::SLOT_BYTES;
pub use cleaner::{CleanerConfig, Ratio};
#[cfg(feature = "log")]
pub use cluster::ClusterConfig;
pub use disk_quota::{DiskQuota, QuotaPolicy};
#[cfg(feature = "log")]
pub use groups::GroupConfig;
pub use journal::JournalConfig;
pub use retention::Retention;
#[cfg(feature = "log")]
pub use settings::ConfigDifference;
#[cfg(all(feature = "log", feature = "serde"))]
pub use settings::Settings;
#[cfg(feature = "tiering")]
pub use tiering::TieringConfig;
#[cfg(feature = "log")]
pub use topic::TopicConfig;
pub(crate) use topic_tiering::{BucketAccess, PartitionTiering, TopicTiering};

/// Defines when an append is durable on a replica and can be acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Durability {
    /// Behaves as [`Durability::Os`] while the ISR has two or more replicas, and as [`Durability::Sync`] otherwise. The
    /// ISR size is checked for each acknowledgement. A partition that is opened on its own, outside a `Log`, always
    /// syncs.
    ///
    /// A power loss on several nodes at once can then lose acknowledged records, and tear transactions.
    Auto,
    /// Records are synced to disk before they are acknowledged, so they survive power loss. This is the default.
    #[default]
    Sync,
    /// Records are written to the operating system before they are acknowledged, so they survive a process crash.
    Os,
}

named_variants!(Durability { Auto = "auto", Sync = "sync", Os = "os" });

/// The policy for removing old records (Kafka: `cleanup.policy`).
#[doc(alias = "cleanup.policy")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CleanupPolicy {
    /// Deletes the oldest segments according to [`Retention`].
    #[default]
    Delete,
    /// Keeps the latest record for each key, and offsets never change. Every new record must have a key. Records
    /// without a key that were appended under another policy stay.
    ///
    /// A tombstone (a record without a value) stays, so that consumers observe the deletion, unless
    /// [`PartitionConfig::delete_retention`] limits its life.
    Compact,
    /// Applies both compaction and retention.
    CompactAndDelete,
}

named_variants!(CleanupPolicy {
    Delete = "delete",
    Compact = "compact",
    CompactAndDelete = "compact,delete" | "delete,compact"
});

impl CleanupPolicy {
    /// Returns `true` if old segments are deleted by age and size.
    #[must_use]
    pub const fn deletes(self) -> bool {
        matches!(self, Self::Delete | Self::CompactAndDelete)
    }

    /// Returns `true` if the log is compacted by key.
    #[must_use]
    pub const fn compacts(self) -> bool {
        matches!(self, Self::Compact | Self::CompactAndDelete)
    }
}

/// The policy that applies if recovery or [`PartitionHandle::verify`](crate::partition::PartitionHandle::verify) finds
/// that durable data is corrupt or missing. Kafka has no such setting: it truncates the log.
///
/// Under either policy, valid batches are kept, and the problem is reported until the files are restored or
/// [`PartitionHandle::acknowledge_corruption`](crate::partition::PartitionHandle::acknowledge_corruption) is called.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CorruptionPolicy {
    /// Reads and appends fail with [`Error::PartitionOffline`], and retention stops. Other partitions are unaffected.
    #[default]
    Offline,
    /// The partition stays available, and only reads of the affected offsets fail. If the end of the log was lost, new
    /// records follow the lost offsets.
    Tolerate,
}

named_variants!(CorruptionPolicy { Offline = "offline", Tolerate = "tolerate" });

/// Controls how the high watermark advances, and so when records become visible to readers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum HighWatermarkMode {
    /// The partition commits records as soon as they are durable.
    #[default]
    Automatic,
    /// The application runs its own replication and calls `advance_high_watermark`. Even so, records become visible
    /// only once they are durable. Only a partition outside a `Log` can use this mode.
    ///
    /// The application also manages leader epochs: recovery after an unclean shutdown does not begin a new epoch.
    Manual,
}

named_variants!(HighWatermarkMode { Automatic = "automatic", Manual = "manual" });

/// The source of record timestamps (Kafka: `message.timestamp.type`).
#[doc(alias = "message.timestamp.type")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TimestampType {
    /// The producer sets the timestamp.
    #[default]
    CreateTime,
    /// The log sets the timestamp when it appends the batch.
    LogAppendTime,
}

named_variants!(TimestampType { CreateTime = "CreateTime", LogAppendTime = "LogAppendTime" });

/// Configuration for a partition. By default, all records are kept and segments are not rolled by age.
///
/// ```
/// use std::time::Duration;
/// use taffrail::{PartitionConfig, Retention};
/// let config = PartitionConfig::new()
///     .segment_bytes(64 << 20)
///     .retention(Retention::forever().age(Duration::from_secs(3600)).bytes(1 << 30));
/// # let _ = config;
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub struct PartitionConfig {
    pub(crate) durability: Durability,
    pub(crate) high_watermark_mode: HighWatermarkMode,
    pub(crate) cleanup_policy: CleanupPolicy,
    pub(crate) retention: Retention,
    pub(crate) segment_bytes: u32,
    pub(crate) max_segment_age: Option<Duration>,
    /// Kafka's `segment.jitter.ms`. Only a Kafka client can set it, on a topic.
    pub(crate) segment_jitter_ms: u64,
    pub(crate) index_interval_bytes: u32,
    pub(crate) segment_index_bytes: u32,
    pub(crate) max_message_bytes: u32,
    pub(crate) max_decompressed_bytes: usize,
    pub(crate) timestamp_type: TimestampType,
    pub(crate) max_timestamp_before: Option<Duration>,
    pub(crate) max_timestamp_after: Option<Duration>,
    pub(crate) flush_interval: Duration,
    pub(crate) checkpoint_interval: Duration,
    pub(crate) index_idle_timeout: Duration,
    pub(crate) producer_id_expiration: Duration,
    pub(crate) min_cleanable_dirty_ratio: Ratio,
    pub(crate) min_compaction_lag: Duration,
    pub(crate) max_compaction_lag: Option<Duration>,
    pub(crate) delete_retention: Duration,
    /// Where and how the partition uploads its records. The log sets this for a topic with remote storage. The
    /// partition removes the value when it receives the configuration, so the configuration that it keeps has `None`
    /// here.
    pub(crate) tier: Option<PartitionTiering>,
}

impl Default for PartitionConfig {
    fn default() -> Self {
        Self::new()
    }
}

impl PartitionConfig {
    pub(crate) const DEFAULT_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

    /// Creates the default configuration.
    pub const fn new() -> Self {
        Self {
            durability: Durability::Sync,
            high_watermark_mode: HighWatermarkMode::Automatic,
            cleanup_policy: CleanupPolicy::Delete,
            retention: Retention::forever(),
            segment_bytes: DEFAULT_SEGMENT_BYTES,
            max_segment_age: None,
            segment_jitter_ms: 0,
            index_interval_bytes: 4096,
            segment_index_bytes: 10 << 20,
            max_message_bytes: 1_048_588,
            max_decompressed_bytes: 64 << 20,
            timestamp_type: TimestampType::CreateTime,
            max_timestamp_before: None,
            max_timestamp_after: None,
            flush_interval: Duration::from_millis(5),
            checkpoint_interval: Self::DEFAULT_CHECKPOINT_INTERVAL,
            index_idle_timeout: Duration::from_secs(10),
            producer_id_expiration: Duration::from_secs(24 * 60 * 60),
            min_cleanable_dirty_ratio: Ratio::new(0.5),
            min_compaction_lag: Duration::ZERO,
            max_compaction_lag: None,
            delete_retention: UNLIMITED_DELETE_RETENTION,
            tier: None,
        }
    }

    /// Sets the durability guarantee for acknowledged records. Default: [`Durability::Sync`].
    pub const fn durability(mut self, durability: Durability) -> Self {
        self.durability = durability;
        self
    }

    /// Sets how the high watermark advances. Default: [`HighWatermarkMode::Automatic`].
    pub const fn high_watermark_mode(mut self, mode: HighWatermarkMode) -> Self {
        self.high_watermark_mode = mode;
        self
    }

    /// Sets how old records are removed (Kafka: `cleanup.policy`). Default: [`CleanupPolicy::Delete`], which removes
    /// nothing under the default retention.
    #[doc(alias = "cleanup.policy")]
    pub const fn cleanup_policy(mut self, policy: CleanupPolicy) -> Self {
        self.cleanup_policy = policy;
        self
    }

    /// Sets the age and size limits (Kafka: `retention.ms`, `retention.bytes`). Default: unlimited.
    #[doc(alias = "retention.ms")]
    #[doc(alias = "retention.bytes")]
    pub fn retention(mut self, retention: Retention) -> Self {
        self.retention = retention;
        self
    }

    /// Sets the maximum segment size in bytes, up to 2^31 − 1 (Kafka: `segment.bytes`). Default: 1 GiB.
    ///
    /// Only whole segments are deleted, so the default is reduced if the partition has a size limit. With
    /// [`Retention::bytes()`], the segment size is at most an eighth of that limit. With a [`DiskQuota`], it is at most
    /// an eighth of the quota divided by the topic's partition count. It is never reduced below 1 MiB or
    /// `max_message_bytes`. A value other than 1 GiB is never adjusted.
    #[doc(alias = "segment.bytes")]
    pub const fn segment_bytes(mut self, bytes: u32) -> Self {
        self.segment_bytes = bytes;
        self
    }

    /// Sets the age at which the active segment is rolled (Kafka: `segment.ms`). Default: `None` (never), whereas
    /// Kafka's is 7 days.
    ///
    /// An append rolls the segment if its timestamp is this much later than that of the segment's first record. Where
    /// retention by age or compaction waits for a roll, it also happens without an append, and can happen sooner.
    #[doc(alias = "segment.ms")]
    pub const fn max_segment_age(mut self, age: Option<Duration>) -> Self {
        self.max_segment_age = age;
        self
    }

    /// Sets the number of log bytes between index entries (Kafka: `index.interval.bytes`). Default: 4,096.
    ///
    /// A value of 0 indexes every batch except the first.
    #[doc(alias = "index.interval.bytes")]
    pub const fn index_interval_bytes(mut self, bytes: u32) -> Self {
        self.index_interval_bytes = bytes;
        self
    }

    /// Sets the maximum index size in bytes (Kafka: `segment.index.bytes`). Default: 10 MiB.
    ///
    /// A segment is rolled when one of its indexes is full.
    #[doc(alias = "segment.index.bytes")]
    pub const fn segment_index_bytes(mut self, bytes: u32) -> Self {
        self.segment_index_bytes = bytes;
        self
    }

    /// Sets the maximum batch size in bytes (Kafka: `max.message.bytes`). Default: 1,048,588.
    ///
    /// The limit applies after compression and includes the batch header.
    #[doc(alias = "max.message.bytes")]
    pub const fn max_message_bytes(mut self, bytes: u32) -> Self {
        self.max_message_bytes = bytes;
        self
    }

    /// Sets the maximum decompressed size of a compressed batch's records, in bytes. Default: 64 MiB. Kafka has no
    /// limit per batch.
    ///
    /// Appending a larger batch fails with [`Error::DecompressedSizeExceeded`]. The log can still contain a larger
    /// batch if it was replicated, written by a Kafka broker, or appended before the limit was lowered. Reading such a
    /// batch fails with the same error.
    pub const fn max_decompressed_bytes(mut self, bytes: usize) -> Self {
        self.max_decompressed_bytes = bytes;
        self
    }

    /// Sets the source of record timestamps (Kafka: `message.timestamp.type`). Default: [`TimestampType::CreateTime`].
    #[doc(alias = "message.timestamp.type")]
    pub const fn timestamp_type(mut self, timestamp_type: TimestampType) -> Self {
        self.timestamp_type = timestamp_type;
        self
    }

    /// Sets how far in the past a record's timestamp may be (Kafka: `message.timestamp.before.max.ms`). Default: `None`
    /// (unlimited). This does not apply to the timestamp that the library gives a record which has none.
    #[doc(alias = "message.timestamp.before.max.ms")]
    pub const fn max_timestamp_before(mut self, limit: Option<Duration>) -> Self {
        self.max_timestamp_before = limit;
        self
    }

    /// Sets how far in the future a record's timestamp may be (Kafka: `message.timestamp.after.max.ms`). Default:
    /// `None` (unlimited). This does not apply to the timestamp that the library gives a record which has none.
    #[doc(alias = "message.timestamp.after.max.ms")]
    pub const fn max_timestamp_after(mut self, limit: Option<Duration>) -> Self {
        self.max_timestamp_after = limit;
        self
    }

    /// Sets the delay before a batch is synced if no caller waits for it. The sync makes the batch visible.
    /// Default: 5 ms. Kafka leaves flushing to the operating system.
    ///
    /// Inside a `Log`, a consumer or reader that has read all visible records also counts as waiting. The flush
    /// threads may start a sync up to 1 ms late, to handle many partitions together.
    pub const fn flush_interval(mut self, interval: Duration) -> Self {
        self.flush_interval = interval;
        self
    }

    /// Sets how often maintenance checkpoints the recovery point and the high watermark. Default: 5 s.
    ///
    /// A longer interval also makes maintenance sync the active segment less often, and so lengthens recovery.
    pub const fn checkpoint_interval(mut self, interval: Duration) -> Self {
        self.checkpoint_interval = interval;
        self
    }

    /// Sets how long a partition must go without appends before its offset and time indexes are released from
    /// memory. Default: 10 s.
    ///
    /// A sealed segment is closed, and those indexes are unloaded, after one to two such periods without a read.
    pub const fn index_idle_timeout(mut self, timeout: Duration) -> Self {
        self.index_idle_timeout = timeout;
        self
    }

    /// Sets how long the state of an inactive producer is kept (Kafka's broker-wide `producer.id.expiration.ms`). Must
    /// be at least 1 ms. Default: 24 hours.
    ///
    /// Inactivity is measured from the producer's last append, or from its newest record timestamp if that is later.
    /// It continues across restarts, although they can delay the expiration. A producer with an open transaction never
    /// expires.
    ///
    /// After expiration, the partition no longer recognizes the producer's retries, so keep this above the delivery
    /// timeout. Otherwise, a retry of this crate's producer can fail with an unknown outcome, and a retry of a Kafka
    /// client or of a batch that the application has numbered can be appended again.
    #[doc(alias = "producer.id.expiration.ms")]
    pub const fn producer_id_expiration(mut self, expiration: Duration) -> Self {
        self.producer_id_expiration = expiration;
        self
    }

    /// Sets the fraction of cleanable bytes that must be dirty to trigger compaction (Kafka:
    /// `min.cleanable.dirty.ratio`). Default: 0.5.
    #[doc(alias = "min.cleanable.dirty.ratio")]
    pub const fn min_cleanable_dirty_ratio(mut self, ratio: Ratio) -> Self {
        self.min_cleanable_dirty_ratio = ratio;
        self
    }

    /// Sets how long ago a segment's last record must have been appended before the segment can be compacted (Kafka:
    /// `min.compaction.lag.ms`). Default: 0.
    #[doc(alias = "min.compaction.lag.ms")]
    pub const fn min_compaction_lag(mut self, lag: Duration) -> Self {
        self.min_compaction_lag = lag;
        self
    }

    /// Sets how long after its append a record triggers compaction regardless of the dirty ratio (Kafka:
    /// `max.compaction.lag.ms`). Default: `None`, which stands for 7 days, or `min_compaction_lag` if that is longer.
    ///
    /// The active segment is rolled for this if necessary, however quiet the partition is.
    #[doc(alias = "max.compaction.lag.ms")]
    pub const fn max_compaction_lag(mut self, lag: Option<Duration>) -> Self {
        self.max_compaction_lag = lag;
        self
    }

    /// Sets how long tombstones and transaction markers are kept after compaction has removed the records they apply to
    /// (Kafka: `delete.retention.ms`). Default: 2<sup>63</sup> - 1 ms, which keeps tombstones forever, and markers for
    /// 24 hours.
    ///
    /// With a limit, a consumer that falls further behind misses deletions, unless it has a
    /// [hold](Retention::hold_for_groups).
    #[doc(alias = "delete.retention.ms")]
    pub const fn delete_retention(mut self, retention: Duration) -> Self {
        self.delete_retention = retention;
        self
    }

    /// Returns the value of [`durability`](Self::durability()).
    #[must_use]
    pub const fn get_durability(&self) -> Durability {
        self.durability
    }

    /// Returns the value of [`high_watermark_mode`](Self::high_watermark_mode()).
    #[must_use]
    pub const fn get_high_watermark_mode(&self) -> HighWatermarkMode {
        self.high_watermark_mode
    }

    /// Returns the value of [`cleanup_policy`](Self::cleanup_policy()).
    #[must_use]
    pub const fn get_cleanup_policy(&self) -> CleanupPolicy {
        self.cleanup_policy
    }

    /// Returns the value of [`retention`](Self::retention()).
    #[must_use]
    pub const fn get_retention(&self) -> &Retention {
        &self.retention
    }

    /// Returns the value of [`segment_bytes`](Self::segment_bytes()).
    #[must_use]
    pub const fn get_segment_bytes(&self) -> u32 {
        self.segment_bytes
    }

    /// Returns the value of [`max_segment_age`](Self::max_segment_age()).
    #[must_use]
    pub const fn get_max_segment_age(&self) -> Option<Duration> {
        self.max_segment_age
    }

    /// Returns the value of [`index_interval_bytes`](Self::index_interval_bytes()).
    #[must_use]
    pub const fn get_index_interval_bytes(&self) -> u32 {
        self.index_interval_bytes
    }

    /// Returns the value of [`segment_index_bytes`](Self::segment_index_bytes()).
    #[must_use]
    pub const fn get_segment_index_bytes(&self) -> u32 {
        self.segment_index_bytes
    }

    /// Returns the value of [`max_message_bytes`](Self::max_message_bytes()).
    #[must_use]
    pub const fn get_max_message_bytes(&self) -> u32 {
        self.max_message_bytes
    }

    /// Returns the value of [`max_decompressed_bytes`](Self::max_decompressed_bytes()).
    #[must_use]
    pub const fn get_max_decompressed_bytes(&self) -> usize {
        self.max_decompressed_bytes
    }

    /// Returns the value of [`timestamp_type`](Self::timestamp_type()).
    #[must_use]
    pub const fn get_timestamp_type(&self) -> TimestampType {
        self.timestamp_type
    }

    /// Returns the value of [`max_timestamp_before`](Self::max_timestamp_before()).
    #[must_use]
    pub const fn get_max_timestamp_before(&self) -> Option<Duration> {
        self.max_timestamp_before
    }

    /// Returns the value of [`max_timestamp_after`](Self::max_timestamp_after()).
    #[must_use]
    pub const fn get_max_timestamp_after(&self) -> Option<Duration> {
        self.max_timestamp_after
    }

    /// Returns the value of [`flush_interval`](Self::flush_interval()).
    #[must_use]
    pub const fn get_flush_interval(&self) -> Duration {
        self.flush_interval
    }

    /// Returns the value of [`checkpoint_interval`](Self::checkpoint_interval()).
    #[must_use]
    pub const fn get_checkpoint_interval(&self) -> Duration {
        self.checkpoint_interval
    }

    /// Returns the value of [`index_idle_timeout`](Self::index_idle_timeout()).
    #[must_use]
    pub const fn get_index_idle_timeout(&self) -> Duration {
        self.index_idle_timeout
    }

    /// Returns the value of [`producer_id_expiration`](Self::producer_id_expiration()).
    #[must_use]
    pub const fn get_producer_id_expiration(&self) -> Duration {
        self.producer_id_expiration
    }

    /// Returns the value of [`min_cleanable_dirty_ratio`](Self::min_cleanable_dirty_ratio()).
    #[must_use]
    pub const fn get_min_cleanable_dirty_ratio(&self) -> Ratio {
        self.min_cleanable_dirty_ratio
    }

    /// Returns the value of [`min_compaction_lag`](Self::min_compaction_lag()).
    #[must_use]
    pub const fn get_min_compaction_lag(&self) -> Duration {
        self.min_compaction_lag
    }

    /// Returns the value of [`max_compaction_lag`](Self::max_compaction_lag()).
    #[must_use]
    pub const fn get_max_compaction_lag(&self) -> Option<Duration> {
        self.max_compaction_lag
    }

    /// Returns the value of [`delete_retention`](Self::delete_retention()).
    #[must_use]
    pub const fn get_delete_retention(&self) -> Duration {
        self.delete_retention
    }

    /// Returns the age at which a segment is rolled. `max_compaction_lag` caps it, because the active segment cannot be
    /// compacted.
    pub(crate) fn effective_max_segment_age(&self) -> Option<Duration> {
        let Some(max_lag) = self.max_compaction_lag else { return self.max_segment_age };
        if !self.cleanup_policy.compacts() || max_lag.is_zero() {
            return self.max_segment_age;
        }
        match self.max_segment_age {
            Some(max_age) => Some(max_age.min(max_lag)),
            None => Some(max_lag),
        }
    }

    /// Returns how long after its first append the active segment is rolled, even if no further record arrives.
    /// Otherwise, the records of a quiet partition would wait indefinitely for retention or compaction. Returns `None`
    /// if the partition has no age limit and is not compacted.
    pub(crate) fn quiet_roll_age(&self) -> Option<Duration> {
        match (self.roll_age_for_retention(), self.roll_age_for_compaction()) {
            (Some(for_retention), Some(for_compaction)) => Some(for_retention.min(for_compaction)),
            (Some(age), None) | (None, Some(age)) => Some(age),
            (None, None) => None,
        }
    }

    /// Returns a quarter of the age limit, but at least a minute, or `None` if there is no age limit.
    ///
    /// Only whole segments are deleted, so an expired record waits for the later records of its segment. It can wait
    /// twice, because a follower deletes only below the leader's log start offset, and has its own segments. With an
    /// age limit of 8 hours, a segment spans 2 hours, and the two waits add at most 4.
    fn roll_age_for_retention(&self) -> Option<Duration> {
        const MIN_AGE: Duration = Duration::from_secs(60);
        let age_limit = self.retention.age?;
        Some((age_limit / 4).max(MIN_AGE))
    }

    /// Returns how long records may wait in the active segment, which cannot be compacted. Returns `None` if the
    /// partition is not compacted.
    fn roll_age_for_compaction(&self) -> Option<Duration> {
        if !self.cleanup_policy.compacts() {
            return None;
        }
        let max_lag = self.effective_max_compaction_lag();
        match self.max_segment_age {
            Some(max_age) => Some(max_age.min(max_lag)),
            None => Some(max_lag),
        }
    }

    pub(crate) fn effective_max_compaction_lag(&self) -> Duration {
        const DEFAULT: Duration = Duration::from_hours(7 * 24);
        self.max_compaction_lag.unwrap_or(DEFAULT.max(self.min_compaction_lag))
    }

    /// Returns how long compaction keeps a tombstone, or `None` if it keeps it forever.
    pub(crate) fn tombstone_retention(&self) -> Option<Duration> {
        (self.delete_retention < UNLIMITED_DELETE_RETENTION).then_some(self.delete_retention)
    }

    /// Returns how long compaction keeps a marker whose transaction has no records left.
    pub(crate) fn marker_retention(&self) -> Duration {
        self.tombstone_retention().unwrap_or(Duration::from_hours(24))
    }

    /// Returns the size at which a segment is rolled. Only whole segments are deleted, so a size limit reduces the
    /// default: with a limit of 800 MiB, segments have 100 MiB. A size that the application has chosen is not adjusted.
    pub(crate) fn effective_segment_bytes(&self) -> u32 {
        match self.retention.bytes {
            Some(bytes) if self.segment_bytes == DEFAULT_SEGMENT_BYTES => self.segment_bytes_for(bytes),
            _ => self.segment_bytes,
        }
    }

    /// Returns a suitable segment size for a partition that holds up to `partition_bytes`.
    fn segment_bytes_for(&self, partition_bytes: u64) -> u32 {
        let eighth = u32::try_from(partition_bytes / 8).unwrap_or(u32::MAX);
        eighth.max(self.max_message_bytes).clamp(1 << 20, DEFAULT_SEGMENT_BYTES)
    }

    /// Rejects settings that are out of range or conflict with each other.
    pub(crate) fn validate(&self) -> Result<()> {
        check_size_limit("segment_bytes", self.segment_bytes)?;
        check_size_limit("max_message_bytes", self.max_message_bytes)?;
        if self.segment_index_bytes < MIN_INDEX_BYTES {
            let reason =
                format!("must be at least 24 bytes (two time index entries), got {}", self.segment_index_bytes);
            return Err(invalid_setting("segment_index_bytes", reason));
        }
        let limits_timestamps = self.max_timestamp_before.is_some() || self.max_timestamp_after.is_some();
        if self.timestamp_type == TimestampType::LogAppendTime && limits_timestamps {
            let reason = "LogAppendTime cannot be combined with `max_timestamp_before` or `max_timestamp_after`";
            return Err(invalid_setting("timestamp_type", reason));
        }
        if !self.min_cleanable_dirty_ratio.is_valid() {
            return Err(invalid_setting("min_cleanable_dirty_ratio", "must be between 0 and 1"));
        }
        if let Some(max_lag) = self.max_compaction_lag
            && (max_lag.is_zero() || max_lag < self.min_compaction_lag)
        {
            let reason = "must be greater than zero and at least min.compaction.lag.ms";
            return Err(invalid_setting("max_compaction_lag", reason));
        }
        self.retention.validate().map_err(|reason| invalid_setting("retention", reason))?;
        if !self.cleanup_policy.deletes() && (self.retention.age.is_some() || self.retention.bytes.is_some()) {
            let reason = "has no effect with cleanup.policy=compact; use compact,delete or unlimited retention";
            return Err(invalid_setting("retention", reason));
        }
        if self.producer_id_expiration < Duration::from_millis(1) {
            return Err(invalid_setting("producer_id_expiration", "must be at least 1 ms"));
        }
        Ok(())
    }

    /// Returns the effective batch size limit. A batch must also fit in one segment.
    pub(crate) fn max_batch_bytes(&self) -> u64 {
        u64::from(self.max_message_bytes.min(self.segment_bytes))
    }
}

/// Kafka's value for an unlimited duration.
const UNLIMITED_DELETE_RETENTION: Duration = Duration::from_millis(i64::MAX.cast_unsigned());
const DEFAULT_SEGMENT_BYTES: u32 = 1 << 30;
/// The lowest valid `segment_bytes` and `max_message_bytes`, which is enough for a batch with one small record.
pub(crate) const MIN_SEGMENT_BYTES: u32 = 70;
/// The decompression limit that the tools use if they do not know a topic's configuration. It is this high because the
/// topic may have allowed batches of any size.
pub(crate) const UNKNOWN_TOPIC_DECOMPRESSED_BYTES: usize = i32::MAX as usize;
/// The lowest valid `segment_index_bytes`.
pub(crate) const MIN_INDEX_BYTES: u32 = 24;

/// Checks the range of `segment_bytes` or `max_message_bytes`.
fn check_size_limit(setting: &'static str, bytes: u32) -> Result<()> {
    if bytes < MIN_SEGMENT_BYTES || bytes > i32::MAX.cast_unsigned() {
        let reason = format!("must be between {MIN_SEGMENT_BYTES} and 2^31 - 1 bytes, got {bytes}");
        return Err(invalid_setting(setting, reason));
    }
    Ok(())
}

pub(crate) fn invalid_setting(setting: &'static str, reason: impl Into<String>) -> Error {
    Error::InvalidConfig { setting, reason: reason.into() }
}
