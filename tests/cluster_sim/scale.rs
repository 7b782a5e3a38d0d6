//! Measures the idle traffic and the failover of a large cluster with the default timeouts.
//!
//! With `TEST_SCALE=soak`, it has 20 nodes and 10,000 partitions. Pass `--nocapture` to see the results.

use std::time::Duration;

use taffrail::types::NodeId;
use taffrail::{Record, TopicConfig};

use crate::plan::{EVENTS, millis};
use crate::support::cluster::TestCluster;
use crate::support::counts;

/// The duration over which idle traffic is measured.
const IDLE_SECONDS: usize = 4;

/// A number of frames, and their total size.
#[derive(Clone, Copy, Debug)]
struct Traffic {
    messages: usize,
    bytes: usize,
}

#[test]
fn large_cluster_survives_node_failure() {
    if counts::repeats_one_seed() {
        return;
    }
    let nodes = node_count();
    let partitions = partition_count();
    let cluster = start(nodes);
    cluster.create_topic(EVENTS, TopicConfig::new().partitions(partitions).replication_factor(3));
    write_to_all(&cluster, partitions, "before");
    let idle = idle_traffic(&cluster);
    let metadata_before = metadata_bytes(&cluster);

    // With several voters, the worst node to lose is the active controller.
    let victim = if cfg!(feature = "raft") { cluster.controller() } else { 1 };
    let start = cluster.now();
    let failover = measure(&cluster, || {
        cluster.kill(victim);
        write_to_all(&cluster, partitions, "after");
    });
    let pause = cluster.now().since(start);
    println!(
        "{nodes} nodes, {partitions} partitions\n\
         idle:     {} messages/s, {} bytes/s, {metadata_before} bytes of metadata\n\
         failover: {} messages, {} bytes, {} bytes of metadata, {pause:?} until all partitions accepted a record",
        idle.messages,
        idle.bytes,
        failover.messages,
        failover.bytes,
        metadata_bytes(&cluster),
    );
    let config = cluster.config();
    assert!(pause <= config.get_session_timeout() + 2 * config.get_election_timeout() + Duration::from_secs(1));
    for (index, state) in (0..).zip(cluster.log(0).partition_states(EVENTS).unwrap()) {
        assert!(state.isr.len() >= 2 && !state.isr.contains(&NodeId(victim)), "{state:?}");
        for node in state.isr {
            assert_eq!(cluster.values(node.0, EVENTS, index), ["before", "after"]);
        }
    }
}

/// A node keeps one fetch open to each node that leads a partition that it follows, so traffic grows until every node
/// fetches from every other. The first topic reaches that limit, because each of its partitions has a replica on every
/// node. The second topic must then add no traffic.
#[test]
fn idle_traffic_does_not_grow_with_partition_count() {
    if counts::repeats_one_seed() {
        return;
    }
    let nodes = node_count();
    let partitions = partition_count();
    let cluster = start(nodes);
    cluster.create_topic("first", TopicConfig::new().partitions(nodes).replication_factor(nodes));
    let few = idle_traffic(&cluster);
    cluster.create_topic("second", TopicConfig::new().partitions(partitions).replication_factor(3));
    let many = idle_traffic(&cluster);
    println!("idle, per second: {few:?} with {nodes} partitions, {many:?} with {partitions} more");
    assert!(many.messages <= few.messages * 101 / 100 && many.bytes <= few.bytes * 101 / 100);
}

fn node_count() -> u32 {
    counts::SIMULATED_NODES.get() as u32
}

fn partition_count() -> u32 {
    counts::SIMULATED_PARTITIONS.get() as u32
}

/// Starts the nodes `1..=nodes`, and node 0 for the clients.
fn start(nodes: u32) -> TestCluster {
    TestCluster::builder(nodes).voters(if cfg!(feature = "raft") { 1..4 } else { 0..1 }).start()
}

fn write_to_all(cluster: &TestCluster, partitions: u32, value: &str) {
    let mut producer = cluster.log(0).producer().batch_size(200).open().unwrap();
    for partition in 0..partitions {
        let _ = producer.send(EVENTS, Record::new(value).partition(partition)).unwrap();
    }
    producer.flush().unwrap();
}

/// Waits until the cluster is idle, and returns its traffic per second.
fn idle_traffic(cluster: &TestCluster) -> Traffic {
    cluster.run_for(millis(2_000));
    let Traffic { messages, bytes } = measure(cluster, || cluster.run_for(Duration::from_secs(IDLE_SECONDS as u64)));
    Traffic { messages: messages / IDLE_SECONDS, bytes: bytes / IDLE_SECONDS }
}

fn measure(cluster: &TestCluster, run: impl FnOnce()) -> Traffic {
    let messages = cluster.frames_sent();
    let bytes = cluster.bytes_sent();
    run();
    Traffic { messages: cluster.frames_sent() - messages, bytes: cluster.bytes_sent() - bytes }
}

/// Returns the size of the active controller's metadata log, without preallocated space.
fn metadata_bytes(cluster: &TestCluster) -> usize {
    let storage = cluster.storage(cluster.controller());
    let is_segment = |path: &str| path.contains("__taffrail_metadata") && path.ends_with(".log");
    let segments = storage.paths().into_iter().filter(|path| path.to_str().is_some_and(is_segment));
    segments.filter_map(|path| storage.contents(path)?.iter().rposition(|byte| *byte != 0)).sum()
}
