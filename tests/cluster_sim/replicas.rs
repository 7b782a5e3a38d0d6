//! The invariants of one partition: its metadata, and the offsets and records of its replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use taffrail::cluster::replication::IsrChange;
use taffrail::config::Durability;
use taffrail::error::CloseReason;
use taffrail::storage::MemoryStorage;
use taffrail::types::{IsolationLevel, LeaderEpoch, NodeId, PartitionState};
use taffrail::{Error, Offset, Partition, ReadOptions};

use crate::committed_log::{CommittedLog, Entry, Status, local_log_start, read_committed};
use crate::history::History;
use crate::model::Damage;
use crate::plan::{INTERNAL_TOPICS, PartitionId, Plan, WAL};
use crate::trace::Trace;

/// The nodes that may have lost records.
type Damaged = BTreeMap<u32, Damage>;

/// A replica on a running node.
pub(crate) struct Replica {
    pub(crate) partition: Partition,
    storage: MemoryStorage,
    /// The high watermark up to which the records have been checked.
    checked: Offset,
    /// The log end offset at the latest check, or `u64::MAX` before the first check.
    end: Offset,
}

impl Replica {
    pub(crate) fn new(partition: Partition, storage: MemoryStorage) -> Self {
        Self { partition, storage, checked: Offset::ZERO, end: Offset(u64::MAX) }
    }

    pub(crate) fn is_healthy(&self) -> bool {
        !self.storage.is_killed() && self.partition.poison_cause().is_none() && !self.is_moved_away()
    }

    /// Returns `true` if the replica is neither corrupt nor under repair. If this call finds corruption, the node
    /// starts to repair it.
    pub(crate) fn verify(&self) -> bool {
        self.partition.verify().is_ok_and(|ranges| ranges.is_empty())
            // A range in a segment that was deleted since stays listed until the next round of the repair.
            && self.partition.recovery().corrupt_ranges.is_empty()
            && self.partition.try_read(local_log_start(&self.partition), ReadOptions::new()).is_ok()
    }

    fn is_moved_away(&self) -> bool {
        let result = self.partition.try_read(Offset(u64::MAX), ReadOptions::new());
        matches!(result, Err(Error::Closed { reason: CloseReason::ReplicaRemoved, .. }))
    }
}

/// The expected state of one partition, and its replicas on the running nodes.
pub(crate) struct PartitionModel {
    id: PartitionId,
    plan: Plan,
    /// The committed log: everything that the high watermark has ever passed.
    pub(crate) log: CommittedLog,
    /// The highest high watermark that any replica has published.
    pub(crate) visible_end: Offset,
    /// The highest offset that was passed to `delete_records`.
    pub(crate) deleted_below: Offset,
    pub(crate) replicas: BTreeMap<u32, Replica>,
    /// The latest partition epoch that each replica has applied, by node id.
    pub(crate) applied_epochs: BTreeMap<u32, u32>,
    /// The damage that each replica has suffered since it was last opened on a working disk, by node id.
    pub(crate) damage_since_open: Damaged,
    /// The nodes on which this partition has ever been corrupted.
    pub(crate) once_corrupted: BTreeSet<u32>,
    /// Whether the partition was ever offline with only damaged replicas to elect. A replica may rejoin the ISR while it
    /// is being repaired. If it is then the last candidate, the controller cannot rule out a loss and reports one. The
    /// committed log must survive all the same.
    pub(crate) may_report_loss: bool,
    /// Each state that any node has seen, by partition epoch.
    states: BTreeMap<u32, PartitionState>,
    leaders: BTreeMap<LeaderEpoch, Option<NodeId>>,
    /// The nodes without which a record was committed, and that have not been in sync since.
    left_behind: BTreeSet<u32>,
}

impl PartitionModel {
    pub(crate) fn new(id: PartitionId, plan: Plan) -> Self {
        let (log, replicas, applied_epochs, damage_since_open, states, leaders, left_behind) = Default::default();
        Self {
            id,
            plan,
            log,
            visible_end: Offset::ZERO,
            deleted_below: Offset::ZERO,
            replicas,
            applied_epochs,
            damage_since_open,
            once_corrupted: BTreeSet::new(),
            may_report_loss: false,
            states,
            leaders,
            left_behind,
        }
    }

    /// Returns the latest state that any node has seen.
    pub(crate) fn state(&self) -> &PartitionState {
        self.states.values().next_back().unwrap()
    }

