//! Topic configuration: topic-wide settings, and the settings applied to each partition.
//!
//! A topic stores its settings as text, and the typed fields of [`TopicConfig`] are parsed from that text. A setter
//! therefore sets its field and then calls `changed_by` with its own name, which updates the text to match.

use std::fmt;
use std::time::Duration;

use super::{CleanupPolicy, Durability, PartitionConfig, Ratio, Retention, TimestampType};
use crate::error::{Error, Result};
use crate::types::Compression;
use crate::util::collections::SortedMap;

/// The maximum number of partitions per topic.
pub(crate) const MAX_PARTITIONS: u32 = 100_000;
const WEEK: Duration = Duration::from_secs(7 * 24 * 60 * 60);
const DEFAULT_MAX_TIMESTAMP_AFTER: Option<Duration> = Some(Duration::from_secs(3600));

/// Values of settings as text, by key.
pub(crate) type SettingValues = SortedMap<&'static str, String>;

/// Configuration for a topic. By default, it has one partition, syncs every record before it acknowledges the record,
/// and deletes nothing.
///
/// Read values with the `get_` methods of this type and of its [`partition_config`](Self::partition_config),
/// or as Kafka-style key-value pairs from [`settings`](Self::settings).
///
/// Calling a setter *names* its setting, even if the value is the default.
/// [`Log::set_topic_config`](crate::Log::set_topic_config) changes only the named settings. A configuration that a log
/// returns names none.
///
/// Two configurations are equal if they have the same values and name the same settings, so equal ones have the same
/// effect in every call. To compare only the values, use [`to_description`](Self::to_description).
///
/// ```
/// use taffrail::{Compression, Retention, TopicConfig};
/// let config = TopicConfig::new().partitions(4).retention(Retention::forever().bytes(1 << 40)).compression(Compression::Lz4);
/// assert_eq!((config.get_partitions(), config.partition_config().get_segment_bytes()), (4, 1 << 30));
/// let text = [("retention.bytes", "1099511627776".to_owned()), ("compression.type", "lz4".to_owned())];
/// assert_eq!(config.settings(), text);
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
#[must_use]
pub struct TopicConfig {
    /// The number of partitions.
    pub(crate) partitions: u32,
    /// The number of replicas per partition, or `None` for the log's default.
    pub(crate) replication_factor: Option<u32>,
    /// Whether the controller chose fewer than three replicas for lack of nodes, and nobody has named a factor since.
    pub(crate) has_reduced_default_factor: bool,
    /// The minimum ISR size in effect for `Acks::All`, or `None` for the log's default.
    pub(crate) min_insync_replicas: Option<u32>,
    /// The defaults of the server that created the topic, where they differed from the built-in ones.
    pub(super) defaults: SettingValues,
    /// The values that the application or a Kafka client has set.
    pub(super) overrides: SettingValues,
    /// The settings whose setter or `reset` the application has called.
    pub(super) named: NamedSettings,
    /// The keys whose built-in default has changed, and for which this topic does not store today's default yet. Only a
    /// topic that an earlier release has created has any. See `settings::former_defaults`.
    pub(super) unstored_defaults: Vec<&'static str>,

    // The remaining fields are derived from `defaults` and `overrides`, and are not stored. Use a setter to change one.
    /// Whether an offline partition automatically elects a replica that may lack committed records.
    pub(crate) unclean_leader_election: bool,
    /// The codec for producers that do not set their own.
    pub(crate) compression: Option<Compression>,
    /// The per-partition settings. [`partition_config`](Self::partition_config) returns their effective values.
    pub(crate) partition: PartitionConfig,
    /// Kafka's `flush.ms`, or `None` if unlimited.
    pub(super) max_unsynced_age: Option<Duration>,
    /// Kafka's `flush.messages`, or `None` if unlimited.
    pub(super) max_unsynced_records: Option<u64>,
    /// Kafka's `file.delete.delay.ms`. It is stored but has no effect, because a deleted segment stays readable until
    /// its last reader is done.
    pub(super) file_delete_delay_ms: u64,
    pub(crate) tiering: super::TopicTiering,
}

