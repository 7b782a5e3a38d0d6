//! Converts topic configuration to and from string settings. Keys are Kafka's, or start with `taffrail.` if Kafka has
//! no equivalent.
//!
//! | Value | Format |
//! |---|---|
//! | duration | whole milliseconds, enforced by [`TopicConfig::validate`] |
//! | unlimited | `-1` for retention, otherwise 9223372036854775807 |
//! | group list | comma-separated names, with commas and backslashes escaped by a backslash |
//! | enum | Kafka's value, or a kebab-case name |
//!
//! A valid configuration can be rebuilt by applying its settings to the default configuration. The exceptions are the
//! partition count and replication factor, which are not settings.

use std::time::Duration;

use super::{
    BOOLEAN, COMPRESSION_LEVELS, Lookup, ParseResult, Setter, Setting, UNLIMITED, Unsupported, parse_bool,
    parse_duration, parse_duration_limit, parse_enum, parse_limit, parse_number, set,
};
use crate::config::retention::{format_group_list, parse_group_list};
use crate::config::{CleanupPolicy, Durability, HighWatermarkMode, TimestampType, TopicConfig};
#[cfg(doc)]
use crate::error::RequestError;
use crate::error::Result;
use crate::types::{Compression, Named, ParseError};
use crate::util::sort::sort_by;

