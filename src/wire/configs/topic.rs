//! Describes and changes the settings of a topic for Kafka clients.

use crate::config::settings::kafka_type::{KafkaType, split_list};
use crate::config::settings::setting::{Setting, Support};
use crate::config::settings::table::{self, INTERNAL_SEGMENT_BYTES, MIN_INSYNC_REPLICAS, SETTINGS};
use crate::config::{SettingValues, TopicConfig, default_min_isr, invalid_setting};
use crate::error::Result;
use crate::metadata::internal_topics::internal_topic_config;
use crate::protocol::DescribedConfig;
use crate::util::collections::SortedSet;
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::security::{Operation, Resource};

// The sources of a value.
const DYNAMIC_TOPIC_CONFIG: i8 = 1;
pub(super) const STATIC_BROKER_CONFIG: i8 = 4;
const DEFAULT_CONFIG: i8 = 5;

/// The type of the settings that Kafka does not have.
const STRING_TYPE: i8 = 2;

/// The longest string in Kafka's protocol.
const MAX_VALUE_BYTES: usize = i16::MAX as usize;

/// A client's changes to the *overrides* of one topic: the settings that were set for the topic itself, as opposed to
/// the defaults with which it was created.
pub(in crate::wire) struct ConfigEditor<'a> {
    context: &'a RequestContext,
    /// The configuration before the changes. For a new topic, it has the server's defaults.
    current: &'a TopicConfig,
    overrides: SettingValues,
}

impl<'a> ConfigEditor<'a> {
    pub(in crate::wire) fn new(context: &'a RequestContext, current: &'a TopicConfig) -> Self {
        Self { context, current, overrides: current.overrides().clone() }
    }

    pub(in crate::wire) fn set(&mut self, key: &str, value: &str) -> Result<()> {
        let setting = table::get(key)?;
        if value.len() > MAX_VALUE_BYTES {
            return Err(invalid_setting(setting.key, format!("the value exceeds {MAX_VALUE_BYTES} bytes")));
        }
        let value = match &setting.kafka_type {
            Some(kafka_type) => kafka_type.normalize(value).map_err(|reason| invalid_setting(setting.key, reason))?,
            // This is one of this crate's own settings. Parsing and formatting the value normalizes it.
            None => setting.value_in(&TopicConfig::new().set(key, value)?),
        };
        // A setting that this crate does not implement accepts only its default.
        if let Support::Nobody(reason) = setting.support {
            setting.require_default(&value, reason)?;
        }
        // Some values could harm the server, so only the application may choose them. A client may still repeat the
        // current value.
        if value != setting.value_in(self.current) {
            self.check_client_range(setting, &value)?;
        }
        self.overrides.insert(setting.key, value);
        Ok(())
    }

    fn check_client_range(&self, setting: &Setting, value: &str) -> Result<()> {
        let range = match setting.key {
            "taffrail.decompressed.bytes.max" => Some(0..=self.context.config().max_decompressed_bytes() as u64),
            _ => setting.client_range.clone(),
        };
        if let Some(range) = range
            && !value.parse().is_ok_and(|number: u64| range.contains(&number))
        {
            let reason = format!("this server allows values from {} to {}, got {value}", range.start(), range.end());
            return Err(invalid_setting(setting.key, reason));
        }
        Ok(())
    }

    pub(super) fn delete(&mut self, key: &str) {
        self.overrides.remove(key);
    }

    /// Deletes the overrides of Kafka's settings. Those of this crate's own settings remain, because a client that
    /// replaces all settings does not know them.
    pub(super) fn reset(&mut self) {
        for setting in SETTINGS.iter().filter(|setting| setting.kafka_type.is_some()) {
            self.delete(setting.key);
        }
    }

    /// Adds the `items` that the list does not have yet.
    pub(super) fn append(&mut self, key: &str, items: &str) -> Result<()> {
        let value = self.list_value(key)?;
        let mut list = split_list(&value);
        let mut seen: SortedSet<_> = list.iter().copied().collect();
        for item in split_list(items) {
            let is_new = seen.insert(item);
            if is_new {
                list.push(item);
            }
        }
        self.set(key, &list.join(","))
    }

    pub(super) fn subtract(&mut self, key: &str, items: &str) -> Result<()> {
        let items: SortedSet<_> = split_list(items).into_iter().collect();
        let value = self.list_value(key)?;
        let mut list = split_list(&value);
        list.retain(|item| !items.contains(item));
        self.set(key, &list.join(","))
    }

    fn list_value(&self, key: &str) -> Result<String> {
        let setting = table::get(key)?;
        if !setting.kafka_type.as_ref().is_some_and(KafkaType::is_list) {
            return Err(invalid_setting(setting.key, "it is not a list"));
        }
        Ok(self.overrides.get(key).cloned().unwrap_or_else(|| self.current.default_value(setting)))
    }

