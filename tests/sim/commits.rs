//! Simulated offset commits by group members, and checks on their results.

use std::sync::{Arc, OnceLock};

use taffrail::clock::Clock;
use taffrail::{Error, Offset, TopicPartition};

use super::group_model::{CommitOutcome, CommitRequest, OffsetValue};
use super::listener::MemberEvent;
use super::members::{Commit, CommitMode, ExpectedPosition, InstanceFenced};
use super::pending::Handover;
use super::progress::OffsetSpan;
use super::world::World;

/// The offsets that a member's next commit covers.
#[derive(Default)]
pub(super) struct OffsetsToCommit {
    /// The offsets that the commit definitely includes.
    pub(super) definite: Vec<(TopicPartition, Option<OffsetValue>)>,
    /// The offsets that the commit might include.
    pub(super) optional: Vec<(TopicPartition, Option<OffsetValue>)>,
}

impl World {
    /// Returns the offsets that a commit would definitely include, and those it might include. Skips deleted topics.
    /// Offsets that the member believes it has already committed are left out unless `include_unchanged` is set.
    fn offsets_to_commit(&self, group_index: usize, member_index: usize, include_unchanged: bool) -> OffsetsToCommit {
        let mut definite = Vec::new();
        let mut optional = Vec::new();
        let member = &self.groups[group_index].members[member_index];
        // A commit leaves out unchanged positions, so it can succeed although a successor has committed other offsets.
        let may_be_replaced = member.may_be_fenced() || member.may_have_timed_out(self.clock.monotonic());
        for ((topic, partition), assigned) in &member.assignment {
            let topic_exists = self.describe_topic(topic).is_some_and(|description| description.id == assigned.topic);
            if !topic_exists {
                continue;
            }
            let durable = self.model.survives_power_loss((assigned.topic, *partition));
            let value = |span| {
                Some(OffsetValue { topic: assigned.topic, span, durable, may_be_truncated: assigned.may_be_truncated })
            };
            let topic_partition = TopicPartition { topic: topic.clone(), partition: *partition };
            let span = match assigned.position {
                ExpectedPosition::Offset(offset) => {
                    member.unprocessed_start(&topic_partition).unwrap_or(OffsetSpan::exactly(offset))
                }
                ExpectedPosition::LogStart(offset) => {
                    let span = member.unprocessed_start(&topic_partition).unwrap_or(OffsetSpan::exactly(offset));
                    optional.push((topic_partition, value(span)));
                    continue;
                }
                ExpectedPosition::Unknown => continue,
            };
            let may_be_left_out = match span.exact() {
                Some(offset) if !include_unchanged && assigned.committed == Some(offset) => continue,
                Some(offset) => {
                    may_be_replaced
                        && (assigned.committed == Some(offset) || assigned.possibly_committed == Some(offset))
                }
                // The model cannot tell whether the offset has changed.
                None => may_be_replaced || !include_unchanged,
            };
            if may_be_left_out {
                optional.push((topic_partition, value(span)));
            } else {
                definite.push((topic_partition, value(span)));
            }
        }
        OffsetsToCommit { definite, optional }
    }

    /// Registers an in-flight commit of the member's processed positions in the model. If `include_unchanged` is set,
    /// the commit also covers positions that the member has already committed.
    pub(super) fn begin_commit(&mut self, group_index: usize, member_index: usize, include_unchanged: bool) -> Commit {
        let offsets = self.offsets_to_commit(group_index, member_index, include_unchanged);
        for assigned in self.groups[group_index].members[member_index].assignment.values_mut() {
            assigned.returned.begin_commit();
        }
        self.register_commit(group_index, offsets)
    }

    pub(super) fn register_commit(&mut self, group_index: usize, offsets: OffsetsToCommit) -> Commit {
        let optional = self.model.begin_offset_commit(group_index, offsets.optional);
        let definite = self.model.begin_offset_commit(group_index, offsets.definite);
        Commit { definite, optional }
    }

    pub(super) fn end_commit(&mut self, group_index: usize, commit: &Commit, outcome: CommitOutcome) {
        self.model.end_offset_commit(group_index, &commit.definite, outcome);
        // Even a successful commit may have left out the optional offsets.
        let optional = if outcome == CommitOutcome::Committed { CommitOutcome::Unknown } else { outcome };
        self.model.end_offset_commit(group_index, &commit.optional, optional);
    }

