//! What a seed decides before its run starts.

use fastrand::Rng;
use taffrail::config::{CorruptionPolicy, JournalConfig};
use taffrail::{CleanupPolicy, Durability, Retention, TopicConfig};

/// Chooses one of `options`, each of which follows its weight.
pub(crate) fn weighted<T: Clone>(rng: &mut Rng, options: &[(u32, T)]) -> T {
    let mut rest = rng.u32(..options.iter().map(|(weight, _)| weight).sum::<u32>());
    for (weight, option) in options {
        if rest < *weight {
            return option.clone();
        }
        rest -= weight;
    }
    unreachable!()
}

pub(crate) fn one_in(rng: &mut Rng, count: u32) -> bool {
    rng.u32(..count) == 0
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    Mixed,
    /// The same on a cluster of one node, which accepts concurrent changes to its metadata.
    SoleVoter,
    /// Mostly transactions, whose batches are then damaged.
    Transactions,
    /// Each later round restores the first backup, and repeats the same work with a few different values.
    Replays,
    /// Starts with weeks in which the log is open for half a second a day.
    ShortRuns(Limit),
    /// Starts with a record that only raised limits allow.
    HugeRecord,
    /// Starts with as many topics with long settings as the log accepts.
    HugeMetadata,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    Age,
    Size,
    Quota,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InternalTopics {
    Unused,
    /// One partition each.
    Small,
    /// Created on first use, with one partition each.
    Default,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stop {
    Clean,
    Kill,
    PowerLoss,
}

/// What happens to a stopped log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Incident {
    None,
    DamagedFile,
    /// A batch is damaged for good. It is often a transaction marker.
    DamagedBatch,
    /// A batch is damaged while one process opens the log, and is intact again for the next.
    UndoneDamage,
    FullDisk,
    Copy,
    CopyAndFullDisk,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Round {
    pub(crate) history_seed: u64,
    pub(crate) stop: Stop,
    pub(crate) incident: Incident,
}

#[derive(Clone, Debug)]
pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) partitions: u32,
    pub(crate) durability: Durability,
    pub(crate) cleanup: CleanupPolicy,
    segment_bytes: u32,
    index_interval_bytes: u32,
}

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) workload: Workload,
    pub(crate) topics: Vec<Topic>,
    pub(crate) internal_topics: InternalTopics,
    pub(crate) journal: JournalConfig,
    pub(crate) corruption_policy: CorruptionPolicy,
    pub(crate) rounds: Vec<Round>,
}

impl Plan {
    pub(crate) fn new(seed: u64) -> Self {
        // These take seconds, so they are evenly spaced instead of random.
        let huge = match seed {
            _ if seed % 10_000 == 9_999 => Some(Workload::HugeMetadata),
            _ if seed % 2_000 == 299 => Some(Workload::HugeRecord),
            _ => None,
        };
        let Some(workload) = huge else { return Self::small(seed) };
        let mut plan = Self::with_workload(seed, workload, &mut Rng::with_seed(seed));
        plan.rounds = vec![Round { incident: Incident::None, ..plan.rounds[0] }];
        plan
    }

    /// Returns a plan that needs only a few megabytes.
    pub(crate) fn small(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        let limit = rng.choice([Limit::Age, Limit::Size, Limit::Quota]).unwrap();
        let workloads = [
            (80, Workload::Mixed),
            (20, Workload::Transactions),
            (12, Workload::SoleVoter),
            (6, Workload::Replays),
            (2, Workload::ShortRuns(limit)),
        ];
        Self::with_workload(seed, weighted(rng, &workloads), rng)
    }

    fn with_workload(seed: u64, workload: Workload, rng: &mut Rng) -> Self {
        let topics = (0..rng.u32(1..=2)).map(|index| Topic::new(index, rng)).collect();
        let unused = if workload == Workload::Transactions { 0 } else { 120 };
        let internal_topics = weighted(
            rng,
            &[(unused, InternalTopics::Unused), (80, InternalTopics::Small), (1, InternalTopics::Default)],
        );
        let journal_bytes = rng.choice([0, 8 << 10, 64 << 10]).unwrap();
        let journal = JournalConfig::new().max_bytes(journal_bytes).min_partitions(rng.usize(1..=2));
        let corruption_policy = weighted(rng, &[(3, CorruptionPolicy::default()), (1, CorruptionPolicy::Tolerate)]);
        let mut rounds: Vec<_> = (0..3).map(|_| Round::new(workload, rng)).collect();
        if workload == Workload::Replays {
            rounds[2].history_seed = rounds[1].history_seed;
        } else {
            rounds.truncate(weighted(rng, &[(3, 2), (1, 3)]));
        }
        Self { seed, workload, topics, internal_topics, journal, corruption_policy, rounds }
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.workload == Workload::SoleVoter
    }
}

impl Round {
    fn new(workload: Workload, rng: &mut Rng) -> Self {
        let incidents: &[_] = match workload {
            Workload::Replays => &[(1, Incident::None)],
            Workload::SoleVoter => &[(2, Incident::None), (1, Incident::DamagedFile)],
            Workload::Transactions => {
                &[(1, Incident::DamagedFile), (4, Incident::UndoneDamage), (4, Incident::DamagedBatch)]
            }
            _ => &[
                (5, Incident::None),
                (12, Incident::DamagedFile),
                (3, Incident::UndoneDamage),
                (1, Incident::FullDisk),
                (1, Incident::Copy),
                (1, Incident::CopyAndFullDisk),
            ],
        };
        let stop = weighted(rng, &[(1, Stop::Clean), (2, Stop::Kill), (2, Stop::PowerLoss)]);
        Self { history_seed: rng.u64(..), stop, incident: weighted(rng, incidents) }
    }
}

impl Topic {
    fn new(index: u32, rng: &mut Rng) -> Self {
        Self {
            name: format!("t{index}"),
            partitions: weighted(rng, &[(3, 1), (1, 2)]),
            durability: rng.choice([Durability::Auto, Durability::Sync, Durability::Os]).unwrap(),
            cleanup: weighted(rng, &[(2, CleanupPolicy::Delete), (1, CleanupPolicy::Compact)]),
            segment_bytes: rng.choice([2 << 10, 16 << 10, 1 << 20]).unwrap(),
            index_interval_bytes: rng.choice([1, 300, 4096]).unwrap(),
        }
    }

    pub(crate) fn config(&self) -> TopicConfig {
        TopicConfig::new()
            .partitions(self.partitions)
            .durability(self.durability)
            .cleanup_policy(self.cleanup)
            .retention(Retention::forever())
            .segment_bytes(self.segment_bytes)
            .index_interval_bytes(self.index_interval_bytes)
    }

    /// Returns a size of value that fits in a segment.
    pub(crate) fn max_value_bytes(&self) -> usize {
        (self.segment_bytes as usize / 2).min(20_000)
    }
}