impl fmt::Debug for TopicConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopicConfig")
            .field("partitions", &self.partitions)
            .field("replication_factor", &self.replication_factor)
            .field("settings", &self.settings())
            .field("named", &self.named)
            .finish_non_exhaustive()
    }
}

impl Default for TopicConfig {
    fn default() -> Self {
        Self::new()
    }
}

impl TopicConfig {
    /// Creates the default configuration.
    pub const fn new() -> Self {
        let mut partition = PartitionConfig::new().max_segment_age(Some(WEEK));
        partition.max_timestamp_after = DEFAULT_MAX_TIMESTAMP_AFTER;
        Self {
            partitions: 1,
            replication_factor: None,
            has_reduced_default_factor: false,
            min_insync_replicas: None,
            defaults: SettingValues::new(),
            overrides: SettingValues::new(),
            named: NamedSettings::new(),
            unstored_defaults: Vec::new(),
            unclean_leader_election: false,
            compression: None,
            partition,
            max_unsynced_age: None,
            max_unsynced_records: None,
            file_delete_delay_ms: 60_000,
            tiering: super::TopicTiering::DEFAULT,
        }
    }

    /// Sets the number of partitions, up to 100,000 (Kafka: `num.partitions`). Default: 1.
    ///
    /// The count can later be increased with [`Log::increase_partitions_to`](crate::Log::increase_partitions_to),
    /// unless the topic is compacted. It can never be decreased.
    #[doc(alias = "num.partitions")]
    pub fn partitions(mut self, count: u32) -> Self {
        self.partitions = count;
        self.named.insert(PARTITIONS, Change::Set);
        self
    }

    /// Sets the number of replicas per partition (Kafka: `replication.factor`). To change it later, call
    /// `Cluster::set_replication_factor`.
    ///
    /// Default: 3 in a cluster, or `min_insync_replicas` if that is higher. Creating a topic waits until every voter
    /// has joined the cluster once. If fewer than three of the registered nodes hold data by then, the default is their
    /// number, and [`Log::background_errors`](crate::Log::background_errors) reports the topic until you name a factor.
    /// A standalone log has one replica, and rejects higher values.
    #[doc(alias = "replication.factor")]
    #[doc(alias = "default.replication.factor")]
    pub fn replication_factor(mut self, replicas: u32) -> Self {
        self.replication_factor = Some(replicas);
        self.has_reduced_default_factor = false;
        self.named.insert(REPLICATION_FACTOR, Change::Set);
        self
    }

    /// Sets the minimum ISR size for writes with [`Acks::All`](crate::Acks::All) (Kafka: `min.insync.replicas`).
    /// While the ISR is smaller, no new records become visible, regardless of the producer's `acks` setting.
    ///
    /// Default: 2 with three or more replicas, and 1 otherwise. A standalone log rejects values above 1.
    #[doc(alias = "min.insync.replicas")]
    pub fn min_insync_replicas(mut self, replicas: u32) -> Self {
        self.min_insync_replicas = Some(replicas);
        self.changed_by("min_insync_replicas")
    }

    /// Sets whether a partition whose in-sync replicas and eligible leaders are all down elects another replica
    /// (Kafka: `unclean.leader.election.enable`). Default: `false`, which keeps the partition offline.
    ///
    /// **Such an election can lose committed records.** It works like
    /// `Cluster::elect_unclean_leader`. A standalone log ignores this
    /// setting.
    #[doc(alias = "unclean.leader.election.enable")]
    pub fn unclean_leader_election(mut self, enabled: bool) -> Self {
        self.unclean_leader_election = enabled;
        self.changed_by("unclean_leader_election")
    }

    /// Sets the codec for producers that do not set their own (Kafka: `compression.type`). Default: unset
    /// (Kafka's `producer`), so such producers do not compress.
    ///
    /// The batches of Kafka clients are converted to this codec, as in Kafka. Those of embedded producers are not.
    #[doc(alias = "compression.type")]
    pub fn compression(mut self, compression: Compression) -> Self {
        self.compression = Some(compression);
        self.changed_by("compression")
    }

