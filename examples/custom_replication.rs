//! A custom commit rule: a record is committed only when every assigned replica has it.
//!
//! ```text
//! cargo run --release --example custom_replication
//! ```
//!
//! Kafka's protocol stops waiting for a replica that is down. This one keeps waiting, so it trades availability for a
//! fixed number of copies. The example runs it on three nodes in one process, and stops one of them to show the effect.
//!
//! `Replication` decides only the ISR and the commit rule. The controller still elects the leaders, and followers still
//! fetch records from them. For a Raft of your own, use a `Partition` as its log instead.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::cluster::replication::{
    Fetch, FetchDecision, IsrChange, IsrOutcome, LeaderOutput, LogView, PartitionMetadata,
};
use taffrail::types::PartitionState;
use taffrail::{Acks, ClusterConfig, InProcessNetwork, Log, NodeId, Offset, Reader, Record, Replication, TopicConfig};

type AppResult<T> = Result<T, Box<dyn std::error::Error>>;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The leader's side of the protocol. Followers use the trait's provided methods.
#[derive(Debug, Default)]
pub(crate) struct AllReplicas {
    state: PartitionState,
    /// The node epoch of each active node. A node gets a new epoch when it restarts.
    active_nodes: BTreeMap<NodeId, u64>,
    /// The latest fetch of each follower whose log matches the leader's.
    fetches: BTreeMap<NodeId, Fetch>,
    /// An earlier leader may have committed any record below this offset.
    leader_epoch_start_offset: Offset,
    next_isr_proposal_at: MonotonicTime,
}

impl AllReplicas {
    /// Returns the offset below which records are durable on `replica`, if it has reported one since it last started.
    fn durable_offset(&self, replica: NodeId, log: &LogView<'_>) -> Option<Offset> {
        let node_epoch = *self.active_nodes.get(&replica)?;
        if self.state.leader == Some(replica) {
            return Some(log.durable_offset);
        }
        let fetch = self.fetches.get(&replica)?;
        if fetch.node_epoch != node_epoch {
            return None;
        }
        Some(fetch.position.durable_offset)
    }

    /// Returns the offset below which records are durable on every replica, or `None` if a replica's is unknown.
    fn replicated_offset(&self, log: &LogView<'_>) -> Option<Offset> {
        let mut offsets = Vec::new();
        for replica in &self.state.replicas {
            offsets.push(self.durable_offset(*replica, log)?);
        }
        offsets.into_iter().min()
    }
}

impl Replication for AllReplicas {
    fn on_metadata(&mut self, metadata: &PartitionMetadata<'_>, log: &LogView<'_>, _now: MonotonicTime) {
        if metadata.state.leader_epoch != self.state.leader_epoch {
            self.fetches.clear();
            self.leader_epoch_start_offset = log.log_end_offset;
        }
        self.state.clone_from(metadata.state);
        self.active_nodes = metadata.active_nodes.iter().collect();
    }

    fn on_fetch(&mut self, fetch: &Fetch, log: &LogView<'_>, _now: MonotonicTime) -> FetchDecision {
        let decision = log.check_fetch(&fetch.position);
        if decision == FetchDecision::Serve && self.state.replicas.contains(&fetch.follower) {
            self.fetches.insert(fetch.follower, *fetch);
        } else {
            self.fetches.remove(&fetch.follower);
        }
        decision
    }

    // The high watermark does not depend on the ISR, so the outcome can be ignored. If the controller rejected the
    // change, `poll` proposes it again.
    fn on_isr_outcome(&mut self, _change: &IsrChange, _outcome: IsrOutcome, _now: MonotonicTime) {}

    fn poll(&mut self, log: &LogView<'_>, now: MonotonicTime) -> LeaderOutput {
        let PartitionState { ref replicas, ref isr, leader_epoch, partition_epoch, .. } = self.state;
        let Some(replicated_offset) = self.replicated_offset(log) else {
            return LeaderOutput::default();
        };
        let mut output = LeaderOutput::new(replicated_offset);

        // The controller elects leaders from the ISR and removes failed nodes from it. Propose adding them back once
        // every replica has all records that may be committed.
        if isr.len() < replicas.len() && replicated_offset >= log.high_watermark.max(self.leader_epoch_start_offset) {
            if now >= self.next_isr_proposal_at {
                let isr = replicas.iter().map(|replica| (*replica, self.active_nodes[replica])).collect();
                output.isr_change = Some(IsrChange::new(leader_epoch, partition_epoch, isr));
                self.next_isr_proposal_at = now.after(Duration::from_secs(1));
            }
            output.deadline = Some(self.next_isr_proposal_at);
        }
        output
    }
}

fn main() -> ExitCode {
    if let Err(error) = run() {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

pub(crate) fn run() -> AppResult<()> {
    let root = tempfile::tempdir()?;
    let directory = |id: u32| root.path().join(format!("node-{id}"));
    let cluster = ClusterConfig::new("custom-replication", [NodeId(1)]);
    let network = InProcessNetwork::new();
    let start = |id| {
        Log::builder(directory(id))
            .cluster(NodeId(id), cluster.clone(), network.join(NodeId(id)))
            .format_if_empty(true)
            .replication(|_context| Box::new(AllReplicas::default()))
            .open()
    };
    let first = start(1)?;
    let second = start(2)?;
    let third = start(3)?;
    first.cluster()?.wait_for_nodes(3, TIMEOUT)?;
    first.create_topic("orders", TopicConfig::new().partitions(1).replication_factor(3))?;

    // The producer does not wait for commits, and the reader sees only committed records.
    let producer = first.producer().acks(Acks::Leader).open()?;
    let mut reader = first.reader().topics(["orders"]).open()?;

    producer.send("orders", Record::new("placed"))?.wait()?;
    expect(&mut reader, "three nodes up", Some("placed"))?;

    third.close()?;
    producer.send("orders", Record::new("shipped"))?.wait()?;
    expect(&mut reader, "node 3 stopped", None)?;

    let third = start(3)?;
    expect(&mut reader, "node 3 restarted", Some("shipped"))?;

    // Node 1 runs the controller, so it stops last.
    for node in [third, second, first] {
        node.close()?;
    }
    println!("committed 2 records, each only with all 3 replicas up");
    Ok(())
}

/// Waits for the next committed record, prints it, and fails unless it is the expected one.
fn expect(reader: &mut Reader, situation: &str, expected: Option<&str>) -> AppResult<()> {
    let timeout = if expected.is_some() { TIMEOUT } else { Duration::from_millis(500) };
    let records = reader.poll(timeout)?;
    let value = records.iter().next().and_then(|record| record.value_str());
    println!("{situation}: read {}", value.unwrap_or("nothing"));
    if value != expected {
        return Err(format!("{situation}: expected to read {}", expected.unwrap_or("nothing")).into());
    }
    Ok(())
}
