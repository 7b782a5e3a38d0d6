//! Limits the rate at which a node sends records to the new replicas of reassigned partitions (KIP-73).

use std::num::NonZeroU64;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::log::metadata::state_machine::{SettingName, Settings};
use crate::types::NodeId;

/// The settings of a node that limit reassignments without a throttle of their own, in bytes per second.
pub(crate) const LEADER_RATE: SettingName = SettingName("leader.replication.throttled.rate");
pub(crate) const FOLLOWER_RATE: SettingName = SettingName("follower.replication.throttled.rate");
/// The entity whose settings apply to the nodes that lack their own.
pub(crate) const DEFAULT_NODE: &str = "";

/// The bucket's capacity is the rate divided by this number, which allows bursts of 100 ms of traffic.
const BURSTS_PER_SECOND: u64 = 10;
const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// A leaky bucket, such as the one that all throttled partitions of a node share. The rate, in bytes per second, is an
/// argument of each call, so that a new rate also applies to the bytes that are already in the bucket.
#[derive(Default)]
pub(crate) struct Throttle {
    bytes: u64,
    updated_at: MonotonicTime,
}

impl Throttle {
    /// Returns the number of bytes that may be sent now. Zero means that the caller must wait.
    pub(super) fn allowance(&self, rate: NonZeroU64, now: MonotonicTime) -> usize {
        let capacity = rate.get().div_ceil(BURSTS_PER_SECOND);
        capacity.saturating_sub(self.level(rate, now)).try_into().unwrap_or(usize::MAX)
    }

    /// Records bytes that were sent. They may exceed the allowance, because batches are never split.
    pub(crate) fn record(&mut self, bytes: usize, rate: NonZeroU64, now: MonotonicTime) {
        self.bytes = self.level(rate, now).saturating_add(bytes as u64);
        self.updated_at = now;
    }

    /// Returns the time at which the bucket is empty.
    pub(crate) fn empty_at(&self, rate: NonZeroU64) -> MonotonicTime {
        let nanos = (u128::from(self.bytes) * NANOS_PER_SECOND).div_ceil(rate.get().into());
        self.updated_at.after(Duration::from_nanos(nanos.try_into().unwrap_or(u64::MAX)))
    }

    fn level(&self, rate: NonZeroU64, now: MonotonicTime) -> u64 {
        let leaked = now.since(self.updated_at).as_nanos().saturating_mul(rate.get().into()) / NANOS_PER_SECOND;
        self.bytes.saturating_sub(leaked.try_into().unwrap_or(u64::MAX))
    }
}

/// Returns the lower of the rates that the settings of the two nodes allow, or `u64::MAX` if neither has a limit.
pub(super) fn configured_rate(settings: &Settings, leader: NodeId, follower: NodeId) -> u64 {
    let leader_rate = node_rate(settings, LEADER_RATE, leader);
    let follower_rate = node_rate(settings, FOLLOWER_RATE, follower);
    leader_rate.min(follower_rate)
}

fn node_rate(settings: &Settings, name: SettingName, node: NodeId) -> u64 {
    let default = settings.get(name, DEFAULT_NODE);
    match settings.get(name, &node.to_string()).or(default) {
        Some(rate) => rate.parse().unwrap_or(u64::MAX),
        None => u64::MAX,
    }
}
