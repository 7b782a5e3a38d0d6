//! A test fixture: a controller with a manual clock, and an observer that replays its events.

use std::time::Duration;

use super::*;
use crate::ids::{DirectoryId, IncarnationId, MetadataLogId};
use crate::types::{LeaderEpoch, Offset, PartitionState};

pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(9);

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) image: MetadataImage,
    pub(super) events: Vec<Event>,
    pub(super) now: ClockReading,
    observer: MetadataImage,
}

pub(super) fn registration(node: u32) -> Registration {
    Registration {
        client_address: None,
        peer_address: None,
        id: NodeId(node),
        incarnation_id: IncarnationId([0; 16]),
        directory_id: DirectoryId([0xdd; 16]),
        rack: None,
        client_only: false,
        session_timeout: SESSION_TIMEOUT,
    }
}

pub(super) fn enable_cluster(leader_epoch: i32) -> Command {
    Command::EnableCluster { log_id: MetadataLogId([7; 16]), node: NodeId(1), leader_epoch: LeaderEpoch(leader_epoch) }
}

pub(super) fn raw_ids(nodes: &[NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| node.0).collect()
}

impl Cluster {
    /// Creates a cluster with the active nodes `1..=nodes`.
    pub(super) fn new(nodes: u32) -> Self {
        let mut cluster = Self::default();
        cluster.run(enable_cluster(0)).unwrap();
        (1..=nodes).for_each(|node| cluster.join(registration(node)));
        cluster
    }

    /// Creates three nodes and the topic `t`. The methods below that concern a partition refer to partition 0 of `t`.
    pub(super) fn with_topic(config: TopicConfig) -> Self {
        let mut cluster = Self::new(3);
        cluster.run(create("t", 1, config)).unwrap();
        cluster
    }

    /// Runs a command, and checks that its events and a snapshot both reproduce the image.
    pub(super) fn run(&mut self, command: Command) -> Result<Reply> {
        let sessions = self.image.sessions.clone();
        let Decision { events, reply, .. } = self.image.decide(self.now, command);
        assert!(reply.is_ok() || (events.is_empty() && self.image.sessions == sessions));
        for event in events {
            apply(&mut self.image, &event);
            apply(&mut self.observer, &MetadataImage::decode(&encoded(&event)).unwrap());
            self.events.push(event);
        }
        let mut persistent = self.image.clone();
        persistent.sessions = node::Sessions::default();
        assert_eq!(self.observer, persistent);
        assert_eq!(MetadataImage::restore(&self.image.snapshot()), Ok(persistent));
        reply
    }

    /// Simulates a controller failover, which keeps only the persisted state.
    pub(super) fn reload(&mut self) {
        self.image = self.observer.clone();
        self.image.on_loaded(self.now);
    }

    pub(super) fn advance(&mut self, duration: Duration) {
        self.now.monotonic = self.now.monotonic.after(duration);
    }

    pub(super) fn node(&self, node: u32) -> &NodeImage {
        self.image.node(NodeId(node)).unwrap()
    }

    pub(super) fn register(&mut self, registration: Registration) -> Result<Reply> {
        let previous_run = self.clean_run(registration.id.0);
        self.run(Command::RegisterNode { registration, previous_run })
    }

    /// Returns the previous run of a node that has shut down cleanly.
    pub(super) fn clean_run(&self, node: u32) -> PreviousRun {
        PreviousRun {
            clean_node_epoch: self.image.node(NodeId(node)).map(|node| node.epoch),
            metadata_version: self.image.version(),
            may_have_lost_unsynced_writes: false,
        }
    }

    /// Registers a node and unfences it.
    pub(super) fn join(&mut self, registration: Registration) {
        let node = registration.id.0;
        self.register(registration).unwrap();
        self.heartbeat(node);
    }

    pub(super) fn restart(&mut self, node: u32) {
        self.register_again(node, self.clean_run(node));
    }

    pub(super) fn restart_after_crash(&mut self, node: u32) {
        self.register_again(node, PreviousRun { clean_node_epoch: None, ..self.clean_run(node) });
    }

    pub(super) fn restart_after_power_loss(&mut self, node: u32) {
        let run = PreviousRun { clean_node_epoch: None, may_have_lost_unsynced_writes: true, ..self.clean_run(node) };
        self.register_again(node, run);
    }

    /// Registers a new incarnation with the same directory, and unfences it.
    pub(super) fn register_again(&mut self, node: u32, previous_run: PreviousRun) {
        let mut registration = self.node(node).registration.clone();
        registration.incarnation_id = IncarnationId(u128::from(self.image.version()).to_be_bytes());
        self.run(Command::RegisterNode { registration, previous_run }).unwrap();
        self.heartbeat(node);
    }

    /// Restarts a node with a new, empty log directory.
    pub(super) fn replace_directory(&mut self, node: u32) {
        self.fence(&[node]);
        let new_id = u128::from(self.image.version()).to_be_bytes();
        self.join(Registration {
            incarnation_id: IncarnationId(new_id),
            directory_id: DirectoryId(new_id),
            ..registration(node)
        });
    }

    pub(super) fn heartbeat(&mut self, node: u32) {
        self.send_heartbeat(node, self.image.version(), /* shutting_down */ false);
    }