    /// Updates the offsets that the member believes to be committed, or clears them if the commit failed.
    fn update_cached_commits(&mut self, group_index: usize, member_index: usize, commit: &Commit, is_committed: bool) {
        for (topic_partition, value) in &commit.definite.offsets {
            let Some(value) = value else { continue };
            let member = &mut self.groups[group_index].members[member_index];
            let key = (topic_partition.topic.clone(), topic_partition.partition);
            let Some(assigned) = member.assignment.get_mut(&key) else { continue };
            if assigned.topic == value.topic {
                assigned.committed = if is_committed { value.span.exact() } else { None };
                assigned.possibly_committed = None;
            }
        }
        // If the member later seeks to one of these offsets, its next commit may have nothing to send.
        for (topic_partition, value) in &commit.optional.offsets {
            let Some(value) = value else { continue };
            let member = &mut self.groups[group_index].members[member_index];
            let key = (topic_partition.topic.clone(), topic_partition.partition);
            let Some(assigned) = member.assignment.get_mut(&key) else { continue };
            if is_committed && assigned.topic == value.topic {
                assigned.possibly_committed = value.span.exact();
            }
        }
    }

    /// Records the commit that precedes a revocation, if the member uses auto-commit or has polled for pending records.
    /// `outcome` applies if the member has received such records. Otherwise, the outcome is unknown.
    pub(super) fn record_final_commit(&mut self, group_index: usize, member_index: usize, outcome: CommitOutcome) {
        let member = &self.groups[group_index].members[member_index];
        if !matches!(member.commit_mode, CommitMode::Auto(..)) && !member.has_polled_pending {
            return;
        }
        let outcome = if member.has_received_pending_records() { outcome } else { CommitOutcome::Unknown };
        let has_polled_pending = member.has_polled_pending;
        let commit = self.begin_commit(group_index, member_index, /* include unchanged */ true);
        self.end_commit(group_index, &commit, outcome);
        if !has_polled_pending {
            return;
        }
        // The member's next commit may leave out these offsets.
        let member = &mut self.groups[group_index].members[member_index];
        for (name, value) in commit.definite.offsets.iter().chain(&commit.optional.offsets) {
            let assigned = member.assignment.get_mut(&(name.topic.clone(), name.partition)).unwrap();
            assigned.committed = None;
            assigned.possibly_committed = value.and_then(|value| value.span.exact());
        }
    }

    pub(super) fn commit_member(&mut self, group_index: usize, member_index: usize) {
        self.check_member_positions(group_index, member_index);
        if self.rng.one_in(10) {
            self.commit_past_unfinished_record(group_index, member_index);
        }
        match self.groups[group_index].members[member_index].commit_mode {
            CommitMode::Async => {
                if self.rng.one_in(5) {
                    self.commit_blocking(group_index, member_index);
                } else {
                    self.commit_with_callback(group_index, member_index);
                }
            }
            CommitMode::Transactional => self.end_member_txn(group_index, member_index),
            CommitMode::Auto(..) => {
                self.poll_member(group_index, member_index);
            }
            CommitMode::Sync => self.commit_blocking(group_index, member_index),
        }
    }

    /// Commits synchronously: usually the member's positions, and sometimes an earlier offset.
    fn commit_blocking(&mut self, group_index: usize, member_index: usize) {
        if self.rng.one_in(12) {
            self.commit_earlier_offset(group_index, member_index);
        } else {
            self.commit_sync(group_index, member_index);
        }
    }

    /// Returns whether the member's next commit is certain to include an offset, and so to reach the coordinator.
    fn has_changed_position(&self, group_index: usize, member_index: usize) -> bool {
        let member = &self.groups[group_index].members[member_index];
        // Auto-commit may have committed the positions already.
        if matches!(member.commit_mode, CommitMode::Auto(..)) {
            return false;
        }
        let changed = self.offsets_to_commit(group_index, member_index, /* include unchanged */ false).definite;
        changed.iter().any(|(topic_partition, value)| {
            let assigned = &member.assignment[&(topic_partition.topic.clone(), topic_partition.partition)];
            value.is_some_and(|value| assigned.possibly_committed != value.span.exact())
        })
    }

    /// Commits the member's positions and returns whether that succeeded.
    pub(super) fn commit_sync(&mut self, group_index: usize, member_index: usize) -> bool {
        self.groups[group_index].members[member_index].confirm_records();
        let has_offsets = self.has_changed_position(group_index, member_index);
        let commit = self.begin_commit(group_index, member_index, /* include unchanged */ true);
        let member = &mut self.groups[group_index].members[member_index];
        let outcome = member.consumer().commit();
        let line = format!("{member} commits {}: {outcome:?}", format_commit(&commit));
        self.trace.log(line);
        // Handle the results of earlier asynchronous commits first, because they complete before this commit.
        self.process_member_events(group_index, member_index);
        self.on_commit_result(group_index, member_index, &commit, &outcome, has_offsets);
        outcome.is_ok()
    }

