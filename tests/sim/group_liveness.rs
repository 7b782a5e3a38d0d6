//! Final checks on consumer groups. After faults stop, every subscribed partition must be assigned and consumed to its
//! end within a bounded time, with no record skipped.

use std::collections::BTreeSet;
use std::time::Duration;

use taffrail::TopicPartition;
use taffrail::consumer::PartitionSelector;

use super::members::{CommitMode, ExpectedPosition, InstanceFenced};
use super::txn_model::TxnState;
use super::world::World;

/// Extra time allowed after all member timeouts have elapsed.
const SLACK_SECS: u64 = 20;
/// The longest poll interval that any simulated member is configured with.
const MAX_POLL_INTERVAL_SECS: u64 = 30;

impl World {
    /// Ends the members' transactions and handlers, and completes all pending commits by committing synchronously. Also
    /// polls, which reports the failures of other requests that ran in the background.
    pub(super) fn drain_commits(&mut self) {
        for group_index in 0..self.groups.len() {
            for member_index in 0..self.groups[group_index].members.len() {
                self.end_member_txn(group_index, member_index);
                self.finish_all_records(group_index, member_index);
                self.check_member_positions(group_index, member_index);
                self.commit_sync(group_index, member_index);
            }
            self.poll_all_members(group_index);
        }
    }

    pub(super) fn check_group_liveness(&mut self) {
        for group_index in 0..self.groups.len() {
            self.prune_and_resume_members(group_index);
            self.consume_to_end(group_index);
            for member_index in 0..self.groups[group_index].members.len() {
                let member = &self.groups[group_index].members[member_index];
                if member.is_stalled {
                    continue;
                }
                // A member that was replaced can join again before it learns of that, and fences its successor.
                let may_be_fenced = member.fenced != InstanceFenced::No;
                let has_committed = self.commit_sync(group_index, member_index);
                assert!(has_committed || may_be_fenced, "offset commit failed without an injected fault");
            }
            self.observe_group(group_index);
            self.check_at_least_once(group_index);
            self.check_exactly_once(group_index);
        }
    }

    /// Drops some members and resumes all paused partitions. Members that have stopped polling remain stopped.
    fn prune_and_resume_members(&mut self, group_index: usize) {
        for member_index in (0..self.groups[group_index].members.len()).rev() {
            let is_stalled = self.groups[group_index].members[member_index].is_stalled;
            if self.rng.one_in(4) || is_stalled && self.rng.one_in(2) {
                self.drop_member(group_index, member_index);
            }
        }
        for member_index in 0..self.groups[group_index].members.len() {
            let result = self.groups[group_index].members[member_index].consumer().resume(PartitionSelector::All);
            result.unwrap();
        }
    }

    fn consume_to_end(&mut self, group_index: usize) {
        // Allow enough time for the group to remove the members that were dropped or have stopped polling.
        let seconds = self.plan.session_timeout.as_secs() + MAX_POLL_INTERVAL_SECS + SLACK_SECS;
        let max_polls = 1_000 + 2 * self.model.sent.len();
        for _ in 0..seconds {
            self.advance_clock(Duration::from_secs(1));
            self.log().tick();
            // Tick again, because work that waits for an fsync completes only on a later tick.
            self.advance_clock(Duration::from_millis(10));
            self.log().tick();
            // Fenced members stop polling, so open a new member if none is polling.
            if self.groups[group_index].members.iter().all(|member| member.is_stalled) {
                self.open_member_with(
                    group_index,
                    CommitMode::Sync,
                    None,
                    Duration::from_secs(MAX_POLL_INTERVAL_SECS),
                    /* commit on revoke */ false,
                );
            }
            let polls = (0..max_polls).take_while(|_| self.poll_and_download(group_index)).count();
            assert!(polls < max_polls, "{} never reached the end of the log", self.groups[group_index].name);
            if self.lagging_partitions(group_index).is_empty() {
                return;
            }
        }
        let lagging = self.lagging_partitions(group_index);
        panic!("{} has not consumed {lagging:?} after {seconds} s", self.groups[group_index].name);
    }

