//! Connects a consumer to the group coordinator.
//!
//! A [`MembershipManager`] wraps the client side of the group protocol. Both the consumer's polls and the scheduler
//! send its heartbeats and process the responses. Dropping it queues a leave request, which is sent when the scheduler
//! next runs or another member joins.
//!
//! A member's *identity* is its member id and member epoch, which every offset commit carries. A rebalance can advance
//! the epoch while a commit is in flight. The commit then waits for the new identity, and is sent again.

mod lease;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use self::lease::MemberLease;
pub(super) use self::lease::PollLease;
use crate::clock::MonotonicTime;
use crate::config::ClusterConfig;
use crate::error::{CloseReason, Error, MembershipProblem, Result};
use crate::group::client::PendingReply;
use crate::group::coordinator::{LocalMember, LocalMemberId};
use crate::group::state_machine::{
    AssignmentChanges, HeartbeatIntent, HeartbeatRequest, HeartbeatResponse, MemberConfig, MemberIdentity,
    MemberStateMachine, OffsetsOwner, PartitionSet, PendingRevocation, Subscription,
};
use crate::node::Node;
use crate::node::close_timer::CloseTimer;
use crate::runtime::background_errors::ERROR_LIFETIME;
use crate::runtime::scheduler::COMPLETION_POLL_INTERVAL;
use crate::util::random::Random;
use crate::util::sync::{self, Mutex, Signal};
use crate::util::trace;

/// How long a consumer waits for the coordinator of a standalone log to load, for example from an object store.
const STANDALONE_COORDINATOR_TIMEOUT: Duration = ClusterConfig::DEFAULT_API_TIMEOUT;

