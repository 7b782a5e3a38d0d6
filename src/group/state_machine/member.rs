//! The client side of the group protocol: partition ownership, heartbeat scheduling and read leases.
//!
//! ```text
//!  Joining          ── successful heartbeat ───────────────────► Joined
//!  Joined           ── fenced, unknown, or revocation timeout ─► Joining
//!  Joining, Joined  ── no poll for max_poll_interval ──────────► Stale
//!  Joining, Joined  ── instance fenced, or other fatal error ──► Failed
//!  Stale            ── poll ───────────────────────────────────► Joining
//!  Failed           ── subscribe ──────────────────────────────► Joining
//! ```
//!
//! A member that leaves `Joined` loses its partitions, and rejoins with a new member id. Closing the member moves it
//! from any state to `Closed`.
//!
//! Independently of the consumer's polls, the node calls [`MemberStateMachine::poll_heartbeat`] at
//! [`MemberStateMachine::deadline`], sends the request, and passes the result to
//! [`MemberStateMachine::handle_response`]. An unanswered heartbeat is retried with a new sequence number, and
//! responses to earlier heartbeats are ignored. Retries back off: at a fixed interval, a response that takes longer
//! than the interval would always arrive after the next retry and be ignored.
//!
//! The consumer calls [`MemberStateMachine::on_poll`] at the start of each poll, applies the returned changes, and
//! reads only from [`MemberStateMachine::readable`]. [`MemberStateMachine::pending_revocation`] announces revocations,
//! so that the consumer can commit offsets first.
//!
//! Only a poll revokes a partition. A heartbeat reports the partitions owned at the last poll plus those that the next
//! poll may acquire. If the coordinator assigns a partition and revokes it again between two polls, the consumer never
//! owns it.
//!
//! The readable partitions are always among those that the last accepted response assigned or asked to revoke. Each
//! response grants a *lease*: a period during which the coordinator cannot reassign those partitions. Reading stops
//! when the lease expires.

use std::time::Duration;

use super::partition_set::PartitionSet;
use super::protocol::{
    Epoch, HeartbeatIntent, HeartbeatRequest, HeartbeatResponse, Incarnation, MemberDetails, MemberIdentity,
    MemberReport, Revocation, Subscription,
};
use crate::clock::{MonotonicTime, SteppedClock};
use crate::error::{Error, MembershipProblem, Result};
use crate::metadata::state_machine::OFFSETS_TOPIC;
use crate::types::TopicId;
use crate::util::random::Random;

/// Default maximum time between polls (Kafka's `max.poll.interval.ms`).
pub(crate) const DEFAULT_MAX_POLL_INTERVAL: Duration = Duration::from_secs(300);

/// Heartbeat interval used until the coordinator's first response.
pub(crate) const INITIAL_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Delay before the next heartbeat after a retriable error.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Maximum number of times that the wait for a response doubles. The wait starts at one heartbeat interval, and doubles
/// with each retry.
const MAX_BACKOFF_EXPONENT: u32 = 10;

/// Configuration of a [`MemberStateMachine`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberConfig {
    pub(crate) group: String,
    /// The details sent with each heartbeat. Their `rebalance_timeout` is overwritten with [`Self::max_poll_interval`].
    pub(crate) details: MemberDetails,
    /// The member leaves the group if the consumer does not poll within this interval.
    pub(crate) max_poll_interval: Duration,
}

impl MemberConfig {
    /// Creates a configuration with the default `max_poll_interval`.
    pub(crate) const fn new(group: String, details: MemberDetails) -> Self {
        Self { group, details, max_poll_interval: DEFAULT_MAX_POLL_INTERVAL }
    }
}

/// The ownership changes made by a poll. Apply `lost` and `revoked` before `assigned`, which may contain the same
/// partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AssignmentChanges {
    /// Partitions lost without revocation. Another member may already own them, and commits are rejected.
    pub(crate) lost: PartitionSet,
    /// Partitions revoked by this poll.
    pub(crate) revoked: PartitionSet,
    /// Newly assigned partitions.
    pub(crate) assigned: PartitionSet,
}

