//! Delays the quorum's outputs until the writes to the Raft log that precede them are synced.
//!
//! The `raft` crate is told that each write is durable as soon as it is requested. That is safe because no message,
//! commit or leadership change that follows from the write leaves the [`Outbox`] before the sync.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::metadata::quorum::{Entry, EntryId, HardState, Output, Persist, PersistSeq, RaftLog, VoterSet};
use crate::types::{LeaderEpoch, NodeId, Offset};

/// New messages are dropped while this many outputs are waiting for a sync. Raft retransmits them.
const MAX_WAITING: usize = 4096;

/// The state that the quorum announces to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Announcement {
    pub(super) epoch: LeaderEpoch,
    pub(super) leader: Option<NodeId>,
    pub(super) high_watermark: Offset,
}

enum Waiting {
    Message(NodeId, Bytes),
    Announcement(Announcement),
}

pub(super) struct Outbox {
    /// [`Output::Persist`] and [`Output::Restore`], which never wait.
    writes: VecDeque<Output>,
    /// The other outputs, each with the write that it waits for.
    waiting: VecDeque<(PersistSeq, Waiting)>,
    last_queued: PersistSeq,
    /// The latest write that `poll` has returned.
    last_emitted: PersistSeq,
    last_synced: PersistSeq,
    /// The most recently queued announcement, which may still be waiting for a sync.
    latest: Announcement,
    /// The state that `poll` has reported to the node.
    announced: Announcement,
}

impl Outbox {
    pub(super) fn new(log: &RaftLog) -> Self {
        let announced = Announcement { epoch: log.hard_state().epoch, leader: None, high_watermark: log.start_index() };
        Self {
            writes: VecDeque::new(),
            waiting: VecDeque::new(),
            last_queued: PersistSeq(0),
            last_emitted: PersistSeq(0),
            last_synced: PersistSeq(0),
            latest: announced,
            announced,
        }
    }

    /// Returns the state that has been reported to the node so far.
    pub(super) const fn announced(&self) -> Announcement {
        self.announced
    }

    /// Applies a write to `log` and asks the node to store it.
    pub(super) fn persist(
        &mut self,
        log: &mut RaftLog,
        hard_state: HardState,
        entries: Vec<Entry>,
    ) -> Result<(), String> {
        let hard_state = if hard_state == log.hard_state() { None } else { Some(hard_state) };
        if hard_state.is_none() && entries.is_empty() {
            return Ok(());
        }
        let persist = Persist { seq: PersistSeq(self.last_queued.0 + 1), hard_state, entries };
        log.apply_write(&persist)?;
        self.last_queued = persist.seq;
        self.writes.push_back(Output::Persist(persist));
        Ok(())
    }

    pub(super) fn restore(&mut self, last_included: EntryId, voter_set: Option<VoterSet>, snapshot: Bytes) {
        self.writes.push_back(Output::Restore { last_included, voter_set, snapshot });
        self.on_snapshot(last_included);
    }

    /// Ensures that the entries in a snapshot are not announced as committed, because the node no longer has them.
    pub(super) fn on_snapshot(&mut self, last_included: EntryId) {
        self.announced.high_watermark = self.announced.high_watermark.max(last_included.index.plus(1));
    }

    pub(super) fn send(&mut self, to: NodeId, message: Bytes) {
        if self.waiting.len() < MAX_WAITING {
            self.waiting.push_back((self.last_queued, Waiting::Message(to, message)));
        }
    }

    pub(super) fn announce(&mut self, announcement: Announcement) {
        if announcement != self.latest {
            self.latest = announcement;
            self.waiting.push_back((self.last_queued, Waiting::Announcement(announcement)));
        }
    }

    pub(super) fn on_synced(&mut self, seq: PersistSeq) {
        // The node cannot have synced a write that it has not received yet.
        let synced = seq.min(self.last_emitted);
        self.last_synced = self.last_synced.max(synced);
    }

    pub(super) fn poll(&mut self) -> Option<Output> {
        if let Some(write) = self.writes.pop_front() {
            if let Output::Persist(persist) = &write {
                self.last_emitted = persist.seq;
            }
            return Some(write);
        }
        loop {
            let (seq, next) = self.waiting.pop_front_if(|(seq, _)| *seq <= self.last_synced)?;
            match next {
                Waiting::Message(to, message) => return Some(Output::Send { to, message }),
                Waiting::Announcement(Announcement { epoch, leader, high_watermark }) => {
                    if high_watermark > self.announced.high_watermark {
                        // Report the commit first, and put the announcement back so that the next call reports any
                        // leadership change in it.
                        self.waiting.push_front((seq, next));
                        let start = self.announced.high_watermark;
                        self.announced.high_watermark = high_watermark;
                        return Some(Output::Committed { range: start..high_watermark });
                    }
                    if epoch != self.announced.epoch || leader != self.announced.leader {
                        self.announced.epoch = epoch;
                        self.announced.leader = leader;
                        return Some(Output::Leadership { epoch, leader });
                    }
                }
            }
        }
    }
}