    /// Sets the age and size limits for each partition (Kafka: `retention.ms`, `retention.bytes`). Default: no
    /// limits.
    ///
    /// This names both limits, so [`Retention::forever`] with only a size also removes an existing age limit.
    /// [`Self::set`] names a single one, as in `set("retention.bytes", "1000000")`.
    ///
    /// Under [`CleanupPolicy::Compact`], the limits are stored but do not apply until the policy includes deletion.
    ///
    /// An existing hold stays, unless `retention` replaces it with [`Retention::hold_for_groups`] or removes it with
    /// [`Retention::without_hold`].
    #[doc(alias = "retention.ms")]
    #[doc(alias = "retention.bytes")]
    pub fn retention(mut self, retention: Retention) -> Self {
        self.partition.retention.age = retention.age;
        self.partition.retention.bytes = retention.bytes;
        if retention.names_hold() {
            self.partition.retention.held_groups = retention.held_groups;
            self.partition.retention.max_held_bytes = retention.max_held_bytes;
            self = self.changed_by("hold_for_groups");
        }
        self = self.changed_by("retention");
        // A setter cannot fail, so mark the limits of zero for `validate` to reject.
        for key in self.partition.retention.zero_limits() {
            self.named.insert(key, Change::ZeroLimit);
        }
        self
    }

    /// Returns the number of partitions.
    #[must_use]
    pub const fn get_partitions(&self) -> u32 {
        self.partitions
    }

    /// Returns the number of replicas per partition, or `None` for the log's default.
    #[must_use]
    pub const fn get_replication_factor(&self) -> Option<u32> {
        self.replication_factor
    }

    /// Returns the minimum ISR size for `Acks::All`, or `None` for the log's default.
    #[must_use]
    pub const fn get_min_insync_replicas(&self) -> Option<u32> {
        self.min_insync_replicas
    }

    /// Returns whether an offline partition elects a replica that may lack committed records.
    #[must_use]
    pub const fn get_unclean_leader_election(&self) -> bool {
        self.unclean_leader_election
    }

    /// Returns the codec for producers that do not set their own, if there is one.
    #[must_use]
    pub const fn get_compression(&self) -> Option<Compression> {
        self.compression
    }

    /// Returns the age and size limits, even if the cleanup policy does not apply them.
    #[must_use]
    pub const fn get_retention(&self) -> &Retention {
        &self.partition.retention
    }

    /// Returns the value of [`Self::cleanup_policy()`].
    #[must_use]
    pub const fn get_cleanup_policy(&self) -> CleanupPolicy {
        self.partition.cleanup_policy
    }

    /// Returns the value of [`Self::durability()`].
    #[must_use]
    pub const fn get_durability(&self) -> Durability {
        self.partition.durability
    }

    /// Returns the effective configuration of each partition. As in Kafka, the age and size limits do not apply under
    /// [`CleanupPolicy::Compact`], and the limits on timestamps do not apply under [`TimestampType::LogAppendTime`].
    /// The topic still stores those settings. The result also reflects `flush.ms` and `flush.messages`; see
    /// [`set`](Self::set).
    pub fn partition_config(&self) -> PartitionConfig {
        let mut config = self.partition.clone().durability(self.effective_durability());
        if let Some(max_unsynced_age) = self.max_unsynced_age {
            config.flush_interval = config.flush_interval.min(max_unsynced_age);
        }
        if !config.cleanup_policy.deletes() {
            config.retention.age = None;
            config.retention.bytes = None;
        }
        if config.timestamp_type == TimestampType::LogAppendTime {
            config.max_timestamp_before = None;
            config.max_timestamp_after = None;
        }
        config
    }

    /// Returns the durability of each partition. If `flush.ms` or `flush.messages` limits the unsynced records, the
    /// result is `Durability::Sync`.
    pub(crate) fn effective_durability(&self) -> Durability {
        if self.flush_limit_key().is_some() { Durability::Sync } else { self.partition.durability }
    }

    /// Returns `true` if Kafka would sync every append to this topic, whatever the producer's `acks`.
    pub(crate) fn flushes_every_append(&self) -> bool {
        self.max_unsynced_records == Some(1) || self.max_unsynced_age == Some(Duration::ZERO)
    }

