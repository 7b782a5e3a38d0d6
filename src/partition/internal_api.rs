//! Crate-internal partition API for the node and clients: append tickets, producer queries, weak handles and change
//! notifications.
//!
//! An append is *synced* once it is on disk. It is *durable* once it meets the partition's durability setting: after a
//! sync if the setting requires one, and otherwise immediately.

use std::sync::Weak;

use super::health::Status;
use super::metadata::synced_marker;
use super::producers::state::{OpenTransaction, ProducerStateEntry};
use super::replica::role::LeadershipId;
use super::write::append::AppendInfo;
use super::{Components, Partition};
use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};
use crate::util::sync::{Arc, ProcessLocal, Signal};

/// Identifies an append so that its durability can be checked later, without borrowing the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppendTicket {
    end: Offset,
    /// The value, at the time of the append, of a counter that changes on each truncation or reopen. After such a
    /// change, `end` may refer to different records.
    reset_count: u64,
    /// `None` unless the partition was the leader in a cluster.
    pub(super) leadership: Option<LeadershipId>,
}

impl AppendTicket {
    /// Returns the offset after the append's last record.
    pub(crate) fn end(self) -> Offset {
        self.end
    }

    /// Returns whether the log was truncated or reopened, or its leader resigned, between the appends of the two
    /// tickets. If so, the outcome of either append implies nothing about the other.
    pub(crate) fn is_independent_of(self, other: Self) -> bool {
        self.reset_count != other.reset_count || self.leadership != other.leadership
    }
}

/// A handle that does not keep the partition open.
#[derive(Clone, Debug)]
pub(crate) struct WeakPartition(Weak<ProcessLocal<Components>>);

impl WeakPartition {
    /// Returns the partition, unless all strong handles have been dropped.
    pub(crate) fn upgrade(&self) -> Option<Partition> {
        self.0.upgrade().map(|inner| Partition { inner })
    }
}

impl AppendInfo<'_> {
    /// Returns a ticket for checking the durability of this append later.
    pub(crate) fn ticket(&self) -> AppendTicket {
        AppendTicket { end: self.offsets.end, reset_count: self.reset_count, leadership: self.leadership }
    }
}

impl Partition {
    /// Returns the partition directory.
    pub(crate) fn path(&self) -> &std::path::Path {
        &self.inner.dir.path
    }

    /// Returns a ticket that covers everything appended so far.
    pub(crate) fn log_end_ticket(&self) -> AppendTicket {
        let reset_count = self.inner.flusher.state().reset_count();
        let (leadership, end) = match &self.inner.role {
            Some(role) => role.leadership_and_log_end(),
            None => (None, self.log_end_offset()),
        };
        AppendTicket { end, reset_count, leadership }
    }

    /// Blocks until the append is durable, like [`AppendInfo::wait`].
    #[inline]
    pub(crate) fn wait_durable(&self, ticket: AppendTicket) -> Result<()> {
        match self.poll_durable(ticket) {
            Some(result) => result,
            None => self.wait_synced(ticket),
        }
    }

    /// Blocks until the append is synced, even if the partition's durability requires no syncs.
    pub(crate) fn wait_synced(&self, ticket: AppendTicket) -> Result<()> {
        self.inner.flusher.sync_to(ticket.end, ticket.reset_count)
    }

    /// Returns the result of [`Self::wait_synced`]. If that would block, asks the log's flush threads for a sync and
    /// returns `None`.
    pub(crate) fn poll_synced(&self, ticket: AppendTicket) -> Option<Result<()>> {
        let result = self.inner.flusher.poll_synced(ticket.end, ticket.reset_count);
        if result.is_none() {
            self.inner.flusher.state().scheduler.request_flush();
        }
        result
    }

    /// Returns the result of [`Self::wait_durable`], or `None` if it would block.
    pub(crate) fn poll_durable(&self, ticket: AppendTicket) -> Option<Result<()>> {
        self.inner.flusher.poll_durable(ticket.end, ticket.reset_count)
    }

    /// Returns whether the partition was reopened after the append, and recovery has kept the append.
    pub(crate) fn was_recovered(&self, ticket: AppendTicket) -> bool {
        self.inner.flusher.state().reopens.recovered_end(ticket.reset_count).is_some_and(|end| ticket.end <= end)
    }

