//! Growing and shrinking a cluster whose metadata quorum has several voters.
//!
//! A *cordoned* node gets no new replicas. *Draining* a node cordons it and moves its replicas to other nodes.

use std::time::Duration;

use taffrail::cluster::ReassignmentPlan;
use taffrail::producer::TransactionalProducer;
use taffrail::types::NodeId;
use taffrail::{Consumer, Log, Producer, Record, TopicConfig};

use crate::support::cluster::{DIRECTORY, Faults, TestCluster};
use crate::support::counts;

const PARTITIONS: u32 = 4;
const MINUTE: Duration = Duration::from_secs(60);

/// A producer that writes consecutive numbers to each partition of `input`, and an exactly-once pipeline that copies
/// them to `output`. Any client error fails the test.
struct Workload {
    producer: Producer,
    consumer: Consumer,
    pipeline: TransactionalProducer,
    poll_timeout: Duration,
    /// The number of records in each partition of `input`.
    written: u32,
    /// The number of records that the pipeline has yet to copy.
    backlog: u32,
}

impl Workload {
    fn open(log: &Log, written: u32) -> Self {
        Self {
            producer: log.producer().open().unwrap(),
            consumer: log.consumer("copy").subscribe(["input"]).open().unwrap(),
            pipeline: log.transactional_producer("copy").open().unwrap(),
            written,
            backlog: 0,
            poll_timeout: Duration::from_millis(100),
        }
    }

    /// Runs `operation` while sends are in flight and a transaction is open.
    fn during<T>(&mut self, operation: impl FnOnce() -> T) -> T {
        let aborted = self.pipeline.begin().unwrap();
        aborted.send("output", Record::new("aborted").partition(self.written % PARTITIONS)).unwrap().wait().unwrap();
        aborted.abort().unwrap();

        let value = self.written.to_string();
        let send = |partition| self.producer.send("input", Record::new(&value).partition(partition)).unwrap();
        let deliveries: Vec<_> = (0..PARTITIONS).map(send).collect();
        self.backlog += PARTITIONS;
        let result = self.copy(operation);
        for delivery in deliveries {
            assert_eq!(delivery.wait().unwrap().offset.0, u64::from(self.written));
        }
        self.written += 1;
        result
    }

    /// Copies one poll's records to `output` in a transaction, and calls `before_commit` while the transaction is open.
    fn copy<T>(&mut self, before_commit: impl FnOnce() -> T) -> T {
        let mut transaction = self.consumer.begin_transaction(&mut self.pipeline).unwrap();
        // The second poll sends the offsets of the first.
        let polls = [self.poll_timeout, Duration::ZERO].map(|timeout| transaction.poll(timeout).unwrap());
        for record in polls.iter().flatten() {
            transaction.send("output", Record::new(record.value_str().unwrap()).partition(record.partition())).unwrap();
            self.backlog -= 1;
        }
        let result = before_commit();
        transaction.commit().unwrap();
        result
    }

    fn run_until_reassigned(&mut self, log: &Log) {
        assert!(
            (0..500).any(|_| self.during(|| log.cluster().unwrap().reassignments().unwrap().is_empty())),
            "{:?}",
            log.cluster().unwrap().reassignments()
        );
    }

    /// Copies the remaining records, and returns the number of records per partition.
    fn close(mut self) -> u32 {
        for _ in 0..500 {
            if self.backlog == 0 {
                self.consumer.close().unwrap();
                return self.written;
            }
            self.copy(|| ());
        }
        panic!("{} records were not copied", self.backlog);
    }
}

fn assert_complete_and_ordered(log: &Log, topic: &str, written: u32) {
    let mut reader = log.reader().topics([topic]).open().unwrap();
    let mut values = vec![Vec::new(); PARTITIONS as usize];
    for records in std::iter::repeat_with(|| reader.poll(Duration::from_secs(3)).unwrap())
        .take_while(|records| !records.is_empty())
    {
        for record in &records {
            values[record.partition() as usize].push(record.value_str().unwrap().to_owned());
        }
    }
    let expected: Vec<_> = (0..written).map(|number| number.to_string()).collect();
    assert_eq!(values, vec![expected; PARTITIONS as usize], "{topic}");
}

/// Writes a standalone log on node 0's disk, converts it to a cluster node and starts that node. Returns the number of
/// records per partition.
fn start_from_standalone_log(cluster: &TestCluster) -> u32 {
    cluster.wipe(0);
    let builder = || {
        Log::builder(DIRECTORY)
            .storage(cluster.storage(0).shared())
            .clock(cluster.clock())
            .background_threads(false)
            .seed(1)
    };
    let log = builder().open().unwrap();
    for topic in ["input", "output"] {
        log.create_topic(topic, TopicConfig::new().partitions(PARTITIONS)).unwrap();
    }
    let mut workload = Workload::open(&log, 0);
    // Nothing advances the clock while a standalone log waits, so a poll with a timeout could block forever.
    workload.poll_timeout = Duration::ZERO;
    (0..20).for_each(|_| workload.during(|| ()));
    let written = workload.close();
    log.close().unwrap();
    builder().convert_to_cluster(NodeId(0), cluster.config()).unwrap();
    cluster.restart(0);
    written
}

