//! [`ReplicaState`], a replica's role and the metadata on which it is based.
//!
//! An [`Assignment`] is what the metadata says about one replica, such as its partition's leader, leader epoch and ISR.

use std::sync::Arc;

use crate::clock::MonotonicTime;
use crate::cluster::replica::assignment::{Assignment, RoleChange};
use crate::cluster::replica::controller_queues::ControllerQueues;
use crate::cluster::replica::follower::Follower;
use crate::cluster::replica::leader::LeaderReplica;
use crate::cluster::replica::replicated_log::{ReplicatedLog, view};
use crate::cluster::replica::tier::TierAccess;
use crate::cluster::replica::tier_claim::TierClaim;
use crate::cluster::replica::verification::Verification;
use crate::cluster::replica::write_health::WriteHealth;
use crate::cluster::replication::{PartitionMetadata, Replication};
use crate::error::{Error, OtherError, Result};
use crate::ids::PartitionId;
use crate::partition::Partition;
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::trace;

/// Everything that the state lock guards. No method calls the disk.
#[derive(Debug)]
pub(super) struct ReplicaState {
    pub(super) log: ReplicatedLog,
    pub(super) role: Role,
    pub(super) assignment: Option<Assignment>,
    /// The latest assignment, while it waits for the disk. Replication follows the previous one meanwhile, as it would
    /// on a node whose metadata lags, but clients are rejected.
    pub(super) pending_change: Option<Arc<RoleChange>>,
    /// The offsets at the time when `poll` last woke the waiting tasks.
    pub(super) notified: WatchedOffsets,
    /// The time by which the replica's task polls it.
    pub(super) task_deadline: Option<MonotonicTime>,
    /// Whether the replica has given up its leadership since it became corrupt. It does so only once. Otherwise, if all
    /// replicas were corrupt, they would pass the leadership around forever.
    has_given_up_leadership: bool,
    /// Set while the partition's state is rebuilt from the log after a repair, which holds the partition's writer lock.
    /// A follower does not fetch meanwhile.
    pub(super) is_replaying: bool,
    /// Whether the next recovery should discard the log.
    pub(super) should_discard: bool,
    /// The log end offset at which the replica failed. Set only if it had all committed records then (it was in the ISR
    /// or the ELR), and only while a lack of file descriptors or memory is the sole cause. Recovery can then show that
    /// nothing was lost.
    pub(super) log_end_at_shortage: Option<Offset>,
    /// The latest partition epoch in which the replica has asked to leave the ISR, because its writes fail.
    reported_unwritable_in: Option<u32>,
    /// Set after an unclean election in a tiered partition, while the elected replica stays inactive until its log
    /// continues the records in the object store.
    pub(super) tier_claim: Option<TierClaim>,
}

#[derive(Debug)]
pub(super) enum Role {
    Inactive,
    Leader(Box<LeaderReplica>),
    Follower(Box<Follower>),
    /// The replica may have lost records. It takes no role until the controller knows this and it has recovered.
    Failed,
}

/// The offsets whose changes wake the tasks that wait for a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WatchedOffsets {
    log_start: Offset,
    low_watermark: Offset,
    pub(super) high_watermark: Offset,
    last_stable: Offset,
}

impl ReplicaState {
    pub(super) fn new(id: PartitionId, partition: Partition, replication: Box<dyn Replication>) -> Self {
        let log = ReplicatedLog {
            id,
            partition,
            replication,
            last_truncation: None,
            accepted_loss_epoch: None,
            writes: WriteHealth::default(),
            verification: Verification::NotRequired,
            tier: TierAccess::default(),
        };
        Self {
            log,
            role: Role::Inactive,
            assignment: None,
            pending_change: None,
            notified: WatchedOffsets::default(),
            task_deadline: None,
            has_given_up_leadership: false,
            is_replaying: false,
            should_discard: false,
            log_end_at_shortage: None,
            reported_unwritable_in: None,
            tier_claim: None,
        }
    }

    /// Fails if the replica is not a working leader, or if `expected` is set and is not the current leader epoch.
    pub(super) fn leader(&mut self, expected: Option<LeaderEpoch>) -> Result<(&mut LeaderReplica, &mut ReplicatedLog)> {
        self.check_epoch(expected)?;
        match &mut self.role {
            Role::Leader(leader) if self.log.partition.health().is_writable() => Ok((leader, &mut self.log)),
            _ => Err(Error::NotLeader { partition: self.log.partition.name().clone() }),
        }
    }

