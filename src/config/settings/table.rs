//! The table of topic settings. Parsing, storage, the Kafka protocol, imports and exports all follow from its rows.
//!
//! Keys are Kafka's, except for `taffrail.*` and `remote.upload.interval.ms`.
//!
//! | Value | Format |
//! |---|---|
//! | duration | whole milliseconds |
//! | unlimited | `-1` for retention, otherwise 9223372036854775807 |
//! | group list | comma-separated names, with commas and backslashes escaped by a backslash |
//! | enum | Kafka's value, or a kebab-case name |
//!
//! A row starts with `kafka` if Kafka's topics have the setting, followed by Kafka's type and range, and otherwise with
//! `own`. The other parts are optional:
//!
//! | Part | Meaning |
//! |---|---|
//! | `rust_name` | The method of `TopicConfig` that sets it |
//! | `broker_key` | The setting of a Kafka broker that holds its default |
//! | `format`, `parse` | Convert its field to text and back |
//! | `unset` | The value that is shown if `format` returns none |
//! | `closest` | Replaces a value that only Kafka allows with the most similar valid one |
//! | `support` | Who may choose a value other than the default |
//! | `client_range` | The values that a Kafka client may choose |
//! | `safe_for_internal_topics` | A Kafka client may also change it for an internal topic |
//!
//! The text in `support` is advice for those who may *not* choose a value. With `KafkaClients("use segment.bytes")`, a
//! Kafka client may choose one, and `TopicConfig::set` fails with that advice.
//!
//! A row without `parse` has no field. If a Kafka client may set it, the value is stored, but has no effect.
//!
//! A row that only Kafka clients may set has no `format`, even if it has a field, as `segment.jitter.ms` does. That
//! keeps it out of `TopicConfig::settings`, which lists values in the form that `TopicConfig::set` accepts.

use std::time::Duration;

use super::kafka_type::KafkaType::{self, Boolean, CleanupPolicies, GzipLevel, Int, Long, OneOf, Replicas};
use super::setting::Setting;
use super::setting::Support::{self, Everyone, KafkaClients, Nobody};
use super::tiering::{format_local_limit, parse_local_age, parse_local_limit, to_millis};
use super::{
    BOOLEAN, NO_COMPRESSION_LEVELS, ParseResult, UNLIMITED, parse_bool, parse_duration, parse_duration_limit,
    parse_enum, parse_limit, parse_number, set, unknown_setting,
};
use crate::config::retention::{format_group_list, parse_group_list};
use crate::config::{CleanupPolicy, Durability, MIN_INDEX_BYTES, MIN_SEGMENT_BYTES, Ratio, TimestampType};
use crate::error::Result;
use crate::types::{Compression, Named, ParseError};

