//! Compares the wall clocks of the nodes, so that a single wrong clock cannot make data expire early.
//!
//! Each heartbeat carries its sender's time. The controller answers with the *cluster's time*: the median of the clocks
//! of the nodes that hold data. The node uses that time to compute ages, for example for retention. With an even number
//! of clocks, the answer has both middle values, as the earliest and the latest possible time.

use std::time::Duration;

use crate::clock::{ClockReading, MonotonicTime, WallBounds};
use crate::config::{ClusterConfig, invalid_setting};
use crate::metadata::state_machine::MetadataImage;
use crate::runtime::background_errors::report_error;
use crate::runtime::environment::Environment;
use crate::types::{NodeId, Timestamp};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// How long the controller uses the time in a heartbeat. After that, a stopped node no longer affects the median.
const READING_LIFETIME: Duration = Duration::from_secs(60);
const _: () = assert!(
    READING_LIFETIME.as_millis() > ClusterConfig::DEFAULT_HEARTBEAT_INTERVAL.as_millis(),
    "a running node's reading would expire before its next heartbeat"
);
/// A node ignores the cluster's time in a response that took longer than this, because that time is already outdated.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(5);
/// A clock that differs from the cluster's by more than this is reported.
const MAX_DIFFERENCE_MS: u64 = 60_000;
/// A difference is reported once it has lasted this long. If all clocks are set at once, the controller learns of that
/// one heartbeat at a time, and the median is briefly outdated.
const REPORT_DELAY: Duration = Duration::from_secs(10);

/// The controller's record of each node's time, with the controller's monotonic time at its arrival.
#[derive(Default)]
pub(crate) struct NodeClocks(Mutex<SortedMap<NodeId, ClockReading>>);

impl NodeClocks {
    /// Records the time of `node`. Returns the cluster's time, or `None` if only one of several clocks is known.
    pub(crate) fn compare(
        &self,
        node: NodeId,
        reading: ClockReading,
        image: &MetadataImage,
        voter_count: usize,
    ) -> Option<WallBounds> {
        let now = reading.monotonic;
        let mut readings = self.0.lock();
        readings.insert(node, reading);
        readings.retain(|_, reading| now.since(reading.monotonic) < READING_LIFETIME);
        let mut node_count = 0;
        let mut times = Vec::new();
        for node in image.nodes().filter(|node| !node.registration.client_only) {
            node_count += 1;
            if let Some(reading) = readings.get(&node.registration.id) {
                times.push(reading.wall + now.since(reading.monotonic));
            }
        }
        // The only known clock may be the wrong one, so wait for a second one if the cluster has other nodes.
        if times.len() == 1 && voter_count.max(node_count) > 1 {
            return None;
        }
        median(&mut times)
    }
}

fn median(times: &mut [Timestamp]) -> Option<WallBounds> {
    times.sort_unstable();
    let earliest = *times.get(times.len().checked_sub(1)? / 2)?;
    let latest = *times.get(times.len() / 2)?;
    Some(WallBounds { earliest, latest })
}

/// Adopts the cluster's time on one node, and reports if the node's own clock differs.
#[derive(Default)]
pub(crate) struct ClockCheck {
    differs_since: Mutex<Option<MonotonicTime>>,
}

impl ClockCheck {
    /// Handles the answer to a heartbeat that was sent at `sent_at`.
    pub(crate) fn adopt(&self, env: &Environment, cluster_time: WallBounds, sent_at: MonotonicTime) {
        let now = env.now();
        if now.monotonic.since(sent_at) > MAX_ROUND_TRIP {
            return;
        }
        env.clock_monitor().set_cluster_time(cluster_time, now);

        let differences = [cluster_time.earliest, cluster_time.latest].map(|time| now.wall.0.saturating_sub(time.0));
        let difference_ms = std::cmp::max_by_key(differences[0], differences[1], |ms| ms.unsigned_abs());
        let mut differs_since = self.differs_since.lock();
        if difference_ms.unsigned_abs() <= MAX_DIFFERENCE_MS {
            *differs_since = None;
            return;
        }
        let since = *differs_since.get_or_insert(now.monotonic);
        drop(differs_since);
        if now.monotonic.since(since) >= REPORT_DELAY {
            let minutes = difference_ms.unsigned_abs().saturating_add(30_000) / 60_000;
            let direction = if difference_ms > 0 { "ahead of" } else { "behind" };
            let reason = format!(
                "the wall clock of node {} is {minutes} min {direction} those of other nodes; synchronize the clocks, \
                 for example with NTP",
                env.node_id()
            );
            report_error!(env, &invalid_setting("clock", reason), "the clocks of the nodes differ");
        }
    }
}
