//! Converts between a [`TopicConfig`] and Kafka's view of it: the server's defaults, and the topic's overrides.
//!
//! A `TopicConfig` holds the *effective* value of every setting, and the overrides as clients gave them. If those
//! overrides and the server's defaults do not explain an effective value, then the application has set it, or the
//! defaults have changed. Such a value counts as an override too, so that no request changes it without naming it.

use super::definitions::{Definition, split_list};
use super::limits::limit_own_setting;
use crate::config::client_overrides::ClientOverrides;
use crate::config::{ClusterConfig, MIN_INDEX_BYTES, MIN_SEGMENT_BYTES, Ratio, TopicConfig};
use crate::error::{Error, Result};
use crate::log::metadata::state_machine::default_min_isr;
use crate::protocol::DescribedConfig;
use crate::util::collections::{SortedMap, SortedSet};
use crate::wire::codes;
use crate::wire::context::RequestContext;

// The sources of a value.
const DYNAMIC_TOPIC_CONFIG: i8 = 1;
const STATIC_BROKER_CONFIG: i8 = 4;
const DEFAULT_CONFIG: i8 = 5;

/// The type of the settings that Kafka does not have.
const STRING_TYPE: i8 = 2;

const UNLIMITED: &str = "9223372036854775807";

/// Replaces `segment.bytes`, and has no minimum. It is described only while it is set.
const INTERNAL_SEGMENT_BYTES: &str = "internal.segment.bytes";

/// The settings of one topic, as Kafka clients read and change them.
pub(in crate::wire) struct TopicSettings {
    config: TopicConfig,
    defaults: SortedMap<&'static str, String>,
    overrides: SortedMap<String, String>,
    /// The replication factor, or the highest possible one if the controller has yet to choose it.
    replicas: u32,
    is_cluster: bool,
    max_decompressed_bytes: usize,
}

impl TopicSettings {
    /// Returns the settings of a new topic. `config` has the server's defaults, and the topic's replication factor.
    pub(in crate::wire) fn without_overrides(context: &RequestContext, config: TopicConfig) -> Self {
        let nodes = context.node().metadata().image().assignable_nodes().count();
        let replicas = config.replication_factor.unwrap_or(u32::try_from(nodes).unwrap_or(u32::MAX).max(1));
        let defaults = described_values(&context.config().topic_defaults, replicas).into_iter().collect();
        let is_cluster = context.node().env().cluster().is_some();
        let max_decompressed_bytes = context.config().max_decompressed_bytes();
        Self { config, defaults, overrides: SortedMap::new(), replicas, is_cluster, max_decompressed_bytes }
    }

    /// Returns the settings of an existing topic.
    pub(super) fn of(context: &RequestContext, config: &TopicConfig) -> Self {
        let mut settings = Self::without_overrides(context, config.clone());
        for (name, value) in config.client_overrides.iter() {
            settings.overrides.insert(name.to_owned(), value.to_owned());
        }
        // The first pass can replace an override that was hiding other settings, such as an empty cleanup policy.
        settings.override_unexplained_values();
        settings.override_unexplained_values();
        settings
    }

    fn override_unexplained_values(&mut self) {
        for (name, value) in effective_values(&self.config, self.replicas) {
            if self.effective_value(name) == value {
                continue;
            }
            if name == "segment.bytes" {
                self.delete(INTERNAL_SEGMENT_BYTES);
            }
            if self.is_disabled_by_policy(name) {
                self.delete("cleanup.policy");
            }
            self.overrides.insert(name.to_owned(), value);
        }
    }

    pub(in crate::wire) fn set(&mut self, name: &str, value: &str) -> Result<()> {
        check_length(name, value)?;
        let value = match Definition::of(name) {
            Some(definition) => definition.normalize(value).map_err(|reason| invalid(name, &reason))?,
            None => limit_own_setting(name, normalize_own_setting(name, value)?, self.max_decompressed_bytes)?,
        };
        // Applications rely on the effect of these settings, so reject a value that this build would only store.
        if matches!(name, "remote.storage.enable" | "max.decompressed.message.bytes") {
            let _supported = TopicConfig::new().set(name, &value)?;
        }
        self.overrides.insert(name.to_owned(), value);
        Ok(())
    }

