//! Wrong timestamps, and a node whose wall clock is wrong by days at every start, for a share of the seeds. The topics
//! of those seeds name ages, which `expiry` checks. All of this has its own random numbers.
//!
//! The clock that all nodes share is the true time.

use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::config::ClusterConfig;
use taffrail::{Result, Timestamp};

use crate::plan::{Plan, millis};
use crate::rng::Rng;
use crate::world::World;
use crate::wrong_time;

#[derive(Clone, Copy, Debug)]
pub(crate) struct TimePlan {
    /// The node with the wrong clock.
    pub(crate) node: u32,
    /// How far its clock is ahead.
    error_ms: i64,
    /// The age that the `EVENTS` topic names. It outlasts the faults.
    pub(crate) events_age: Option<Duration>,
    /// The age that replaces the size limit of the `CLEANED` topic. Records reach it during the faults.
    pub(crate) cleaned_age: Option<Duration>,
}

impl TimePlan {
    pub(crate) fn new(plan: &Plan, rng: &mut Rng) -> Self {
        let node = plan.random_node(rng);
        let error_ms = wrong_time::clock_error_ms(rng);
        if plan.is_tiered() {
            // The final checks of the tier skip up to two days, and expect all records.
            return Self { node, error_ms, events_age: Some(Duration::from_hours(5 * 24)), cleaned_age: None };
        }
        let events_age = rng.pick(&[None, Some(Duration::from_hours(3)), Some(Duration::from_hours(48))]);
        let cleaned_age = millis(rng.pick(&[300, 900, 2_500]));
        Self { node, error_ms, events_age, cleaned_age: plan.cleanup_policy.deletes().then_some(cleaned_age) }
    }

    /// Corrects the wrong clock until its node starts again.
    pub(crate) fn correct_clock(&self, world: &World) {
        let is_running = world.model.lock().processes.contains_key(&self.node);
        if is_running {
            world.log(format_args!("the clock of node {} is corrected", self.node));
            world.cluster.clock_skew(self.node).set_wall(Timestamp(0));
        }
    }

    /// Checks that the node, which must have run with its wrong clock for a while, reports that clock.
    pub(crate) fn check_is_reported(&self, world: &World) {
        let errors = world.cluster.log(self.node).background_errors();
        let clock = format!("clock of node {}", self.node);
        let is_reported = errors.iter().any(|error| error.to_string().contains(&clock));
        assert!(is_reported, "the {clock} is wrong by {} ms, but the node reports {errors:?}", self.error_ms);
        world.count("reported clocks");
    }
}

/// Starts a node, with a wrong clock if the plan says so.
pub(crate) fn start_node(world: &World, node: u32, config: ClusterConfig) -> Result<()> {
    let cluster = &world.cluster;
    world.model.lock().ages.on_start(cluster.now());
    let Some(TimePlan { error_ms, .. }) = world.plan.time.filter(|time| time.node == node) else {
        return cluster.try_restart(node, config);
    };
    world.log(format_args!("the clock of node {node} is wrong by {error_ms} ms"));
    world.count(if error_ms > 0 { "starts with a clock ahead" } else { "starts with a clock behind" });
    // A node has no skew until it is open. No other node runs meanwhile, so the shared clock can stand in.
    let shared = cluster.clock();
    shared.set_wall(Timestamp(shared.wall().0 + error_ms));
    let result = cluster.try_restart(node, config);
    shared.set_wall(Timestamp(shared.wall().0 - error_ms));
    result?;
    cluster.clock_skew(node).set_wall(Timestamp(error_ms));
    Ok(())
}

/// Returns the timestamp of the record `id`, unless its producer leaves that to the clock of its node.
pub(crate) fn timestamp(world: &World, id: usize) -> Option<Timestamp> {
    world.plan.time?;
    let mut rng = Rng::seeded(world.plan.seed ^ id as u64);
    wrong_time::timestamp(&mut rng, world.cluster.clock().wall())
}