    /// Returns the replicas that the controller may elect.
    pub(crate) fn electable(&self) -> impl Iterator<Item = u32> {
        self.state().isr.iter().chain(&self.state().eligible_leaders).map(|node| node.0)
    }

    /// Returns `true` if the controller may rely on the replica, as an electable one or when it compares logs.
    pub(crate) fn may_be_candidate(&self, node: u32) -> bool {
        self.state().replicas.contains(&NodeId(node)) && !self.left_behind.contains(&node)
    }

    /// Returns a node that considers itself the leader, but whose high watermark is behind the committed log. The node
    /// has either been replaced or just been elected.
    pub(crate) fn lagging_leader(&self) -> Option<u32> {
        for (&node, epoch) in &self.applied_epochs {
            let Some(replica) = self.replicas.get(&node) else { continue };
            let is_lagging = replica.partition.high_watermark() < self.log.end();
            if is_lagging && self.states[epoch].leader == Some(NodeId(node)) {
                return Some(node);
            }
        }
        None
    }

    pub(crate) fn allow_deletion(&mut self, before: Offset) {
        self.deleted_below = self.deleted_below.max(before);
    }

    /// Stops checking the replica on `node`. Returns `false` if there was none.
    pub(crate) fn forget_replica(&mut self, node: u32) -> bool {
        self.applied_epochs.remove(&node);
        self.replicas.remove(&node).is_some()
    }

    pub(crate) fn on_state(&mut self, state: &PartitionState, trace: &mut Trace) {
        let id = self.id;
        if let Some(known) = self.states.get(&state.partition_epoch) {
            assert_eq!(known, state, "{id:?} has two states in one partition epoch");
            return;
        }
        let PartitionState { leader, leader_epoch, isr, eligible_leaders, replicas, .. } = state;
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Vec<_>>();
        let replica_ids = ids(replicas);
        let isr_ids = ids(isr);
        let eligible_ids = ids(eligible_leaders);
        trace.log(format_args!(
            "{id:?} has leader {leader:?} in epoch {leader_epoch}, replicas {replica_ids:?}, ISR {isr_ids:?}, \
             ELR {eligible_ids:?}"
        ));
        let first_leader = self.leaders.entry(*leader_epoch).or_insert(*leader);
        assert_eq!(first_leader, leader, "{id:?} has two leaders in one epoch");
        if let Some(leader) = leader {
            assert!(isr.contains(leader), "the leader of {id:?} is not in sync");
        }
        if let Some((_, previous)) = self.states.range(..state.partition_epoch).next_back() {
            assert!(previous.leader_epoch <= *leader_epoch, "the leader epoch of {id:?} decreased");
            self.count_changes(previous, state, trace);
        }
        // Any node may have been in sync in a state that no node has seen.
        let follows_known_state = self.states.contains_key(&state.partition_epoch.wrapping_sub(1));
        self.left_behind.retain(|node| follows_known_state && !isr_ids.contains(node));
        self.states.insert(state.partition_epoch, state.clone());
        let copies = replicas.iter().filter(|node| !self.is_still_copying(**node, state.partition_epoch)).count();
        assert!(
            copies >= self.plan.replication_factor_of(id.0),
            "{id:?} dropped a replica before its replacement was in sync"
        );
    }

    /// Counts the elections and ISR changes between two states of the partition.
    fn count_changes(&self, previous: &PartitionState, state: &PartitionState, trace: &mut Trace) {
        if state.leader != previous.leader
            && let Some(elected) = state.leader
        {
            trace.count("leader changes");
            if INTERNAL_TOPICS.contains(&self.id.0) {
                trace.count("coordinator changes");
            }
            let is_next_state = previous.partition_epoch + 1 == state.partition_epoch;
            if previous.eligible_leaders.contains(&elected) {
                trace.count("elections from the eligible leaders");
            } else if !previous.isr.contains(&elected) && is_next_state {
                trace.count("elections by comparing logs");
            }
        }
        if state.isr.len() < previous.isr.len() {
            trace.count("ISR shrinks");
        }
        if state.isr.len() > previous.isr.len() {
            trace.count("ISR expansions");
        }
    }

    /// Returns `true` if the states up to `partition_epoch` prove that a reassignment added the replica on `node`, and
    /// that it has not been in sync since.
    fn is_still_copying(&self, node: NodeId, partition_epoch: u32) -> bool {
        let states = (0..=partition_epoch).rev().map_while(|epoch| self.states.get(&epoch));
        states.take_while(|state| !state.isr.contains(&node)).any(|state| !state.replicas.contains(&node))
    }

