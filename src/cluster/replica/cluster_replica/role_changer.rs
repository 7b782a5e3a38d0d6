//! [`RoleChanger`], which makes a replica lead or follow as the metadata says.
//!
//! An [`Assignment`] is what the metadata says about one replica, such as its partition's leader, leader epoch and ISR.
//!
//! A change within the current role and leader epoch is applied at once. Any other change needs the disk, so it has two
//! steps: [`RoleChanger::start_role_change`] stores it, and a job then calls [`RoleChanger::finish_role_change`].
//!
//! After an unclean election in a tiered partition, the elected replica may lack records that earlier leaders uploaded.
//! It then needs a [`TierClaim`]: it stays inactive while the replica manager fences those leaders in the object store
//! and makes the log continue their records. The manager finally calls [`RoleChanger::lead_after_claim`].
//!
//! The *write gate* is a read-write lock that a follower's writes share. A role change *closes* the gate by taking it
//! exclusively, so no response of the former leader is written afterwards.

use std::sync::Arc;

use super::replica_core::ReplicaCore;
use super::state::{ReplicaState, Role};
use crate::cluster::replica::assignment::{Assignment, RoleChange};
use crate::cluster::replica::follower::Follower;
use crate::cluster::replica::leader::LeaderReplica;
use crate::cluster::replica::tier_claim::TierClaim;
use crate::cluster::replica::work_queue::WorkQueue;
#[cfg(feature = "tiering")]
use crate::{
    error::{Error, Result},
    tiering::bucket::RestartPoint,
    types::Offset,
};

/// Switches a replica between leading, following and being inactive.
#[derive(Clone, Copy)]
pub(crate) struct RoleChanger<'a> {
    pub(super) core: &'a ReplicaCore,
}

/// The result of [`RoleChanger::start_role_change`].
#[derive(PartialEq, Eq)]
pub(crate) enum RoleChangeOutcome {
    Applied,
    /// The caller must arrange a call to [`RoleChanger::finish_role_change`].
    NeedsFinish,
    /// The change has replaced a pending one, for which that call is already arranged.
    ReplacedPending,
}

