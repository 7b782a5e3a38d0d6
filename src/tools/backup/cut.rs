//! Chooses the *cut* of a backup: an end for each partition, such that no batch is included without those that it
//! depends on.
//!
//! A backup ends with three passes over all partitions, each of which copies the batches that were appended since the
//! previous one. The cut lies between the ends of the first and the second pass. A batch depends only on earlier
//! writes, so after the third pass, all dependencies of the second are known. As an exception, a partition in which no
//! batch of the passes has a dependency keeps its third pass too.
//!
//! There are four kinds of dependency:
//!
//! - The batches of a transactional producer form a sequence of [`Stage`]s across all partitions. Each batch depends on
//!   all of that producer's batches in earlier stages.
//! - An offset commit depends on the records below the committed offset. For a `read_committed` consumer, it also
//!   depends on the markers of those records' transactions.
//! - A coordinator's batch depends on those that any coordinator wrote at an earlier time.
//! - A commit of offsets or of a transaction depends on all records that were acknowledged before it.
//!
//! For example, suppose that pass 2 copies a commit of offset 100 in `orders-0`, and that the cut ends `orders-0` at
//! offset 90. A consumer of the restored log would skip the next ten records that are appended. The cut therefore moves
//! back to just before that commit. This can exclude the dependencies of further batches, so the search repeats until
//! no end moves.
//!
//! The files do not show the last kind of dependency, but with one clock it needs no check. Suppose that the cut
//! includes a commit, and that a record was acknowledged before that commit. Each pass reads the coordinators'
//! partitions first, so the pass that copied the commit has copied the record too.
//!
//! The record has no dependencies of its own, but the cut could end its partition before an earlier batch there, such
//! as a transaction marker. That happens if the marker depends on an excluded batch, which may in turn be excluded
//! because of another. Each batch in this chain is older than the record, and thus older than the commit. The chain
//! ends at a batch that pass 2 has missed. Only a coordinator's partition can have been read before the commit was
//! written, so that batch is a coordinator's. The third kind of dependency then excludes the commit too.
//!
//! In a cluster, that last step fails if the coordinators' clocks differ. If the timestamps look wrong,
//! [`may_lack_earlier_record`] therefore checks the cut without them. That check rejects many cuts that are in fact
//! consistent, so it does not run otherwise. It covers only the records that are not part of a transaction.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;

use crate::config::PartitionConfig;
use crate::directory::backup_dir::FileCopy;
use crate::error::Result;
use crate::group::state_machine::{Event as GroupEvent, GroupCoordinatorShard};
use crate::metadata::state_machine::OFFSETS_TOPIC;
use crate::metadata::state_machine::is_internal;
use crate::record::batches::Batches;
use crate::record::control::TransactionResult;
use crate::record::header::BatchHeader;
use crate::state_machine::CoordinatorShard;
use crate::transaction::state_machine::{
    Event as TransactionEvent, TransactionCoordinatorShard, TransactionMetadata, TransactionState,
};
use crate::types::{IsolationLevel, Offset, ProducerId, Timestamp, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// The order of the writes that share a producer epoch. The epoch is bumped when a transaction is decided (KIP-890), so
/// the first three phases end one transaction, and the last phase belongs to the next transaction.
///
/// For example, a transaction writes its `Records` in epoch 4. Its `Decision`, `Markers` and `Completion` have epoch 5,
/// and so do the `Records` of the producer's next transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// The coordinator records that the transaction will commit.
    Decision,
    /// The transaction markers are appended to the partitions.
    Markers,
    /// The coordinator records that the transaction has ended.
    Completion,
    /// The producer adds partitions to a transaction and writes to them.
    Records,
}

/// A producer epoch and a phase. Stages are ordered by epoch first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stage {
    epoch: i16,
    phase: Phase,
}

/// The facts about a batch that order it relative to the batches of other partitions.
#[derive(Debug, Default)]
pub(super) struct Dependencies {
    /// The transactional producers that the batch concerns, each with the stage that the batch belongs to.
    stages: Vec<(ProducerId, Stage)>,
    /// The consumer offsets that the batch commits.
    commits: Vec<(TopicPartition, Offset)>,
    /// The partitions for which the batch deletes a committed offset.
    deleted_commits: Vec<TopicPartition>,
    /// The time at which a coordinator wrote the batch. Other batches have timestamps that their producers chose.
    written_at: Option<Timestamp>,
    /// The difference between the batch's last offset and its base offset.
    last_offset_delta: u64,
}