    /// Durably records the synced offset, so that recovery takes no damage below it for a torn write. The partition
    /// must never be truncated.
    pub(crate) fn persist_synced_offset(&self) -> Result<()> {
        synced_marker::write(&self.inner.dir, self.inner.flusher.state().synced_offset())
    }

    /// Returns whether the partition has state for this producer.
    pub(crate) fn has_producer(&self, id: ProducerId) -> bool {
        self.inner.producers.lock().contains(id)
    }

    /// Returns the largest producer id in the partition that satisfies `predicate`.
    pub(crate) fn max_producer_id(&self, predicate: impl Fn(ProducerId) -> bool) -> Option<ProducerId> {
        self.inner.producers.lock().max_producer_id(predicate)
    }

    /// Returns the highest coordinator epoch among the latest markers of the producers, or 0 if there are none.
    pub(crate) fn max_coordinator_epoch(&self) -> LeaderEpoch {
        let producers = self.inner.producers.lock();
        let mut max_epoch = None;
        for (_, entry) in producers.iter() {
            max_epoch = max_epoch.max(entry.coordinator_epoch);
        }
        LeaderEpoch(max_epoch.unwrap_or(0))
    }

    /// Returns the transactions that have no marker yet.
    pub(crate) fn open_transactions(&self) -> Vec<OpenTransaction> {
        self.inner.producers.lock().open_transactions()
    }

    /// Returns the producer epoch of the producer's open transaction, if any.
    pub(crate) fn open_transaction_epoch(&self, id: ProducerId) -> Option<ProducerEpoch> {
        self.inner.producers.lock().open_transaction_epoch(id)
    }

    /// Returns the first offset of the producer's open transaction, if any.
    pub(crate) fn open_transaction_offset(&self, id: ProducerId) -> Option<Offset> {
        self.producer_state(id)?.txn_first_offset
    }

    pub(crate) fn producer_state(&self, id: ProducerId) -> Option<ProducerStateEntry> {
        self.inner.producers.lock().get(id).cloned()
    }

    pub(crate) fn producer_states(&self) -> Vec<(ProducerId, ProducerStateEntry)> {
        self.inner.producers.lock().iter().map(|(id, entry)| (id, entry.clone())).collect()
    }

    /// Returns a handle that does not keep the partition open.
    pub(crate) fn downgrade(&self) -> WeakPartition {
        WeakPartition(std::sync::Arc::downgrade(&self.inner))
    }

    /// Returns the time of the next periodic flush, or `None` if none is needed.
    pub(crate) fn flush_deadline(&self) -> Option<MonotonicTime> {
        self.inner.flusher.state().scheduler.deadline()
    }

    /// Requests the next periodic flush now instead of at its deadline. Called when a reader has run out of visible
    /// records. Does not block.
    pub(crate) fn expedite_flush(&self) {
        if self.flush_deadline().is_some() && self.inner.flusher.needs_flush() && self.is_writable() {
            self.inner.flusher.state().scheduler.request_flush_for_reader();
        }
    }

    /// Returns whether the partition is neither closed nor poisoned (rejecting writes after a failure).
    pub(crate) fn is_writable(&self) -> bool {
        self.inner.health.status() == Status::Open
    }

    /// Raises `signal` with `listener_id` whenever records become readable or the health changes, until the guard is
    /// dropped. Earlier changes are not signalled, so check the partition after this call.
    pub(crate) fn listen(&self, signal: &Arc<Signal>, listener_id: usize) -> ListenerGuard {
        let inner = std::sync::Arc::downgrade(&self.inner);
        let is_writer_idle = move || match inner.upgrade() {
            Some(inner) => inner.writer.try_lock().is_some(),
            None => true,
        };
        self.inner.published.changed().listen_with_handshake(signal, listener_id, is_writer_idle);
        ListenerGuard { partition: self.clone(), signal: Arc::clone(signal), listener_id }
    }
}

/// Unregisters a signal from its partition when dropped.
#[derive(Debug)]
pub(crate) struct ListenerGuard {
    partition: Partition,
    signal: Arc<Signal>,
    listener_id: usize,
}

impl ListenerGuard {
    /// Returns the id that the listener reports to its signal.
    pub(crate) const fn listener_id(&self) -> usize {
        self.listener_id
    }
}

impl Drop for ListenerGuard {
    fn drop(&mut self) {
        self.partition.inner.published.changed().unlisten(&self.signal);
    }
}
