//! Random parameters for a run: enabled faults, actor counts and topic configs. Limits are tiny so that runs reach them
//! often.

use std::time::Duration;

use taffrail::config::{CleanupPolicy, Durability, JournalConfig, Ratio, TimestampType};
use taffrail::types::Compression;
use taffrail::{Acks, TopicConfig};

use super::rng::Rng;
use super::settings::Settings;

/// The parameters of one run.
#[expect(clippy::struct_excessive_bools, reason = "independent feature switches")]
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) settings: Settings,
    /// Whether clocks and timestamps can be wrong.
    pub(super) has_time_faults: bool,
    pub(super) steps: u64,
    pub(super) topics: usize,
    pub(super) producers: usize,
    pub(super) readers: usize,
    pub(super) power_losses: bool,
    pub(super) kills: bool,
    /// On average, one in this many steps injects or clears a fault. 0 disables these steps.
    pub(super) one_fault_in: u64,
    /// On average, one in this many of the other steps restarts the log.
    pub(super) one_restart_in: u64,
    pub(super) bit_flips: bool,
    /// The number of transactional ids.
    pub(super) txn_producers: usize,
    /// Whether topics may use compaction.
    pub(super) compaction: bool,
    /// Whether `__consumer_offsets` and `__transaction_state` use small segments, so that they get compacted.
    pub(super) small_internal_segments: bool,
    pub(super) groups: usize,
    pub(super) session_timeout: Duration,
    pub(super) max_members: usize,
    /// `None` if the run names none, so that committed offsets must stay.
    pub(super) offsets_retention: Option<Duration>,
}

impl Plan {
    pub(super) fn new(seed: u64, rng: &mut Rng) -> Self {
        // The detection of some mutants depends on the exact runs of seeds with the remainders 1, 6, 11 and 13.
        let settings =
            if matches!(seed % 16, 1 | 3 | 6 | 9 | 11 | 13 | 14) { Settings::Named } else { Settings::Defaults };
        Self {
            settings,
            has_time_faults: matches!(seed % 16, 0 | 2 | 3 | 4 | 7 | 9 | 10 | 14),
            steps: rng.between(150, 500),
            topics: rng.between(1, 4) as usize,
            producers: rng.between(1, 4) as usize,
            readers: rng.between(1, 3) as usize,
            power_losses: !rng.one_in(4),
            kills: !rng.one_in(4),
            one_fault_in: rng.pick(&[0, 0, 60, 25, 12]),
            one_restart_in: rng.pick(&[30, 60, 120]),
            bit_flips: rng.one_in(4),
            txn_producers: rng.pick(&[0, 0, 1, 2, 3]),
            compaction: rng.one_in(2),
            small_internal_segments: rng.one_in(3),
            groups: rng.pick(&[0, 0, 1, 2]),
            session_timeout: Duration::from_secs(rng.pick(&[8, 20, 45])),
            max_members: rng.pick(&[1_000, 1_000, 1_000, 2]),
            offsets_retention: (settings == Settings::Named).then_some(rng.pick(&[
                WEEK,
                WEEK,
                Duration::from_secs(1_200),
            ])),
        }
    }
}

const WEEK: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The longest tombstone retention of any generated config.
pub(super) const MAX_DELETE_RETENTION: Duration = Duration::from_secs(3_600);

pub(super) fn random_topic_config(rng: &mut Rng, plan: &Plan) -> TopicConfig {
    let partition_count = u32::try_from(rng.between(1, 3)).unwrap_or(1);
    let durability = rng.pick(&[Durability::Auto, Durability::Sync, Durability::Sync, Durability::Os]);
    let mut config = new_topic_config(plan.settings, durability)
        .partitions(partition_count)
        .segment_bytes(rng.pick(&[200, 400, 1_000, 4_000, 1 << 20]))
        .index_interval_bytes(rng.pick(&[0, 100, 4_096]))
        .segment_index_bytes(rng.pick(&[96, 10 << 20]))
        .max_message_bytes(rng.pick(&[300, 1_000, 1 << 20]));
    let limits = random_limits(rng);
    config = config
        .max_segment_age(rng.pick(&[None, Some(Duration::from_secs(60))]))
        .flush_interval(Duration::from_millis(rng.pick(&[0, 5, 50])))
        .checkpoint_interval(Duration::from_secs(rng.pick(&[1, 5])));
    if rng.one_in(3) {
        config = config.compression(random_compression(rng));
    }
    if plan.compaction && rng.one_in(2) {
        config = with_compaction(config, rng, plan.settings);
    }
    if config.get_cleanup_policy().deletes() {
        config = config.set_all(limits).unwrap();
    }
    if rng.one_in(5) {
        config = config.timestamp_type(TimestampType::LogAppendTime);
    }
    config
}

/// Returns a configuration with `durability`, unless the run relies on the defaults.
pub(super) fn new_topic_config(settings: Settings, durability: Durability) -> TopicConfig {
    match settings {
        Settings::Defaults => TopicConfig::new(),
        Settings::Named => TopicConfig::new().durability(durability),
    }
}

/// Returns the default configuration, or one that makes a few partitions use and reuse the journal.
pub(super) fn random_journal_config(rng: &mut Rng) -> JournalConfig {
    let small = JournalConfig::new().min_partitions(rng.pick(&[1, 1, 2])).max_bytes(rng.pick(&[2_000, 4_000, 50_000]));
    if rng.one_in(3) { JournalConfig::new() } else { small }
}

fn with_compaction(config: TopicConfig, rng: &mut Rng, settings: Settings) -> TopicConfig {
    let min_lag = Duration::from_millis(rng.pick(&[0, 0, 1_000, 60_000]));
    let max_lag = rng.pick(&[None, Some(Duration::ZERO), Some(Duration::from_secs(60))]);
    let cleanup = rng.pick(&[CleanupPolicy::Compact, CleanupPolicy::CompactAndDelete]);
    let config = config
        .cleanup_policy(cleanup)
        .min_cleanable_dirty_ratio(Ratio::new(rng.pick(&[0.0, 0.1, 0.5, 0.9])))
        .min_compaction_lag(min_lag)
        .max_compaction_lag(max_lag.map(|max_lag| max_lag.max(min_lag).max(Duration::from_millis(1))));
    let tombstone_limit =
        rng.pick(&[Duration::ZERO, Duration::from_millis(100), Duration::from_secs(5), MAX_DELETE_RETENTION]);
    match settings {
        Settings::Defaults => config,
        Settings::Named => config.delete_retention(tombstone_limit),
    }
}

/// Returns the limits of retention as settings, so that a topic names only those that it has.
fn random_limits(rng: &mut Rng) -> Vec<(&'static str, String)> {
    let bytes = ("retention.bytes", rng.between(300, 4_000).to_string());
    let age = ("retention.ms", rng.pick(&[60_000, 3_600_000]).to_string());
    match rng.below(4) {
        0 => Vec::new(),
        1 => vec![bytes],
        2 => vec![age],
        _ => vec![bytes, age],
    }
}

pub(super) fn random_compression(rng: &mut Rng) -> Compression {
    rng.pick(&[
        Compression::None,
        #[cfg(feature = "gzip")]
        Compression::Gzip,
        #[cfg(feature = "snappy")]
        Compression::Snappy,
        #[cfg(feature = "lz4")]
        Compression::Lz4,
        #[cfg(feature = "zstd")]
        Compression::Zstd,
    ])
}

pub(super) fn random_acks(rng: &mut Rng) -> Acks {
    rng.pick(&[Acks::None, Acks::Leader, Acks::All, Acks::All])
}
