//! Kafka's replication protocol, based on a set of in-sync replicas (ISR).

use std::time::Duration;

use super::fetch::{Fetch, FetchDecision, FetchPosition};
use super::follower_progress::FollowerProgress;
use super::log_view::LogView;
use super::{IsrChange, IsrOutcome, LeaderOutput, PartitionMetadata, Replication, ReplicationContext};
use crate::clock::MonotonicTime;
use crate::types::{LeaderEpoch, NodeId, Offset, PartitionState};
use crate::util::invariant::debug_invariant;
use crate::util::mutants;

/// The time between a failed ISR change and the next attempt.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Kafka's replication protocol: a record is committed once it is durable on every in-sync replica.
///
/// - A follower is removed from the ISR when it has lacked a record for [`ReplicationContext::max_lag`]. It rejoins
///   when it is within that limit again and has every record that may have been committed.
/// - While a change is pending, the high watermark waits for the members of both the old and the new ISR (KIP-497).
/// - The high watermark waits briefly for a follower that has almost caught up, because under continuous load that
///   follower could otherwise never join. Suppose that the high watermark is 100 at one fetch, and 120 at the next. If
///   that next fetch is from offset 100 or later, commits wait for up to two round trips, so that the follower can
///   reach 120.
/// - The high watermark does not advance while the ISR is below its minimum size (KIP-966).
///
/// With a single replica, the high watermark is the durable offset.
#[derive(Debug)]
pub struct IsrReplication {
    node_id: NodeId,
    max_lag: Duration,
    /// The epochs of the latest metadata.
    epochs: Option<Epochs>,
    role: Role,
}

/// Identifies a state of the partition. States are ordered by leader epoch, and then by partition epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Epochs {
    leader_epoch: LeaderEpoch,
    partition_epoch: u32,
}

#[derive(Debug)]
enum Role {
    Leader(IsrLeader),
    // `has_fetched` is used only by a mutant, which is a deliberate bug that the tests must detect.
    Follower { has_fetched: bool },
}

impl IsrReplication {
    /// Creates the protocol state of one replica.
    #[must_use]
    pub fn new(context: &ReplicationContext) -> Self {
        let role = Role::Follower { has_fetched: false };
        Self { node_id: context.node_id, max_lag: context.max_lag, epochs: None, role }
    }
}

impl Replication for IsrReplication {
    fn on_metadata(&mut self, metadata: &PartitionMetadata<'_>, log: &LogView<'_>, now: MonotonicTime) {
        let state = metadata.state;
        let epochs = Epochs { leader_epoch: state.leader_epoch, partition_epoch: state.partition_epoch };
        let previous = self.epochs;
        if previous.is_some_and(|previous| epochs < previous) {
            return;
        }
        self.epochs = Some(epochs);

        let was_leader = matches!(self.role, Role::Leader(_));
        let is_leader = state.leader == Some(self.node_id);
        let is_same_leader_epoch = previous.is_some_and(|previous| previous.leader_epoch == epochs.leader_epoch);
        let is_new_role = !is_same_leader_epoch || is_leader != was_leader;
        if is_new_role {
            self.role = if is_leader {
                Role::Leader(IsrLeader::new(self.node_id, self.max_lag, log))
            } else {
                Role::Follower { has_fetched: false }
            };
        }
        if let Role::Leader(leader) = &mut self.role {
            let has_new_epochs = previous != Some(epochs);
            if is_new_role || has_new_epochs {
                leader.apply_state(state, log, now);
            }
            leader.apply_metadata(metadata);
        }
    }

    fn on_fetch(&mut self, fetch: &Fetch, log: &LogView<'_>, now: MonotonicTime) -> FetchDecision {
        let mut position = fetch.position;
        mutants::inject!(CLUSTER_COUNTS_DIVERGING_FOLLOWER, position.last_fetched_epoch = None);
        let decision = log.check_fetch(&position);
        if let Role::Leader(leader) = &mut self.role {
            leader.record_fetch(fetch, decision, log, now);
        }
        decision
    }

