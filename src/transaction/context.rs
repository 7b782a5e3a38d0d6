//! One shard of the transaction coordinator, and the markers that it is sending.
//!
//! A transaction is *prepared* once its result is decided. The shard then asks for its markers to be written. The
//! context starts their delivery, polls it, and tells the shard to complete the transaction once all are committed.

use std::sync::Arc;

use super::marker_write::MarkerWrite;
use super::state_machine::{Action, Command, Reply, TransactionCoordinatorShard};
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::ClusterConfig;
use crate::coordinator::context::{CoordinatorContext, CoordinatorKind};
use crate::coordinator::shard_driver::Responder;
use crate::coordinator::txn_marker::TxnMarkerEntry;
use crate::metadata::internal_topics::STANDALONE_PARTITIONS;
use crate::metadata::state_machine::STATE_TOPIC;
use crate::runtime::completion::Completion;
use crate::runtime::next_deadline::earlier;
use crate::state_machine::{ProducerIdentity, StateMachine};
use crate::types::TopicPartition;
use crate::util::collections::SortedMap;
use crate::util::sync::Notify;

/// Starts to deliver the marker of a transactional id to partitions.
type SendMarkers<'a> = &'a dyn Fn(&str, TxnMarkerEntry, Vec<TopicPartition>) -> Box<dyn PendingMarkers>;

/// The runtime state for one partition of `__transaction_state`.
pub(crate) struct TransactionContext {
    /// The part that all kinds of coordinator share. Its `driver` runs the shard, and appends the shard's records.
    pub(super) inner: CoordinatorContext<TransactionCoordinatorShard, Reply>,
    /// The transactions whose markers are being sent, by transactional id.
    prepared: SortedMap<String, PreparedTransaction>,
    /// Identifies the load of the shard in which the deliveries in `prepared` began. It is `None` while the shard is
    /// not loaded. If the driver reports another value, those deliveries are outdated.
    load_count: Option<u64>,
    /// The markers for hanging transactions: those found open in a partition at startup that no shard would end.
    pub(super) hanging_markers: Vec<Box<dyn PendingMarkers>>,
    completed: Notify,
}

struct PreparedTransaction {
    /// The producer id and epoch in the markers.
    producer: ProducerIdentity,
    markers: Box<dyn PendingMarkers>,
}

impl TransactionContext {
    pub(crate) fn is_prepared(&self, id: &str) -> bool {
        self.inner.driver.shard().is_some_and(|shard| shard.is_prepared(id))
    }

    /// Fires when a transaction completes or its markers are cancelled.
    pub(crate) const fn completed(&self) -> &Notify {
        &self.completed
    }

    /// Returns the [`PendingMarkers::unsynced_writes`] of the prepared transaction of `id`.
    pub(super) fn unsynced_writes(&self, id: &str) -> Vec<MarkerWrite> {
        match self.prepared.get(id) {
            Some(transaction) => transaction.markers.unsynced_writes().to_vec(),
            None => Vec::new(),
        }
    }

    /// Submits a client command. If the previous transaction's markers are committed, completes that transaction in the
    /// same batch, which saves a sync.
    pub(super) fn submit(&mut self, now: ClockReading, id: &str, command: Command) -> Responder<Reply> {
        self.cancel_outdated_markers();
        if let Some(transaction) = self.prepared.get_mut(id) {
            let is_committed = transaction.markers.poll(now);
            if is_committed {
                let complete = Command::Complete { id: id.to_owned(), producer: transaction.producer };
                self.prepared.remove(id);
                self.inner.driver.submit(now, complete, Arc::new(Completion::new()));
                self.completed.notify();
            }
        }
        self.inner.submit_detached(now, command)
    }

    /// Completes finished writes, times out transactions, expires transactional ids and sends markers, without waiting.
    pub(super) fn advance(&mut self, now: ClockReading, send_markers: SendMarkers<'_>) {
        self.inner.reload(now);
        self.inner.poll_writes(now);
        self.cancel_outdated_markers();
        self.run_actions(now, send_markers);
        self.poll_markers(now);
    }

    /// Cancels the markers if the shard was unloaded, because another coordinator may complete their transactions. A
    /// standalone log has no other coordinator, so its markers continue even while the shard cannot be loaded.
    fn cancel_outdated_markers(&mut self) {
        let driver = &self.inner.driver;
        if driver.is_standalone() || self.load_count == driver.load_count() {
            return;
        }
        self.load_count = driver.load_count();
        self.prepared.clear();
        self.completed.notify();
    }

