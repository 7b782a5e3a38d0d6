//! The model of a consumer group: who owns each partition, what its members have processed, and which offsets they may
//! have committed.

use std::collections::{BTreeMap, BTreeSet};

use taffrail::Offset;
use taffrail::types::IsolationLevel::ReadCommitted;

use crate::committed_log::CommittedLog;

/// The expected owner and committed offsets of one partition.
#[derive(Default)]
pub(crate) struct GroupPartition {
    /// The member that was assigned the partition most recently, until the partition is revoked or lost.
    pub(crate) owner: Option<u64>,
    /// Each commit that was or may have been made, in the order in which the commits started.
    pub(crate) commits: Vec<Commit>,
    /// The index in `commits` of the latest acknowledged commit.
    pub(crate) acknowledged_index: Option<usize>,
    /// The value of `acknowledged_index` when the owner was assigned the partition.
    pub(crate) acknowledged_index_at_assignment: Option<usize>,
    /// The offsets of the records that any member has processed, or chosen to skip.
    pub(crate) processed: BTreeSet<Offset>,
    /// The progress of each member that has read from the partition since it was assigned, by member id.
    pub(crate) progress: BTreeMap<u64, Progress>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Commit {
    /// The application has chosen the offset.
    Explicit(Offset),
    /// The consumer chooses the offset. It can differ from this one by transaction markers and aborted records.
    Position(Offset),
}

impl Commit {
    pub(crate) const fn offset(self) -> Offset {
        match self {
            Self::Explicit(offset) | Self::Position(offset) => offset,
        }
    }

    pub(crate) fn may_store(self, stored: Offset, log: &CommittedLog) -> bool {
        match self {
            Self::Explicit(offset) => offset == stored,
            Self::Position(offset) => {
                let between = offset.min(stored)..offset.max(stored);
                let mut records = log.required_entries(between, ReadCommitted, /* is compacted */ false);
                stored <= log.end() && records.next().is_none()
            }
        }
    }
}

impl GroupPartition {
    /// Returns the commits that the coordinator may report once the commit at `acknowledged_index` has succeeded: that
    /// commit or any later one. For `None`, returns the start of the partition and every commit. A member that has
    /// received no record can commit a position after the first markers and aborted records.
    pub(crate) fn allowed_commits(&self, acknowledged_index: Option<usize>) -> Vec<Commit> {
        match acknowledged_index {
            Some(index) => self.commits[index..].to_vec(),
            None => [&[Commit::Position(Offset::ZERO)], &self.commits[..]].concat(),
        }
    }

    /// Adds a commit of what `member` has processed, and returns its index. Adds none unless the member owns the
    /// partition and has received records from it.
    pub(crate) fn begin_commit(&mut self, member: u64, first_unfinished: Option<Offset>) -> Option<usize> {
        if self.owner != Some(member) {
            return None;
        }
        let Some(progress) = self.progress.get(&member) else {
            // The member has started at one of these commits, and may have passed a transaction marker since.
            for commit in &mut self.commits[self.acknowledged_index_at_assignment.unwrap_or(0)..] {
                *commit = Commit::Position(commit.offset());
            }
            return None;
        };
        let commit = Commit::Position(progress.processed_position(first_unfinished));
        if self.commits.last() != Some(&commit) {
            self.commits.push(commit);
        }
        Some(self.commits.len() - 1)
    }

    /// Returns the progress of a member. If it has none yet, checks that it can have started at or before `first`.
    pub(crate) fn start_progress(&mut self, member: u64, first: Offset) -> &mut Progress {
        let allowed = self.allowed_commits(self.acknowledged_index_at_assignment);
        self.progress.entry(member).or_insert_with(|| {
            let start = allowed.iter().map(|commit| commit.offset()).filter(|offset| *offset <= first).max();
            let start = start.unwrap_or_else(|| {
                panic!("lost commit: member {member:x} resumes at {first}, not at one of {allowed:?}")
            });
            Progress::new(start)
        })
    }

    pub(crate) fn acknowledge(&mut self, index: usize) {
        self.acknowledged_index = self.acknowledged_index.max(Some(index));
    }

    /// Checks that every record below a committed offset was processed.
    pub(crate) fn check_processed_below(&self, committed: Offset, log: &CommittedLog) {
        let mut records = log.required_entries(Offset::ZERO..committed, ReadCommitted, /* is compacted */ false);
        let unprocessed = records.find(|entry| !self.processed.contains(&entry.offset));
        assert!(unprocessed.is_none(), "the committed offset {committed} passes the unprocessed {unprocessed:?}");
    }
}

/// What a member has received from a partition since its last assignment or seek.
#[derive(Debug)]
pub(crate) struct Progress {
    /// The fetch position.
    pub(crate) position: Offset,
    /// The offsets of the records that the next poll or commit confirms.
    pub(crate) unconfirmed: Vec<Offset>,
    /// Whether a revocation shows that the member has committed its progress. A seek can follow the final commit, and
    /// a poll before the one that revokes can report that this commit has failed.
    pub(crate) is_final_commit_certain: bool,
}

impl Progress {
    pub(crate) const fn new(position: Offset) -> Self {
        Self { position, unconfirmed: Vec::new(), is_final_commit_certain: false }
    }

    /// Returns the offset of the first unprocessed record, or the fetch position if there is none.
    pub(crate) fn processed_position(&self, first_unfinished: Option<Offset>) -> Offset {
        first_unfinished.or(self.unconfirmed.first().copied()).unwrap_or(self.position)
    }
}