    fn on_isr_outcome(&mut self, change: &IsrChange, outcome: IsrOutcome, now: MonotonicTime) {
        let epochs = Epochs { leader_epoch: change.leader_epoch, partition_epoch: change.partition_epoch };
        if let Role::Leader(leader) = &mut self.role
            && self.epochs == Some(epochs)
        {
            leader.finish_proposal(outcome, now);
        }
    }

    fn poll(&mut self, log: &LogView<'_>, now: MonotonicTime) -> LeaderOutput {
        let Role::Leader(leader) = &mut self.role else { return LeaderOutput::default() };
        let Some(Epochs { leader_epoch, partition_epoch }) = self.epochs else { return LeaderOutput::default() };
        leader.update_timers(log, now);
        let high_watermark = leader.advance_high_watermark(log, now);
        let isr_change = leader.propose(now).map(|isr| IsrChange { leader_epoch, partition_epoch, isr });
        leader.check_invariants();
        LeaderOutput { high_watermark, isr_change, deadline: leader.deadline(now) }
    }

    fn waits_for(&self, follower: NodeId, now: MonotonicTime) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let required_offset = leader.required_offset();
        leader.followers.iter().any(|other| other.id == follower && other.limits_high_watermark(required_offset, now))
    }

    fn fetch_position(&mut self, log: &LogView<'_>) -> FetchPosition {
        mutants::inject!(CLUSTER_TRUNCATE_TO_HIGH_WATERMARK, return first_fetch_at_high_watermark(&mut self.role, log));
        log.fetch_position()
    }
}

/// The wrong fetch position of [`mutants::CLUSTER_TRUNCATE_TO_HIGH_WATERMARK`].
fn first_fetch_at_high_watermark(role: &mut Role, log: &LogView<'_>) -> FetchPosition {
    let mut position = log.fetch_position();
    if matches!(role, Role::Follower { has_fetched: false }) {
        *role = Role::Follower { has_fetched: true };
        position.offset = log.high_watermark;
    }
    position
}

/// The state of a leader within one leader epoch.
#[derive(Debug)]
struct IsrLeader {
    id: NodeId,
    max_lag: Duration,
    /// This node's epoch (Kafka's broker epoch), or `None` if the node is fenced or shut down.
    node_epoch: Option<u64>,
    /// The log end offset when this leader was elected. Any record below it might have been committed by an earlier
    /// leader.
    epoch_start_offset: Offset,
    /// The latest high watermark that `poll` returned. The log may not have applied it yet.
    high_watermark: Offset,
    /// Whether the ISR is large enough for the high watermark to advance.
    has_min_isr: bool,
    followers: Vec<Follower>,
    proposal: Proposal,
}

/// The progress of the leader's request to change the ISR. At most one request is pending at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proposal {
    Idle,
    /// Waiting for the outcome, or for the next partition epoch.
    Pending,
    BackingOff {
        until: MonotonicTime,
    },
}

impl IsrLeader {
    fn new(id: NodeId, max_lag: Duration, log: &LogView<'_>) -> Self {
        Self {
            id,
            max_lag,
            node_epoch: None,
            epoch_start_offset: log.log_end_offset,
            high_watermark: log.high_watermark,
            has_min_isr: false,
            followers: Vec::new(),
            proposal: Proposal::Idle,
        }
    }

    /// Applies the state of a new partition epoch. Earlier ISR proposals can no longer succeed, so they are forgotten.
    fn apply_state(&mut self, state: &PartitionState, log: &LogView<'_>, now: MonotonicTime) {
        self.proposal = Proposal::Idle;
        self.followers.retain(|follower| state.replicas.contains(&follower.id));
        for &id in state.replicas.iter().filter(|id| **id != self.id) {
            let is_in_isr = state.isr.contains(&id);
            let membership = if is_in_isr { Membership::Member } else { Membership::Outside };
            if let Some(follower) = self.followers.iter_mut().find(|follower| follower.id == id) {
                follower.membership = membership;
            } else {
                // An ISR member gets `max_lag` to catch up with this leader. Any other replica starts out of sync.
                let deadline = if is_in_isr { now.after(self.max_lag) } else { now };
                let progress = FollowerProgress::new(log.log_end_offset, deadline);
                self.followers.push(Follower { id, node_epoch: None, membership, progress });
            }
        }
    }