/// Every topic setting. If two rows set the same field, the later one takes precedence.
pub(crate) static SETTINGS: &[Setting] = &[
    Setting::kafka("cleanup.policy", CleanupPolicies)
        .rust_name("cleanup_policy")
        .broker_key("log.cleanup.policy")
        .format(|config| format_enum(CleanupPolicy::NAMES, config.partition.cleanup_policy))
        .parse(|config, text| set(&mut config.partition.cleanup_policy, parse_cleanup_policy(text)))
        .closest(|text| substitute(text, "", "delete")),
    Setting::kafka("retention.ms", Long(-1..=i64::MAX))
        .rust_name("retention")
        .broker_key("log.retention.ms")
        .format(|config| Some(format_retention_age(config.partition.retention.age)))
        .parse(|config, text| set(&mut config.partition.retention.age, parse_retention_age(text))),
    Setting::kafka("retention.bytes", Long(i64::MIN..=i64::MAX))
        .rust_name("retention")
        .broker_key("log.retention.bytes")
        .format(|config| Some(format_retention_bytes(config.partition.retention.bytes)))
        .parse(|config, text| set(&mut config.partition.retention.bytes, parse_limit(text, "bytes", -1)))
        .closest(|text| at_least(text, -1)),
    Setting::kafka("segment.bytes", Int(1 << 20..=MAX_INT))
        .rust_name("segment_bytes")
        .broker_key("log.segment.bytes")
        .format(|config| Some(config.partition.segment_bytes.to_string()))
        .parse(|config, text| set(&mut config.partition.segment_bytes, parse_number(text, "bytes"))),
    Setting::kafka("segment.ms", Long(1..=i64::MAX))
        .rust_name("max_segment_age")
        .broker_key("log.roll.ms")
        .format(|config| Some(format_duration_limit(config.partition.max_segment_age)))
        .parse(|config, text| set(&mut config.partition.max_segment_age, parse_duration_limit(text)))
        .safe_for_internal_topics(),
    Setting::kafka("segment.index.bytes", Int(4..=MAX_INT))
        .rust_name("segment_index_bytes")
        .broker_key("log.index.size.max.bytes")
        .format(|config| Some(config.partition.segment_index_bytes.to_string()))
        .parse(|config, text| set(&mut config.partition.segment_index_bytes, parse_number(text, "bytes")))
        .closest(|text| at_least(text, MIN_INDEX_BYTES.into())),
    Setting::kafka("index.interval.bytes", Int(0..=MAX_INT))
        .rust_name("index_interval_bytes")
        .broker_key("log.index.interval.bytes")
        .format(|config| Some(config.partition.index_interval_bytes.to_string()))
        .parse(|config, text| set(&mut config.partition.index_interval_bytes, parse_number(text, "bytes"))),
    Setting::kafka("max.message.bytes", Int(0..=MAX_INT))
        .rust_name("max_message_bytes")
        .broker_key("message.max.bytes")
        .format(|config| Some(config.partition.max_message_bytes.to_string()))
        .parse(|config, text| set(&mut config.partition.max_message_bytes, parse_number(text, "bytes")))
        .closest(|text| at_least(text, MIN_SEGMENT_BYTES.into())),
    Setting::kafka("message.timestamp.type", OneOf(&["CreateTime", "LogAppendTime"]))
        .rust_name("timestamp_type")
        .broker_key("log.message.timestamp.type")
        .format(|config| format_enum(TimestampType::NAMES, config.partition.timestamp_type))
        .parse(|config, text| set(&mut config.partition.timestamp_type, parse_enum(TimestampType::NAMES, text))),
    Setting::kafka("message.timestamp.before.max.ms", Long(0..=i64::MAX))
        .rust_name("max_timestamp_before")
        .broker_key("log.message.timestamp.before.max.ms")
        .format(|config| Some(format_duration_limit(config.partition.max_timestamp_before)))
        .parse(|config, text| set(&mut config.partition.max_timestamp_before, parse_duration_limit(text))),
    Setting::kafka("message.timestamp.after.max.ms", Long(0..=i64::MAX))
        .rust_name("max_timestamp_after")
        .broker_key("log.message.timestamp.after.max.ms")
        .format(|config| Some(format_duration_limit(config.partition.max_timestamp_after)))
        .parse(|config, text| set(&mut config.partition.max_timestamp_after, parse_duration_limit(text))),
    // Kafka accepts NaN, which no dirty ratio exceeds. No dirty ratio exceeds 1 either, so 1 replaces NaN.
    Setting::kafka("min.cleanable.dirty.ratio", KafkaType::Ratio)
        .rust_name("min_cleanable_dirty_ratio")
        .broker_key("log.cleaner.min.cleanable.ratio")
        .format(|config| Some(config.partition.min_cleanable_dirty_ratio.to_string()))
        .parse(|config, text| set(&mut config.partition.min_cleanable_dirty_ratio, parse_ratio(text)))
        .closest(|text| substitute(text, "NaN", "1"))
        .safe_for_internal_topics(),
    Setting::kafka("min.compaction.lag.ms", Long(0..=i64::MAX))
        .rust_name("min_compaction_lag")
        .broker_key("log.cleaner.min.compaction.lag.ms")
        .format(|config| Some(format_millis(config.partition.min_compaction_lag)))
        .parse(|config, text| set(&mut config.partition.min_compaction_lag, parse_millis(text)))
        .safe_for_internal_topics(),
    Setting::kafka("max.compaction.lag.ms", Long(1..=i64::MAX))
        .rust_name("max_compaction_lag")
        .broker_key("log.cleaner.max.compaction.lag.ms")
        .format(|config| Some(format_duration_limit(config.partition.max_compaction_lag)))
        .parse(|config, text| set(&mut config.partition.max_compaction_lag, parse_duration_limit(text)))
        .safe_for_internal_topics(),
    Setting::kafka("delete.retention.ms", Long(0..=i64::MAX))
        .rust_name("delete_retention")
        .broker_key("log.cleaner.delete.retention.ms")
        .format(|config| Some(format_millis(config.partition.delete_retention)))
        .parse(|config, text| set(&mut config.partition.delete_retention, parse_millis(text))),
    Setting::kafka("compression.type", OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]))
        .rust_name("compression")
        .broker_key("compression.type")
        .format(|config| config.compression.and_then(|compression| format_enum(COMPRESSION, Some(compression))))
        .parse(|config, text| set(&mut config.compression, parse_enum(COMPRESSION, text)))
        .unset("producer"),
    Setting::kafka(MIN_INSYNC_REPLICAS, Int(1..=MAX_INT))
        .rust_name("min_insync_replicas")
        .broker_key("min.insync.replicas")
        .format(|config| config.min_insync_replicas.map(|count| count.to_string()))
        .parse(|config, text| set(&mut config.min_insync_replicas, parse_number(text, "replicas").map(Some)))
        .safe_for_internal_topics(),
    Setting::kafka("unclean.leader.election.enable", Boolean)
        .rust_name("unclean_leader_election")
        .broker_key("unclean.leader.election.enable")
        .format(|config| format_enum(BOOLEAN, config.unclean_leader_election))
        .parse(|config, text| set(&mut config.unclean_leader_election, parse_bool(text)))
        .safe_for_internal_topics(),
    Setting::kafka("flush.ms", Long(0..=i64::MAX))
        .broker_key("log.flush.interval.ms")
        .format(|config| config.max_unsynced_age.map(format_millis))
        .parse(|config, text| set(&mut config.max_unsynced_age, parse_duration_limit(text)))
        .unset("9223372036854775807"),
    Setting::kafka("flush.messages", Long(1..=i64::MAX))
        .broker_key("log.flush.interval.messages")
        .format(|config| config.max_unsynced_records.map(|count| count.to_string()))
        .parse(|config, text| set(&mut config.max_unsynced_records, parse_limit(text, "records", UNLIMITED)))
        .unset("9223372036854775807"),
    Setting::kafka("file.delete.delay.ms", Long(0..=i64::MAX))
        .format(|config| Some(config.file_delete_delay_ms.to_string()))
        .parse(|config, text| set(&mut config.file_delete_delay_ms, parse_number(text, "milliseconds"))),
    Setting::own("taffrail.durability")
        .rust_name("durability")
        .format(|config| format_enum(Durability::NAMES, config.partition.durability))
        .parse(|config, text| set(&mut config.partition.durability, parse_enum(Durability::NAMES, text)))
        .safe_for_internal_topics(),
    Setting::own("taffrail.hold.groups")
        .rust_name("hold_for_groups")
        .format(|config| Some(format_group_list(&config.partition.retention.held_groups)))
        .parse(|config, text| set(&mut config.partition.retention.held_groups, parse_group_list(text))),
    Setting::own("taffrail.hold.bytes.max")
        .rust_name("hold_for_groups")
        .format(|config| Some(config.partition.retention.max_held_bytes.to_string()))
        .parse(|config, text| set(&mut config.partition.retention.max_held_bytes, parse_number(text, "bytes"))),
    // The next three rows limit the values of Kafka clients. Short intervals keep the background threads busy, and long
    // ones keep memory and files in use.
    Setting::own("taffrail.flush.interval.ms")
        .rust_name("flush_interval")
        .format(|config| Some(format_millis(config.partition.flush_interval)))
        .parse(|config, text| set(&mut config.partition.flush_interval, parse_duration(text)))
        .client_range(0..=60_000),
    Setting::own("taffrail.checkpoint.interval.ms")
        .rust_name("checkpoint_interval")
        .format(|config| Some(format_millis(config.partition.checkpoint_interval)))
        .parse(|config, text| set(&mut config.partition.checkpoint_interval, parse_duration(text)))
        .client_range(1000..=3_600_000),
    Setting::own("taffrail.idle.after.ms")
        .rust_name("index_idle_timeout")
        .format(|config| Some(format_millis(config.partition.index_idle_timeout)))
        .parse(|config, text| set(&mut config.partition.index_idle_timeout, parse_duration(text)))
        .client_range(1000..=3_600_000),
    Setting::own("producer.id.expiration.ms")
        .rust_name("producer_id_expiration")
        .broker_key("producer.id.expiration.ms")
        .format(|config| Some(format_millis(config.partition.producer_id_expiration)))
        .parse(|config, text| set(&mut config.partition.producer_id_expiration, parse_duration(text))),
    Setting::own("taffrail.decompressed.bytes.max")
        .rust_name("max_decompressed_bytes")
        .format(|config| Some(config.partition.max_decompressed_bytes.to_string()))
        .parse(|config, text| set(&mut config.partition.max_decompressed_bytes, parse_number(text, "bytes"))),
    Setting::kafka("remote.storage.enable", Boolean)
        .rust_name("remote_storage")
        .format(|config| Some(config.tiering.is_enabled.to_string()))
        .parse(|config, text| set(&mut config.tiering.is_enabled, parse_bool(text)))
        .support(if cfg!(feature = "tiering") { Everyone } else { NO_TIERING }),
    Setting::kafka("local.retention.ms", Long(-2..=i64::MAX))
        .rust_name("local_retention_age")
        .broker_key("log.local.retention.ms")
        .format(|config| Some(format_local_limit(config.tiering.local_age.map(to_millis))))
        .parse(|config, text| set(&mut config.tiering.local_age, parse_local_age(text))),
    Setting::kafka("local.retention.bytes", Long(-2..=i64::MAX))
        .rust_name("local_retention_bytes")
        .broker_key("log.local.retention.bytes")
        .format(|config| Some(format_local_limit(config.tiering.local_bytes)))
        .parse(|config, text| set(&mut config.tiering.local_bytes, parse_local_limit(text, "bytes"))),
    Setting::kafka("remote.log.copy.disable", Boolean)
        .format(|config| Some(config.tiering.is_copy_disabled.to_string()))
        .parse(|config, text| set(&mut config.tiering.is_copy_disabled, parse_bool(text))),
    Setting::kafka("remote.log.delete.on.disable", Boolean)
        .format(|config| Some(config.tiering.deletes_on_disable.to_string()))
        .parse(|config, text| set(&mut config.tiering.deletes_on_disable, parse_bool(text))),
    Setting::own("remote.upload.interval.ms")
        .rust_name("upload_interval")
        .format(|config| Some(format_millis(config.tiering.upload_interval)))
        .parse(|config, text| set(&mut config.tiering.upload_interval, parse_duration(text)))
        .client_range(100..=i64::MAX.cast_unsigned()),
    Setting::kafka(INTERNAL_SEGMENT_BYTES, Int(i32::MIN as i64..=MAX_INT))
        .parse(|config, text| set(&mut config.partition.segment_bytes, parse_number(text, "bytes")))
        .closest(|text| at_least(text, MIN_SEGMENT_BYTES.into()))
        .support(KafkaClients("use segment.bytes")),
    Setting::kafka("segment.jitter.ms", Long(0..=i64::MAX))
        .parse(|config, text| set(&mut config.partition.segment_jitter_ms, parse_number(text, "milliseconds")))
        .unset("0")
        .support(KafkaClients("vary segment.ms between topics to spread the rolls")),
    Setting::kafka("compression.gzip.level", GzipLevel).unset("-1").support(LEVEL),
    Setting::kafka("compression.lz4.level", Int(1..=17)).unset("9").support(LEVEL),
    Setting::kafka("compression.zstd.level", Int(-131_072..=22)).unset("3").support(LEVEL),
    Setting::kafka("preallocate", Boolean)
        .unset("false")
        .support(KafkaClients("to set disk space aside, use LogBuilder::disk_reserve_bytes")),
    Setting::kafka("leader.replication.throttled.replicas", Replicas).support(THROTTLE),
    Setting::kafka("follower.replication.throttled.replicas", Replicas).support(THROTTLE),
    Setting::kafka("remote.copy.lag.ms", Long(-1..=i64::MAX)).unset("0").support(COPY_LAG),
    Setting::kafka("remote.copy.lag.bytes", Long(-1..=i64::MAX)).unset("-1").support(COPY_LAG),
    Setting::kafka("errors.deadletterqueue.group.enable", Boolean)
        .unset("false")
        .support(Nobody("there are no share groups; send failed records to an ordinary topic instead")),
    Setting::kafka("max.decompressed.message.bytes", Int(1..=2_147_483_639))
        .unset("2147483639")
        .support(Nobody("only whole batches have a limit; use taffrail.decompressed.bytes.max")),
];

