//! Applies assignment changes at the start of each poll.
//!
//! 1. If partitions are being revoked, stop fetching them, wait for their pending records and commits, make their final
//!    commit and call `on_partitions_revoked`. This can take several polls, in which the other partitions continue. No
//!    partition waits for the records of another.
//! 2. Report the poll to the membership manager, which returns the changes.
//! 3. Call `on_partitions_lost`, then unassign the lost and revoked partitions.
//! 4. Assign new partitions, initialize their positions and call `on_partitions_assigned`.
//!
//! A partition is released only after the listener was notified, so revocations that arrive during a callback wait for
//! the next poll. Partitions that stay assigned keep their position and pause state.
//!
//! A callback that panics ends the poll. The next poll repeats the callback of step 1 or 4 before it returns any record
//! of those partitions. The callback of step 3 is not repeated, because lost partitions cannot be kept.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::task::{Poll, ready};

use super::committed_offset::{CommittedOffset, to_explicit_offsets};
use super::core::ConsumerCore;
use super::position::Position;
use super::subscription_state::PartitionSelector;
use crate::error::{Error, Result};
use crate::group::state_machine::{AssignmentChanges, PartitionSet, PendingRevocation};
use crate::node::close_timer::CloseTimer;
use crate::types::TopicPartition;
use crate::util::trace;

/// The result of a [`RebalanceListener`] callback. `?` converts any error type to it.
pub type ListenerResult = std::result::Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Callbacks for changes to a [`Consumer`](crate::Consumer)'s assignment. Equivalent to Kafka's
/// `ConsumerRebalanceListener`.
///
/// The callbacks run during a poll or [`Consumer::close`](crate::Consumer::close), or when a seek or pause joins the
/// group. An error does not stop the rebalance: the change is applied, and the call then returns the error. It
/// returns an [`Error`] as it is, and wraps any other type in [`Error::RebalanceListener`].
///
/// A panic unwinds into that call. If the application catches it, the next poll calls `on_partitions_assigned` or
/// `on_partitions_revoked` again. Until `on_partitions_assigned` has returned, the consumer returns no record of its
/// partitions, and does not report them as revoked or lost. `on_partitions_lost` is not called again.
///
/// ```
/// use std::time::Duration;
/// use taffrail::consumer::{ListenerResult, RebalanceContext, RebalanceListener};
/// use taffrail::{Log, TopicConfig, TopicPartition};
///
/// struct CommitOnRevoke;
///
/// impl RebalanceListener for CommitOnRevoke {
///     fn on_partitions_revoked(
///         &mut self,
///         context: &mut RebalanceContext<'_>,
///         _: &[TopicPartition],
///     ) -> ListenerResult {
///         // The next owner resumes where this consumer stopped. Returning the error would fail the poll.
///         if let Err(error) = context.commit() {
///             eprintln!("the next owner may repeat records: {error}");
///         }
///         Ok(())
///     }
///
///     fn on_partitions_lost(
///         &mut self,
///         _: &mut RebalanceContext<'_>,
///         partitions: &[TopicPartition],
///     ) -> ListenerResult {
///         println!("too late to commit {partitions:?}");
///         Ok(())
///     }
/// }
///
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path().join("data"))?;
/// # log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
/// let mut consumer =
///     log.consumer("billing").subscribe(["orders"]).rebalance_listener(CommitOnRevoke).open()?;
/// consumer.poll(Duration::ZERO)?;
/// consumer.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[doc(alias = "ConsumerRebalanceListener")]
pub trait RebalanceListener: Send {
    /// Handles newly assigned partitions, before any of their records are returned.
    ///
    /// `partitions` excludes those the consumer already owned. Each starts at the group's committed offset, which you
    /// can inspect or override through `context`. The default implementation does nothing.
    ///
    /// # Errors
    ///
    /// An error is returned from the poll. The partitions are assigned regardless.
    #[doc(alias = "onPartitionsAssigned")]
    fn on_partitions_assigned(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        let _ = (context, partitions);
        Ok(())
    }

    /// Handles partitions that are about to be released. This is the last chance to commit their offsets.
    ///
    /// Their [`PendingRecord`](super::PendingRecord)s have been waited for, and any automatic commit has already run.
    /// If the callback exceeds the maximum poll interval, these partitions are lost without a further notification. The
    /// default implementation does nothing.
    ///
    /// # Errors
    ///
    /// An error is returned from the poll or close. The partitions are released regardless.
    #[doc(alias = "onPartitionsRevoked")]
    fn on_partitions_revoked(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        let _ = (context, partitions);
        Ok(())
    }

