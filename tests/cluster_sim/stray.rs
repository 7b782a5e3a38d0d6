//! Starts and kills a node that is left over from an older one-node cluster with the same id.
//!
//! The stray node lists the cluster's nodes and calls them, but they have never listed it. Whatever the other faults
//! do, it must stop none of them, and none may join it.

use std::time::Duration;

use taffrail::error::LogDirProblem;
use taffrail::storage::MemoryStorage;
use taffrail::{Error, NodeId, Timestamp};

use crate::plan::millis;
use crate::rng::Rng;
use crate::support::cluster::TestCluster;
use crate::world::{Actor, World};

const AGE_MS: i64 = 30 * 86_400_000;

pub(crate) struct StrayNode {
    id: u32,
    is_running: bool,
}

impl StrayNode {
    pub(crate) fn new(world: &World, id: u32) -> Self {
        world.cluster.restore(id, old_disk(world.plan.seed, id));
        Self { id, is_running: false }
    }

    fn start(&mut self, world: &World) {
        world.log(format_args!("the stray node {} starts", self.id));
        world.count("starts of a stray node");
        let list = world.plan.nodes().chain([self.id]).map(NodeId);
        world.cluster.try_restart(self.id, world.cluster.config().clone().voters(list)).unwrap();
        self.is_running = true;
    }

    fn kill(&mut self, world: &World) {
        world.log(format_args!("the stray node {} is killed", self.id));
        world.cluster.kill(self.id);
        self.is_running = false;
    }

    fn check_still_alone(&self, world: &World) {
        let description = world.cluster.log(self.id).cluster().unwrap().describe().unwrap();
        let joined: Vec<_> = description.nodes.iter().map(|node| node.id.0).filter(|node| *node != self.id).collect();
        assert!(joined.is_empty(), "the nodes {joined:?} have joined the stray node");
    }
}

impl Actor for StrayNode {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        check_no_node_has_stopped(world);
        if self.is_running {
            self.check_still_alone(world);
            // The cluster must also recover while the stray node keeps calling.
            if world.is_fault_phase() && rng.one_in(20) {
                self.kill(world);
            }
        } else if world.is_fault_phase() && rng.one_in(2) {
            self.start(world);
        }
        millis(rng.between(50, 200))
    }

    fn has_recovered(&self, _world: &World) -> bool {
        true
    }
}

fn check_no_node_has_stopped(world: &World) {
    let processes: Vec<_> = world.model.lock().processes.values().cloned().collect();
    for process in processes {
        let result = process.log.check_open();
        let has_stopped = matches!(result, Err(Error::InvalidLogDir { reason: LogDirProblem::Superseded, .. }));
        assert!(!has_stopped, "the stray node has stopped node {}", process.node);
    }
}

/// Returns the disk of a node that was the only one in its cluster a month ago.
fn old_disk(seed: u64, id: u32) -> MemoryStorage {
    let old = TestCluster::builder(0).seed(seed).customize(|_, builder| builder.format_if_empty(true)).start();
    old.stop(0);
    old.try_restart(id, old.config().clone().voters([NodeId(id)])).unwrap();
    old.clock_skew(id).set_wall(Timestamp(-AGE_MS));
    old.log(id).cluster().unwrap().wait_for_nodes(1, Duration::from_secs(60)).unwrap();
    old.stop(id);
    old.storage(id).snapshot()
}