    /// Commits an explicit offset at or shortly before the position in one random partition.
    pub(super) fn commit_earlier_offset(&mut self, group_index: usize, member_index: usize) {
        let mut offsets = self.offsets_to_commit(group_index, member_index, /* include unchanged */ true).definite;
        if offsets.is_empty() {
            return;
        }
        let index = self.rng.index(offsets.len());
        let (topic_partition, value) = offsets.swap_remove(index);
        let Some(value) = value else { return };
        let offset = value.span.min.saturating_sub(self.rng.below(5));
        let span = OffsetSpan::exactly(offset);
        self.model.groups[group_index].rewound.insert(topic_partition.clone());
        let definite = self
            .model
            .begin_offset_commit(group_index, vec![(topic_partition.clone(), Some(OffsetValue { span, ..value }))]);
        let commit = Commit { definite, optional: CommitRequest::default() };
        let member = &mut self.groups[group_index].members[member_index];
        let outcome = member.consumer().commit_offsets([(topic_partition, Offset(offset))]);
        let line = format!("{member} commits {} explicitly: {outcome:?}", format_commit(&commit));
        self.trace.log(line);
        self.process_member_events(group_index, member_index);
        self.on_commit_result(group_index, member_index, &commit, &outcome, /* has offsets */ true);
    }

    fn commit_with_callback(&mut self, group_index: usize, member_index: usize) {
        self.groups[group_index].members[member_index].confirm_records();
        let member = &mut self.groups[group_index].members[member_index];
        let listener = member.listener.clone();
        let id_slot = Arc::new(OnceLock::new());
        let id = Arc::clone(&id_slot);
        let on_result = move |outcome| listener.push(MemberEvent::Committed(*id.get().unwrap(), outcome));
        member.consumer().commit_with_callback(on_result);
        // The consumer handles the results of earlier commits first, and sends the offsets of the failed ones again.
        let earlier_events = member.listener.take_events();
        for event in earlier_events {
            self.process_member_event(group_index, member_index, event, Handover::NO_PROMISE);
        }
        let commit = self.begin_commit(group_index, member_index, /* include unchanged */ false);
        let commit_id = commit.definite.commit_id;
        id_slot.set(commit_id).unwrap();
        let member = &self.groups[group_index].members[member_index];
        let line = format!("{member} commits {} asynchronously as commit {commit_id}", format_commit(&commit));
        self.trace.log(line);
        self.trace.count("async commits");
        self.update_cached_commits(group_index, member_index, &commit, /* is committed */ true);
        self.groups[group_index].members[member_index].pending_commits.push(commit);
    }

    /// Waits for the member's automatic commits. Their outcome is unknown, because only a later poll reports a failure.
    pub(super) fn wait_for_auto_commits(&mut self, group_index: usize, member_index: usize) {
        let member = &mut self.groups[group_index].members[member_index];
        // An explicit commit waits for the earlier commits, even if it is empty.
        let no_offsets: [(TopicPartition, Offset); 0] = [];
        let result = member.consumer().commit_offsets(no_offsets);
        for commit in std::mem::take(&mut member.auto_commits) {
            self.end_commit(group_index, &commit, CommitOutcome::Unknown);
        }
        if let Err(error) = &result {
            self.assert_error_allowed(error, "failed to wait for automatic commits");
        }
    }

    /// Returns whether the member is active and no fault can make its commits fail.
    pub(super) fn must_accept_commits(&self, group_index: usize, member_index: usize) -> bool {
        let member = &self.groups[group_index].members[member_index];
        let is_active = !member.assignment.is_empty()
            && !member.may_have_timed_out(self.clock.monotonic())
            && member.fenced == InstanceFenced::No;
        let is_fault_free = !self.errors_allowed && !self.model.groups[group_index].is_corrupt;
        is_active && is_fault_free
    }

