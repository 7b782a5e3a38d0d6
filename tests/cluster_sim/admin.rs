//! An actor that makes administrative calls from random nodes.

use std::time::Duration;

use taffrail::testkit::LogTestExt as _;
use taffrail::{Error, Result};

use crate::model::{Damage, Process};
use crate::plan::{CLEANED, EVENTS, millis};
use crate::rng::Rng;
use crate::world::{Actor, World};

/// A topic that is created and deleted repeatedly. The model does not track it, so faults may destroy all its replicas.
pub(crate) const TEMPORARY: &str = "temporary";

#[derive(Default)]
pub(crate) struct Admin {
    /// Whether the [`TEMPORARY`] topic exists, provided that all requests took effect.
    topic_exists: bool,
    /// Whether a failed request may still create or delete the [`TEMPORARY`] topic.
    is_in_doubt: bool,
    has_recovered: bool,
}

impl Actor for Admin {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        let Some(process) = world.random_process(rng) else { return millis(100) };
        if self.has_recovered {
            return millis(100);
        }
        let log = &process.log;
        if !world.is_fault_phase() {
            let result = log.cluster().unwrap().elect_preferred_leaders();
            self.has_recovered =
                world.success(&process, format_args!("admin elects preferred leaders"), result).is_some();
            return millis(100);
        }
        match rng.below(8) {
            0..3 => {
                let result = log.cluster().unwrap().elect_preferred_leaders();
                world.success(&process, format_args!("admin elects preferred leaders"), result);
            }
            3 => {
                let config = world.plan.topic_config(EVENTS).flush_interval(millis(rng.between(50, 5_000)));
                let result = log.set_topic_config(EVENTS, config);
                world.success(&process, format_args!("admin changes a configuration"), result);
            }
            4 => {
                let result = log.lag("setup");
                world.success(&process, format_args!("admin measures lag"), result);
            }
            5 => {
                let result = clean(world, rng, &process);
                world.success(&process, format_args!("admin cleans a partition"), result);
            }
            _ => self.create_or_delete(world, &process),
        }
        millis(rng.between(1, 1_000))
    }

    fn has_recovered(&self, world: &World) -> bool {
        let topics = |node| world.cluster.log(node).known_topics();
        self.has_recovered
            && world.plan.nodes().all(|node| topics(node) == topics(0))
            && (self.is_in_doubt || topics(0).iter().any(|topic| topic == TEMPORARY) == self.topic_exists)
            && world.cluster.log(0).cluster().unwrap().describe().unwrap().under_replicated.is_empty()
    }
}

impl Admin {
    /// Deletes the temporary topic if it exists, and creates it otherwise.
    fn create_or_delete(&mut self, world: &World, process: &Process) {
        let (event, result) = if self.topic_exists {
            ("topics deleted", process.log.delete_topic(TEMPORARY))
        } else {
            let mut config = world.plan.topic_config(CLEANED);
            if world.plan.max_new_replicas_per_round().is_some() {
                // Some node gets several replicas, whatever the replication factor.
                config = config.partitions(world.plan.data_node_count + 1);
            }
            ("topics created", process.log.create_topic(TEMPORARY, config).map(drop))
        };
        match world.outcome(process, format_args!("admin: {event}"), result) {
            Some(Ok(())) => world.count(event),
            Some(Err(error @ (Error::TopicExists { .. } | Error::UnknownTopic { .. }))) => {
                assert!(self.is_in_doubt, "unexpected error: {error}");
            }
            _ => self.is_in_doubt = true,
        }
        self.topic_exists = !self.topic_exists;
    }
}

/// Compacts the [`CLEANED`] topic or deletes some of its oldest records, depending on its cleanup policy.
fn clean(world: &World, rng: &mut Rng, process: &Process) -> Result<()> {
    let log = &process.log;
    if world.plan.is_compacted(CLEANED) {
        let is_corrupt = world.model.lock().damaged.get(&process.node) == Some(&Damage::Corruption);
        return match log.compact((CLEANED, 0)) {
            // Compaction stops at injected corruption that the node has yet to repair.
            Err(Error::Corrupt { .. }) if is_corrupt => Ok(()),
            result => result.map(drop),
        };
    }
    let partition = log.raw_partition(CLEANED, 0)?;
    let offset = taffrail::Offset(rng.between(partition.log_start_offset().0, partition.high_watermark().0));
    world.model.lock().partitions.get_mut(&(CLEANED, 0)).unwrap().allow_deletion(offset);
    partition.delete_records(offset).map(drop)
}
