//! Converts a topic's configuration to and from key-value pairs.

use super::setting::Support;
use super::table::{self, SETTINGS};
use super::{Lookup, Setter, parse_number};
#[cfg(doc)]
use crate::config::Durability;
use crate::config::topic::{PARTITIONS, REPLICATION_FACTOR};
use crate::config::{TopicConfig, invalid_setting};
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;

/// Setters for the partition count and the replication factor, which are stored separately from the settings.
const COUNTS: &[Setter<TopicConfig>] = &[
    (PARTITIONS, |config, text| {
        *config = config.clone().partitions(parse_number(text, "partitions")?);
        Ok(())
    }),
    (REPLICATION_FACTOR, |config, text| {
        *config = config.clone().replication_factor(parse_number(text, "replicas")?);
        Ok(())
    }),
];

/// A setting that differs between two topic configurations.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct ConfigDifference {
    /// The key, as in [`TopicConfig::settings`], or `num.partitions` or `replication.factor`.
    pub setting: &'static str,
    /// The topic's current value, or `None` if it uses the log's default.
    pub existing: Option<String>,
    /// The requested value, or `None` for the log's default.
    pub requested: Option<String>,
}

impl TopicConfig {
    /// Returns the settings that differ from the defaults, as key-value pairs.
    ///
    /// Keys are Kafka's, except for `taffrail.*` and `remote.upload.interval.ms`. The partition count and replication
    /// factor are not included.
    #[must_use]
    pub fn settings(&self) -> Vec<(&'static str, String)> {
        let default = Self::new();
        let mut settings = Vec::new();
        for setting in SETTINGS {
            let Some(value) = (setting.format)(self) else { continue };
            let default_value = (setting.format)(&default);
            if default_value.as_ref() != Some(&value) {
                settings.push((setting.key, value));
            }
        }
        settings
    }

    /// Sets a value by key, in the format used by Kafka's tools and [`TopicConfig::settings`].
    ///
    /// Every topic property of Kafka 4.4 is accepted at its default value. The keys `num.partitions` and
    /// `replication.factor` are accepted too. The [guide][crate::guide::configuration] lists all keys.
    ///
    /// Spaces around a key, a number or a choice such as `compact` are ignored, and so is the case of a choice. The
    /// names of groups are taken exactly.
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
    /// `flush.ms`, whichever is shorter. [`Acks::Leader`](crate::Acks::Leader) never waits for a sync, so a Kafka
    /// client's `acks=1` acts like `acks=all` if `flush.messages` is 1 or `flush.ms` is 0.
    /// Setting either key to Kafka's default, which means no limit, does not affect the durability.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownSetting`] if the key is unknown. Its message names the closest valid key.
    /// - [`Error::InvalidConfig`] if the value is malformed or not supported. Conflicts
    ///   between settings are detected when the configuration is used.
    #[cfg_attr(not(feature = "cluster"), doc = "", doc = "[crate::guide::configuration]: crate#cargo-features")]
    pub fn set(mut self, key: &str, value: &str) -> Result<Self> {
        let key = key.trim_ascii();
        let Some(setting) = table::find(key) else {
            let lookup = Lookup { valid_keys: table::keys(), ..Lookup::new("topic", key, value) };
            lookup.setters(COUNTS.iter().copied(), &mut self).finish()?;
            return Ok(self);
        };
        match setting.support {
            Support::Everyone => {
                (setting.parse)(&mut self, value).map_err(|reason| invalid_setting(setting.key, reason))?;
                self.record_change(setting);
            }
            Support::KafkaClients(reason) | Support::Nobody(reason) => {
                setting.require_default(value, reason)?;
                self = self.reset(key)?;
            }
        }
        Ok(self)
    }

    /// Calls [`set`](Self::set) for each key and value, in order.
    ///
    /// # Errors
    ///
    /// Returns the first error from [`Self::set`].
    pub fn set_all(self, settings: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Result<Self> {
        let mut config = self;
        for (key, value) in settings {
            config = config.set(key.as_ref(), value.as_ref())?;
        }
        Ok(config)
    }

    /// Returns `true` if `key` is a setting of tiered storage.
    pub(crate) fn is_tiering_key(key: &str) -> bool {
        key.starts_with("remote.") || key.starts_with("local.retention.")
    }

    /// Checks that every value is the same after it has been stored as text.
    pub(in crate::config) fn validate_representable(&self) -> Result<()> {
        let mut parsed = self.clone();
        for setting in SETTINGS {
            let Some(text) = (setting.format)(self) else { continue };
            let name = setting.rust_name.unwrap_or(setting.key);
            (setting.parse)(&mut parsed, &text).map_err(|reason| invalid_setting(name, reason))?;
            // Only a duration can differ after it was formatted and parsed again, so the message names that cause.
            if parsed != *self {
                return Err(invalid_setting(name, "must be a whole number of milliseconds below 2^63 - 1"));
            }
        }
        Ok(())
    }

    /// Returns the settings in which `requested` differs from `self`.
    pub(crate) fn differences(&self, requested: &Self) -> Vec<ConfigDifference> {
        let mut differences = Vec::new();
        if self.partitions != requested.partitions {
            differences.push(ConfigDifference {
                setting: PARTITIONS,
                existing: Some(self.partitions.to_string()),
                requested: Some(requested.partitions.to_string()),
            });
        }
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
                differences.push(ConfigDifference { setting: setting.key, existing, requested });
            }
        }
        differences
    }
}
