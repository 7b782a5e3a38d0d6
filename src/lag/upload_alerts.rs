//! Detects tiered partitions whose uploads are late or failing. Performs no I/O.

use std::time::Duration;

use super::LagAlert;
use crate::clock::MonotonicTime;
use crate::config::BucketAccess;
use crate::directory::local_topics::Topics;
use crate::error::ErrorKind;
use crate::node::fetch::read_service::LeaderStats;
use crate::types::TopicPartition;
use crate::util::collections::SortedMap;

/// Raises each alert once, until its condition has cleared.
#[derive(Debug, Default)]
pub(super) struct UploadAlerts {
    states: SortedMap<TopicPartition, UploadState>,
}

#[derive(Debug, Default)]
struct UploadState {
    is_lag_reported: bool,
    failure: Option<Failure>,
}

#[derive(Clone, Copy, Debug)]
enum Failure {
    Since(MonotonicTime),
    Reported,
}

impl UploadAlerts {
    /// Returns the new alerts. Delays and retriable errors are tolerated for the length of `window`.
    pub(super) fn update(
        &mut self,
        topics: &Topics,
        leaders: &SortedMap<TopicPartition, LeaderStats>,
        window: Duration,
        now: MonotonicTime,
    ) -> Vec<LagAlert> {
        let tier_of = |partition: &TopicPartition| topics.get(partition.topic.as_str())?.tier;
        self.states.retain(|partition, _| tier_of(partition).is_some());
        let mut alerts = Vec::new();
        for (partition, leader) in leaders {
            let Some(tier) = tier_of(partition) else { continue };
            let Some(stats) = leader.stats.tier else { continue };
            let upload = self.states.entry(partition.clone()).or_default();

            let should_upload = tier.access == BucketAccess::Owner && !tier.settings.is_copy_disabled;
            let is_late = should_upload && stats.upload_lag > tier.settings.upload_interval.saturating_add(window);
            if is_late && !upload.is_lag_reported {
                alerts.push(LagAlert::UploadLag { partition: partition.clone(), stats });
            }
            upload.is_lag_reported = is_late;

            let Some(error) = &leader.upload_error else {
                upload.failure = None;
                continue;
            };
            let failure = upload.failure.get_or_insert(Failure::Since(now));
            let Failure::Since(since) = *failure else { continue };
            let is_lasting = error.kind() != ErrorKind::Retriable || now.since(since) >= window;
            if is_lasting {
                *failure = Failure::Reported;
                alerts.push(LagAlert::UploadFailed { partition: partition.clone(), error: error.to_string() });
            }
        }
        alerts
    }
}