    /// Returns the key of a setting that limits the unsynced records, if there is one.
    pub(super) fn flush_limit_key(&self) -> Option<&'static str> {
        if self.max_unsynced_age.is_some() {
            Some("flush.ms")
        } else if self.max_unsynced_records.is_some() {
            Some("flush.messages")
        } else {
            None
        }
    }

    /// Checks the settings without a log. Creating or reconfiguring a topic runs the same checks.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if settings are out of range or conflict with each other. Durations must be
    /// whole milliseconds, so that they can be persisted exactly.
    pub fn validate(&self) -> Result<()> {
        self.check_no_zero_limit()?;
        self.validate_counts().map_err(|(setting, reason)| Error::InvalidConfig { setting, reason })?;
        self.validate_tiering()?;
        // `flush.ms` and `flush.messages` conflict with `Durability::Os` only if the topic itself sets that durability.
        // If it is only the server's default, they take precedence over it.
        if let Some(setting) = self.flush_limit_key()
            && self.partition.durability == Durability::Os
            && self.overrides.contains_key("taffrail.durability")
        {
            let reason = "conflicts with taffrail.durability=os, which does not limit the unsynced records; \
                          remove one of the two";
            return Err(Error::InvalidConfig { setting, reason: reason.to_owned() });
        }
        // `partition_config` drops the retention limits of a topic that is only compacted, so validate them separately.
        self.partition.retention.validate().map_err(|reason| Error::InvalidConfig { setting: "retention", reason })?;
        self.partition_config().validate()?;
        self.validate_representable()
    }

    /// Rejects a limit of zero that was passed in a [`Retention`]. A zero that was set as text, as in
    /// `set("retention.ms", "0")`, is accepted, as it is in Kafka.
    pub(crate) fn check_no_zero_limit(&self) -> Result<()> {
        let has_zero_limit = self.named.values().any(|&change| change == Change::ZeroLimit);
        if has_zero_limit { Err(Retention::zero_limit_error()) } else { Ok(()) }
    }

    /// Validates the partition and replica counts. An error holds the setting's name and the reason.
    pub(crate) fn validate_counts(&self) -> std::result::Result<(), (&'static str, String)> {
        if self.partitions == 0 || self.partitions > MAX_PARTITIONS {
            return Err(("partitions", format!("must be between 1 and {MAX_PARTITIONS}, got {}", self.partitions)));
        }
        if self.replication_factor == Some(0) {
            return Err(("replication_factor", "must be at least 1".to_owned()));
        }
        if self.min_insync_replicas == Some(0) {
            return Err(("min_insync_replicas", "must be at least 1".to_owned()));
        }
        if let Some(replicas) = self.replication_factor
            && let Some(min_isr) = self.min_insync_replicas
            && min_isr > replicas
        {
            return Err(("min_insync_replicas", format!("{min_isr} exceeds the replication factor {replicas}")));
        }
        Ok(())
    }
}

#[cfg(feature = "tiering")]
impl TopicConfig {
    /// Sets whether records are uploaded to the log's object store (Kafka: `remote.storage.enable`). Default: `false`.
    ///
    /// Disabling it again deletes the uploaded records, and is rejected unless `remote.log.delete.on.disable` is
    /// [set](Self::set) to `true` (KIP-950). While it is enabled, compaction cannot be turned on or off.
    #[doc(alias = "remote.storage.enable")]
    pub fn remote_storage(mut self, enabled: bool) -> Self {
        self.tiering.is_enabled = enabled;
        self.changed_by("remote_storage")
    }

    /// Returns the value of [`Self::remote_storage()`].
    #[must_use]
    pub const fn get_remote_storage(&self) -> bool {
        self.tiering.is_enabled
    }

    /// Sets the age at which uploaded segments leave the disk (Kafka: `local.retention.ms`). Default: `None`, which
    /// applies only the topic's [retention](Self::retention). A compacted topic stays whole on the disk.
    ///
    /// It must not exceed the topic's retention. [`Duration::MAX`] is Kafka's -1.
    #[doc(alias = "local.retention.ms")]
    pub fn local_retention_age(mut self, age: Option<Duration>) -> Self {
        self.tiering.local_age = age;
        self.changed_by("local_retention_age")
    }

