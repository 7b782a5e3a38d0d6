//! Looks up nodes and partitions in the status that a server has reported.

use taffrail::cluster::ClusterDescription;
use taffrail::types::PartitionState;
use taffrail::wire::ServerStatus;
use taffrail::{NodeId, TopicPartition};

use crate::Result;
use crate::arguments::address::Address;
use crate::arguments::selection::Selector;
use crate::output::{Cell, Row};

pub(super) fn cluster(status: &ServerStatus) -> Result<&ClusterDescription> {
    Ok(status.cluster.as_ref().ok_or("the server is standalone; see `taffrail cluster convert`")?)
}

/// Returns the address at which clients reach a node.
pub(super) fn address(status: &ServerStatus, node: NodeId) -> Option<Address> {
    let (host, port) = status.addresses.get(&node)?;
    Some(Address { host: host.clone(), port: *port })
}

pub(super) fn replica_count(status: &ServerStatus, node: NodeId) -> usize {
    status.partitions.values().filter(|state| state.replicas.contains(&node)).count()
}

/// Returns the selected partitions, or all of them if there is no selector.
pub(super) fn select<'a>(
    status: &'a ServerStatus,
    selector: Option<&Selector>,
) -> Result<Vec<(&'a TopicPartition, &'a PartitionState)>> {
    let mut selected: Vec<_> = status.partitions.iter().collect();
    let Some(Selector { topic, partition }) = selector else { return Ok(selected) };
    selected.retain(|(name, _)| name.topic == *topic);
    if selected.is_empty() {
        return Err(format!("topic {topic} does not exist; check the name").into());
    }
    if let Some(index) = partition {
        selected.retain(|(name, _)| name.partition == *index);
        if selected.is_empty() {
            return Err(format!("topic {topic} has no partition {index}; see `taffrail cluster status {topic}`").into());
        }
    }
    Ok(selected)
}

/// Returns the first cells of a row about a partition.
pub(super) fn partition_cells(name: &TopicPartition) -> Row {
    vec![("topic", Cell::text(&name.topic)), ("partition", Cell::Number(name.partition.into()))]
}