    /// Handles partitions that were lost, for example because the poll interval or the session expired.
    ///
    /// Another member may already be reading them from the last committed offset, so commits fail here, typically with
    /// [`Error::UnknownMemberId`]. The default implementation calls
    /// [`RebalanceListener::on_partitions_revoked`].
    ///
    /// # Errors
    ///
    /// An error is returned from the poll or close, unless a fatal membership error takes precedence. The partitions
    /// are unassigned regardless.
    #[doc(alias = "onPartitionsLost")]
    fn on_partitions_lost(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        self.on_partitions_revoked(context, partitions)
    }
}

/// The consumer operations available to a [`RebalanceListener`] callback.
pub struct RebalanceContext<'c> {
    core: &'c mut ConsumerCore,
    /// Whether the callback is for lost partitions, in which case commits are rejected.
    is_lost: bool,
}

impl RebalanceContext<'_> {
    /// Commits the records that the application has processed, like an
    /// [automatic commit](crate::consumer::ConsumerBuilder::auto_commit).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::commit`](crate::Consumer::commit), but leaves out the partitions whose
    /// offsets were reset instead of failing. Always fails in [`RebalanceListener::on_partitions_lost`].
    pub fn commit(&mut self) -> Result<()> {
        self.check_not_lost()?;
        let ConsumerCore { fetcher, session, commits, .. } = &mut *self.core;
        commits.commit_current_progress(fetcher, session)
    }

    /// Commits explicit offsets, like [`Consumer::commit_offsets`](crate::Consumer::commit_offsets).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::commit_offsets`](crate::Consumer::commit_offsets). Always fails in
    /// [`RebalanceListener::on_partitions_lost`].
    pub fn commit_offsets(
        &mut self,
        offsets: impl IntoIterator<Item = (impl Into<TopicPartition>, impl Into<CommittedOffset>)>,
    ) -> Result<()> {
        self.check_not_lost()?;
        self.core.commit_offsets(to_explicit_offsets(offsets))
    }

    /// Returns the position that [`Self::commit`] would store: the one before the partition's first unprocessed record.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::position`](crate::Consumer::position).
    pub fn position(&mut self, partition: impl Into<TopicPartition>) -> Result<Position> {
        let TopicPartition { topic, partition } = partition.into();
        let deadline = self.core.fetcher.node().env().api_deadline();
        let fetch_position = self.core.position(&topic, partition, deadline)?;
        let assignment = self.core.fetcher.assignment();
        let index = assignment.index_of(&topic, partition);
        match index.and_then(|index| assignment.states()[index].processed_position()) {
            Some(position) => self.core.fetcher.partitions.with_topic_id_and_epoch(&topic, partition, position),
            None => Ok(fetch_position),
        }
    }

    /// Sets a partition's fetch position.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::seek`](crate::Consumer::seek).
    pub fn seek(&mut self, partition: impl Into<TopicPartition>, position: impl Into<Position>) -> Result<()> {
        let TopicPartition { topic, partition } = partition.into();
        self.core.fetcher.partitions.seek(&topic, partition, position.into())
    }

    /// Stops fetching from the selected partitions until [`Consumer::resume`](crate::Consumer::resume) is called.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::pause`](crate::Consumer::pause).
    pub fn pause<'p>(&mut self, partitions: impl Into<PartitionSelector<'p>>) -> Result<()> {
        self.core.fetcher.partitions.pause(partitions.into())
    }

    fn check_not_lost(&self) -> Result<()> {
        if self.is_lost { Err(self.core.session.not_a_member_error()) } else { Ok(()) }
    }
}

impl fmt::Debug for RebalanceContext<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RebalanceContext").field("is_lost", &self.is_lost).finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RebalanceEvent {
    Assigned,
    Revoked,
    Lost,
}

/// Applies assignment changes to a consumer and notifies its listener.
pub(super) struct Rebalancer {
    listener: Option<Box<dyn RebalanceListener>>,
    /// The assigned partitions for which `on_partitions_assigned` has not returned yet, in sorted order. Only a panic
    /// leaves any here between polls.
    unannounced: Vec<TopicPartition>,
}

