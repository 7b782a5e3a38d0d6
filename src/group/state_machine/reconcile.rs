//! Reconciles a member to its target assignment one step at a time, like Kafka's `CurrentAssignmentBuilder`.
//!
//! - If the member owns partitions outside its target, it becomes `Unrevoked`.
//! - Otherwise it moves to the target epoch and receives the target partitions that are free. It becomes `Unreleased`
//!   if other members still hold some, and `Stable` if not.
//!
//! A member *releases* a partition by omitting it from the partitions that its heartbeat reports as owned. As in Kafka,
//! an `Unrevoked` Kafka client stays as it is until it has released all the revoked partitions
//! (`Revocation::AllAtOnce`). One of this crate's members can need minutes to finish a record of one partition. It
//! therefore releases each partition separately, and receives new ones meanwhile.
//!
//! Each release advances the member's epoch, so that a delayed commit cannot overwrite the next owner's offsets.
//!
//! For example, one of this crate's members is at epoch 5 and owns partitions 0, 1 and 2. Its new target has epoch 9,
//! and partitions 2 and 3. Another member holds partition 3 at first.
//!
//! | Event | Phase | Epoch | Assigned | Revoking |
//! |---|---|---|---|---|
//! | The member sends a heartbeat | `Unrevoked` | 5 | 2 | 0, 1 |
//! | It releases partition 0 | `Unrevoked` | 6 | 2 | 1 |
//! | It releases partition 1 | `Unreleased` | 9 | 2 | none |
//! | It sends a heartbeat after partition 3 has become free | `Stable` | 9 | 2, 3 | none |

use std::time::Duration;

use super::partition_set::PartitionSet;
use super::protocol::{Epoch, ReconciliationPhase, Revocation};
use crate::ids::PartitionId;
use crate::util::collections::SortedMap;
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
    /// Those of `revoking` whose offsets were reset while the member owned them. Its commits for them fail.
    pub(crate) reset: PartitionSet,
    /// The epoch at which the member received each partition that it has held since before its current epoch.
    pub(crate) held_since: SortedMap<PartitionId, Epoch>,
}

/// Whether a member is active or has left temporarily.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The member is active at this epoch.
    Active(Epoch),
    /// A static member that is expected to rejoin (epoch −2 in Kafka).
    TemporarilyLeft,
}

