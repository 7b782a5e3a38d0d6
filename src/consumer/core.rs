//! Consumer state that is separate from the rebalance listener, so that listener callbacks can borrow it mutably.
//!
//! [`ConsumerCore`] also has the operations that involve several components:
//!
//! - Initializing positions and committing them.
//! - Beginning and ending a transaction. Its *input* is the records that polls return while it is open.
//! - The *handover* of revoked partitions, which waits for the concurrent handlers that still have their records.
//! - The *graceful stop* of `Consumer::close_gracefully`, which waits for the handlers of all partitions.
//!
//! An *outage* means that the nodes that a poll needs are unavailable. `outage::wait_out` does not block: it reports
//! the error of an outage in the background and returns `Ok`, so that the poll continues. It returns any other error.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use super::commit_manager::{CommitManager, restart_reset_partitions};
use super::committed_offset::ExplicitOffsets;
use super::consumer_records::ConsumerRecords;
use super::fetcher::poll_size::{BASE_RECORDS, PollSize};
use super::fetcher::{Fetcher, Handling, outage};
use super::group_session::{GroupSession, Wait};
use super::position::{FetchPosition, Position};
use super::position_initializer::PositionInitializer;
use super::prefetch::background_call::BackgroundCall;
use super::processing_manager::{AwaitedRecord, Drained, ProcessingManager};
use super::subscription_state::{PartitionSelector, TopicPartitionState};
use crate::clock::MonotonicTime;
use crate::error::{Error, MembershipProblem, OtherError, Result};
use crate::group::state_machine::{GroupSnapshot, PartitionSet, PendingRevocation, TransactionOffsets};
use crate::types::TopicPartition;
use crate::util::sync::signal_waker;

/// What has happened to the offsets of a transaction's input.
#[derive(Clone, Copy, Debug)]
pub(super) enum InputOutcome {
    Committed,
    Aborted,
    /// The transaction may or may not have committed.
    InDoubt,
}

/// A call of `Consumer::close_gracefully` that is in progress.
pub(super) struct GracefulStop {
    pub(super) deadline: MonotonicTime,
    /// When to ask the group to revoke the partitions. `None` once that has been done.
    pub(super) revoke_at: Option<MonotonicTime>,
    /// The first error that has occurred during the stop.
    pub(super) result: Result<()>,
}

impl GracefulStop {
    pub(super) fn record_error(&mut self, error: Error) {
        if self.result.is_ok() {
            self.result = Err(error);
        }
    }
}

/// A consumer's components, and the operations that involve several of them.
pub(super) struct ConsumerCore {
    pub(super) fetcher: Fetcher,
    pub(super) session: GroupSession,
    pub(super) commits: CommitManager,
    pub(super) processing: ProcessingManager,
    pub(super) initializer: PositionInitializer,
    pub(super) poll_size: PollSize,
    /// The request of [`Self::poll_has_target_assignment`], while it is in flight.
    pub(super) group_description: Option<BackgroundCall<Result<GroupSnapshot>>>,
    pub(super) stop: Option<GracefulStop>,
}

impl ConsumerCore {
    pub(super) fn now(&self) -> MonotonicTime {
        self.fetcher.now()
    }

