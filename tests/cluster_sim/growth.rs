//! Grows a cluster from one node to three voters, and then loses disks, restores old ones and changes the voters.
//!
//! Every node sets `format_if_empty`, so one that has lost its disk may create a second cluster, which the main model
//! cannot follow. The model here tells clusters apart by the id of their topic:
//!
//! - Once the nodes can reach each other, only the first cluster acknowledges writes, whatever the clocks say.
//! - If the transports know their peers, no second cluster forms by itself.
//! - A node of a second cluster keeps its records, and does not start again.
//! - A copy of node 1 from before the growth stops, even if node 1 has since been removed or has had another disk.
//! - The voters are the listed or added ones, without those that the operator has removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use taffrail::cluster::{Cluster, Readiness};
use taffrail::error::LogDirProblem;
use taffrail::storage::MemoryStorage;
use taffrail::types::TopicId;
use taffrail::{Error, NodeId, Record, Result, Timestamp, TopicConfig};

use crate::model::SharedModel;
use crate::plan::{EVENTS, Plan, millis};
use crate::rng::Rng;
use crate::support::cluster::{DIRECTORY, Faults, TestCluster};

const FIRST_LIST: &[u32] = &[1];
const LONGER_LIST: &[u32] = &[1, 2, 3];
/// The time within which a second cluster must stop, once the nodes can reach each other.
const STOP_TIME: Duration = Duration::from_secs(3);
/// Far more than the age of a cluster, but too little for a leader to reject the timestamps of records.
const SKEW_MS: i64 = 20 * 60_000;

/// Runs the scenario for some seeds.
pub(crate) fn run(plan: Plan, model: &SharedModel) {
    let mut rng = Rng::seeded(plan.seed.rotate_left(17));
    if !rng.one_in(5) {
        return;
    }
    let mut deployment = Deployment::start(plan, model, rng);
    let first_disk = deployment.cluster.storage(1).snapshot();
    deployment.grow();
    for _ in 0..3 {
        match deployment.rng.below(8) {
            0 => deployment.roll_back_to_one_node(),
            1 | 2 => deployment.remove_voter(),
            3 => deployment.restart_all(),
            4 => deployment.restore_first_disk(first_disk.snapshot()),
            _ => deployment.lose_disks(),
        }
        deployment.check_recovery();
    }
}

struct Deployment<'a> {
    cluster: TestCluster,
    model: &'a SharedModel,
    rng: Rng,
    nodes: Vec<u32>,
    /// The lists of voters that have been deployed. A node can start with any of them.
    lists: Vec<&'static [u32]>,
    knows_peers: bool,
    /// The voters that the first cluster must have.
    voters: Vec<u32>,
    /// The id of the first cluster's topic.
    topic_id: TopicId,
    /// The acknowledged values, by the id of their topic.
    acknowledged: BTreeMap<TopicId, Vec<String>>,
    sent_count: u64,
}

impl<'a> Deployment<'a> {
    fn start(plan: Plan, model: &'a SharedModel, mut rng: Rng) -> Self {
        let cluster = TestCluster::builder(1)
            .seed(plan.seed)
            .voters([1])
            .config(|config| plan.configure_cluster(config).api_timeout(millis(2_000)))
            .customize(|_, builder| builder.format_if_empty(true))
            .start();
        cluster.stop(0);
        cluster.log(1).create_topic(EVENTS, TopicConfig::new()).unwrap();
        let topic_id = cluster.log(1).describe_topic(EVENTS).unwrap().id;
        cluster.set_faults(rng.pick(&[Faults::NONE, Faults { drop_percent: 2, ..Faults::LOSSY }]));
        Self {
            cluster,
            model,
            nodes: (1..=rng.between(3, 5) as u32).collect(),
            lists: vec![FIRST_LIST],
            knows_peers: rng.one_in(3),
            voters: LONGER_LIST.to_vec(),
            topic_id,
            acknowledged: BTreeMap::new(),
            sent_count: 0,
            rng,
        }
    }

    fn note(&self, event: &'static str) {
        let trace = &mut self.model.lock().trace;
        trace.log(format_args!("at {:?}, one of the {event}", self.cluster.now()));
        trace.count(event);
    }

    fn start_with(&self, node: u32, list: &[u32]) -> Result<()> {
        self.model.lock().trace.log(format_args!("node {node} starts with the voters {list:?}"));
        self.cluster.try_restart(node, self.cluster.config().clone().voters(list.iter().copied().map(NodeId)))
    }