/// A member that its group is waiting for. It delays a rebalance, or keeps partitions that other members could read.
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
            reset: PartitionSet::default(),
            held_since: SortedMap::new(),
        }
    }

    /// Returns the member epoch, or `None` if the member left temporarily.
    pub(super) const fn epoch(&self) -> Option<Epoch> {
        match self.presence {
            Presence::Active(epoch) => Some(epoch),
            Presence::TemporarilyLeft => None,
        }
    }

    /// Returns the partitions that are assigned or pending revocation.
    pub(super) fn held(&self) -> PartitionSet {
        self.assigned.union(&self.revoking)
    }

    /// Returns the epoch at which the member received `partition`, or `None` if it does not hold the partition.
    pub(super) fn assignment_epoch(&self, partition: PartitionId) -> Option<Epoch> {
        let PartitionId { topic_id, index } = partition;
        if !self.assigned.contains(topic_id, index) && !self.revoking.contains(topic_id, index) {
            return None;
        }
        self.held_since.get(&partition).copied().or(self.epoch())
    }

    /// Returns [`Self::held_since`] for a step to `next_epoch`, in which the member keeps the partitions `kept`.
    fn held_since_after_step(&self, kept: &PartitionSet, next_epoch: Epoch) -> SortedMap<PartitionId, Epoch> {
        let mut held_since = SortedMap::new();
        for partition in kept.iter() {
            // A joining member has epoch 0. It receives the partitions that it inherits at its first real epoch.
            if let Some(epoch) = self.assignment_epoch(partition)
                && Epoch(0) < epoch
                && epoch < next_epoch
            {
                held_since.insert(partition, epoch);
            }
        }
        held_since
    }

    /// Returns whether any of `partitions` is assigned or pending revocation.
    pub(super) fn holds_any(&self, partitions: &PartitionSet) -> bool {
        partitions.intersects(&self.assigned) || partitions.intersects(&self.revoking)
    }

    pub(super) fn is_reconciled_to(&self, target: Epoch) -> bool {
        self.phase == ReconciliationPhase::Stable && self.presence == Presence::Active(target)
    }

    /// Returns the assignment once the offsets of `partitions` have been reset, or `None` if the member reads none of
    /// them. It must release them, and starts at the new offsets if it receives them again.
    pub(super) fn after_reset(&self, partitions: &PartitionSet) -> Option<Self> {
        let affected = self.held().intersection(partitions);
        if affected.is_empty() || self.presence == Presence::TemporarilyLeft {
            return None;
        }
        Some(Self {
            presence: self.presence,
            previous_epoch: self.previous_epoch,
            phase: ReconciliationPhase::Unrevoked,
            assigned: self.assigned.difference(&affected),
            revoking: self.revoking.union(&affected),
            reset: self.reset.union(&affected),
            held_since: self.held_since.clone(),
        })
    }

    /// Returns the assignment after one reconciliation step, or `None` if nothing changes.
    ///
    /// `owned` is the set reported by the member. If it is `None`, the member is assumed to have revoked nothing.
    /// `filter_free` returns those of the given partitions that no other member holds.
    pub(super) fn reconcile(
        &self,
        target: TargetAssignment<'_>,
        owned: Option<&PartitionSet>,
        revocation: Revocation,
        filter_free: impl Fn(&PartitionSet) -> PartitionSet,
    ) -> Option<Self> {
        let Presence::Active(epoch) = self.presence else { return None };
        // The partitions are compared as well as the epoch, because corrupt records can make them differ from the
        // target.
        if self.is_reconciled_to(target.epoch) && self.assigned == *target.partitions {
            return None;
        }
        // A Kafka client takes no further step until it has released everything that is pending revocation.
        if revocation == Revocation::AllAtOnce && !revocation.unreleased(&self.revoking, owned).is_empty() {
            return None;
        }
        // The member keeps `retained`, and must give up `leaving`. `revoking` is the part of `leaving` that the member
        // has not released yet.
        let retained = self.assigned.intersection(target.partitions);
        let leaving = self.held().difference(&retained);
        let revoking = revocation.unreleased(&leaving, owned);

        let missing = target.partitions.difference(&retained);
        let mut granted = PartitionSet::default();
        // A Kafka client receives new partitions only once it has nothing left to revoke.
        if revoking.is_empty() || revocation != Revocation::AllAtOnce {
            // A partition whose offset was reset is not granted again in the step that releases it. Suppose that a
            // Kafka client is just acquiring the partition, and does not report it yet. That counts as a release. If
            // the same response granted the partition again, the client would never see it go, and would keep the old
            // offset.
            let grantable = missing.difference(&revoking).difference(&self.reset);
            granted = filter_free(&grantable);
            mutants::inject!(ASSIGNED_BEFORE_REVOKED, granted = grantable);
        }

        let phase = if !revoking.is_empty() {
            ReconciliationPhase::Unrevoked
        } else if granted == missing {
            ReconciliationPhase::Stable
        } else {
            ReconciliationPhase::Unreleased
        };
        let next_epoch = match phase {
            ReconciliationPhase::Stable | ReconciliationPhase::Unreleased => target.epoch,
            ReconciliationPhase::Unrevoked => {
                let has_released_some = revoking != leaving;
                if has_released_some { epoch.next() } else { epoch }
            }
        };
        let next = Self {
            presence: Presence::Active(next_epoch),
            previous_epoch: epoch,
            phase,
            assigned: retained.union(&granted),
            reset: self.reset.intersection(&revoking),
            held_since: self.held_since_after_step(&retained.union(&revoking), next_epoch),
            revoking,
        };
        // `previous_epoch` is not compared, because a step that changes nothing else must keep the old value.
        let is_unchanged = next.presence == self.presence
            && next.phase == self.phase
            && next.assigned == self.assigned
            && next.revoking == self.revoking;
        if is_unchanged { None } else { Some(next) }
    }
}

impl Revocation {
    /// Returns those of the `leaving` partitions that a member has not released, given that it has reported `owned`.
    /// With `AllAtOnce`, none counts as released until all are.
    fn unreleased(self, leaving: &PartitionSet, owned: Option<&PartitionSet>) -> PartitionSet {
        let Some(owned) = owned else { return leaving.clone() };
        if self == Self::AllAtOnce && leaving.intersects(owned) { leaving.clone() } else { leaving.intersection(owned) }
    }
}
