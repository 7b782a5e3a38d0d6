//! Routes around a node whose disk keeps stalling, while the disks of the other nodes do not.
//!
//! 1. A node reports in its heartbeats that its disk is stalling.
//! 2. The controller asks all nodes for test writes. Without them, a disk that is just as slow could look healthy,
//!    because it has nothing to write while it waits for the stalling node.
//! 3. If all other disks are responsive, the controller declares the disk *slow*. The node's replicas then leave each
//!    ISR that is large enough without them, and do not ask to rejoin it.
//! 4. The node reports its disk as slow until the stalls have ended, so a new controller needs no stored state.

use crate::metadata::state_machine::leadership::change_partitions;
use crate::metadata::state_machine::{DiskSpeed, DiskVerdict, Event, MetadataImage, PartitionImage, TopicImage};
use crate::types::NodeId;

/// Compares the disk of `node` with those of the other active nodes that can hold replicas.
pub(super) fn judge(image: &MetadataImage, node: NodeId, speed: DiskSpeed) -> DiskVerdict {
    let mut others = Vec::new();
    for other in image.nodes() {
        if other.registration.id != node && other.is_active() && !other.registration.client_only {
            others.push(image.sessions.disk_speed(other.registration.id));
        }
    }
    let is_slow = match speed {
        // The node repeats an earlier verdict. Uphold it unless another node is slow, so that at most one is.
        DiskSpeed::Slow => !others.contains(&DiskSpeed::Slow),
        DiskSpeed::Stalling => {
            others.iter().all(|other| *other == DiskSpeed::Responsive) && has_dispensable_replica(image, node)
        }
        DiskSpeed::Unknown | DiskSpeed::Responsive => false,
    };
    if is_slow {
        DiskVerdict::Slow
    } else if others.contains(&DiskSpeed::Stalling) {
        DiskVerdict::NeedsTest
    } else {
        DiskVerdict::Normal
    }
}

/// Stops the partitions from waiting for a node with a slow disk, which may be too blocked to ask for that itself.
pub(super) fn route_around(image: &MetadataImage, node: NodeId, reported: DiskSpeed) -> Vec<Event> {
    change_partitions(image, &image.active_nodes(), &|_, change| {
        let state = &change.current().state;
        // The node knows the verdict once it reports `Slow` itself. Until then, its fetches can make a leader propose a
        // replica for the ISR, and wait for that replica. `remove_unwritable` ends that wait too, so it is also called
        // for the replicas outside the ISR.
        let awaited = if reported == DiskSpeed::Slow { &state.isr } else { &state.replicas };
        if awaited.contains(&node) {
            change.remove_unwritable(node);
        }
    })
}

/// Returns `true` if `node` has a replica of a partition whose ISR has its minimum size without that replica.
fn has_dispensable_replica(image: &MetadataImage, node: NodeId) -> bool {
    let is_dispensable = |topic: &TopicImage, partition: &PartitionImage| {
        let other_members = partition.state.isr.iter().filter(|member| **member != node).count();
        partition.state.replicas.contains(&node) && other_members >= topic.min_insync_replicas() as usize
    };
    image.topics().any(|topic| topic.partitions.iter().any(|partition| is_dispensable(topic, partition)))
}
