//! The partitions of one fetch session, and which of them must be read.
//!
//! Each partition has a *slot*: an index that stays the same until the consumer forgets the partition. A slot is
//! *ready* if a request has listed its partition, or its replica or the metadata has changed, since it was last read.
//! Ready slots are served in round-robin order, so the size limit of a response starves none of them.
//!
//! A fetch handler calls [`FetchSession::take_ready`], reads those partitions, and passes the results to
//! [`FetchSession::respond`]. If it has nothing to send, it calls [`FetchSession::wait`] and starts again. The session
//! *watches* each replica by subscribing a waker that marks the replica's slot as ready.

use std::mem;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::cluster::rpc::session_reads::KeptReads;
use crate::directory::local_topics::LocalTopics;
use crate::node::fetch::read_service::{FetchSpec, PartitionQuery};
use crate::protocol::{FetchPartition, FetchPartitionData, FetchRequest, FetchableTopicResponse};
use crate::runtime::executor::Executor;
use crate::types::{IsolationLevel, TopicId};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::{Mutex, Notify, NotifyGuard};

/// The shortest time between two reads that [`FetchSession::recheck_later`] causes.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// One consumer's positions in the partitions that it fetches from this node.
pub(crate) struct FetchSession {
    /// `None` if the session ends with its first request.
    id: Option<i32>,
    executor: Arc<Executor>,
    topics: Arc<LocalTopics>,
    isolation: IsolationLevel,
    slots: Vec<Option<SessionPartition>>,
    free_slots: Vec<usize>,
    /// Finds the slot of a partition that a later request names. Empty if the session has no id, because it then has no
    /// later request.
    slots_by_partition: SortedMap<(Arc<SessionTopic>, u32), usize>,
    /// The slot at which the round-robin order continues.
    next_slot: usize,
    changes: Arc<Changes>,
    /// Set once the session watches for changes. A session without an id does so only if its request has to wait.
    topics_subscription: Option<NotifyGuard>,
    /// The version of the topics in which the watched replicas were looked up, or `None` before the first lookup.
    topics_version: Option<u64>,
    /// The slots that become ready at `next_recheck`. See [`Self::recheck_later`].
    slots_to_recheck: SortedSet<usize>,
    next_recheck: MonotonicTime,
    /// The reads that had not finished when the previous response was sent, or did not fit in it, by slot.
    pub(crate) reads: KeptReads<usize, ConsumerRead>,
}

/// Everything in a request that determines the result for one partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConsumerRead {
    pub(crate) query: PartitionQuery<FetchSpec>,
    pub(crate) isolation: IsolationLevel,
}

/// A topic as a request identifies it: by name, or by id with an empty name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionTopic {
    pub(crate) id: TopicId,
    pub(crate) name: String,
}

/// The state of one partition in a session.
pub(crate) struct SessionPartition {
    pub(crate) topic: Arc<SessionTopic>,
    /// The partition as it was last listed in a request.
    pub(crate) request: FetchPartition,
    /// While this is set, the partition is not read. A request that lists the partition clears it.
    pub(crate) is_suspended: bool,
    /// Whether a consumer on another node expects a result even if there are no records. This is set when the partition
    /// is listed in the request that opens the session, or in a request with a `max_wait` of zero.
    pub(crate) expects_result: bool,
    /// The offsets that a Kafka client last received, or `None` if it has received none or an error.
    pub(crate) reported: Option<ReportedOffsets>,
    subscription: Option<NotifyGuard>,
}

/// The offsets that are sent to a Kafka client whenever they change, even if there are no new records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReportedOffsets {
    pub(crate) log_start: crate::types::Offset,
    pub(crate) last_stable: crate::types::Offset,
    pub(crate) high_watermark: crate::types::Offset,
}

impl FetchSession {
    pub(super) fn new(id: Option<i32>, executor: &Arc<Executor>, topics: &Arc<LocalTopics>) -> Self {
        let mut session = Self {
            id,
            executor: Arc::clone(executor),
            topics: Arc::clone(topics),
            isolation: IsolationLevel::ReadCommitted,
            slots: Vec::new(),
            free_slots: Vec::new(),
            slots_by_partition: SortedMap::new(),
            next_slot: 0,
            changes: Arc::default(),
            topics_subscription: None,
            topics_version: None,
            slots_to_recheck: SortedSet::new(),
            next_recheck: MonotonicTime::default(),
            reads: KeptReads::default(),
        };
        if id.is_some() {
            session.start_watching();
        }
        session
    }

