//! Runs the quorum conformance suite on `SingleNodeQuorum`, and checks that the suite detects contract violations.

use std::collections::VecDeque;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use taffrail::clock::MonotonicTime;
use taffrail::testkit::quorum::{
    Entry, EntryId, InvalidMessage, MetadataQuorum, NotLeader, Output, Persist, PersistSeq, QuorumStatus, RaftLog,
    Role, SingleNodeQuorum,
};
use taffrail::types::{LeaderEpoch, NodeId};
use taffrail::{Error, Offset};

use super::single_voter::quorum_suite;
use crate::support::seeds;

fn single_node(raft_log: &RaftLog) -> SingleNodeQuorum {
    SingleNodeQuorum::restore(NodeId(7), raft_log).unwrap()
}

#[test]
fn single_node_quorum_conforms() {
    quorum_suite(seeds(), &|raft_log, _| Box::new(single_node(raft_log)));
}

/// A violation of the `MetadataQuorum` contract.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    None,
    CommitsBeforeSync,
    RepeatsCommits,
    SkipsCommits,
    EmitsEmptyCommit,
    OmitsVote,
    AnnouncesTwice,
    ReusesEpoch,
    LeadsBeforeCommits,
    LeadsBeforeSync,
    AcceptsAnyEpoch,
    IgnoresStorageErrors,
    HidesStorageErrors,
    AppliesInvalidMessages,
    LosesEntries,
    ReordersEntries,
    TruncatesPayloads,
    ReportsUnsyncedEpoch,
    NeverLeads,
    RepeatsPersistSeq,
}

/// The epoch that [`Defect::ReusesEpoch`] always announces.
const REUSED_EPOCH: LeaderEpoch = LeaderEpoch(1);
/// An epoch that the inner quorum never has, so it rejects any proposal in this epoch.
const UNKNOWN_EPOCH: LeaderEpoch = LeaderEpoch(i32::MAX);

/// A `SingleNodeQuorum` with one injected defect.
#[derive(Debug)]
struct FaultyQuorum {
    inner: SingleNodeQuorum,
    defect: Defect,
    queued: VecDeque<Output>,
    last_seq: PersistSeq,
    failed: bool,
    /// Added to the epoch in the status, to simulate a state change caused by an invalid message.
    epoch_skew: i32,
}

impl FaultyQuorum {
    fn new(defect: Defect, raft_log: &RaftLog) -> Self {
        let last_seq = PersistSeq::default();
        Self { inner: single_node(raft_log), defect, queued: VecDeque::new(), last_seq, failed: false, epoch_skew: 0 }
    }

    fn tamper_with_persist(&mut self, mut persist: Persist) -> Persist {
        self.last_seq = persist.seq;
        match self.defect {
            Defect::CommitsBeforeSync => self.inner.on_synced(persist.seq),
            Defect::LeadsBeforeSync if persist.hard_state.is_some() => self.inner.on_synced(persist.seq),
            Defect::OmitsVote => persist.hard_state = None,
            Defect::LosesEntries => {
                persist.entries.pop();
            }
            Defect::ReordersEntries => swap_payloads(&mut persist.entries),
            Defect::TruncatesPayloads => {
                persist.entries.iter_mut().for_each(|entry| entry.payload = entry.payload.slice(1..));
            }
            Defect::ReusesEpoch => persist.entries.iter_mut().for_each(|entry| entry.epoch = REUSED_EPOCH),
            Defect::RepeatsPersistSeq => persist.seq.0 = persist.seq.0.min(2),
            _ => {}
        }
        persist
    }

    fn tamper_with_commit(&mut self, range: Range<Offset>) -> Output {
        match self.defect {
            Defect::RepeatsCommits => self.queued.push_back(Output::committed(range.clone())),
            Defect::EmitsEmptyCommit => self.queued.push_back(Output::committed(range.end..range.end)),
            Defect::SkipsCommits if range.end.0 - range.start.0 > 1 => {
                return Output::committed(range.start.plus(1)..range.end);
            }
            Defect::LeadsBeforeCommits => {
                if let Some(leadership @ Output::Leadership { .. }) = self.inner.poll() {
                    self.queued.push_back(Output::committed(range));
                    return leadership;
                }
            }
            _ => {}
        }
        Output::committed(range)
    }
}

fn swap_payloads(entries: &mut [Entry]) {
    if let [first, .., last] = entries {
        std::mem::swap(&mut first.payload, &mut last.payload);
    }
}

impl MetadataQuorum for FaultyQuorum {
    fn tick(&mut self, now: MonotonicTime) {
        self.inner.tick(now);
    }

    fn step(&mut self, from: NodeId, message: &[u8]) -> Result<(), InvalidMessage> {
        self.epoch_skew += i32::from(self.defect == Defect::AppliesInvalidMessages);
        self.inner.step(from, message)
    }

