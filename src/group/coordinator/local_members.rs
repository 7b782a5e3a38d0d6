//! Schedules the heartbeats of the group members in this process.
//!
//! When a group changes, its local members heartbeat early. A rebalance then takes only as long as the polls and syncs
//! involved, rather than several heartbeat intervals.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::group::state_machine::HeartbeatRequest;
use crate::runtime::scheduler::Scheduler;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Mutex;

/// The minimum delay between a group change and the early heartbeats that it triggers.
const EXPEDITE_BASE_DELAY: Duration = Duration::from_millis(20);
/// The time added to that delay for each local member of the groups that changed.
const EXPEDITE_DELAY_PER_MEMBER: Duration = Duration::from_millis(1);

/// A group member whose heartbeats the node sends between its consumer's polls.
pub(crate) trait LocalMember: Send + Sync {
    /// Sends the heartbeats that are ready, processes any responses, and schedules the member again.
    fn send_heartbeats(&self, now: MonotonicTime);

    /// Applies the available heartbeat responses and wakes the consumer.
    fn process_responses(&self, now: MonotonicTime);

    /// Schedules the next heartbeat no later than `deadline`.
    fn expedite_heartbeat(&self, deadline: MonotonicTime);

    /// Closes the member locally and returns the leave request to send, if one is needed.
    fn prepare_leave(&self) -> Option<HeartbeatRequest>;
}

/// Identifies a member in [`LocalMembers`]. Ids ascend in the order of registration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LocalMemberId(u64);

/// The group members in this process.
pub(crate) struct LocalMembers {
    scheduler: Arc<Scheduler>,
    /// No member is called or dropped while this lock is held.
    state: Mutex<State>,
    /// Leave requests from dropped members that have not been sent yet.
    pending_leaves: Mutex<Vec<HeartbeatRequest>>,
}

/// The members, indexed so that an event visits only those that it concerns.
#[derive(Default)]
struct State {
    next_id: LocalMemberId,
    members: SortedMap<LocalMemberId, Entry>,
    by_group: SortedSet<(String, LocalMemberId)>,
    by_deadline: SortedSet<(MonotonicTime, LocalMemberId)>,
    /// The members with a heartbeat in flight.
    awaiting: SortedSet<LocalMemberId>,
    /// Whether a response has arrived since the scheduler last ran.
    has_response: bool,
}

struct Entry {
    member: Weak<dyn LocalMember>,
    deadline: Option<MonotonicTime>,
}

impl State {
    fn upgrade<'a>(&self, ids: impl IntoIterator<Item = &'a LocalMemberId>) -> Vec<Arc<dyn LocalMember>> {
        let mut members = Vec::new();
        for id in ids {
            if let Some(entry) = self.members.get(id)
                && let Some(member) = entry.member.upgrade()
            {
                members.push(member);
            }
        }
        members
    }

    fn ids_in_group(&self, group: &str) -> impl Iterator<Item = &LocalMemberId> {
        let start = (group.to_owned(), LocalMemberId(0));
        let end = (group.to_owned(), LocalMemberId(u64::MAX));
        self.by_group.range(start..end).map(|(_, id)| id)
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        if self.has_response {
            // A response is due immediately.
            return Some(MonotonicTime(0));
        }
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }
}

impl LocalMembers {
    pub(super) fn new(scheduler: Arc<Scheduler>) -> Self {
        Self { scheduler, state: Mutex::default(), pending_leaves: Mutex::default() }
    }

    /// Sends the heartbeats of `member` until it is unregistered.
    pub(crate) fn register(&self, group: &str, member: Weak<dyn LocalMember>) -> LocalMemberId {
        let mut state = self.state.lock();
        let id = state.next_id;
        state.next_id.0 += 1;
        state.members.insert(id, Entry { member, deadline: None });
        state.by_group.insert((group.to_owned(), id));
        id
    }

    pub(crate) fn unregister(&self, group: &str, id: LocalMemberId) {
        let mut state = self.state.lock();
        let deadline = state.members.remove(&id).and_then(|entry| entry.deadline);
        if let Some(deadline) = deadline {
            state.by_deadline.remove(&(deadline, id));
        }
        state.by_group.remove(&(group.to_owned(), id));
        state.awaiting.remove(&id);
    }

    /// Ensures that the member's `send_heartbeats` is called no later than `deadline`.
    pub(crate) fn schedule(&self, id: LocalMemberId, deadline: MonotonicTime) {
        let mut state = self.state.lock();
        let must_wake_scheduler = state.deadline().is_none_or(|next_run| deadline < next_run);
        let Some(entry) = state.members.get_mut(&id) else { return };
        let is_scheduled_in_time = entry.deadline.is_some_and(|scheduled| scheduled <= deadline);
        if is_scheduled_in_time {
            return;
        }
        let previous = entry.deadline.replace(deadline);
        if let Some(previous) = previous {
            state.by_deadline.remove(&(previous, id));
        }
        state.by_deadline.insert((deadline, id));
        drop(state);
        if must_wake_scheduler {
            self.scheduler.wake();
        }
    }

    /// Records whether the member has a heartbeat in flight. [`Self::process_responses`] visits only those that do.
    pub(crate) fn set_awaiting(&self, id: LocalMemberId, is_awaiting: bool) {
        let awaiting = &mut self.state.lock().awaiting;
        if is_awaiting {
            awaiting.insert(id);
        } else {
            awaiting.remove(&id);
        }
    }