    pub(super) fn on_async_commit_result(
        &mut self,
        group_index: usize,
        member_index: usize,
        commit_id: u64,
        outcome: &taffrail::Result<()>,
    ) {
        let pending = &mut self.groups[group_index].members[member_index].pending_commits;
        let Some(index) = pending.iter().position(|commit| commit.definite.commit_id == commit_id) else {
            panic!("got a result for unknown commit {commit_id}");
        };
        assert_eq!(index, 0, "commit {commit_id} completed before an earlier commit");
        let commit = pending.remove(index);
        let line = format!(
            "{} gets the result of commit {commit_id}: {outcome:?}",
            self.groups[group_index].members[member_index]
        );
        self.trace.log(line);
        self.update_cached_commits(group_index, member_index, &commit, outcome.is_ok());
        let outcome = match outcome {
            _ if self.storage.has_lost_power() => CommitOutcome::Unknown,
            Ok(()) => CommitOutcome::Committed,
            Err(error) if is_rejection(error) => CommitOutcome::Rejected,
            Err(error) => {
                self.assert_error_allowed(error, "failed to commit offsets");
                CommitOutcome::Unknown
            }
        };
        self.end_commit(group_index, &commit, outcome);
    }

    /// Checks the result of a synchronous commit and records it in the model. `has_offsets` is `true` if the commit is
    /// known to be non-empty, so that the coordinator must have validated it.
    pub(super) fn on_commit_result(
        &mut self,
        group_index: usize,
        member_index: usize,
        commit: &Commit,
        outcome: &taffrail::Result<()>,
        has_offsets: bool,
    ) {
        self.update_cached_commits(group_index, member_index, commit, outcome.is_ok());
        let outcome = match outcome {
            _ if self.storage.has_lost_power() => CommitOutcome::Unknown,
            Ok(()) => {
                if has_offsets {
                    self.check_commit_ownership(group_index, member_index, commit);
                }
                self.trace.count("offset commits");
                CommitOutcome::Committed
            }
            Err(error) => self.check_commit_error(group_index, member_index, error),
        };
        self.end_commit(group_index, commit, outcome);
    }

    /// Checks that the member is not fenced and that no other member owns the committed partitions. Checks nothing if
    /// the group's state may be corrupt.
    pub(super) fn check_commit_ownership(&self, group_index: usize, member_index: usize, commit: &Commit) {
        let member = &self.groups[group_index].members[member_index];
        let group = &self.model.groups[group_index];
        if group.is_corrupt {
            return;
        }
        for (topic_partition, value) in &commit.definite.offsets {
            let Some(value) = value else { continue };
            let owner = group.owners.get(&(value.topic, topic_partition.partition)).copied();
            let has_other_owner = owner.is_some_and(|owner| owner != member.id);
            assert!(!has_other_owner, "{member} committed {topic_partition}, which is owned by {owner:?}");
        }
        let is_fenced =
            member.fenced == InstanceFenced::Yes && commit.definite.commit_id > member.fenced_after_commit_id;
        assert!(!is_fenced, "{member} committed after its instance id was fenced");
    }

    /// Checks that a commit error is legitimate, and classifies the commit as rejected or unknown.
    pub(super) fn check_commit_error(
        &mut self,
        group_index: usize,
        member_index: usize,
        error: &Error,
    ) -> CommitOutcome {
        match error {
            error if is_rejection(error) => {
                let member = &self.groups[group_index].members[member_index];
                let must_accept = self.must_accept_commits(group_index, member_index);
                assert!(!must_accept, "{member} is active, but its commit was rejected: {error}");
                self.trace.count("rejected commits");
                CommitOutcome::Rejected
            }
            error => {
                self.assert_error_allowed(error, "failed to commit offsets");
                self.trace.count("failed commits");
                CommitOutcome::Unknown
            }
        }
    }
}

/// Returns whether `error` means that the commit certainly did not take effect.
pub(super) fn is_rejection(error: &Error) -> bool {
    matches!(
        error,
        Error::UnknownMemberId { .. }
            | Error::FencedMemberEpoch { .. }
            | Error::StaleMemberEpoch { .. }
            | Error::FencedInstanceId { .. }
            | Error::UnknownTopic { .. }
    )
}

fn format_commit(commit: &Commit) -> String {
    let format_offset = |(topic_partition, value): &(TopicPartition, Option<OffsetValue>)| match value {
        Some(OffsetValue { span: OffsetSpan { min, max }, .. }) if min < max => {
            format!("{topic_partition}@{min}..={max}")
        }
        Some(value) => format!("{topic_partition}@{}", value.span.min),
        None => format!("{topic_partition}@none"),
    };
    let offsets: Vec<_> = commit.definite.offsets.iter().map(format_offset).collect();
    if offsets.is_empty() { "nothing".to_owned() } else { offsets.join(" ") }
}
