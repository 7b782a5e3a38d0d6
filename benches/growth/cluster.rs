//! Measures how long a follower takes to catch up, for several amounts of lag. Both nodes run in this process.

use std::path::Path;
use std::time::{Duration, Instant};

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::types::NodeId;
use taffrail::{Log, Record, TopicConfig};

use crate::measure::{Costs, Result, evict};

const TOPIC: &str = "events";
const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
const TIMEOUT: Duration = Duration::from_secs(60);

/// The follower is stopped while the leader appends `records` records of 1 KiB. The time to catch up includes the
/// follower's registration.
pub(crate) fn replica_lag(directory: &Path, records: u32) -> Result<Costs> {
    let config = ClusterConfig::new("growth", [LEADER]);
    let network = InProcessNetwork::new();
    let path = |id| directory.join(format!("node-{id}"));
    let open = |id| Log::builder(path(id)).cluster(id, config.clone(), network.join(id)).open();
    Log::format(path(LEADER), LEADER, &config)?;
    let leader = open(LEADER)?;
    let follower = open(FOLLOWER)?;
    leader.cluster()?.wait_for_nodes(2, TIMEOUT)?;
    leader.create_topic(TOPIC, TopicConfig::new().replication_factor(2).min_insync_replicas(1))?;
    follower.close()?;
    let producer = leader.producer().open()?;
    let catch_up = |is_cold: bool| -> Result<f64> {
        for _ in 0..records {
            producer.send(TOPIC, Record::new(&[0; 1024]))?;
        }
        producer.flush()?;
        if is_cold {
            // Eviction skips mapped pages. That does not affect these records, because the leader has not read them
            // yet.
            evict(directory)?;
        }
        let end = leader.partition((TOPIC, 0))?.log_end_offset();
        let follower = open(FOLLOWER)?;
        let started = Instant::now();
        while !follower.partition((TOPIC, 0)).is_ok_and(|replica| replica.log_end_offset() == end) {
            if started.elapsed() > TIMEOUT {
                return Err("the follower did not catch up".into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let seconds = started.elapsed().as_secs_f64();
        follower.close()?;
        Ok(seconds / f64::from(records))
    };
    Ok(vec![
        ("catch up, per record", catch_up(/* is_cold */ false)?),
        ("catch up, per record (cold)", catch_up(/* is_cold */ true)?),
    ])
}
