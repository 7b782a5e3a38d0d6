//! Tracks offsets passed to a transaction, so that the consumer does not commit them a second time.
//!
//! Only the most recent set of offsets is tracked. No new owner reads a partition while a transactional commit is
//! pending for it. The transaction's outcome must be applied before partitions are unassigned, positions are
//! initialized or other offsets are committed.

use super::commit_manager::{CommittedOffset, OffsetsWithTopicIds, PartitionOffsets};
use super::core::ConsumerCore;
use super::handle::Consumer;
use super::position::Position;
use super::subscription_state::TopicPartitionState;
use crate::group::{TransactionOffsets, TxnOffsetsStatus};

/// Offsets that a transaction may commit, with a handle to observe the outcome.
pub(super) struct PendingTxnOffsets {
    status: TxnOffsetsStatus,
    /// Sorted by topic and partition.
    offsets: PartitionOffsets,
}

impl PendingTxnOffsets {
    /// Returns whether these offsets contain `position` for the given partition.
    fn covers(&self, state: &TopicPartitionState, position: Position) -> bool {
        let search =
            self.offsets.binary_search_by(|(partition, _)| (&*partition.topic, partition.partition).cmp(&state.key()));
        search.is_ok_and(|index| self.offsets[index].1.offset == position.offset)
    }
}

impl ConsumerCore {
    /// Applies the outcome of the pending transactional commit, if known. Must run before any other update of the
    /// cached committed offsets.
    pub(super) fn apply_txn_outcome(&mut self) {
        if let Some(pending) = self.commits.txn_offsets.take_if(|pending| pending.status.is_committed()) {
            self.update_committed(&pending.offsets, true);
        }
        // The rejected transaction has to abort, which discards its output for the revoked partition.
        if self.commits.txn_offsets.take_if(|pending| pending.status.is_rejected()).is_some() {
            self.commits.revoked_before_commit = None;
        }
    }

    /// Records whether a partition that is about to be unassigned has consumed but uncommitted records. A transaction
    /// must not commit their output without their offsets.
    pub(super) fn track_revoked_before_commit(&mut self, is_revoked: impl Fn(&TopicPartitionState) -> bool) {
        self.apply_txn_outcome();
        if self.commits.revoked_before_commit.is_some() {
            return;
        }
        let pending = self.commits.txn_offsets.as_ref().filter(|pending| pending.status.is_accepted());
        let has_uncommitted_records = |state: &&TopicPartitionState| {
            let position = state.uncommitted_position().filter(|_| state.has_returned_records && is_revoked(state));
            position.is_some_and(|position| !pending.is_some_and(|pending| pending.covers(state, position)))
        };
        self.commits.revoked_before_commit = self
            .fetcher
            .assignment()
            .states()
            .iter()
            .find(has_uncommitted_records)
            .map(TopicPartitionState::topic_partition);
    }

    /// Returns the positions that differ from the committed offsets, with their topic ids.
    pub(super) fn uncommitted_offsets(&mut self) -> OffsetsWithTopicIds {
        self.apply_txn_outcome();
        let states = self.fetcher.assignment().states().iter();
        let to_entry = |state: &TopicPartitionState| {
            let position = CommittedOffset::from(state.uncommitted_position()?).into();
            Some(((state.topic_partition(), position), state.topic_id()))
        };
        states.filter_map(to_entry).unzip()
    }
}

impl Consumer {
    /// Returns the offsets that [`Consumer::commit`] would commit, for use with
    /// [`Transaction::send_offsets`](crate::producer::Transaction::send_offsets).
    ///
    /// The transaction commits them atomically with its records. It rejects them if:
    ///
    /// - The consumer has left the group or was replaced.
    /// - [`auto_commit`](crate::consumer::ConsumerBuilder::auto_commit) is enabled, because that commits outside the transaction.
    /// - A partition was revoked or lost before its consumed offsets were committed
    ///   ([`Error::RevokedBeforeCommit`](crate::Error::RevokedBeforeCommit)). Its new owner reads those records again,
    ///   so the transaction must abort. Any poll can revoke partitions, so this affects transactions that span several
    ///   polls.
    ///
    /// This method waits for pending asynchronous commits. The consumer tracks only the most recently returned offsets,
    /// so those from earlier calls may be committed again.
    ///
    /// Aborting the transaction does not rewind the consumer. To read the records again, call
    /// [`Consumer::seek_to_committed`] or open a new consumer.
    #[doc(alias = "sendOffsetsToTransaction")]
    pub fn transaction_offsets(&mut self) -> TransactionOffsets {
        // Wait first, because a retried commit could overwrite the transaction's offsets. The refresh fails only if the
        // log is closed, and then nothing can be committed anyway.
        self.core.wait_for_pending_commits();
        drop(self.core.fetcher.refresh_metadata());
        let member = self.core.identity_for_transaction();
        let auto_commit = self.core.commits.auto_commit_interval.is_some();
        let (offsets, topic_ids) = self.core.uncommitted_offsets();
        let status = TxnOffsetsStatus::default();
        let revoked_before_commit = self.core.commits.revoked_before_commit.clone();
        self.core.commits.txn_offsets = Some(PendingTxnOffsets { status: status.clone(), offsets: offsets.clone() });
        TransactionOffsets {
            group: self.core.group.clone(),
            member,
            offsets,
            topic_ids,
            auto_commit,
            revoked_before_commit,
            status,
        }
    }
}
