//! Makes the transports report refused connections: correctly, falsely or not at all. No guarantee may depend on that.

use std::time::Duration;

use crate::plan::millis;
use crate::rng::Rng;
use crate::world::{Actor, World};

pub(crate) struct HintInjector;

impl Actor for HintInjector {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        let true_percent = rng.pick(&[0, 70, 100]);
        let false_percent = if world.is_fault_phase() { rng.pick(&[0, 0, 30, 100]) } else { 0 };
        let mut links = Vec::new();
        for to in world.plan.nodes() {
            let is_running = world.model.lock().processes.contains_key(&to);
            let percent = if is_running { false_percent } else { true_percent };
            for from in world.plan.nodes() {
                if rng.below(100) < percent {
                    links.push((from, to));
                }
            }
        }
        world.log(format_args!("the transports report refused connections on {links:?}"));
        world.cluster.set_refusals(links);
        millis(rng.between(50, 500))
    }

    fn has_recovered(&self, _world: &World) -> bool {
        true
    }
}