impl Dependencies {
    pub(super) fn of_batch(topic: &str, header: &BatchHeader, bytes: &[u8]) -> Result<Self> {
        let offset_count = header.next_offset() - header.base_offset();
        let mut found = Self { last_offset_delta: offset_count.saturating_sub(1), ..Self::default() };
        if header.is_transactional()
            && let Some(id) = header.producer_id()
            && let Some(epoch) = header.producer_epoch()
        {
            let phase = if header.is_control() { Phase::Markers } else { Phase::Records };
            found.stages.push((id, Stage { epoch: epoch.0, phase }));
        }
        if !is_internal(topic) {
            return Ok(found);
        }
        found.written_at = header.max_timestamp();
        if header.is_control() {
            return Ok(found);
        }
        let batches = Batches::parse(Bytes::copy_from_slice(bytes), PartitionConfig::new().max_decompressed_bytes)?;
        for record in batches.iter().flat_map(|batch| batch.records()) {
            let key = record.key().unwrap_or_default();
            let value = record.value();
            if topic == OFFSETS_TOPIC {
                let event = GroupCoordinatorShard::decode(key, value);
                let Ok(Some(GroupEvent::OffsetCommit { partition, committed, .. })) = event else { continue };
                match committed {
                    Some(commit) => found.commits.push((partition, commit.value.offset)),
                    None => found.deleted_commits.push(partition),
                }
            } else {
                let event = TransactionCoordinatorShard::decode(key, value);
                if let Ok(Some(TransactionEvent::Updated { metadata, .. })) = event {
                    found.add_transaction_state(&metadata);
                }
            }
        }
        Ok(found)
    }

    /// Returns the number of entries, as a measure of memory. It is 0 only if the batch has no dependencies.
    pub(super) fn count(&self) -> usize {
        let entries = self.stages.len() + self.commits.len() + self.deleted_commits.len();
        entries.max(usize::from(self.written_at.is_some()))
    }

    /// Returns whether a coordinator has written this batch after one with the timestamp `other`. Returns `false` if
    /// this is not a coordinator's batch, or if there is no other batch.
    fn follows_time(&self, other: Option<Timestamp>, ties: EqualTimes) -> bool {
        let (Some(own), Some(other)) = (self.written_at, other) else { return false };
        match ties {
            EqualTimes::Dependent => own >= other,
            EqualTimes::Independent => own > other,
        }
    }

    /// Returns whether, for any producer, this batch's stage is later than the producer's entry in `stages`.
    fn follows_any(&self, stages: &SortedMap<ProducerId, Stage>) -> bool {
        for (producer, own_stage) in &self.stages {
            if stages.get(producer).is_some_and(|stage| stage < own_stage) {
                return true;
            }
        }
        false
    }

    /// Returns whether the batch commits a transaction, or commits offsets outside a transaction.
    fn is_commit(&self) -> bool {
        let commits_transaction = self.stages.iter().any(|(_, stage)| stage.phase == Phase::Decision);
        let commits_offsets = self.stages.is_empty() && !self.commits.is_empty();
        commits_transaction || commits_offsets
    }

    /// Adds the stage of a record in `__transaction_state`.
    fn add_transaction_state(&mut self, metadata: &TransactionMetadata) {
        let id = metadata.producer_id;
        let epoch = metadata.producer_epoch.0;
        let stage = match metadata.state {
            TransactionState::Ongoing => Stage { epoch, phase: Phase::Records },
            TransactionState::Prepared(TransactionResult::Committed) => Stage { epoch, phase: Phase::Decision },
            // The decision to abort does not depend on the transaction's records, which may even be written later. The
            // decision therefore gets the same stage as those records. They have the previous epoch, because the
            // decision bumped it.
            TransactionState::Prepared(TransactionResult::Aborted) => {
                Stage { epoch: epoch.saturating_sub(1), phase: Phase::Records }
            }
            TransactionState::Empty | TransactionState::Complete(_) => Stage { epoch, phase: Phase::Completion },
        };
        self.stages.push((id, stage));
        // A producer that has used up its epochs completes its last transaction under a new id.
        if let Some(previous_id) = metadata.previous_producer_id
            && previous_id != id
        {
            self.stages.push((previous_id, Stage { epoch: i16::MAX, phase: Phase::Completion }));
        }
    }
}