    fn restart(&mut self, node: u32) {
        let list = self.rng.pick(&self.lists);
        self.start_with(node, list).unwrap();
    }

    fn shuffled_nodes(&mut self) -> Vec<u32> {
        let mut nodes = self.nodes.clone();
        nodes.sort_by_cached_key(|_| self.rng.next_seed());
        nodes
    }

    fn restart_all(&mut self) {
        for node in self.shuffled_nodes() {
            self.restart(node);
            self.cluster.run_for(millis(self.rng.below(500)));
        }
    }

    fn grow(&mut self) {
        self.write(1).unwrap();
        if self.knows_peers {
            self.cluster.set_peers(self.nodes.iter().copied());
        }
        if self.rng.one_in(2) {
            self.note("clusters grown by a longer list");
            self.lists.push(LONGER_LIST);
            // The deploy is rolled back on some nodes before it succeeds.
            self.restart_all();
            for node in self.shuffled_nodes() {
                self.start_with(node, LONGER_LIST).unwrap();
                self.cluster.run_for(millis(self.rng.below(500)));
            }
        } else {
            self.note("clusters grown by adding voters");
            self.restart_all();
            for voter in [2, 3] {
                self.cluster.run_until("a voter is added", || self.admin().add_voter(NodeId(voter)).is_ok());
            }
        }
        self.check_recovery();
        self.cluster.run_until("the topic is replicated", || self.admin().set_replication_factor(EVENTS, 3).is_ok());
        self.check_recovery();
    }

    fn admin(&self) -> Cluster {
        self.cluster.log(1).cluster().unwrap()
    }

    fn roll_back_to_one_node(&mut self) {
        self.note("rollbacks to one node");
        for &node in &self.nodes {
            self.cluster.kill(node);
        }
        self.start_with(1, FIRST_LIST).unwrap();
        self.cluster.run_for(millis(self.rng.below(3_000)));
        self.restart_all();
    }

    fn remove_voter(&mut self) {
        if self.voters.len() < 3 {
            return;
        }
        self.note("voters removed from a grown cluster");
        let voter = self.voters.remove(self.rng.index(3));
        self.cluster.run_until("a voter is removed", || self.admin().remove_voter(NodeId(voter)).is_ok());
    }

    /// Starts node 1 from a copy from when it was the only voter, and then puts its latest disk back.
    fn restore_first_disk(&mut self, copy: MemoryStorage) {
        self.note("disks restored from before the growth");
        self.cluster.kill(1);
        let latest = self.cluster.storage(1).snapshot();
        self.cluster.restore(1, copy);
        self.cluster.run_for(millis(self.rng.below(3_000)));
        self.restart(1);
        self.cluster.run_for(STOP_TIME);
        let result = self.cluster.log(1).check_open();
        assert!(
            matches!(result, Err(Error::InvalidLogDir { reason: LogDirProblem::OutdatedVoter, .. })),
            "two clusters acknowledge writes: the old copy of node 1 reports {result:?}"
        );
        self.cluster.restore(1, latest);
        self.restart(1);
    }

    /// Replaces the disks of one or two nodes, which then start while they may be cut off from the others.
    fn lose_disks(&mut self) {
        let lost = self.choose_lost_nodes();
        let is_cut_off = !self.rng.one_in(4);
        for &node in &lost {
            self.cluster.wipe(node);
            for &other in self.nodes.iter().filter(|other| is_cut_off && !lost.contains(other)) {
                self.cluster.block(node, other);
                self.cluster.block(other, node);
            }
        }
        self.cluster.run_for(millis(self.rng.below(1_000)));
        let is_formatted = lost.contains(&1) && self.rng.one_in(4);
        for &node in &lost {
            if node == 1 && is_formatted {
                self.cluster.format(1).unwrap();
                self.start_with(1, FIRST_LIST).unwrap();
            } else {
                self.restart(node);
            }
            self.cluster.clock_skew(node).set_wall(Timestamp(self.rng.pick(&[0, 0, -SKEW_MS, SKEW_MS])));
        }
        self.cluster.run_for(millis(self.rng.below(2_000)));
        let second_topic_id = self.write(lost[0]).ok().filter(|id| *id != self.topic_id);
        if second_topic_id.is_some() {
            self.note("second clusters");
            assert!(is_formatted || !self.knows_peers, "a second cluster forms, although node 1 knows its peers");
        }
        if self.rng.one_in(3) {
            let node = self.rng.pick(&self.nodes);
            if is_cut_off || !lost.contains(&node) {
                self.restart(node);
            }
        }

        self.cluster.heal();
        self.cluster.run_for(STOP_TIME);
        for &node in &lost {
            self.replace_if_stopped(node);
        }
    }

