//! The nodes of a cluster.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use taffrail::clock::Clock;
use taffrail::cluster::Readiness;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::TestCluster;
use taffrail::testkit::quorum::InProcessVoters;
use taffrail::{ClusterConfig, Log, NodeId, Result};

use crate::archive::Archive;
use crate::boot::{self, Boot};
use crate::contents::{self, Contents, Nodes};
use crate::rows::{array, number, object};
use crate::subject::Subject;
use crate::tools::{self, Bucket};

pub(crate) struct ArchivedCluster {
    cluster: TestCluster,
    ids: Vec<NodeId>,
    voters: Vec<NodeId>,
    config: ClusterConfig,
    /// Whether a node may have lost unsynced writes, as far as it can tell.
    has_rebooted: bool,
    /// The target replicas of the reassignments that were running, by partition.
    moving: Value,
    /// The partitions with a loss that has not been acknowledged.
    possible_loss: Vec<Value>,
    bucket: Option<Bucket>,
    contents: Contents,
}

impl ArchivedCluster {
    pub(crate) fn load(archive: &Archive, boot: Boot) -> Self {
        let mut ids = Vec::new();
        for directory in archive.directories() {
            ids.extend(directory.strip_prefix("node-").map(|id| NodeId(id.parse().unwrap())));
        }
        let entry = &archive.expected;
        let voters = if entry["voters"].is_null() { ids.clone() } else { node_ids(&entry["voters"]) };
        let cluster_id = entry["cluster_id"].as_str().expect("the entry should have a cluster id");
        let config =
            ClusterConfig::new(cluster_id, voters.clone()).offsets_topic_partitions(2).transaction_topic_partitions(2);

        let contents = Contents::new(archive);
        let bucket = Bucket::load(archive);
        let configure = contents.configure();
        let store = bucket.as_ref().map(|bucket| Arc::clone(&bucket.store));
        let quorum = (ids.len() > 1 && !cfg!(feature = "raft")).then(InProcessVoters::default);
        // With no voters in its own configuration, the builder formats nothing.
        let mut builder = TestCluster::builder(0).config(|_| ClusterConfig::new("unused", []));
        builder = builder.customize(move |_, mut builder| {
            if let Some(quorum) = quorum.clone() {
                builder = builder.quorum(move |context| quorum.restore(context));
            }
            if let Some(store) = store.clone() {
                builder = builder.object_store(store);
            }
            configure(builder)
        });
        if boot == Boot::Same {
            let boot_ids: Vec<_> =
                ids.iter().map(|&id| (id, boot::stored_boot_id(archive, &format!("node-{id}")))).collect();
            let wrap = move |node, disk| {
                let (_, boot_id) = boot_ids.iter().find(|(id, _)| *id == node).unwrap();
                boot::with_first_boot_id(disk, boot_id.clone())
            };
            builder = builder.disks(MemoryStorage::new, Box::new(wrap));
        }

        let cluster = builder.format().unwrap();
        cluster.nodes().world.clock.set_wall(archive.opening_time());
        for &id in &ids {
            cluster.nodes().terminate(id, archive.disk(&[(&format!("node-{id}"), "/log")]));
        }
        Self {
            cluster,
            ids,
            voters,
            config,
            has_rebooted: boot == Boot::Later,
            moving: entry["moving"].clone(),
            possible_loss: array(&entry["possible_loss"]).to_vec(),
            bucket,
            contents,
        }
    }

    /// Starts a node, unless it is running.
    fn start(&self, id: NodeId, config: &ClusterConfig) -> Result<()> {
        let nodes = self.cluster.nodes();
        let is_running = nodes.world.runnable(None).iter().any(|(running, _)| *running == id);
        if is_running { Ok(()) } else { nodes.restart_with(id, config.clone()) }
    }

    fn open_with(&self, config: &ClusterConfig) {
        for &id in &self.ids {
            if let Err(error) = self.start(id, config) {
                panic!("node {id} does not open: {error}");
            }
        }
        self.catch_up(&|| false);
    }

    /// Runs the nodes until they have caught up and have had the time to store their state, or until `is_interrupted`.
    fn catch_up(&self, is_interrupted: &dyn Fn() -> bool) {
        const STEP: Duration = Duration::from_millis(50);
        let started = self.cluster.now();
        while !is_interrupted() {
            let Some(obstacle) = self.obstacle() else { break };
            if self.cluster.now().since(started) > Duration::from_secs(60) {
                contents::check_health(&self.cluster);
                self.disks().iter().for_each(contents::check_no_strays);
                panic!("{obstacle}");
            }
            self.cluster.run_for(STEP);
        }
        if !is_interrupted() {
            self.cluster.run_for(STEP);
        }
    }

