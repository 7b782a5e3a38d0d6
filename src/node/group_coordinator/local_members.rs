//! Schedules the heartbeats of the group members in this process.
//!
//! When a group changes, its local members heartbeat early. A rebalance then takes only as long as the polls and syncs
//! involved, rather than several heartbeat intervals.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::group::HeartbeatRequest;
use crate::node::next_deadline::NextDeadline;
use crate::node::scheduler::Scheduler;
use crate::sync::Mutex;

/// The minimum delay between a group change and the early heartbeats that it triggers.
const EXPEDITE_BASE_DELAY: Duration = Duration::from_millis(20);
const EXPEDITE_DELAY_PER_MEMBER: Duration = Duration::from_millis(1);

/// A group member whose heartbeats the node sends between its consumer's polls.
pub(crate) trait LocalMember: Send + Sync {
    fn group(&self) -> &str;

    /// Returns the cell in which [`LocalMembers::schedule`] records this member's deadline.
    fn next_deadline(&self) -> &NextDeadline;

    /// Sends the heartbeats that are ready, processes any responses, and schedules the member again.
    fn send_heartbeats(&self, now: MonotonicTime);

    /// Applies the available heartbeat responses and wakes the consumer.
    fn process_responses(&self, now: MonotonicTime);

    /// Schedules the next heartbeat no later than `deadline`.
    fn expedite_heartbeat(&self, now: MonotonicTime, deadline: MonotonicTime);

    /// Closes the member locally and returns the leave request to send, if one is needed.
    fn prepare_leave(&self) -> Option<HeartbeatRequest>;
}

/// The group members in this process.
pub(crate) struct LocalMembers {
    scheduler: Arc<Scheduler>,
    members: Mutex<Vec<Weak<dyn LocalMember>>>,
    /// The earliest deadline of any member.
    next_deadline: NextDeadline,
    /// Leave requests from dropped members that have not been sent yet.
    pending_leaves: Mutex<Vec<HeartbeatRequest>>,
}

impl LocalMembers {
    pub(super) fn new(scheduler: Arc<Scheduler>) -> Self {
        Self {
            scheduler,
            members: Mutex::default(),
            next_deadline: NextDeadline::never(),
            pending_leaves: Mutex::default(),
        }
    }

    /// Sends the heartbeats of `member` until it is dropped.
    pub(crate) fn register(&self, member: Weak<dyn LocalMember>) {
        self.members.lock().push(member);
    }

    /// Ensures that `member.send_heartbeats` is called no later than `deadline`.
    pub(crate) fn schedule(&self, member: &dyn LocalMember, deadline: MonotonicTime) {
        // Update the member's deadline before the shared one. `send_heartbeats` reads them in the opposite order, so it
        // cannot miss the change, although it does not lock the member.
        if member.next_deadline().schedule(deadline) && self.next_deadline.schedule(deadline) {
            self.scheduler.wake();
        }
    }

    /// Ensures that [`Self::process_responses`] is called soon.
    pub(in crate::node) fn notify_response(&self) {
        if self.next_deadline.schedule(MonotonicTime::default()) {
            self.scheduler.wake();
        }
    }

    /// Returns the earliest deadline of any member.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        self.next_deadline.get()
    }

    /// Queues the leave request of a dropped member. It is sent when the scheduler next runs or a member joins.
    pub(crate) fn queue_leave(&self, leave: HeartbeatRequest) {
        self.pending_leaves.lock().push(leave);
        self.scheduler.wake();
    }

    pub(in crate::node) fn has_pending_leaves(&self) -> bool {
        !self.pending_leaves.lock().is_empty()
    }

    pub(in crate::node) fn take_pending_leaves(&self) -> Vec<HeartbeatRequest> {
        std::mem::take(&mut *self.pending_leaves.lock())
    }

    pub(in crate::node) fn live(&self) -> Vec<Arc<dyn LocalMember>> {
        let mut members = self.members.lock();
        members.retain(|member| member.strong_count() > 0);
        members.iter().filter_map(Weak::upgrade).collect()
    }

    /// Sends the heartbeats of the members whose deadline has passed, and reschedules the others.
    pub(in crate::node) fn send_heartbeats(&self, now: MonotonicTime) {
        if !self.next_deadline.clear_if_expired(now) {
            return;
        }
        let (expired, others): (Vec<_>, Vec<_>) =
            self.live().into_iter().partition(|member| member.next_deadline().clear_if_expired(now));
        for member in &expired {
            member.send_heartbeats(now);
        }
        let next = others.iter().filter_map(|member| member.next_deadline().get()).min();
        if next.is_some_and(|next| self.next_deadline.schedule(next)) {
            self.scheduler.wake();
        }
    }

    /// Processes the available heartbeat responses of all members.
    pub(in crate::node) fn process_responses(&self, now: MonotonicTime) {
        self.live().iter().for_each(|member| member.process_responses(now));
    }

    /// Makes the local members of `groups` heartbeat early, so that they pick up assignment changes quickly.
    pub(super) fn expedite_heartbeats(&self, groups: &BTreeSet<String>, now: MonotonicTime) {
        if groups.is_empty() {
            return;
        }
        let members = self.live();
        let members: Vec<_> = members.iter().filter(|member| groups.contains(member.group())).collect();
        // Scale the delay with the member count, so that a burst of joins shares one round of heartbeats.
        let deadline = now
            .after(EXPEDITE_BASE_DELAY + EXPEDITE_DELAY_PER_MEMBER * u32::try_from(members.len()).unwrap_or(u32::MAX));
        for member in &members {
            member.expedite_heartbeat(now, deadline);
        }
    }
}