    /// Checks that an accepted ISR change was applied directly to the state that it was based on, with no other change
    /// in between.
    pub(crate) fn on_isr_change_accepted(&self, change: &IsrChange) {
        let Some(next) = self.states.get(&(change.partition_epoch + 1)) else { return };
        let requested = next.replicas.iter().filter(|node| change.isr.iter().any(|(member, _)| member == *node));
        assert!(requested.eq(&next.isr), "{:?} accepted the stale {change:?} after {next:?}", self.id);
    }

    /// Adds the records that a leader is about to commit to the committed log, before compaction or retention can
    /// remove them. Reads the records from an intact follower if they are unreadable on the leader.
    pub(crate) fn on_commit(
        &mut self,
        leader: u32,
        end: Offset,
        isr_size: usize,
        history: &mut History,
        damaged: &Damaged,
    ) {
        let Some(replica) = self.replicas.get(&leader).filter(|replica| replica.is_healthy()) else { return };
        if self.plan.durability == Durability::Auto && isr_size == 1 {
            assert!(
                replica.partition.synced_offset() >= end,
                "the only replica of {:?} commits before a sync",
                self.id
            );
        }
        if end > self.log.end() && self.applied_epochs.get(&leader) == Some(&self.state().partition_epoch) {
            self.left_behind = self.plan.nodes().filter(|node| !self.state().isr.contains(&NodeId(*node))).collect();
        }
        if !self.compare_and_extend(leader, self.log.end()..end, history, damaged) {
            let intact = self.electable().find(|node| !damaged.contains_key(node) && self.replicas.contains_key(node));
            if let Some(follower) = intact {
                self.compare_and_extend(follower, self.log.end()..end, history, damaged);
            }
        }
    }

    /// Returns `true` if the partition is offline, and each of its eligible leaders has lost data.
    fn has_only_damaged_candidates(&self, damaged: &Damaged) -> bool {
        let Some(state) = self.states.values().next_back() else { return false };
        if state.leader.is_some() || state.eligible_leaders.is_empty() {
            return false;
        }
        // Replicas that left a smaller ISR are candidates too, unless one replica suffices for a commit.
        self.plan.min_isr_of(self.id.0) == 1 && self.electable().all(|node| damaged.contains_key(&node))
    }

    /// Checks the replicas that have changed.
    pub(crate) fn check(&mut self, history: &mut History, damaged: &Damaged) {
        let id = self.id;
        if self.has_only_damaged_candidates(damaged) {
            self.may_report_loss = true;
        }
        for node in self.plan.nodes() {
            // A replica that is still catching up starts over if the leader may have removed tombstones meanwhile.
            let may_start_over = self.plan.is_compacted(id.0) && self.electable().all(|other| other != node);
            let Some(replica) = self.replicas.get_mut(&node) else { continue };
            let partition = &replica.partition;
            let checked = replica.checked;
            let high_watermark = partition.high_watermark();
            let end = partition.log_end_offset();
            let is_unchanged = checked == high_watermark && replica.end == end;
            if is_unchanged || !replica.is_healthy() {
                continue;
            }
            let start = partition.log_start_offset();
            let last_stable = partition.last_stable_offset();
            let offsets = [start, last_stable, high_watermark, end];
            assert!(offsets.is_sorted(), "{id:?} on node {node} has the offsets {offsets:?}");
            assert!(
                high_watermark >= checked || damaged.contains_key(&node) || may_start_over,
                "the high watermark of {id:?} on node {node} fell from {checked} to {high_watermark}"
            );
            replica.checked = high_watermark;
            replica.end = end;
            self.visible_end = self.visible_end.max(high_watermark);
            // On a corrupt replica, skip the records that are already in the committed log. Otherwise, this check would
            // find the corruption before the node does.
            let is_corrupt = damaged.get(&node) == Some(&Damage::Corruption);
            let checked = if is_corrupt { checked.max(self.log.end().min(high_watermark)) } else { checked };
            let first = if self.plan.deletes_records(id.0) { checked.max(start) } else { checked };
            // The evicted records are compared when they are uploaded, and on each replica at the end.
            let local_start = local_log_start(partition);
            let first = if local_start > start { first.max(local_start) } else { first };
            let was_compared = self.compare_and_extend(node, first..high_watermark, history, damaged);
            if !was_compared {
                self.replicas.get_mut(&node).unwrap().checked = checked;
            }
            self.check_electable(damaged);
        }
    }