    /// Returns `None` unless the replica is a follower that can append now.
    pub(super) fn follower(&mut self) -> Option<(&mut Follower, &mut ReplicatedLog)> {
        let Role::Follower(follower) = &mut self.role else { return None };
        let is_ready = self.log.partition.health().is_writable() && !self.is_replaying;
        if is_ready { Some((follower, &mut self.log)) } else { None }
    }

    pub(super) fn forget(&mut self, follower: NodeId) {
        if let Role::Leader(leader) = &mut self.role {
            leader.forget(follower);
        }
    }

    pub(super) fn watched_offsets(&self) -> WatchedOffsets {
        let log = self.log.partition.log_state();
        let low_watermark = match &self.role {
            Role::Leader(leader) => leader.low_watermark(log.log_start),
            _ => log.log_start,
        };
        WatchedOffsets {
            log_start: log.log_start,
            low_watermark,
            high_watermark: log.high_watermark,
            last_stable: log.last_stable,
        }
    }

    /// Returns `true` if `assignment` needs neither another role nor another epoch. That is always so for a failed
    /// replica, which takes no role.
    pub(super) fn has_role_for(&self, assignment: &Assignment) -> bool {
        let epoch = assignment.state.leader_epoch;
        match &self.role {
            Role::Leader(leader) => assignment.is_leader() && leader.epoch() == epoch,
            Role::Follower(follower) => !assignment.is_leader() && follower.epoch() == epoch,
            Role::Inactive => false,
            Role::Failed => true,
        }
    }

    /// Returns `true` if a pending change will end the current role or epoch.
    pub(super) fn is_role_outdated(&self) -> bool {
        self.pending_change.as_ref().is_some_and(|change| !self.has_role_for(&change.assignment))
    }

    /// Replaces the role, unless the replica has failed. A leader that steps down without having failed must call
    /// `PartitionReplication::become_follower` first.
    pub(super) fn set_role(&mut self, role: Role) {
        self.tier_claim = None;
        if !matches!(self.role, Role::Failed) {
            let previous = std::mem::replace(&mut self.role, role);
            match previous {
                Role::Leader(leader) => leader.resign(self.log.id),
                Role::Follower(follower) => follower.resign(self.log.id),
                Role::Inactive | Role::Failed => {}
            }
        }
        if matches!(self.role, Role::Failed) {
            self.log.partition.replication().abandon_leadership();
        }
    }

    /// Stores `assignment`, and passes it to the role, the partition and the replication protocol.
    pub(super) fn assign(&mut self, assignment: &Assignment, now: MonotonicTime) {
        self.store_assignment(assignment);
        let Assignment { state, min_isr, reassignment, reachable_nodes, .. } = assignment;
        self.log.writes.set_assignment(assignment);
        let partition = &self.log.partition;
        match &mut self.role {
            Role::Leader(leader) => leader.set_assignment(assignment),
            Role::Inactive | Role::Follower(_) => {}
            Role::Failed => return,
        }
        // With `Durability::Auto`, a leader syncs its records if it is the only in-sync replica. Use the committed ISR
        // for this, not a proposed one: an expansion may be rejected, and during a shrink the high watermark still
        // waits for the old members.
        let is_sole = matches!(self.role, Role::Leader(_)) && state.isr.len() < 2;
        // A partition with one replica keeps syncing while it moves to another node.
        let will_be_sole = reassignment.as_ref().is_some_and(|running| running.target.len() == 1);
        partition.replication().set_sole_replica(is_sole || will_be_sole);
        // Before a reassignment deletes the old replicas, the remaining ones sync every record.
        partition.replication().set_syncs_forced(assignment.outlasts_pending_deletion());
        let metadata =
            PartitionMetadata { state, min_insync_replicas: *min_isr as usize, active_nodes: reachable_nodes };
        self.log.replication.on_metadata(&metadata, &view(&partition.log_state()), now);
    }

    /// Returns the assignment of the pending role change, or else the current one.
    pub(super) fn latest_assignment(&self) -> Option<&Assignment> {
        match &self.pending_change {
            Some(change) => Some(&change.assignment),
            None => self.assignment.as_ref(),
        }
    }