/// The partitions that a consumer must give up.
#[derive(Debug)]
pub(crate) struct PendingRevocation {
    pub(crate) partitions: PartitionSet,
    /// The partitions whose offsets were reset, so that their unfinished records no longer matter.
    pub(crate) reset: PartitionSet,
}

/// Whether the coordinator's responses are known to reach a member.
///
/// If a member could send but not receive, its heartbeats would keep partitions that it cannot read. Before a cluster
/// node sends an `Unconfirmed` heartbeat to another node, it therefore checks that responses arrive from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    Confirmed,
    Unconfirmed,
}

/// A consumer's membership in one group, across rejoins.
#[derive(Debug)]
pub(crate) struct MemberStateMachine {
    config: MemberConfig,
    random: Random,
    id: String,
    /// Whether a heartbeat with the current `id` may have reached the coordinator.
    has_sent_id: bool,
    state: State,
    /// The sequence number of the latest heartbeat.
    sequence: u64,
    /// Identifies the coordinator instance that sent the latest response.
    last_incarnation: Option<Incarnation>,
    in_flight: Option<InFlightHeartbeat>,
    /// Number of consecutive heartbeats resent for lack of a response.
    retries: u32,
    /// The time on `clock` since which heartbeats have been sent without success. Sending a heartbeat sets it if it is
    /// `None`, and a successful response clears it. It restarts when a poll reports the failure.
    unsuccessful_since: Option<Duration>,
    /// The error of the latest heartbeat, unless a poll has returned it.
    heartbeat_error: Option<Error>,
    /// The partitions that the consumer owns as of its last poll.
    owned: PartitionSet,
    /// The assignment from the latest response. Polls bring `owned` in line with it.
    offered: PartitionSet,
    /// The partitions that the latest response has revoked because their offsets were reset.
    reset: PartitionSet,
    /// `Draining` if the last poll has kept a revoked partition because the consumer was not ready to give it up. The
    /// coordinator then restarts the time allowed for the revocation. Otherwise `OneByOne`, the default.
    revocation: Revocation,
    /// Caches `owned != offered`.
    has_pending_changes: bool,
    /// Lost partitions not yet reported to the consumer.
    lost: PartitionSet,
    /// The deadline for the next heartbeat, if `expedite_heartbeat` was called while a heartbeat was in flight.
    expedited_deadline: Option<MonotonicTime>,
    lease: Option<Lease>,
    /// The member leaves and rejoins if a revocation is still pending when `clock.elapsed()` reaches this. Unlike
    /// the lease, this deadline excludes time during which the process was suspended.
    revocation_deadline: Option<Duration>,
    /// An unsent leave request, for the current or a previous member id.
    pending_leave: Option<HeartbeatRequest>,
    heartbeat_interval: Duration,
    /// The session timeout from the latest response. The wait for a response backs off to at most half of this timeout.
    session_timeout: Duration,
    /// The most recent reason for not being in the group.
    last_problem: MembershipProblem,
    next_heartbeat: MonotonicTime,
    /// Measures timeouts. It skips time during which the process was suspended or stalled.
    clock: SteppedClock,
    /// Time of the last poll, on `clock`.
    last_poll: Duration,
    /// How many times `max_poll_interval` the consumer has for the records of its last poll.
    poll_intervals: u32,
}

#[derive(Clone, Debug)]
enum State {
    Joining,
    Joined(Epoch),
    /// The member left because the consumer exceeded `max_poll_interval`.
    Stale,
    Failed(Error),
    Closed(Error),
}

#[derive(Clone, Debug)]
struct InFlightHeartbeat {
    sequence: u64,
    sent_at: MonotonicTime,
    /// The partitions that the heartbeat reported as owned.
    reported: PartitionSet,
}

/// The time at which reading must stop, unless another response arrives.
#[derive(Clone, Copy, Debug)]
enum Lease {
    UntilSessionTimeout(MonotonicTime),
    /// A pending revocation times out before the session does.
    UntilRevocationTimeout(MonotonicTime),
}

impl Lease {
    fn granted_by(response: &HeartbeatResponse, sent_at: MonotonicTime) -> Self {
        let session_end = sent_at.after(response.session_timeout);
        match response.revocation_timeout.map(|remaining| sent_at.after(remaining)) {
            Some(revocation_end) if revocation_end < session_end => Self::UntilRevocationTimeout(revocation_end),
            _ => Self::UntilSessionTimeout(session_end),
        }
    }

