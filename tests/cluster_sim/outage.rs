//! Checks that the cluster recovers from an outage although some nodes never return. The main simulation restarts every
//! node before it checks liveness.

use crate::faults;
use crate::rng::Rng;
use crate::world::World;

/// For some seeds, starts a bare majority of the voters and some other nodes. Each partition must then get a leader if
/// `min.insync.replicas` of its replicas are running. All nodes must have been killed while every replica was in sync.
pub(crate) fn restart_majority(world: &World) {
    // The final checks of the tier skip a day, during which the sessions expire.
    if world.plan.is_tiered() {
        return;
    }
    let mut rng = Rng::seeded(!world.plan.seed);
    if !rng.one_in(3) {
        return;
    }
    let running = choose_nodes(world, &mut rng);
    world.count("restarts of only a majority");
    world.log(format_args!("only the nodes {running:?} restart"));
    for &node in &running {
        faults::start(world, node);
        world.model.lock().remove_process(node);
    }
    let log = world.cluster.log(running[0]);
    for (topic, index) in world.plan.partitions() {
        let before = world.model.lock().partitions[&(topic, index)].state().clone();
        let returned = before.isr.iter().filter(|node| running.contains(&node.0)).count();
        // Growing a topic to three replicas raises its minimum to two, which remains if it shrinks again.
        let may_have_grown = world.plan.moves_replicas && world.plan.replication_factor < 3;
        let min_isr = if may_have_grown { before.replicas.len().min(2) } else { world.plan.min_isr_of(topic) };
        if returned < min_isr {
            continue;
        }
        world.cluster.run_until(&format!("{topic}-{index} is led by one of {running:?}"), || {
            let Ok(states) = log.partition_states(topic) else { return false };
            let state = &states[index as usize];
            let has_only_running_members = state.isr.iter().all(|node| running.contains(&node.0));
            state.leader_epoch > before.leader_epoch && state.isr.len() == returned && has_only_running_members
        });
    }
    for node in running {
        world.cluster.kill(node);
    }
}

fn choose_nodes(world: &World, rng: &mut Rng) -> Vec<u32> {
    let mut voters = world.model.lock().metadata.voters();
    let mut chosen = Vec::new();
    for node in world.plan.nodes() {
        if !voters.contains(&node) && rng.one_in(2) {
            chosen.push(node);
        }
    }
    let majority = voters.len() / 2 + 1;
    for _ in 0..majority {
        let index = rng.index(voters.len());
        chosen.push(voters.swap_remove(index));
    }
    chosen
}
