//! An actor that adds and removes voters of the metadata quorum.

use std::time::Duration;

use taffrail::types::NodeId;

use crate::model::Process;
use crate::plan::millis;
use crate::rng::Rng;
use crate::world::{Actor, World};

#[derive(Default)]
pub(crate) struct VoterAdmin {
    has_recovered: bool,
}

impl Actor for VoterAdmin {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        let Some(process) = world.random_process(rng) else { return millis(100) };
        if self.has_recovered {
            return millis(100);
        }
        let node = world.plan.random_node(rng);
        let is_fault_phase = world.is_fault_phase();
        let voters = world.model.lock().metadata.voters();
        if is_fault_phase && voters.contains(&node) && (voters.len() > 3 || rng.one_in(3)) {
            remove_voter(world, &process, node);
        } else {
            world.log(format_args!("admin starts to add voter {node}"));
            let result = process.log.cluster().unwrap().add_voter(NodeId(node));
            let is_added = world.success(&process, format_args!("admin adds voter {node}"), result).is_some();
            self.has_recovered = is_added && !is_fault_phase;
        }
        let max_delay_ms = if voters.len() < 3 { 200 } else { 700 };
        millis(rng.between(1, max_delay_ms))
    }

    fn has_recovered(&self, _: &World) -> bool {
        self.has_recovered
    }
}

/// Removes a voter, unless the quorum needs it because other voters have lost their disks. The simulator must check
/// this itself, because the controller learns of a lost disk only later.
fn remove_voter(world: &World, process: &Process, node: u32) {
    world.model.lock().metadata.pending_removals.push(node);
    let is_safe = world.model.lock().metadata.keeps_majority(None);
    if is_safe {
        world.log(format_args!("admin starts to remove voter {node}"));
        let result = process.log.cluster().unwrap().remove_voter(NodeId(node));
        // A failed request may still take effect, so its removal stays pending.
        if world.success(process, format_args!("admin removes voter {node}"), result).is_none() {
            return;
        }
    }
    world.model.lock().metadata.pending_removals.pop();
}
