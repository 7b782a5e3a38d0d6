//! Simulated admin operations: creating, altering and deleting topics.

use taffrail::{Error, TopicConfig};

use super::plan::random_topic_config;
use super::world::World;

impl World {
    pub(super) fn step_admin(&mut self) {
        let name = self.random_topic_name();
        let config = random_topic_config(&mut self.rng, &self.plan);
        let config = self.with_time_faults(config);
        let config = self.with_tiering(name, config);
        let current = self.observe_topic(name).map(|topic| topic.config);
        match (self.rng.below(10), current) {
            (0..=3, None) | (0, Some(_)) => self.create_topic(name, &config),
            (4.., None) | (1, Some(_)) => self.ensure_topic(name, &config),
            (2 | 3, Some(_)) => {
                self.delete_topic(name);
                if !self.groups.is_empty() && self.rng.one_in(3) {
                    self.recreate_topic(name, &config);
                }
            }
            (4 | 5, Some(current)) => self.add_partitions(name, &current),
            (_, Some(current)) => self.set_topic_config(name, &config.partitions(current.get_partitions())),
        }
    }

    /// Recreates a topic before any client notices the deletion. Sometimes also restarts the log before the clients
    /// notice the new topic.
    fn recreate_topic(&mut self, name: &str, config: &TopicConfig) {
        self.create_topic(name, config);
        if self.rng.one_in(2) && !self.has_crashed() {
            self.restart();
        }
    }

    pub(super) fn create_topic(&mut self, name: &str, config: &TopicConfig) {
        let result = self.log().create_topic(name, config.clone());
        self.trace.log(format_args!("creates {name}: {result:?}, {:?}", config.settings()));
        let topic = self.model.topic(name);
        match result {
            Ok(id) => {
                assert!(topic.may_be_absent, "{name} was created although it already existed");
                topic.mark_deleted();
                topic.set_config(config);
                topic.mark_created(name, id);
                self.resolve_topic(name);
            }
            Err(Error::TopicExists { .. }) => {
                assert!(!topic.is_certainly_absent(), "{name} is reported to exist, but should not");
            }
            Err(error) => self.on_create_error(name, config, &error),
        }
    }

    pub(super) fn ensure_topic(&mut self, name: &str, config: &TopicConfig) {
        let result = self.log().ensure_topic(name, config.clone());
        self.trace.log(format_args!("ensures {name}: {result:?}, {:?}", config.settings()));
        let topic = self.model.topic(name);
        match result {
            Ok(ensured) if ensured.created => {
                assert!(topic.may_be_absent, "{name} was created although it already existed");
                topic.mark_deleted();
                topic.set_config(config);
                topic.may_be_new = true;
                self.resolve_topic(name);
            }
            Ok(_) => self.resolve_topic(name),
            // The topic has fewer partitions, or keeps less than was asked for.
            Err(Error::InvalidPartitions { .. } | Error::InvalidConfig { .. }) => {
                assert!(!topic.is_certainly_absent(), "{name} is reported to exist, but should not");
            }
            Err(error) => self.on_create_error(name, config, &error),
        }
    }

    fn on_create_error(&mut self, name: &str, config: &TopicConfig, error: &Error) {
        self.assert_error_allowed(error, "failed to create topic");
        let topic = self.model.topic(name);
        if topic.may_be_absent {
            topic.may_be_new = true;
            topic.add_possible_config(config);
        }
    }

    fn delete_topic(&mut self, name: &str) {
        let result = self.log().delete_topic(name);
        self.trace.log(format_args!("deletes {name}: {result:?}"));
        let topic = self.model.topic(name);
        match result {
            Ok(()) => {
                assert!(!topic.is_certainly_absent(), "{name} was deleted although it did not exist");
                topic.mark_deleted();
                self.resolve_topic(name);
                self.trace.count("topics deleted");
            }
            Err(Error::UnknownTopic { .. }) => {
                assert!(topic.may_be_absent, "{name} is reported as unknown, but should exist");
            }
            Err(error) => {
                topic.may_be_absent = true;
                self.assert_error_allowed(&error, "failed to delete topic");
            }
        }
    }

