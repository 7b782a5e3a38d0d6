//! Tests the behavior of [`RaftQuorum`] that the generic quorum test suites in `testkit` do not cover.

use std::time::Duration;

use raft::eraftpb::{self, Message, MessageType};

use super::message::{Body, Chunk, Header};
use super::*;
use crate::ids::{DirectoryId, QuorumId};
use crate::metadata::quorum::record::RaftRecord;
use crate::metadata::quorum::{Entry, HardState, RaftLog, ReplicaKey, SingleNodeQuorum};
use crate::util::collections::{SortedMap, SortedSet};

/// One simulated node.
struct Host {
    quorum: RaftQuorum,
    key: ReplicaKey,
    log: RaftLog,
    restored_snapshot: Option<Bytes>,
}

/// Nodes with instant disks and an instant network. The election timeout is 100 ms.
#[derive(Default)]
struct Cluster {
    hosts: SortedMap<u32, Host>,
    isolated: SortedSet<u32>,
    /// The number of messages that nodes which are not isolated have sent to each other.
    sent_count: usize,
    /// The network loses the message that is sent when `sent_count` has this value.
    lost_message: Option<usize>,
    now: MonotonicTime,
    seed: u64,
    errors: Vec<String>,
    trace: Vec<(MonotonicTime, Output)>,
}

/// Returns a member's identity. A different `directory` for the same node simulates a reformatted disk.
fn key(node: u32, directory: u8) -> ReplicaKey {
    ReplicaKey { node_id: NodeId(node), directory_id: DirectoryId([directory; 16]) }
}

fn snapshot() -> Bytes {
    (0..=u8::MAX).cycle().take(10_000).collect()
}

/// Returns the log of a single-node quorum, with a snapshot and one more entry.
fn single_node_log() -> RaftLog {
    let mut log = RaftLog::default();
    let epoch = LeaderEpoch(4);
    log.apply(RaftRecord::HardState(HardState { epoch, vote: Some(NodeId(0)), quorum_id: None })).unwrap();
    log.apply(RaftRecord::Snapshot(EntryId { index: Offset(8), epoch }, None)).unwrap();
    log.apply(RaftRecord::Entry(Entry { index: Offset(9), epoch, payload: "topic".into(), voter_set: None })).unwrap();
    log
}

impl Cluster {
    /// Returns voters 1 to 3, led by node 1.
    fn of_three(seed: u64) -> Self {
        let mut cluster = Self { seed, ..Self::default() };
        (1..=3).for_each(|node| cluster.start(key(node, 1), &[1, 2, 3], RaftLog::default()));
        cluster.run_for_millis(10);
        assert_eq!(cluster.leaders(), [1]);
        cluster
    }

    fn start(&mut self, key: ReplicaKey, initial_voters: &[u32], log: RaftLog) {
        self.seed += 1000;
        let context = QuorumContext {
            local: key,
            initial_voters: &initial_voters.iter().copied().map(NodeId).collect::<Vec<_>>(),
            log: &log,
            snapshot: log.snapshot().map_or_default(|_| snapshot()),
            election_timeout: Duration::from_millis(100),
            max_message_bytes: 512,
            seed: self.seed,
        };
        let quorum = RaftQuorum::restore(&context).unwrap();
        self.hosts.insert(key.node_id.0, Host { quorum, key, log, restored_snapshot: None });
    }

    fn run_for_millis(&mut self, millis: u32) {
        for _ in 0..millis {
            self.now = self.now.after(Duration::from_millis(1));
            self.hosts.values_mut().for_each(|host| host.quorum.tick(self.now));
            while let Some((node, output)) =
                self.hosts.iter_mut().find_map(|(node, host)| Some((*node, host.quorum.poll()?)))
            {
                self.trace.push((self.now, output.clone()));
                self.handle(node, output);
            }
        }
    }

    fn handle(&mut self, node: u32, output: Output) {
        let host = self.hosts.get_mut(&node).unwrap();
        match output {
            Output::Persist(persist) => {
                host.log.apply_write(&persist).unwrap();
                host.quorum.on_synced(persist.seq);
            }
            Output::Restore { last_included, voter_set, snapshot } => {
                host.log.apply(RaftRecord::Snapshot(last_included, voter_set)).unwrap();
                host.restored_snapshot = Some(snapshot);
            }
            Output::Send { to, message } if !self.isolated.contains(&node) && !self.isolated.contains(&to.0) => {
                let is_lost = self.lost_message == Some(self.sent_count);
                self.sent_count += 1;
                if !is_lost {
                    let error = self.quorum(to.0).step(NodeId(node), &message).err();
                    self.errors.extend(error.map(|error| error.reason));
                }
            }
            _ => {}
        }
    }