fn grow_and_drain(seed: u64, faults: Faults) {
    let cluster =
        TestCluster::builder(0).seed(seed).faults(faults).customize(|_, builder| builder.client_only(false)).start();
    let written = start_from_standalone_log(&cluster);
    let first = cluster.log(0);
    let mut workload = Workload::open(&first, written);

    (1..=2).for_each(|node| cluster.restart(node));
    workload.during(|| first.cluster().unwrap().wait_for_nodes(3, MINUTE)).unwrap();
    for node in 1..=2 {
        workload.during(|| first.cluster().unwrap().add_voter(NodeId(node))).unwrap();
    }
    for topic in first.list_topics().unwrap() {
        workload.during(|| first.cluster().unwrap().set_replication_factor(&topic, 3)).unwrap();
    }
    workload.during(|| first.cluster().unwrap().rebalance()).unwrap();
    workload.run_until_reassigned(&first);

    cluster.restart(3);
    let last = cluster.log(3);
    workload.during(|| last.cluster().unwrap().wait_for_nodes(4, MINUTE)).unwrap();
    workload
        .during(|| last.cluster().unwrap().reassign(&last.cluster().unwrap().plan_rebalance()?.throttle(100_000)))
        .unwrap();
    workload.run_until_reassigned(&last);
    assert!(last.stats().unwrap().partitions.abs_diff(first.stats().unwrap().partitions) <= 1);

    // The clients stay on the first node while it loses its replicas and coordinators.
    workload.during(|| last.cluster().unwrap().drain_node(NodeId(0))).unwrap();
    workload.run_until_reassigned(&first);
    assert_eq!(first.stats().unwrap().partitions, 0);
    let error = last.cluster().unwrap().unregister_node(NodeId(0)).unwrap_err();
    assert!(error.to_string().contains("remove it from the voters"), "{error}");
    workload.during(|| last.cluster().unwrap().add_voter(NodeId(3))).unwrap();
    workload.during(|| last.cluster().unwrap().remove_voter(NodeId(0))).unwrap();

    let mut workload = Workload::open(&last, workload.close());
    workload.during(|| cluster.stop(0));
    workload.during(|| last.cluster().unwrap().unregister_node(NodeId(0))).unwrap();
    let description = last.cluster().unwrap().describe().unwrap();
    assert!(description.nodes.iter().map(|node| node.id.0).eq(1..=3), "{description:?}");
    assert!(description.quorum.voters.iter().map(|voter| voter.id.0).eq(1..=3), "{description:?}");
    assert!(description.under_replicated.is_empty() && description.possible_loss.is_empty(), "{description:?}");

    // The remaining nodes survive a failure.
    workload.during(|| cluster.kill(1));
    let written = workload.close();
    for topic in ["input", "output"] {
        assert_complete_and_ordered(&last, topic, written);
    }
}

#[test]
fn standalone_log_grows_to_four_nodes_and_removes_the_first_under_load() {
    grow_and_drain(0, Faults::NONE);
    for seed in counts::network_seeds() {
        eprintln!("lossy network, seed {seed}");
        grow_and_drain(seed, Faults::LOSSY);
    }
}

#[test]
fn reassignment_and_cordon_survive_controller_failover() {
    let cluster = TestCluster::builder(5).voters([3, 4, 5]).start();
    cluster.create_topic("t", TopicConfig::new().replication_factor(1));
    let log = cluster.log(0);
    log.producer().open().unwrap().send("t", Record::new("a")).unwrap().wait().unwrap();
    // Node 2 cannot fetch from node 1, so the reassignment is still in progress when the controller fails.
    cluster.block(2, 1);
    log.cluster().unwrap().cordon_node(NodeId(1)).unwrap();
    log.cluster().unwrap().reassign(&ReassignmentPlan::new().assign(("t", 0), [NodeId(2)])).unwrap();
    cluster.kill(cluster.controller());
    cluster.heal();
    log.cluster().unwrap().wait_for_reassignments(MINUTE).unwrap();
    assert_eq!(cluster.state("t", 0).replicas, [NodeId(2)]);
    assert_eq!(cluster.values(2, "t", 0), ["a"]);
    assert!(log.cluster().unwrap().describe().unwrap().nodes[1].is_cordoned);
}