    const fn end(self) -> MonotonicTime {
        let (Self::UntilSessionTimeout(end) | Self::UntilRevocationTimeout(end)) = self;
        end
    }

    fn is_valid(self, now: MonotonicTime) -> bool {
        now < self.end()
    }
}

impl MemberStateMachine {
    /// Creates a member that joins immediately. Call this on the consumer's first poll, because it starts the poll
    /// timer.
    pub(crate) fn new(now: MonotonicTime, mut config: MemberConfig, mut random: Random) -> Self {
        config.details.rebalance_timeout = config.max_poll_interval;
        let id = generate_member_id(&mut random);
        Self {
            config,
            random,
            id,
            has_sent_id: false,
            state: State::Joining,
            sequence: 0,
            last_incarnation: None,
            in_flight: None,
            retries: 0,
            unsuccessful_since: None,
            heartbeat_error: None,
            owned: PartitionSet::default(),
            offered: PartitionSet::default(),
            reset: PartitionSet::default(),
            revocation: Revocation::OneByOne,
            has_pending_changes: false,
            lost: PartitionSet::default(),
            expedited_deadline: None,
            lease: None,
            revocation_deadline: None,
            pending_leave: None,
            heartbeat_interval: INITIAL_HEARTBEAT_INTERVAL,
            session_timeout: 2 * INITIAL_HEARTBEAT_INTERVAL,
            last_problem: MembershipProblem::NotJoined,
            next_heartbeat: now,
            clock: SteppedClock::new(now),
            last_poll: Duration::ZERO,
            poll_intervals: 1,
        }
    }

    /// Returns the next heartbeat to send, if one is due. Call repeatedly until it returns `None`.
    pub(crate) fn poll_heartbeat(&mut self, now: MonotonicTime) -> Option<HeartbeatRequest> {
        self.check_timeouts(now);
        if let Some(leave) = self.pending_leave.take() {
            return Some(leave);
        }
        let intent = match self.state {
            State::Joining => HeartbeatIntent::Join,
            State::Joined(epoch) => HeartbeatIntent::KeepAlive(epoch),
            State::Stale | State::Failed(_) | State::Closed(_) => return None,
        };
        if self.heartbeat_deadline() > now {
            return None;
        }
        self.retries = if self.in_flight.is_some() { self.retries.saturating_add(1) } else { 0 };
        self.unsuccessful_since.get_or_insert(self.clock.elapsed());
        let heartbeat = self.build_request(intent);
        let reported = heartbeat.report.owned.clone();
        self.in_flight = Some(InFlightHeartbeat { sequence: self.sequence, sent_at: now, reported });
        self.next_heartbeat = now.after(self.heartbeat_interval);
        Some(heartbeat)
    }

    /// Returns whether the member has joined, and its latest heartbeat has succeeded.
    pub(crate) const fn contact(&self) -> Contact {
        match (&self.state, self.unsuccessful_since) {
            (State::Joined(_), None) => Contact::Confirmed,
            _ => Contact::Unconfirmed,
        }
    }

    /// Handles the response to heartbeat `sequence`, ignoring it unless that heartbeat is in flight.
    pub(crate) fn handle_response(&mut self, now: MonotonicTime, sequence: u64, response: Result<HeartbeatResponse>) {
        let in_flight = self.in_flight.take_if(|in_flight| in_flight.sequence == sequence);
        let Some(in_flight) = in_flight else { return };
        match response {
            Ok(response) => self.apply_response(now, in_flight, response),
            Err(Error::UnknownMemberId { .. }) => {
                self.last_problem = self.diagnose(now, &self.id);
                self.rejoin(now);
            }
            Err(Error::FencedMemberEpoch { .. }) => {
                self.last_problem = MembershipProblem::Removed;
                self.queue_leave(HeartbeatIntent::Leave);
                self.rejoin(now);
            }
            Err(error) if is_fatal(&error) => {
                self.queue_leave(HeartbeatIntent::Leave);
                self.mark_partitions_lost();
                self.state = State::Failed(error);
            }
            Err(error) => {
                self.heartbeat_error = Some(error);
                self.next_heartbeat = now.after(RETRY_BACKOFF);
            }
        }
    }

