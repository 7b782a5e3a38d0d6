//! Reconciles a member to its target assignment one step at a time, like Kafka's `CurrentAssignmentBuilder`.
//!
//! - If the member owns partitions outside its target, it becomes `Unrevoked` and keeps its epoch. It receives no new
//!   partitions until it has revoked all those outside its target.
//! - Otherwise it moves to the target epoch and receives the target partitions that are free. It becomes `Unreleased`
//!   if other members still hold some, and `Stable` if not.

use std::time::Duration;

use super::partition_set::PartitionSet;
use super::protocol::{Epoch, ReconciliationPhase};
use crate::util::mutants;

/// A member's persisted epoch and current assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CurrentAssignment {
    pub(crate) presence: Presence,
    /// The previous member epoch. The coordinator still accepts it from a member that missed the response carrying its
    /// current epoch.
    pub(crate) previous_epoch: Epoch,
    pub(crate) phase: ReconciliationPhase,
    pub(crate) assigned: PartitionSet,
    /// Partitions pending revocation, which the member still owns.
    pub(crate) revoking: PartitionSet,
}

/// Whether a member is active or has left temporarily.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The member is active at this epoch.
    Active(Epoch),
    /// A static member that is expected to rejoin (epoch −2 in Kafka).
    TemporarilyLeft,
}

/// A member that holds up its group, or partitions that other members could read.
#[derive(Debug)]
pub(crate) struct AwaitedMember {
    pub(crate) group: String,
    pub(crate) member_id: String,
    pub(crate) action: AwaitedAction,
    /// The time until the group stops waiting.
    pub(crate) remaining: Duration,
}

/// What a group needs from a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AwaitedAction {
    Heartbeat,
    /// A static member has left temporarily, and keeps its partitions.
    Return,
    Revoke,
    /// A member of a classic group must join a rebalance.
    Join,
    /// The leader of a classic group must send the assignment.
    Assign,
}

/// A member's target assignment and the epoch it was computed for.
#[derive(Clone, Copy, Debug)]
pub(super) struct TargetAssignment<'a> {
    pub(super) epoch: Epoch,
    pub(super) partitions: &'a PartitionSet,
}

impl CurrentAssignment {
    /// Creates the state of a new member. `assigned` is empty unless inherited from a static member.
    pub(super) fn initial(assigned: PartitionSet) -> Self {
        Self {
            presence: Presence::Active(Epoch(0)),
            previous_epoch: Epoch(0),
            phase: ReconciliationPhase::Stable,
            assigned,
            revoking: PartitionSet::default(),
        }
    }

    /// Returns the member epoch, or `None` if the member left temporarily.
    pub(super) const fn epoch(&self) -> Option<Epoch> {
        match self.presence {
            Presence::Active(epoch) => Some(epoch),
            Presence::TemporarilyLeft => None,
        }
    }

    /// Returns whether any of `partitions` is assigned or pending revocation.
    pub(super) fn holds_any(&self, partitions: &PartitionSet) -> bool {
        partitions.intersects(&self.assigned) || partitions.intersects(&self.revoking)
    }

    pub(super) fn is_reconciled_to(&self, target: Epoch) -> bool {
        self.phase == ReconciliationPhase::Stable && self.presence == Presence::Active(target)
    }

    /// Returns the assignment after one reconciliation step, or `None` if nothing changes.
    ///
    /// `owned` is the set reported by the member. If it is `None`, the member is assumed to have revoked nothing.
    /// `filter_free` returns those of the given partitions that no other member holds.
    pub(super) fn reconcile(
        &self,
        target: TargetAssignment<'_>,
        owned: Option<&PartitionSet>,
        filter_free: impl Fn(&PartitionSet) -> PartitionSet,
    ) -> Option<Self> {
        let Presence::Active(epoch) = self.presence else { return None };
        // Nothing changes if the member has reached its target, or has yet to finish a revocation. The partitions are
        // compared as well as the epoch, because corrupt records can make them differ from the target.
        let has_reached_target = self.is_reconciled_to(target.epoch) && self.assigned == *target.partitions;
        if has_reached_target || may_own_any(owned, &self.revoking) {
            return None;
        }
        let retained = self.assigned.intersection(target.partitions);
        let revoking = self.assigned.difference(target.partitions);
        let next = if may_own_any(owned, &revoking) {
            Self {
                presence: self.presence,
                previous_epoch: epoch,
                phase: ReconciliationPhase::Unrevoked,
                assigned: retained,
                revoking,
            }
        } else {
            let missing = target.partitions.difference(&retained);
            let mut granted = filter_free(&missing);
            mutants::inject!(ASSIGNED_BEFORE_REVOKED, granted.clone_from(&missing));
            let phase = if granted.count() < missing.count() {
                ReconciliationPhase::Unreleased
            } else {
                ReconciliationPhase::Stable
            };
            Self {
                presence: Presence::Active(target.epoch),
                previous_epoch: epoch,
                phase,
                assigned: retained.union(&granted),
                revoking: PartitionSet::default(),
            }
        };
        let is_unchanged = next.presence == self.presence
            && next.phase == self.phase
            && next.assigned == self.assigned
            && next.revoking == self.revoking;
        if is_unchanged { None } else { Some(next) }
    }
}

/// Returns whether a member that reported `owned` may still own any of `partitions`. Without a report, it may own all.
fn may_own_any(owned: Option<&PartitionSet>, partitions: &PartitionSet) -> bool {
    match owned {
        Some(owned) => owned.intersects(partitions),
        None => !partitions.is_empty(),
    }
}