    /// Ensures that [`Self::process_responses`] is called soon.
    pub(crate) fn notify_response(&self) {
        let had_response = std::mem::replace(&mut self.state.lock().has_response, true);
        if !had_response {
            self.scheduler.wake();
        }
    }

    /// Returns the earliest deadline of any member.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        self.state.lock().deadline()
    }

    #[cfg(all(test, not(loom)))]
    pub(crate) fn deadline_of(&self, id: LocalMemberId) -> Option<MonotonicTime> {
        self.state.lock().members.get(&id)?.deadline
    }

    /// Queues the leave request of a dropped member. It is sent when the scheduler next runs or a member joins.
    pub(crate) fn queue_leave(&self, leave: HeartbeatRequest) {
        self.pending_leaves.lock().push(leave);
        self.scheduler.wake();
    }

    pub(crate) fn has_pending_leaves(&self) -> bool {
        !self.pending_leaves.lock().is_empty()
    }

    pub(crate) fn take_pending_leaves(&self) -> Vec<HeartbeatRequest> {
        std::mem::take(&mut *self.pending_leaves.lock())
    }

    pub(crate) fn live(&self) -> Vec<Arc<dyn LocalMember>> {
        let state = self.state.lock();
        state.upgrade(state.members.keys())
    }

    /// Sends the heartbeats of the members whose deadline has passed.
    pub(crate) fn send_heartbeats(&self, now: MonotonicTime) {
        let mut state = self.state.lock();
        let mut ids = SortedSet::new();
        while let Some(&(deadline, id)) = state.by_deadline.first()
            && deadline <= now
        {
            state.by_deadline.pop_first();
            ids.insert(id);
            if let Some(entry) = state.members.get_mut(&id) {
                entry.deadline = None;
            }
        }
        let members = state.upgrade(&ids);
        drop(state);
        for member in members {
            member.send_heartbeats(now);
        }
    }

    /// Processes the available heartbeat responses of all members.
    pub(crate) fn process_responses(&self, now: MonotonicTime) {
        let mut state = self.state.lock();
        state.has_response = false;
        let members = state.upgrade(&state.awaiting);
        drop(state);
        for member in members {
            member.process_responses(now);
        }
    }

    /// Makes the local members of `groups` heartbeat early, so that they pick up assignment changes quickly.
    pub(super) fn expedite_heartbeats(&self, groups: &SortedSet<String>, now: MonotonicTime) {
        if groups.is_empty() {
            return;
        }
        let state = self.state.lock();
        let members = state.upgrade(groups.iter().flat_map(|group| state.ids_in_group(group)));
        drop(state);
        // Scale the delay with the member count, so that a burst of joins shares one round of heartbeats.
        let member_count = u32::try_from(members.len()).unwrap_or(u32::MAX);
        let deadline = now.after(EXPEDITE_BASE_DELAY + EXPEDITE_DELAY_PER_MEMBER * member_count);
        for member in &members {
            member.expedite_heartbeat(deadline);
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::clock::ManualClock;
    use crate::runtime::environment::Environment;
    use crate::storage::MemoryStorage;
    use crate::types::{NodeId, Timestamp};

    #[derive(Default)]
    struct CountingMember(AtomicUsize);

    impl LocalMember for CountingMember {
        fn send_heartbeats(&self, _now: MonotonicTime) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        fn process_responses(&self, now: MonotonicTime) {
            self.send_heartbeats(now);
        }

        fn expedite_heartbeat(&self, deadline: MonotonicTime) {
            self.send_heartbeats(deadline);
        }

        fn prepare_leave(&self) -> Option<HeartbeatRequest> {
            None
        }
    }

    #[test]
    fn events_visit_only_the_members_that_they_concern() {
        let storage = MemoryStorage::new(1).shared();
        let clock = Arc::new(ManualClock::at(Timestamp(0)));
        let env = Environment::new(NodeId(0), None, "/log".into(), storage, clock, 1);
        let members = LocalMembers::new(Arc::new(Scheduler::new(Arc::new(env), false)));
        let counters: [Arc<CountingMember>; 10] = Default::default();
        let mut ids = Vec::new();
        for (index, counter) in (0..).zip(&counters) {
            let id = members.register(&format!("group-{}", index / 2), Arc::downgrade(counter) as _);
            members.schedule(id, MonotonicTime(100 + index));
            ids.push(id);
        }
        let visited = || (0..10).filter(|index| counters[*index].0.swap(0, Ordering::Relaxed) > 0).collect::<Vec<_>>();

        members.schedule(ids[9], MonotonicTime(50));
        members.send_heartbeats(MonotonicTime(101));
        assert_eq!((visited(), members.deadline()), (vec![0, 1, 9], Some(MonotonicTime(102))));

        members.set_awaiting(ids[5], true);
        members.notify_response();
        assert_eq!(members.deadline(), Some(MonotonicTime(0)));
        members.process_responses(MonotonicTime(101));
        assert_eq!(visited(), [5]);

        members.unregister("group-1", ids[2]);
        members.expedite_heartbeats(&["group-1".to_owned()].into(), MonotonicTime(101));
        assert_eq!((visited(), members.deadline()), (vec![3], Some(MonotonicTime(103))));
    }
}