    fn quorum(&mut self, node: u32) -> &mut RaftQuorum {
        &mut self.hosts.get_mut(&node).unwrap().quorum
    }

    fn status(&self, node: u32) -> QuorumStatus {
        self.hosts[&node].quorum.status()
    }

    fn leaders(&self) -> Vec<u32> {
        self.hosts.keys().copied().filter(|node| self.status(*node).role == Role::Leader).collect()
    }

    /// Requests a voter change from the leader, and lets the cluster run for 50 ms.
    fn change(&mut self, change: VoterChange) -> Result<(), VoterChangeError> {
        let leader = self.leaders()[0];
        let epoch = self.status(leader).epoch;
        let result = self.quorum(leader).change_voters(epoch, change);
        self.run_for_millis(50);
        result
    }

    /// Asserts that all nodes are voters, and have committed the same log.
    fn assert_converged(&self) {
        let keys: Vec<_> = self.hosts.values().map(|host| host.key).collect();
        for host in self.hosts.values() {
            assert_eq!(host.log.voter_set().unwrap().voters, keys);
            assert_eq!(host.log.entries(), self.hosts[&1].log.entries());
            assert_eq!(host.quorum.status().high_watermark, host.log.end_index());
        }
    }
}

#[test]
fn isolated_leader_steps_down_and_is_replaced_deterministically() {
    let run = |seed| {
        let mut cluster = Cluster::of_three(seed);
        cluster.isolated = [1].into();
        cluster.run_for_millis(200);
        assert_eq!(cluster.status(1).leader, None);
        cluster.run_for_millis(200);
        assert!(matches!(cluster.leaders()[..], [2 | 3]));
        cluster.trace
    };
    (0..20).for_each(|seed| assert_eq!(run(seed), run(seed)));
}

#[test]
fn reconnecting_follower_does_not_start_a_new_epoch() {
    let mut cluster = Cluster::of_three(0);
    let epoch = cluster.status(1).epoch;
    cluster.isolated = [3].into();
    cluster.run_for_millis(1000);
    cluster.isolated.clear();
    cluster.run_for_millis(200);
    assert_eq!((cluster.status(3).epoch, cluster.status(3).leader), (epoch, Some(NodeId(1))));
}

#[test]
fn leadership_is_transferred_without_a_timeout() {
    let mut cluster = Cluster::of_three(0);
    for (leader, successor) in [(1, 2), (2, 1), (1, 3)] {
        let epoch = cluster.status(leader).epoch;
        cluster.quorum(leader).resign(epoch, Some(NodeId(successor)));
        cluster.run_for_millis(1);
        assert_eq!(cluster.leaders(), [successor]);
    }
}

/// A rolling deploy closes the controller just after another voter has restarted, while connections still lose frames.
#[test]
fn leadership_is_transferred_without_a_timeout_whichever_message_is_lost() {
    for (restarted, successor) in [(2, 2), (2, 3)] {
        for position in 0.. {
            let mut cluster = Cluster::of_three(0);
            let lost_message = cluster.sent_count + position;
            cluster.lost_message = Some(lost_message);
            cluster.start(key(restarted, 1), &[1, 2, 3], cluster.hosts[&restarted].log.clone());
            cluster.run_for_millis(1);
            let epoch = cluster.status(1).epoch;
            cluster.quorum(1).resign(epoch, Some(NodeId(successor)));
            cluster.run_for_millis(60);
            assert_eq!(cluster.leaders(), [successor], "node {restarted} restarted, and message {position} was lost");
            if cluster.sent_count <= lost_message {
                break;
            }
        }
    }
}

#[test]
fn reformatted_voter_cannot_vote_until_it_replaces_its_old_identity() {
    for (wiped, isolated) in [(1, 2), (2, 1), (2, 3)] {
        let mut cluster = Cluster::of_three(0);
        cluster.start(key(wiped, 2), &[1, 2, 3], RaftLog::default());
        cluster.isolated = [isolated].into();
        cluster.run_for_millis(1000);
        assert!(cluster.leaders().is_empty());
        assert_eq!(cluster.hosts[&wiped].log, RaftLog::default());
        cluster.isolated.clear();
        cluster.run_for_millis(500);
        cluster.change(VoterChange::Add(key(wiped, 2))).unwrap();
        cluster.assert_converged();
    }
}