    pub(crate) const fn id(&self) -> Option<i32> {
        self.id
    }

    pub(super) const fn slot_count(&self) -> usize {
        self.slots.len()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.slots.len() == self.free_slots.len()
    }

    /// Adds or updates the partitions that `request` lists, and removes those that it forgets. The lists are moved out
    /// of `request`.
    pub(super) fn apply(&mut self, request: &mut FetchRequest) {
        if self.isolation != request.isolation_level {
            self.isolation = request.isolation_level;
            self.mark_all_ready();
        }
        let is_first_request = self.slots.is_empty();
        let expects_result = request.max_wait.is_zero() || (is_first_request && self.id.is_some());
        for listed in mem::take(&mut request.topics) {
            let topic = Arc::new(SessionTopic { id: listed.topic_id, name: listed.topic });
            for partition in listed.partitions {
                self.update(&topic, partition, expects_result);
            }
        }
        // Only a later request can remove partitions from the session.
        if is_first_request {
            return;
        }
        for forgotten in mem::take(&mut request.forgotten_topics_data) {
            let topic = Arc::new(SessionTopic { id: forgotten.topic_id, name: forgotten.topic });
            for index in forgotten.partitions {
                if let Some(slot) = self.slots_by_partition.remove(&(Arc::clone(&topic), index)) {
                    self.slots[slot] = None;
                    self.free_slots.push(slot);
                }
            }
        }
    }

    /// Stores the position of a listed partition and marks it as ready. A new partition gets a slot first.
    fn update(&mut self, topic: &Arc<SessionTopic>, request: FetchPartition, expects_result: bool) {
        let key = (Arc::clone(topic), request.partition);
        if let Some(&slot) = self.slots_by_partition.get(&key)
            && let Some(partition) = &mut self.slots[slot]
        {
            partition.request = request;
            partition.is_suspended = false;
            partition.expects_result |= expects_result;
            self.mark_ready(slot);
            return;
        }
        let slot = self.allocate_slot();
        self.slots[slot] = Some(SessionPartition {
            topic: Arc::clone(topic),
            request,
            is_suspended: false,
            expects_result,
            reported: None,
            subscription: None,
        });
        if self.id.is_some() {
            self.slots_by_partition.insert(key, slot);
        }
        self.mark_ready(slot);
    }

    fn allocate_slot(&mut self) -> usize {
        if let Some(slot) = self.free_slots.pop() {
            return slot;
        }
        self.slots.push(None);
        self.slots.len() - 1
    }

    /// Returns the ready slots in the order in which to serve them. The caller must read each one, or mark it as ready
    /// again.
    pub(crate) fn take_ready(&mut self) -> Vec<usize> {
        // Clear the flag first, so that a change during this call ends the next wait.
        self.changes.state.lock().has_changed = false;
        self.check_topics();
        self.start_due_rechecks();

        let ready = mem::take(&mut self.changes.state.lock().ready);
        let mut slots = Vec::with_capacity(ready.len());
        let is_watching = self.is_watching();
        // Start at `next_slot`, and wrap around.
        for range in [self.next_slot..usize::MAX, 0..self.next_slot] {
            for &slot in ready.range(range) {
                let Some(partition) = &mut self.slots[slot] else { continue };
                if partition.is_suspended {
                    continue;
                }
                if is_watching && partition.subscription.is_none() {
                    partition.subscription = partition.subscribe(&self.topics, self.changes.waker(Some(slot)));
                }
                slots.push(slot);
            }
        }
        slots
    }

    /// Marks all slots as ready if the topics have changed, because any replica may have been replaced.
    fn check_topics(&mut self) {
        let version = Some(self.topics.version());
        if !self.is_watching() || self.topics_version == version {
            return;
        }
        self.topics_version = version;
        self.mark_all_ready();
    }

    /// Marks all slots as ready and drops their subscriptions. [`Self::take_ready`] then subscribes to the current
    /// replicas.
    fn mark_all_ready(&mut self) {
        for slot in 0..self.slots.len() {
            if let Some(partition) = &mut self.slots[slot] {
                partition.subscription = None;
                self.mark_ready(slot);
            }
        }
    }