    /// Applies the metadata that can change within a partition epoch.
    fn apply_metadata(&mut self, metadata: &PartitionMetadata<'_>) {
        let min_isr = metadata.min_insync_replicas.min(metadata.state.replicas.len());
        self.has_min_isr = metadata.state.isr.len() >= min_isr;
        self.node_epoch = metadata.active_nodes.epoch(self.id);
        for follower in &mut self.followers {
            follower.node_epoch = metadata.active_nodes.epoch(follower.id);
        }
    }

    /// Returns the offset that a new member of the ISR must have reached. An earlier leader may have committed any
    /// record below the start of this epoch, even above this leader's high watermark. If this leader was elected with a
    /// high watermark of 90 and a log end offset of 100, a follower therefore needs offset 100 to join.
    fn required_offset(&self) -> Offset {
        self.high_watermark.max(self.epoch_start_offset)
    }

    fn record_fetch(&mut self, fetch: &Fetch, decision: FetchDecision, log: &LogView<'_>, now: MonotonicTime) {
        let required_offset = self.required_offset();
        let Some(follower) = self.followers.iter_mut().find(|follower| follower.id == fetch.follower) else { return };
        let previous_offset = follower.progress.durable_offset();
        follower.progress.record_fetch(fetch, decision, log.log_end_offset, now);
        // A follower has no durable offset until it sends a fetch that matches the leader's log.
        let has_progressed = match (previous_offset, follower.progress.durable_offset()) {
            (_, None) => false,
            (None, Some(_)) => true,
            (Some(previous), Some(current)) => current > previous,
        };
        if has_progressed {
            // A *round* lasts until the follower's next progress. If the follower reaches `required_offset` within the
            // round, it is about to join the ISR, and commits briefly wait for it.
            follower.progress.start_round(fetch.position.offset, required_offset, now);
        }
    }

    fn update_timers(&mut self, log: &LogView<'_>, now: MonotonicTime) {
        for follower in &mut self.followers {
            follower.progress.update_lag(log.log_end_offset, now, self.max_lag);
            if follower.membership == Membership::Member || !follower.may_join(now) {
                follower.progress.forget_round();
            }
        }
        if let Proposal::BackingOff { until } = self.proposal
            && until <= now
        {
            self.proposal = Proposal::Idle;
        }
    }

    fn advance_high_watermark(&mut self, log: &LogView<'_>, now: MonotonicTime) -> Offset {
        if !self.has_min_isr {
            return self.high_watermark;
        }
        let mut replicated = log.durable_offset;
        for follower in &self.followers {
            if follower.limits_high_watermark(self.required_offset(), now) {
                mutants::inject!(CLUSTER_ACK_BEFORE_FOLLOWERS, continue);
                let durable_offset = follower.progress.durable_offset().unwrap_or(Offset::ZERO);
                replicated = replicated.min(durable_offset);
            }
        }
        self.high_watermark = self.high_watermark.max(replicated);
        self.high_watermark
    }

    /// Returns the ISR to propose, as (node id, node epoch) pairs, if a change is needed and none is pending.
    fn propose(&mut self, now: MonotonicTime) -> Option<Vec<(NodeId, u64)>> {
        if self.proposal != Proposal::Idle {
            return None;
        }
        let required_offset = self.required_offset();
        if !self.followers.iter().any(|follower| follower.needs_isr_change(required_offset, now)) {
            return None;
        }
        let leader_node_epoch = self.node_epoch?;
        let mut isr = vec![(self.id, leader_node_epoch)];
        for follower in &mut self.followers {
            if !follower.belongs_in_isr(required_offset, now) {
                continue;
            }
            if let Some(node_epoch) = follower.node_epoch {
                isr.push((follower.id, node_epoch));
            }
            if follower.membership == Membership::Outside {
                follower.membership = Membership::Proposed;
            }
        }
        self.proposal = Proposal::Pending;
        Some(isr)
    }

