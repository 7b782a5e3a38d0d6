//! Decides which nodes may lose data, so that each partition keeps an electable replica with all committed records.
//!
//! A node is *damaged* while its replicas may lack committed records without the controller knowing (see [`Damage`]).
//!
//! One intact replica at the time of the fault is not enough, because it could leave the ISR before the controller
//! learns of the damage. A replica that leaves the ISR may stay a candidate until a record is committed without it.
//! The simulator therefore keeps the number of damaged replicas that can be in the ISR below `min.insync.replicas`. An
//! ISR that reaches the minimum size then always contains an intact replica.
//!
//! The simulator also never combines corruption with a power loss or a disk error, unless the replica is opened between
//! the two faults. A replica stores the position up to which its log is synced, and a power loss or a disk error can
//! destroy that position. Recovery then cannot tell corruption from an unsynced write.

use taffrail::testkit::LogTestExt as _;
use taffrail::types::NodeId;

use crate::model::{Damage, Model};
use crate::plan::Plan;

/// Marks a node as damaged and returns `true`. If the damage would put committed records at risk, leaves the node
/// unmarked and returns `false`.
pub(crate) fn mark_damaged_if_safe(model: &mut Model, plan: &Plan, node: u32, damage: Damage) -> bool {
    model.refresh_states();
    let mut damaged = model.damaged.clone();
    let worst_damage = damaged.entry(node).or_insert(damage);
    *worst_damage = damage.max(*worst_damage);
    let cluster = if let Some(controller) = model.metadata.controller()
        && model.metadata.is_fully_committed()
        && let Some(process) = model.processes.get(&controller)
    {
        process.log.cluster().unwrap().describe().ok()
    } else {
        None
    };
    let is_fenced = |node| match &cluster {
        Some(cluster) => cluster.nodes.iter().any(|other| other.id == node && !other.is_active),
        None => false,
    };
    let is_safe = model.partitions.iter().all(|(&(topic, _), partition)| {
        let can_be_in_isr = |&(&node, damage): &(&u32, &Damage)| {
            let is_replica = partition.state().replicas.contains(&NodeId(node));
            if !is_replica && !plan.moves_replicas {
                return false;
            }
            match damage {
                Damage::LostData | Damage::Rollback => !is_fenced(NodeId(node)) || partition.may_be_candidate(node),
                Damage::DiskErrors | Damage::Corruption => true,
            }
        };
        damaged.iter().filter(can_be_in_isr).count() < plan.min_isr_of(topic)
    });
    let is_allowed = is_safe || !plan.protects_replicas;
    if is_allowed {
        model.damaged = damaged;
    }
    is_allowed
}

/// Records a fault that affects each replica of a node until that replica is opened again.
pub(crate) fn mark_replicas_until_reopened(model: &mut Model, node: u32, damage: Damage) {
    for partition in model.partitions.values_mut() {
        partition.damage_since_open.entry(node).or_insert(damage);
    }
}

/// Returns `true` if a replica on `node` was corrupted and the node has not opened it since.
pub(crate) fn has_unseen_corruption(model: &Model, node: u32) -> bool {
    model.partitions.values().any(|partition| partition.damage_since_open.get(&node) == Some(&Damage::Corruption))
}

/// Stops counting a node as damaged once the controller no longer relies on data that the node may have lost. Call this
/// only when the node's disk works again.
pub(crate) fn clear_damage_if_recovered(model: &mut Model, node: u32) {
    let (Some(&damage), Some(process)) = (model.damaged.get(&node), model.processes.get(&node)) else { return };
    // A node has no metadata until it has registered.
    if !process.is_alive() || process.log.known_topics().is_empty() {
        return;
    }
    model.refresh_states();
    let mut assigned = model.partitions.values().filter(|partition| partition.state().replicas.contains(&NodeId(node)));
    let has_recovered = assigned.all(|partition| {
        let is_in_sync = partition.state().isr.contains(&NodeId(node));
        // Any kind of damage needs the verification, because it may stand for an earlier power loss too.
        let Some(replica) = partition.replicas.get(&node) else { return false };
        if damage == Damage::LostData {
            return replica.verify() && (is_in_sync || !partition.may_be_candidate(node));
        }
        let has_current_state = partition.applied_epochs.get(&node) == Some(&partition.state().partition_epoch);
        is_in_sync && has_current_state && replica.is_healthy() && replica.verify()
    });
    if has_recovered {
        model.damaged.remove(&node);
        model.trace.log(format_args!("node {node} no longer counts as damaged"));
    }
}
