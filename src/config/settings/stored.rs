//! The stored form of a topic's configuration, from which the fields of [`TopicConfig`] are derived.
//!
//! A setting has the first of these values that exists:
//!
//! 1. Its override: the value that the application or a Kafka client has set on the topic.
//! 2. The default of the server that created the topic, at that time.
//! 3. The built-in default of [`TopicConfig::new`]. It is not stored, so changing it would change existing topics.
//!    `former_defaults` handles the ones that have changed.
//!
//! The first two are stored as text. Loading a configuration parses that text into the typed fields. A setter works in
//! the other direction: it sets its field, and then updates the override to match.
//!
//! For example, a topic has the stored default `retention.ms=86400000`. Setting an age of one hour adds the override
//! `3600000`. Setting one day again removes the override, because the value then equals the default.
//!
//! A topic also stores today's value of each built-in default that has changed. A topic from an earlier release may
//! lack some of those values, and `unstored_defaults` lists their keys. Setting or resetting a key removes it from that
//! list.

use super::setting::Setting;
use super::table::{self, INTERNAL_SEGMENT_BYTES, MIN_INSYNC_REPLICAS, SETTINGS};
use crate::config::topic::Change;
use crate::config::{SettingValues, TopicConfig, TopicTiering, invalid_setting};
use crate::error::Result;

/// Kafka allows an empty `cleanup.policy`, which keeps all records. `CleanupPolicy` has no such variant, so the fields
/// of these three settings represent it together: as the policy `delete`, with no age limit and no size limit.
const EMPTY_POLICY_KEYS: [&str; 3] = ["cleanup.policy", "retention.ms", "retention.bytes"];

/// A topic's configuration in the metadata log, in the catalog, and in requests to the controller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredTopicConfig {
    pub(crate) partitions: u32,
    pub(crate) replication_factor: Option<u32>,
    /// The value in effect, which the controller adjusts together with the replication factor.
    pub(crate) min_insync_replicas: Option<u32>,
    pub(crate) defaults: Vec<(String, String)>,
    pub(crate) overrides: Vec<(String, String)>,
    /// Whether the controller chose fewer than three replicas for lack of nodes, and nobody has set a factor since.
    pub(crate) has_reduced_default_factor: bool,
}

impl TopicConfig {
    /// Returns the stored form. The configuration must be valid, because an invalid value may have no exact
    /// representation as text.
    pub(crate) fn to_stored(&self) -> StoredTopicConfig {
        StoredTopicConfig {
            partitions: self.partitions,
            replication_factor: self.replication_factor,
            min_insync_replicas: self.min_insync_replicas,
            defaults: to_pairs(&self.defaults_to_store()),
            overrides: to_pairs(&self.overrides),
            has_reduced_default_factor: self.has_reduced_default_factor,
        }
    }

    /// Rejects unknown keys, malformed values and invalid counts, but not conflicts between settings.
    pub(crate) fn from_stored(stored: StoredTopicConfig) -> Result<Self> {
        let (defaults, unstored_defaults) = Self::split_stored_defaults(from_pairs(stored.defaults)?);
        let mut config = Self { unstored_defaults, ..Self::new() }.derive(defaults, from_pairs(stored.overrides)?)?;
        config.partitions = stored.partitions;
        config.replication_factor = stored.replication_factor;
        config.has_reduced_default_factor = stored.has_reduced_default_factor;
        config.min_insync_replicas = stored.min_insync_replicas;
        config.validate_counts().map_err(|(setting, reason)| invalid_setting(setting, reason))?;
        Ok(config)
    }

    /// Returns text that differs between any two valid configurations.
    pub(crate) fn fingerprint(&self) -> String {
        let replicas = self.replication_factor.unwrap_or(0);
        let min_isr = self.min_insync_replicas.unwrap_or(0);
        let defaults = self.defaults_to_store();
        let mut lines = vec![format!("{} {replicas} {min_isr} {}", self.partitions, defaults.len())];
        for (key, value) in defaults.iter().chain(&self.overrides) {
            lines.push(format!("{key}={value}"));
        }
        if self.has_reduced_default_factor {
            lines.push("reduced default factor".to_owned());
        }
        lines.join("\n")
    }

    /// Returns the configuration of a new topic that has these values as its defaults.
    pub(crate) fn to_defaults(&self) -> Result<Self> {
        self.derive(self.settings().into_iter().collect(), SettingValues::new())
    }

    /// Replaces all overrides. They can have any value that Kafka allows.
    pub(crate) fn with_overrides(&self, overrides: SettingValues) -> Result<Self> {
        self.derive(self.defaults.clone(), overrides)
    }

    /// Parses `defaults` and `overrides` into the fields of a new configuration, which has the partition count and the
    /// replication factor of this one.
    fn derive(&self, defaults: SettingValues, overrides: SettingValues) -> Result<Self> {
        let Self { partitions, replication_factor, has_reduced_default_factor, .. } = *self;
        let mut config =
            Self { partitions, replication_factor, has_reduced_default_factor, defaults, overrides, ..Self::new() };
        config.unstored_defaults.clone_from(&self.unstored_defaults);
        for setting in SETTINGS {
            let Some(value) = config.stored_value(setting.key) else { continue };
            // Kafka allows some values that the field cannot have. Use the valid value that behaves most like them.
            let value = (setting.closest)(value);
            (setting.parse)(&mut config, &value).map_err(|reason| invalid_setting(setting.key, reason))?;
        }
        if config.has_empty_policy() {
            config.partition.retention.age = None;
            config.partition.retention.bytes = None;
        }
        Ok(config)
    }

