//! Single-node conformance suite for [`MetadataQuorum`].
//!
//! A seeded harness drives the implementation under test (the *engine*) through writes, syncs, crashes, storage faults
//! and restarts, and checks every output. Each write passes through three stages:
//!
//! 1. `pending_writes`: requested by the engine. A crash keeps only a prefix of these.
//! 2. `disk`: durable, even if the node crashes before notifying the engine.
//! 3. `synced_log`: reported to the engine as synced. The engine may rely only on these.
//!
//! The numbers in failure messages refer to the rules documented on [`MetadataQuorum`].

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use fastrand::Rng;
use taffrail::clock::MonotonicTime;
use taffrail::error::Error;
use taffrail::testkit::quorum::{
    Entry, EntryId, MetadataQuorum, Output, Persist, PersistSeq, RaftLog, RaftLogLoader, RaftRecord, Role,
};
use taffrail::types::{LeaderEpoch, NodeId, Offset};

/// Creates an engine from a recovered log and a random seed.
type RestoreFn<'a> = &'a dyn Fn(&RaftLog, u64) -> Box<dyn MetadataQuorum>;

/// The number of random steps per seed.
const STEPS: u64 = 120;
/// Without faults, the engine must make progress within this many rounds.
const MAX_ROUNDS: u32 = 10_000;

/// Checks that a single-voter engine satisfies the [`MetadataQuorum`] contract.
///
/// Each seed runs a random sequence of proposals, late and duplicate sync notifications, crashes, snapshots, storage
/// faults, resignations and malformed peer messages. `restore` creates the engine from a recovered log and a seed for
/// its own randomness.
///
/// # Panics
///
/// Panics at the first violation, naming the rule and the seed.
pub(super) fn quorum_suite(seeds: Range<u64>, restore: &dyn Fn(&RaftLog, u64) -> Box<dyn MetadataQuorum>) {
    for seed in seeds {
        let mut harness = Harness::new(seed, restore);
        for _ in 0..STEPS {
            harness.random_step();
            harness.check_status();
        }
        harness.check_liveness();
    }
}

struct Harness<'a> {
    restore: RestoreFn<'a>,
    seed: u64,
    random: Rng,
    now: MonotonicTime,
    engine: Box<dyn MetadataQuorum>,
    node: NodeId,
    /// Encoded records that survive a crash.
    disk: Vec<Vec<u8>>,
    /// Writes that the engine has requested but that are not yet on disk.
    pending_writes: VecDeque<Persist>,
    /// The log as far as it has been reported as synced.
    synced_log: RaftLog,
    /// The log including all pending writes.
    requested_log: RaftLog,
    /// The sequence number of the latest write that the engine requested.
    seq: PersistSeq,
    /// Accepted proposals that have not yet appeared in a write.
    proposed: VecDeque<Entry>,
    proposal_count: u64,
    /// The index that the engine must report as committed next. A restart resets it to the start of the log.
    next_commit: Offset,
    /// The end of the log at the last restart.
    recovered_end: Offset,
    /// Every entry committed so far, across restarts, from index 0.
    committed: Vec<Entry>,
    /// The epoch that this node currently leads, if any.
    leader_epoch: Option<LeaderEpoch>,
    /// The latest epoch in which this node was leader, across restarts.
    last_led_epoch: Option<LeaderEpoch>,
    /// The epoch and leader in the latest `Output::Leadership`.
    announced: Option<(LeaderEpoch, Option<NodeId>)>,
    max_epoch_seen: LeaderEpoch,
}

impl<'a> Harness<'a> {
    fn new(seed: u64, restore: RestoreFn<'a>) -> Self {
        let engine = restore(&RaftLog::default(), seed);
        let node = engine.status().voters.first().copied().unwrap_or_default().node_id;
        let harness = Self {
            restore,
            seed,
            random: Rng::with_seed(seed),
            now: MonotonicTime::default(),
            engine,
            node,
            disk: Vec::new(),
            pending_writes: VecDeque::new(),
            synced_log: RaftLog::default(),
            requested_log: RaftLog::default(),
            seq: PersistSeq::default(),
            proposed: VecDeque::new(),
            proposal_count: 0,
            next_commit: Offset::ZERO,
            recovered_end: Offset::ZERO,
            committed: Vec::new(),
            leader_epoch: None,
            last_led_epoch: None,
            announced: None,
            max_epoch_seen: LeaderEpoch::default(),
        };
        harness.check(harness.engine.status().voters.len() == 1, "this suite requires an engine with a single voter");
        harness
    }