    pub(super) fn shut_down(&mut self, node: u32) {
        self.send_heartbeat(node, self.image.version(), /* shutting_down */ true);
    }

    pub(super) fn send_heartbeat(&mut self, node: u32, metadata_version: u64, shutting_down: bool) -> Reply {
        let node_epoch = self.node(node).epoch;
        self.run(Command::Heartbeat(Heartbeat {
            node: NodeId(node),
            node_epoch,
            metadata_version,
            stored_version: metadata_version,
            shutting_down,
            ..Heartbeat::default()
        }))
        .unwrap()
    }

    /// Lets the sessions of `nodes` expire.
    pub(super) fn fence(&mut self, nodes: &[u32]) {
        self.advance(SESSION_TIMEOUT);
        for node in raw_ids(&self.image.active_nodes()).into_iter().filter(|node| !nodes.contains(node)) {
            self.heartbeat(node);
        }
        self.run(Command::FenceExpiredNodes).unwrap();
    }

    pub(super) fn topic(&self) -> &TopicImage {
        self.image.topic("t").unwrap()
    }

    pub(super) fn configure(&mut self, config: TopicConfig) -> Result<Reply> {
        self.run(Command::SetTopicConfig { name: "t".to_owned(), config })
    }

    pub(super) fn reassign(&mut self, target: Option<Vec<NodeId>>) -> Result<Reply> {
        let targets = [(("t", 0).into(), target)].into();
        self.run(Command::AlterReassignments { targets, throttle: std::num::NonZeroU64::new(1000) })
    }

    pub(super) fn partition(&self) -> &PartitionImage {
        &self.topic().partitions[0]
    }

    /// Asserts the leader, the ISR and the eligible leader replicas (ELR).
    #[track_caller]
    pub(super) fn assert_leader_isr_elr(&self, leader: Option<u32>, isr: &[u32], eligible_leaders: &[u32]) {
        let state = &self.partition().state;
        let actual = (state.leader, raw_ids(&state.isr), raw_ids(&state.eligible_leaders));
        assert_eq!(actual, (leader.map(NodeId), isr.to_vec(), eligible_leaders.to_vec()));
    }

    /// Returns a request to change the ISR to `isr`, with the current epochs.
    pub(super) fn proposal(&self, isr: &[u32]) -> IsrChange {
        let PartitionState { leader_epoch, partition_epoch, .. } = self.partition().state;
        let isr = isr.iter().map(|node| (NodeId(*node), Some(self.node(*node).epoch))).collect();
        IsrChange { topic_id: id(1), partition: 0, leader_epoch, partition_epoch, isr }
    }

    /// Sends `change` from `node`, and checks that the image changes only if the controller accepts it.
    pub(super) fn alter(&mut self, node: u32, change: IsrChange) -> std::result::Result<PartitionState, IsrRejection> {
        let node_epoch = self.node(node).epoch;
        let version = self.image.version();
        let reply = self.run(Command::AlterPartition { node: NodeId(node), node_epoch, changes: vec![change] });
        let Ok(Reply::PartitionsAltered { mut results }) = reply else { panic!("{reply:?}") };
        assert_eq!(results[0].is_err(), self.image.version() == version);
        results.remove(0)
    }

    pub(super) fn set_isr(&mut self, isr: &[u32]) {
        self.alter(self.partition().state.leader.unwrap().0, self.proposal(isr)).unwrap();
    }

    /// Requests an election with the given logs. Each is `(node, caught-up epoch, end offset)`.
    pub(super) fn compare_logs(&mut self, logs: &[(u32, i32, u64)]) {
        let describe = |&(node, epoch, end): &(u32, i32, u64)| ReplicaLog {
            node: NodeId(node),
            node_epoch: self.node(node).epoch,
            caught_up_epoch: LeaderEpoch::from_i32(epoch),
            end_offset: Offset(end),
            high_watermark: Offset::ZERO,
            is_corrupt: false,
        };
        let leader_epoch = self.partition().state.leader_epoch;
        let comparison =
            LogComparison { topic_id: id(1), partition: 0, leader_epoch, logs: logs.iter().map(describe).collect() };
        self.run(Command::ElectByLogs { comparisons: vec![comparison], accepts_loss: false }).unwrap();
    }

    /// Lets the leader confirm the pending removal.
    pub(super) fn confirm_removal(&mut self) {
        let PartitionState { leader, partition_epoch, .. } = self.partition().state;
        let Some(node) = leader else { return };
        let condition = ReplicaCondition::ConfirmsRemoval { partition_epoch };
        let reports = vec![ReplicaReport { topic_id: id(1), partition: 0, condition }];
        self.run(Command::ReportReplicas { node, node_epoch: self.node(node.0).epoch, reports }).unwrap();
    }

    pub(super) fn report(&mut self, node: u32, condition: ReplicaCondition) {
        let reports = vec![ReplicaReport { topic_id: id(1), partition: 0, condition }];
        let reply =
            self.run(Command::ReportReplicas { node: NodeId(node), node_epoch: self.node(node).epoch, reports });
        assert_eq!(reply.unwrap(), Reply::ReplicasReported { metadata_version: self.image.version() });
    }
}