    /// Checks that every replica that may be elected has stored all committed offsets.
    pub(crate) fn check_electable(&self, damaged: &Damaged) {
        let id = self.id;
        let committed = self.log.end();
        for node in self.electable().filter(|node| !damaged.contains_key(node)) {
            let Some(replica) = self.replicas.get(&node) else { continue };
            let stored = match self.plan.durability {
                Durability::Sync => replica.partition.synced_offset(),
                _ => replica.partition.log_end_offset(),
            };
            assert!(
                stored >= committed || !replica.is_healthy(),
                "lost records: {id:?} is committed up to {committed}, but the electable node {node} has stored {stored}"
            );
        }
    }

    /// Compares a replica's records in `offsets` with the committed log, and extends the committed log with the new
    /// ones. Returns `false` if a fault has made the records unreadable.
    fn compare_and_extend(
        &mut self,
        node: u32,
        offsets: Range<Offset>,
        history: &mut History,
        damaged: &Damaged,
    ) -> bool {
        let id = self.id;
        let replica = &self.replicas[&node];
        // A node stops counting as damaged when its last damaged replica is moved away, which it learns only later.
        let may_be_damaged = damaged.contains_key(&node) || !self.state().replicas.contains(&NodeId(node));
        // A verification skips deleted batches, so damage to those stays until a recovery finds it.
        let may_have_deleted_damage =
            self.once_corrupted.contains(&node) && replica.partition.log_start_offset() > Offset::ZERO;
        let may_need_repair = may_be_damaged || may_have_deleted_damage;
        let entries = match Entry::read(&replica.partition, offsets.clone()) {
            Ok(entries) => entries,
            Err(_) if !replica.is_healthy() => return false,
            Err(Error::ReplicaUnderRepair { .. }) if may_need_repair => return false,
            Err(error) => panic!("cannot read {offsets:?} of {id:?} on node {node}: {error}"),
        };
        self.compare_entries(format_args!("on node {node}"), offsets, entries, history);
        true
    }

    /// Compares the `entries` that some `place` has in `offsets` with the committed log, and adds the new ones to it.
    pub(crate) fn compare_entries(
        &mut self,
        place: fmt::Arguments<'_>,
        offsets: Range<Offset>,
        mut entries: Vec<Entry>,
        history: &mut History,
    ) {
        let id = self.id;
        // Elsewhere, an empty batch is what compaction has left of one with records.
        entries.retain(|entry| id == WAL || !entry.is_empty_batch);
        let is_compacted = self.plan.is_compacted(id.0);
        for entry in self.log.required_entries(offsets, IsolationLevel::ReadUncommitted, is_compacted) {
            let position = entries.binary_search_by_key(&entry.offset, |entry| entry.offset);
            assert!(position.is_ok(), "lost records: {id:?} {place} lacks {entry:?}");
        }
        for entry in entries {
            if let Some((known, _)) = self.log.get(entry.offset) {
                assert!(*known == entry, "inconsistent offsets: {id:?} {place} has {entry:?}, not {known:?}");
                continue;
            }
            if let Some(record) = entry.id {
                history.on_committed(record, id, entry.offset);
            }
            for (record, is_commit) in self.log.push(entry) {
                history.on_marker(record, is_commit);
            }
        }
    }

    /// Returns `true` if the only electable replica has corrupt records that were never committed, and that no other
    /// replica has copied. The nodes cannot tell such records from committed ones that several replicas have lost, so
    /// the partition waits until an operator acknowledges the corruption.
    pub(crate) fn awaits_operator(&self) -> bool {
        let electable: Vec<u32> = self.electable().collect();
        let [leader] = electable[..] else { return false };
        let Some(replica) = self.replicas.get(&leader) else { return false };
        let recovery = replica.partition.recovery();
        let Some(first_corrupt) = recovery.corrupt_ranges.first() else { return false };
        let start = first_corrupt.offsets.start;
        let mut followers = self.replicas.iter().filter(|(node, _)| **node != leader);
        start >= self.log.end() && followers.all(|(_, follower)| follower.partition.log_end_offset() <= start)
    }