    fn check(&self, condition: bool, rule: &str) {
        assert!(condition, "seed {}: {rule}; quorum status: {:?}", self.seed, self.engine.status());
    }

    fn random_step(&mut self) {
        match self.random.u64(..16) {
            0..=4 => self.propose(),
            5..=7 => self.handle_outputs(),
            8..=10 => self.sync(),
            11 => self.report_stale_sync(),
            12 => self.send_garbage(),
            13 => self.snapshot(),
            14 => self.resign_or_fail(),
            _ => self.crash(),
        }
    }

    fn propose(&mut self) {
        self.proposal_count += 1;
        let payload = Bytes::from(format!("proposal {}", self.proposal_count));
        let Some(epoch) = self.leader_epoch else {
            self.check_proposal_rejected(LeaderEpoch(i32::MAX));
            return;
        };
        match self.engine.propose(epoch, payload.clone()) {
            Ok(index) => {
                let expected_index = match self.proposed.back() {
                    Some(last) => last.index.plus(1),
                    None => self.requested_log.end_index(),
                };
                self.check(index == expected_index, "7: a proposal must get the next index");
                self.proposed.push_back(Entry::new(index, epoch, payload));
            }
            Err(_) => self.check(false, "7: a leader must accept proposals for its epoch"),
        }
        self.check_proposal_rejected(LeaderEpoch(epoch.0 - 1));
        self.check_proposal_rejected(LeaderEpoch(epoch.0 + 1));
    }

    /// Proposes in an epoch in which this node is not the leader.
    fn check_proposal_rejected(&mut self, epoch: LeaderEpoch) {
        let rejected = self.engine.propose(epoch, Bytes::from_static(b"of another epoch")).is_err();
        self.check(rejected, "4: a proposal must be rejected unless this node leads its epoch");
    }

    fn handle_outputs(&mut self) {
        while let Some(output) = self.engine.poll() {
            match output {
                Output::Persist(persist) => self.on_persist(persist),
                Output::Committed { range, .. } => self.on_committed(range),
                Output::Leadership { epoch, leader, .. } => self.on_leadership(epoch, leader),
                other => panic!("seed {}: unexpected output from a single voter: {other:?}", self.seed),
            }
        }
    }

    fn on_persist(&mut self, persist: Persist) {
        self.check(persist.seq.0 == self.seq.0 + 1, "persist sequence numbers must be consecutive");
        self.seq = persist.seq;
        for entry in persist.entries.iter().filter(|entry| !entry.payload.is_empty()) {
            let proposed = self.proposed.pop_front();
            self.check(proposed.as_ref() == Some(entry), "7: proposals must be persisted unchanged and in order");
        }
        let result = self.requested_log.apply_write(&persist);
        self.check(result.is_ok(), &format!("a write must be consistent with the log: {result:?}"));
        self.pending_writes.push_back(persist);
    }

    fn on_committed(&mut self, range: Range<Offset>) {
        self.check(
            range.start == self.next_commit && range.start < range.end,
            "2: commits are gapless and report each index once",
        );
        self.check(range.end <= self.synced_log.end_index(), "1: an entry must be synced before it is committed");
        self.next_commit = range.end;
        for index in (range.start.0..range.end.0).map(Offset) {
            let entry = self.synced_log.entry(index).cloned();
            let position = usize::try_from(index.0).unwrap_or(usize::MAX);
            if let Some(previous) = self.committed.get(position) {
                self.check(entry.as_ref() == Some(previous), "2: a committed entry must never change");
            } else if let Some(entry) = entry {
                self.committed.push(entry);
            }
        }
    }

    fn on_leadership(&mut self, epoch: LeaderEpoch, leader: Option<NodeId>) {
        if let Some((last_epoch, last_leader)) = self.announced {
            let names_the_leader = epoch == last_epoch && last_leader.is_none() && leader.is_some();
            self.check(
                epoch > last_epoch || names_the_leader,
                "3: an epoch is announced once, and again only to name its leader",
            );
        }
        self.announced = Some((epoch, leader));
        if leader == Some(self.node) {
            self.leader_epoch = Some(epoch);
            self.check_election(epoch);
            self.last_led_epoch = Some(epoch);
        } else {
            self.leader_epoch = None;
        }
    }

