//! What the node and its clients ask of any partition: its producers and positions, weak handles and change
//! notifications.

use std::sync::Weak;

use super::metadata::leader_epochs::divergent_offset;
use super::producers::state::{OpenTransaction, ProducerState, ProducerStateEntry};
use super::replica::api::LogState;
use super::write::flusher::AppendTicket;
use super::{Components, Partition, PartitionHandle};
use crate::error::{Error, Result};
use crate::types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};
use crate::util::sync::{Arc, ProcessLocal, Signal};

/// A handle that does not keep the partition open.
#[derive(Clone, Debug)]
pub(crate) struct WeakPartition(Weak<ProcessLocal<Components>>);

impl WeakPartition {
    /// Returns the partition, unless all strong handles have been dropped.
    pub(crate) fn upgrade(&self) -> Option<Partition> {
        self.0.upgrade().map(|inner| Partition { handle: PartitionHandle { inner } })
    }
}

impl Partition {
    /// Raises `signal` with `listener_id` whenever records become readable or the health changes, until the guard is
    /// dropped. Earlier changes are not signalled, so check the partition after this call.
    pub(crate) fn listen(&self, signal: &Arc<Signal>, listener_id: usize) -> ListenerGuard {
        let inner = std::sync::Arc::downgrade(&self.inner);
        // The writer checks for listeners under its lock, so an append that is running now may not signal this one.
        // The listening thread must therefore acquire the lock once, which is called the *handshake*. That append is
        // then visible to it, and every later append sees the listener.
        //
        // This call tries the handshake once, without waiting for the writer. If the lock is taken, `signal` keeps the
        // closure. `Signal::wait` then calls it again, and sleeps only briefly until it has returned `true`.
        let is_writer_idle = move || match inner.upgrade() {
            Some(inner) => inner.writer.try_lock().is_some(),
            None => true,
        };
        self.inner.published.changed().listen_with_handshake(signal, listener_id, is_writer_idle);
        ListenerGuard { partition: self.clone(), signal: Arc::clone(signal), listener_id }
    }

    /// Returns a handle that cannot write to the partition.
    pub(crate) fn into_handle(self) -> PartitionHandle {
        self.handle
    }
}

impl PartitionHandle {
    /// Returns a handle that does not keep the partition open.
    pub(crate) fn downgrade(&self) -> WeakPartition {
        WeakPartition(std::sync::Arc::downgrade(&self.inner))
    }

    /// Returns the partition directory.
    pub(crate) fn path(&self) -> &std::path::Path {
        &self.inner.dir.path
    }

    /// Returns a ticket with which the caller can later check whether everything appended so far is durable.
    pub(crate) fn log_end_ticket(&self) -> AppendTicket {
        let reset_count = self.inner.flusher.state().reset_count();
        let (leadership, end) = match &self.inner.role {
            Some(role) => role.leadership_and_log_end(),
            None => (None, self.log_end_offset()),
        };
        AppendTicket { end, reset_count, leadership }
    }

    /// Runs `access` under the lock of the producer state. It must not block or call into the partition.
    pub(crate) fn with_producers<T>(&self, access: impl FnOnce(&mut ProducerState) -> T) -> T {
        access(&mut self.inner.producers.lock())
    }

    /// Returns whether the partition has state for this producer.
    pub(crate) fn has_producer(&self, id: ProducerId) -> bool {
        self.inner.producers.lock().contains(id)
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

    /// Returns whether the partition is a replica in a cluster.
    pub(crate) fn is_replicated(&self) -> bool {
        self.inner.role.is_some()
    }

    /// Rejects a public call that would interfere with replication.
    pub(crate) fn check_not_replicated(&self) -> Result<()> {
        if self.is_replicated() {
            return Err(Error::ManagedPartition {
                reason: "the cluster manages the replication, truncation and recovery of this partition",
            });
        }
        Ok(())
    }

    /// Returns whether a reader's position is still valid: the log reaches `offset`, and has not diverged below it.
    /// `last_epoch` is the leader epoch of the last record that the reader saw. Without it, only the offset is checked.
    pub(crate) fn has_position(&self, offset: Offset, last_epoch: Option<LeaderEpoch>) -> bool {
        let (view, offsets) = self.inner.published.load();
        let truncated_at = last_epoch.and_then(|epoch| divergent_offset(&view.epochs, offsets.log_end, offset, epoch));
        offset <= offsets.log_end && truncated_at.is_none()
    }

    /// Returns the leader epoch of `offset - 1`, if that offset is committed and its epoch is known.
    pub(crate) fn committed_epoch_before(&self, offset: Offset) -> Option<LeaderEpoch> {
        let (view, offsets) = self.inner.published.load();
        if offset <= offsets.high_watermark { view.epoch_before(offset) } else { None }
    }

    /// Returns the current offsets and leader epochs, without waiting for the writer lock.
    pub(crate) fn log_state(&self) -> LogState {
        LogState::new(&self.inner.published, self.inner.flusher.state())
    }

    #[cfg(not(feature = "tiering"))]
    pub(crate) fn local_log_start_offset(&self) -> Offset {
        self.log_start_offset()
    }

    #[expect(clippy::unused_self, reason = "the signature is that of the public method")]
    #[cfg(not(feature = "tiering"))]
    pub(crate) fn tiered_offset(&self) -> Option<Offset> {
        None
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