    /// Returns nodes without which the cluster keeps its majority and its records.
    fn choose_lost_nodes(&mut self) -> Vec<u32> {
        let mut candidates = self.nodes.clone();
        candidates.retain(|node| self.voters.len() == 3 || !self.voters.contains(node));
        let first = if self.rng.one_in(4) { self.rng.pick(&candidates) } else { candidates[0] };
        let replicas = self.cluster.state(EVENTS, 0).replicas;
        candidates.retain(|node| *node != first && !self.voters.contains(node) && !replicas.contains(&NodeId(*node)));
        candidates.truncate(self.rng.index(2));
        candidates.insert(0, first);
        candidates
    }

    /// Checks that `node` serves no second cluster. If it has stopped, follows the advice in its error.
    fn replace_if_stopped(&mut self, node: u32) {
        match self.cluster.log(node).check_open() {
            Ok(()) => {
                let result = self.write(node);
                assert!(
                    result.is_err() || result.is_ok_and(|id| id == self.topic_id),
                    "two clusters acknowledge writes"
                );
            }
            Err(error) => {
                assert!(is_superseded(&error), "node {node} has stopped: {error}");
                self.check_kept_records(node);
                self.cluster.power_loss(node);
                let result = self.start_with(node, FIRST_LIST);
                assert!(result.as_ref().is_err_and(is_superseded), "node {node} starts again: {result:?}");
                self.cluster.wipe(node);
                self.start_with(node, LONGER_LIST).unwrap();
            }
        }
    }

    fn check_kept_records(&mut self, node: u32) {
        let path = format!("{DIRECTORY}/{EVENTS}-0/00000000000000000000.log");
        let Some(segment) = self.cluster.storage(node).contents(path) else { return };
        let segment = String::from_utf8_lossy(&segment);
        for (_, values) in self.acknowledged.extract_if(.., |id, _| *id != self.topic_id) {
            assert!(values.iter().all(|value| segment.contains(value)), "lost records: node {node} lacks {values:?}");
        }
    }

    /// Does what the application does at every start, and returns the id of the topic that has the record.
    fn write(&mut self, node: u32) -> Result<TopicId> {
        let log = self.cluster.log(node);
        log.ensure_topic(EVENTS, TopicConfig::new())?;
        let topic_id = log.describe_topic(EVENTS)?.id;
        self.sent_count += 1;
        let value = format!("<record {}>", self.sent_count);
        log.producer().delivery_timeout(STOP_TIME).open()?.send(EVENTS, Record::new(&value))?.wait()?;
        self.acknowledged.entry(topic_id).or_default().push(value);
        Ok(topic_id)
    }

    fn check_recovery(&mut self) {
        let is_healthy = |node: &u32| {
            let admin = self.cluster.log(*node).cluster().unwrap();
            let description = admin.describe().unwrap();
            description.quorum.voters.iter().map(|voter| &voter.id.0).eq(&self.voters)
                && description.quorum.learners.is_empty()
                && admin.readiness().unwrap() == Readiness::Ready
                && admin.reassignments().is_ok_and(|moves| moves.is_empty())
        };
        let description = format!("all nodes are ready, and have the voters {:?}", self.voters);
        self.cluster.run_until(&description, || self.nodes.iter().all(is_healthy));
        // A removed voter would return within this time.
        self.cluster.run_for(millis(1_000));
        self.cluster.run_until(&description, || self.nodes.iter().all(is_healthy));

        let topic_ids: BTreeSet<_> = self.nodes.clone().into_iter().map(|node| self.write(node).unwrap()).collect();
        assert!(topic_ids.into_iter().eq([self.topic_id]), "two clusters acknowledge writes");
        let stored = self.cluster.values(self.cluster.leader(EVENTS, 0), EVENTS, 0);
        for value in &self.acknowledged[&self.topic_id] {
            assert!(stored.contains(value), "lost records: the first cluster lacks {value}");
        }
    }
}

const fn is_superseded(error: &Error) -> bool {
    matches!(error, Error::InvalidLogDir { reason: LogDirProblem::Superseded, .. })
}
