//! Nodes of a cluster that lack descriptors, in virtual time.
//!
//! Node 0 is the controller and runs the clients. Nodes 1 to 3 hold the replicas.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use taffrail::config::CleanupPolicy;
use taffrail::storage::Storage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{Record, Result, TopicConfig};

use super::workload::{self, ORDER_PARTITIONS, ORDERS, Workload};
use super::{Call, Shortage, Subject, retry, try_shortages};
use crate::support::cluster::{TestCluster, active_nodes};
use crate::support::damage::files_in;

const SECOND: Duration = Duration::from_secs(1);

thread_local! {
    /// One for each start of a node.
    static SHORTAGES: RefCell<Vec<Arc<Shortage>>> = const { RefCell::new(Vec::new()) };
}

fn wrap_storage(storage: Arc<dyn Storage>) -> Arc<dyn Storage> {
    let shortage = Arc::new(Shortage::new());
    SHORTAGES.with_borrow_mut(|shortages| shortages.push(Arc::clone(&shortage)));
    shortage.limit_descriptors(storage)
}

struct Nodes {
    workload: Workload,
    cluster: TestCluster,
    /// The shortages of the nodes that are tested.
    shortages: Vec<Arc<Shortage>>,
}

impl Nodes {
    fn start(affected: &[usize]) -> Self {
        let cluster = TestCluster::builder(3)
            .config(|config| config.offsets_topic_partitions(1).transaction_topic_partitions(1))
            .wrap_storage(wrap_storage)
            .start();
        let all = SHORTAGES.take();
        let by_node = &all[all.len() - 4..];
        let shortages = affected.iter().map(|node| Arc::clone(&by_node[*node])).collect();
        let workload = Workload::start(cluster.log(0), TopicConfig::new().replication_factor(3));
        Self { workload, cluster, shortages }
    }

    fn run_background_jobs(&mut self) -> Result<()> {
        let result = self.workload.update_table();
        self.cluster.run_for(20 * SECOND);
        result
    }

    fn calls() -> Vec<Call<Self>> {
        let mut calls = workload::calls::<Self>();
        calls.push(("run the background jobs", Self::run_background_jobs));
        calls
    }
}

impl AsMut<Workload> for Nodes {
    fn as_mut(&mut self) -> &mut Workload {
        &mut self.workload
    }
}

impl Subject for Nodes {
    fn begin_shortage(&self, first: u64, length: u64) {
        for shortage in &self.shortages {
            shortage.begin(first, length);
        }
    }

    fn end_shortage(&self) -> bool {
        self.shortages.iter().filter(|shortage| shortage.end()).count() > 0
    }

    fn wait(&mut self, attempt: u32) -> bool {
        self.cluster.run_for(SECOND);
        attempt < 40
    }

    fn check_recovered(&mut self) {
        let cluster = &self.cluster;
        cluster.run_until("all replicas are in sync", || {
            (0..ORDER_PARTITIONS).all(|partition| cluster.isr(ORDERS, partition) == [1, 2, 3])
        });
        cluster.run_until("nothing is poisoned", || {
            (0..4).all(|node| cluster.log(node).stats().unwrap().poisoned_partitions == 0)
        });
        assert!(active_nodes(&cluster.log(0)).ends_with(&[1, 2, 3]));
        assert_eq!(cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss, []);
        retry(self, |this| this.workload.check());
    }
}

#[test]
fn cluster_outlasts_a_shortage_of_descriptors_on_one_node() {
    try_shortages(&Nodes::calls(), /* stride */ 10, || Nodes::start(&[1]));
}

#[test]
fn cluster_outlasts_a_shortage_of_descriptors_on_all_nodes() {
    try_shortages(&Nodes::calls(), /* stride */ 10, || Nodes::start(&[0, 1, 2, 3]));
}

#[test]
fn topic_that_is_created_during_a_shortage_reports_no_loss() {
    let mut nodes = Nodes::start(&[1, 2, 3]);
    nodes.begin_shortage(0, u64::MAX);
    let cluster = &nodes.cluster;
    cluster.log(0).create_topic("new", TopicConfig::new().replication_factor(3)).unwrap();
    cluster.run_until("all replicas are offline", || cluster.isr("new", 0).is_empty());
    nodes.end_shortage();
    cluster.run_until("all replicas are in sync", || cluster.isr("new", 0).len() == 3);
    nodes.check_recovered();
}

#[test]
fn replica_that_a_shortage_takes_offline_reports_only_a_real_loss() {
    for loses_records in [false, true] {
        let nodes = Nodes::start(&[1, 2, 3]);
        let cluster = &nodes.cluster;
        cluster.create_topic("t", TopicConfig::new().replication_factor(1).cleanup_policy(CleanupPolicy::Compact));
        let node = cluster.leader("t", 0);
        let replica = cluster.log(node).raw_partition("t", 0).unwrap();
        let producer = cluster.log(node).producer().open().unwrap();
        // Find the use at which a shortage interrupts the replacement of a segment.
        for first in 0..1000 {
            for _ in 0..3 {
                replica.roll().unwrap();
                producer.send("t", Record::new("value").key("key")).unwrap().wait().unwrap();
            }
            nodes.begin_shortage(first, u64::MAX / 2);
            let result = cluster.log(node).compact(("t", 0));
            nodes.end_shortage();
            if result.is_err() && replica.poison_cause().is_some() {
                break;
            }
            cluster.log(node).compact(("t", 0)).unwrap();
        }
        if loses_records {
            let storage = cluster.storage(node);
            let mut segments = files_in(&storage, "/log/t-0");
            segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
            storage.open(segments.iter().max().unwrap(), 0).unwrap().truncate(0).unwrap();
        }
        cluster.run_until("the replica leads again", || {
            let state = cluster.state("t", 0);
            state.leader.is_some() && state.leader_epoch.0 > 0
        });
        let losses = cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss;
        assert_eq!(losses.len(), usize::from(loses_records));
    }
}
