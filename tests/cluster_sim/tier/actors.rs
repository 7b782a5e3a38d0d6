//! The actors that a tiered run adds.

use std::time::Duration;

use taffrail::Record;
use taffrail::testkit::LogTestExt as _;

use super::model::Store;
use crate::admin::TEMPORARY;
use crate::model::Process;
use crate::plan::{CLEANED, USER_PARTITIONS, millis};
use crate::rng::Rng;
use crate::support::tier_model::STORE_FAULTS;
use crate::world::{Actor, World};

/// Makes requests to the store fail, and lets those that timed out take effect later.
pub(crate) struct StoreFaultInjector;

impl Actor for StoreFaultInjector {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        let mut model = world.model.lock();
        let store = &model.tier().store;
        if world.is_fault_phase() {
            change_faults(store, rng);
        } else {
            store.bucket.stop_faults();
        }
        millis(rng.between(1, 250))
    }

    fn has_recovered(&self, _: &World) -> bool {
        true
    }
}

/// Starts or ends one random fault.
pub(super) fn change_faults(store: &Store, rng: &mut Rng) {
    let bucket = &store.bucket;
    let fault = Some(rng.pick(STORE_FAULTS));
    match rng.below(12) {
        0 => bucket.set_outage(fault),
        1..3 => store.connections[&(rng.index(store.connections.len()) as u32)].set_outage(fault),
        3..5 => bucket.set_fault_rate(rng.pick(&[0, 5, 20])),
        5..8 => {
            for _ in 0..3 {
                bucket.complete_late_request();
            }
        }
        _ => {
            bucket.set_outage(None);
            for connection in store.connections.values() {
                connection.set_outage(None);
            }
        }
    }
}

/// Asks for uploads and evictions, which would otherwise happen only once a second. Its calls do not wait.
pub(crate) struct Archiver;

impl Actor for Archiver {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        if !world.is_fault_phase() {
            return millis(1_000);
        }
        let Some(process) = world.random_process(rng) else { return millis(10) };
        if rng.one_in(2) {
            world.success(&process, format_args!("archiver uploads"), process.log.upload(Duration::ZERO));
        } else {
            evict(world, &process);
        }
        millis(rng.between(1, 80))
    }

    fn has_recovered(&self, _: &World) -> bool {
        true
    }
}

fn evict(world: &World, process: &Process) {
    for (topic, index) in USER_PARTITIONS {
        if process.log.partition_states(topic).is_ok()
            && let Ok(replica) = process.log.raw_partition(topic, index)
        {
            world.success(process, format_args!("archiver maintains {topic}-{index}"), replica.maintain());
        }
    }
}

/// Disables and enables remote storage, and fills the topic that the other admin client deletes.
#[derive(Default)]
pub(crate) struct TierAdmin {
    is_disabled: bool,
}

impl Actor for TierAdmin {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        if !world.is_fault_phase() {
            return millis(1_000);
        }
        let Some(process) = world.random_process(rng) else { return millis(100) };
        if world.plan.tier.unwrap().disables && (self.is_disabled || rng.one_in(3)) {
            self.toggle(world, &process);
        } else if process.log.partition_states(TEMPORARY).is_ok() {
            world.success(&process, format_args!("admin writes to {TEMPORARY}"), write_temporary(&process));
        }
        millis(rng.between(1, 700))
    }

    fn has_recovered(&self, _: &World) -> bool {
        true
    }
}

impl TierAdmin {
    fn toggle(&mut self, world: &World, process: &Process) {
        self.is_disabled = !self.is_disabled;
        world.model.lock().tier().was_disabled = true;
        let event = if self.is_disabled { "tiers disabled" } else { "tiers enabled" };
        let config = world.plan.topic_settings(CLEANED).remote_storage(!self.is_disabled);
        let result = process.log.set_topic_config(CLEANED, config);
        if world.success(process, format_args!("admin: {event}"), result).is_some() {
            world.count(event);
        }
    }
}

fn write_temporary(process: &Process) -> taffrail::Result<()> {
    let producer = process.log.producer().delivery_timeout(millis(100)).open()?;
    producer.send(TEMPORARY, Record::new("value").key("key"))?.wait()?;
    Ok(())
}