    fn start_due_rechecks(&mut self) {
        if self.slots_to_recheck.is_empty() || self.executor.now() < self.next_recheck {
            return;
        }
        self.next_recheck = self.executor.now().after(RECHECK_INTERVAL);
        for slot in mem::take(&mut self.slots_to_recheck) {
            self.mark_ready(slot);
        }
    }

    /// Returns the partition in a slot, or `None` if the slot is free.
    pub(crate) fn partition(&mut self, slot: usize) -> Option<&mut SessionPartition> {
        self.slots[slot].as_mut()
    }

    /// Makes the next [`Self::take_ready`] return `slot`. Does not end a wait.
    pub(crate) fn mark_ready(&self, slot: usize) {
        self.changes.state.lock().ready.insert(slot);
    }

    /// Makes a later [`Self::take_ready`] return `slot`, whose result can change without a notification.
    pub(crate) fn recheck_later(&mut self, slot: usize) {
        self.slots_to_recheck.insert(slot);
    }

    /// Makes the round-robin order continue at `slot`.
    pub(crate) const fn continue_at(&mut self, slot: usize) {
        self.next_slot = slot;
    }

    /// Adds the result of a slot to a response. If the result has records, the other slots are served first next time.
    pub(crate) fn respond(
        &mut self,
        slot: usize,
        data: FetchPartitionData,
        responses: &mut Vec<FetchableTopicResponse>,
    ) {
        if !data.records.is_empty() {
            self.continue_at(slot + 1);
        }
        let Some(SessionPartition { topic, .. }) = &self.slots[slot] else { return };
        match responses.last_mut() {
            Some(last) if last.topic_id == topic.id && last.topic == topic.name => last.partitions.push(data),
            _ => responses.push(FetchableTopicResponse {
                topic: topic.name.clone(),
                topic_id: topic.id,
                partitions: vec![data],
            }),
        }
    }

    /// Waits until `deadline`, or until something may have changed since the last [`Self::take_ready`].
    pub(crate) async fn wait(&mut self, deadline: MonotonicTime) {
        if !self.is_watching() {
            // Changes have gone unnoticed so far, so the caller must read once more before it can wait.
            self.start_watching();
            return;
        }
        let changed = self.changes.changed.until_true(|| self.changes.state.lock().has_changed);
        self.executor.timeout_at(deadline, changed).await;
    }

    /// Returns a waker that ends [`Self::wait`].
    pub(crate) fn waker(&self) -> Waker {
        self.changes.waker(None)
    }

    const fn is_watching(&self) -> bool {
        self.topics_subscription.is_some()
    }

    fn start_watching(&mut self) {
        self.topics_subscription = Some(self.topics.changed().subscribe(self.waker()));
    }
}

impl SessionPartition {
    /// Watches the local replica, if there is one. The guard does not keep a deleted replica open.
    fn subscribe(&self, topics: &LocalTopics, waker: Waker) -> Option<NotifyGuard> {
        let SessionTopic { id, name } = &*self.topic;
        let found = if name.is_empty() { topics.get_by_id(*id) } else { topics.get(name) };
        let topic = found.ok()?;
        let replica = topic.replica(self.request.partition).ok()?;
        Some(replica.changed().subscribe(waker))
    }
}

/// The part of a session that its replicas notify.
#[derive(Default)]
struct Changes {
    state: Mutex<ChangeState>,
    changed: Notify,
}

#[derive(Default)]
struct ChangeState {
    ready: SortedSet<usize>,
    /// Whether there was a notification since the ready slots were last taken.
    has_changed: bool,
}

impl Changes {
    fn waker(self: &Arc<Self>, slot: Option<usize>) -> Waker {
        Waker::from(Arc::new(ChangeWaker { changes: Arc::clone(self), slot }))
    }
}

/// Ends the session's wait, after marking a slot as ready if it has one.
struct ChangeWaker {
    changes: Arc<Changes>,
    slot: Option<usize>,
}

impl Wake for ChangeWaker {
    fn wake(self: Arc<Self>) {
        let mut state = self.changes.state.lock();
        if let Some(slot) = self.slot {
            state.ready.insert(slot);
        }
        let was_notified = mem::replace(&mut state.has_changed, true);
        drop(state);
        if !was_notified {
            self.changes.changed.notify();
        }
    }
}
