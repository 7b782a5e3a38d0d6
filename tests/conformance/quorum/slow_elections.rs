//! Elections among voters whose writes or messages take a large part of the election timeout of 1 s, or longer.

use std::collections::VecDeque;
use std::time::Duration;

use taffrail::bytes::Bytes;
use taffrail::clock::MonotonicTime;
use taffrail::testkit::quorum::{
    DirectoryId, MetadataQuorum, Output, PersistSeq, QuorumContext, RaftLog, RaftQuorum, ReplicaKey, Role,
};
use taffrail::types::NodeId;

const STEP: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);

/// Like a real node, a voter handles neither timers nor messages while it writes.
struct Voter {
    id: NodeId,
    quorum: RaftQuorum,
    /// The write in progress, and the time at which it ends.
    write: Option<(PersistSeq, MonotonicTime)>,
    inbox: VecDeque<(MonotonicTime, NodeId, Bytes)>,
}

impl Voter {
    /// Returns the messages to send.
    fn run(&mut self, now: MonotonicTime, write_time: Duration) -> Vec<(NodeId, Bytes)> {
        let has_message = self.inbox.front().is_some_and(|(arrival, ..)| *arrival <= now);
        if let Some((seq, _)) = self.write.take_if(|(_, end)| *end <= now) {
            self.quorum.on_synced(seq);
        } else if self.write.is_none() && (has_message || self.quorum.deadline().is_some_and(|due| due <= now)) {
            self.quorum.tick(now);
            while let Some((_, from, message)) = self.inbox.pop_front_if(|(arrival, ..)| *arrival <= now) {
                self.quorum.step(from, &message).unwrap();
            }
        }
        let mut messages = Vec::new();
        while let Some(output) = self.quorum.poll() {
            match output {
                Output::Persist(persist) => self.write = Some((persist.seq, now.after(write_time))),
                Output::Send { to, message, .. } => messages.push((to, message)),
                _ => {}
            }
        }
        messages
    }
}

struct Cluster {
    voters: Vec<Voter>,
    now: MonotonicTime,
    write_time: Duration,
    round_trip: Duration,
}

impl Cluster {
    fn new(count: u8, seed: u64, write_time: Duration, round_trip: Duration) -> Self {
        let ids: Vec<_> = (1..=count.into()).map(NodeId).collect();
        let log = RaftLog::default();
        let start = |number: u8| {
            let key = ReplicaKey { node_id: NodeId(number.into()), directory_id: DirectoryId([number; 16]) };
            let quorum = RaftQuorum::restore(&QuorumContext::new(key, &ids, &log, 10 * seed + u64::from(number)));
            Voter { id: key.node_id, quorum: quorum.unwrap(), write: None, inbox: VecDeque::new() }
        };
        Self { voters: (1..=count).map(start).collect(), now: MonotonicTime::default(), write_time, round_trip }
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.now.after(duration);
        while self.now < end {
            self.now = self.now.after(STEP);
            for index in 0..self.voters.len() {
                let from = self.voters[index].id;
                for (to, message) in self.voters[index].run(self.now, self.write_time) {
                    if let Some(voter) = self.voters.iter_mut().find(|voter| voter.id == to) {
                        voter.inbox.push_back((self.now.after(self.round_trip / 2), from, message));
                    }
                }
            }
        }
    }

    /// Returns `false` if there is no leader.
    fn kill_leader(&mut self) -> bool {
        let count = self.voters.len();
        self.voters.retain(|voter| voter.quorum.status().role != Role::Leader);
        self.voters.len() < count
    }
}

#[test]
fn slow_voters_elect_their_first_leader_and_its_successor() {
    // A write to the metadata log takes two syncs.
    let mut failures = Vec::new();
    for (sync_ms, round_trip_ms, seconds) in
        [(200, 0, 8), (400, 0, 15), (1000, 0, 30), (0, 600, 8), (0, 1200, 40), (400, 400, 20)]
    {
        for (seed, count) in (0..4).zip([3, 5].into_iter().cycle()) {
            let [write_time, round_trip] = [2 * sync_ms, round_trip_ms].map(Duration::from_millis);
            let mut cluster = Cluster::new(count, seed, write_time, round_trip);
            for leader in ["first", "second"] {
                cluster.run_for(seconds * SECOND);
                let had_leader = cluster.kill_leader();
                if !had_leader {
                    failures
                        .push(format!("no {leader} leader: sync {sync_ms}, round trip {round_trip_ms}, seed {seed}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn backoff_ends_with_a_successful_election() {
    let mut cluster = Cluster::new(3, 0, 3 * SECOND, Duration::ZERO);
    cluster.run_for(60 * SECOND);
    assert!(cluster.kill_leader());
    cluster.write_time = Duration::ZERO;
    cluster.run_for(2 * SECOND);
    assert!(cluster.kill_leader());
}

#[test]
fn voter_without_a_majority_does_not_back_off() {
    let mut cluster = Cluster::new(3, 0, Duration::ZERO, Duration::ZERO);
    cluster.run_for(SECOND);
    assert!(cluster.kill_leader());
    cluster.round_trip = 1000 * SECOND;
    cluster.run_for(30 * SECOND);
    cluster.round_trip = Duration::ZERO;
    for voter in &mut cluster.voters {
        voter.inbox.clear();
    }
    cluster.run_for(2 * SECOND);
    assert!(cluster.kill_leader());
}