    /// Handles the outcome of the pending proposal. After `Accepted` or `Stale`, the proposal stays pending until the
    /// new metadata arrives. Otherwise the leader backs off before it proposes again.
    fn finish_proposal(&mut self, outcome: IsrOutcome, now: MonotonicTime) {
        let membership = match outcome {
            IsrOutcome::Accepted | IsrOutcome::Stale => return,
            IsrOutcome::Rejected => Membership::Outside,
            IsrOutcome::Unknown => Membership::InDoubt,
        };
        for follower in self.followers.iter_mut().filter(|follower| follower.membership == Membership::Proposed) {
            follower.membership = membership;
        }
        self.proposal = Proposal::BackingOff { until: now.after(RETRY_BACKOFF) };
    }

    /// These hold for any input, because an application can call [`IsrReplication`] itself.
    fn check_invariants(&self) {
        debug_invariant!(self.followers.iter().all(|follower| follower.id != self.id), "the leader is no follower");
        debug_invariant!(
            self.proposal == Proposal::Pending
                || self.followers.iter().all(|follower| follower.membership != Membership::Proposed),
            "a follower counts as proposed only while the proposal is pending: {self:?}"
        );
    }

    /// Returns the earliest future time at which the wait for a follower or the backoff ends.
    fn deadline(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        let mut earliest = match self.proposal {
            Proposal::BackingOff { until } if until > now => Some(until),
            Proposal::BackingOff { .. } | Proposal::Idle | Proposal::Pending => None,
        };
        for follower in &self.followers {
            if follower.limits_high_watermark(self.required_offset(), now) {
                let lag_deadline = follower.progress.deadline().filter(|deadline| *deadline > now);
                earliest = [earliest, lag_deadline, follower.progress.joins_by(now)].into_iter().flatten().min();
            }
        }
        earliest
    }
}

#[derive(Debug)]
struct Follower {
    id: NodeId,
    /// The node epoch (Kafka's broker epoch) in the metadata, or `None` if the node is not active.
    node_epoch: Option<u64>,
    membership: Membership,
    progress: FollowerProgress,
}

/// A follower's relation to the ISR in the current partition epoch. The followers that are not `Outside` may be in the
/// controller's ISR, so the high watermark waits for them (Kafka's maximal ISR).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Membership {
    Outside,
    /// Not in the ISR yet. The pending proposal would add the follower, and no earlier proposal that adds it can still
    /// succeed.
    Proposed,
    /// A proposal to add the follower has an unknown outcome, so the controller may have accepted it or may still do
    /// so.
    InDoubt,
    Member,
}

impl Follower {
    /// Returns `true` if the follower may join the ISR once it has the required offset: it is within the lag limit, and
    /// has sent a valid fetch in its current node epoch.
    fn may_join(&self, now: MonotonicTime) -> bool {
        self.node_epoch == Some(self.progress.node_epoch())
            && self.progress.durable_offset().is_some()
            && self.progress.is_in_sync(now)
    }

    /// Returns `true` if commits wait for the follower, because it may be in the ISR or is about to join. It is about
    /// to join if it has reached `required_offset`, or is expected to with its next fetch.
    fn limits_high_watermark(&self, required_offset: Offset, now: MonotonicTime) -> bool {
        if self.membership != Membership::Outside {
            return true;
        }
        let is_joining = self.progress.has_reached(required_offset) || self.progress.joins_by(now).is_some();
        is_joining && self.may_join(now)
    }

    /// Returns `true` if the leader has to propose an ISR because of this follower.
    fn needs_isr_change(&self, required_offset: Offset, now: MonotonicTime) -> bool {
        match self.membership {
            Membership::Member => !self.belongs_in_isr(required_offset, now),
            Membership::Outside => self.belongs_in_isr(required_offset, now),
            // An earlier proposal to add this follower can still succeed until the partition epoch changes, so the high
            // watermark has to wait for the follower. Force a new partition epoch by proposing an ISR, even an
            // unchanged one.
            Membership::Proposed | Membership::InDoubt => true,
        }
    }

    /// Returns `true` if the next proposal should include the follower. A new member must have reached
    /// `required_offset`.
    fn belongs_in_isr(&self, required_offset: Offset, now: MonotonicTime) -> bool {
        if self.membership == Membership::Member {
            self.node_epoch.is_some() && self.progress.is_in_sync(now)
        } else {
            self.may_join(now) && self.progress.has_reached(required_offset)
        }
    }
}