/// The clocks that have supplied the timestamps of the coordinators' batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clocks {
    One,
    /// Each node has its own clock, and none of them is seen to be wrong.
    Agreeing,
    /// A coordinator's clock differs from the backup's.
    Differing,
}

impl Clocks {
    /// Judges the clocks of a cluster. `passes` is the period of the three passes, by the backup's own clock.
    ///
    /// A batch that pass 1 has missed was written during that period, or was then still being replicated.
    pub(super) fn of_cluster(windows: &SortedMap<TopicPartition, Window>, passes: &RangeInclusive<Timestamp>) -> Self {
        /// Allows for the replication of a batch, and for ordinary differences between clocks.
        const MARGIN: Duration = Duration::from_secs(1);
        let plausible = *passes.start() - MARGIN..=*passes.end() + MARGIN;
        for window in windows.values() {
            let recent = window.batches.iter().filter(|(start, _)| start.offset >= window.ends[FIRST_PASS].offset);
            if recent.filter_map(|(_, batch)| batch.written_at).any(|time| !plausible.contains(&time)) {
                return Self::Differing;
            }
        }
        Self::Agreeing
    }
}

/// The result of a search that has found a cut.
pub(super) enum FoundCut {
    Consistent(Cut),
    /// The cut may have a commit without an earlier record. Only correct timestamps could tell.
    Unproven(Cut),
}

/// What a search assumes about the batches that coordinators wrote in the same millisecond.
#[derive(Clone, Copy)]
enum EqualTimes {
    /// Each may follow any other, so the cut does not separate them.
    Dependent,
    Independent,
}

/// A point between two batches, at which the copy of a partition can end.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Boundary {
    pub(super) offset: Offset,
    pub(super) last_stable: Offset,
    /// The base offset of the last segment.
    pub(super) segment_base: Offset,
    /// The state of the last segment's copy at this point.
    pub(super) segment_copy: FileCopy,
}

// The indexes into `Window::ends`.
pub(super) const FIRST_PASS: usize = 0;
pub(super) const SECOND_PASS: usize = 1;
pub(super) const THIRD_PASS: usize = 2;

/// The batches that a backup copied from one partition in its three final passes.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// The batches with dependencies, each with the boundary before it.
    pub(super) batches: Vec<(Boundary, Dependencies)>,
    /// The end of the partition in each pass.
    pub(super) ends: [Boundary; 3],
    /// Whether the partition was created during the passes.
    pub(super) is_new: bool,
}

impl Window {
    /// Returns the point beyond which no cut lies.
    fn latest_end(&self) -> Boundary {
        // Batches without dependencies need no later pass to check them, so the third pass can be included. That
        // matters if the application moves records here during the second pass, and deletes the originals before their
        // partition is read. The backup would otherwise have neither.
        if self.batches.is_empty() { self.ends[THIRD_PASS] } else { self.ends[SECOND_PASS] }
    }

    /// Returns whether a batch without dependencies lies between the boundaries at `from` and `to`.
    fn has_plain_records(&self, from: Offset, to: Offset) -> bool {
        let between = self.batches.iter().filter(|(start, _)| (from..to).contains(&start.offset));
        let offsets_with_dependencies: u64 = between.map(|(_, batch)| batch.last_offset_delta + 1).sum();
        from.plus(offsets_with_dependencies) < to
    }
}

/// The point at which each partition ends in the backup. It has the same keys as the windows that it was chosen from.
pub(super) type Cut = SortedMap<TopicPartition, Boundary>;

/// Returns the latest cut that includes the first pass and every dependency of its batches, or `None` if there is no
/// such cut.
pub(super) fn find_cut(windows: &mut SortedMap<TopicPartition, Window>, clocks: Clocks) -> Option<FoundCut> {
    forget_commits_of_replaced_topics(windows);
    let cut = match (search_strictest(windows), clocks) {
        (Some(cut), Clocks::One | Clocks::Agreeing) => return Some(FoundCut::Consistent(cut)),
        (Some(cut), Clocks::Differing) => cut,
        (None, Clocks::One) => return None,
        (None, Clocks::Agreeing | Clocks::Differing) => search_without_times(windows)?,
    };
    Some(if may_lack_earlier_record(windows, &cut) { FoundCut::Unproven(cut) } else { FoundCut::Consistent(cut) })
}

