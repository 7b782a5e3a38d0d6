//! Decides whether an existing topic keeps and protects its records as well as an application has asked for.

use std::time::Duration;

use super::ConfigDifference;
use crate::config::{Durability, TopicConfig};

impl TopicConfig {
    /// Returns the first setting that `requested` asks for, and with which this topic keeps fewer records or protects
    /// them less than `requested` would.
    pub(crate) fn weaker_setting(&self, requested: &Self) -> Option<ConfigDifference> {
        let mut differences = self.differences(requested).into_iter();
        differences
            .find(|difference| requested.asks_for(difference.setting) && self.is_weaker(requested, difference.setting))
    }

    /// Returns whether the application has set `key`, or another setting that the value of `key` can make ineffective.
    ///
    /// For example, a long `retention.ms` does not keep the records that `cleanup.policy=compact` removes. Setting
    /// `retention.ms` therefore also asks for this configuration's cleanup policy.
    fn asks_for(&self, key: &str) -> bool {
        let is_set = |key: &str| self.named.contains_key(key) || self.overrides.contains_key(key);
        let is_implied = match key {
            "replication.factor" => self.replication_factor.is_some(),
            "cleanup.policy" => is_set("retention.ms") || is_set("retention.bytes"),
            "remote.log.copy.disable" => self.tiering.is_enabled,
            _ => false,
        };
        is_implied || is_set(key)
    }

    /// Returns whether this topic's value for `key` is weaker than that of `requested`. The two values must differ.
    ///
    /// This compares what is in effect. For example, a short `delete.retention.ms` is not weaker if this topic is not
    /// compacted.
    fn is_weaker(&self, requested: &Self, key: &str) -> bool {
        let actual = self.partition_config();
        let wanted = &requested.partition;
        let expires = actual.retention.age.is_some() || actual.retention.bytes.is_some();
        let compacts = actual.cleanup_policy.compacts();
        // A hold matters only if the topic can remove records or tombstones that a group has not read.
        let removes_unread = expires || (compacts && actual.tombstone_retention().is_some());
        let syncs_less = sync_rank(actual.durability) < sync_rank(requested.effective_durability());
        match key {
            "replication.factor" => self.replication_factor.or(Some(1)) < requested.replication_factor,
            "min.insync.replicas" => self.min_insync_replicas.or(Some(1)) < requested.min_insync_replicas,
            "unclean.leader.election.enable" => self.unclean_leader_election,
            "cleanup.policy" => {
                (expires && !wanted.cleanup_policy.deletes()) || (compacts && !wanted.cleanup_policy.compacts())
            }
            "retention.ms" => {
                actual.retention.age.unwrap_or(Duration::MAX) < wanted.retention.age.unwrap_or(Duration::MAX)
            }
            "retention.bytes" => {
                actual.retention.bytes.unwrap_or(u64::MAX) < wanted.retention.bytes.unwrap_or(u64::MAX)
            }
            "taffrail.hold.groups" => {
                let is_held = |group| actual.retention.held_groups.contains(group);
                removes_unread && !wanted.retention.held_groups.iter().all(is_held)
            }
            "taffrail.hold.bytes.max" => {
                removes_unread && actual.retention.max_held_bytes < wanted.retention.max_held_bytes
            }
            "min.compaction.lag.ms" => compacts && actual.min_compaction_lag < wanted.min_compaction_lag,
            "delete.retention.ms" => compacts && actual.delete_retention < wanted.delete_retention,
            "taffrail.durability" => syncs_less,
            "flush.ms" | "flush.messages" => {
                let syncs_later = requested.max_unsynced_age.is_some_and(|age| actual.flush_interval > age);
                syncs_less || syncs_later || (requested.flushes_every_append() && !self.flushes_every_append())
            }
            "taffrail.flush.interval.ms" => actual.flush_interval > wanted.flush_interval,
            "producer.id.expiration.ms" => actual.producer_id_expiration < wanted.producer_id_expiration,
            "remote.storage.enable" => !self.tiering.is_enabled,
            "remote.log.copy.disable" => self.tiering.is_copy_disabled,
            "remote.upload.interval.ms" => {
                self.tiering.is_enabled && self.tiering.upload_interval > requested.tiering.upload_interval
            }
            _ => false,
        }
    }
}

/// Returns a number that is higher for a durability that survives more failures.
const fn sync_rank(durability: Durability) -> u8 {
    match durability {
        Durability::Os => 0,
        Durability::Auto => 1,
        Durability::Sync => 2,
    }
}
