//! Changes the configuration of an existing topic.
//!
//! An application *names* a setting by calling its setter or `reset`. Only the named settings are applied to the topic,
//! which keeps its values for all others.

use super::table::{self, MIN_INSYNC_REPLICAS};
use crate::config::topic::{Change, NamedSettings, PARTITIONS, REPLICATION_FACTOR};
use crate::config::{Retention, TopicConfig, default_min_isr, invalid_setting};
use crate::error::Result;

impl TopicConfig {
    /// Returns a setting to its default. [`Log::set_topic_config`](crate::Log::set_topic_config) then does the same for
    /// the topic. Equivalent to the operation `DELETE` of Kafka's `IncrementalAlterConfigs` (KIP-339).
    ///
    /// If a Kafka client has created the topic, the default is the one that the server had at the time.
    ///
    /// ```
    /// use taffrail::TopicConfig;
    /// let config = TopicConfig::new().max_message_bytes(5000).reset("max.message.bytes")?;
    /// assert!(config.settings().is_empty());
    /// # Ok::<(), taffrail::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownSetting`](crate::Error::UnknownSetting) if the key is unknown, or
    /// [`Error::InvalidConfig`](crate::Error::InvalidConfig) if an earlier setter was given an invalid value. The
    /// partition count and the replication factor cannot be reset.
    pub fn reset(mut self, key: &str) -> Result<Self> {
        let setting = table::get(key)?;
        self.remove_override(setting)?;
        if setting.key == MIN_INSYNC_REPLICAS {
            // `remove_override` keeps this field, because it holds the value in effect and is stored separately.
            self.min_insync_replicas = self.requested_min_insync_replicas();
        }
        self.named.insert(setting.key, Change::Reset);
        Ok(self)
    }

    /// Returns the same values in a configuration that names no setting, as a log would describe them.
    ///
    /// ```
    /// use taffrail::TopicConfig;
    /// # let directory = tempfile::tempdir()?;
    /// # let log = taffrail::Log::open(directory.path())?;
    /// let config = TopicConfig::new().partitions(4);
    /// log.create_topic("orders", config.clone())?;
    /// assert_eq!(log.describe_topic("orders")?.config, config.to_description());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn to_description(&self) -> Self {
        Self { named: NamedSettings::new(), ..self.clone() }
    }

    /// Returns this topic's configuration with the settings that `changes` names. The result is not validated.
    pub(crate) fn with_changes(&self, changes: &Self) -> Result<Self> {
        // A configuration that a log has returned names no setting. If its values differ from this topic's, the caller
        // probably expects a change, so report that there would be none.
        if changes.named.is_empty() && changes.in_effect() != self.in_effect() {
            let reason = "it names no setting, so nothing would change; call the setter of each setting to change, \
                          or `TopicConfig::reset`";
            return Err(invalid_setting("config", reason));
        }
        // The values are copied as text, which must not alter them.
        changes.validate_representable()?;
        let mut config = self.clone();
        for (&key, change) in &changes.named {
            config = match (key, change) {
                (PARTITIONS, _) => config.partitions(changes.partitions),
                (REPLICATION_FACTOR, _) => config.replication_factor(changes.replication_factor.unwrap_or(1)),
                (_, Change::Set) => config.set(key, &table::get(key)?.value_in(changes))?,
                (_, Change::Reset) => config.reset(key)?,
                (_, Change::ZeroLimit) => return Err(Retention::zero_limit_error()),
            };
        }
        // A reset can leave `min.insync.replicas` unset. A topic that had a value in effect gets the default for its
        // replication factor instead.
        let has_reset_min_isr = self.min_insync_replicas.is_some() && config.min_insync_replicas.is_none();
        if has_reset_min_isr {
            config.min_insync_replicas = config.replication_factor.map(default_min_isr);
        }
        Ok(config)
    }
}