/// Searches without the third kind of dependency. The clocks of two coordinators may differ by more than the passes
/// have taken, and their timestamps can then rule out every cut.
fn search_without_times(windows: &mut SortedMap<TopicPartition, Window>) -> Option<Cut> {
    for (_, batch) in windows.values_mut().flat_map(|window| &mut window.batches) {
        batch.written_at = None;
    }
    search_strictest(windows)
}

/// Returns whether `cut` includes a commit, and excludes a non-transactional record that may have been acknowledged
/// before that commit.
fn may_lack_earlier_record(windows: &SortedMap<TopicPartition, Window>, cut: &Cut) -> bool {
    for ((coordinator, window), end) in windows.iter().zip(cut.values()) {
        // A commit of pass 1 follows only records of pass 1, which every cut includes. Of the other commits in this
        // partition, the last one follows the most records.
        let offsets = window.ends[FIRST_PASS].offset..end.offset;
        let last_commit = window.batches.iter().rfind(|(at, batch)| offsets.contains(&at.offset) && batch.is_commit());
        let Some((commit, _)) = last_commit else { continue };
        let needed = latest_ends_before(windows, coordinator, *commit);
        for (((name, other), included_end), needed_end) in windows.iter().zip(cut.values()).zip(needed.values()) {
            if !is_internal(&name.topic) && other.has_plain_records(included_end.offset, needed_end.offset) {
                return true;
            }
        }
    }
    false
}

/// Returns ends that include every batch that was acknowledged before a commit of pass 2 was written. The commit starts
/// at `commit` in the partition `coordinator`.
fn latest_ends_before(
    windows: &SortedMap<TopicPartition, Window>,
    coordinator: &TopicPartition,
    commit: Boundary,
) -> Cut {
    let mut ends: Cut = SortedMap::new();
    for (name, window) in windows {
        // Pass 2 has missed no earlier batch in the topics that it read after the coordinator's topic.
        let may_be_read_earlier = name.topic == OFFSETS_TOPIC || name.topic == coordinator.topic;
        let pass = if may_be_read_earlier { THIRD_PASS } else { SECOND_PASS };
        ends.insert(name.clone(), window.ends[pass]);
    }
    ends.insert(coordinator.clone(), commit);
    // No batch beyond these ends is earlier than the commit, so neither is a batch in a later stage of its producer.
    loop {
        let later_stages = first_excluded_stages(windows, &ends);
        let mut lowered_ends = Vec::new();
        for ((name, window), end) in windows.iter().zip(ends.values()) {
            let mut included = window.batches.iter().take_while(|(start, _)| start.offset < end.offset);
            let Some((new_end, _)) = included.find(|(_, batch)| batch.follows_any(&later_stages)) else { continue };
            lowered_ends.push((name.clone(), *new_end));
        }
        if lowered_ends.is_empty() {
            return ends;
        }
        ends.extend(lowered_ends);
    }
}

/// Returns the new partitions to which `cut` would give the committed offsets of a deleted topic with the same name,
/// because it ends before the deletion of those offsets.
pub(super) fn partitions_with_stale_commits(
    windows: &SortedMap<TopicPartition, Window>,
    cut: &Cut,
) -> Vec<TopicPartition> {
    let deleted = excluded_batches(windows, cut).flat_map(|batch| &batch.deleted_commits);
    deleted.filter(|partition| windows.get(*partition).is_some_and(|window| window.is_new)).cloned().collect()
}

/// Searches for a cut under ever weaker assumptions about what the batches depend on.
fn search_strictest(windows: &SortedMap<TopicPartition, Window>) -> Option<Cut> {
    // The log does not record the isolation level of consumers, so try the stricter level first. That search fails only
    // if a `read_uncommitted` consumer has committed an offset inside an open transaction.
    for isolation_level in [IsolationLevel::ReadCommitted, IsolationLevel::ReadUncommitted] {
        // `Dependent` is the stricter assumption. It fails only if the writer's clock has not advanced since the first
        // pass.
        for ties in [EqualTimes::Dependent, EqualTimes::Independent] {
            if let Some(cut) = search(windows, isolation_level, ties) {
                return Some(cut);
            }
        }
    }
    None
}