    fn propose(&mut self, epoch: LeaderEpoch, batch: Bytes) -> Result<Offset, NotLeader> {
        let current_epoch = self.inner.status().epoch;
        let effective_epoch = match self.defect {
            Defect::AcceptsAnyEpoch => current_epoch,
            Defect::ReusesEpoch if epoch == REUSED_EPOCH => current_epoch,
            Defect::ReusesEpoch => UNKNOWN_EPOCH,
            _ => epoch,
        };
        self.inner.propose(effective_epoch, batch)
    }

    fn resign(&mut self, epoch: LeaderEpoch, successor: Option<NodeId>) {
        self.inner.resign(epoch, successor);
    }

    fn on_snapshot_created(&mut self, last_included: EntryId, snapshot: Bytes) {
        self.inner.on_snapshot_created(last_included, snapshot);
    }

    fn on_synced(&mut self, seq: PersistSeq) {
        self.inner.on_synced(seq);
    }

    fn on_storage_error(&mut self, cause: Error) {
        self.failed = true;
        if self.defect != Defect::IgnoresStorageErrors {
            self.inner.on_storage_error(cause);
        }
    }

    fn poll(&mut self) -> Option<Output> {
        if let Some(output) = self.queued.pop_front() {
            return Some(output);
        }
        match self.inner.poll()? {
            Output::Persist(persist) => Some(Output::Persist(self.tamper_with_persist(persist))),
            Output::Committed { range, .. } => Some(self.tamper_with_commit(range)),
            Output::Leadership { .. } if self.defect == Defect::NeverLeads => None,
            Output::Leadership { leader, .. } if self.defect == Defect::ReusesEpoch => {
                Some(Output::leadership(REUSED_EPOCH, leader))
            }
            leadership @ Output::Leadership { .. } if self.defect == Defect::AnnouncesTwice => {
                self.queued.push_back(leadership.clone());
                Some(leadership)
            }
            other => Some(other),
        }
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        self.inner.deadline()
    }

    fn status(&self) -> QuorumStatus {
        let mut status = self.inner.status();
        status.epoch.0 += self.epoch_skew + i32::from(self.defect == Defect::ReportsUnsyncedEpoch);
        if self.failed && self.defect == Defect::HidesStorageErrors {
            status.role = Role::Follower;
            status.error = None;
        }
        status
    }
}

/// Returns the suite's panic message for `defect`, or `None` if the suite passes.
fn suite_failure(defect: Defect) -> Option<String> {
    let run = || quorum_suite(0..200, &|raft_log, _| Box::new(FaultyQuorum::new(defect, raft_log)));
    let panic = catch_unwind(AssertUnwindSafe(run)).err()?;
    Some(panic.downcast_ref::<String>().cloned().unwrap_or_default())
}

#[test]
fn suite_detects_each_defect() {
    assert_eq!(suite_failure(Defect::None), None);
    // Each defect with part of the expected failure message. A leading number refers to a rule in the documentation of
    // `MetadataQuorum`.
    let cases = [
        (Defect::CommitsBeforeSync, "1: "),
        (Defect::LeadsBeforeSync, "1: "),
        (Defect::ReportsUnsyncedEpoch, "1: "),
        (Defect::RepeatsCommits, "2: commits are gapless"),
        (Defect::SkipsCommits, "2: commits are gapless"),
        (Defect::EmitsEmptyCommit, "2: commits are gapless"),
        (Defect::OmitsVote, "1: an epoch must be synced"),
        (Defect::AnnouncesTwice, "3: an epoch is announced once"),
        (Defect::ReusesEpoch, "3: an epoch is"),
        (Defect::LeadsBeforeCommits, "4: leadership is announced after"),
        (Defect::AcceptsAnyEpoch, "4: a proposal must be rejected"),
        (Defect::IgnoresStorageErrors, "6: there must be no output"),
        (Defect::HidesStorageErrors, "6: the status must report a storage fault"),
        (Defect::AppliesInvalidMessages, "6: a malformed peer message"),
        (Defect::LosesEntries, "1: an entry must be synced"),
        (Defect::ReordersEntries, "7: proposals must be persisted unchanged"),
        (Defect::TruncatesPayloads, "7: proposals must be persisted unchanged"),
        (Defect::NeverLeads, "a single voter must become leader"),
        (Defect::RepeatsPersistSeq, "persist sequence numbers must be consecutive"),
    ];
    for (defect, rule) in cases {
        let message = suite_failure(defect).unwrap_or_else(|| panic!("{defect:?} was not detected"));
        assert!(message.contains(rule), "{defect:?}: {message}");
    }
}
