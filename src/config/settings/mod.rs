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

use std::num::{IntErrorKind, ParseIntError};
use std::str::FromStr;
use std::time::Duration;

use super::retention::{format_group_list, parse_group_list};
use super::{CleanupPolicy, Durability, HighWatermarkMode, TimestampType, TopicConfig};
use crate::error::{Error, Result};
use crate::types::Compression;

type ParseResult<T> = std::result::Result<T, String>;

/// A setting's key, with functions to format and parse its value.
struct Setting {
    name: &'static str,
    format: fn(&TopicConfig) -> Option<String>,
    apply: fn(&mut TopicConfig, &str) -> ParseResult<()>,
}

/// Kafka's value for an unlimited duration.
const UNLIMITED: i64 = i64::MAX;

const SETTINGS: &[Setting] = &[
    Setting {
        name: "cleanup.policy",
        format: |config| format_enum(CLEANUP_POLICY, config.partition.cleanup_policy),
        apply: |config, text| set(&mut config.partition.cleanup_policy, parse_enum(CLEANUP_POLICY, text)),
    },
    Setting {
        name: "retention.ms",
        format: |config| Some(config.partition.retention.age.map_or("-1".to_owned(), format_millis)),
        apply: |config, text| {
            set(
                &mut config.partition.retention.age,
                parse_limit(text, "milliseconds", -1).map(|ms| ms.map(Duration::from_millis)),
            )
        },
    },
    Setting {
        name: "retention.bytes",
        format: |config| Some(config.partition.retention.bytes.map_or("-1".to_owned(), |bytes| bytes.to_string())),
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
        format: |config| format_enum(TIMESTAMP_TYPE, config.partition.timestamp_type),
        apply: |config, text| set(&mut config.partition.timestamp_type, parse_enum(TIMESTAMP_TYPE, text)),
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
        apply: |config, text| set(&mut config.partition.min_cleanable_dirty_ratio, text.parse()),
    },
    Setting {
        name: "min.compaction.lag.ms",
        format: |config| Some(format_millis(config.partition.min_compaction_lag)),
        apply: |config, text| set(&mut config.partition.min_compaction_lag, parse_duration(text)),
    },
    Setting {
        name: "max.compaction.lag.ms",
        format: |config| Some(format_duration_limit(config.partition.max_compaction_lag)),
        apply: |config, text| set(&mut config.partition.max_compaction_lag, parse_duration_limit(text)),
    },
    Setting {
        name: "delete.retention.ms",
        format: |config| Some(format_millis(config.partition.delete_retention)),
        apply: |config, text| set(&mut config.partition.delete_retention, parse_duration(text)),
    },
    Setting {
        name: "compression.type",
        format: |config| config.compression.and_then(|compression| format_enum(COMPRESSION, compression)),
        apply: |config, text| set(&mut config.compression, parse_enum(COMPRESSION, text).map(Some)),
    },
    Setting {
        name: "min.insync.replicas",
        format: |config| config.min_insync_replicas.map(|count| count.to_string()),
        apply: |config, text| set(&mut config.min_insync_replicas, parse_number(text, "replicas").map(Some)),
    },
    Setting {
        name: "unclean.leader.election.enable",
        format: |config| format_enum(BOOLEAN, config.unclean_leader_election),
        apply: |config, text| set(&mut config.unclean_leader_election, parse_enum(BOOLEAN, text)),
    },
    Setting {
        name: "taffrail.durability",
        format: |config| format_enum(DURABILITY, config.partition.durability),
        apply: |config, text| set(&mut config.partition.durability, parse_enum(DURABILITY, text)),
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
        format: |config| format_enum(HIGH_WATERMARK_MODE, config.partition.high_watermark_mode),
        apply: |config, text| set(&mut config.partition.high_watermark_mode, parse_enum(HIGH_WATERMARK_MODE, text)),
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
];

const BOOLEAN: &[(&str, bool)] = &[("true", true), ("false", false)];

const CLEANUP_POLICY: &[(&str, CleanupPolicy)] = &[
    ("delete", CleanupPolicy::Delete),
    ("compact", CleanupPolicy::Compact),
    ("compact,delete", CleanupPolicy::CompactAndDelete),
];

const TIMESTAMP_TYPE: &[(&str, TimestampType)] =
    &[("CreateTime", TimestampType::CreateTime), ("LogAppendTime", TimestampType::LogAppendTime)];

const COMPRESSION: &[(&str, Compression)] = &[
    ("uncompressed", Compression::None),
    ("gzip", Compression::Gzip),
    ("snappy", Compression::Snappy),
    ("lz4", Compression::Lz4),
    ("zstd", Compression::Zstd),
];

const DURABILITY: &[(&str, Durability)] =
    &[("auto", Durability::Auto), ("sync", Durability::Sync), ("os", Durability::Os)];

const HIGH_WATERMARK_MODE: &[(&str, HighWatermarkMode)] =
    &[("when-stored", HighWatermarkMode::Automatic), ("by-host", HighWatermarkMode::Manual)];

/// A setting that differs between two topic configurations.
#[derive(Clone, Debug, PartialEq, Eq)]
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
        let differing = SETTINGS.iter().filter(|setting| (setting.format)(self) != (setting.format)(&default));
        differing.filter_map(|setting| Some((setting.name, (setting.format)(self)?))).collect()
    }

    /// Sets a value by key, in the format used by Kafka's tools and [`TopicConfig::settings`].
    ///
    /// ```
    /// use taffrail::TopicConfig;
    /// let config = TopicConfig::new().setting("retention.ms", "60000")?.setting("cleanup.policy", "compact")?;
    /// assert_eq!(config.settings().len(), 2);
    /// assert!(TopicConfig::new().setting("retention.ms", "soon").is_err());
    /// # Ok::<(), taffrail::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownSetting`] if the key is unknown, or [`Error::InvalidConfig`] if the value cannot be
    /// parsed. Conflicts between settings are detected when the configuration is used.
    pub fn setting(mut self, name: &str, value: &str) -> Result<Self> {
        self.apply(name, value)?;
        Ok(self)
    }

    /// Parses and applies one setting. Changes nothing on failure.
    pub(crate) fn apply(&mut self, name: &str, value: &str) -> Result<()> {
        let setting = SETTINGS.iter().find(|setting| setting.name == name);
        let setting = setting.ok_or_else(|| Error::UnknownSetting { name: name.to_owned() })?;
        (setting.apply)(self, value).map_err(|reason| Error::InvalidConfig { setting: setting.name, reason })
    }

    /// Returns the settings in which `requested` differs from `self`, ignoring the partition count.
    pub(crate) fn differences(&self, requested: &Self) -> Vec<ConfigDifference> {
        let replicas = |config: &Self| config.replication_factor.map(|replicas| replicas.to_string());
        let compare = |setting, format: &dyn Fn(&Self) -> Option<String>| {
            let (existing, requested) = (format(self), format(requested));
            (existing != requested).then_some(ConfigDifference { setting, existing, requested })
        };
        let settings = SETTINGS.iter().filter_map(|setting| compare(setting.name, &setting.format));
        compare("replication.factor", &replicas).into_iter().chain(settings).collect()
    }
}

