//! Computes a group's lag on demand.

use super::GroupLag;
use super::collector::{LagTarget, collect};
use super::compute::{aggregate_group_lag, compute_partition_lag};
use super::monitor::MonitorRegistry;
use crate::error::Result;
use crate::log::manager::local_topics::TopicNames;
use crate::log::node::Node;
use crate::types::TopicPartition;
use crate::util::collections::SortedSet;

/// Computes the current lag of `group`, using the rates sampled by `monitors`.
pub(crate) fn group_lag(node: &Node, monitors: &MonitorRegistry, group: &str) -> Result<GroupLag> {
    node.check_open()?;
    let offsets = node.groups().committed_offsets_with_metadata(group)?;
    let is_known = |partition: &TopicPartition| {
        node.local_topics().get(&partition.topic).is_ok_and(|topic| topic.route(partition.partition).is_ok())
    };
    if !offsets.keys().all(is_known) {
        node.sync_metadata();
    }
    let topics = node.local_topics().snapshot();
    let assigned = match node.groups().describe(group) {
        Ok(description) => {
            let members = description.members.iter();
            let assigned = members.flat_map(|member| member.assigned.iter().chain(member.target.iter()));
            TopicNames::new(&topics).resolve(assigned)
        }
        // The group was deleted or became unavailable, but the offsets fetched above still give its lag.
        Err(_) if !offsets.is_empty() => SortedSet::new(),
        Err(error) => return Err(error),
    };
    let partitions: SortedSet<_> = offsets.keys().chain(&assigned).collect();
    let targets: Vec<_> = partitions
        .into_iter()
        .filter_map(|partition| LagTarget::new(&topics, group, partition, offsets.get(partition)))
        .collect();
    let all_inputs = node.scheduler().block_on(collect(node, &targets))??;
    let now = node.clock().now();
    let mut lags = Vec::with_capacity(all_inputs.len());
    for inputs in &all_inputs {
        let throughput = monitors.throughput(group, &inputs.partition, now.monotonic);
        let (lag, _headroom) = compute_partition_lag(inputs, throughput, now.wall);
        lags.push(lag);
    }
    Ok(aggregate_group_lag(group, lags))
}
