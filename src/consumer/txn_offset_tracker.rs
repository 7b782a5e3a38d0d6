//! Tracks the offsets that a consumer has passed to a transaction. The `CommitManager` uses this for three purposes:
//!
//! - Once the transaction has committed the offsets, the consumer does not commit them a second time.
//! - If the transaction does not commit them, polls fail, because the next transaction would skip its input.
//! - If a partition is revoked after records were read from it, its new owner reads them again, so the transaction must
//!   abort. The exception is a transaction that has already accepted the offsets of those records, because the new
//!   owner then waits for its outcome.
//!
//! Only the most recent set of offsets is tracked. The transaction's outcome must be applied before partitions are
//! unassigned, positions are initialized or other offsets are committed.

use super::committed_offset::PartitionOffsets;
use super::fetcher::Fetcher;
use super::position::Position;
use super::subscription_state::{ReturnedRecords, SubscriptionState, TopicPartitionState};
use crate::error::{Error, OtherError, Result};
use crate::log::group::state_machine::TxnOffsetsStatus;
use crate::types::TopicPartition;

/// Tracks a transaction's offset commit, and detects partitions that are revoked before their offsets are committed.
#[derive(Default)]
pub(super) struct TxnOffsetTracker {
    /// The offsets most recently returned by `Consumer::transaction_offsets`.
    pending: Option<PendingTxnOffsets>,
    /// A partition that was revoked or lost while it had consumed but uncommitted records.
    revoked_before_commit: Option<TopicPartition>,
    /// The partitions whose offsets the latest transaction has failed to commit.
    aborted: Vec<TopicPartition>,
}

impl TxnOffsetTracker {
    /// Starts tracking `offsets`, and returns the handle through which the transaction reports its outcome.
    pub(super) fn track(&mut self, offsets: PartitionOffsets) -> TxnOffsetsStatus {
        self.aborted.clear();
        let status = TxnOffsetsStatus::default();
        self.pending = Some(PendingTxnOffsets { status: status.clone(), offsets });
        status
    }

    pub(super) fn revoked_before_commit(&self) -> Option<&TopicPartition> {
        self.revoked_before_commit.as_ref()
    }

    /// Forgets the revocation. The consumer is not notified of aborts, so it calls this after a non-transactional
    /// commit or a `seek_to_committed`, assuming that the application has aborted the transaction by then.
    pub(super) fn clear_revoked(&mut self) {
        self.revoked_before_commit = None;
    }

    /// Applies the outcome of the pending transactional commit, if known. Must run before any other update of the
    /// cached committed offsets.
    pub(super) fn apply_outcome(&mut self, assignment: &mut SubscriptionState) {
        let Some(pending) = &self.pending else { return };
        if pending.status.is_committed() {
            assignment.cache_committed(&pending.offsets);
            self.pending = None;
        } else if pending.status.is_rejected() || pending.status.is_aborted() {
            // A transaction that rejected the offsets has to abort. That discards its output for the revoked partition,
            // so the revocation can be forgotten.
            if pending.status.is_rejected() {
                self.revoked_before_commit = None;
            }
            self.aborted = pending.offsets.iter().map(|(partition, _)| partition.clone()).collect();
            self.pending = None;
        }
    }

    /// Fails if a position is past the input of an aborted transaction, and the application has neither moved nor
    /// committed that position since.
    pub(super) fn check_no_aborted_input(&mut self, fetcher: &mut Fetcher) -> Result<()> {
        self.apply_outcome(fetcher.assignment_mut());
        let assignment = fetcher.assignment();
        self.aborted.retain(|partition| {
            let Some(index) = assignment.index_of(&partition.topic, partition.partition) else { return false };
            let state = &assignment.states()[index];
            state.returned_records != ReturnedRecords::None && state.uncommitted_position().is_some()
        });
        let Some(partition) = self.aborted.iter().find(|partition| !assignment.is_paused(partition)) else {
            return Ok(());
        };
        fetcher.set_error_partition(partition.clone());
        Err(Error::Other(OtherError::InputNotCommitted { partition: partition.clone() }))
    }

    /// Records whether a partition that is about to be unassigned has consumed but uncommitted records. A transaction
    /// must not commit the output produced from those records without also committing their offsets.
    pub(super) fn track_revoked(
        &mut self,
        assignment: &mut SubscriptionState,
        is_revoked: impl Fn(&TopicPartitionState) -> bool,
    ) {
        self.apply_outcome(assignment);
        if self.revoked_before_commit.is_some() {
            return;
        }
        let accepted = self.pending.as_ref().filter(|pending| pending.status.is_accepted());
        for state in assignment.states() {
            let Some(position) = state.uncommitted_position() else { continue };
            if !is_revoked(state) {
                continue;
            }
            let has_uncommitted_records = match state.returned_records {
                ReturnedRecords::None => false,
                ReturnedRecords::InTransaction => !accepted.is_some_and(|offsets| offsets.covers(state, position)),
                // A matching position proves nothing: after an abort, the consumer reads the same records again.
                ReturnedRecords::New => true,
            };
            if has_uncommitted_records {
                self.revoked_before_commit = Some(state.topic_partition());
                return;
            }
        }
    }
}

/// Offsets that a transaction may commit, with a handle to observe the outcome.
struct PendingTxnOffsets {
    status: TxnOffsetsStatus,
    /// Sorted by topic and partition.
    offsets: PartitionOffsets,
}

impl PendingTxnOffsets {
    /// Returns whether these offsets contain `position` for the given partition.
    fn covers(&self, state: &TopicPartitionState, position: Position) -> bool {
        let search =
            self.offsets.binary_search_by(|(partition, _)| (&*partition.topic, partition.partition).cmp(&state.key()));
        let Ok(index) = search else { return false };
        let (_, pending) = &self.offsets[index];
        pending.offset == position.offset
    }
}