impl Rebalancer {
    pub(super) fn new(listener: Option<Box<dyn RebalanceListener>>) -> Self {
        Self { listener, unannounced: Vec::new() }
    }

    /// Applies any pending assignment changes.
    pub(super) fn rebalance(&mut self, core: &mut ConsumerCore) -> Result<()> {
        let Some(membership) = core.session.ensure_joined(&mut core.fetcher)? else { return Ok(()) };
        let revocation = membership.pending_revocation();
        let (revoked, revoke_result) = match self.prepare_revocation(core, revocation.as_ref()) {
            Poll::Ready(prepared) => prepared,
            // Commits are still in flight, so leave the revocation to a later poll.
            Poll::Pending => (PartitionSet::default(), Ok(())),
        };
        // Only the partitions in `revoked` are released now. The others are still waiting for handlers or commits.
        let changes = match membership.on_poll(&revoked) {
            Ok(changes) => changes,
            Err(error) => {
                // The membership error takes precedence over any error of the listener.
                let _ = self.lose_all_partitions(core, &revoked);
                return Err(error);
            }
        };
        // An unresolved partition is assigned by the group, but the consumer cannot take it yet. A metadata change
        // may make it usable even though the assignment is unchanged.
        let has_work = !is_unchanged(&changes)
            || !self.unannounced.is_empty()
            || core.session.should_retry_unresolved(&core.fetcher);
        if !has_work {
            return revoke_result;
        }
        // The changes are applied even if the commit or the listener has failed.
        let apply_result = self.apply_changes(core, &changes, &revoked);
        revoke_result?;
        apply_result
    }

    /// Commits the revoked partitions that no longer wait for a concurrent handler, and notifies the listener. Returns
    /// those partitions and the first error. The caller releases the partitions even after an error.
    fn prepare_revocation(
        &mut self,
        core: &mut ConsumerCore,
        revocation: Option<&PendingRevocation>,
    ) -> Poll<(PartitionSet, Result<()>)> {
        let ready_to_release = core.poll_handover(revocation);
        let partitions = core.fetcher.partitions.assigned_among(&ready_to_release);
        // Finish their commits first, because a commit that is retried after the release could overwrite the next
        // owner's offsets.
        let commit_result = ready!(core.commits.commit_for_revocation(&mut core.fetcher, &core.session, &partitions));
        let listener_result = self.notify_listener(core, RebalanceEvent::Revoked, &partitions);
        Poll::Ready((ready_to_release, commit_result.and(listener_result)))
    }

    /// Applies `changes`. The listener already knows about `revoked`, so those partitions are not reported as lost.
    fn apply_changes(
        &mut self,
        core: &mut ConsumerCore,
        changes: &AssignmentChanges,
        revoked: &PartitionSet,
    ) -> Result<()> {
        let lost = core.fetcher.partitions.assigned_among(&changes.lost.difference(revoked));
        // This can fail if the lost partitions have returned records that were not committed, and will be repeated.
        let progress_result = core.check_no_progress_is_lost(&changes.lost);
        // `PendingRecord::is_lost` is true while the member has no lease, but the member may have rejoined and have a
        // new one. Discard the records before the listener runs, so that their handlers still see them as lost.
        core.fetcher.assignment_mut().discard_unfinished_of(&|state| state.is_in(&changes.lost));
        let lost_result = self.handle_lost_partitions(core, &lost, |this, core| this.update_assignment(core, changes));
        let assigned_result = self.announce_assigned(core);
        // Every step runs even if an earlier one has failed. The first error is returned.
        progress_result?;
        lost_result?;
        assigned_result
    }

    /// Unassigns the lost and revoked partitions, and assigns the new ones.
    fn update_assignment(&mut self, core: &mut ConsumerCore, changes: &AssignmentChanges) {
        core.unassign(&changes.lost);
        core.unassign(&changes.revoked);
        let assignment = core.fetcher.assignment();
        self.unannounced.retain(|TopicPartition { topic, partition }| assignment.index_of(topic, *partition).is_some());
        let assigned = core.session.assign(&mut core.fetcher, &changes.assigned);
        trace::debug!(
            core.fetcher.node().env(),
            group = core.session.group(),
            "a consumer has revoked {} partitions, lost {}, and received {:?}",
            changes.revoked.count(),
            changes.lost.count(),
            assigned.iter().map(ToString::to_string).collect::<Vec<_>>()
        );
        self.unannounced.extend(assigned);
        self.unannounced.sort();
    }

