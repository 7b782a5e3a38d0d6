//! Damages the bucket and the disks of a tiered log, and checks that it neither destroys nor ignores a good copy.
//!
//! A seed chooses a `plan`, whose steps the `world` applies to the `nodes` and their `store`. After each step, a
//! `census` finds every intact copy of every record, and the `oracle` demands a reason for each one that has gone. In
//! the `ending`, an operator follows the runbook, and every record must then be readable or reported as lost.
//! `exemptions` lists all that is tolerated.

mod census;
mod commands;
mod ending;
mod exemptions;
mod formats;
mod nodes;
mod oracle;
mod plan;
mod store;
mod world;

use std::panic::catch_unwind;

use plan::Plan;
use world::World;

#[test]
fn good_copies_are_neither_destroyed_nor_ignored() {
    crate::check_seeds(crate::support::counts::BUCKET_DAMAGE_SEEDS.seeds(), |seed| {
        let plan = Plan::new(seed);
        let Err(panic) = catch_unwind(|| World::new(&plan).run()) else { return Ok(()) };
        let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(format!("{} [{}]", message.unwrap_or_default().replace('\n', " "), plan.summary()))
    });
}
