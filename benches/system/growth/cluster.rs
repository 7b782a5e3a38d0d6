//! Measures how long a follower takes to catch up, for several amounts of lag. Both nodes run in this process.

use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use support::nodes::{Nodes, TIMEOUT, TOPIC, wait_for};
use taffrail::{NodeId, Record, TopicConfig};

use super::Costs;
use crate::page_cache::evict;

/// The follower is stopped while the leader appends `records` records of 1 KiB. The time to catch up includes the
/// follower's registration.
pub(crate) fn replica_lag(_directory: &Path, records: u32) -> Result<Costs> {
    let nodes = Nodes::empty()?;
    let leader = nodes.builder(NodeId(0))?.open()?;
    let follower = nodes.builder(NodeId(1))?.open()?;
    leader.cluster()?.wait_for_nodes(2, TIMEOUT)?;
    leader.create_topic(TOPIC, TopicConfig::new().replication_factor(2).min_insync_replicas(1))?;
    follower.close()?;
    let mut producer = leader.producer().open()?;
    let mut catch_up = |is_cold: bool| -> Result<f64> {
        for _ in 0..records {
            let _ = producer.send(TOPIC, Record::new(&[0; 1024]))?;
        }
        producer.flush()?;
        if is_cold {
            // Eviction skips mapped pages. That does not affect these records, because the leader has not read them
            // yet.
            evict(nodes.root.path())?;
        }
        let end = leader.partition((TOPIC, 0))?.log_end_offset();
        let follower = nodes.builder(NodeId(1))?.open()?;
        let started = Instant::now();
        let has_caught_up = || Ok(follower.partition((TOPIC, 0)).is_ok_and(|replica| replica.log_end_offset() == end));
        wait_for("the follower", has_caught_up)?;
        let seconds = started.elapsed().as_secs_f64();
        follower.close()?;
        Ok(seconds / f64::from(records))
    };
    Ok(vec![
        ("catch up, per record", catch_up(/* is_cold */ false)?),
        ("catch up, per record (cold)", catch_up(/* is_cold */ true)?),
    ])
}
