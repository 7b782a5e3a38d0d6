//! The tiering settings of one run. They have their own random numbers, and so do not affect the other runs.

use taffrail::TopicConfig;
use taffrail::config::{Retention, TieringConfig};

use crate::plan::millis;
use crate::rng::Rng;
use crate::support::counts;

/// The retention of the topic that has one. It spans several segments, so that some of its records are only remote.
pub(crate) const RETENTION_BYTES: u64 = 2_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct TierPlan {
    pub(crate) seed: u64,
    pub(crate) config: TieringConfig,
    segment_bytes: u32,
    local_bytes: u64,
    /// Whether the `CLEANED` topic has its remote storage disabled and enabled again.
    pub(crate) disables: bool,
}

impl TierPlan {
    /// Returns `None` if the run with this seed is not tiered.
    pub(crate) fn new(seed: u64) -> Option<Self> {
        let is_tiered = matches!(seed % 9, 2..=4) || counts::env_flag("SIM_TIERED");
        if !is_tiered {
            return None;
        }
        let mut rng = Rng::seeded(!seed);
        let config = TieringConfig::new()
            .object_bytes(rng.pick(&[400, 1_000, 4_000]))
            .cache_bytes(rng.pick(&[500, 4_000, 100_000]))
            .copier_threads(rng.pick(&[1, 4]));
        Some(Self {
            seed: rng.next_seed(),
            config,
            segment_bytes: rng.pick(&[500, 500, 1_000]),
            local_bytes: rng.pick(&[0, 0, 1_000]),
            disables: rng.one_in(3),
        })
    }

    pub(crate) fn configure_topic(&self, config: TopicConfig, has_retention: bool) -> TopicConfig {
        let config = config
            .segment_bytes(self.segment_bytes)
            .remote_storage(true)
            .local_retention_bytes(Some(self.local_bytes))
            .upload_interval(millis(300))
            .set("remote.log.delete.on.disable", "true")
            .unwrap();
        if has_retention { config.retention(Retention::forever().bytes(RETENTION_BYTES)) } else { config }
    }
}