    /// Returns whether more records may be available.
    fn poll_and_download(&mut self, group_index: usize) -> bool {
        let has_more = self.poll_all_members(group_index);
        let has_downloaded = self.run_downloads();
        has_more || has_downloaded
    }

    /// Returns the subscribed partitions that no active member has processed up to the high watermark.
    fn lagging_partitions(&mut self, group_index: usize) -> BTreeSet<String> {
        let mut lagging = BTreeSet::new();
        for name in self.topic_names() {
            let Some(topic) = self.describe_topic(name) else { continue };
            if !self.groups[group_index].subscribes_to(name) {
                continue;
            }
            for index in (0..).take(topic.partitions.len()) {
                let Some(partition) = self.partition(name, topic.id, index) else { continue };
                let end = partition.high_watermark().0;
                let members = self.groups[group_index].members.iter().filter(|member| {
                    !member.is_stalled && member.handlers.first_unfinished((topic.id, index)).is_none()
                });
                let mut assigned = members.filter_map(|member| member.assignment.get(&((*name).to_owned(), index)));
                let is_caught_up = assigned.any(|assigned| {
                    assigned.topic == topic.id
                        && matches!(
                            assigned.position,
                            ExpectedPosition::Offset(offset) | ExpectedPosition::LogStart(offset) if offset == end
                        )
                });
                if !is_caught_up {
                    lagging.insert(format!("{name}-{index}"));
                }
            }
        }
        lagging
    }

    /// Checks that no record is the input of two committed transactions, unless the group was moved back.
    fn check_exactly_once(&self, group_index: usize) {
        let group = &self.model.groups[group_index];
        if group.is_corrupt {
            return;
        }
        for ((topic_partition, serial), transactions) in &group.txn_inputs {
            let is_committed = |txn_index: &&usize| self.model.transactions[**txn_index].state == TxnState::Committed;
            let committed: Vec<_> = transactions.iter().filter(is_committed).collect();
            assert!(
                committed.len() <= 1 || group.rewound.contains(topic_partition),
                "transactions {committed:?} all consumed record {serial} of {topic_partition}"
            );
        }
    }

    /// Checks that every visible record was processed by some member, unless it was legitimately skipped.
    fn check_at_least_once(&mut self, group_index: usize) {
        for name in self.topic_names() {
            let Some(topic) = self.describe_topic(name) else { continue };
            if !self.groups[group_index].subscribes_to(name) {
                continue;
            }
            for index in (0..).take(topic.partitions.len()) {
                let partition_id = (topic.id, index);
                let Some(partition) = self.partition(name, topic.id, index) else { continue };
                let Some(snapshot) = self.read_and_check(partition_id, &partition) else { continue };
                let group = &self.model.groups[group_index];
                let first_required = group.first_required_offsets.get(&partition_id).copied().unwrap_or(0);
                let topic_partition = TopicPartition { topic: topic.name.clone(), partition: index };
                let was_skipped = |(offset, serial): &(u64, u64)| {
                    let is_hidden =
                        self.model.is_aborted(*serial) || self.model.may_have_lost_marker(partition_id, *serial);
                    let mut transactions =
                        group.txn_inputs.get(&(topic_partition.clone(), *serial)).into_iter().flatten();
                    let is_processed = group.processed.contains(serial)
                        || transactions.any(|txn_index| self.model.transactions[*txn_index].state != TxnState::Aborted);
                    *offset >= first_required && !is_hidden && !is_processed
                };
                let skipped = snapshot.records().find(was_skipped);
                assert!(
                    skipped.is_none(),
                    "no member of {} processed {skipped:?} of {topic_partition}",
                    self.groups[group_index].name
                );
            }
        }
    }
}
