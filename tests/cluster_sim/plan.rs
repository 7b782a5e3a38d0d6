//! The size and configuration of the cluster in one run, chosen from the seed.

use std::ops::Range;
use std::time::Duration;

use taffrail::config::{
    CleanerConfig, CleanupPolicy, ClusterConfig, Durability, GroupConfig, JournalConfig, Ratio, Retention,
};
use taffrail::{LogBuilder, TopicConfig};

use crate::rng::{Rng, has_appenders};
use crate::settings::Settings;
use crate::support::broken_disk::BrokenDisk;
#[cfg(feature = "tiering")]
use crate::tier::plan::TierPlan;
use crate::time_faults::TimePlan;

/// The topic that keeps all of its records during a run.
pub(crate) const EVENTS: &str = "events";
/// The topic with compaction or retention.
pub(crate) const CLEANED: &str = "cleaned";
pub(crate) const INTERNAL_TOPICS: [&str; 2] = ["__consumer_offsets", "__transaction_state"];

/// A topic name and a partition index.
pub(crate) type PartitionId = (&'static str, u32);

pub(crate) const EVENT_PARTITIONS: [PartitionId; 2] = [(EVENTS, 0), (EVENTS, 1)];
pub(crate) const USER_PARTITIONS: [PartitionId; 3] = [(EVENTS, 0), (EVENTS, 1), (CLEANED, 0)];
/// The partition of the appenders, if the run has any.
pub(crate) const WAL: PartitionId = ("wal", 0);

pub(crate) const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A failure of one node's disk that lasts until the cluster has shown that it works without that disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastingFault {
    pub(crate) node: u32,
    pub(crate) kind: LastingFaultKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LastingFaultKind {
    Broken(BrokenDisk),
    /// The disk is full, and another program takes all space that becomes free.
    KeptFull,
    /// Every thread of the node waits for the disk, so that the node falls silent. It runs no clients.
    Frozen,
    /// One file operation does not return, while the node's other threads continue.
    Blocked,
}

/// How long [`WAL`] keeps the producer state of its appenders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppenderPlan {
    Lasting,
    /// The state expires at once, so that a leader often cannot recognize a retry.
    Expiring,
}

impl AppenderPlan {
    pub(crate) const fn new(seed: u64) -> Self {
        if seed.is_multiple_of(2) { Self::Lasting } else { Self::Expiring }
    }
}

/// Whether a run has a group whose offsets are reset while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resets {
    None,
    OfRunningGroup,
}

/// The session timeout of the group members. The nodes allow up to the default of 45 seconds.
pub(crate) const MEMBER_SESSION_TIMEOUT: Duration = Duration::from_millis(700);

/// The detection of mutants depends on the exact runs of the seeds below this one.
const FIRST_FREE_SEED: u64 = 300;
/// The seeds in `MUTANT_HINTS` of `.ci/run`.
const HINTED_SEEDS: [u64; 11] = [1, 8, 15, 24, 35, 36, 44, 45, 58, 146, 177];

