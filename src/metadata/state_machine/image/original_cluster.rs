//! What a restored log remembers of the cluster that it was copied from.
//!
//! A backup is a standalone log, whose topics have one replica. The original replica counts are kept as
//! [settings](super::settings), which every release stores without interpreting them. When the log becomes a cluster
//! again, each topic that had more replicas gets the flag `has_reduced_default_factor` in its configuration. The
//! controller adds replicas to such a topic as soon as enough nodes have joined. Any change of the replication factor
//! clears the flag, and the setting then has no effect.
//!
//! A topic's configuration holds two values of `min.insync.replicas`: the one that the application *requested*, if any,
//! and the *effective* one, which the controller chooses. `TopicConfig::with_replica_counts` sets only the effective
//! one. A restored topic that requested 2 thus runs with 1 while it has one replica, and returns to 2 later.

use std::sync::Arc;

use super::settings::{SettingName, Settings};
use super::{MetadataImage, TopicImage};
use crate::config::{TopicConfig, default_min_isr};
use crate::metadata::state_machine::SettingChange;
use crate::types::TopicId;

/// The id of the cluster. The setting has no entity.
const CLUSTER_ID: SettingName = SettingName("original.cluster.id");
/// The [`ReplicaCounts`] of a topic, by its id: the factor, and then a comma and `min_isr` if that is set.
const REPLICAS: SettingName = SettingName("original.replicas");

/// The replication settings of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaCounts {
    pub(crate) factor: u32,
    /// `None` if the topic follows the default for its factor.
    min_isr: Option<u32>,
}

impl ReplicaCounts {
    /// Returns `None` for a topic of a standalone log.
    pub(in crate::metadata::state_machine) fn of(config: &TopicConfig) -> Option<Self> {
        let factor = config.replication_factor?;
        // Without a request, the effective value is worth keeping only if the factor does not imply it.
        let effective = config.min_insync_replicas.filter(|min_isr| *min_isr != default_min_isr(factor));
        Some(Self { factor, min_isr: config.requested_min_insync_replicas().or(effective) })
    }

    /// Returns the change that stores these counts for the topic `id`, or `None` for a topic with one replica, which is
    /// what every topic gets when a standalone log becomes a cluster.
    pub(in crate::metadata::state_machine) fn to_setting(self, id: TopicId) -> Option<SettingChange> {
        let value = match self.min_isr {
            _ if self.factor <= 1 => return None,
            Some(min_isr) => format!("{},{min_isr}", self.factor),
            None => self.factor.to_string(),
        };
        Some(SettingChange::new(REPLICAS, &id.to_string(), Some(value)))
    }

    fn read(settings: &Settings, id: TopicId) -> Option<Self> {
        let mut numbers = settings.get(REPLICAS, &id.to_string())?.split(',').map(str::parse);
        let factor = numbers.next()?.ok()?;
        Some(Self { factor, min_isr: numbers.next().and_then(Result::ok) })
    }

    /// Returns `config` as it is once the topic has all these replicas.
    pub(in crate::metadata::state_machine) fn applied_to(self, config: &TopicConfig) -> TopicConfig {
        // `config_awaiting_replicas` has stored `self.min_isr` in `config` as the requested value, so it is read from
        // there.
        let min_isr = config.requested_min_insync_replicas().unwrap_or(default_min_isr(self.factor));
        config.clone().with_replica_counts(self.factor, min_isr.min(self.factor))
    }
}

impl MetadataImage {
    /// Returns the id of the cluster from whose backup this log was restored.
    #[cfg(feature = "tools")]
    pub(crate) fn original_cluster_id(&self) -> Option<&str> {
        self.settings.get(CLUSTER_ID, "")
    }

    /// Returns the original counts of a restored topic, until it has those replicas or its factor is set otherwise.
    pub(crate) fn awaited_replicas(&self, topic: &TopicImage) -> Option<ReplicaCounts> {
        if !topic.config.has_reduced_default_factor {
            return None;
        }
        ReplicaCounts::read(&self.settings, topic.id).filter(|counts| counts.factor > topic.replication_factor())
    }

    /// Returns the configuration with which a restored topic joins a cluster, if it had several replicas.
    pub(in crate::metadata::state_machine) fn config_awaiting_replicas(
        &self,
        topic: &TopicImage,
    ) -> Option<TopicConfig> {
        let original = ReplicaCounts::read(&self.settings, topic.id)?;
        let mut config = topic.config.clone();
        if let Some(min_isr) = original.min_isr {
            // Store it as the requested value, which outlasts the effective value of 1 that is set below.
            config = config.min_insync_replicas(min_isr);
        }
        let mut config = config.with_replica_counts(1, 1);
        config.has_reduced_default_factor = true;
        Some(config)
    }

    /// Returns the settings for a backup. Those of a cluster also describe the cluster.
    pub(super) fn settings_for_backup(&self) -> Arc<Settings> {
        if !self.is_cluster() {
            return Arc::clone(&self.settings);
        }
        let mut settings = Settings::clone(&self.settings);
        for (entity, _) in self.settings.entities(REPLICAS) {
            settings.apply(&SettingChange::new(REPLICAS, entity, None));
        }
        settings.apply(&SettingChange::new(CLUSTER_ID, "", self.cluster_id.clone()));
        for topic in self.topics() {
            let counts = self.awaited_replicas(topic).or_else(|| ReplicaCounts::of(&topic.config));
            if let Some(change) = counts.and_then(|counts| counts.to_setting(topic.id)) {
                settings.apply(&change);
            }
        }
        Arc::new(settings)
    }
}
