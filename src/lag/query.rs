//! Computes a group's lag on demand.

use super::GroupLag;
use super::collector::{LagTarget, collect};
use super::compute::{LagInputs, aggregate_group_lag, compute_partition_lag};
use super::monitor::MonitorRegistry;
use crate::directory::local_topics::TopicNames;
use crate::error::Result;
use crate::node::Node;
use crate::types::TopicPartition;
use crate::util::collections::{SortedMap, SortedSet};

/// Computes the current lag of `group`, using the rates sampled by `monitors`.
pub(crate) fn group_lag(node: &Node, monitors: &MonitorRegistry, group: &str) -> Result<GroupLag> {
    let all_inputs = lag_inputs(node, group)?;
    let now = node.clock().now();
    let mut lags = Vec::with_capacity(all_inputs.len());
    for inputs in &all_inputs {
        let throughput = monitors.throughput(group, &inputs.partition, now.monotonic);
        let (lag, _headroom) = compute_partition_lag(inputs, throughput, now.wall);
        lags.push(lag);
    }
    Ok(aggregate_group_lag(group, lags))
}

/// Collects the inputs for the lag of `group`, in each partition that has a committed offset or is assigned to a
/// member.
pub(crate) fn lag_inputs(node: &Node, group: &str) -> Result<Vec<LagInputs>> {
    node.check_open()?;
    let deadline = node.env().api_deadline();
    let commits = node.groups().fetch_offsets(group, None, /* require_stable */ false, deadline)?;
    let offsets: SortedMap<_, _> = commits.into_iter().map(|(partition, commit)| (partition, commit.value)).collect();
    let is_known = |partition: &TopicPartition| {
        node.local_topics().get(&partition.topic).is_ok_and(|topic| topic.route(partition.partition).is_ok())
    };
    if !offsets.keys().all(is_known) {
        // This node's metadata may be outdated. If the controller does not respond, the lag covers only the partitions
        // that this node knows.
        node.refresh_metadata(deadline)?;
    }
    let topics = node.local_topics().snapshot();
    let assigned = match node.groups().describe(group, deadline) {
        Ok(description) => {
            let names = TopicNames::new(&topics);
            let mut assigned = SortedSet::new();
            for member in &description.members {
                assigned.extend(names.resolve(member.assigned.iter()));
                assigned.extend(names.resolve(member.target.iter()));
            }
            assigned
        }
        // The group was deleted or became unavailable, but the offsets fetched above still give its lag.
        Err(_) if !offsets.is_empty() => SortedSet::new(),
        Err(error) => return Err(error),
    };
    let partitions: SortedSet<_> = offsets.keys().chain(&assigned).collect();
    let mut targets = Vec::with_capacity(partitions.len());
    for partition in partitions {
        if let Some(target) = LagTarget::new(&topics, group, partition, offsets.get(partition)) {
            targets.push(target);
        }
    }
    node.scheduler().block_on(collect(node, &targets, deadline))?
}