/// The optional background work of the nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Upkeep {
    pub(crate) scrubs: bool,
    pub(crate) balances_leaders: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    /// The number of nodes that hold replicas.
    pub(crate) data_node_count: u32,
    /// The id of an additional node that holds no replicas, if the run has such a node. It can be a voter.
    pub(crate) client_only_node: Option<u32>,
    /// The number of initial voters, which are the nodes with the lowest ids.
    pub(crate) initial_voters: u32,
    /// Whether an actor adds and removes voters of the metadata quorum.
    pub(crate) changes_voters: bool,
    /// Whether an actor reassigns partitions.
    pub(crate) moves_replicas: bool,
    pub(crate) resets: Resets,
    /// The number of racks. If there are any, consumers fetch from a replica in their own rack.
    pub(crate) racks: u32,
    /// The number of metadata entries between snapshots.
    pub(crate) snapshot_interval: u64,
    pub(crate) replication_factor: u32,
    pub(crate) min_isr: u32,
    pub(crate) settings: Settings,
    /// The durability that the model expects. The run names it unless it relies on the defaults.
    pub(crate) durability: Durability,
    pub(crate) time: Option<TimePlan>,
    /// The cleanup policy of the [`CLEANED`] topic.
    pub(crate) cleanup_policy: CleanupPolicy,
    /// The partition count of each of the [`INTERNAL_TOPICS`].
    pub(crate) internal_partitions: u32,
    pub(crate) segment_bytes: u32,
    pub(crate) session_timeout: Duration,
    pub(crate) election_timeout: Duration,
    pub(crate) max_replica_lag: Duration,
    pub(crate) api_timeout: Duration,
    /// The length of the phase in which faults are injected.
    pub(crate) duration: Duration,
    /// Whether faults are limited so that each partition keeps a replica with all committed records.
    pub(crate) protects_replicas: bool,
    pub(crate) journal: JournalConfig,
    pub(crate) upkeep: Upkeep,
    pub(crate) appenders: Option<AppenderPlan>,
    /// The id of a node of an older cluster that calls this one, if the run has such a node.
    pub(crate) stray_node: Option<u32>,
    /// If set, this fault replaces the random ones.
    pub(crate) lasting_fault: Option<LastingFault>,
    /// If set, the faults of the `liveness` module replace the random ones.
    pub(crate) commit_bound: Option<Duration>,
    #[cfg(feature = "tiering")]
    pub(crate) tier: Option<TierPlan>,
}

impl Plan {
    pub(crate) fn new(seed: u64) -> Self {
        let mut plan = Self::with_named_settings(seed);
        if HINTED_SEEDS.contains(&seed) {
            return plan;
        }
        if seed % 3 == 1 {
            plan.resets = Resets::OfRunningGroup;
        }
        let mut rng = Rng::seeded(seed.rotate_left(8));
        let is_free = seed >= FIRST_FREE_SEED;
        let percent_with_defaults = match plan.durability {
            Durability::Os if is_free => 30,
            Durability::Os => 0,
            Durability::Auto if is_free => 35,
            _ => 90,
        };
        if rng.below(100) < percent_with_defaults {
            plan.settings = Settings::Defaults;
            plan.durability = Durability::Sync;
        }
        if (is_free || plan.settings == Settings::Defaults) && rng.one_in(2) {
            plan.time = Some(TimePlan::new(&plan, &mut rng));
        }
        plan
    }

    fn with_named_settings(seed: u64) -> Self {
        let mut rng = Rng::seeded(seed);
        let data_node_count = rng.pick(&[3, 3, 4, 4, 5]);
        let (replication_factor, min_isr) = rng.weighted(&[
            (14, (3, 2)),
            (2, (3, 1)),
            (1, (2, 2)),
            (1, (2, 1)),
            (1, (1, 1)),
            (2, (data_node_count, 3)),
        ]);
        let client_only_node = rng.pick(&[None, None, None, Some(0), Some(data_node_count)]);
        let has_five_nodes = data_node_count + u32::from(client_only_node.is_some()) >= 5;
        let voters = rng.weighted(&[(1, 1), (4, 3), (4 * u64::from(has_five_nodes), 5)]);
        Self {
            seed: rng.next_seed(),
            data_node_count,
            client_only_node,
            initial_voters: if cfg!(feature = "raft") { voters } else { 1 },
            changes_voters: (rng.one_in(2) || voters == 1) && cfg!(feature = "raft"),
            moves_replicas: rng.below(4) < if data_node_count > replication_factor { 3 } else { 1 },
            resets: Resets::None,
            racks: rng.pick(&[0, 0, 2, 3]),
            snapshot_interval: rng.pick(&[3, 10, 1_000]),
            replication_factor,
            min_isr,
            durability: rng.weighted(&[(2, Durability::Os), (1, Durability::Auto), (2, Durability::Sync)]),
            settings: Settings::Named,
            time: None,
            cleanup_policy: rng.pick(&[CleanupPolicy::Compact, CleanupPolicy::Delete]),
            internal_partitions: rng.pick(&[1, 1, 2]),
            segment_bytes: rng.pick(&[800, 2_000, 8_000]),
            session_timeout: millis(rng.pick(&[250, 400, 700])),
            election_timeout: millis(rng.pick(&[120, 240, 300])),
            max_replica_lag: millis(rng.pick(&[200, 500])),
            api_timeout: millis(rng.pick(&[400, 1_000])),
            duration: millis(rng.between(1_500, 4_500)),
            protects_replicas: true,
            upkeep: Upkeep { scrubs: matches!(seed % 11, 3 | 5 | 8), balances_leaders: matches!(seed % 11, 5 | 8 | 9) },
            appenders: has_appenders(seed).then_some(AppenderPlan::new(seed)),
            // The stray node lists several voters.
            stray_node: (seed % 17 < 4 && cfg!(feature = "raft")).then_some(9),
            lasting_fault: None,
            commit_bound: None,
            #[cfg(feature = "tiering")]
            tier: TierPlan::new(seed),
            journal: JournalConfig::new().min_partitions(rng.pick(&[1, 1, 2, 4])).max_bytes(rng.pick(&[4_000, 50_000])),
        }
    }

