//! Connects the consumers in this process to the group coordinator.
//!
//! A [`MembershipManager`] wraps the client side of the group protocol. Both the consumer's polls and the scheduler
//! send its heartbeats and process the responses. Dropping it queues a leave request, which is sent by the next
//! scheduler run or join.
//!
//! After any change that can make a member's deadline earlier, the deadline is recorded first on the member and then on
//! [`LocalMembers`]. This order lets the scheduler scan the members without locking them or missing a concurrent
//! change.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Node;
use super::next_deadline::NextDeadline;
use super::shard_driver::Responder;
use crate::clock::MonotonicTime;
use crate::error::{CloseReason, Error, Result};
use crate::group::{
    AssignmentChanges, HeartbeatIntent, HeartbeatRequest, MemberConfig, MemberIdentity, MemberStateMachine,
    PartitionSet, Reply, Subscription,
};
use crate::random::Random;
use crate::sync::{self, Mutex, Signal};

/// The interval for polling heartbeat responses that no thread waits for.
const RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Manages one consumer's group membership.
#[derive(Debug)]
pub(crate) struct MembershipManager {
    node: Arc<Node>,
    group: String,
    member: Mutex<MemberStateMachine>,
    /// The heartbeats awaiting a response, with their sequence numbers.
    in_flight: Mutex<VecDeque<(u64, Responder<Reply>)>>,
    /// Wakes the consumer when a response arrives.
    signal: sync::Arc<Signal>,
    next_deadline: NextDeadline,
}

/// The group members in this process.
#[derive(Debug)]
pub(super) struct LocalMembers {
    members: Mutex<Vec<Weak<MembershipManager>>>,
    /// The earliest deadline of any member.
    pub(super) next_deadline: NextDeadline,
}

impl LocalMembers {
    pub(super) fn new() -> Self {
        Self { members: Mutex::new(Vec::new()), next_deadline: NextDeadline::never() }
    }

    pub(super) fn live(&self) -> Vec<Arc<MembershipManager>> {
        let mut members = self.members.lock();
        members.retain(|member| member.strong_count() > 0);
        members.iter().filter_map(Weak::upgrade).collect()
    }

    /// Services the members whose deadline has passed, and reschedules the others.
    pub(super) fn send_heartbeats(&self, node: &Node, now: MonotonicTime) {
        if !self.next_deadline.clear_if_expired(now) {
            return;
        }
        let (expired, others): (Vec<_>, Vec<_>) =
            self.live().into_iter().partition(|member| member.next_deadline.clear_if_expired(now));
        for member in &expired {
            member.send_heartbeats(now);
        }
        let next = others.iter().filter_map(|member| member.next_deadline.get()).min();
        if next.is_some_and(|next| self.next_deadline.schedule(next)) {
            node.wake_scheduler();
        }
    }

    /// Processes the available heartbeat responses of all members.
    pub(super) fn process_responses(&self, now: MonotonicTime) {
        self.live().iter().for_each(|member| member.process_responses(now));
    }
}

impl MembershipManager {
    /// Creates a member and sends its first heartbeat.
    pub(crate) fn join(node: &Arc<Node>, settings: MemberConfig, signal: &sync::Arc<Signal>) -> Result<Arc<Self>> {
        let group = settings.group.clone();
        node.ensure_offsets_topic()?;
        // Members that were dropped earlier must leave before this one joins.
        node.send_pending_leaves();
        let now = node.clock.monotonic();
        let member = MemberStateMachine::new(now, settings, Random::seeded(node.member_seed(&group)));
        let (member, in_flight) = (Mutex::new(member), Mutex::new(VecDeque::new()));
        let (node, signal) = (Arc::clone(node), sync::Arc::clone(signal));
        let membership =
            Arc::new(Self { node, group, member, in_flight, signal, next_deadline: NextDeadline::never() });
        membership.node.group_coordinator.members.members.lock().push(Arc::downgrade(&membership));
        membership.send_heartbeats(now);
        Ok(membership)
    }

    /// Records a consumer poll, and applies and returns the assignment changes. Of the partitions pending revocation,
    /// only those in `ready_to_revoke` are revoked.
    pub(crate) fn on_poll(&self, ready_to_revoke: &PartitionSet) -> Result<AssignmentChanges> {
        let now = self.now();
        self.process_responses(now);
        let changes = self.member.lock().on_poll(now, ready_to_revoke);
        self.send_heartbeats(now);
        changes
    }

    /// Returns the assignment changes known so far that the next poll will apply.
    pub(crate) fn pending_changes(&self) -> AssignmentChanges {
        let now = self.now();
        self.process_responses(now);
        self.member.lock().pending_changes(now)
    }

    /// Returns `true` if the member's partitions cannot have been reassigned to another member.
    pub(crate) fn can_fetch(&self) -> bool {
        self.member.lock().readable(self.now()).is_some()
    }

    /// Returns the identity for offset commits, or `None` if the consumer is not currently a member.
    pub(crate) fn identity(&self) -> Option<MemberIdentity> {
        self.member.lock().identity()
    }

    /// Returns the error that permanently ended the membership, if any.
    pub(crate) fn fatal_error(&self) -> Option<Error> {
        self.member.lock().fatal_error().cloned()
    }

    /// Replaces the subscription.
    pub(crate) fn subscribe(&self, subscription: Subscription) {
        let now = self.now();
        self.member.lock().subscribe(now, subscription);
        self.send_heartbeats(now);
    }

    /// Blocks until all heartbeats in flight have a response, and processes the responses.
    pub(crate) fn wait_for_responses(&self) {
        let responders: Vec<_> = self.in_flight.lock().iter().map(|(_, responder)| Arc::clone(responder)).collect();
        for responder in responders {
            self.node.wait_for_group_reply(&self.group, &responder);
        }
        self.process_responses(self.now());
    }