pub(super) const SETTINGS: &[Setting] = &[
    Setting {
        name: "cleanup.policy",
        format: |config| format_enum(CleanupPolicy::NAMES, config.partition.cleanup_policy),
        apply: |config, text| set(&mut config.partition.cleanup_policy, parse_cleanup_policy(text)),
    },
    Setting {
        name: "retention.ms",
        format: |config| Some(format_retention_age(config.partition.retention.age)),
        apply: |config, text| set(&mut config.partition.retention.age, parse_retention_age(text)),
    },
    Setting {
        name: "retention.bytes",
        format: |config| Some(format_retention_bytes(config.partition.retention.bytes)),
        apply: |config, text| set(&mut config.partition.retention.bytes, parse_limit(text, "bytes", -1)),
    },
    Setting {
        name: "segment.bytes",
        format: |config| Some(config.partition.segment_bytes.to_string()),
        apply: |config, text| set(&mut config.partition.segment_bytes, parse_number(text, "bytes")),
    },
    Setting {
        name: "segment.ms",
        format: |config| Some(format_duration_limit(config.partition.max_segment_age)),
        apply: |config, text| set(&mut config.partition.max_segment_age, parse_duration_limit(text)),
    },
    Setting {
        name: "segment.index.bytes",
        format: |config| Some(config.partition.segment_index_bytes.to_string()),
        apply: |config, text| set(&mut config.partition.segment_index_bytes, parse_number(text, "bytes")),
    },
    Setting {
        name: "index.interval.bytes",
        format: |config| Some(config.partition.index_interval_bytes.to_string()),
        apply: |config, text| set(&mut config.partition.index_interval_bytes, parse_number(text, "bytes")),
    },
    Setting {
        name: "max.message.bytes",
        format: |config| Some(config.partition.max_message_bytes.to_string()),
        apply: |config, text| set(&mut config.partition.max_message_bytes, parse_number(text, "bytes")),
    },
    Setting {
        name: "message.timestamp.type",
        format: |config| format_enum(TimestampType::NAMES, config.partition.timestamp_type),
        apply: |config, text| set(&mut config.partition.timestamp_type, parse_enum(TimestampType::NAMES, text)),
    },
    Setting {
        name: "message.timestamp.before.max.ms",
        format: |config| Some(format_duration_limit(config.partition.max_timestamp_before)),
        apply: |config, text| set(&mut config.partition.max_timestamp_before, parse_duration_limit(text)),
    },
    Setting {
        name: "message.timestamp.after.max.ms",
        format: |config| Some(format_duration_limit(config.partition.max_timestamp_after)),
        apply: |config, text| set(&mut config.partition.max_timestamp_after, parse_duration_limit(text)),
    },
    Setting {
        name: "min.cleanable.dirty.ratio",
        format: |config| Some(config.partition.min_cleanable_dirty_ratio.to_string()),
        apply: |config, text| {
            let ratio = text.parse().map_err(|error: ParseError| format!("{}, got {text:?}", error.reason));
            set(&mut config.partition.min_cleanable_dirty_ratio, ratio)
        },
    },
    Setting {
        name: "min.compaction.lag.ms",
        format: |config| Some(format_millis(config.partition.min_compaction_lag)),
        apply: |config, text| set(&mut config.partition.min_compaction_lag, parse_millis(text)),
    },
    Setting {
        name: "max.compaction.lag.ms",
        format: |config| Some(format_duration_limit(config.partition.max_compaction_lag)),
        apply: |config, text| set(&mut config.partition.max_compaction_lag, parse_duration_limit(text)),
    },
    Setting {
        name: "delete.retention.ms",
        format: |config| Some(format_millis(config.partition.delete_retention)),
        apply: |config, text| set(&mut config.partition.delete_retention, parse_millis(text)),
    },
    Setting {
        name: "compression.type",
        format: |config| config.compression.and_then(|compression| format_enum(COMPRESSION, Some(compression))),
        apply: |config, text| set(&mut config.compression, parse_enum(COMPRESSION, text)),
    },
    Setting {
        name: "min.insync.replicas",
        format: |config| config.min_insync_replicas.map(|count| count.to_string()),
        apply: |config, text| set(&mut config.min_insync_replicas, parse_number(text, "replicas").map(Some)),
    },
    Setting {
        name: "unclean.leader.election.enable",
        format: |config| format_enum(BOOLEAN, config.unclean_leader_election),
        apply: |config, text| set(&mut config.unclean_leader_election, parse_bool(text)),
    },
    Setting {
        name: "flush.ms",
        format: |config| config.max_unsynced_age.map(format_millis),
        apply: |config, text| set(&mut config.max_unsynced_age, parse_duration_limit(text)),
    },
    Setting {
        name: "flush.messages",
        format: |config| config.max_unsynced_records.map(|count| count.to_string()),
        apply: |config, text| set(&mut config.max_unsynced_records, parse_limit(text, "records", UNLIMITED)),
    },
    Setting {
        name: "file.delete.delay.ms",
        format: |config| Some(config.file_delete_delay_ms.to_string()),
        apply: |config, text| set(&mut config.file_delete_delay_ms, parse_number(text, "milliseconds")),
    },
    Setting {
        name: "taffrail.durability",
        format: |config| format_enum(Durability::NAMES, config.partition.durability),
        apply: |config, text| set(&mut config.partition.durability, parse_enum(Durability::NAMES, text)),
    },
    Setting {
        name: "taffrail.hold.groups",
        format: |config| Some(format_group_list(&config.partition.retention.held_groups)),
        apply: |config, text| set(&mut config.partition.retention.held_groups, parse_group_list(text)),
    },
    Setting {
        name: "taffrail.hold.bytes.max",
        format: |config| Some(config.partition.retention.max_held_bytes.to_string()),
        apply: |config, text| set(&mut config.partition.retention.max_held_bytes, parse_number(text, "bytes")),
    },
    Setting {
        name: "taffrail.commits",
        format: |config| format_enum(HighWatermarkMode::NAMES, config.partition.high_watermark_mode),
        apply: |config, text| {
            set(&mut config.partition.high_watermark_mode, parse_enum(HighWatermarkMode::NAMES, text))
        },
    },
    Setting {
        name: "taffrail.flush.interval.ms",
        format: |config| Some(format_millis(config.partition.flush_interval)),
        apply: |config, text| set(&mut config.partition.flush_interval, parse_duration(text)),
    },
    Setting {
        name: "taffrail.checkpoint.interval.ms",
        format: |config| Some(format_millis(config.partition.checkpoint_interval)),
        apply: |config, text| set(&mut config.partition.checkpoint_interval, parse_duration(text)),
    },
    Setting {
        name: "taffrail.idle.after.ms",
        format: |config| Some(format_millis(config.partition.index_idle_timeout)),
        apply: |config, text| set(&mut config.partition.index_idle_timeout, parse_duration(text)),
    },
    Setting {
        name: "producer.id.expiration.ms",
        format: |config| Some(format_millis(config.partition.producer_id_expiration)),
        apply: |config, text| set(&mut config.partition.producer_id_expiration, parse_duration(text)),
    },
    Setting {
        name: "taffrail.decompressed.bytes.max",
        format: |config| Some(config.partition.max_decompressed_bytes.to_string()),
        apply: |config, text| set(&mut config.partition.max_decompressed_bytes, parse_number(text, "bytes")),
    },
    #[cfg(feature = "tiering")]
    super::tiering::ENABLE,
    #[cfg(feature = "tiering")]
    super::tiering::LOCAL_RETENTION_MS,
    #[cfg(feature = "tiering")]
    super::tiering::LOCAL_RETENTION_BYTES,
    #[cfg(feature = "tiering")]
    super::tiering::COPY_DISABLE,
    #[cfg(feature = "tiering")]
    super::tiering::DELETE_ON_DISABLE,
    #[cfg(feature = "tiering")]
    super::tiering::UPLOAD_INTERVAL_MS,
];