    /// Checks that this node may become the leader of `epoch`.
    fn check_election(&self, epoch: LeaderEpoch) {
        if let Some(last_led_epoch) = self.last_led_epoch {
            self.check(last_led_epoch < epoch, "3: an epoch is never led twice, even across restarts");
        }
        self.check(self.synced_log.hard_state().epoch >= epoch, "1: an epoch must be synced before the node leads it");
        let required_commit = self.recovered_end.max(Offset(self.committed.len() as u64));
        self.check(self.next_commit >= required_commit, "4: leadership is announced after every earlier commit");
    }

    /// Makes some pending writes durable. Then either notifies the engine or, sometimes, crashes without notifying it.
    fn sync(&mut self) {
        let count = self.random.u64(..=self.pending_writes.len() as u64);
        let crashes = self.random.u64(..8) == 0;
        for _ in 0..count {
            let Some(persist) = self.pending_writes.pop_front() else { break };
            self.write_to_disk(&persist);
            if !crashes {
                let result = self.synced_log.apply_write(&persist);
                self.check(result.is_ok(), "a write must be consistent with the log");
            }
        }
        if crashes {
            self.restart();
        } else {
            self.report_synced();
        }
    }

    fn write_to_disk(&mut self, persist: &Persist) {
        self.disk.extend(RaftRecord::from_persist(persist).iter().map(RaftRecord::encode));
    }

    /// Returns the sequence number of the oldest pending write, or of the next write if none is pending.
    fn first_unsynced_seq(&self) -> u64 {
        match self.pending_writes.front() {
            Some(persist) => persist.seq.0,
            None => self.seq.0 + 1,
        }
    }

    /// Reports the latest synced write, even if it has already been reported.
    fn report_synced(&mut self) {
        let first_unsynced = self.first_unsynced_seq();
        self.engine.on_synced(PersistSeq(first_unsynced - 1));
    }

    /// Delivers an earlier sync notification out of order.
    fn report_stale_sync(&mut self) {
        let first_unsynced = self.first_unsynced_seq();
        let stale_seq = self.random.u64(..first_unsynced.max(1));
        self.engine.on_synced(PersistSeq(stale_seq));
        self.handle_outputs();
    }

    fn send_garbage(&mut self) {
        let length = self.random.u64(..40);
        let message: Vec<u8> = (0..length).map(|_| self.random.u64(..256).to_le_bytes()[0]).collect();
        let before = format!("{:?}", self.engine.status());
        // The engine may reject a message from an unknown node or ignore it as stale, but its state must not change.
        let unknown_node = NodeId(self.node.0.wrapping_add(1));
        let _ = self.engine.step(unknown_node, &message);
        self.check(
            before == format!("{:?}", self.engine.status()),
            "6: a malformed peer message must not change the state",
        );
        self.tick();
    }

    fn tick(&mut self) {
        let deadline = self.engine.deadline().unwrap_or_default();
        self.now = MonotonicTime(self.now.0.max(deadline.0) + self.random.u64(..1_000_000));
        self.engine.tick(self.now);
    }

    fn snapshot(&mut self) {
        let committed = self.next_commit.0.saturating_sub(self.synced_log.start_index().0);
        if committed == 0 {
            return;
        }
        let index = Offset(self.synced_log.start_index().0 + self.random.u64(..committed));
        let Some(entry) = self.synced_log.entry(index) else { return };
        let entry_id = entry.id();
        self.record_snapshot(entry_id);
        // Sometimes also drop the records that the snapshot has made obsolete, as a real node does.
        if self.pending_writes.is_empty() && self.random.u64(..2) == 0 {
            self.disk = self.synced_log.records().map(|record| record.encode()).collect();
        }
        self.engine.on_snapshot_created(entry_id, Bytes::new());
    }

    fn record_snapshot(&mut self, entry_id: EntryId) {
        let record = self.synced_log.snapshot_marker(entry_id);
        self.disk.push(record.encode());
        for raft_log in [&mut self.synced_log, &mut self.requested_log] {
            raft_log.apply(record.clone()).expect("a committed entry should still be in the log");
        }
    }

