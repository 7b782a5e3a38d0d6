//! The amount of work that the tests do, and their seeds. The library's unit tests include this file too.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `TEST_SCALE` | Selects a column of the counts below: `quick` (the default), `ci` or `soak`. |
//! | `TEST_SEED` | The first seed. Default: 0. |
//! | `TEST_SEED_COUNT` | The number of seeds, instead of the one that the scale selects. |
#![allow(dead_code, reason = "each test binary uses only some of the counts")]

use std::env::{self, VarError};
use std::ops::Range;

use proptest::test_runner::{Config, RngSeed};

/// Seeds of a test that has no count of its own.
pub(crate) const SEEDS: Count = Count::new(4, 200, 5_000);
/// Seeds of a slow test of an optional feature.
pub(crate) const FEATURE_SEEDS: Count = Count::new(4, 50, 5_000);
/// Seeds of the standalone simulator, and of the cluster simulator.
pub(crate) const SIMULATOR_SEEDS: Count = Count::new(1, 300, 10_000);
/// Seeds of the naive application on three nodes.
pub(crate) const NAIVE_CLUSTER_SEEDS: Count = Count::new(1, 40, 2_000);
/// Seeds of the naive application with a pool of handlers and small backlogs.
pub(crate) const POOL_SEEDS: Count = Count::new(2, 200, 5_000);
/// Seeds of the naive application with large backlogs in a standalone log.
pub(crate) const BACKLOG_SEEDS: Count = Count::new(1, 60, 2_000);
/// Seeds of the simulation of a consumer group.
pub(crate) const GROUP_SEEDS: Count = Count::new(3, 300, 10_000);
/// Seeds of the damage test on simulated storage.
pub(crate) const DAMAGE_SEEDS: Count = Count::new(1, 500, 20_000);
/// Seeds of the damage test with an object store.
pub(crate) const BUCKET_DAMAGE_SEEDS: Count = Count::new(1, 300, 10_000);
/// Seeds of the damage test for a partition outside a log.
pub(crate) const LONE_DAMAGE_SEEDS: Count = Count::new(2, 100, 5_000);
/// Seeds of the damage test for a running log.
pub(crate) const RUNNING_DAMAGE_SEEDS: Count = Count::new(1, 200, 10_000);
/// Seeds of the damage test on each real file system.
pub(crate) const MOUNT_DAMAGE_SEEDS: Count = Count::new(1, 6, 100);
/// Seeds of the random calls of two processes on the same files.
pub(crate) const KEPT_BYTES_SEEDS: Count = Count::new(2, 10, 1_000);
/// Workloads of a segment or partition in which each sync fails in turn.
pub(crate) const FAILED_SYNC_SEEDS: Count = Count::new(2, 10, 500);
/// Workloads of a log in which each sync fails in turn.
pub(crate) const LOG_FAILED_SYNC_SEEDS: Count = Count::new(1, 1, 50);
/// Workloads in which each call of the storage or the clock panics in turn.
pub(crate) const PANIC_SEEDS: Count = Count::new(1, 1, 20);
/// Cases of a property test.
const PROPERTY_CASES: Count = Count::new(4, 128, 2_048);

/// A slow test tries one in this many of its cases.
const FAULT_STRIDE: Count = Count::new(13, 1, 1);
/// One in this many recoveries is interrupted by another crash.
pub(crate) const CRASH_STRIDE: Count = Count::new(11, 3, 1);
/// The first open of an archive is interrupted by a power loss at one in this many of its operations.
pub(crate) const ARCHIVE_CRASH_STRIDE: Count = Count::new(997, 41, 1);
/// Outcomes that are tried for each crash point.
pub(crate) const CRASH_OUTCOMES: Count = Count::new(1, 2, 16);

/// Kills of a process with one partition.
pub(crate) const PARTITION_KILLS: Count = Count::new(10, 40, 200);
/// Kills of a process that writes through a memory map.
pub(crate) const MAPPED_WRITER_KILLS: Count = Count::new(3, 40, 200);
/// Kills of a process with a whole log.
pub(crate) const LOG_KILLS: Count = Count::new(3, 10, 200);
/// Kills of the `exactly_once` example.
pub(crate) const EXAMPLE_KILLS: Count = Count::new(1, 10, 200);
/// First starts of a cluster of real processes.
pub(crate) const FIRST_STARTS: Count = Count::new(1, 3, 50);
/// Faults in a cluster of real processes. Ten rounds inject each fault once.
pub(crate) const CHAOS_ROUNDS: Count = Count::new(10, 10, 200);
/// Injections of each fault of a real disk.
pub(crate) const DISK_FAULT_CYCLES: Count = Count::new(1, 1, 10);