/// Setters for the partition count and the replication factor, which are stored separately from the settings.
const COUNTS: &[Setter<TopicConfig>] = &[
    ("num.partitions", |config, text| set(&mut config.partitions, parse_number(text, "partitions"))),
    ("replication.factor", |config, text| {
        set(&mut config.replication_factor, parse_number(text, "replicas").map(Some))
    }),
];

/// Kafka's remaining topic properties. This crate does not implement them, and accepts each only at its default value.
const UNSUPPORTED: &[Unsupported] = &[
    Unsupported {
        keys: &[("segment.jitter.ms", Some("0"))],
        reason: "segments roll at exactly the age in segment.ms; vary that between topics to spread the rolls",
    },
    Unsupported {
        keys: &[("preallocate", Some("false"))],
        reason: "the log decides by itself when to preallocate; to set disk space aside, \
                 use LogBuilder::disk_reserve_bytes",
    },
    Unsupported {
        keys: &[("max.decompressed.message.bytes", Some("2147483639"))],
        reason: "the limit applies to whole batches instead of single records; use taffrail.decompressed.bytes.max",
    },
    Unsupported {
        keys: &[
            ("leader.replication.throttled.replicas", Some("")),
            ("follower.replication.throttled.replicas", Some("")),
        ],
        reason: "a throttle belongs to a reassignment; pass it to Cluster::reassign",
    },
    Unsupported {
        keys: &[("remote.copy.lag.ms", Some("0")), ("remote.copy.lag.bytes", Some("-1"))],
        reason: "uploads do not depend on segments; choose their delay with remote.upload.interval.ms",
    },
    #[cfg(not(feature = "tiering"))]
    Unsupported {
        keys: &[
            ("remote.storage.enable", Some("false")),
            ("remote.log.copy.disable", Some("false")),
            ("remote.log.delete.on.disable", Some("false")),
            ("remote.upload.interval.ms", Some("600000")),
            ("local.retention.ms", Some("-2")),
            ("local.retention.bytes", Some("-2")),
        ],
        reason: "this build has no tiered storage; enable the Cargo feature `tiering`",
    },
    Unsupported {
        keys: &[("errors.deadletterqueue.group.enable", Some("false"))],
        reason: "there are no share groups; send failed records to an ordinary topic instead",
    },
];

/// The values of a topic's `compression.type`. "No compression" is `uncompressed` here, whereas Kafka's producer calls
/// it `none`.
const COMPRESSION: &[(&str, Option<Compression>)] = &[
    ("producer", None),
    ("uncompressed", Some(Compression::None)),
    ("gzip", Some(Compression::Gzip)),
    ("snappy", Some(Compression::Snappy)),
    ("lz4", Some(Compression::Lz4)),
    ("zstd", Some(Compression::Zstd)),
];