    pub(super) fn delete(&mut self, name: &str) {
        self.overrides.remove(name);
    }

    /// Deletes the overrides of Kafka's settings. Those of this crate's own settings remain, because a client that
    /// replaces all settings does not know them.
    pub(super) fn reset(&mut self) {
        self.overrides.retain(|name, _| Definition::of(name).is_none());
    }

    /// Adds the `items` that the list does not have yet.
    pub(super) fn append(&mut self, name: &str, items: &str) -> Result<()> {
        check_length(name, items)?;
        let mut list = self.list(name)?;
        let mut seen: SortedSet<_> = list.iter().copied().collect();
        for item in split_list(items) {
            let is_new = seen.insert(item);
            if is_new {
                list.push(item);
            }
        }
        let value = list.join(",");
        self.set(name, &value)
    }

    pub(super) fn subtract(&mut self, name: &str, items: &str) -> Result<()> {
        check_length(name, items)?;
        let items: SortedSet<_> = split_list(items).into_iter().collect();
        let mut list = self.list(name)?;
        list.retain(|item| !items.contains(item));
        let value = list.join(",");
        self.set(name, &value)
    }

    fn list(&self, name: &str) -> Result<Vec<&str>> {
        match Definition::of(name) {
            Some(definition) if definition.is_list() => Ok(split_list(self.value(name))),
            _ => Err(invalid(name, "it is not a list")),
        }
    }

    pub(super) fn describe(&self) -> Vec<DescribedConfig> {
        let mut built_in = described_values(&TopicConfig::new(), self.replicas);
        if self.overrides.contains_key(INTERNAL_SEGMENT_BYTES) {
            built_in.push((INTERNAL_SEGMENT_BYTES, String::new()));
        }
        let mut entries = Vec::new();
        for (name, built_in_value) in built_in {
            let value = self.value(name);
            let config_source = if self.overrides.contains_key(name) {
                DYNAMIC_TOPIC_CONFIG
            } else if value == built_in_value {
                DEFAULT_CONFIG
            } else {
                STATIC_BROKER_CONFIG
            };
            let definition = Definition::of(name);
            entries.push(DescribedConfig {
                name: name.to_owned(),
                value: Some(value.to_owned()),
                // Kafka would reject this crate's own settings. MirrorMaker 2 does not copy those that are read-only.
                read_only: definition.is_none(),
                config_source,
                config_type: definition.as_ref().map_or(STRING_TYPE, Definition::type_code),
                ..DescribedConfig::default()
            });
        }
        entries
    }

    pub(in crate::wire) fn to_config(&self) -> Result<TopicConfig> {
        let mut config = self.config.clone();
        for (name, previous) in effective_values(&self.config, self.replicas) {
            let value = self.effective_value(name);
            if value != previous || self.overrides.contains_key(name) {
                config.apply(name, &value)?;
            }
        }
        // The controller may know more nodes. It must not choose more replicas than the minimum ISR was limited to.
        if self.is_cluster && self.effective_value("min.insync.replicas") != self.value("min.insync.replicas") {
            config.replication_factor = Some(self.replicas);
        }
        config.client_overrides = ClientOverrides::new();
        for (name, value) in &self.overrides {
            // Only the application can have set a longer value, so the effective value represents it.
            if value.len() <= ClientOverrides::MAX_VALUE_BYTES {
                config.client_overrides.push(name, value);
            }
        }
        Ok(config)
    }

    /// Returns the value that clients see.
    fn value(&self, name: &str) -> &str {
        self.overrides.get(name).or(self.defaults.get(name)).map_or("", String::as_str)
    }

