//! The configured rate at which a node sends records to the new replicas of reassigned partitions (KIP-73).

use crate::metadata::state_machine::{SettingName, Settings};
use crate::types::NodeId;

/// The settings of a node that limit reassignments without a throttle of their own, in bytes per second.
pub(crate) const LEADER_RATE: SettingName = SettingName("leader.replication.throttled.rate");
pub(crate) const FOLLOWER_RATE: SettingName = SettingName("follower.replication.throttled.rate");
/// The entity whose settings apply to the nodes that lack their own.
pub(crate) const DEFAULT_NODE: &str = "";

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