/// A setting that differs between two topic configurations.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct ConfigDifference {
    /// The key, as in [`TopicConfig::settings`], or `replication.factor`.
    pub setting: &'static str,
    /// The topic's current value, or `None` if it uses the log's default.
    pub existing: Option<String>,
    /// The requested value, or `None` for the log's default.
    pub requested: Option<String>,
}

impl TopicConfig {
    /// Returns the settings that differ from the defaults, as key-value pairs.
    ///
    /// Keys are Kafka's, or start with `taffrail.` if Kafka has no equivalent. The partition count and replication
    /// factor are not included.
    #[must_use]
    pub fn settings(&self) -> Vec<(&'static str, String)> {
        let default = Self::new();
        let mut settings = Vec::new();
        for setting in SETTINGS {
            let Some(value) = (setting.format)(self) else { continue };
            let default_value = (setting.format)(&default);
            if default_value.as_ref() != Some(&value) {
                settings.push((setting.name, value));
            }
        }
        settings
    }

    /// Returns text that differs between two configurations if their partition counts, replication factors or settings
    /// differ.
    pub(crate) fn fingerprint(&self) -> String {
        let mut lines = vec![format!("{} {}", self.partitions, self.replication_factor.unwrap_or(0))];
        for (name, value) in self.settings() {
            lines.push(format!("{name}={value}"));
        }
        lines.join("\n")
    }

    /// Returns every stored setting, with `None` for those that are unset.
    #[cfg(any(feature = "tools", feature = "wire"))]
    pub(crate) fn all_settings(&self) -> impl Iterator<Item = (&'static str, Option<String>)> {
        SETTINGS.iter().map(|setting| (setting.name, (setting.format)(self)))
    }

    /// Returns the Kafka properties that are accepted with only one value, each with that value.
    #[cfg(feature = "wire")]
    pub(crate) fn fixed_settings() -> impl Iterator<Item = (&'static str, &'static str)> {
        let keys = UNSUPPORTED.iter().chain(COMPRESSION_LEVELS).flat_map(|unsupported| unsupported.keys);
        keys.filter_map(|&(key, accepted)| accepted.map(|value| (key, value)))
    }

    /// Sets a value by key, in the format used by Kafka's tools and [`TopicConfig::settings`].
    ///
    /// Every topic property of Kafka 4.4 is accepted at its default value. The keys `num.partitions` and
    /// `replication.factor` are accepted too. The [guide][crate::guide::configuration] lists all keys.
    ///
    /// ```
    /// use taffrail::TopicConfig;
    /// let config = TopicConfig::new().set("retention.ms", "60000")?.set("compression.type", "producer")?;
    /// assert_eq!(config.settings(), [("retention.ms", "60000".to_owned())]);
    /// assert!(TopicConfig::new().set("retention.ms", "soon").is_err());
    /// # Ok::<(), taffrail::Error>(())
    /// ```
    ///
    /// A limit in `flush.ms` or `flush.messages` selects [`Durability::Sync`], and conflicts with [`Durability::Os`].
    /// Records are then synced before they become visible, and before [`Acks::All`](crate::Acks::All) acknowledges
    /// them. If no caller waits for a record, it is synced after [`flush_interval`](Self::flush_interval) or
    /// `flush.ms`, whichever is shorter. Unlike in Kafka, [`Acks::Leader`](crate::Acks::Leader) never waits for a sync.
    /// Setting either key to Kafka's default, which means no limit, does not affect the durability.
    ///
    /// # Errors
    ///
    /// - [`RequestError::UnknownSetting`] if the key is unknown. It names the closest valid key.
    /// - [`Error::InvalidConfig`](crate::Error::InvalidConfig) if the value is malformed or not supported. Conflicts
    ///   between settings are detected when the configuration is used.
    #[cfg_attr(not(feature = "cluster"), doc = "", doc = "[crate::guide::configuration]: crate#cargo-features")]
    pub fn set(mut self, key: &str, value: &str) -> Result<Self> {
        self.look_up_stored(key, value)
            .setters(COUNTS.iter().copied(), &mut self)
            .unsupported(UNSUPPORTED)
            .unsupported(COMPRESSION_LEVELS)
            .finish()?;
        Ok(self)
    }

