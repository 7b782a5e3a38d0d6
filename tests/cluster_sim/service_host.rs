//! Runs the `service` on a cluster of its own, for a sixth of the seeds.
//!
//! The clients run on the nodes 0 and 1. The other nodes are sometimes restarted, which moves leaders and coordinators.

use std::time::Duration;

use taffrail::Log;
use taffrail::clock::MonotonicTime;
use taffrail::config::ClusterConfig;

use crate::model::SharedModel;
use crate::plan::{INTERNAL_TOPICS, Plan, millis};
use crate::rng::Rng;
use crate::service::{self, Host};
use crate::support::cluster::{TestCluster, active_nodes};

const DATA_NODES: u32 = 3;

pub(crate) fn run(plan: Plan, model: &SharedModel) {
    let mut rng = Rng::seeded(plan.seed.rotate_left(40));
    let has_random_faults = plan.lasting_fault.is_none() && plan.commit_bound.is_none();
    if !has_random_faults || !rng.one_in(6) {
        return;
    }
    let has_default_timers = rng.one_in(8);
    let cluster = TestCluster::builder(DATA_NODES)
        .seed(plan.seed)
        .config(|config| config.offsets_topic_partitions(1).transaction_topic_partitions(1))
        .config(|config| if has_default_timers { config } else { with_slow_timers(config) })
        .start();
    // Polls grow only if commits take time.
    cluster.set_round_trip(millis(rng.pick(&[2, 2, 10])));
    service::run(&Nodes { cluster }, &mut rng, &mut model.lock().trace);
}

/// Makes the nodes exchange fewer messages, so that the minutes of a slow poll take less real time.
fn with_slow_timers(config: ClusterConfig) -> ClusterConfig {
    config
        .heartbeat_interval(millis(2_500))
        .session_timeout(millis(8_000))
        .election_timeout(millis(8_000))
        .max_fetch_wait(millis(5_000))
}

struct Nodes {
    cluster: TestCluster,
}

impl Host for Nodes {
    fn log(&self, rng: &mut Rng) -> Log {
        self.cluster.log(rng.pick(&[0, 1]))
    }

    fn now(&self) -> MonotonicTime {
        self.cluster.now()
    }

    fn run_for(&self, duration: Duration) {
        self.cluster.run_for(duration);
    }

    fn disturb(&self, rng: &mut Rng) -> String {
        let node = rng.pick(&[2, 3]);
        self.cluster.stop(node);
        self.cluster.restart(node);
        let log = self.cluster.log(0);
        let is_in_sync = |topic: &str| {
            let states = log.partition_states(topic).unwrap_or_default();
            states.iter().all(|state| state.isr.len() == state.replicas.len())
        };
        let topics = [service::ORDERS, service::INVOICES].into_iter().chain(INTERNAL_TOPICS);
        self.cluster.run_for(millis(100));
        self.cluster
            .run_until("the node is back", || active_nodes(&log).contains(&node) && topics.clone().all(is_in_sync));
        format!("node {node} restarts")
    }
}