/// Appends beside concurrent readers.
pub(crate) const STRESS_ROUNDS: Count = Count::new(500, 6_000, 20_000);
/// Backups under load.
pub(crate) const BACKUPS: Count = Count::new(1, 5, 100);
/// Seeds of the backups of a cluster whose clocks differ.
pub(crate) const SKEWED_BACKUP_SEEDS: Count = Count::new(1, 2, 20);
/// Generated pipelines beside which a backup runs.
pub(crate) const BACKUP_PIPELINE_SEEDS: Count = Count::new(6, 200, 5_000);
/// Records in the stress test of a consumer group.
pub(crate) const GROUP_RECORDS: Count = Count::new(30_000, 400_000, 2_500_000);
/// Changes of membership in the stress test of a consumer group.
pub(crate) const GROUP_CHANGES: Count = Count::new(6, 60, 300);
/// Keys in the test of compaction's memory use.
pub(crate) const COMPACTION_KEYS: Count = Count::new(15_385, 200_000, 10_000_000);
/// Partitions in the test of a log's resource use.
pub(crate) const MANY_PARTITIONS: Count = Count::new(300, 1_000, 10_000);
/// Nodes of the large simulated cluster.
pub(crate) const SIMULATED_NODES: Count = Count::new(6, 20, 20);
/// Partitions of the large simulated cluster.
pub(crate) const SIMULATED_PARTITIONS: Count = Count::new(40, 200, 10_000);
/// Multiples of its disk size that a cluster uploads to a real S3 server.
pub(crate) const TIERING_ROUNDS: Count = Count::new(20, 20, 60);

/// The length of a test run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scale {
    /// A plain `cargo test`.
    Quick,
    /// `.ci/run`.
    Ci,
    /// `.ci/soak`.
    Soak,
}

impl Scale {
    pub(crate) fn current() -> Self {
        match env::var("TEST_SCALE").as_deref() {
            Ok("quick") | Err(VarError::NotPresent) => Self::Quick,
            Ok("ci") => Self::Ci,
            Ok("soak") => Self::Soak,
            other => panic!("TEST_SCALE must be quick, ci or soak, got {other:?}"),
        }
    }
}

/// A number that depends on the [`Scale`].
#[derive(Clone, Copy)]
pub(crate) struct Count {
    quick: u64,
    ci: u64,
    soak: u64,
}

impl Count {
    const fn new(quick: u64, ci: u64, soak: u64) -> Self {
        Self { quick, ci, soak }
    }

    pub(crate) fn get(self) -> u64 {
        match Scale::current() {
            Scale::Quick => self.quick,
            Scale::Ci => self.ci,
            Scale::Soak => self.soak,
        }
    }

    /// Returns `TEST_SEED_COUNT` if it is set, and otherwise this count.
    pub(crate) fn seed_count(self) -> u64 {
        requested_seed_count().unwrap_or(self.get())
    }

    pub(crate) fn seeds(self) -> Range<u64> {
        first_seed()..first_seed() + self.seed_count()
    }
}

pub(crate) fn first_seed() -> u64 {
    env_number("TEST_SEED").unwrap_or(0)
}

fn requested_seed_count() -> Option<u64> {
    env_number("TEST_SEED_COUNT")
}

/// Returns `true` if the run only repeats one seed. The simulators then skip their other tests.
pub(crate) fn repeats_one_seed() -> bool {
    requested_seed_count() == Some(1)
}

/// Returns the seeds of the faulty network under a client test: only seed 0, unless `TEST_SEED_COUNT` is set.
pub(crate) fn network_seeds() -> Range<u64> {
    match requested_seed_count() {
        Some(count) => first_seed()..first_seed() + count,
        None => 0..1,
    }
}

/// Returns the distance between the cases, such as fault points, that a slow test tries.
pub(crate) fn fault_stride() -> usize {
    usize::try_from(FAULT_STRIDE.get()).expect("the stride is small")
}

pub(crate) fn proptest_config() -> Config {
    let cases = u32::try_from(PROPERTY_CASES.get()).expect("the count is small");
    Config { cases, rng_seed: RngSeed::Fixed(first_seed()), failure_persistence: None, ..Config::default() }
}

/// Returns `true` if the environment variable `name` is a number other than 0.
pub(crate) fn env_flag(name: &str) -> bool {
    env_number(name).is_some_and(|number| number != 0)
}

/// Returns the number in the environment variable `name`, if it is set.
///
/// # Panics
///
/// Panics if the value is not a number, so that a typo cannot silently shorten a long run.
pub(crate) fn env_number(name: &str) -> Option<u64> {
    match env::var(name) {
        Ok(text) => Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a number, got {text:?}"))),
        Err(VarError::NotPresent) => None,
        Err(error) => panic!("{name}: {error}"),
    }
}
