//! Consumer state that is separate from the rebalance listener, so that listener callbacks can borrow it mutably.

use super::commit_manager::CommitManager;
use super::committed_offset::ExplicitOffsets;
use super::fetcher::Fetcher;
use super::group_session::{GroupSession, Wait};
use super::position::Position;
use super::position_initializer::PositionInitializer;
use super::subscription_state::PartitionSelector;
use crate::clock::MonotonicTime;
use crate::error::{Error, OtherError, Result};
use crate::log::group::state_machine::PartitionSet;
use crate::types::TopicPartition;

/// A consumer's components, and the operations that involve several of them.
pub(super) struct ConsumerCore {
    pub(super) fetcher: Fetcher,
    pub(super) session: GroupSession,
    pub(super) commits: CommitManager,
    pub(super) initializer: PositionInitializer,
}

impl ConsumerCore {
    pub(super) fn now(&self) -> MonotonicTime {
        self.fetcher.now()
    }

    /// Returns the fetch position, initializing it from the committed offset if necessary.
    pub(super) fn position(&mut self, topic: &str, partition: u32, deadline: MonotonicTime) -> Result<Position> {
        if let Some(position) = self.fetcher.resolve_position(topic, partition, deadline)? {
            return self.fetcher.identify(topic, partition, position);
        }
        self.initialize_positions(Wait::Block)?;
        if let Some(position) = self.fetcher.resolve_position(topic, partition, deadline)? {
            return self.fetcher.identify(topic, partition, position);
        }
        // The position is still unknown, because an open transaction may replace the committed offset (KIP-447).
        let partition = TopicPartition { topic: topic.to_owned(), partition };
        Err(Error::Other(OtherError::UnstableOffsetCommit { group: self.session.group().to_owned(), partition }))
    }

    /// Clears the selected positions, so that they are initialized again from the committed offsets.
    pub(super) fn seek_to_committed(&mut self, selector: PartitionSelector<'_>) -> Result<()> {
        // The lookup of committed offsets must see the commits that are still in flight.
        self.wait_for_pending_commits();
        self.fetcher.clear_positions(selector)?;
        // Assume that the application has aborted any transaction whose input partitions were revoked.
        self.commits.txn_offsets.clear_revoked();
        self.initializer.schedule_now();
        Ok(())
    }

    /// Initializes positions if an attempt is due or a lookup of committed offsets is in flight. If the coordinator is
    /// still loading, a later call retries.
    pub(super) fn maybe_initialize_positions(&mut self) -> Result<()> {
        if !self.initializer.is_due(&self.fetcher) {
            return Ok(());
        }
        match self.initialize_positions(Wait::Never) {
            Err(Error::Other(OtherError::CoordinatorLoading { .. })) => Ok(()),
            result => result,
        }
    }

    fn initialize_positions(&mut self, wait: Wait) -> Result<()> {
        self.commits.txn_offsets.apply_outcome(self.fetcher.assignment_mut());
        self.initializer.initialize(&mut self.fetcher, self.session.group(), wait)
    }

    pub(super) fn commit(&mut self) -> Result<()> {
        self.commits.commit(&mut self.fetcher, &self.session)
    }

    pub(super) fn commit_offsets(&mut self, offsets: ExplicitOffsets) -> Result<()> {
        self.commits.commit_offsets(&mut self.fetcher, &self.session, offsets)
    }

    pub(super) fn auto_commit_now(&mut self) -> Result<()> {
        self.commits.auto_commit_now(&mut self.fetcher, &self.session)
    }

    pub(super) fn wait_for_pending_commits(&mut self) {
        self.commits.wait_for_pending(&mut self.fetcher, &self.session);
    }

    /// Removes `partitions` from the assignment. First notes whether they have consumed but uncommitted records,
    /// because a transaction must not commit the output of such records without their offsets.
    pub(super) fn unassign(&mut self, partitions: &PartitionSet) {
        self.commits.txn_offsets.track_revoked(self.fetcher.assignment_mut(), |state| state.is_in(partitions));
        if !partitions.is_empty() {
            self.session.remove_unresolved(partitions);
            self.commits.cancel_retries(&self.fetcher.assigned_among(partitions));
            self.fetcher.assignment_mut().remove(partitions);
        }
    }

    pub(super) fn unassign_all(&mut self) {
        self.commits.txn_offsets.track_revoked(self.fetcher.assignment_mut(), |_| true);
        self.session.clear_unresolved();
        self.commits.cancel_retries(&self.fetcher.assignment().partitions());
        self.fetcher.assignment_mut().clear();
    }
}