/// How often a consumer in a cluster reports that its heartbeats fail.
const FAILURE_REPORT_INTERVAL: Duration = Duration::from_secs(10);
const _: () = assert!(FAILURE_REPORT_INTERVAL.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");

/// Manages one consumer's group membership.
#[derive(Debug)]
pub(crate) struct MembershipManager {
    node: Arc<Node>,
    group: String,
    /// Held from creating a heartbeat until it is in `in_flight`, so that a join cannot be sent after the leave
    /// request.
    send_lock: Mutex<()>,
    member: Mutex<MemberStateMachine>,
    /// The number of polls that revoked or lost partitions, or failed. An `Ownership` is valid while this count is
    /// unchanged. It changes only while `member` is locked.
    release_count: AtomicU64,
    /// A copy of the lease in `member`, which changes only while that is locked.
    lease: Arc<MemberLease>,
    in_flight: Mutex<VecDeque<InFlightHeartbeat>>,
    /// Wakes the consumer when a response arrives.
    signal: sync::Arc<Signal>,
    id: LocalMemberId,
}

/// A heartbeat that is awaiting a response.
#[derive(Debug)]
struct InFlightHeartbeat {
    sequence: u64,
    reply: Arc<PendingReply<HeartbeatResponse>>,
}

impl MembershipManager {
    /// Creates a member and sends its first heartbeat.
    pub(crate) fn join(node: &Arc<Node>, settings: MemberConfig, signal: &sync::Arc<Signal>) -> Result<Arc<Self>> {
        let group = settings.group.clone();
        let seed = node.groups().prepare_join(&group)?;
        let now = node.clock().monotonic();
        let member = MemberStateMachine::new(now, settings, Random::seeded(seed));
        let member = Mutex::new(member);
        let in_flight = Mutex::new(VecDeque::new());
        let node = Arc::clone(node);
        let signal = sync::Arc::clone(signal);
        let membership = Arc::new_cyclic(|this: &Weak<Self>| Self {
            id: node.groups().members().register(&group, Weak::clone(this) as _),
            lease: Arc::new(MemberLease::new(Arc::clone(node.clock()))),
            node,
            group,
            send_lock: Mutex::new(()),
            member,
            release_count: AtomicU64::new(0),
            in_flight,
            signal,
        });
        membership.send_heartbeats(now);
        Ok(membership)
    }

    /// Records a consumer poll, and applies and returns the assignment changes. Of the partitions pending revocation,
    /// only those in `ready_to_revoke` are revoked.
    pub(crate) fn on_poll(&self, ready_to_revoke: &PartitionSet) -> Result<AssignmentChanges> {
        let now = self.now();
        self.process_responses(now);
        let mut member = self.member.lock();
        let changes = member.on_poll(now, ready_to_revoke);
        let releases_partitions = match &changes {
            Ok(changes) => !changes.revoked.is_empty() || !changes.lost.is_empty(),
            Err(_) => true,
        };
        if releases_partitions {
            self.release_count.fetch_add(1, Ordering::Relaxed);
        }
        self.publish_lease(&member);
        drop(member);
        self.send_heartbeats(now);
        changes
    }

    /// Gives the consumer `intervals` times `max_poll_interval` for the records that it is about to return.
    pub(super) fn extend_poll(&self, intervals: u32) {
        self.member.lock().extend_poll(intervals);
    }

    /// Returns the lease for the records that the consumer is about to return.
    pub(super) fn poll_lease(&self) -> Arc<PollLease> {
        Arc::new(PollLease::new(&self.lease))
    }

    /// Makes the next poll revoke `partitions`, whose offsets a rejected commit has shown to be reset.
    pub(super) fn revoke_after_reset(&self, partitions: &PartitionSet) {
        self.member.lock().revoke_after_reset(self.now(), partitions);
        self.schedule();
    }

    /// Updates the copy of the lease after a change of `member`.
    fn publish_lease(&self, member: &MemberStateMachine) {
        if member.is_closed() {
            return;
        }
        match member.lease_end() {
            None => self.lease.revoke(),
            Some(end) if self.node.env().has_failover() => self.lease.extend_to(end),
            // The coordinator of a standalone log is paused whenever the member is, so time alone moves no partition.
            Some(_) => self.lease.extend_without_limit(),
        }
    }

    /// Returns the assignment changes known so far that the next poll will apply.
    pub(crate) fn pending_changes(&self) -> AssignmentChanges {
        let now = self.now();
        self.process_responses(now);
        self.member.lock().pending_changes(now)
    }

    /// Returns the partitions that the consumer must give up, as far as it knows.
    pub(super) fn pending_revocation(&self) -> Option<PendingRevocation> {
        let now = self.now();
        self.process_responses(now);
        self.member.lock().pending_revocation(now)
    }

    /// Returns `false` if the group could have reassigned this member's partitions by now.
    pub(crate) fn can_fetch(&self) -> bool {
        self.member.lock().readable(self.now()).is_some()
    }

    /// Fails if the consumer cannot read because its heartbeats fail. A coordinator that is unavailable gets `timeout`
    /// to recover. Returns each failure once.
    pub(crate) fn check_heartbeats(&self, timeout: Duration) -> Result<()> {
        let failure = self.member.lock().take_failure(self.now(), timeout);
        let Some(error) = failure else { return Ok(()) };
        match self.node.controller().cluster() {
            Some(cluster) if !cluster.has_applied_metadata() => Err(cluster.explain_timeout(error)),
            _ => Err(error),
        }
    }

    pub(super) fn coordinator_timeout(&self) -> Duration {
        self.node.env().cluster().map_or(STANDALONE_COORDINATOR_TIMEOUT, |cluster| cluster.api_timeout)
    }

    /// Returns the time after which a waiting poll is woken to report that the coordinator is unavailable.
    pub(super) fn failure_report_interval(&self) -> Duration {
        let timeout = self.coordinator_timeout();
        if self.node.env().has_failover() { timeout.min(FAILURE_REPORT_INTERVAL) } else { timeout }
    }

    /// Returns the identity for offset commits, or `None` if the consumer is not currently a member.
    pub(crate) fn identity(&self) -> Option<MemberIdentity> {
        self.member.lock().identity()
    }

    /// Returns a handle through which a transaction gets this member's new epoch after a rebalance. The handle is valid
    /// until the member next releases a partition.
    pub(super) fn offsets_owner(self: &Arc<Self>) -> Arc<dyn OffsetsOwner> {
        let release_count = self.release_count.load(Ordering::Relaxed);
        Arc::new(Ownership { membership: Arc::downgrade(self), release_count })
    }

    /// Returns the error that permanently ended the membership, if any.
    pub(crate) fn fatal_error(&self) -> Option<Error> {
        self.member.lock().fatal_error().cloned()
    }

    /// Returns why the group does not accept `member_id`.
    pub(crate) fn diagnose(&self, member_id: &str) -> MembershipProblem {
        self.member.lock().diagnose(self.now(), member_id)
    }

    /// Replaces the subscription.
    pub(crate) fn subscribe(&self, subscription: Subscription) {
        let now = self.now();
        self.member.lock().subscribe(now, subscription);
        self.send_heartbeats(now);
    }

    /// Processes the responses to the heartbeats in flight. In a standalone log, first waits for all those responses.
    /// In a cluster, processes only the responses that have already arrived.
    pub(crate) fn wait_for_responses(&self) {
        let mut replies = Vec::new();
        for heartbeat in self.in_flight.lock().iter() {
            replies.push(Arc::clone(&heartbeat.reply));
        }
        for reply in replies {
            reply.drive();
        }
        self.process_responses(self.now());
    }

    /// Leaves the group and waits until the coordinator has committed the change.
    ///
    /// If `timer` expires first, the request continues in the background. That is no error, because nothing is lost,
    /// and the session expires anyway.
    pub(crate) fn close(&self, timer: &CloseTimer) -> Result<()> {
        let Some(leave) = self.close_locally(CloseReason::ConsumerClosed) else { return Ok(()) };
        let reply = self.node.groups().begin_leave(leave.clone(), self.node.env().api_deadline())?;
        if let Some(result) = timer.wait_for_reply(reply) {
            return result;
        }
        self.node.groups().leave_in_background(leave);
        Ok(())
    }

    /// Closes the member and returns the leave request to send, if one is needed.
    fn close_locally(&self, reason: CloseReason) -> Option<HeartbeatRequest> {
        let _send_guard = self.send_lock.lock();
        let mut member = self.member.lock();
        // An application may read its last poll after it has closed the consumer, or a standalone log. If it closes the
        // node of a cluster, its loop may still be running while another node takes over.
        if matches!(reason, CloseReason::LogClosed) && self.node.env().has_failover() && !member.is_closed() {
            self.lease.revoke();
        } else if !self.lease.is_revoked() {
            self.lease.extend_without_limit();
        }
        let leave = member.close(self.node.env().client_closed_error(reason));
        drop(member);
        self.abandon_heartbeats_before(u64::MAX);
        leave
    }

    /// Cancels the heartbeats numbered below `sequence`. Their responses would be ignored anyway. If they stayed in
    /// flight, a retried join could also arrive after a leave request.
    fn abandon_heartbeats_before(&self, sequence: u64) {
        self.update_in_flight(|in_flight| in_flight.retain(|heartbeat| heartbeat.sequence >= sequence));
    }

    /// Changes the heartbeats in flight, and tells the node whether to check this member for responses.
    fn update_in_flight(&self, change: impl FnOnce(&mut VecDeque<InFlightHeartbeat>)) {
        let mut in_flight = self.in_flight.lock();
        let was_awaiting = !in_flight.is_empty();
        change(&mut in_flight);
        let is_awaiting = !in_flight.is_empty();
        if is_awaiting != was_awaiting {
            self.node.groups().members().set_awaiting(self.id, is_awaiting);
        }
    }

    /// Removes the completed heartbeats from `in_flight`, and returns their sequence numbers and responses.
    fn take_responses(&self) -> Vec<(u64, Result<HeartbeatResponse>)> {
        let mut responses = Vec::new();
        self.update_in_flight(|in_flight| {
            let mut index = 0;
            while let Some(heartbeat) = in_flight.get(index) {
                if let Some(response) = heartbeat.reply.try_take() {
                    responses.push((heartbeat.sequence, response));
                    in_flight.remove(index);
                } else {
                    index += 1;
                }
            }
        });
        responses
    }

    /// Reports the member's current deadline to the scheduler.
    fn schedule(&self) {
        let deadline = self.member.lock().deadline();
        if let Some(deadline) = deadline {
            self.node.groups().members().schedule(self.id, deadline);
        }
    }

    fn now(&self) -> MonotonicTime {
        self.node.clock().monotonic()
    }
}

impl LocalMember for MembershipManager {
    fn send_heartbeats(&self, now: MonotonicTime) {
        loop {
            let _send_guard = self.send_lock.lock();
            let mut member = self.member.lock();
            let contact = member.contact();
            let heartbeat = member.poll_heartbeat(now);
            // If the heartbeat gives up the partitions, their records must stop before it is sent.
            self.publish_lease(&member);
            drop(member);
            let Some(heartbeat) = heartbeat else { break };
            let sequence = heartbeat.report.sequence;
            self.abandon_heartbeats_before(sequence);
            if matches!(heartbeat.intent, HeartbeatIntent::Leave | HeartbeatIntent::LeaveTemporarily) {
                self.node.groups().leave_in_background(heartbeat);
                continue;
            }
            match self.node.groups().begin_heartbeat(heartbeat, contact) {
                Ok(reply) => {
                    let sent = InFlightHeartbeat { sequence, reply: Arc::new(reply) };
                    self.update_in_flight(|in_flight| in_flight.push_back(sent));
                }
                Err(error) => self.member.lock().handle_response(now, sequence, Err(error)),
            }
        }
        self.process_responses(now);
        self.schedule();
        let has_failure = self.member.lock().has_failure(now, self.failure_report_interval());
        if has_failure {
            self.signal.raise();
        }
    }

    fn process_responses(&self, now: MonotonicTime) {
        // Lock first, so that a poll cannot miss a response that another thread has taken but not applied yet.
        let mut member = self.member.lock();
        let responses = self.take_responses();
        if responses.is_empty() {
            return;
        }
        let previous_id = member.identity().map(|identity| identity.member_id);
        for (sequence, response) in responses {
            if let Err(error) = &response {
                trace::debug!(self.node.env(), group = self.group.as_str(), error = error, "a heartbeat failed");
            }
            member.handle_response(now, sequence, response);
        }
        self.publish_lease(&member);
        let current_id = member.identity().map(|identity| identity.member_id);
        drop(member);
        if let Some(id) = current_id
            && previous_id.as_ref() != Some(&id)
        {
            let group = self.group.as_str();
            trace::info!(self.node.env(), group = group, "a consumer has joined group {group:?} as member {id}");
        }
        self.schedule();
        self.signal.raise();
    }

    fn expedite_heartbeat(&self, deadline: MonotonicTime) {
        self.member.lock().expedite_heartbeat(deadline);
        self.schedule();
    }

    fn prepare_leave(&self) -> Option<HeartbeatRequest> {
        self.close_locally(CloseReason::LogClosed)
    }
}

impl Drop for MembershipManager {
    fn drop(&mut self) {
        if let Some(leave) = self.close_locally(CloseReason::ConsumerClosed) {
            self.node.groups().members().queue_leave(leave);
        }
        self.node.groups().members().unregister(&self.group, self.id);
    }
}

/// A member's ownership of its partitions, which lasts until it releases any of them.
///
/// If the coordinator rejects a transaction's offsets because their member epoch is stale, the transaction waits here
/// for the new epoch. It gets none once the ownership has ended.
///
/// Suppose that a transaction sends its offsets with epoch 7, and the member has advanced to epoch 8. If the member has
/// only gained partitions, the transaction sends the offsets again with epoch 8. If it has released one, the new owner
/// may be processing the same records, so the offsets stay rejected.
#[derive(Debug)]
struct Ownership {
    membership: Weak<MembershipManager>,
    /// The manager's `release_count` when the ownership began.
    release_count: u64,
}

impl OffsetsOwner for Ownership {
    fn next_identity(&self, stale: &MemberIdentity, deadline: MonotonicTime) -> Option<MemberIdentity> {
        let started_at = self.membership.upgrade()?.now();
        loop {
            let membership = self.membership.upgrade()?;
            membership.wait_for_responses();
            let identity = membership.identity()?;
            // If the consumer has rejoined or released a partition, another member may own the offsets by now.
            if identity.member_id != stale.member_id {
                return None;
            }
            if membership.release_count.load(Ordering::Relaxed) != self.release_count {
                return None;
            }
            if identity != *stale {
                return Some(identity);
            }
            let node = &membership.node;
            let now = membership.now();
            let has_timed_out = now >= deadline || now.since(started_at) >= membership.coordinator_timeout();
            if has_timed_out || node.check_open().is_err() {
                return None;
            }
            // Sleep on a new signal, because waiting on the membership's signal could consume a wake-up meant for the
            // consumer's thread.
            node.scheduler().wait(&Signal::default(), now.after(COMPLETION_POLL_INTERVAL));
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use crate::util::collections::SortedSet;

    use super::*;
    use crate::clock::ManualClock;
    use crate::config::TopicConfig;
    use crate::group::state_machine::MemberDetails;
    use crate::metadata::state_machine::Command;
    use crate::storage::MemoryStorage;
    use crate::types::Timestamp;

    /// Asserts that the scheduler will run in time for each member. It checks the deadline scheduled for the member,
    /// and the earliest deadline that the node has recorded for all members.
    fn assert_deadlines_scheduled(node: &Node, members: &[Arc<MembershipManager>]) {
        for member in members {
            let actual = member.member.lock().deadline().unwrap();
            let scheduled = node.groups().members().deadline_of(member.id).unwrap();
            assert!(scheduled <= actual, "scheduled for {scheduled:?}, but the deadline is {actual:?}");
            assert!(node.groups().members().deadline().unwrap() <= scheduled);
        }
    }

    /// Joins are staggered, so the members have different deadlines and each join expedites the others' heartbeats.
    #[test]
    fn scheduled_deadlines_are_never_late() {
        let clock = Arc::new(ManualClock::at(Timestamp(0)));
        let node = Node::with_storage(&MemoryStorage::new(1), Arc::clone(&clock) as _);
        let name = "t".to_owned();
        let id = node.env().new_topic_id();
        let config = TopicConfig::new().partitions(8);
        node.admin().execute("t", Command::CreateTopic { name, id, config, assignments: Vec::new() }).unwrap();
        let mut members: Vec<Arc<MembershipManager>> = Vec::new();
        for round in 0..1_000 {
            if round % 150 == 0 {
                let subscription =
                    Subscription { topics: SortedSet::from(["t".to_owned()]), ..Subscription::default() };
                let details = MemberDetails { subscription, ..MemberDetails::default() };
                let settings = MemberConfig::new("g".to_owned(), details);
                members.push(MembershipManager::join(&node, settings, &sync::Arc::new(Signal::default())).unwrap());
                assert_deadlines_scheduled(&node, &members);
            }
            clock.advance(Duration::from_millis(7));
            node.scheduler().tick();
            assert_deadlines_scheduled(&node, &members);
            if round % 40 == 0 {
                let member = &members[round / 40 % members.len()];
                member.on_poll(&member.pending_changes().revoked).unwrap();
                assert_deadlines_scheduled(&node, &members);
            }
        }
    }
}