/// Removes the commits for deleted topics whose names were used again, because they do not depend on the new topic.
///
/// A commit has only its topic's name. However, the log deletes a topic's offsets before it reuses the name. If a
/// partition is new, the commits that precede a deletion of its offsets therefore belong to the old topic.
fn forget_commits_of_replaced_topics(windows: &mut SortedMap<TopicPartition, Window>) {
    let new: SortedSet<_> = windows.iter().filter(|(_, window)| window.is_new).map(|(name, _)| name.clone()).collect();
    for window in windows.values_mut() {
        let mut replaced = SortedSet::new();
        for (_, batch) in window.batches.iter_mut().rev() {
            replaced.extend(batch.deleted_commits.iter().filter(|partition| new.contains(*partition)).cloned());
            batch.commits.retain(|(partition, _)| !replaced.contains(partition));
        }
    }
}

/// Starts at the latest ends, and moves the cut back until no included batch depends on an excluded one.
/// Returns `None` if that would exclude a batch of the first pass.
fn search(
    windows: &SortedMap<TopicPartition, Window>,
    isolation_level: IsolationLevel,
    ties: EqualTimes,
) -> Option<Cut> {
    let mut cut: Cut = windows.iter().map(|(name, window)| (name.clone(), window.latest_end())).collect();
    loop {
        let excluded_stages = first_excluded_stages(windows, &cut);
        let first_excluded_time = excluded_batches(windows, &cut).filter_map(|batch| batch.written_at).min();
        let depends_on_excluded = |batch: &Dependencies| {
            let mut commits = batch.commits.iter();
            batch.follows_any(&excluded_stages)
                || batch.follows_time(first_excluded_time, ties)
                || commits.any(|(name, offset)| is_ahead_of_cut(name, *offset, windows, &cut, isolation_level))
        };
        let mut lowered_ends = Vec::new();
        for ((name, window), end) in windows.iter().zip(cut.values()) {
            let mut included = window.batches.iter().take_while(|(start, _)| start.offset < end.offset);
            // The partition must end before its first batch that depends on an excluded one.
            let Some((new_end, _)) = included.find(|(_, batch)| depends_on_excluded(batch)) else { continue };
            if new_end.offset < window.ends[FIRST_PASS].offset {
                return None;
            }
            lowered_ends.push((name.clone(), *new_end));
        }
        if lowered_ends.is_empty() {
            return Some(cut);
        }
        cut.extend(lowered_ends);
    }
}

/// Returns, for each producer, the earliest stage that has a batch after the cut.
fn first_excluded_stages(windows: &SortedMap<TopicPartition, Window>, cut: &Cut) -> SortedMap<ProducerId, Stage> {
    let mut first_excluded = SortedMap::new();
    for &(producer, stage) in excluded_batches(windows, cut).flat_map(|batch| &batch.stages) {
        let first = first_excluded.entry(producer).or_insert(stage);
        *first = stage.min(*first);
    }
    first_excluded
}

/// Returns the dependencies of the batches after the cut.
fn excluded_batches<'a>(
    windows: &'a SortedMap<TopicPartition, Window>,
    cut: &'a Cut,
) -> impl Iterator<Item = &'a Dependencies> {
    windows.values().zip(cut.values()).flat_map(|(window, end)| {
        window.batches.iter().filter(|(start, _)| start.offset >= end.offset).map(|(_, batch)| batch)
    })
}