    /// Initializes the positions of the new partitions, and then notifies the listener even if that has failed.
    fn announce_assigned(&mut self, core: &mut ConsumerCore) -> Result<()> {
        if self.unannounced.is_empty() {
            return Ok(());
        }
        core.initializer.schedule_now();
        let init_result = core.maybe_initialize_positions();
        let assigned = self.unannounced.clone();
        let listener_result = self.notify_listener(core, RebalanceEvent::Assigned, &assigned);
        self.unannounced.clear();
        init_result.and(listener_result)
    }

    /// Unassigns everything after the membership has ended. Partitions in `revoked` are not reported again.
    fn lose_all_partitions(&mut self, core: &mut ConsumerCore, revoked: &PartitionSet) -> Result<()> {
        let mut partitions = Vec::new();
        for state in core.fetcher.assignment().states() {
            if !state.is_in(revoked) {
                partitions.push(state.topic_partition());
            }
        }
        self.handle_lost_partitions(core, &partitions, |_, core| core.unassign_all())
    }

    /// Notifies the listener, then calls `apply` even if the listener panics. Lost partitions must not be read, and the
    /// membership reports each change only once.
    fn handle_lost_partitions(
        &mut self,
        core: &mut ConsumerCore,
        lost: &[TopicPartition],
        apply: impl FnOnce(&mut Self, &mut ConsumerCore),
    ) -> Result<()> {
        let listener_result = catch_unwind(AssertUnwindSafe(|| self.notify_listener(core, RebalanceEvent::Lost, lost)));
        apply(self, core);
        match listener_result {
            Ok(result) => result,
            Err(panic) => resume_unwind(panic),
        }
    }

    /// Releases all partitions and leaves the group.
    pub(super) fn leave_group(&mut self, core: &mut ConsumerCore, timer: &CloseTimer) -> Result<()> {
        let membership = core.session.membership().cloned();
        let Some(membership) = membership else { return core.commit_for_close() };
        let is_member = membership.identity().is_some();
        let release_result = if is_member {
            self.revoke_all_partitions(core)
        } else {
            // The commit fails if there is anything to commit, which tells the caller that records will be repeated.
            let commit_result = core.commit_for_close();
            let listener_result = self.lose_all_partitions(core, &PartitionSet::default());
            commit_result.and(listener_result)
        };
        let leave_result = membership.close(timer);
        release_result?;
        leave_result
    }

    /// Auto-commits, then reports all partitions to the listener as revoked, even if the commit has failed.
    fn revoke_all_partitions(&mut self, core: &mut ConsumerCore) -> Result<()> {
        let commit_result = core.commit_for_close();
        let partitions = core.fetcher.assignment().partitions();
        let listener_result = self.notify_listener(core, RebalanceEvent::Revoked, &partitions);
        commit_result?;
        listener_result
    }

    fn notify_listener(
        &mut self,
        core: &mut ConsumerCore,
        event: RebalanceEvent,
        partitions: &[TopicPartition],
    ) -> Result<()> {
        let Some(listener) = &mut self.listener else { return Ok(()) };
        let mut partitions = partitions.to_vec();
        if event != RebalanceEvent::Assigned {
            // Leave out the partitions for which `on_partitions_assigned` has panicked. It may not have sought to the
            // positions that the application has saved, and this callback could overwrite those with wrong ones.
            partitions.retain(|partition| self.unannounced.binary_search(partition).is_err());
        }
        if partitions.is_empty() {
            return Ok(());
        }
        let mut context = RebalanceContext { core, is_lost: event == RebalanceEvent::Lost };
        let result = match event {
            RebalanceEvent::Assigned => listener.on_partitions_assigned(&mut context, &partitions),
            RebalanceEvent::Revoked => listener.on_partitions_revoked(&mut context, &partitions),
            RebalanceEvent::Lost => listener.on_partitions_lost(&mut context, &partitions),
        };
        result.map_err(|error| match error.downcast::<Error>() {
            Ok(own_error) => *own_error,
            Err(cause) => Error::RebalanceListener { cause: Arc::from(cause) },
        })
    }
}

fn is_unchanged(changes: &AssignmentChanges) -> bool {
    changes.lost.is_empty() && changes.revoked.is_empty() && changes.assigned.is_empty()
}