    /// Returns whether a poll must report failing heartbeats. That is the case if the member has no valid lease, and
    /// either its heartbeats have failed for `timeout`, or the latest error may never end by itself. A coordinator that
    /// is moving, loading or unreachable thus gets `timeout` to recover.
    pub(crate) fn has_failure(&self, now: MonotonicTime, timeout: Duration) -> bool {
        let Some(since) = self.unsuccessful_since else { return false };
        if self.has_valid_lease(now) {
            return false;
        }
        let is_overdue = self.clock.elapsed().saturating_sub(since) >= timeout;
        is_overdue || self.heartbeat_error.as_ref().is_some_and(needs_attention)
    }

    /// Returns the error for [`Self::has_failure`] once. The member keeps trying, so a lasting failure recurs.
    pub(crate) fn take_failure(&mut self, now: MonotonicTime, timeout: Duration) -> Option<Error> {
        if !self.has_failure(now, timeout) {
            return None;
        }
        self.unsuccessful_since = Some(self.clock.elapsed());
        let condition = format!(
            "the coordinator of group {:?}; check that this node can reach the voters and the replicas of \
             {OFFSETS_TOPIC}, and that their disks work",
            self.config.group
        );
        let error = self.heartbeat_error.take();
        Some(error.unwrap_or(Error::wait_timed_out(condition)))
    }

    fn clear_failure(&mut self) {
        self.unsuccessful_since = None;
        self.heartbeat_error = None;
    }

    /// Like [`Self::on_poll`], with every owned partition in `ready_to_revoke`.
    #[cfg(test)]
    pub(crate) fn on_poll_all_prepared(&mut self, now: MonotonicTime) -> Result<AssignmentChanges> {
        let owned = self.owned.clone();
        self.on_poll(now, &owned)
    }

    /// Gives the consumer `intervals` times `max_poll_interval` for the records of its current poll. A revocation gets
    /// that much time too.
    pub(crate) const fn extend_poll(&mut self, intervals: u32) {
        self.poll_intervals = intervals;
    }

    /// Revokes `partitions`, because the coordinator has rejected a commit after a reset of their offsets. The response
    /// to the next heartbeat would say the same.
    pub(crate) fn revoke_after_reset(&mut self, now: MonotonicTime, partitions: &PartitionSet) {
        self.offered = self.offered.difference(partitions);
        self.reset = self.reset.union(partitions);
        self.has_pending_changes = self.owned != self.offered;
        // A response that is in flight may be from before the reset.
        self.restart_heartbeat(now);
    }

    /// Abandons any heartbeat in flight, and makes the next one due.
    fn restart_heartbeat(&mut self, now: MonotonicTime) {
        self.next_heartbeat = now;
        self.in_flight = None;
    }

    /// Records a poll and applies pending assignment changes. Revokes only the partitions in `ready_to_revoke`, which
    /// the consumer got from [`Self::pending_revocation`]. Revocations that arrived after that call wait for the next
    /// poll.
    ///
    /// After an error the member owns nothing. A failed member stays failed until [`Self::subscribe`] is called.
    pub(crate) fn on_poll(&mut self, now: MonotonicTime, ready_to_revoke: &PartitionSet) -> Result<AssignmentChanges> {
        self.check_timeouts(now);
        self.last_poll = self.clock.elapsed();
        self.poll_intervals = 1;
        let lost = std::mem::take(&mut self.lost);
        match &self.state {
            State::Failed(error) | State::Closed(error) => return Err(error.clone()),
            State::Stale => self.rejoin(now),
            State::Joining | State::Joined(_) => {}
        }
        let AssignmentChanges { revoked, assigned, .. } = self.assignment_diff(now);
        let revocation = if revoked.is_subset(ready_to_revoke) { Revocation::OneByOne } else { Revocation::Draining };
        if revocation == Revocation::Draining && self.revocation != Revocation::Draining {
            // Ask for more time at once, because a slow handler may have used up most of the rebalance timeout.
            self.expedite_heartbeat(now);
        }
        self.revocation = revocation;
        let revoked = revoked.intersection(ready_to_revoke);
        // Report a revocation at once. A heartbeat in flight still lists the partitions as owned.
        if !revoked.is_empty() {
            self.restart_heartbeat(now);
        }
        if !revoked.is_empty() || !assigned.is_empty() {
            self.owned = self.owned.difference(&revoked).union(&assigned);
            self.has_pending_changes = self.owned != self.offered;
        }
        Ok(AssignmentChanges { lost, revoked, assigned })
    }