    /// Leaves the group and waits until the coordinator has committed the change.
    pub(crate) fn close(&self) -> Result<()> {
        let Some(leave) = self.prepare_leave() else { return Ok(()) };
        let responder = self.node.send_heartbeat(leave)?;
        self.node.wait_for_group_reply(&self.group, &responder);
        responder.wait().map(drop)
    }

    /// Closes the member locally and returns the leave request to send, if one is needed.
    pub(super) fn prepare_leave(&self) -> Option<HeartbeatRequest> {
        self.member.lock().close(self.node.client_closed_error(CloseReason::ConsumerClosed))
    }

    pub(super) fn group(&self) -> &str {
        &self.group
    }

    /// Schedules the next heartbeat no later than `deadline`.
    pub(super) fn expedite_heartbeat(&self, now: MonotonicTime, deadline: MonotonicTime) {
        self.member.lock().expedite_heartbeat(deadline);
        self.schedule(now);
    }

    /// Reports the member's current deadline to the scheduler.
    fn schedule(&self, now: MonotonicTime) {
        let next_poll = (!self.in_flight.lock().is_empty()).then(|| now.after(RESPONSE_POLL_INTERVAL));
        let deadline = self.member.lock().deadline().into_iter().chain(next_poll).min();
        if deadline.is_some_and(|deadline| {
            self.next_deadline.schedule(deadline)
                && self.node.group_coordinator.members.next_deadline.schedule(deadline)
        }) {
            self.node.wake_scheduler();
        }
    }

    /// Sends the heartbeats that are ready, and processes any responses.
    fn send_heartbeats(&self, now: MonotonicTime) {
        loop {
            let heartbeat = self.member.lock().poll_heartbeat(now);
            let Some(heartbeat) = heartbeat else { break };
            let (sequence, intent) = (heartbeat.report.sequence, heartbeat.intent);
            match (self.node.send_heartbeat(heartbeat), intent) {
                (_, HeartbeatIntent::Leave | HeartbeatIntent::LeaveTemporarily) => {}
                (Ok(responder), _) => self.in_flight.lock().push_back((sequence, responder)),
                (Err(error), _) => self.member.lock().handle_response(now, sequence, Err(error)),
            }
        }
        self.process_responses(now);
        self.schedule(now);
    }

    /// Applies the available heartbeat responses and wakes the consumer.
    fn process_responses(&self, now: MonotonicTime) {
        let mut responses = Vec::new();
        self.in_flight.lock().retain(|(sequence, responder)| match responder.try_take() {
            Some(response) => {
                responses.push((*sequence, response));
                false
            }
            None => true,
        });
        if responses.is_empty() {
            return;
        }
        let mut member = self.member.lock();
        for (sequence, response) in responses {
            match response {
                Ok(Reply::Heartbeat(response)) => member.handle_response(now, sequence, Ok(response)),
                Ok(_) => {}
                Err(error) => member.handle_response(now, sequence, Err(error)),
            }
        }
        drop(member);
        self.schedule(now);
        self.signal.raise();
    }

    fn now(&self) -> MonotonicTime {
        self.node.clock.monotonic()
    }
}

impl Drop for MembershipManager {
    fn drop(&mut self) {
        if let Some(leave) = self.prepare_leave() {
            self.node.group_coordinator.pending_leaves.lock().push(leave);
            self.node.wake_scheduler();
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::clock::ManualClock;
    use crate::config::TopicConfig;
    use crate::controller::Command;
    use crate::group::MemberDetails;
    use crate::storage::MemoryStorage;
    use crate::types::Timestamp;

    /// Asserts that neither the per-member nor the shared deadline is later than a member's actual deadline.
    fn assert_deadlines_scheduled(node: &Node) {
        let members = &node.group_coordinator.members;
        for member in members.live() {
            let (actual, scheduled) = (member.member.lock().deadline().unwrap(), member.next_deadline.get().unwrap());
            assert!(scheduled <= actual, "scheduled for {scheduled:?}, but the deadline is {actual:?}");
            assert!(members.next_deadline.get().unwrap() <= scheduled);
            let has_in_flight = !member.in_flight.lock().is_empty();
            assert!(
                !has_in_flight || scheduled <= node.clock.monotonic().after(RESPONSE_POLL_INTERVAL),
                "a response poll should be scheduled"
            );
        }
    }

    /// Joins are staggered, so the members have different deadlines and each join expedites the others' heartbeats.
    #[test]
    fn scheduled_deadlines_are_never_late() {
        let clock = Arc::new(ManualClock::at(Timestamp(0)));
        let node = Node::with_storage(&MemoryStorage::new(1), Arc::clone(&clock) as _);
        let (name, id, config) = ("t".to_owned(), node.new_topic_id(), TopicConfig::new().partitions(8));
        node.execute_admin("t", Command::CreateTopic { name, id, config }).unwrap();
        let mut members: Vec<Arc<MembershipManager>> = Vec::new();
        for round in 0..1_000 {
            if round % 150 == 0 {
                let subscription = Subscription { topics: BTreeSet::from(["t".to_owned()]), pattern: None };
                let details = MemberDetails { subscription, ..MemberDetails::default() };
                let settings = MemberConfig::new("g".to_owned(), details);
                members.push(MembershipManager::join(&node, settings, &sync::Arc::new(Signal::new())).unwrap());
                assert_deadlines_scheduled(&node);
            }
            clock.advance(Duration::from_millis(7));
            node.tick();
            assert_deadlines_scheduled(&node);
            if round % 40 == 0 {
                let member = &members[round / 40 % members.len()];
                member.on_poll(&member.pending_changes().revoked).unwrap();
                assert_deadlines_scheduled(&node);
            }
        }
    }
}