    fn resign_or_fail(&mut self) {
        if self.random.u64(..3) == 0 {
            self.inject_storage_fault();
            return;
        }
        if let Some(epoch) = self.leader_epoch {
            self.engine.resign(LeaderEpoch(epoch.0 - 1), None);
            self.check(self.engine.status().role == Role::Leader, "resigning a stale epoch must have no effect");
            self.engine.resign(epoch, None);
            self.leader_epoch = None;
            self.check_proposal_rejected(epoch);
        }
    }

    fn inject_storage_fault(&mut self) {
        self.engine.on_storage_error(Error::timed_out());
        self.engine.on_synced(self.seq);
        self.now = self.now.after(std::time::Duration::from_secs(3_600));
        self.engine.tick(self.now);
        let silent = self.engine.poll().is_none();
        self.check(silent, "6: there must be no output after a storage fault");
        self.check_proposal_rejected(self.leader_epoch.unwrap_or_default());
        let status = self.engine.status();
        self.check(status.error.is_some() && status.role == Role::Stopped, "6: the status must report a storage fault");
        self.crash();
    }

    /// Restarts after a random prefix of the pending writes has reached the disk.
    fn crash(&mut self) {
        let surviving = self.random.u64(..=self.pending_writes.len() as u64);
        for _ in 0..surviving {
            let Some(persist) = self.pending_writes.pop_front() else { break };
            self.write_to_disk(&persist);
        }
        self.restart();
    }

    fn replay_disk(&self) -> Result<RaftLog, String> {
        let mut loader = RaftLogLoader::default();
        for record in &self.disk {
            loader.replay_record(record)?;
        }
        loader.finish()
    }

    fn restart(&mut self) {
        let raft_log = self.replay_disk();
        self.check(raft_log.is_ok(), &format!("the engine's writes must be replayable: {raft_log:?}"));
        self.synced_log = raft_log.unwrap_or_default();
        self.check(
            self.synced_log.end_index().0 >= self.committed.len() as u64,
            "1: committed entries must survive a restart",
        );
        self.requested_log = self.synced_log.clone();
        self.pending_writes.clear();
        self.proposed.clear();
        self.seq = PersistSeq::default();
        self.next_commit = self.synced_log.start_index();
        self.recovered_end = self.synced_log.end_index();
        self.leader_epoch = None;
        self.announced = None;
        let engine_seed = self.random.u64(..u64::MAX);
        self.engine = (self.restore)(&self.synced_log, engine_seed);
    }

    fn check_status(&mut self) {
        let status = self.engine.status();
        self.check(status.epoch >= self.max_epoch_seen, "3: the epoch must not decrease");
        self.check(
            status.epoch <= self.synced_log.hard_state().epoch,
            "1: an epoch must be synced before the status reports it",
        );
        self.check(
            status.high_watermark >= self.next_commit,
            "2: the commit index must cover all entries reported as committed",
        );
        self.check(status.error.is_none(), "6: the status must not report a fault unless storage failed");
        self.max_epoch_seen = status.epoch;
    }

    /// Stops injecting faults, and checks that the node becomes leader and commits every proposal.
    fn check_liveness(&mut self) {
        self.run_until(
            |harness| harness.leader_epoch.is_some(),
            "a single voter must become leader when there are no faults",
        );
        self.propose();
        let end = match self.proposed.back() {
            Some(last) => last.index.plus(1),
            None => Offset::ZERO,
        };
        self.run_until(|harness| harness.next_commit >= end, "7: proposals must be committed when there are no faults");
        self.check(self.proposed.is_empty(), "7: proposals must be persisted when there are no faults");
    }

    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool, rule: &str) {
        for _ in 0..MAX_ROUNDS {
            if is_done(self) {
                return;
            }
            self.handle_outputs();
            while let Some(persist) = self.pending_writes.pop_front() {
                self.write_to_disk(&persist);
                let result = self.synced_log.apply_write(&persist);
                self.check(result.is_ok(), "a write must be consistent with the log");
            }
            self.report_synced();
            self.handle_outputs();
            self.check_status();
            self.tick();
        }
        self.check(false, rule);
    }
}