    /// Returns the changes that a poll at `now` would make.
    pub(crate) fn pending_changes(&self, now: MonotonicTime) -> AssignmentChanges {
        AssignmentChanges { lost: self.lost.clone(), ..self.assignment_diff(now) }
    }

    /// Returns the partitions owned as of the last poll. Returns `None` if the member has no valid lease, because the
    /// partitions may have been reassigned. Also returns `None` until a poll has reported any lost partitions.
    pub(crate) fn readable(&self, now: MonotonicTime) -> Option<&PartitionSet> {
        if self.has_valid_lease(now) && self.lost.is_empty() { Some(&self.owned) } else { None }
    }

    /// Returns the identity to commit offsets with, or `None` if the member has not joined.
    ///
    /// Also returns `None` until lost partitions have been reported, because the consumer would otherwise commit lost
    /// partitions under its new member id.
    pub(crate) fn identity(&self) -> Option<MemberIdentity> {
        let State::Joined(epoch) = self.state else { return None };
        if !self.lost.is_empty() {
            return None;
        }
        Some(MemberIdentity { member_id: self.id.clone(), instance_id: self.config.details.instance_id.clone(), epoch })
    }

    /// Returns why the group does not accept `member_id`, which is the current id or an earlier one.
    ///
    /// The coordinator does not remember why it removed a member, so the cause is inferred from which expired first:
    /// the session timeout or the time allowed for a revocation.
    pub(crate) fn diagnose(&self, now: MonotonicTime, member_id: &str) -> MembershipProblem {
        if member_id != self.id || !matches!(self.state, State::Joined(_)) {
            return self.last_problem;
        }
        let expired_lease = self.lease.filter(|lease| !lease.is_valid(now));
        match expired_lease {
            Some(Lease::UntilSessionTimeout(_)) => MembershipProblem::SessionTimeout { timeout: self.session_timeout },
            Some(Lease::UntilRevocationTimeout(_)) => {
                MembershipProblem::RebalanceTimeout { timeout: self.config.details.rebalance_timeout }
            }
            None => MembershipProblem::Removed,
        }
    }

    /// Returns the partitions that a poll at `now` would revoke, or `None` if there are none.
    pub(crate) fn pending_revocation(&self, now: MonotonicTime) -> Option<PendingRevocation> {
        let partitions = self.assignment_diff(now).revoked;
        if partitions.is_empty() {
            return None;
        }
        Some(PendingRevocation { partitions, reset: self.reset.clone() })
    }

    /// Returns the time at which [`Self::readable`] starts to return `None`, or `None` if the member has lost its
    /// partitions or has not joined.
    pub(crate) fn lease_end(&self) -> Option<MonotonicTime> {
        if self.lost.is_empty() { self.lease.map(Lease::end) } else { None }
    }

