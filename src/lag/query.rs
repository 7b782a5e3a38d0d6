//! Computes a group's lag on demand.

use std::collections::BTreeSet;

use super::collector::LagCollector;
use super::compute::{aggregate_group_lag, compute_partition_lag};
use super::monitor::MonitorRegistry;
use super::{GroupLag, PartitionLag};
use crate::error::Result;
use crate::node::{Node, TopicNames};

/// Computes the current lag of `group`, using the rates sampled by `monitors`.
pub(crate) fn group_lag(node: &Node, monitors: &MonitorRegistry, group: &str) -> Result<GroupLag> {
    node.check_open()?;
    let topics = node.local_topics().snapshot();
    let offsets = node.groups().committed_offsets_with_metadata(group)?;
    let assigned = match node.groups().describe(group) {
        Ok(description) => {
            let members = description.members.iter();
            let assigned = members.flat_map(|member| member.assigned.iter().chain(member.target.iter()));
            TopicNames::new(&topics).resolve(assigned)
        }
        // The group was deleted or became unavailable, but the offsets fetched above still give its lag.
        Err(_) if !offsets.is_empty() => BTreeSet::new(),
        Err(error) => return Err(error),
    };
    let mut collector = LagCollector::new(node, &topics);
    let now = node.clock().now();
    let mut lags: Vec<PartitionLag> = Vec::new();
    for partition in offsets.keys().chain(&assigned).collect::<BTreeSet<_>>() {
        let committed = offsets.get(partition);
        let Some(inputs) = collector.collect(group, partition, committed, None) else { continue };
        let throughput = monitors.throughput(group, partition, now.monotonic);
        lags.push(compute_partition_lag(&inputs?, throughput, now.wall).0);
    }
    Ok(aggregate_group_lag(group, lags))
}
