//! The model of topics: their existence, ids and configs.
//!
//! A failed admin operation may or may not have taken effect. The model allows both states until a successful operation
//! or a restart resolves the question. A resolved state must not revert.

use std::collections::BTreeSet;
use std::time::Duration;

use taffrail::TopicConfig;
use taffrail::admin::TopicDescription;
use taffrail::types::TopicId;

use super::promises::Promises;

/// The possible states of the topic with a given name.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[derive(Clone, Debug, Default)]
pub(super) struct TopicModel {
    /// The id of the current topic, if known.
    pub(super) id: Option<TopicId>,
    /// Whether the topic may have been deleted or never created.
    pub(super) may_be_absent: bool,
    /// Whether the topic may have been created with an id that the model does not know yet.
    pub(super) may_be_new: bool,
    /// Every config that may be in effect.
    pub(super) configs: Vec<TopicConfig>,
    /// Whether one of those configs does not sync.
    may_skip_syncs: bool,
    /// The ids of deleted topics that had this name.
    deleted_ids: BTreeSet<TopicId>,
    /// Whether `LogAppendTime` may ever have been in effect.
    pub(super) may_use_append_time: bool,
    /// Whether compaction may ever have been enabled.
    pub(super) is_compacted: bool,
    /// The lowest partition that may ever have been added.
    pub(super) first_added_partition: Option<u32>,
    /// The shortest tombstone retention that may ever have been in effect.
    pub(super) min_delete_retention: Duration,
}

impl TopicModel {
    pub(super) fn absent() -> Self {
        Self { may_be_absent: true, ..Self::default() }
    }

    pub(super) fn is_certainly_present(&self) -> bool {
        !self.may_be_absent && !self.may_be_new
    }

    pub(super) fn is_certainly_absent(&self) -> bool {
        self.id.is_none() && !self.may_be_new
    }

    pub(super) fn was_ever_deleted(&self) -> bool {
        !self.deleted_ids.is_empty()
    }

    /// Returns whether every possible config fsyncs records before acknowledging or exposing them.
    pub(super) const fn syncs_before_ack(&self) -> bool {
        !self.may_skip_syncs
    }

    /// Adds the config of an operation whose outcome is unknown.
    pub(super) fn add_possible_config(&mut self, config: &TopicConfig) {
        self.may_use_append_time |= uses_append_time(config);
        self.is_compacted |= is_compacted(config);
        self.may_skip_syncs |= !Promises::of(config).syncs;
        self.min_delete_retention = self.min_delete_retention.min(delete_retention(config));
        if !self.configs.contains(config) {
            self.configs.push(config.clone());
        }
    }

    /// Makes `config` the only possible config.
    pub(super) fn set_config(&mut self, config: &TopicConfig) {
        self.clear_configs();
        self.add_possible_config(config);
    }

    /// Records that the topic exists with `id`. Panics if that contradicts the model.
    pub(super) fn mark_created(&mut self, name: &str, id: TopicId) {
        if self.id == Some(id) {
            return;
        }
        assert!(self.may_be_new || self.may_be_absent, "{name} has id {id}, expected {:?}", self.id);
        assert!(!self.deleted_ids.contains(&id), "{name}: deleted topic {id} reappeared");
        if let Some(previous_id) = self.id {
            self.deleted_ids.insert(previous_id);
        }
        self.id = Some(id);
        self.may_be_new = false;
        self.may_use_append_time = self.configs.iter().any(uses_append_time);
        self.is_compacted = self.configs.iter().any(is_compacted);
        let min_retention = self.configs.iter().map(delete_retention).min();
        self.min_delete_retention = min_retention.unwrap_or_default();
    }

    pub(super) fn mark_deleted(&mut self) {
        if let Some(id) = self.id.take() {
            self.deleted_ids.insert(id);
        }
        self.may_be_absent = true;
        self.may_be_new = false;
        self.clear_configs();
    }

    fn clear_configs(&mut self) {
        self.configs.clear();
        self.may_skip_syncs = false;
    }

    /// Asserts that a `describe_topic` result matches one of the possible states.
    pub(super) fn observe(&mut self, name: &str, description: Option<&TopicDescription>) {
        let Some(description) = description else {
            assert!(self.may_be_absent || self.may_be_new && self.id.is_none(), "topic {name} is missing: {self:?}");
            return;
        };
        // `imported` means that the log found partition directories without metadata, and created a topic for them.
        assert!(!description.imported, "{name} was imported from a directory that should have been deleted");
        assert!(self.id.is_some() || self.may_be_new, "{name} exists with id {} after it was deleted", description.id);
        self.mark_created(name, description.id);
        let is_expected = self.configs.iter().any(|config| config.to_description() == description.config);
        assert!(is_expected, "{name} has config {:?}, expected one of {:?}", description.config, self.configs);
    }

    /// Checks a `describe_topic` result and makes it the only possible state.
    pub(super) fn resolve(&mut self, name: &str, description: Option<&TopicDescription>) {
        self.observe(name, description);
        match description {
            Some(description) => {
                self.may_be_absent = false;
                self.may_be_new = false;
                self.set_config(&description.config);
            }
            None => self.mark_deleted(),
        }
    }
}

fn delete_retention(config: &TopicConfig) -> Duration {
    Promises::of(config).tombstone_limit.unwrap_or(Duration::MAX)
}

fn is_compacted(config: &TopicConfig) -> bool {
    config.get_cleanup_policy().compacts()
}

fn uses_append_time(config: &TopicConfig) -> bool {
    config.partition_config().get_timestamp_type() == taffrail::config::TimestampType::LogAppendTime
}