    /// Returns the reason why the partition has not fully recovered, if there is one.
    pub(crate) fn pending_recovery(&self) -> Option<&'static str> {
        let state = self.state();
        let replicas = || self.replicas.values().map(|replica| &replica.partition);
        let leader = state.leader.and_then(|leader| self.replicas.get(&leader.0));
        if state.isr.len().min(self.replicas.len()) < state.replicas.len() {
            return Some("is under-replicated");
        }
        if self.replicas.len() > state.replicas.len() {
            return Some("has a replica that was moved away");
        }
        if self.log.has_open_transactions() {
            return Some("has a hanging transaction");
        }
        if replicas().any(|replica| replica.log_end_offset() != self.log.end()) {
            return Some("has uncommitted records");
        }
        if replicas().any(|replica| replica.last_stable_offset() != self.log.end()) {
            return Some("has unstable records");
        }
        let lowest_start = replicas().map(|partition| partition.log_start_offset()).min();
        let leader_start = leader.map(|leader| leader.partition.log_start_offset());
        if lowest_start < leader_start {
            return Some("has a follower whose log start offset is behind the leader's");
        }
        None
    }

    /// Reads all replicas of a recovered partition again, at both isolation levels.
    pub(crate) fn check_contents(&mut self, history: &mut History, trace: &mut Trace) {
        for NodeId(node) in self.state().replicas.clone() {
            let replica = self.replicas[&node].partition.clone();
            self.check_copy(format_args!("on node {node}"), &replica, history, trace);
        }
    }

    /// Checks that `copy` has the whole committed log, apart from what compaction or retention may remove.
    pub(crate) fn check_copy(
        &mut self,
        place: fmt::Arguments<'_>,
        copy: &Partition,
        history: &mut History,
        trace: &mut Trace,
    ) {
        let id = self.id;
        let start = if self.plan.deletes_records(id.0) { copy.log_start_offset() } else { Offset::ZERO };
        let end = self.log.end();
        let entries = match Entry::read(copy, start..end) {
            Ok(entries) => entries,
            // The cluster runs during a remote read, and a new leader adopts the log start offset of the manifest.
            Err(Error::OffsetOutOfRange { .. })
                if self.plan.deletes_records(id.0) && copy.log_start_offset() > start =>
            {
                return self.check_copy(place, copy, history, trace);
            }
            Err(error) => panic!("cannot read {id:?} {place}: {error}"),
        };
        self.compare_entries(place, start..end, entries, history);
        let mut offsets = Vec::new();
        let mut latest = BTreeMap::new();
        let next = read_committed(copy, start..end, &mut |record| {
            offsets.push(record.offset());
            latest.insert(record.key().map(<[u8]>::to_vec), record.offset());
        });
        self.check_read(start..next, &offsets, IsolationLevel::ReadCommitted);
        for (entry, _) in latest.into_values().filter_map(|offset| self.log.get(offset)) {
            assert!(!self.log.is_superseded(entry), "{id:?} {place} resurrects {entry:?}");
        }
        let uncompacted =
            self.log.required_entries(start..next, IsolationLevel::ReadCommitted, /* is compacted */ false);
        if offsets.len() < uncompacted.count() {
            trace.count("compacted records");
        }
    }

    /// Checks a read that covered `range` and returned the records at `offsets`.
    pub(crate) fn check_read(&self, range: Range<Offset>, offsets: &[Offset], isolation: IsolationLevel) {
        let id = self.id;
        assert!(
            range.end <= self.log.end(),
            "read past the committed log: {range:?} of {id:?}, which ends at {}",
            self.log.end()
        );
        assert!(
            offsets.is_sorted_by(|a, b| a < b) && offsets.iter().all(|offset| range.contains(offset)),
            "nonmonotonic poll: {offsets:?} for {range:?} of {id:?}"
        );
        for (entry, status) in offsets.iter().filter_map(|offset| self.log.get(*offset)) {
            let is_allowed = match status {
                Status::Visible => true,
                Status::Undecided | Status::Aborted => isolation == IsolationLevel::ReadUncommitted,
                Status::Marker => false,
            };
            assert!(is_allowed, "invalid read: {entry:?} of {id:?} is {status:?}");
        }
        for entry in self.log.required_entries(range, isolation, self.plan.is_compacted(id.0)) {
            assert!(offsets.binary_search(&entry.offset).is_ok(), "poll skip: {entry:?} of {id:?}");
        }
    }
}