    fn add_partitions(&mut self, name: &str, current: &TopicConfig) {
        let total = current.get_partitions() + u32::try_from(self.rng.below(3)).unwrap_or(0);
        if total > 6 {
            return;
        }
        let result = self.log().increase_partitions_to(name, total);
        self.trace.log(format_args!("grows {name} to {total} partitions: {result:?}"));
        match result {
            Ok(added) if added.previous_count == added.new_count => {
                let is_valid = added.new_count == current.get_partitions() || self.errors_allowed;
                assert!(is_valid && added.new_count >= total, "unexpected result {added:?} for {current:?}");
                return;
            }
            Ok(added) => {
                // After a fault, `previous_count` can differ from the described count, because an earlier failed
                // attempt may have added partitions.
                let is_valid = added.previous_count == current.get_partitions() || self.errors_allowed;
                assert!(is_valid && added.new_count == total, "unexpected result {added:?} for {current:?}");
                self.trace.count("partitions added");
            }
            // This error is also possible for an existing topic, if a fault has kept its partitions from opening.
            Err(Error::UnknownTopic { .. })
                if !self.model.topic(name).is_certainly_present() || self.errors_allowed =>
            {
                return;
            }
            Err(Error::InvalidConfig { setting: "partitions", .. }) => {
                let is_valid = current.get_cleanup_policy().compacts() || self.errors_allowed;
                assert!(is_valid, "the growth of {name} was refused with {current:?}");
                return;
            }
            Err(ref error) => self.assert_error_allowed(error, "failed to add partitions"),
        }
        let first_added = &mut self.model.topic(name).first_added_partition;
        *first_added = Some(first_added.unwrap_or(u32::MAX).min(current.get_partitions()));
        // Earlier failed calls can leave several configs possible. Any of them may now have the new partition count.
        for config in self.model.topic(name).configs.clone() {
            self.model.topic(name).add_possible_config(&config.partitions(total));
        }
        self.on_config_change(name, &current.clone().partitions(total), result.is_ok());
    }

    pub(super) fn set_topic_config(&mut self, name: &str, config: &TopicConfig) {
        self.before_config_change(name, config);
        // Name every setting that the topic may have, so that `config` replaces its whole configuration.
        let mut changes = TopicConfig::new().partitions(config.get_partitions());
        for (key, _) in self.model.topic(name).configs.iter().flat_map(TopicConfig::settings) {
            changes = changes.reset(key).unwrap();
        }
        let result = self.log().set_topic_config(name, changes.set_all(config.settings()).unwrap());
        self.trace.log(format_args!("reconfigures {name}: {result:?}, {:?}", config.settings()));
        match result {
            Ok(()) => self.on_config_change(name, config, /* is certain */ true),
            Err(Error::InvalidConfig { setting: "cleanup.policy", .. })
                if self.model.topic(name).first_added_partition.is_some() && config.get_cleanup_policy().compacts() => {
            }
            Err(Error::InvalidPartitions { .. }) => {
                assert!(self.errors_allowed, "partition count mismatch (no fault was injected)");
            }
            Err(Error::UnknownTopic { .. }) => {
                assert!(self.model.topic(name).may_be_absent, "{name} is reported as unknown, but should exist");
            }
            Err(error) => {
                self.assert_error_allowed(&error, "failed to set topic config");
                self.on_config_change(name, config, /* is certain */ false);
            }
        }
    }

    /// Records a config change. `is_certain` is `true` if the change was applied, and `false` if its outcome is
    /// unknown.
    fn on_config_change(&mut self, name: &str, config: &TopicConfig, is_certain: bool) {
        let topic = self.model.topic(name);
        let was_already_syncing = topic.syncs_before_ack();
        topic.add_possible_config(config);
        if !is_certain {
            return;
        }
        self.resolve_topic(name);
        let topic = self.model.topic(name);
        let starts_syncing = !was_already_syncing && topic.syncs_before_ack();
        if starts_syncing && let Some(id) = topic.id {
            // Switching away from `Durability::Os` fsyncs all existing records. If an earlier failed call already made
            // the switch, that fsync may still be pending. Therefore, only the records below the high watermark are
            // known to be durable.
            self.model.mark_committed_durable(id);
        }
    }

    /// Resolves the model's uncertainty about a topic from the log's description, after a successful operation.
    pub(super) fn resolve_topic(&mut self, name: &str) {
        let description = self.describe_topic(name);
        self.model.topic(name).resolve(name, description.as_ref());
    }
}
