//! The choices that stay the same for a whole run: the records, the consumers' settings and the handlers.

use std::time::Duration;

use fastrand::Rng;
use taffrail::Compression;

use super::model::{Job, Limits};

/// Limits the real time that a run takes.
#[derive(Clone, Copy)]
pub(in super::super) struct Size {
    partitions: u32,
    backlog: u32,
    /// The longest steps outlast this interval, and idle nodes take real time too.
    max_poll_interval: Duration,
}

impl Size {
    pub(in super::super) const SMALL: Self =
        Self { partitions: 12, backlog: 200, max_poll_interval: Duration::from_secs(60) };
    #[cfg(all(feature = "raft", feature = "slow-tests"))]
    pub(in super::super) const MEDIUM: Self = Self { partitions: 200, backlog: 4000, ..Self::SMALL };
    #[cfg(feature = "slow-tests")]
    pub(in super::super) const LARGE: Self =
        Self { partitions: 200, backlog: 24_000, max_poll_interval: Duration::from_secs(300) };
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) partitions: u32,
    keys: Keys,
    max_value_bytes: usize,
    pub(super) compression: Compression,
    /// The largest number of jobs that one step sends.
    pub(super) backlog: u32,
    pub(super) commits: Commits,
    pub(super) max_poll_interval: Duration,
    pub(super) is_ordered: bool,
    /// `None` keeps the default limits.
    pub(super) limits: Option<Limits>,
    pub(super) handlers: Handlers,
    /// Whether members crash or lose their sessions.
    pub(super) has_faults: bool,
    pub(super) has_seeks: bool,
}

#[derive(Clone, Copy, Debug)]
enum Keys {
    One,
    OnePerPartition,
    /// Half of the jobs have the same key.
    Skewed,
    TwoHundred,
    Unique,
    None,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Commits {
    Automatic,
    AfterEachPoll,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Handlers {
    pub(super) count: usize,
    pub(super) max_call_time: Duration,
    /// One in this many calls fails. `None` if the dependency is reliable, and has no outages either.
    pub(super) failure_rate: Option<u32>,
    /// Whether a handler panics if its call fails.
    pub(super) panics: bool,
    /// The attempt after which a handler marks a failed record as done.
    pub(super) last_attempt: Option<u32>,
    /// Whether a handler drops a lost record instead of writing its row.
    pub(super) skips_lost_records: bool,
}

pub(super) fn choose<T: Copy>(random: &mut Rng, values: &[T]) -> T {
    *random.choice(values).unwrap()
}

impl Plan {
    pub(super) fn generate(random: &mut Rng, size: Size) -> Self {
        let Size { partitions: max_partitions, backlog: max_backlog, max_poll_interval } = size;
        let partitions = choose(random, &[1, 2, 3, 12, 12, 50, 200]).min(max_partitions);
        let keys = choose(
            random,
            &[
                Keys::One,
                Keys::OnePerPartition,
                Keys::Skewed,
                Keys::TwoHundred,
                Keys::TwoHundred,
                Keys::Unique,
                Keys::None,
            ],
        );
        let max_value_bytes = choose(random, &[16, 16, 16, 200, 20_000]);
        let mut backlog = max_backlog / choose(random, &[1, 1, 4, 20]);
        // Each job of a hot key needs a poll of its own, and large jobs are slow to copy.
        if matches!(keys, Keys::One | Keys::OnePerPartition | Keys::Skewed) || max_value_bytes > 1000 {
            backlog = backlog.min(max_backlog / 8);
        }
        let codec = if cfg!(feature = "lz4") { Compression::Lz4 } else { Compression::None };
        let small_limits =
            Limits { records: choose(random, &[1, 7, 50, 300]), bytes: choose(random, &[10_000, 300_000]) };
        Self {
            partitions,
            keys,
            max_value_bytes,
            compression: choose(random, &[Compression::None, Compression::None, codec]),
            backlog,
            commits: choose(random, &[Commits::Automatic, Commits::AfterEachPoll]),
            max_poll_interval,
            is_ordered: random.u8(..8) > 0,
            limits: choose(random, &[None, None, Some(small_limits)]),
            handlers: Handlers {
                count: choose(random, &[1, 2, 5, 16, 16]),
                max_call_time: Duration::from_millis(choose(random, &[0, 10, 100, 100])),
                failure_rate: choose(random, &[None, None, Some(50), Some(4)]),
                panics: random.bool(),
                last_attempt: choose(random, &[None, Some(3)]),
                skips_lost_records: random.bool(),
            },
            has_faults: random.bool(),
            has_seeks: random.u8(..3) == 0,
        }
    }

    /// Returns a time that is longer than `max_poll_interval`.
    pub(super) fn long_time(&self) -> Duration {
        self.max_poll_interval + self.max_poll_interval / 10
    }

    /// Returns a job for one of the first `partitions` partitions, and the number of that partition.
    pub(super) fn random_job(&self, random: &mut Rng, partitions: u32) -> (u32, Job) {
        let key = match self.keys {
            Keys::One => Some(0),
            Keys::OnePerPartition => Some(random.u32(..partitions)),
            Keys::Skewed if random.bool() => Some(0),
            Keys::Skewed | Keys::TwoHundred => Some(random.u32(..200)),
            Keys::Unique => Some(random.u32(..)),
            Keys::None => None,
        };
        let partition = key.unwrap_or_else(|| random.u32(..)) % partitions;
        (partition, Job { key, value_bytes: random.usize(..=self.max_value_bytes) })
    }
}