#[test]
fn reformatted_majority_does_not_create_a_second_quorum() {
    let mut cluster = Cluster::of_three(0);
    (1..=2).for_each(|node| cluster.start(key(node, 2), &[1, 2, 3], RaftLog::default()));
    cluster.run_for_millis(1000);
    assert!(cluster.leaders().is_empty());
}

#[test]
fn single_node_log_grows_to_three_voters() {
    let mut cluster = Cluster::default();
    cluster.start(key(1, 1), &[1], single_node_log());
    cluster.run_for_millis(1);
    assert!(SingleNodeQuorum::restore(NodeId(1), &cluster.hosts[&1].log).is_ok());
    for node in [2, 3] {
        cluster.start(key(node, 1), &[], RaftLog::default());
        cluster.change(VoterChange::Add(key(node, 1))).unwrap();
        assert_eq!(cluster.hosts[&node].restored_snapshot, Some(snapshot()));
    }
    cluster.assert_converged();
    assert_eq!(cluster.hosts[&3].log.entries()[0].payload, "topic");
    assert!(SingleNodeQuorum::restore(NodeId(1), &cluster.hosts[&1].log).is_err());
}

#[test]
fn quorum_does_not_form_while_two_initial_voters_have_metadata() {
    let mut cluster = Cluster::default();
    cluster.start(key(1, 1), &[1, 2, 3], RaftLog::default());
    (2..=3).for_each(|node| cluster.start(key(node, 1), &[1, 2, 3], single_node_log()));
    cluster.run_for_millis(500);
    assert!(cluster.leaders().is_empty() && cluster.errors[0].contains("both nodes already hold metadata"));
    assert!((2..=3).all(|node| cluster.hosts[&node].log == single_node_log()));

    cluster.start(key(2, 2), &[1, 2, 3], RaftLog::default());
    cluster.run_for_millis(100);
    cluster.assert_converged();
    assert_eq!(cluster.hosts[&1].log.entries()[0].payload, "topic");
}

#[test]
fn node_of_another_quorum_is_not_overwritten_or_promoted() {
    let mut cluster = Cluster::of_three(0);
    cluster.start(key(4, 4), &[4], single_node_log());
    cluster.run_for_millis(1);
    let before = cluster.hosts[&4].log.clone();
    cluster.change(VoterChange::Add(key(4, 4))).unwrap();
    assert!(cluster.errors[0].contains("created separately"));
    assert_eq!((&cluster.hosts[&4].log, cluster.status(1).learners.len()), (&before, 1));
}

#[test]
fn removal_must_leave_a_reachable_majority() {
    let mut cluster = Cluster::of_three(0);
    let remove = |node| VoterChange::Remove(NodeId(node));
    cluster.isolated = [3].into();
    cluster.run_for_millis(150);
    for node in [1, 2] {
        assert!(cluster.change(remove(node)).unwrap_err().to_string().contains("voters [3] are unreachable"));
    }
    cluster.change(remove(3)).unwrap();
    assert!(matches!(cluster.change(remove(1)), Err(VoterChangeError::NotLeader(_))));
    cluster.change(remove(1)).unwrap();
    assert_eq!(cluster.change(remove(2)).unwrap_err().to_string(), "a quorum needs at least one voter");

    cluster.isolated.clear();
    cluster.run_for_millis(200);
    for node in [1, 3] {
        assert_eq!((cluster.status(node).role, cluster.quorum(node).deadline()), (Role::Observer, None));
    }
}

#[test]
fn voter_changes_happen_one_at_a_time() {
    let mut cluster = Cluster::of_three(0);
    cluster.isolated = [1].into();
    cluster.change(VoterChange::Remove(NodeId(3))).unwrap();
    assert_eq!(cluster.change(VoterChange::Remove(NodeId(2))), Err(VoterChangeError::InProgress));
    cluster.run_for_millis(500);
    cluster.isolated.clear();
    cluster.run_for_millis(100);
    cluster.assert_converged();
}