fn set<T>(field: &mut T, value: ParseResult<T>) -> ParseResult<()> {
    *field = value?;
    Ok(())
}

fn format_enum<T: Copy + PartialEq>(variants: &[(&'static str, T)], value: T) -> Option<String> {
    variants.iter().find(|(_, other)| *other == value).map(|(name, _)| (*name).to_owned())
}

fn parse_enum<T: Copy>(variants: &[(&'static str, T)], text: &str) -> ParseResult<T> {
    let found = variants.iter().find(|(name, _)| *name == text).map(|(_, value)| *value);
    found.ok_or_else(|| {
        format!("expected one of {:?}, got {text:?}", variants.iter().map(|(name, _)| *name).collect::<Vec<_>>())
    })
}

fn parse_number<T: FromStr<Err = ParseIntError>>(text: &str, unit: &str) -> ParseResult<T> {
    text.parse().map_err(|error: ParseIntError| match error.kind() {
        IntErrorKind::PosOverflow => format!("{text} {unit} is too large"),
        _ => format!("expected a number of {unit}, got {text:?}"),
    })
}

/// Parses a non-negative integer, or returns `None` for the sentinel `unlimited`.
fn parse_limit(text: &str, unit: &str, unlimited: i64) -> ParseResult<Option<u64>> {
    match text.parse::<i64>() {
        Ok(value) if value == unlimited => Ok(None),
        Ok(value @ 0..) => Ok(Some(value.cast_unsigned())),
        _ => Err(format!("expected a number of {unit}, or {unlimited} for unlimited, got {text:?}")),
    }
}

fn parse_duration_limit(text: &str) -> ParseResult<Option<Duration>> {
    parse_limit(text, "milliseconds", UNLIMITED).map(|ms| ms.map(Duration::from_millis))
}

fn parse_duration(text: &str) -> ParseResult<Duration> {
    let limit = parse_duration_limit(text).map_err(|_| format!("expected a number of milliseconds, got {text:?}"))?;
    limit.ok_or_else(|| format!("{text} (unlimited) is not allowed"))
}

fn format_millis(duration: Duration) -> String {
    duration.as_millis().to_string()
}

fn format_duration_limit(limit: Option<Duration>) -> String {
    limit.map_or_else(|| UNLIMITED.to_string(), format_millis)
}

#[cfg(test)]
pub(crate) mod tests;