    pub(crate) const fn overrides(&self) -> &SettingValues {
        &self.overrides
    }

    /// Returns the override, or else the server's default when the topic was created.
    pub(crate) fn stored_value(&self, key: &str) -> Option<&str> {
        self.overrides.get(key).or(self.defaults.get(key)).map(String::as_str)
    }

    /// Returns the value that `setting` has without an override.
    pub(crate) fn default_value(&self, setting: &Setting) -> String {
        self.defaults.get(setting.key).cloned().unwrap_or_else(|| setting.built_in_default())
    }

    fn has_empty_policy(&self) -> bool {
        self.stored_value("cleanup.policy") == Some("")
    }

    /// Updates the overrides after the setter called `rust_name` has set its fields.
    pub(in crate::config) fn changed_by(mut self, rust_name: &str) -> Self {
        for setting in table::set_by(rust_name) {
            self.record_change(setting);
        }
        self
    }

    /// Updates the overrides after the application has set the field of `setting`. This also replaces an override from
    /// a Kafka client that would hide the new value.
    pub(super) fn record_change(&mut self, setting: &Setting) {
        self.named.insert(setting.key, Change::Set);
        if setting.key == "segment.bytes" {
            // `internal.segment.bytes` sets the same field, and would take precedence.
            self.overrides.remove(INTERNAL_SEGMENT_BYTES);
        }
        if self.has_empty_policy() && EMPTY_POLICY_KEYS.contains(&setting.key) {
            // The empty policy would hide the new value, so replace it with the three settings that it stands for.
            for related in EMPTY_POLICY_KEYS.into_iter().filter_map(table::find) {
                self.update_override(related);
            }
        }
        self.update_override(setting);
    }

    /// Makes the override match the field. The application removes an override by setting the default.
    fn update_override(&mut self, setting: &Setting) {
        self.unstored_defaults.retain(|key| *key != setting.key);
        let value = setting.value_in(self);
        if value == self.default_value(setting) {
            self.overrides.remove(setting.key);
        } else {
            self.overrides.insert(setting.key, value);
        }
    }

    /// Returns `setting` to its default.
    pub(super) fn remove_override(&mut self, setting: &Setting) -> Result<()> {
        self.unstored_defaults.retain(|key| *key != setting.key);
        let removed = self.overrides.remove(setting.key);
        if removed.is_some() {
            // Derive the fields again from the remaining values, by storing the configuration and loading it. That
            // needs values that text can represent exactly. The stored form lacks `named`, so carry that field over.
            self.validate_representable()?;
            *self = Self { named: self.named.clone(), ..Self::from_stored(self.to_stored())? };
        }
        Ok(())
    }

    /// Returns the `min.insync.replicas` that was asked for, which can exceed the replication factor.
    pub(crate) fn requested_min_insync_replicas(&self) -> Option<u32> {
        self.stored_value(MIN_INSYNC_REPLICAS)?.parse().ok()
    }

    /// Sets the counts that the controller has chosen, and keeps the `min.insync.replicas` that was asked for.
    pub(crate) const fn with_replica_counts(mut self, replication_factor: u32, min_isr: u32) -> Self {
        self.replication_factor = Some(replication_factor);
        self.has_reduced_default_factor = false;
        self.min_insync_replicas = Some(min_isr);
        self
    }

    /// Copies the replication factor and `min.insync.replicas` from `current` if they are unset.
    pub(crate) fn inherit_replica_counts(mut self, current: &Self) -> Self {
        if self.replication_factor.is_none() {
            self.replication_factor = current.replication_factor;
            self.has_reduced_default_factor = current.has_reduced_default_factor;
        }
        if self.min_insync_replicas.is_none() {
            // Copy both the value that was asked for, which may exceed the replication factor, and the one in effect.
            if let Some(requested) = current.requested_min_insync_replicas() {
                self = self.min_insync_replicas(requested);
            }
            self.min_insync_replicas = current.min_insync_replicas;
        }
        self
    }

    /// Unsets the replication factor and `min.insync.replicas`.
    pub(crate) fn reset_replica_counts(&mut self) {
        self.replication_factor = None;
        self.has_reduced_default_factor = false;
        self.min_insync_replicas = None;
        self.defaults.remove(MIN_INSYNC_REPLICAS);
        self.overrides.remove(MIN_INSYNC_REPLICAS);
    }

    /// Like `remote_storage(true)`, which exists only with the feature `tiering`.
    pub(crate) fn with_remote_storage(mut self) -> Self {
        self.tiering.is_enabled = true;
        self.changed_by("remote_storage")
    }

    /// Gives the settings of tiered storage their built-in defaults.
    pub(crate) fn reset_tiering(&mut self) {
        self.tiering = TopicTiering::DEFAULT;
        self.defaults.retain(|key, _| !Self::is_tiering_key(key));
        self.overrides.retain(|key, _| !Self::is_tiering_key(key));
    }
}

fn to_pairs(values: &SettingValues) -> Vec<(String, String)> {
    values.iter().map(|(&key, value)| (key.to_owned(), value.clone())).collect()
}

fn from_pairs(pairs: Vec<(String, String)>) -> Result<SettingValues> {
    let mut values = SettingValues::new();
    for (key, value) in pairs {
        values.insert(table::get(&key)?.key, value);
    }
    Ok(values)
}
