//! Runs the `idle_clients` on a cluster of its own, for a share of the seeds.
//!
//! Months cannot be ticked through, so all clocks jump together while no client is in a call. The nodes then run until
//! they agree again, whether or not the jump has caused elections. Half of the clusters have sessions that outlast
//! every jump, so that their coordinators keep running, as they do if the time really passes.

use std::time::Duration;

use taffrail::{Log, NodeId};

use crate::idle_clients::{self, Host};
use crate::model::SharedModel;
use crate::plan::{INTERNAL_TOPICS, Plan, millis};
use crate::rng::Rng;
use crate::support::cluster::{TestCluster, active_nodes};

const DATA_NODES: u32 = 3;
const LONG_SESSION: Duration = Duration::from_secs(1_000 * 86_400);

pub(crate) fn run(plan: Plan, model: &SharedModel) {
    let mut rng = Rng::seeded(plan.seed.rotate_left(16));
    if !rng.one_in(5) {
        return;
    }
    let has_long_sessions = rng.one_in(2);
    let cluster = TestCluster::builder(DATA_NODES)
        .seed(plan.seed)
        .config(|config| config.offsets_topic_partitions(1).transaction_topic_partitions(1))
        .config(|config| {
            if has_long_sessions { config.session_timeout(LONG_SESSION).max_replica_lag(LONG_SESSION) } else { config }
        })
        .start();
    let mut host = IdleNodes { cluster, client_node: rng.pick(&[0, 0, 1]), stopped: None };
    let trace = &mut model.lock().trace;
    trace.log(format_args!("node {} of a new cluster has idle clients", host.client_node));
    idle_clients::run(&mut host, &mut rng, trace);
}

struct IdleNodes {
    cluster: TestCluster,
    client_node: u32,
    stopped: Option<u32>,
}

impl IdleNodes {
    /// Runs until every partition has a leader, and all running replicas are in sync.
    fn settle(&self) {
        let running: Vec<u32> = (1..=DATA_NODES).filter(|node| Some(*node) != self.stopped).collect();
        let log = self.cluster.log(0);
        let is_settled = |topic: &str| {
            let Ok(states) = log.partition_states(topic) else { return true };
            let is_in_sync = |node: &u32| states[0].isr.contains(&NodeId(*node));
            states[0].leader.is_some_and(|leader| running.contains(&leader.0)) && running.iter().all(is_in_sync)
        };
        self.cluster.run_for(millis(200));
        self.cluster.run_until("the cluster has settled", || {
            let active = active_nodes(&log);
            let mut topics = ["wal", "events"].into_iter().chain(INTERNAL_TOPICS);
            running.iter().all(|node| active.contains(node)) && topics.all(is_settled)
        });
    }
}

impl Host for IdleNodes {
    fn log(&self) -> Log {
        self.cluster.log(self.client_node)
    }

    fn skip(&mut self, duration: Duration) {
        let partition_epochs = || {
            let states = INTERNAL_TOPICS.map(|topic| self.cluster.log(0).partition_states(topic));
            states.map(|states| states.ok().map(|states| states[0].partition_epoch))
        };
        let epochs_before = partition_epochs();
        self.cluster.clock().advance(duration);
        self.settle();
        if partition_epochs() != epochs_before {
            // Let the requests that are backing off finish. Otherwise their outage would last through the next jump.
            self.cluster.run_for(millis(1_200));
        }
    }

    fn run_for(&mut self, duration: Duration) {
        self.cluster.run_for(duration);
    }

    fn poll_timeout(&mut self) -> Duration {
        millis(200)
    }

    fn disturb(&mut self, rng: &mut Rng) -> String {
        let restarted = self.stopped.take();
        if let Some(node) = restarted {
            self.cluster.restart(node);
            self.settle();
        }
        // The internal topics cannot be created while a node is missing.
        let has_all_topics = INTERNAL_TOPICS.iter().all(|topic| self.cluster.log(0).partition_states(topic).is_ok());
        let leader = self.cluster.leader(idle_clients::WAL.0, 0);
        let node = if rng.one_in(2) { leader } else { rng.between(1, DATA_NODES.into()) as u32 };
        if has_all_topics && node != self.client_node {
            self.cluster.stop(node);
            self.stopped = Some(node);
            self.settle();
        }
        format!("node {restarted:?} restarts, and node {:?} stops", self.stopped)
    }
}
