//! The settings whose defaults were different up to release `c2674e2a`, which this file calls the *earlier release*.
//!
//! The earlier release applied its own default if a topic stored no value. For example, its `retention.ms` was seven
//! days, whereas today's is unlimited. To differ from such a topic, a new one stores today's defaults for these
//! settings. They go into the same list as the defaults of the server that created the topic.
//!
//! A topic that the earlier release has created does not store them yet, and `unstored_defaults` lists the missing
//! keys. This release applies today's defaults to that topic, and stores them when the log opens.

use super::table;
use crate::config::{Durability, SettingValues, TopicConfig};
use crate::error::Result;

const DURABILITY: &str = "taffrail.durability";

/// Each key with its former default.
const FORMER_DEFAULTS: [(&str, &str); 3] =
    [("retention.ms", "604800000"), ("delete.retention.ms", "86400000"), (DURABILITY, "auto")];

impl TopicConfig {
    /// Returns the defaults to store: the server's, and today's default for each key in [`FORMER_DEFAULTS`]. The keys
    /// in `unstored_defaults` are not added, so that loading and storing a configuration does not change it.
    pub(super) fn defaults_to_store(&self) -> SettingValues {
        let mut defaults = self.defaults.clone();
        for setting in FORMER_DEFAULTS.iter().filter_map(|(key, _)| table::find(key)) {
            if !self.unstored_defaults.contains(&setting.key) {
                defaults.insert(setting.key, self.default_value(setting));
            }
        }
        defaults
    }

    /// Undoes [`Self::defaults_to_store`]. Returns the server's defaults, and the keys of [`FORMER_DEFAULTS`] that the
    /// stored `defaults` lack.
    pub(super) fn split_stored_defaults(mut defaults: SettingValues) -> (SettingValues, Vec<&'static str>) {
        let mut unstored = Vec::new();
        for setting in FORMER_DEFAULTS.iter().filter_map(|(key, _)| table::find(key)) {
            match defaults.get(setting.key) {
                None => unstored.push(setting.key),
                Some(value) if *value == setting.built_in_default() => drop(defaults.remove(setting.key)),
                Some(_) => {}
            }
        }
        (defaults, unstored)
    }

    /// Returns whether the topic has yet to store one of the changed defaults.
    pub(crate) fn has_unstored_defaults(&self) -> bool {
        !self.unstored_defaults.is_empty()
    }

    /// Returns each key for which this topic stores no value, with the default that the earlier release applied.
    pub(crate) fn former_defaults(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        FORMER_DEFAULTS
            .into_iter()
            .filter(|(key, _)| self.unstored_defaults.contains(key) && self.stored_value(key).is_none())
    }

    /// Returns this configuration in the form that stores its defaults.
    ///
    /// The earlier release stored no value that equalled its default, even if the application had set it. A topic whose
    /// retention was set to seven days therefore looks like one without a setting. If `requested` sets such a former
    /// default, the result has that value as an override.
    pub(crate) fn with_stored_defaults(&self, requested: &Self) -> Result<Self> {
        let mut config = self.clone();
        for (key, former_default) in self.former_defaults() {
            if requested.overrides.get(key).is_some_and(|value| value == former_default) {
                config = config.set(key, former_default)?;
            }
        }
        Ok(config.in_effect())
    }

    /// Returns the configuration that this topic would have if this release had created it with the same values in
    /// effect. The result has no unstored defaults, and names no setting.
    pub(crate) fn in_effect(&self) -> Self {
        let mut config = self.to_description();
        for setting in self.unstored_defaults.iter().filter_map(|key| table::find(key)) {
            // An override for the earlier release, such as `retention.ms=-1`, may equal today's default.
            if config.overrides.get(setting.key) == Some(&config.default_value(setting)) {
                config.overrides.remove(setting.key);
            }
        }
        config.unstored_defaults.clear();
        config
    }

    /// Returns the weakest durability with which any release can have written to this topic.
    pub(crate) fn weakest_durability(&self) -> Durability {
        let has_former_default = self.former_defaults().any(|(key, _)| key == DURABILITY);
        // `flush.ms` and `flush.messages` select `Durability::Sync`, whatever the default is.
        if has_former_default && self.flush_limit_key().is_none() {
            Durability::Auto
        } else {
            self.effective_durability()
        }
    }
}
