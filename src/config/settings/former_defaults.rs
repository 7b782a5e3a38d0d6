//! The settings whose defaults were different up to `c2674e2a`.
//!
//! That release applies its own default if a topic stores no value. After a rollback, or as the leader during a deploy,
//! it would delete records that the topic keeps. A topic therefore stores these defaults, like those of a server.
//!
//! A topic of an earlier release lacks them at first. It has today's defaults in effect, and the log stores them soon.

use super::table;
use crate::config::{Durability, SettingValues, TopicConfig};
use crate::error::Result;

const DURABILITY: &str = "taffrail.durability";

/// Each key with its former default.
const FORMER_DEFAULTS: [(&str, &str); 3] =
    [("retention.ms", "604800000"), ("delete.retention.ms", "86400000"), (DURABILITY, "auto")];

impl TopicConfig {
    /// Returns the defaults to store.
    pub(super) fn defaults_to_store(&self) -> SettingValues {
        let mut defaults = self.defaults.clone();
        for setting in FORMER_DEFAULTS.iter().filter_map(|(key, _)| table::find(key)) {
            if !self.unstored_defaults.contains(&setting.key) {
                defaults.insert(setting.key, self.default_value(setting));
            }
        }
        defaults
    }

    /// Returns the stored `defaults` without those that [`Self::defaults_to_store`] adds, and the keys that they lack.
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

    /// Returns whether an earlier release would apply a former default to this topic, or to a reset of a setting.
    pub(crate) fn has_unstored_defaults(&self) -> bool {
        !self.unstored_defaults.is_empty()
    }

    /// Returns the keys for which an earlier release uses its former default, with that default.
    pub(crate) fn former_defaults(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        FORMER_DEFAULTS
            .into_iter()
            .filter(|(key, _)| self.unstored_defaults.contains(key) && self.stored_value(key).is_none())
    }

    /// Returns this configuration in the form that stores its defaults.
    ///
    /// The earlier releases stored no value that equalled their default, even if the application had named it. If
    /// `requested` names such a value, the topic gets it back.
    pub(crate) fn with_stored_defaults(&self, requested: &Self) -> Result<Self> {
        let mut config = self.clone();
        for (key, former_default) in self.former_defaults() {
            if requested.overrides.get(key).is_some_and(|value| value == former_default) {
                config = config.set(key, former_default)?;
            }
        }
        Ok(config.in_effect())
    }

    /// Returns the description of this topic, which does not depend on the release that created it.
    pub(crate) fn in_effect(&self) -> Self {
        let mut config = self.to_description();
        for setting in self.unstored_defaults.iter().filter_map(|key| table::find(key)) {
            // What was an override in the earlier release may be the default now.
            if config.overrides.get(setting.key) == Some(&config.default_value(setting)) {
                config.overrides.remove(setting.key);
            }
        }
        config.unstored_defaults.clear();
        config
    }

    /// Returns the weakest durability that a node of any release applies to this topic.
    pub(crate) fn weakest_durability(&self) -> Durability {
        let has_former_default = self.former_defaults().any(|(key, _)| key == DURABILITY);
        if has_former_default && self.flush_limit_key().is_none() {
            Durability::Auto
        } else {
            self.effective_durability()
        }
    }
}