pub(crate) const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";
/// Takes precedence over `segment.bytes`. A Kafka client must set that to at least 1 MiB, but may set this to any
/// `int`. A value below [`MIN_SEGMENT_BYTES`] acts as that minimum. Kafka describes this setting only while it is set.
pub(crate) const INTERNAL_SEGMENT_BYTES: &str = "internal.segment.bytes";

const MAX_INT: i64 = i32::MAX as i64;

const NO_TIERING: Support = Nobody("this build has no tiered storage; enable the Cargo feature `tiering`");
const LEVEL: Support = KafkaClients(NO_COMPRESSION_LEVELS);
const THROTTLE: Support = KafkaClients("a throttle belongs to a reassignment; pass it to Cluster::reassign");
const COPY_LAG: Support = KafkaClients("choose the delay of uploads with remote.upload.interval.ms");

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

pub(crate) fn find(key: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.key == key)
}

/// Like [`find`], but the error names the closest valid key.
pub(crate) fn get(key: &str) -> Result<&'static Setting> {
    find(key).ok_or_else(|| unknown_setting("topic", key, &keys()))
}

pub(super) fn keys() -> Vec<&'static str> {
    SETTINGS.iter().map(|setting| setting.key).collect()
}

/// Returns the settings that a method of `TopicConfig` sets.
pub(crate) fn set_by(rust_name: &str) -> Vec<&'static Setting> {
    SETTINGS.iter().filter(|setting| setting.rust_name == Some(rust_name)).collect()
}

