//! Converts the settings of a broker's topic to a [`TopicConfig`].
//!
//! The defaults in `server.properties` are not stored in the broker's directory. Retention is therefore unlimited
//! unless the metadata log sets it.

use super::metadata::{BrokerMetadata, Settings};
use super::report::SkippedSetting;
use crate::config::settings::table::SETTINGS;
use crate::config::{Retention, TopicConfig};
use crate::error::Error;
use crate::types::NodeId;

/// The setting to apply before the others, because it determines whether `max.compaction.lag.ms` is valid.
const APPLIED_FIRST: &str = "min.compaction.lag.ms";

/// Returns the configuration of `topic` on `broker`. Adds the settings that cannot be carried over to `skipped`.
pub(super) fn topic_config(
    metadata: &BrokerMetadata,
    broker: NodeId,
    topic: &str,
    skipped: &mut Vec<SkippedSetting>,
) -> TopicConfig {
    let settings = effective_settings(metadata, broker, topic);
    let mut skip = |name: &str, reason: String| {
        let value = settings.get(name).cloned();
        skipped.push(SkippedSetting { topic: topic.to_owned(), name: name.to_owned(), value, reason });
    };
    let mut ordered: Vec<_> = settings.iter().collect();
    ordered.sort_by_key(|(name, _)| name.as_str() != APPLIED_FIRST);
    let mut config = TopicConfig::new();
    for (name, value) in ordered {
        match apply(config.clone(), name, value.trim()) {
            Ok(changed) => config = changed,
            Err(reason) => skip(name, reason),
        }
    }
    // Kafka's empty policy neither deletes nor compacts. It has no equivalent other than unlimited retention.
    if settings.get("cleanup.policy").is_some_and(|policy| policy.trim().is_empty()) {
        return config.retention(Retention::forever());
    }
    if config.partition.cleanup_policy.deletes() && !settings.contains_key("retention.ms") {
        let reason = "the broker's default is not stored in its directory, so records are kept regardless of their age";
        skip("retention.ms", reason.to_owned());
    }
    config
}

/// Merges the cluster's defaults, the broker's defaults and the topic's settings, in increasing order of precedence.
fn effective_settings(metadata: &BrokerMetadata, broker: NodeId, topic: &str) -> Settings {
    let mut settings = Settings::new();
    // The empty name stands for the defaults of all brokers, which those of this broker override.
    for resource_name in [String::new(), broker.0.to_string()] {
        let Some(defaults) = metadata.broker_settings.get(&resource_name) else { continue };
        for setting in SETTINGS {
            if let Some(value) = setting.broker_key.and_then(|key| defaults.get(key)) {
                settings.insert(setting.key.to_owned(), value.clone());
            }
        }
    }
    if let Some(overrides) = metadata.topic_settings.get(topic) {
        settings.extend(overrides.clone());
    }
    settings
}

/// Applies one of Kafka's settings, or returns the reason why that is not possible.
fn apply(config: TopicConfig, name: &str, value: &str) -> Result<TopicConfig, String> {
    let is_unlimited = value.parse() == Ok(i64::MAX);
    match (name, value) {
        // These values need no change: `config` starts with unlimited retention, the imported log has one replica, and
        // `topic_config` handles an empty cleanup policy.
        ("min.insync.replicas", "1") | ("cleanup.policy", "") => return Ok(config),
        ("retention.ms" | "retention.bytes", _) if is_unlimited || value.starts_with('-') => return Ok(config),
        ("min.insync.replicas", _) => return Err("a standalone log has only one replica".to_owned()),
        _ if TopicConfig::is_tiering_key(name) && !is_default(name, value) => {
            return Err("records in tiered storage are not imported".to_owned());
        }
        _ => {}
    }
    let to_reason = |error: Error| match error {
        Error::UnknownSetting { .. } => "there is no equivalent setting".to_owned(),
        other => other.to_string(),
    };
    let config = config.set(name, value).map_err(to_reason)?;
    config.validate().map_err(to_reason)?;
    Ok(config)
}

fn is_default(name: &str, value: &str) -> bool {
    TopicConfig::new().set(name, value).is_ok_and(|config| config.to_description() == TopicConfig::new())
}