    /// Returns what still keeps the cluster from being complete, if anything does.
    fn obstacle(&self) -> Option<String> {
        for &id in &self.ids {
            let log = self.cluster.log(id);
            let readiness = match log.cluster().and_then(|cluster| cluster.readiness()) {
                Ok(readiness) => readiness,
                Err(error) => panic!("node {id} has failed: {error}"),
            };
            if readiness != Readiness::Ready {
                return Some(format!("node {id} is not ready: {readiness:?}"));
            }
        }
        for &id in &self.ids {
            let cluster = self.cluster.log(id).cluster().unwrap();
            let description = cluster.describe().unwrap();
            let quorum = &description.quorum;
            let has_all_voters = quorum.voters.iter().map(|voter| voter.id).eq(self.voters.iter().copied());
            if !has_all_voters || !quorum.learners.is_empty() || quorum.leader.is_none() {
                return Some(format!("node {id} sees an incomplete quorum: {quorum:?}"));
            }
            if let Some(partition) = description.offline.first().or(description.under_replicated.first()) {
                return Some(format!("node {id} sees too few replicas of {partition} in sync"));
            }
        }
        match self.cluster.logs()[0].cluster().unwrap().reassignments() {
            Ok(moves) if moves.is_empty() => None,
            result => Some(format!("a reassignment does not finish: {result:?}")),
        }
    }

    fn check_moves(&self) {
        for (name, target) in object(&self.moving) {
            let (topic, index) = name.rsplit_once('-').unwrap();
            let states = self.cluster.logs()[0].partition_states(topic).expect(topic);
            assert_eq!(states[index.parse::<usize>().unwrap()].replicas, node_ids(target), "replicas of {name}");
        }
    }

    fn check_possible_loss(&self) {
        let mut missing = self.possible_loss.clone();
        for loss in self.cluster.logs()[0].cluster().unwrap().describe().unwrap().possible_loss {
            let name = Value::from(loss.partition.to_string());
            // After a reboot, a node cannot know that its unsynced writes have survived.
            let is_false_alarm = self.has_rebooted && loss.end_offset.is_none();
            assert!(self.possible_loss.contains(&name) || is_false_alarm, "the cluster reports a loss: {loss:?}");
            missing.retain(|expected| *expected != name);
        }
        assert!(missing.is_empty(), "the cluster has forgotten the loss in {missing:?}");
    }
}

impl Subject for ArchivedCluster {
    fn disks(&self) -> Vec<MemoryStorage> {
        self.ids.iter().map(|&id| self.cluster.storage(id)).collect()
    }

    fn run_tools(&self) {
        for disk in self.disks() {
            tools::run_on_log(&disk, self.bucket.as_ref());
        }
    }

    fn open(&mut self) {
        self.open_with(&self.config);
        self.contents.wait_for_offset_expiry(&self.cluster);
    }

    fn open_until_killed(&mut self, disk: usize) {
        let disk = self.cluster.storage(self.ids[disk]);
        for &id in &self.ids {
            let result = self.start(id, &self.config);
            assert!(result.is_ok() || self.cluster.storage(id).is_killed(), "node {id} does not open: {result:?}");
        }
        self.catch_up(&|| disk.is_killed());
        assert!(disk.is_killed(), "the node was not killed");
    }

    fn reboot(&mut self, disk: usize, seed: u64) {
        let id = self.ids[disk];
        self.cluster.nodes().terminate(id, self.cluster.storage(id).crash(seed));
        self.has_rebooted = true;
    }

    fn check(&mut self) {
        self.disks().iter().for_each(contents::check_no_strays);
        self.contents.check(&self.cluster);
        self.check_moves();
        self.check_possible_loss();
    }

    fn check_followers(&self) {
        self.contents.check_replicas(&self.cluster);
    }

    fn write_more(&mut self) {
        self.contents.write_more(&self.cluster);
        if self.bucket.is_some() {
            for log in self.cluster.logs() {
                log.upload(Duration::from_secs(60)).expect("the new records should be uploaded");
            }
        }
    }

    fn write_metadata_snapshot(&mut self) {
        let disks: Vec<_> = self.voters.iter().map(|&id| self.cluster.storage(id)).collect();
        self.open_with(&self.config.clone().metadata_snapshot_interval(20));
        contents::write_metadata_snapshot(&self.cluster, &disks);
        self.close();
    }

    fn close(&mut self) {
        for &id in &self.ids {
            if let Err(error) = self.cluster.log(id).close() {
                panic!("node {id} does not close: {error}");
            }
            self.cluster.kill(id);
        }
    }
}

impl Nodes for TestCluster {
    fn logs(&self) -> Vec<Log> {
        self.nodes().world.runnable(None).into_iter().map(|(_, log)| log).collect()
    }

    fn clock(&self) -> &dyn Clock {
        &*self.nodes().world.clock
    }

    fn run_for(&self, duration: Duration) {
        Self::run_for(self, duration);
    }
}

fn node_ids(list: &Value) -> Vec<NodeId> {
    array(list).iter().map(|id| NodeId(number(id).try_into().unwrap())).collect()
}