#[test]
fn sole_voter_stops_only_for_a_committed_voter_change() {
    for (is_committed, expected) in [(true, Role::Stopped), (false, Role::Leader)] {
        let mut cluster = Cluster::default();
        cluster.start(key(1, 1), &[1], single_node_log());
        cluster.run_for_millis(10);

        // Node 2 has one more entry, which makes it a voter. It knows only its snapshot to be committed.
        let mut log = cluster.hosts[&1].log.clone();
        let previous = log.last_entry_id().unwrap();
        let mut voter_set = log.voter_set().unwrap().clone();
        voter_set.voters.push(key(2, 1));
        let change =
            Entry { index: log.end_index(), epoch: previous.epoch, payload: Bytes::new(), voter_set: Some(voter_set) };
        let last_committed = if is_committed { change.id() } else { previous };
        log.apply(RaftRecord::Entry(change)).unwrap();
        log.apply(log.snapshot_marker(last_committed)).unwrap();
        cluster.start(key(2, 1), &[], log);
        cluster.run_for_millis(500);
        assert_eq!(cluster.status(1).role, expected);
    }
}

#[test]
fn follower_that_lost_acknowledged_entries_catches_up() {
    let mut cluster = Cluster::of_three(0);
    let old_log = cluster.hosts[&2].log.clone();
    let epoch = cluster.status(1).epoch;
    cluster.quorum(1).propose(epoch, "topic".into()).unwrap();
    cluster.run_for_millis(1);
    cluster.start(key(2, 1), &[1, 2, 3], old_log);
    cluster.run_for_millis(50);
    cluster.assert_converged();
}

#[test]
fn invalid_messages_and_snapshots_change_nothing() {
    use MessageType::{MsgAppend, MsgPropose, MsgSnapshot};
    let message = |msg_type, term, log_term, index| Message { msg_type, term, log_term, index, ..Default::default() };
    let snapshot = |log_term, index, voter_set: &'static [u8]| {
        let snapshot = Some(eraftpb::Snapshot::default()).into();
        Message { snapshot, context: voter_set.into(), ..message(MsgSnapshot, 9, log_term, index) }
    };
    let append = |term| Message {
        entries: vec![eraftpb::Entry { term, ..Default::default() }].into(),
        ..message(MsgAppend, 9, 2, 2)
    };
    let chunk = |total_bytes| Body::Chunk(Chunk { transfer_id: 1, total_bytes, position: 0, data: "ab".into() });
    let messages = [
        (message(MsgPropose, 9, 0, 0), "unknown Raft message type"),
        (message(MsgAppend, 0, 0, 0), "the term is 0"),
        (message(MsgAppend, 1 << 31, 0, 0), "the term is 2147483648"),
        (message(MsgAppend, 9, 0, 7), "only one of"),
        (message(MsgAppend, 1 << 30, 0, 0), "implausibly far ahead"),
        (append(1), "decrease"),
        (append(10), "the term of an entry is 10"),
        (snapshot(2, 0, &[]), "includes no entries"),
        (snapshot(2, u64::MAX, &[]), "the index is"),
        (snapshot(1, 7, &[]), "conflicts with the committed entries"),
        (snapshot(3, 2, &[]), "conflicts with the committed entries"),
        (snapshot(2, 7, &[1, 1, 0]), "at least one voter"),
    ];
    let chunks = [(chunk(1 << 30), "too large"), (chunk(1), "out of range"), (chunk(2), "unknown kind")];
    let header = Header { from: key(1, 1), to: key(2, 1), quorum_id: QuorumId([1; 16]) };
    let mut cluster = Cluster::of_three(0);
    for (body, reason) in
        messages.map(|(message, reason)| (Body::Raft(message.into()), reason)).into_iter().chain(chunks)
    {
        let bytes = header.encode(&body.encode());
        for (from, to, reason) in [(1, 2, reason), (3, 2, "wrong sender"), (1, 3, "another node")] {
            let error = cluster.quorum(to).step(NodeId(from), &bytes).unwrap_err();
            assert!(error.reason.contains(reason), "{error}");
            assert_eq!(cluster.quorum(to).poll(), None);
        }
    }
}

#[test]
fn panic_stops_the_quorum_with_an_error() {
    let mut cluster = Cluster::of_three(0);
    cluster.quorum(1).run::<()>(|_| panic!("broken invariant"));
    cluster.run_for_millis(500);
    assert!(cluster.status(1).error.unwrap().to_string().contains("panicked: broken invariant"));
    assert!(matches!(cluster.leaders()[..], [2 | 3]));
}