    /// Returns the value of [`Self::local_retention_age()`].
    #[must_use]
    pub const fn get_local_retention_age(&self) -> Option<Duration> {
        self.tiering.local_age
    }

    /// Sets the size per replica beyond which uploaded segments leave the disk (Kafka: `local.retention.bytes`).
    /// Default: `None`, which applies only the topic's [retention](Self::retention).
    ///
    /// It must not exceed the topic's retention. [`u64::MAX`] is Kafka's -1.
    #[doc(alias = "local.retention.bytes")]
    pub fn local_retention_bytes(mut self, bytes: Option<u64>) -> Self {
        self.tiering.local_bytes = bytes;
        self.changed_by("local_retention_bytes")
    }

    /// Returns the value of [`Self::local_retention_bytes()`].
    #[must_use]
    pub const fn get_local_retention_bytes(&self) -> Option<u64> {
        self.tiering.local_bytes
    }

    /// Sets how long records wait for their object to fill before they are uploaded (`remote.upload.interval.ms`).
    /// Default: 10 minutes. Kafka has no equivalent, and uploads only sealed segments.
    #[doc(alias = "remote.upload.interval.ms")]
    pub fn upload_interval(mut self, interval: Duration) -> Self {
        self.tiering.upload_interval = interval;
        self.changed_by("upload_interval")
    }

    /// Returns the value of [`Self::upload_interval()`].
    #[must_use]
    pub const fn get_upload_interval(&self) -> Duration {
        self.tiering.upload_interval
    }
}