    /// Returns the shard's actions, except for the markers whose decision to commit or abort is still at or above the
    /// high watermark. The next coordinator could lack that decision.
    ///
    /// The other actions only submit commands, which may safely build on uncommitted state. They do not wait for all
    /// changes to be committed, because a busy shard always has uncommitted changes.
    fn ready_actions(&self, now: ClockReading) -> Vec<Action> {
        let driver = &self.inner.driver;
        let Some(shard) = driver.shard() else { return Vec::new() };
        let mut actions = shard.actions(now);
        actions.retain(|action| match action {
            Action::WriteMarkers { id, .. } => shard.is_prepared_below(id, driver.committed_end()),
            Action::AbortTimedOut { .. } | Action::CheckLease { .. } | Action::Expire { .. } => true,
        });
        actions
    }

    fn run_actions(&mut self, now: ClockReading, send_markers: SendMarkers<'_>) {
        let coordinator_epoch = self.inner.driver.coordinator_epoch();
        for action in self.ready_actions(now) {
            match action {
                Action::WriteMarkers { id, producer, outcome, partitions, version } => {
                    // The shard repeats this action until the transaction is complete, so send the markers only once.
                    if self.prepared.get(&id).is_some_and(|transaction| transaction.producer == producer) {
                        continue;
                    }
                    let marker = TxnMarkerEntry { producer, result: outcome, version, coordinator_epoch };
                    let markers = send_markers(&id, marker, partitions);
                    self.prepared.insert(id, PreparedTransaction { producer, markers });
                }
                Action::AbortTimedOut { id, producer } => {
                    self.inner.submit_detached(now, Command::AbortTimedOut { id, producer });
                }
                Action::CheckLease { id } => {
                    self.inner.submit_detached(now, Command::CheckLease { id });
                }
                Action::Expire { ids } => {
                    self.inner.submit_detached(now, Command::Expire { ids });
                }
            }
        }
    }

    /// Polls all markers, and completes the transactions whose markers are committed.
    fn poll_markers(&mut self, now: ClockReading) {
        for mut markers in std::mem::take(&mut self.hanging_markers) {
            let is_committed = markers.poll(now);
            if !is_committed {
                self.hanging_markers.push(markers);
            }
        }
        let mut finished = Vec::new();
        for (id, transaction) in &mut self.prepared {
            let is_committed = transaction.markers.poll(now);
            if is_committed {
                finished.push((id.clone(), transaction.producer));
            }
        }
        for (id, producer) in finished {
            self.prepared.remove(&id);
            self.inner.submit_detached(now, Command::Complete { id, producer });
            self.completed.notify();
        }
    }
}

impl CoordinatorKind for TransactionContext {
    type Shard = TransactionCoordinatorShard;
    type Reply = Reply;

    const TOPIC: &'static str = STATE_TOPIC;

    fn partition_count(cluster: Option<&ClusterConfig>) -> u32 {
        cluster.map_or(STANDALONE_PARTITIONS, |cluster| cluster.transaction_topic_partitions)
    }

    fn new(inner: CoordinatorContext<TransactionCoordinatorShard, Reply>) -> Self {
        Self {
            inner,
            prepared: SortedMap::new(),
            load_count: None,
            hanging_markers: Vec::new(),
            completed: Notify::default(),
        }
    }

    fn deadline(&self, now: ClockReading) -> Option<MonotonicTime> {
        // In a cluster, a shard with uncommitted changes needs no deadline, because the commit of those changes
        // advances and schedules this context. A standalone log needs the deadline in order to poll its writes.
        let driver = &self.inner.driver;
        let is_loaded_and_committed = driver.committed_shard().is_some();
        if !driver.is_standalone() && !is_loaded_and_committed {
            return None;
        }
        let prepared_markers = self.prepared.values().map(|transaction| &transaction.markers);
        let all_markers = prepared_markers.chain(&self.hanging_markers);
        let next_marker_poll = all_markers.filter_map(|markers| markers.deadline()).min();
        earlier(next_marker_poll, self.inner.deadline(now))
    }

    fn inner_mut(&mut self) -> &mut CoordinatorContext<TransactionCoordinatorShard, Reply> {
        &mut self.inner
    }
}

/// The delivery of one transaction's markers, which is retried until it succeeds or is dropped.
pub(crate) trait PendingMarkers: Send {
    /// Makes progress without waiting. Returns `true` once the marker is committed in every partition that exists.
    fn poll(&mut self, now: ClockReading) -> bool;

    /// Returns the time of the next poll, or `None` if the delivery itself advances the context when it finishes.
    fn deadline(&self) -> Option<MonotonicTime>;

    /// Returns the unfinished writes that a waiting thread can sync itself.
    fn unsynced_writes(&self) -> &[MarkerWrite];
}