/// Returns whether a committed `offset` depends on batches after the cut. An offset that is also beyond the end of the
/// source partition does not count, because no cut could reach it.
fn is_ahead_of_cut(
    partition: &TopicPartition,
    offset: Offset,
    windows: &SortedMap<TopicPartition, Window>,
    cut: &Cut,
    isolation_level: IsolationLevel,
) -> bool {
    let Some(end) = cut.get(partition) else { return false };
    let Some(window) = windows.get(partition) else { return false };
    let source_end = window.ends[THIRD_PASS];
    let needs_records = end.offset < offset && offset <= source_end.offset;
    let needs_markers = end.last_stable < offset && offset <= source_end.last_stable;
    needs_records || (needs_markers && isolation_level == IsolationLevel::ReadCommitted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::state_machine::STATE_TOPIC;

    const HOUR: i64 = 3_600_000;

    fn boundary(offset: u64) -> Boundary {
        Boundary { offset: Offset(offset), last_stable: Offset(offset), ..Boundary::default() }
    }

    /// Each batch has one offset. An offset that is not in `batches` has a record without a transaction.
    fn window(ends: [u64; 3], batches: Vec<(u64, Dependencies)>) -> Window {
        let batches = batches.into_iter().map(|(offset, batch)| (boundary(offset), batch)).collect();
        Window { batches, ends: ends.map(boundary), is_new: false }
    }

    fn transactional(producer: i64, phase: Phase, time: Option<i64>) -> Dependencies {
        let stages = vec![(ProducerId(producer), Stage { epoch: 1, phase })];
        Dependencies { stages, written_at: time.map(Timestamp), ..Dependencies::default() }
    }

    fn offset_commit(time: i64) -> Dependencies {
        let commits = vec![(TopicPartition::from(("input", 0)), Offset(1))];
        Dependencies { commits, written_at: Some(Timestamp(time)), ..Dependencies::default() }
    }

    /// Pass 2 misses the decision of producer 1, but copies its marker at offset 0 of `output-0`. If `output_end` is 2,
    /// a record follows the marker. Producer 2 then commits at another coordinator, and pass 2 copies that decision.
    ///
    /// The clock of the first coordinator is ahead by `skew`.
    fn missed_decision(skew: i64, output_end: u64) -> SortedMap<TopicPartition, Window> {
        let start = 10 * HOUR;
        let missed = transactional(1, Phase::Decision, Some(start + 1 + skew));
        let copied = transactional(2, Phase::Decision, Some(start + 2));
        let marker = transactional(1, Phase::Markers, None);
        let mut windows = SortedMap::new();
        windows.insert(TopicPartition::from((OFFSETS_TOPIC, 0)), window([1, 1, 1], vec![(0, offset_commit(start))]));
        windows.insert(TopicPartition::from((STATE_TOPIC, 0)), window([0, 0, 1], vec![(0, missed)]));
        windows.insert(TopicPartition::from((STATE_TOPIC, 1)), window([0, 1, 1], vec![(0, copied)]));
        windows.insert(TopicPartition::from(("output", 0)), window([0, output_end, output_end], vec![(0, marker)]));
        windows
    }

    fn end(cut: &Cut, topic: &str, partition: u32) -> Option<Offset> {
        cut.get(&TopicPartition::from((topic, partition))).map(|end| end.offset)
    }

    fn consistent_cut(mut windows: SortedMap<TopicPartition, Window>) -> Option<Cut> {
        let clocks = Clocks::of_cluster(&windows, &(Timestamp(10 * HOUR)..=Timestamp(10 * HOUR + 10)));
        match find_cut(&mut windows, clocks)? {
            FoundCut::Consistent(cut) => Some(cut),
            FoundCut::Unproven(_) => None,
        }
    }

    #[test]
    fn correct_clocks_exclude_the_commit_that_follows_an_excluded_record() {
        let cut = consistent_cut(missed_decision(0, 2)).expect("there is a cut");
        assert_eq!([end(&cut, "output", 0), end(&cut, STATE_TOPIC, 1)], [Some(Offset(0)); 2]);
    }

    #[test]
    fn wrong_clock_does_not_pass_a_commit_without_its_earlier_record() {
        // A slow clock rules out every cut, and a fast one reverses the order of the two decisions.
        for skew in [-3 * HOUR, 3 * HOUR] {
            assert!(consistent_cut(missed_decision(skew, 2)).is_none(), "skew {skew}");
        }
    }

    #[test]
    fn transactions_alone_have_a_cut_with_any_clock() {
        for skew in [-3 * HOUR, 0, 3 * HOUR] {
            assert!(consistent_cut(missed_decision(skew, 1)).is_some(), "skew {skew}");
        }
    }

    #[test]
    fn record_that_is_known_to_follow_all_commits_can_be_excluded() {
        // Pass 2 reads the transactions after the offsets, so the missed decision follows this commit.
        let mut windows = missed_decision(-3 * HOUR, 2);
        let commits = vec![(0, offset_commit(10 * HOUR)), (1, offset_commit(10 * HOUR))];
        windows.insert(TopicPartition::from((OFFSETS_TOPIC, 0)), window([1, 2, 2], commits));
        windows.insert(TopicPartition::from((STATE_TOPIC, 1)), Window::default());
        let cut = consistent_cut(windows).expect("there is a cut");
        assert_eq!(end(&cut, OFFSETS_TOPIC, 0), Some(Offset(2)));
        assert_eq!(end(&cut, "output", 0), Some(Offset(0)));
    }
}