impl RoleChanger<'_> {
    /// Returns the assignment that the role reflects.
    pub(crate) fn assignment(self) -> Option<Assignment> {
        self.core.state.lock().assignment.clone()
    }

    pub(crate) fn has_assignment(self, assignment: &Assignment) -> bool {
        self.core.state.lock().latest_assignment() == Some(assignment)
    }

    /// Applies a change within the current role and epoch, and keeps any other as pending. Never waits for the disk.
    pub(crate) fn start_role_change(self, change: RoleChange) -> RoleChangeOutcome {
        let mut state = self.core.state.lock();
        // While a change is pending, even a change within the current role must replace it. The older change would
        // otherwise be applied last.
        let can_apply_now = state.pending_change.is_none() && state.has_role_for(&change.assignment);
        if !can_apply_now {
            // The pending change may wait behind a disk operation that hangs. Apply the condition of the disk now, so
            // that the replica can ask to leave the ISR meanwhile.
            state.log.writes.set_assignment(&change.assignment);
            let replaced = state.pending_change.replace(Arc::new(change));
            if state.log.writes.stays_out_of_isr() {
                self.core.wake();
            }
            return if replaced.is_some() {
                RoleChangeOutcome::ReplacedPending
            } else {
                RoleChangeOutcome::NeedsFinish
            };
        }
        self.assign(&mut state, &change.assignment);
        drop(state);
        self.publish_role();
        RoleChangeOutcome::Applied
    }

    /// Applies the pending change, and any that replaces it meanwhile. Blocks on the disk.
    pub(crate) fn finish_role_change(self) {
        let _gate = self.core.write_gate.write();
        loop {
            let Some(change) = self.core.state.lock().pending_change.clone() else { return };
            if change.assignment.is_leader() {
                self.lead(&change.assignment);
            } else {
                self.follow(&change.assignment, change.fetcher.clone());
            }
            // If a newer change has replaced this one meanwhile, leave it for the next iteration.
            self.core.state.lock().pending_change.take_if(|latest| Arc::ptr_eq(latest, &change));
            self.publish_role();
        }
    }

    /// Waits until the role reflects all metadata that the node has applied.
    pub(crate) async fn until_role_is_current(self) {
        self.core.changed.until_true(|| self.core.state.lock().pending_change.is_none()).await;
    }

    fn assign(self, state: &mut ReplicaState, assignment: &Assignment) {
        // The controller lists a working replica as offline if a report about an earlier copy or failure arrived late.
        // Only another report clears that.
        if assignment.is_offline && !assignment.is_leader() && !matches!(state.role, Role::Failed) {
            self.core.controller.failures.push(self.core.id);
        }
        state.assign(assignment, self.core.executor.running_time());
        if state.log.verification.is_unfinished() {
            self.core.controller.verifications.push(self.core.id);
        }
    }

    /// Becomes or remains the leader. The write gate must be closed.
    fn lead(self, assignment: &Assignment) {
        let mut state = self.core.state.lock();
        if let Some(claim) = state.required_claim(assignment) {
            drop(state);
            self.wait_for_claim(assignment, claim);
            return;
        }
        if state.has_role_for(assignment) {
            self.assign(&mut state, assignment);
            return;
        }
        if !matches!(state.role, Role::Leader(_)) {
            state.set_role(Role::Inactive);
        }
        drop(state);
        self.begin_epoch(assignment);
    }

    /// Syncs a new leader epoch to disk, and leads in it. The write gate must be closed.
    fn begin_epoch(self, assignment: &Assignment) {
        let result = LeaderReplica::begin_epoch(&self.core.partition, assignment);
        let mut state = self.core.state.lock();
        match result {
            Ok(leader) => state.set_role(Role::Leader(Box::new(leader))),
            Err(error) => self.core.fail(&mut state, &error),
        }
        self.assign(&mut state, assignment);
    }

    /// Becomes or remains a follower, or becomes inactive if there is no `fetcher`. The write gate must be closed.
    fn follow(self, assignment: &Assignment, fetcher: Option<Arc<WorkQueue>>) {
        self.core.partition.replication().become_follower();
        let mut state = self.core.state.lock();
        if !state.has_role_for(assignment) {
            let role = match fetcher {
                Some(fetcher) => Role::Follower(Box::new(next_follower(&state, assignment, fetcher))),
                None => Role::Inactive,
            };
            state.set_role(role);
        }
        self.assign(&mut state, assignment);
    }

    /// Stops leading or following. Waits for the running writes of either role.
    pub(crate) fn resign(self) {
        let _gate = self.core.write_gate.write();
        self.core.partition.replication().become_follower();
        let mut state = self.core.state.lock();
        state.set_role(Role::Inactive);
        state.assignment = None;
        state.pending_change = None;
        drop(state);
        self.publish_role();
    }

    /// Stops leading or following for good, like a failed replica. Does not wait for the running writes.
    pub(crate) fn stop(self) {
        self.core.state.lock().set_role(Role::Failed);
        self.publish_role();
    }

    /// Notifies the waiters of a role change. Polls first, so that the high watermark is up to date before clients see
    /// the new metadata.
    fn publish_role(self) {
        self.core.poll(self.core.state.lock(), self.core.executor.running_time());
        self.core.changed.notify();
    }

    pub(crate) fn tier_claim(self) -> Option<TierClaim> {
        self.core.state.lock().tier_claim
    }

    /// Keeps an elected replica inactive. The replication protocol learns of the election only when the replica leads.
    fn wait_for_claim(self, assignment: &Assignment, claim: TierClaim) {
        self.core.partition.replication().become_follower();
        let mut state = self.core.state.lock();
        if state.tier_claim != Some(claim) && !matches!(state.role, Role::Failed) {
            state.set_role(Role::Inactive);
            state.tier_claim = Some(claim);
            self.core.controller.tier_claims.push(self.core.id);
        }
        state.store_assignment(assignment);
    }

    /// Waits until the replica leads, or no longer needs `claim`.
    pub(crate) async fn until_claim_ends(self, claim: TierClaim) {
        self.core.changed.until_true(|| self.tier_claim() != Some(claim)).await;
    }

    /// Runs [`TierClaim::adopt`]. Returns `None` if the replica no longer needs the claim.
    #[cfg(feature = "tiering")]
    pub(crate) fn adopt_uploads(self, claim: TierClaim, point: &RestartPoint) -> Result<Option<Offset>> {
        let _gate = self.core.write_gate.write();
        if self.tier_claim() != Some(claim) {
            return Ok(None);
        }
        match claim.adopt(&self.core.partition, point) {
            Ok(first_lost) => Ok(Some(first_lost)),
            Err(error) => {
                if matches!(error, Error::Io { .. }) {
                    self.core.record_failed_write(&error);
                    self.core.wake();
                }
                Err(error)
            }
        }
    }

    /// Becomes the leader, unless the role has changed since the election. Blocks on the disk.
    pub(crate) fn lead_after_claim(self, claim: TierClaim) {
        let _gate = self.core.write_gate.write();
        let state = self.core.state.lock();
        if state.tier_claim != Some(claim) {
            return;
        }
        let Some(assignment) = state.assignment.clone() else { return };
        drop(state);
        self.begin_epoch(&assignment);
        self.publish_role();
    }
}

/// Returns the follower for `assignment`, which is about to replace the role and the assignment in `state`.
fn next_follower(state: &ReplicaState, assignment: &Assignment, fetcher: Arc<WorkQueue>) -> Follower {
    let new = &assignment.state;
    let mut follower = Follower::new(new.leader_epoch, fetcher);
    // If an epoch was skipped, the leader may have been a follower in it, and have replaced its own log.
    if let (Role::Follower(previous), Some(Assignment { state: old, .. })) = (&state.role, &state.assignment)
        && old.leader == new.leader
        && old.leader_epoch.0.checked_add(1) == Some(new.leader_epoch.0)
    {
        follower.continue_copy_of(previous);
    }
    follower
}
