//! The two ways in which the batches of a partition queue reach their partition.

use std::sync::Arc;
use std::time::Duration;

use super::BatchCompletion;
use super::cluster_sender::ClusterSender;
use super::standalone_sender::StandaloneSender;
use crate::error::{Error, Result};
use crate::node::produce::Acknowledgement;
use crate::producer::overload::Overload;

/// Delivers the batches of one partition queue, and waits for their acknowledgements. It owns the send lock.
///
/// The senders are boxed, so that the send lock is not stored next to the fill lock, which other threads are using.
pub(in crate::producer) enum Sender {
    Standalone(Box<StandaloneSender>),
    Cluster(Box<ClusterSender>),
}

impl Sender {
    /// Returns the sender of a standalone log, whose caller must sync its appends. Returns `None` in a cluster.
    pub(in crate::producer) fn as_standalone(&self) -> Option<&StandaloneSender> {
        match self {
            Self::Standalone(sender) => Some(sender),
            Self::Cluster(_) => None,
        }
    }

    /// Returns what a caller should wait for before it adds another record.
    #[inline]
    pub(in crate::producer) fn overload(&self) -> Option<Overload> {
        match self {
            Self::Standalone(_) => None,
            Self::Cluster(sender) => sender.overload(),
        }
    }

    /// Flushes `batch` if it is still open, and blocks until it is acknowledged or has failed.
    pub(in crate::producer) fn wait(&self, batch: &BatchCompletion) -> Result<Acknowledgement> {
        match self {
            Self::Standalone(sender) => sender.wait(batch),
            Self::Cluster(sender) => sender.wait(batch),
        }
    }

    /// Like [`Self::wait`], but returns `None` after `timeout`.
    pub(in crate::producer) fn wait_timeout(
        &self,
        batch: &Arc<BatchCompletion>,
        timeout: Duration,
    ) -> Option<Result<Acknowledgement>> {
        match self {
            Self::Standalone(sender) => sender.wait_timeout(batch, timeout),
            Self::Cluster(sender) => sender.wait_timeout(batch, timeout),
        }
    }

    /// Returns the result of [`Self::wait`] if it is available without flushing or blocking.
    pub(in crate::producer) fn try_wait(&self, batch: &BatchCompletion) -> Option<Result<Acknowledgement>> {
        match self {
            Self::Standalone(sender) => sender.try_wait(batch),
            Self::Cluster(_) => batch.position(),
        }
    }

    /// Returns the number of flushed records that wait for other nodes.
    pub(in crate::producer) fn pending_records(&self) -> usize {
        match self {
            Self::Standalone(_) => 0,
            Self::Cluster(sender) => sender.pending_records(),
        }
    }

    /// Fails the flushed batches that have no result yet.
    pub(in crate::producer) fn fail_in_flight(&self, error: &Error) {
        match self {
            // A batch has its result before the flush returns.
            Self::Standalone(_) => {}
            Self::Cluster(sender) => sender.fail_in_flight(error),
        }
    }
}
