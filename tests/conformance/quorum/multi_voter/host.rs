//! A simulated node: one instance of the `MetadataQuorum` under test, and a disk that loses unsynced writes on a
//! restart.
//!
//! The numbers in failure messages refer to the rules documented on `MetadataQuorum`.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use taffrail::error::{Error, LogDirProblem};
use taffrail::testkit::quorum::{
    MetadataQuorum, Output, Persist, PersistSeq, QuorumContext, QuorumFactory, RaftLog, RaftLogLoader, RaftRecord,
    ReplicaKey,
};
use taffrail::types::{LeaderEpoch, NodeId, Offset};

use super::history::{History, check};

pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_millis(100);
/// Small enough that snapshots and some entries need several messages.
pub(super) const MAX_MESSAGE_BYTES: usize = 256;

/// The state that survives a power failure.
#[derive(Clone)]
pub(super) struct Disk {
    pub(super) key: ReplicaKey,
    initial_voters: Vec<NodeId>,
    records: Vec<Vec<u8>>,
    snapshot: Bytes,
}

impl Disk {
    pub(super) const fn new(key: ReplicaKey, initial_voters: Vec<NodeId>) -> Self {
        Self { key, initial_voters, records: Vec::new(), snapshot: Bytes::new() }
    }

    pub(super) fn append(&mut self, record: &RaftRecord) {
        self.records.push(record.encode());
    }
}

/// A running node: the quorum under test, its disk, and the state needed to check its outputs.
pub(super) struct Host {
    pub(super) quorum: Box<dyn MetadataQuorum>,
    pub(super) disk: Disk,
    /// The log including the unsynced writes.
    log: RaftLog,
    unsynced: VecDeque<Persist>,
    last_seq: PersistSeq,
    /// The index that the quorum must report as committed next.
    pub(super) next_commit: Offset,
    /// The epoch and the leader in the latest `Output::Leadership`.
    announced: Option<(LeaderEpoch, Option<NodeId>)>,
    /// The lowest epoch that the quorum may still announce.
    min_epoch: LeaderEpoch,
}

impl Host {
    pub(super) fn start(disk: Disk, factory: &QuorumFactory, seed: u64) -> Result<Self, String> {
        let mut loader = RaftLogLoader::default();
        for record in &disk.records {
            loader.replay_record(record)?;
        }
        let log = loader.finish()?;
        let mut context = QuorumContext::new(disk.key, &disk.initial_voters, &log, seed);
        context.snapshot = disk.snapshot.clone();
        context.election_timeout = ELECTION_TIMEOUT;
        context.max_message_bytes = MAX_MESSAGE_BYTES;
        let quorum = factory(&context)?;
        Ok(Self {
            quorum,
            disk,
            unsynced: VecDeque::new(),
            last_seq: PersistSeq(0),
            next_commit: log.start_index(),
            announced: None,
            min_epoch: log.hard_state().epoch,
            log,
        })
    }

    /// Returns the latest announced epoch if this node is its leader. Other nodes may already be in a later epoch.
    pub(super) fn led_epoch(&self) -> Option<LeaderEpoch> {
        let (epoch, leader) = self.announced?;
        if leader == Some(self.disk.key.node_id) { Some(epoch) } else { None }
    }

    /// Makes up to `count` writes durable.
    pub(super) fn sync(&mut self, count: usize, history: &mut History) {
        let count = count.min(self.unsynced.len());
        for persist in self.unsynced.drain(..count) {
            for record in RaftRecord::from_persist(&persist) {
                self.disk.append(&record);
            }
            history.on_synced(self.disk.key, &persist);
            self.quorum.on_synced(persist.seq);
        }
    }