/// Generates [`TopicConfig`] setters for fields of its [`PartitionConfig`].
macro_rules! partition_setters {
    ($($(#[$attribute:meta])* $setting:ident: $kind:ty;)*) => {
        impl TopicConfig {
            $(
                $(#[$attribute])*
                pub fn $setting(mut self, $setting: $kind) -> Self {
                    self.partition.$setting = $setting;
                    self.changed_by(stringify!($setting))
                }
            )*
        }
    };
}

partition_setters! {
    /// Sets the durability guarantee for acknowledged records. Default: [`Durability::Sync`].
    #[doc(alias = "flush.ms")]
    #[doc(alias = "flush.messages")]
    durability: Durability;
    /// Sets how old records are removed (Kafka: `cleanup.policy`). Default: [`CleanupPolicy::Delete`].
    #[doc(alias = "cleanup.policy")]
    cleanup_policy: CleanupPolicy;
    /// Sets the maximum segment size in bytes, up to 2^31 − 1 (Kafka: `segment.bytes`). Default: 1 GiB.
    #[doc(alias = "segment.bytes")]
    segment_bytes: u32;
    /// Sets the age at which the active segment is rolled, or `None` to never roll by age (Kafka: `segment.ms`).
    /// Default: 7 days.
    ///
    /// An append rolls the segment if its timestamp is this much later than that of the segment's first record. Where
    /// retention by age or compaction waits for a roll, it also happens without an append, and can happen sooner.
    #[doc(alias = "segment.ms")]
    max_segment_age: Option<Duration>;
    /// Sets the number of log bytes between index entries (Kafka: `index.interval.bytes`). Default: 4,096.
    ///
    /// A value of 0 indexes every batch except the first.
    #[doc(alias = "index.interval.bytes")]
    index_interval_bytes: u32;
    /// Sets the maximum index size in bytes (Kafka: `segment.index.bytes`). Default: 10 MiB.
    ///
    /// A segment is rolled when one of its indexes is full.
    #[doc(alias = "segment.index.bytes")]
    segment_index_bytes: u32;
    /// Sets the maximum batch size in bytes (Kafka: `max.message.bytes`). Default: 1,048,588.
    ///
    /// The limit applies after compression and includes the batch header.
    #[doc(alias = "max.message.bytes")]
    max_message_bytes: u32;
    /// Sets the maximum decompressed size of a batch's records, in bytes. Default: 64 MiB. Kafka has no
    /// limit per batch.
    ///
    /// Appending a larger batch fails with [`Error::DecompressedSizeExceeded`]. The log can still contain a larger
    /// batch if it was replicated, written by a Kafka broker, or appended before the limit was lowered. Reading such a
    /// batch fails with the same error.
    max_decompressed_bytes: usize;
    /// Sets the source of record timestamps (Kafka: `message.timestamp.type`). Default: [`TimestampType::CreateTime`].
    #[doc(alias = "message.timestamp.type")]
    timestamp_type: TimestampType;
    /// Sets how far in the past a record's timestamp may be (Kafka: `message.timestamp.before.max.ms`). Default: `None`
    /// (unlimited). This does not apply to the timestamp that the library gives a record which has none.
    #[doc(alias = "message.timestamp.before.max.ms")]
    max_timestamp_before: Option<Duration>;
    /// Sets how far in the future a record's timestamp may be (Kafka: `message.timestamp.after.max.ms`). Default:
    /// 1 hour (KIP-1030). `None` means unlimited. This does not apply to the timestamp that the library gives a record
    /// which has none.
    #[doc(alias = "message.timestamp.after.max.ms")]
    max_timestamp_after: Option<Duration>;
    /// Sets the delay before a batch is synced if no caller waits for it. If the durability setting requires a sync,
    /// readers see the batch only after that sync. Default: 5 ms. Kafka leaves flushing to the operating system.
    flush_interval: Duration;
    /// Sets how often maintenance checkpoints the recovery point and the high watermark. Default: 5 s.
    ///
    /// A longer interval also makes maintenance sync the active segment less often, and so lengthens recovery.
    checkpoint_interval: Duration;
    /// Sets how long a partition must go without appends before its in-memory indexes are released. Default: 10 s.
    ///
    /// A sealed segment is closed, and its indexes are unloaded, after one to two such periods without a read.
    index_idle_timeout: Duration;
    /// Sets how long the state of an inactive producer is kept (Kafka's broker-wide `producer.id.expiration.ms`). Must
    /// be at least 1 ms. Default: 24 hours.
    ///
    /// Inactivity is measured from the producer's last append, or from its newest record timestamp if that is later. It
    /// continues across restarts, although they can delay the expiration. A producer with an open transaction never
    /// expires. After expiration, a retried batch is no longer recognized as a duplicate.
    #[doc(alias = "producer.id.expiration.ms")]
    producer_id_expiration: Duration;
    /// Sets the fraction of cleanable bytes that must be dirty to trigger compaction (Kafka:
    /// `min.cleanable.dirty.ratio`). Default: 0.5.
    #[doc(alias = "min.cleanable.dirty.ratio")]
    min_cleanable_dirty_ratio: Ratio;
    /// Sets how long ago a segment's last record must have been appended before the segment can be compacted (Kafka:
    /// `min.compaction.lag.ms`). Default: 0.
    #[doc(alias = "min.compaction.lag.ms")]
    min_compaction_lag: Duration;
    /// Sets how long after its append a record triggers compaction regardless of the dirty ratio (Kafka:
    /// `max.compaction.lag.ms`). Default: `None`, which stands for 7 days, or `min_compaction_lag` if that is longer.
    ///
    /// The active segment is rolled for this if necessary, however quiet the partition is.
    #[doc(alias = "max.compaction.lag.ms")]
    max_compaction_lag: Option<Duration>;
    /// Sets how long tombstones and transaction markers are kept after compaction has removed the records they apply to
    /// (Kafka: `delete.retention.ms`). Default: 2<sup>63</sup> - 1 ms, which keeps tombstones forever, and markers for
    /// 24 hours.
    ///
    /// With a limit, a consumer that falls further behind misses deletions, unless it has a
    /// [hold](Retention::hold_for_groups). A log that is short of space removes the markers earlier, but not the
    /// tombstones of the application's topics.
    #[doc(alias = "delete.retention.ms")]
    delete_retention: Duration;
}

/// Returns the default `min.insync.replicas`: 2 if writes can then continue after the failure of one replica, and
/// otherwise 1.
pub(crate) const fn default_min_isr(replication_factor: u32) -> u32 {
    if replication_factor >= 3 { 2 } else { 1 }
}

pub(super) const PARTITIONS: &str = "num.partitions";
pub(super) const REPLICATION_FACTOR: &str = "replication.factor";

/// What the application has asked to do with one setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Change {
    /// Apply the value in the configuration, even if that is the default.
    Set,
    /// Return the setting to the default of the topic to which the configuration is applied.
    Reset,
    /// Apply a [`Retention`] limit of zero. Validation rejects this, but accepts a zero that was set as text.
    ZeroLimit,
}

/// The settings that the application has named, by key.
///
/// They describe a request rather than a topic, so they are not stored.
pub(super) type NamedSettings = SortedMap<&'static str, Change>;

#[cfg(test)]
mod tests {
    use super::*;

    const ONE_WEEK: Retention = Retention::forever().age(WEEK);

    #[test]
    fn default_is_valid_and_deletes_nothing() {
        let config = TopicConfig::default();
        assert!(config.validate().is_ok() && config.settings().is_empty());
        assert_eq!(
            config.partition_config(),
            PartitionConfig::new().max_segment_age(Some(WEEK)).max_timestamp_after(Some(Duration::from_secs(3600)))
        );
    }

    #[test]
    fn compact_only_topic_ignores_retention() {
        let compacted = TopicConfig::new().retention(ONE_WEEK).cleanup_policy(CleanupPolicy::Compact);
        assert!(compacted.validate().is_ok());
        assert_eq!(compacted.partition_config().retention, Retention::forever());
        assert_eq!(
            compacted.clone().cleanup_policy(CleanupPolicy::CompactAndDelete).partition_config().retention,
            ONE_WEEK
        );
        let limited = compacted.retention(ONE_WEEK.bytes(5));
        assert!(limited.validate().is_ok());
        assert_eq!(limited.partition_config().retention, Retention::forever());
    }

    #[test]
    fn validation_error_names_the_setting() {
        let new = TopicConfig::new;
        let fractional = Duration::from_nanos(1_000_001);
        let cases = [
            (new().partitions(0), "partitions"),
            (new().partitions(100_001), "partitions"),
            (new().replication_factor(0), "replication_factor"),
            (new().min_insync_replicas(0), "min_insync_replicas"),
            (new().replication_factor(2).min_insync_replicas(3), "min_insync_replicas"),
            (new().retention(Retention::forever().age(fractional)), "retention"),
            (new().retention(Retention::forever().bytes(1 << 63)), "retention"),
            (new().max_segment_age(Some(Duration::from_millis(i64::MAX.cast_unsigned()))), "max_segment_age"),
            (new().max_segment_age(Some(Duration::MAX)), "max_segment_age"),
            (new().max_timestamp_before(Some(fractional)), "max_timestamp_before"),
            (new().max_timestamp_after(Some(fractional)), "max_timestamp_after"),
            (new().flush_interval(fractional), "flush_interval"),
            (new().checkpoint_interval(fractional), "checkpoint_interval"),
            (new().index_idle_timeout(fractional), "index_idle_timeout"),
            (new().producer_id_expiration(fractional), "producer_id_expiration"),
            (new().producer_id_expiration(Duration::ZERO), "producer_id_expiration"),
            (new().min_compaction_lag(fractional), "min_compaction_lag"),
            (new().max_compaction_lag(Some(fractional)), "max_compaction_lag"),
            (new().max_compaction_lag(Some(Duration::ZERO)), "max_compaction_lag"),
            (
                new().max_compaction_lag(Some(Duration::from_secs(1))).min_compaction_lag(Duration::from_secs(2)),
                "max_compaction_lag",
            ),
            (new().delete_retention(fractional), "delete_retention"),
            (new().min_cleanable_dirty_ratio(Ratio::new(1.5)), "min_cleanable_dirty_ratio"),
            (new().segment_bytes(1), "segment_bytes"),
        ];
        for (config, name) in cases {
            let error = config.validate().expect_err(name);
            assert!(matches!(error, Error::InvalidConfig { setting, .. } if setting == name), "{name}: {error}");
        }
        assert!(new().partitions(100_000).replication_factor(2).min_insync_replicas(2).validate().is_ok());
    }
}
