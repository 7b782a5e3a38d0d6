//! An actor that moves the replicas of user and internal topics between nodes.

use std::time::Duration;

use taffrail::Result;
use taffrail::cluster::ReassignmentPlan;
use taffrail::types::NodeId;

use crate::model::Process;
use crate::plan::{CLEANED, Plan, millis};
use crate::rng::Rng;
use crate::support::cluster::DIRECTORY;
use crate::world::{Actor, World};

#[derive(Default)]
pub(crate) struct ReassignmentAdmin {
    /// The node that this actor last tried to drain of its replicas. Draining cordons the node, so that it gets no new
    /// replicas. `None` once the node is uncordoned.
    drained: Option<NodeId>,
    has_recovered: bool,
}

impl Actor for ReassignmentAdmin {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        let Some(process) = world.random_process(rng) else { return millis(100) };
        if self.has_recovered {
            return millis(100);
        }
        if !world.is_fault_phase() {
            let running = world.success(
                &process,
                format_args!("admin lists reassignments"),
                process.log.cluster().unwrap().reassignments(),
            );
            self.has_recovered = running.is_some_and(|running| running.is_empty());
            return millis(100);
        }
        self.make_random_call(world, rng, &process);
        let limit = rng.pick(&[30, 500, 1_200]);
        millis(rng.between(1, limit))
    }

    fn has_recovered(&self, world: &World) -> bool {
        self.has_recovered && world.plan.nodes().all(|node| !has_unassigned_files(world, node))
    }
}

impl ReassignmentAdmin {
    /// Returns `None` if the call failed, or if there was nothing to do.
    fn make_random_call(&mut self, world: &World, rng: &mut Rng, process: &Process) -> Option<()> {
        let log = &process.log;
        let plan = &world.plan;
        let call = |event, result: Result<()>| {
            world.success(process, format_args!("admin: {event}"), result)?;
            world.count(event);
            Some(())
        };
        match (rng.below(10), self.drained) {
            (0..3, _) => {
                let running = world.success(
                    process,
                    format_args!("admin lists reassignments"),
                    log.cluster().unwrap().reassignments(),
                )?;
                let partition = running.get(rng.index(running.len()))?.partition.clone();
                call("reassignments cancelled", log.cluster().unwrap().cancel_reassignments([partition]))
            }
            (3, _) => {
                world.success(process, format_args!("admin: rebalances"), log.cluster().unwrap().rebalance())?;
                world.count("rebalances");
                Some(())
            }
            (4 | 5, Some(node)) => {
                call("nodes uncordoned", log.cluster().unwrap().uncordon_node(node))?;
                self.drained = None;
                Some(())
            }
            (4, None) if plan.data_node_count > plan.replication_factor.max(3) => {
                let node = random_nodes(plan, rng, 1)[0];
                self.drained = Some(node);
                world.success(
                    process,
                    format_args!("admin: nodes drained"),
                    log.cluster().unwrap().drain_node(node),
                )?;
                world.count("nodes drained");
                Some(())
            }
            _ => {
                let moves = random_moves(plan, rng);
                world.log(format_args!("admin starts {moves:?}"));
                call("reassignments started", log.cluster().unwrap().reassign(&moves))
            }
        }
    }
}

/// Returns `true` if a node still stores a replica that was moved away.
fn has_unassigned_files(world: &World, node: u32) -> bool {
    let paths = world.cluster.storage(node).paths();
    world.model.lock().partitions.iter().any(|((topic, index), partition)| {
        let directory = format!("{DIRECTORY}/{topic}-{index}");
        !partition.state().replicas.contains(&NodeId(node))
            && paths.iter().any(|path| path.to_string_lossy().starts_with(&directory))
    })
}

fn random_moves(plan: &Plan, rng: &mut Rng) -> ReassignmentPlan {
    let mut moves = ReassignmentPlan::new();
    let partitions: Vec<_> = plan.partitions().collect();
    for _ in 0..rng.between(1, 2) {
        let id = rng.pick(&partitions);
        let mut count = plan.replication_factor_of(id.0);
        if id.0 == CLEANED && rng.one_in(3) {
            count += 1;
        }
        moves = moves.assign(id, random_nodes(plan, rng, count));
    }
    if rng.one_in(2) { moves.throttle(rng.pick(&[10_000, 30_000])) } else { moves }
}

/// Returns up to `count` nodes that can hold replicas, in random order.
fn random_nodes(plan: &Plan, rng: &mut Rng, count: usize) -> Vec<NodeId> {
    let mut nodes: Vec<_> = plan.nodes().filter(|node| Some(*node) != plan.client_only_node).map(NodeId).collect();
    (0..count.min(nodes.len())).map(|_| nodes.swap_remove(rng.index(nodes.len()))).collect()
}