    /// Returns the changed configuration.
    ///
    /// The requested `min.insync.replicas` is stored as it is. As in Kafka, the minimum in effect is at most the number
    /// of replicas. A topic with 2 replicas that requests 3 has a minimum of 2.
    pub(in crate::wire) fn finish(self) -> Result<TopicConfig> {
        let Self { context, current, overrides } = self;
        let mut config = current.with_overrides(overrides)?;
        update_min_isr(context, current, &mut config);
        Ok(config)
    }
}

/// Sets the field `min_insync_replicas` of a changed `config` to the minimum that takes effect.
fn update_min_isr(context: &RequestContext, current: &TopicConfig, config: &mut TopicConfig) {
    let replicas = replica_count(context, current);
    let is_cluster = context.node().env().cluster().is_some();
    let requested = config.requested_min_insync_replicas();
    if requested == current.requested_min_insync_replicas() {
        // The setting is unchanged, so keep the minimum in effect, which the controller may have chosen.
        config.min_insync_replicas = current.min_insync_replicas;
    } else if requested.is_none() && is_cluster {
        // The client has deleted the setting.
        config.min_insync_replicas = Some(default_min_isr(replicas));
    }

    let exceeds_replicas = config.min_insync_replicas.is_some_and(|min_isr| min_isr > replicas);
    if exceeds_replicas {
        config.min_insync_replicas = Some(replicas);
        // Suppose that a new topic requests a minimum of 3 and no replication factor, and that this node knows 2 nodes.
        // The minimum becomes 2. The controller may know 3 nodes and choose 3 replicas, with which the minimum should
        // have stayed 3. Setting the factor to 2 prevents that.
        if is_cluster {
            config.replication_factor = Some(replicas);
        }
    }
}

pub(in crate::wire) fn describe(context: &RequestContext, config: &TopicConfig) -> Vec<DescribedConfig> {
    let mut entries = Vec::new();
    for setting in SETTINGS {
        // Like Kafka, describe `internal.segment.bytes` only while it is set.
        if setting.key != INTERNAL_SEGMENT_BYTES || config.overrides().contains_key(setting.key) {
            entries.push(describe_setting(context, config, setting));
        }
    }
    entries
}

pub(super) fn describe_setting(context: &RequestContext, config: &TopicConfig, setting: &Setting) -> DescribedConfig {
    let mut built_in = setting.built_in_default();
    let mut value = config.stored_value(setting.key).map(str::to_owned);
    // This default depends on the replica count, and the controller has chosen the value unless someone set it.
    if setting.key == MIN_INSYNC_REPLICAS {
        built_in = default_min_isr(replica_count(context, config)).to_string();
        value = value.or((setting.format)(config));
    }
    // A value that is neither an override nor built in was the server's default when the topic was created.
    let config_source = if config.overrides().contains_key(setting.key) {
        DYNAMIC_TOPIC_CONFIG
    } else if value.as_ref().is_some_and(|value| *value != built_in) {
        STATIC_BROKER_CONFIG
    } else {
        DEFAULT_CONFIG
    };
    DescribedConfig {
        name: setting.key.to_owned(),
        value: Some(value.unwrap_or(built_in)),
        // Kafka would reject this crate's own settings. MirrorMaker 2 does not copy those that are read-only.
        read_only: setting.kafka_type.is_none(),
        config_source,
        config_type: setting.kafka_type.as_ref().map_or(STRING_TYPE, KafkaType::type_code),
        ..DescribedConfig::default()
    }
}

/// Returns the replication factor, or the highest possible one if the controller has yet to choose it.
fn replica_count(context: &RequestContext, config: &TopicConfig) -> u32 {
    let nodes = context.node().metadata().image().assignable_nodes().count();
    config.replication_factor.unwrap_or(u32::try_from(nodes).unwrap_or(u32::MAX).max(1))
}

/// Checks a change to an internal topic. All users depend on it, so the permission for the topic does not suffice.
pub(super) fn check_internal_topic(
    context: &RequestContext,
    name: &str,
    current: &TopicConfig,
    requested: &TopicConfig,
) -> Result<()> {
    context.authorize(Operation::AlterConfigs, Resource::Cluster).map_err(|_| codes::TOPIC_AUTHORIZATION_FAILED)?;
    let standard = internal_topic_config(name, None);
    // A setting that could harm the coordinators may only keep its value, or return to the standard one.
    for setting in SETTINGS.iter().filter(|setting| !setting.safe_for_internal_topics) {
        let value = setting.value_in(requested);
        if value != setting.value_in(current) && value != setting.value_in(&standard) {
            return Err(invalid_setting(setting.key, "it cannot be changed for an internal topic"));
        }
    }
    Ok(())
}