    /// Returns the value with which the log behaves most like Kafka does with [`Self::value`].
    fn effective_value(&self, name: &str) -> String {
        if self.is_disabled_by_policy(name) {
            return "-1".to_owned();
        }
        let value = self.value(name);
        match (name, value) {
            ("cleanup.policy", "") => "delete".to_owned(),
            ("cleanup.policy", "delete,compact") => "compact,delete".to_owned(),
            ("max.message.bytes", _) if self.is_cluster => {
                let max = i64::try_from(ClusterConfig::MAX_BATCH_BYTES).unwrap_or(i64::MAX);
                clamp(value, MIN_SEGMENT_BYTES.into(), max)
            }
            ("max.message.bytes", _) => clamp(value, MIN_SEGMENT_BYTES.into(), i64::MAX),
            // No dirty ratio exceeds NaN, and none exceeds 1.
            ("min.cleanable.dirty.ratio", _) => value.parse().unwrap_or(Ratio::new(1.0)).to_string(),
            ("min.insync.replicas", _) => clamp(value, 1, self.replicas.into()),
            ("retention.bytes", _) => clamp(value, -1, i64::MAX),
            ("segment.bytes", _) if self.overrides.contains_key(INTERNAL_SEGMENT_BYTES) => {
                clamp(self.value(INTERNAL_SEGMENT_BYTES), MIN_SEGMENT_BYTES.into(), i64::MAX)
            }
            ("segment.index.bytes", _) => clamp(value, MIN_INDEX_BYTES.into(), i64::MAX),
            ("taffrail.durability", "os") if self.has_flush_limit() => "auto".to_owned(),
            _ => value.to_owned(),
        }
    }

    /// Returns `true` for the retention limits if the cleanup policy is empty, which keeps all records.
    fn is_disabled_by_policy(&self, name: &str) -> bool {
        matches!(name, "retention.ms" | "retention.bytes") && self.value("cleanup.policy").is_empty()
    }

    fn has_flush_limit(&self) -> bool {
        self.value("flush.ms") != UNLIMITED || self.value("flush.messages") != UNLIMITED
    }
}

/// Returns the settings that `config` has fields for. An unset one gets the value that Kafka's clients expect.
fn effective_values(config: &TopicConfig, replicas: u32) -> Vec<(&'static str, String)> {
    let value_if_unset = |name| match name {
        "compression.type" => "producer".to_owned(),
        "min.insync.replicas" => default_min_isr(replicas).to_string(),
        _ => UNLIMITED.to_owned(),
    };
    config.all_settings().map(|(name, value)| (name, value.unwrap_or_else(|| value_if_unset(name)))).collect()
}

/// Returns [`effective_values`], and the defaults of Kafka's other settings.
fn described_values(config: &TopicConfig, replicas: u32) -> Vec<(&'static str, String)> {
    let mut values = effective_values(config, replicas);
    values.extend(TopicConfig::fixed_settings().map(|(name, value)| (name, value.to_owned())));
    values
}

/// Validates a setting that Kafka does not have, and returns its value as the log formats it.
fn normalize_own_setting(name: &str, value: &str) -> Result<String> {
    let config = TopicConfig::new().set(name, value)?;
    match described_values(&config, 1).into_iter().find(|(other, _)| *other == name) {
        Some((_, value)) => Ok(value),
        None => Err(invalid(name, "it is not a setting of a topic")),
    }
}

fn check_length(name: &str, value: &str) -> Result<()> {
    if value.len() > ClientOverrides::MAX_VALUE_BYTES {
        return Err(invalid(name, &format!("the value exceeds {} bytes", ClientOverrides::MAX_VALUE_BYTES)));
    }
    Ok(())
}

fn clamp(value: &str, min: i64, max: i64) -> String {
    match value.parse::<i64>() {
        Ok(number) => number.min(max).max(min).to_string(),
        Err(_) => value.to_owned(),
    }
}

pub(in crate::wire) fn invalid(name: &str, reason: &str) -> Error {
    codes::with_message(&codes::INVALID_CONFIG, format_args!("invalid setting {name}: {reason}"))
}
