//! Stores the overrides of Kafka clients in the list of a topic's settings.

use std::slice;

use crate::config::TopicConfig;
use crate::config::retention::{format_group_list, parse_group_list};
use crate::error::{Error, Result};

/// The key under which overrides are stored. Earlier versions reject unknown keys, but accept any text for this one,
/// and keep only its last value. They therefore skip the overrides, which precede that value.
const STORAGE_KEY: &str = "taffrail.hold.groups";

impl TopicConfig {
    /// Returns [`Self::settings`] and the overrides of clients, for the metadata log, the catalog and other nodes.
    pub(crate) fn stored_settings(&self) -> Vec<(&'static str, String)> {
        let mut stored = Vec::new();
        for entry in &self.client_overrides.0 {
            stored.push((STORAGE_KEY, format_group_list(slice::from_ref(entry))));
        }
        if !stored.is_empty() && self.partition.retention.held_groups.is_empty() {
            stored.push((STORAGE_KEY, String::new()));
        }
        stored.append(&mut self.settings());
        stored
    }

    /// Applies the next entry of [`Self::stored_settings`] to a configuration that started with the defaults.
    pub(crate) fn apply_stored(&mut self, key: &str, value: &str) -> Result<()> {
        if key != STORAGE_KEY {
            return self.apply(key, value);
        }
        let list = parse_group_list(value).map_err(|reason| Error::InvalidConfig { setting: STORAGE_KEY, reason })?;
        // The key's previous value was not its last one, so it was an override.
        self.client_overrides.0.append(&mut self.partition.retention.held_groups);
        self.partition.retention.held_groups = list;
        Ok(())
    }

    /// Like [`Self::fingerprint`], but also covers the overrides of clients.
    pub(crate) fn fingerprint_with_overrides(&self) -> String {
        format!("{}\n\n{}", self.fingerprint(), format_group_list(&self.client_overrides.0))
    }

    /// Returns the `min.insync.replicas` that a Kafka client has set, which can exceed the replication factor. Returns
    /// `None` if the application has changed the setting since.
    pub(crate) fn requested_min_insync_replicas(&self) -> Option<u32> {
        let requested: u32 = self.client_overrides.get("min.insync.replicas")?.parse().ok()?;
        let effective = requested.min(self.replication_factor?);
        if self.min_insync_replicas == Some(effective) { Some(requested) } else { None }
    }
}

#[cfg(all(test, feature = "wire"))]
mod tests {
    use super::*;
    use crate::config::Retention;

    #[test]
    fn earlier_versions_skip_stored_overrides() {
        for retention in [Retention::forever(), Retention::forever().hold_for_groups(["a=b", "c"], 1)] {
            let plain = TopicConfig::new().retention(retention);
            let mut config = plain.clone();
            config.client_overrides.push("leader.replication.throttled.replicas", "0:1,,2:3");
            config.client_overrides.push("cleanup.policy", "");

            let mut current = TopicConfig::new();
            let mut earlier = TopicConfig::new();
            for (key, value) in config.stored_settings() {
                current.apply_stored(key, &value).unwrap();
                earlier.apply(key, &value).unwrap();
            }
            assert_eq!(current, config);
            assert_eq!(earlier, plain);
        }
    }
}