    pub(crate) const fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed(_))
    }

    /// Returns the fatal error that ended the membership, if any.
    pub(crate) fn fatal_error(&self) -> Option<&Error> {
        if let State::Failed(error) = &self.state { Some(error) } else { None }
    }

    /// Requests a heartbeat by `deadline`, because the assignment may have changed.
    pub(crate) fn expedite_heartbeat(&mut self, deadline: MonotonicTime) {
        match &self.in_flight {
            None => self.next_heartbeat = self.next_heartbeat.min(deadline),
            Some(_) => self.expedited_deadline = Some(deadline),
        }
    }

    /// Replaces the subscription and schedules an immediate heartbeat. A failed member rejoins.
    pub(crate) fn subscribe(&mut self, now: MonotonicTime, subscription: Subscription) {
        self.config.details.subscription = subscription;
        self.restart_heartbeat(now);
        if let State::Failed(_) = self.state {
            self.rejoin(now);
        }
    }

    /// Drops all partitions and returns a leave request if the coordinator may know this member. The request is
    /// best-effort and needs no response. Later polls fail with `error`.
    pub(crate) fn close(&mut self, error: Error) -> Option<HeartbeatRequest> {
        if matches!(self.state, State::Joining | State::Joined(_)) {
            self.queue_leave(HeartbeatIntent::LeaveTemporarily);
        }
        self.mark_partitions_lost();
        self.state = State::Closed(error);
        self.last_problem = MembershipProblem::Removed;
        self.pending_leave.take()
    }

    /// Returns when to call [`Self::poll_heartbeat`] next, or `None` if the member is stale, failed or closed and has
    /// nothing to send.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        if self.pending_leave.is_some() {
            // A leave request is due immediately.
            return Some(MonotonicTime::default());
        }
        match self.state {
            State::Joining | State::Joined(_) => Some(self.heartbeat_deadline().min(self.clock.next_step())),
            State::Stale | State::Failed(_) | State::Closed(_) => None,
        }
    }

    /// Advances the clock and enforces the poll and revocation timeouts.
    fn check_timeouts(&mut self, now: MonotonicTime) {
        self.clock.step(now);
        if !matches!(self.state, State::Joining | State::Joined(_)) {
            return;
        }
        let time_since_poll = self.clock.elapsed().saturating_sub(self.last_poll);
        if time_since_poll > self.config.max_poll_interval.saturating_mul(self.poll_intervals) {
            self.queue_leave(HeartbeatIntent::LeaveTemporarily);
            self.mark_partitions_lost();
            self.state = State::Stale;
            self.last_problem = MembershipProblem::MaxPollInterval { interval: self.config.max_poll_interval };
        } else if self.is_revocation_overdue() {
            self.last_problem = MembershipProblem::RebalanceTimeout { timeout: self.config.details.rebalance_timeout };
            self.queue_leave(HeartbeatIntent::Leave);
            self.rejoin(now);
        }
    }

    /// Returns whether the consumer still owns partitions that it should have revoked by now.
    fn is_revocation_overdue(&self) -> bool {
        let is_past_deadline = self.revocation_deadline.is_some_and(|deadline| deadline <= self.clock.elapsed());
        is_past_deadline && !self.owned.is_subset(&self.offered)
    }

    /// Returns the time of the next regular heartbeat, or of the retry if one is in flight.
    fn heartbeat_deadline(&self) -> MonotonicTime {
        match &self.in_flight {
            Some(in_flight) => in_flight.sent_at.after(self.response_timeout()),
            None => self.next_heartbeat,
        }
    }

    /// Returns how long to wait for a response before a retry. With a heartbeat interval of 5 s and a session timeout
    /// of 45 s, the waits are 5, 10 and 20 s, and from then on 22.5 s.
    fn response_timeout(&self) -> Duration {
        let exponent = self.retries.min(MAX_BACKOFF_EXPONENT);
        let backoff = self.heartbeat_interval.saturating_mul(1 << exponent);
        let half_session = self.session_timeout / 2;
        let max_backoff = half_session.max(self.heartbeat_interval);
        backoff.min(max_backoff)
    }

    fn build_request(&mut self, intent: HeartbeatIntent) -> HeartbeatRequest {
        self.sequence += 1;
        self.has_sent_id = true;
        let owned = match intent {
            HeartbeatIntent::Join | HeartbeatIntent::KeepAlive(_) => self.owned.union(&self.offered),
            HeartbeatIntent::Leave | HeartbeatIntent::LeaveTemporarily => PartitionSet::default(),
        };
        // The coordinator's rebalance timeout is one interval. During a longer poll, only the poll's own limit applies.
        let revocation = if self.poll_intervals > 1 { Revocation::Draining } else { self.revocation };
        HeartbeatRequest {
            group: self.config.group.clone(),
            member_id: self.id.clone(),
            intent,
            details: self.config.details.clone(),
            report: MemberReport {
                sequence: self.sequence,
                last_incarnation: self.last_incarnation,
                owned,
                revocation,
            },
        }
    }

    fn apply_response(&mut self, now: MonotonicTime, in_flight: InFlightHeartbeat, response: HeartbeatResponse) {
        let InFlightHeartbeat { sent_at, reported, .. } = in_flight;
        self.state = State::Joined(response.epoch);
        self.clear_failure();
        self.last_incarnation = Some(response.incarnation);
        self.heartbeat_interval = response.heartbeat_interval;
        self.session_timeout = response.session_timeout;
        self.lease = Some(Lease::granted_by(&response, sent_at));
        self.clock.step(now);
        self.revocation_deadline = response.revocation_timeout.map(|remaining| self.clock.elapsed() + remaining);
        self.reset = response.reset;
        // The coordinator omits the assignment if it equals the partitions that the heartbeat reported.
        self.offered = response.assignment.unwrap_or_else(|| reported.clone());
        self.has_pending_changes = self.owned != self.offered;
        self.next_heartbeat = sent_at.after(self.heartbeat_interval);
        if let Some(deadline) = self.expedited_deadline.take() {
            self.next_heartbeat = self.next_heartbeat.min(deadline);
        }
        // The heartbeat may have reported partitions that the consumer never acquired and that are no longer assigned.
        // Releasing those needs no poll, so send the next heartbeat immediately.
        let next_report = self.owned.union(&self.offered);
        if !reported.is_subset(&next_report) {
            self.next_heartbeat = now;
        }
    }

    /// Returns the changes that turn `owned` into `offered`, or none while the member has no valid lease.
    fn assignment_diff(&self, now: MonotonicTime) -> AssignmentChanges {
        if !self.has_pending_changes || !self.has_valid_lease(now) {
            return AssignmentChanges::default();
        }
        let revoked = self.owned.difference(&self.offered);
        let assigned = self.offered.difference(&self.owned);
        AssignmentChanges { lost: PartitionSet::default(), revoked, assigned }
    }

    /// Returns `true` if the coordinator cannot have reassigned the owned partitions.
    fn has_valid_lease(&self, now: MonotonicTime) -> bool {
        matches!(self.state, State::Joined(_)) && self.lease.is_some_and(|lease| lease.is_valid(now))
    }

    /// Queues a leave request if the coordinator may know the current id.
    fn queue_leave(&mut self, intent: HeartbeatIntent) {
        if self.has_sent_id {
            self.pending_leave = Some(self.build_request(intent));
        }
    }

    fn mark_partitions_lost(&mut self) {
        let owned = std::mem::take(&mut self.owned);
        self.lost = self.lost.union(&owned);
        self.offered = PartitionSet::default();
        self.has_pending_changes = false;
        self.lease = None;
        self.revocation_deadline = None;
        self.in_flight = None;
        self.last_incarnation = None;
        self.clear_failure();
    }

    /// Starts over with a new member id.
    fn rejoin(&mut self, now: MonotonicTime) {
        self.mark_partitions_lost();
        self.id = generate_member_id(&mut self.random);
        self.has_sent_id = false;
        self.state = State::Joining;
        // An unanswered heartbeat is retried after this interval. The previous session may have had a very short one,
        // and a join can take longer than that.
        self.heartbeat_interval = INITIAL_HEARTBEAT_INTERVAL;
        self.next_heartbeat = now;
    }
}

/// Generates a member id in Kafka's format, a base64url-encoded UUID.
fn generate_member_id(random: &mut Random) -> String {
    TopicId(random.uuid()).to_string()
}

/// Returns `true` if a heartbeat's error is not part of an election or a reload, and so may never end by itself.
fn needs_attention(error: &Error) -> bool {
    matches!(error, Error::Io { .. }) || !error.is_transient()
}

/// Returns `true` if neither a retry nor a new member id can resolve a heartbeat's error.
const fn is_fatal(error: &Error) -> bool {
    matches!(
        error,
        Error::FencedInstanceId { .. }
            | Error::InvalidName { .. }
            | Error::InvalidConfig { .. }
            | Error::GroupMaxSizeReached { .. }
            | Error::InconsistentGroupProtocol { .. }
            | Error::InvalidPattern { .. }
    )
}