fn at_least(text: &str, min: i64) -> String {
    if text.parse().is_ok_and(|number: i64| number < min) { min.to_string() } else { text.to_owned() }
}

fn substitute(text: &str, from: &str, to: &str) -> String {
    if text == from { to.to_owned() } else { text.to_owned() }
}

/// Parses a comma-separated list of policies, in any order.
fn parse_cleanup_policy(text: &str) -> ParseResult<CleanupPolicy> {
    if text.is_empty() {
        return Err("an empty policy is not supported; to keep all records, set retention.ms to -1".to_owned());
    }
    let mut policies: Vec<_> = text.split(',').map(|policy| policy.trim().to_ascii_lowercase()).collect();
    policies.sort_unstable();
    policies.dedup();
    parse_enum(CleanupPolicy::NAMES, &policies.join(","))
}

/// Parses a duration in milliseconds. The three parsers of durations differ in how they treat `i64::MAX`:
///
/// - This one accepts it as an ordinary duration.
/// - [`parse_duration_limit`] returns `None`, which means unlimited.
/// - [`parse_duration`] rejects it.
fn parse_millis(text: &str) -> ParseResult<Duration> {
    let millis: u64 = parse_number(text, "milliseconds")?;
    if i64::try_from(millis).is_err() {
        return Err(format!("{text} milliseconds is too large"));
    }
    Ok(Duration::from_millis(millis))
}

fn parse_ratio(text: &str) -> ParseResult<Ratio> {
    text.parse().map_err(|error: ParseError| format!("{}, got {text:?}", error.reason))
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
