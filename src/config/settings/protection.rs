//! Decides whether an existing topic keeps and protects its records as well as an application has asked for.

use std::time::Duration;

use super::ConfigDifference;
use crate::config::{Durability, TopicConfig};
use crate::util::collections::SortedMap;

// The names of the aspects. They are stored, and so is the meaning of their levels.
const REPLICAS: &str = "replicas";
const MIN_ISR: &str = "min.isr";
const CLEAN_ELECTIONS: &str = "clean.elections";
const NO_EXPIRY: &str = "no.expiry";
const NO_COMPACTION: &str = "no.compaction";
const AGE: &str = "age";
const BYTES: &str = "bytes";
const ALL_UNREAD: &str = "all.unread";
const HELD_BYTES: &str = "held.bytes";
const COMPACTION_LAG: &str = "compaction.lag";
const TOMBSTONES: &str = "tombstones";
const SYNCS: &str = "syncs";
const PROMPT_FLUSHES: &str = "prompt.flushes";
const FLUSHES_EVERY_APPEND: &str = "flushes.every.append";
const PRODUCERS: &str = "producers";
const REMOTE_STORAGE: &str = "remote.storage";
const UPLOADS: &str = "uploads";
const PROMPT_UPLOADS: &str = "prompt.uploads";

const UNLIMITED: u64 = u64::MAX;

/// How well a topic keeps and protects its records: a level for each *aspect*, such as the age that they can reach. A
/// higher level is better, and an aspect that is not listed has the level 0.
///
/// The levels describe what is in effect. For example, a topic that is not compacted keeps its tombstones without a
/// limit, whatever its `delete.retention.ms` is.
#[derive(Clone, Debug)]
pub(crate) struct Protection(SortedMap<String, u64>);

impl Protection {
    pub(crate) fn of(config: &TopicConfig) -> Self {
        let actual = config.partition_config();
        let retention = &actual.retention;
        let tiering = &config.tiering;
        let expires = retention.age.is_some() || retention.bytes.is_some();
        let compacts = actual.cleanup_policy.compacts();
        // A hold matters only if the topic can remove records or tombstones that a group has not read.
        let removes_unread = expires || (compacts && actual.tombstone_retention().is_some());
        let levels = [
            (REPLICAS, config.replication_factor.unwrap_or(1).into()),
            (MIN_ISR, config.min_insync_replicas.unwrap_or(1).into()),
            (CLEAN_ELECTIONS, (!config.unclean_leader_election).into()),
            (NO_EXPIRY, (!expires).into()),
            (NO_COMPACTION, (!compacts).into()),
            (AGE, retention.age.map_or(UNLIMITED, millis)),
            (BYTES, retention.bytes.unwrap_or(UNLIMITED)),
            (ALL_UNREAD, (!removes_unread).into()),
            (HELD_BYTES, if removes_unread { retention.max_held_bytes } else { UNLIMITED }),
            (COMPACTION_LAG, if compacts { millis(actual.min_compaction_lag) } else { UNLIMITED }),
            (TOMBSTONES, if compacts { millis(actual.delete_retention) } else { UNLIMITED }),
            (SYNCS, sync_level(actual.durability)),
            (PROMPT_FLUSHES, promptness(actual.flush_interval)),
            (FLUSHES_EVERY_APPEND, config.flushes_every_append().into()),
            (PRODUCERS, millis(actual.producer_id_expiration)),
            (REMOTE_STORAGE, tiering.is_enabled.into()),
            (UPLOADS, (!tiering.is_copy_disabled).into()),
            (PROMPT_UPLOADS, if tiering.is_enabled { promptness(tiering.upload_interval) } else { UNLIMITED }),
        ];
        let mut protection = Self(SortedMap::new());
        for (aspect, level) in levels {
            protection.raise(aspect, level);
        }
        for group in &retention.held_groups {
            protection.raise(&hold_aspect(group), 1);
        }
        protection
    }

    pub(crate) fn level(&self, aspect: &str) -> u64 {
        self.0.get(aspect).copied().unwrap_or(0)
    }

    /// Makes the level of `aspect` at least `level`.
    pub(crate) fn raise(&mut self, aspect: &str, level: u64) {
        if level > self.level(aspect) {
            self.0.insert(aspect.to_owned(), level);
        }
    }