    /// Returns `true` during a graceful stop.
    const fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }

    /// Returns the fetch position, initializing it from the committed offset if necessary.
    pub(super) fn position(&mut self, topic: &str, partition: u32, deadline: MonotonicTime) -> Result<Position> {
        self.processing.rewind_to_withheld(&mut self.fetcher);
        if let Some(position) = self.fetcher.resolve_position(topic, partition, deadline)? {
            return self.fetcher.partitions.with_topic_id_and_epoch(topic, partition, position);
        }
        self.initialize_positions(Wait::Block)?;
        if let Some(position) = self.fetcher.resolve_position(topic, partition, deadline)? {
            return self.fetcher.partitions.with_topic_id_and_epoch(topic, partition, position);
        }
        // The position is still unknown, because an open transaction may replace the committed offset (KIP-447).
        let partition = TopicPartition { topic: topic.to_owned(), partition };
        Err(Error::UnstableOffsetCommit { group: self.session.group().to_owned(), partition })
    }

    /// Clears the selected positions, so that they are initialized again from the committed offsets.
    pub(super) fn seek_to_committed(&mut self, selector: PartitionSelector<'_>) -> Result<()> {
        if self.processing.has_unconfirmed_records() {
            // Otherwise, each retry would also repeat the polls that have succeeded since the last automatic commit.
            self.commits.auto_commit_now(&mut self.fetcher, &self.session);
        }
        // The lookup of committed offsets must see the commits that are still in flight.
        self.wait_for_pending_commits();
        self.processing.record_failure(&self.fetcher, selector);
        self.fetcher.partitions.clear_positions(selector)?;
        self.initializer.schedule_now();
        Ok(())
    }

    /// Initializes positions if an attempt is due or a lookup of committed offsets is in flight. If the coordinator is
    /// loading or unavailable, a later call retries.
    pub(super) fn maybe_initialize_positions(&mut self) -> Result<()> {
        if !self.initializer.is_due(&self.fetcher) {
            return Ok(());
        }
        match self.initialize_positions(Wait::Never) {
            Err(error) if matches!(error.last_attempt(), Error::Other(OtherError::CoordinatorLoading { .. })) => Ok(()),
            result => outage::wait_out(self.fetcher.node().env(), result),
        }
    }

    /// Takes the result of a lookup that has finished since the last poll. A consumer that is not a member learns the
    /// latest reset from it, without which its commit could not notice a later one.
    pub(super) fn collect_offset_lookup(&mut self) {
        if self.session.is_manual() && self.initializer.is_awaiting_reply() {
            // After an error, the next poll repeats the lookup, and reports its error.
            let _ = self.initialize_positions(Wait::Never);
        }
    }

    fn initialize_positions(&mut self, wait: Wait) -> Result<()> {
        self.initializer.initialize(&mut self.fetcher, self.session.group(), wait)
    }

    /// Sets the default limit on the records of the next fetch.
    pub(super) fn choose_poll_size(&mut self, handling: Handling) {
        let limit = self.poll_size.limit(self.fetcher.now());
        // Larger polls help only a loop that waits for a commit after each poll, and concurrent handlers do not wait.
        // In a transaction, processing a larger poll could exceed the transaction's timeout.
        let may_grow = handling == Handling::Sequential && !self.commits.is_in_transaction();
        self.fetcher.settings.default_poll_records = if may_grow { limit } else { BASE_RECORDS };
    }

    /// Records that a poll is about to return `records`.
    pub(super) fn record_poll(&mut self, records: &mut ConsumerRecords) {
        let max_count = records.max_count().min(self.fetcher.settings.max_poll_records());
        self.poll_size.record_poll(max_count, self.fetcher.now());
        self.processing.record_poll(&self.fetcher, records, max_count);
        // The application has not asked for a large poll, so it must not run out of time because of one.
        if self.fetcher.settings.has_default_poll_size()
            && let Some(membership) = self.session.membership()
        {
            membership.extend_poll(PollSize::intervals_for(max_count));
        }
    }

    pub(super) fn commit(&mut self) -> Result<()> {
        let started_at = self.now();
        self.collect_offset_lookup();
        self.commits.commit(&mut self.fetcher, &self.session)?;
        self.poll_size.record_commit(self.fetcher.now().since(started_at));
        Ok(())
    }

    pub(super) fn commit_offsets(&mut self, offsets: ExplicitOffsets) -> Result<()> {
        let started_at = self.now();
        self.collect_offset_lookup();
        let committed = offsets.iter().map(|(partition, committed)| (partition.clone(), committed.offset)).collect();
        self.commits.commit_offsets(&mut self.fetcher, &self.session, offsets)?;
        self.processing.record_commit(committed);
        self.poll_size.record_commit(self.fetcher.now().since(started_at));
        Ok(())
    }

    pub(super) fn commit_for_close(&mut self) -> Result<()> {
        self.collect_offset_lookup();
        self.commits.commit_for_close(&mut self.fetcher, &self.session)
    }

    pub(super) fn wait_for_pending_commits(&mut self) {
        self.commits.wait_for_pending(&mut self.fetcher, &self.session);
    }

    /// Records that the application polls again or commits, which shows that it has processed the records of earlier
    /// polls. In a transaction, only the transaction's commit shows that.
    pub(super) fn confirm_previous_poll(&mut self) {
        if !self.commits.is_in_transaction() {
            self.processing.confirm_all(&mut self.fetcher);
        }
    }

    /// Makes the records of the following polls the input of a transaction.
    pub(super) fn begin_transaction(&mut self) -> Result<()> {
        self.wait_for_pending_commits();
        self.processing.rewind_to_withheld(&mut self.fetcher);
        for index in self.fetcher.assignment_mut().uncommitted_indexes() {
            let state = &self.fetcher.assignment().states()[index];
            if state.has_uncommitted_records() {
                return Err(Error::InputNotCommitted { partition: state.topic_partition() });
            }
        }
        // The transaction commits the fetch positions, which must not be past records that wait for a handler.
        self.processing.rewind_to_unfinished(&mut self.fetcher, |_| true);
        self.processing.confirm_all(&mut self.fetcher);
        self.commits.begin_transaction();
        Ok(())
    }

    /// Returns the offsets for the open transaction to commit.
    ///
    /// Fails if the end of the lease has withheld some of the input. The application may have iterated over the input
    /// several times, so no offset is known to match its output.
    pub(super) fn transaction_offsets(&mut self) -> Result<TransactionOffsets> {
        if self.processing.has_withheld_records() {
            return Err(self.session.not_a_member_error());
        }
        self.collect_offset_lookup();
        Ok(self.commits.transaction_offsets(&mut self.fetcher, &self.session))
    }

    /// Handles the error with which the coordinator has rejected the offsets of the open transaction.
    pub(super) fn on_offsets_rejected(&mut self, error: &Error) {
        restart_reset_partitions(&mut self.fetcher, error);
    }

    /// Makes each partition continue after the transaction's input if it has committed, and at the start of that input
    /// if it has aborted. Does nothing if no transaction is open.
    pub(super) fn end_transaction(&mut self, outcome: InputOutcome) {
        let Some(offsets) = self.commits.end_transaction() else { return };
        match outcome {
            InputOutcome::Committed => self.fetcher.assignment_mut().cache_committed(&offsets),
            InputOutcome::Aborted => {
                self.processing.record_failure(&self.fetcher, PartitionSelector::All);
                self.fetcher.assignment_mut().rewind_to_unconfirmed();
            }
            InputOutcome::InDoubt => {
                let assignment = self.fetcher.assignment_mut();
                // Ask the group for the committed offsets again. It answers only once the transaction has ended
                // (KIP-447), so the offsets are right for either outcome.
                for (partition, _) in &offsets {
                    if let Some(index) = assignment.index_of(&partition.topic, partition.partition) {
                        assignment.seek(index, FetchPosition::Uninitialized);
                    }
                }
                self.initializer.schedule_now();
            }
        }
        self.processing.confirm_all(&mut self.fetcher);
    }

    /// Stops reading the revoked partitions, and returns those that no longer wait for a handler.
    pub(super) fn poll_handover(&mut self, revocation: Option<&PendingRevocation>) -> PartitionSet {
        let Some(revocation) = revocation else {
            // The group asks for no partitions back.
            self.processing.end_handover(&mut self.fetcher);
            return PartitionSet::default();
        };
        // During a graceful stop, the timeout of `close_gracefully` limits the wait instead.
        let timeout = if self.is_stopping() { Duration::MAX } else { self.processing.max_poll_interval() };
        let Drained { partitions, first_error } = self.processing.poll_handover(&mut self.fetcher, revocation, timeout);
        if let (Some(stop), Some(error)) = (&mut self.stop, first_error) {
            stop.record_error(error);
        }
        partitions
    }

    /// Asks the group to revoke all partitions once a graceful stop has lasted until its `revoke_at`. Returns the time
    /// until this must be called again.
    ///
    /// A quick stop releases all partitions together when it leaves the group, which takes only one rebalance. In a
    /// slow stop, one stuck handler would then hold up all of them. A revocation releases each partition as soon as its
    /// own records are done.
    pub(super) fn request_revocation_if_due(&mut self) -> Duration {
        let now = self.now();
        let Some(stop) = &mut self.stop else { return Duration::MAX };
        let Some(revoke_at) = stop.revoke_at else { return Duration::MAX };
        if now < revoke_at {
            return revoke_at.since(now);
        }
        stop.revoke_at = None;
        self.session.give_up_partitions();
        Duration::MAX
    }

    /// Returns a record that a graceful stop must still wait for.
    pub(super) fn awaited_record(&self) -> Option<AwaitedRecord> {
        let handling = self.fetcher.settings.handling;
        self.fetcher.assignment().states().iter().find_map(|state| AwaitedRecord::of(state, handling))
    }

    /// Fails if the consumer cannot read because its heartbeats fail, unless an outage is the cause.
    pub(super) fn check_heartbeats(&self) -> Result<()> {
        let Some(membership) = self.session.membership() else { return Ok(()) };
        outage::wait_out(self.fetcher.node().env(), membership.check_heartbeats(membership.failure_report_interval()))
    }

    /// Returns whether the consumer has its *target assignment*: all the partitions that its group means to give it.
    ///
    /// Only the coordinator knows the target, so this asks it in the background, and returns `false` until the answer
    /// has arrived. The answer raises the poll's signal, so the poll then calls this again.
    pub(super) fn poll_has_target_assignment(&mut self) -> Result<bool> {
        // A consumer outside the group expects no further partitions.
        let Some(membership) = self.session.membership() else { return Ok(true) };
        let Some(identity) = membership.identity() else { return Ok(false) };
        if self.session.is_joining() {
            return Ok(false);
        }
        let description = self.group_description.take().unwrap_or_else(|| self.describe_group());
        let Poll::Ready(result) = description.poll(&signal_waker(self.fetcher.signal())) else {
            self.group_description = Some(description);
            return Ok(false);
        };
        let group = match result {
            Ok(group) => group,
            Err(error) => {
                outage::wait_out(self.fetcher.node().env(), Err(error))?;
                // The next attempt asks again.
                self.fetcher.signal().raise();
                return Ok(false);
            }
        };
        let Some(member) = group.members.iter().find(|member| member.member_id == identity.member_id) else {
            return Ok(false);
        };
        let owned_count = self.fetcher.assignment().states_in(&member.target).count();
        // If the epochs differ, the group has changed, and the coordinator has yet to compute the new target.
        Ok(group.target_epoch == group.epoch && owned_count == member.target.count())
    }

    fn describe_group(&self) -> BackgroundCall<Result<GroupSnapshot>> {
        let node = Arc::clone(self.fetcher.node());
        let group = self.session.group().to_owned();
        BackgroundCall::new(async move { node.groups().describe_async(&group, node.env().api_deadline()).await })
    }

    /// Decides whether the poll must fail because the consumer has lost partitions with uncommitted records.
    ///
    /// Suppose that a consumer commits automatically, and needs longer than `max_poll_interval` for each poll's
    /// records. The group removes it before every commit, and it rejoins and receives the same records again. The
    /// application sees no commit fail, so only this error keeps it from repeating them forever.
    ///
    /// A graceful stop promises that no record is repeated, so it fails whatever the cause of the loss.
    pub(super) fn check_no_progress_is_lost(&self, lost: &PartitionSet) -> Result<()> {
        let mut states = self.fetcher.assignment().states_in(lost);
        if !states.any(TopicPartitionState::has_uncommitted_records) {
            return Ok(());
        }
        if self.is_stopping() {
            return Err(self.session.not_a_member_error());
        }
        let commits_automatically = self.commits.is_auto_commit_enabled() && !self.commits.is_in_transaction();
        if !commits_automatically {
            return Ok(());
        }
        match self.session.not_a_member_error() {
            error @ Error::UnknownMemberId {
                reason: MembershipProblem::MaxPollInterval { .. } | MembershipProblem::RebalanceTimeout { .. },
                ..
            } => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) fn unassign(&mut self, partitions: &PartitionSet) {
        if !partitions.is_empty() {
            self.session.remove_unresolved(partitions);
            self.fetcher.assignment_mut().remove(partitions);
        }
    }

    pub(super) fn unassign_all(&mut self) {
        self.session.clear_unresolved();
        self.fetcher.assignment_mut().clear();
    }
}