    pub(super) fn store_assignment(&mut self, assignment: &Assignment) {
        self.log.verification.update(self.assignment.as_ref(), assignment);
        self.assignment = Some(assignment.clone());
        self.log.accepted_loss_epoch = assignment.accepted_loss_epoch;
        self.log.partition.replication().set_accepted_loss_epoch(assignment.accepted_loss_epoch);
        self.log.tier.owned_tier = assignment.owned_tier;
    }

    /// Returns the claim that the replica needs before it may lead with `assignment`. There is none unless this cluster
    /// uploads the partition, and the partition has had an unclean election or an acknowledged loss.
    ///
    /// Suppose that earlier leaders uploaded the offsets below 100, and an unclean election chooses a replica that ends
    /// at 80. It must not write other records at 80..100. The *claim* fences the earlier leaders in the object store,
    /// and makes the log continue the uploaded records.
    pub(super) fn required_claim(&self, assignment: &Assignment) -> Option<TierClaim> {
        let claim = TierClaim {
            tier: assignment.owned_tier?,
            leader_epoch: assignment.state.leader_epoch,
            loss_epoch: assignment.accepted_loss_epoch?,
        };
        let is_needed = match &self.role {
            // A leader whose epoch began at or after the loss has passed this check already.
            Role::Leader(leader) => leader.epoch() < claim.loss_epoch,
            Role::Inactive | Role::Follower(_) => self.tier_claim.is_some() || claim.is_needed(&self.log.partition),
            Role::Failed => false,
        };
        if is_needed { Some(claim) } else { None }
    }

    pub(super) fn check_epoch(&self, expected: Option<LeaderEpoch>) -> Result<()> {
        let Some(epoch) = expected else { return Ok(()) };
        let Some(assignment) = &self.assignment else { return Ok(()) };
        let current = assignment.state.leader_epoch;
        if epoch == current {
            return Ok(());
        }
        let partition = self.log.partition.name().clone();
        Err(if epoch < current {
            Error::Other(OtherError::FencedLeaderEpoch { partition, epoch, current })
        } else {
            Error::Other(OtherError::UnknownLeaderEpoch { partition, epoch, current })
        })
    }

    /// Queues a corrupt replica for repair. A corrupt leader also gives up its leadership if another replica can take
    /// over.
    pub(super) fn request_repair(&mut self, controller: &ControllerQueues) {
        if !self.log.partition.corruption().needs_repair() {
            self.has_given_up_leadership = false;
            return;
        }
        let Some(Assignment { state: metadata, active_nodes, .. }) = &self.assignment else { return };
        controller.repairs.push(self.log.id);
        let mut trusted = metadata.isr.iter().chain(&metadata.eligible_leaders);
        let has_successor = trusted.any(|node| Some(*node) != metadata.leader && active_nodes.contains(*node));
        if matches!(self.role, Role::Leader(_)) && has_successor && !self.has_given_up_leadership {
            trace::warn!(self.log.partition, "giving up the leadership because the replica is corrupt");
            self.has_given_up_leadership = true;
            controller.corrupt_leaders.push(self.log.id);
        }
    }

    /// If this replica cannot store records, or its disk is slow, and commits may wait for it, queues a request to
    /// leave the ISR. Asks once per partition epoch.
    pub(super) fn report_if_unwritable(&mut self, controller: &ControllerQueues) {
        if !self.log.writes.stays_out_of_isr() {
            self.reported_unwritable_in = None;
            return;
        }
        let Some(Assignment { node_id, state: metadata, .. }) = self.latest_assignment() else { return };
        let may_delay_commits = match &self.role {
            Role::Failed => false,
            // The role belongs to an earlier leader epoch, in which nothing is committed any more. Only the ISR of the
            // pending change matters.
            _ if self.pending_change.is_some() => metadata.isr.contains(node_id),
            Role::Leader(_) => true,
            // The leader may also wait for a follower that has offered to join the ISR.
            Role::Follower(follower) => metadata.isr.contains(node_id) || follower.may_be_awaited(),
            Role::Inactive => false,
        };
        let partition_epoch = Some(metadata.partition_epoch);
        if may_delay_commits && self.reported_unwritable_in != partition_epoch {
            self.reported_unwritable_in = partition_epoch;
            controller.unwritable.push(self.log.id);
        }
    }
}