    /// Takes a snapshot that covers all committed entries except the last `retained` entries.
    pub(super) fn take_snapshot(&mut self, retained: u64, history: &mut History) -> Result<(), String> {
        let Some(index) = self.next_commit.0.checked_sub(retained + 1) else { return Ok(()) };
        let Some(entry) = self.log.entry(Offset(index)) else { return Ok(()) };
        let id = entry.id();
        let snapshot = Bytes::copy_from_slice(history.snapshot(id.index));
        self.store_snapshot(self.log.snapshot_marker(id), snapshot.clone(), history)?;
        self.disk.records = self.log.records().map(|record| record.encode()).collect();
        self.quorum.on_snapshot_created(id, snapshot);
        Ok(())
    }

    fn store_snapshot(&mut self, record: RaftRecord, snapshot: Bytes, history: &mut History) -> Result<(), String> {
        self.sync(usize::MAX, history);
        self.disk.append(&record);
        self.disk.snapshot = snapshot;
        self.log.apply(record)
    }

    /// Checks and handles all outputs, and returns the messages to send.
    pub(super) fn poll(&mut self, history: &mut History) -> Result<Vec<(NodeId, Bytes)>, String> {
        let mut messages = Vec::new();
        while let Some(output) = self.quorum.poll() {
            match output {
                Output::Persist(persist) => {
                    check(persist.seq.0 == self.last_seq.0 + 1, "persist sequence numbers must be consecutive")?;
                    self.last_seq = persist.seq;
                    self.log.apply_write(&persist)?;
                    history.on_written(&persist);
                    self.unsynced.push_back(persist);
                }
                Output::Send { to, message, .. } => {
                    check(message.len() <= MAX_MESSAGE_BYTES, "5: a message must not exceed the maximum size")?;
                    messages.push((to, message));
                }
                Output::Committed { range, .. } => self.on_committed(range, history)?,
                Output::Restore { last_included, voter_set, snapshot, .. } => {
                    check(last_included.index >= self.next_commit, "2: a snapshot must not undo a commit")?;
                    history.check_snapshot(last_included.index, voter_set.as_ref(), &snapshot)?;
                    self.store_snapshot(RaftRecord::Snapshot(last_included, voter_set), snapshot, history)?;
                    self.next_commit = last_included.index.plus(1);
                }
                Output::Leadership { epoch, leader, .. } => self.on_leadership(epoch, leader, history)?,
                other => return Err(format!("unknown output {other:?}")),
            }
        }
        Ok(messages)
    }

    pub(super) fn check_running(&self, history: &History) -> Result<(), String> {
        match self.quorum.status().error {
            // A sole voter cannot tell a forged report of a later voter change from a true one.
            Some(Error::InvalidLogDir { reason: LogDirProblem::OutdatedVoter, .. }) if history.has_forged_messages => {
                Ok(())
            }
            Some(error) => Err(format!("6: only a storage error may stop the quorum: {error}")),
            None => Ok(()),
        }
    }

    fn on_committed(&mut self, range: Range<Offset>, history: &mut History) -> Result<(), String> {
        check(
            range.start == self.next_commit && !range.is_empty(),
            "2: commits are gapless and report each index once",
        )?;
        self.next_commit = range.end;
        for index in range.start.0..range.end.0 {
            let entry = self.log.entry(Offset(index)).ok_or("2: a committed entry must be in the log")?;
            history.check_commit(entry, &self.log)?;
        }
        Ok(())
    }

    fn on_leadership(
        &mut self,
        epoch: LeaderEpoch,
        leader: Option<NodeId>,
        history: &mut History,
    ) -> Result<(), String> {
        check(epoch >= self.min_epoch, "3: the epoch must not decrease")?;
        check(self.announced != Some((epoch, leader)), "3: an announcement must differ from the previous one")?;
        self.min_epoch = epoch;
        self.announced = Some((epoch, leader));
        let Some(leader) = leader else { return Ok(()) };
        history.check_leader(epoch, leader)?;
        if leader == self.disk.key.node_id {
            history.check_election(epoch, leader, &self.log, self.next_commit)?;
        }
        Ok(())
    }
}