    /// Calls [`set`](Self::set) for each key and value, in order.
    ///
    /// # Errors
    ///
    /// Returns the first error from `set`.
    pub fn set_all(self, settings: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Result<Self> {
        let mut config = self;
        for (key, value) in settings {
            config = config.set(key.as_ref(), value.as_ref())?;
        }
        Ok(config)
    }

    /// Returns `true` if `key` is a setting of tiered storage.
    #[cfg(any(feature = "tools", not(feature = "tiering")))]
    pub(crate) fn is_tiering_key(key: &str) -> bool {
        key.starts_with("remote.") || key.starts_with("local.retention.")
    }

    /// Applies a setting that [`Self::settings`] returned. Changes nothing on failure.
    pub(crate) fn apply(&mut self, key: &str, value: &str) -> Result<()> {
        self.look_up_stored(key, value).finish()
    }

    fn look_up_stored<'a>(&mut self, key: &'a str, value: &'a str) -> Lookup<'a> {
        let setters = SETTINGS.iter().map(|setting| (setting.name, setting.apply));
        Lookup::new("topic", key, value).setters(setters, self)
    }

    /// Returns the settings in which `requested` differs from `self`, ignoring the partition count.
    pub(crate) fn differences(&self, requested: &Self) -> Vec<ConfigDifference> {
        let mut differences = Vec::new();
        if self.replication_factor != requested.replication_factor {
            differences.push(ConfigDifference {
                setting: "replication.factor",
                existing: self.replication_factor.map(|replicas| replicas.to_string()),
                requested: requested.replication_factor.map(|replicas| replicas.to_string()),
            });
        }
        for setting in SETTINGS {
            let existing = (setting.format)(self);
            let requested = (setting.format)(requested);
            if existing != requested {
                differences.push(ConfigDifference { setting: setting.name, existing, requested });
            }
        }
        differences
    }
}

/// Parses a comma-separated list of policies, in any order.
fn parse_cleanup_policy(text: &str) -> ParseResult<CleanupPolicy> {
    if text.is_empty() {
        return Err("an empty policy is not supported; to keep all records, set retention.ms to -1".to_owned());
    }
    let mut policies: Vec<_> = text.split(',').map(str::trim).collect();
    sort_by(&mut policies, Ord::cmp);
    policies.dedup();
    parse_enum(CleanupPolicy::NAMES, &policies.join(","))
}

/// Parses a duration for which `i64::MAX` milliseconds is an ordinary value, and does not mean unlimited.
fn parse_millis(text: &str) -> ParseResult<Duration> {
    parse_number(text, "milliseconds").map(Duration::from_millis)
}

fn parse_retention_age(text: &str) -> ParseResult<Option<Duration>> {
    let millis = parse_limit(text, "milliseconds", -1)?;
    Ok(millis.map(Duration::from_millis))
}

fn format_retention_age(age: Option<Duration>) -> String {
    match age {
        Some(age) => format_millis(age),
        None => "-1".to_owned(),
    }
}

fn format_retention_bytes(bytes: Option<u64>) -> String {
    match bytes {
        Some(bytes) => bytes.to_string(),
        None => "-1".to_owned(),
    }
}

fn format_enum<T: Copy + PartialEq>(variants: &[(&'static str, T)], value: T) -> Option<String> {
    let (name, _) = variants.iter().find(|(_, other)| *other == value)?;
    Some((*name).to_owned())
}

fn format_millis(duration: Duration) -> String {
    duration.as_millis().to_string()
}

fn format_duration_limit(limit: Option<Duration>) -> String {
    match limit {
        Some(duration) => format_millis(duration),
        None => UNLIMITED.to_string(),
    }
}