    pub(crate) fn levels(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|(aspect, level)| (aspect.as_str(), *level))
    }

    /// Returns whether this protection is less than what the value of `key` in `requested` asks for.
    fn falls_short(&self, requested: &TopicConfig, key: &str) -> bool {
        let wanted = &requested.partition;
        let is_below = |aspect: &str, level: u64| self.level(aspect) < level;
        let lacks = |aspect: &str| self.level(aspect) == 0;
        let syncs_less = is_below(SYNCS, sync_level(requested.effective_durability()));
        match key {
            "replication.factor" => is_below(REPLICAS, requested.replication_factor.unwrap_or(1).into()),
            "min.insync.replicas" => is_below(MIN_ISR, requested.min_insync_replicas.unwrap_or(1).into()),
            "unclean.leader.election.enable" => !requested.unclean_leader_election && lacks(CLEAN_ELECTIONS),
            "cleanup.policy" => {
                let expires_unasked = lacks(NO_EXPIRY) && !wanted.cleanup_policy.deletes();
                expires_unasked || (lacks(NO_COMPACTION) && !wanted.cleanup_policy.compacts())
            }
            "retention.ms" => is_below(AGE, wanted.retention.age.map_or(UNLIMITED, millis)),
            "retention.bytes" => is_below(BYTES, wanted.retention.bytes.unwrap_or(UNLIMITED)),
            "taffrail.hold.groups" => {
                lacks(ALL_UNREAD) && wanted.retention.held_groups.iter().any(|group| lacks(&hold_aspect(group)))
            }
            "taffrail.hold.bytes.max" => is_below(HELD_BYTES, wanted.retention.max_held_bytes),
            "min.compaction.lag.ms" => is_below(COMPACTION_LAG, millis(wanted.min_compaction_lag)),
            "delete.retention.ms" => is_below(TOMBSTONES, millis(wanted.delete_retention)),
            "taffrail.durability" => syncs_less,
            "flush.ms" | "flush.messages" => {
                let syncs_later =
                    requested.max_unsynced_age.is_some_and(|age| is_below(PROMPT_FLUSHES, promptness(age)));
                syncs_less || syncs_later || (requested.flushes_every_append() && lacks(FLUSHES_EVERY_APPEND))
            }
            "taffrail.flush.interval.ms" => is_below(PROMPT_FLUSHES, promptness(wanted.flush_interval)),
            "producer.id.expiration.ms" => is_below(PRODUCERS, millis(wanted.producer_id_expiration)),
            "remote.storage.enable" => requested.tiering.is_enabled && lacks(REMOTE_STORAGE),
            "remote.log.copy.disable" => !requested.tiering.is_copy_disabled && lacks(UPLOADS),
            "remote.upload.interval.ms" => is_below(PROMPT_UPLOADS, promptness(requested.tiering.upload_interval)),
            _ => false,
        }
    }
}

impl TopicConfig {
    /// Returns the settings that `requested` asks for, in which this topic differs from it, and for which `protection`
    /// is not enough.
    pub(crate) fn weaker_settings(&self, requested: &Self, protection: &Protection) -> Vec<ConfigDifference> {
        let mut differences = self.differences(requested);
        differences
            .retain(|found| requested.asks_for(found.setting) && protection.falls_short(requested, found.setting));
        differences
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
}

/// Returns the aspect of holding records for `group`. A group's name can be longer than a stored aspect may be.
fn hold_aspect(group: &str) -> String {
    format!("hold.{:08x}", crc32fast::hash(group.as_bytes()))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(UNLIMITED)
}

/// Returns a level that is higher for a shorter delay.
fn promptness(delay: Duration) -> u64 {
    UNLIMITED - millis(delay)
}

/// Returns a level that is higher for a durability that survives more failures.
const fn sync_level(durability: Durability) -> u64 {
    match durability {
        Durability::Os => 0,
        Durability::Auto => 1,
        Durability::Sync => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_aspects_and_levels_are_pinned() {
        let settings = [("retention.ms", "7"), ("taffrail.hold.groups", "a"), ("taffrail.hold.bytes.max", "9")];
        let describe = |config: TopicConfig| {
            let protection = Protection::of(&config);
            let levels: Vec<_> = protection.levels().map(|(aspect, level)| format!("{aspect}={level}")).collect();
            levels.join(" ").replace(&u64::MAX.to_string(), "max")
        };
        assert_eq!(
            describe(TopicConfig::new().set_all(settings).unwrap()),
            "age=7 bytes=max clean.elections=1 compaction.lag=max held.bytes=9 hold.e8b7be43=1 min.isr=1 \
             no.compaction=1 producers=86400000 prompt.flushes=18446744073709551610 prompt.uploads=max replicas=1 \
             syncs=2 tombstones=max uploads=1"
        );
        let others = describe(TopicConfig::new().with_remote_storage().set("flush.messages", "1").unwrap());
        for level in ["all.unread=1", "flushes.every.append=1", "no.expiry=1", "remote.storage=1"] {
            assert!(others.contains(level), "{others}");
        }
    }
}