    pub(crate) fn nodes(&self) -> Range<u32> {
        0..self.data_node_count + u32::from(self.client_only_node.is_some())
    }

    /// Returns whether the cluster has one initial voter, and its nodes sometimes restart with a list of three.
    pub(crate) const fn grows_by_list(&self) -> bool {
        self.initial_voters == 1 && self.changes_voters && self.seed.is_multiple_of(2)
    }

    #[cfg_attr(not(feature = "tiering"), expect(clippy::unused_self, reason = "no run is tiered"))]
    pub(crate) const fn is_tiered(&self) -> bool {
        #[cfg(feature = "tiering")]
        return self.tier.is_some();
        #[cfg(not(feature = "tiering"))]
        false
    }

    pub(crate) fn runs_clients(&self, node: u32) -> bool {
        self.lasting_fault != Some(LastingFault { node, kind: LastingFaultKind::Frozen })
    }

    pub(crate) fn random_node(&self, rng: &mut Rng) -> u32 {
        rng.index(self.nodes().len()) as u32
    }

    /// Returns the partitions of the user topics and the internal topics.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        let internal = (0..self.internal_partitions).flat_map(|index| INTERNAL_TOPICS.map(|topic| (topic, index)));
        USER_PARTITIONS.into_iter().chain(internal).chain(self.appenders.map(|_| WAL))
    }

    pub(crate) fn replication_factor_of(&self, topic: &str) -> usize {
        if INTERNAL_TOPICS.contains(&topic) { 3 } else { self.replication_factor as usize }
    }

    pub(crate) fn min_isr_of(&self, topic: &str) -> usize {
        if INTERNAL_TOPICS.contains(&topic) { 2 } else { self.min_isr as usize }
    }

    pub(crate) fn is_compacted(&self, topic: &str) -> bool {
        INTERNAL_TOPICS.contains(&topic) || (topic == CLEANED && self.cleanup_policy.compacts())
    }

    pub(crate) fn has_retention(&self, topic: &str) -> bool {
        topic == CLEANED && self.cleanup_policy.deletes()
    }

    /// Returns whether retention or a client can advance the topic's log start offset.
    pub(crate) fn deletes_records(&self, topic: &str) -> bool {
        self.has_retention(topic) || topic == WAL.0
    }

    /// In some runs, returns a limit so low that a node needs several rounds to create the replicas of a topic.
    pub(crate) fn max_new_replicas_per_round(&self) -> Option<usize> {
        (self.seed >= FIRST_FREE_SEED && self.seed % 13 < 3).then_some(1)
    }

    pub(crate) fn configure_cluster(&self, config: ClusterConfig) -> ClusterConfig {
        let config = match self.settings {
            Settings::Defaults => config,
            Settings::Named => config.internal_topic_durability(self.durability),
        };
        config
            .heartbeat_interval(self.session_timeout / 4)
            .session_timeout(self.session_timeout)
            .election_timeout(self.election_timeout)
            .metadata_snapshot_interval(self.snapshot_interval)
            .max_new_replicas_per_round(self.max_new_replicas_per_round())
            .fetch_from_followers(self.racks > 0)
            .leader_balance_interval(self.upkeep.balances_leaders.then_some(millis(450)))
            .max_replica_lag(self.max_replica_lag)
            .max_fetch_wait(millis(120))
            .request_timeout(if self.commit_bound.is_some() { self.max_replica_lag } else { millis(300) })
            .api_timeout(self.api_timeout)
            .retry_backoff(millis(20))
            .shutdown_timeout(millis(200))
            .offsets_topic_partitions(self.internal_partitions)
            .transaction_topic_partitions(self.internal_partitions)
    }

    pub(crate) fn configure_node(&self, node: u32, builder: LogBuilder) -> LogBuilder {
        let builder = match node.checked_rem(self.racks) {
            Some(rack) => builder.rack(format!("rack-{rack}")),
            None => builder,
        };
        builder
            .client_only(self.client_only_node == Some(node))
            .groups(GroupConfig::new().heartbeat_interval(millis(100)))
            .journal(self.journal)
            .scrub_interval(self.upkeep.scrubs.then_some(Duration::ZERO))
            .cleaner(CleanerConfig::new().backoff(millis(600)))
    }

    /// Returns a configuration with the run's durability, unless the run relies on the defaults.
    pub(crate) fn new_topic_config(&self) -> TopicConfig {
        match self.settings {
            Settings::Defaults => TopicConfig::new(),
            Settings::Named => TopicConfig::new().durability(self.durability),
        }
    }

    /// Returns the age that a topic names.
    fn age_of(&self, topic: &str) -> Option<Duration> {
        match topic {
            EVENTS => self.time?.events_age,
            CLEANED => self.time?.cleaned_age,
            _ => None,
        }
    }

    pub(crate) fn topic_config(&self, topic: &str) -> TopicConfig {
        self.topic_settings(topic).replication_factor(self.replication_factor)
    }

    /// Returns a topic's configuration without the replication factor, which a reassignment can change.
    pub(crate) fn topic_settings(&self, topic: &str) -> TopicConfig {
        let mut config = self.new_topic_config().min_insync_replicas(self.min_isr);
        if self.time.is_some() {
            config = config.max_timestamp_after(None);
        }
        let age = self.age_of(topic);
        if let Some(age) = age {
            config = config.retention(Retention::forever().age(age));
        }
        let config = self.with_small_segments(match topic {
            CLEANED if self.is_compacted(topic) => config.cleanup_policy(CleanupPolicy::Compact),
            CLEANED if age.is_some() => config,
            CLEANED => config.retention(Retention::forever().bytes(1_000)),
            EVENTS => config.partitions(EVENT_PARTITIONS.len() as u32),
            _ if self.appenders == Some(AppenderPlan::Expiring) => config.producer_id_expiration(millis(1)),
            _ => config,
        });
        #[cfg(feature = "tiering")]
        if let Some(tier) = &self.tier {
            return tier.configure_topic(config, self.has_retention(topic));
        }
        config
    }

    pub(crate) fn with_small_segments(&self, config: TopicConfig) -> TopicConfig {
        // Only a dense index lets such small segments get index checkpoints. The medium size keeps a sparse one.
        let index_interval_bytes = if self.segment_bytes == 2_000 { 200 } else { 1 };
        let config = config
            .segment_bytes(self.segment_bytes)
            .index_interval_bytes(index_interval_bytes)
            .min_cleanable_dirty_ratio(Ratio::new(0.1));
        match self.settings {
            Settings::Defaults => config,
            Settings::Named => config.delete_retention(millis(300)),
        }
    }
}
