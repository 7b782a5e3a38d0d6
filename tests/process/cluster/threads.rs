//! Runs producers, groups and transactions concurrently while a node fails and restarts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::Durability;
use taffrail::types::NodeId;
use taffrail::{Log, Record, Result};

use super::workload::{
    END, PARTITIONS, VOTER, Writers, assert_exactly_once, cluster_config, join, rebalance_leaders, topic_config,
    wait_until_fenced,
};
use crate::support::child::isolated;
use crate::support::{WATCHDOG, wait_until};

const FAILING_NODE: NodeId = NodeId(3);
/// The names of the jobs that copy the input. Each job uses its name for its output topic, group and transactional id.
/// The names map to coordinators on different nodes.
const COPY_JOBS: [&str; 3] = ["copy-0", "copy-1", "copy-2"];

#[test]
fn concurrent_clients_survive_failover_and_restart() {
    isolated(|| {
        let threads_before = thread_count();
        let root = tempfile::tempdir().unwrap();
        let network = InProcessNetwork::new();
        let builder = |id| Log::builder(root.path().join(format!("node-{id}")));
        let open = |id| builder(id).cluster(id, cluster_config(), network.join(id)).open().unwrap();
        builder(VOTER).format(VOTER, &cluster_config()).unwrap();
        let [first, second, mut third] = [VOTER, NodeId(2), FAILING_NODE].map(open);
        first.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
        first.create_topic("input", topic_config()).unwrap();
        first.create_topic("scratch", topic_config()).unwrap();
        for (name, durability) in COPY_JOBS.into_iter().zip([Durability::Auto, Durability::Os, Durability::Sync]) {
            first.create_topic(name, topic_config().durability(durability)).unwrap();
        }

        let writers = Writers::start(&[&first, &second], "input");
        let copiers = [(&first, COPY_JOBS[0]), (&second, COPY_JOBS[1]), (&second, COPY_JOBS[2])].map(|(log, name)| {
            let log = log.clone();
            let commits = Arc::new(AtomicU32::new(0));
            (Arc::clone(&commits), std::thread::spawn(move || copy(&log, name, &commits)))
        });
        let wait_for_progress = || {
            let before = copiers.each_ref().map(|(commits, _)| commits.load(Ordering::Relaxed));
            writers.wait_for_progress();
            for ((commits, thread), before) in copiers.iter().zip(before) {
                wait_until("another transaction commits", || {
                    assert!(!thread.is_finished(), "a copier failed");
                    commits.load(Ordering::Relaxed) > before
                });
            }
        };
        for is_abrupt in [true, false] {
            let interrupted_clients = start_interrupted_clients(&third);
            wait_for_progress();
            if is_abrupt {
                network.disconnect(FAILING_NODE);
            }
            match third.close() {
                // A node that is cut off reports the record that it could not deliver.
                Err(taffrail::Error::FlushIncomplete { .. }) if is_abrupt => {}
                result => result.unwrap(),
            }
            interrupted_clients.into_iter().for_each(join);
            wait_until_fenced(&first, FAILING_NODE);
            wait_for_progress();
            third = open(FAILING_NODE);
            rebalance_leaders(&first);
        }
        wait_for_progress();
        let counts = writers.finish();
        for (_, thread) in copiers {
            join(thread);
        }

        for node in [third, second, first] {
            node.close().unwrap();
        }
        let nodes = [FAILING_NODE, NodeId(2), VOTER].map(open);
        for topic in COPY_JOBS.into_iter().chain(["input"]) {
            assert_exactly_once(&nodes[0], topic, &counts);
        }
        drop(nodes);
        wait_until("all threads have exited", || thread_count() == threads_before);
    });
}

/// Copies the input to the topic `name` in transactions. A failover must not cause any error.
fn copy(log: &Log, name: &str, commits: &AtomicU32) {
    let mut producer = log.transactional_producer(name).open().unwrap();
    let mut consumer = log.consumer(name).subscribe(["input"]).open().unwrap();
    let mut ended = 0;
    while ended < PARTITIONS {
        if commits.load(Ordering::Relaxed).is_multiple_of(4) {
            let transaction = producer.begin().unwrap();
            transaction.send(name, Record::new("aborted")).unwrap().wait().unwrap();
            transaction.abort().unwrap();
        }
        let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
        for record in &transaction.poll(WATCHDOG).unwrap() {
            let value = record.value_str().unwrap();
            transaction.send(name, Record::new(value).partition(record.partition())).unwrap();
            ended += u32::from(value == END);
        }
        transaction.commit().unwrap();
        commits.fetch_add(1, Ordering::Relaxed);
    }
    let total: u64 = (0..PARTITIONS).map(|partition| consumer.position(("input", partition)).unwrap().offset.0).sum();
    consumer.close().unwrap();
    wait_until("the group has the final offsets", || {
        log.describe_group(name).unwrap().offsets.iter().map(|entry| entry.committed.offset.0).sum::<u64>() == total
    });
}

/// Starts clients that run until their first error, which the test causes by closing their node. The close must end
/// whichever call they are blocked in.
fn start_interrupted_clients(log: &Log) -> [JoinHandle<()>; 3] {
    let clients: [fn(&Log) -> Result<()>; 3] = [
        |log| {
            let producer = log.producer().open()?;
            loop {
                producer.send("scratch", Record::new("plain"))?.wait()?;
            }
        },
        |log| {
            let mut producer = log.transactional_producer("scratch").open()?;
            loop {
                let transaction = producer.begin()?;
                transaction.send("scratch", Record::new("transactional"))?;
                transaction.commit()?;
            }
        },
        |log| {
            let mut consumer = log.consumer("scratch").subscribe(["scratch"]).open()?;
            loop {
                consumer.poll(2 * WATCHDOG)?;
                consumer.commit()?;
            }
        },
    ];
    clients.map(|client| {
        let log = log.clone();
        std::thread::spawn(move || {
            // Every client ends with an error.
            let _ = client(&log);
        })
    })
}

/// Returns the number of threads in this process, or `None` on systems without `/proc`.
fn thread_count() -> Option<usize> {
    std::fs::read_dir("/proc/self/task").ok().map(Iterator::count)
}
