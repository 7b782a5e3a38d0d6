//! Producers that write numbered records, and the check that each record is read once and in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use taffrail::config::ClusterConfig;
use taffrail::types::{IsolationLevel, NodeId};
use taffrail::{Log, Record, TopicConfig};

use crate::support::{WATCHDOG, wait_until};

/// The only voter of the metadata quorum, and therefore the controller.
pub(super) const VOTER: NodeId = NodeId(1);
pub(super) const PARTITIONS: u32 = 3;
/// The number of records that a writer sends to each partition before it waits for their acknowledgements.
const BURST: u32 = 20;
/// The value of the last record of each partition.
pub(super) const END: &str = "end";

/// Returns a configuration with short timeouts. A busy machine may fence healthy nodes, which the tests must tolerate.
pub(super) fn cluster_config() -> ClusterConfig {
    ClusterConfig::new("test", [VOTER])
        .heartbeat_interval(Duration::from_millis(50))
        .session_timeout(Duration::from_millis(700))
        .shutdown_timeout(Duration::from_millis(500))
        .retry_backoff(Duration::from_millis(10))
        .offsets_topic_partitions(PARTITIONS)
        .transaction_topic_partitions(PARTITIONS)
}

pub(super) fn topic_config() -> TopicConfig {
    TopicConfig::new().partitions(PARTITIONS).replication_factor(3).segment_bytes(64 << 10)
}

/// Waits until all replicas are in sync, then moves the leaders back to their preferred nodes.
pub(super) fn rebalance_leaders(log: &Log) {
    wait_until("all replicas are in sync", || log.cluster().unwrap().describe().unwrap().under_replicated.is_empty());
    log.cluster().unwrap().elect_preferred_leaders().unwrap();
}

/// A client-only node is forgotten soon after it is fenced, so it need not be listed.
pub(super) fn wait_until_fenced(log: &Log, id: NodeId) {
    let is_active =
        || log.cluster().unwrap().describe().unwrap().nodes.iter().any(|node| node.id == id && node.is_active);
    wait_until("the node is fenced", || !is_active());
}

/// Threads that each write the values `"{writer} 0"`, `"{writer} 1"` and so on to every partition.
pub(super) struct Writers {
    log: Log,
    topic: &'static str,
    stop: Arc<AtomicBool>,
    /// Each thread, and the number of its acknowledged records per partition.
    threads: Vec<(JoinHandle<()>, Arc<AtomicU32>)>,
}

impl Writers {
    /// Starts a producer on each node, and two threads for each producer.
    pub(super) fn start(nodes: &[&Log], topic: &'static str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        // Small batches keep several requests in flight.
        let producers = nodes.iter().map(|log| Arc::new(log.producer().batch_size(128).open().unwrap()));
        let producers = producers.flat_map(|producer| std::iter::repeat_n(producer, 2));
        let threads = producers.enumerate().map(|(writer, producer)| {
            let acknowledged = Arc::new(AtomicU32::new(0));
            let stop = Arc::clone(&stop);
            let count = Arc::clone(&acknowledged);
            let thread = std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let first = count.load(Ordering::Relaxed);
                    let send = |index| {
                        let value = format!("{writer} {}", first + index / PARTITIONS);
                        producer.send(topic, Record::new(&value).partition(index % PARTITIONS)).unwrap()
                    };
                    for delivery in (0..BURST * PARTITIONS).map(send).collect::<Vec<_>>() {
                        delivery.wait().unwrap();
                    }
                    count.fetch_add(BURST, Ordering::Relaxed);
                }
            });
            (thread, acknowledged)
        });
        Self { threads: threads.collect(), log: nodes[0].clone(), topic, stop }
    }

    pub(super) fn wait_for_progress(&self) {
        for (thread, acknowledged) in &self.threads {
            let target = acknowledged.load(Ordering::Relaxed) + 2 * BURST;
            wait_until("more records are acknowledged", || {
                assert!(!thread.is_finished(), "a writer failed");
                acknowledged.load(Ordering::Relaxed) >= target
            });
        }
    }

    /// Stops the threads and writes [`END`]. Returns each writer's number of records per partition.
    pub(super) fn finish(self) -> Vec<u32> {
        self.stop.store(true, Ordering::Relaxed);
        let counts = self.threads.into_iter().map(|(thread, acknowledged)| {
            join(thread);
            acknowledged.load(Ordering::Relaxed)
        });
        let counts = counts.collect();
        let producer = self.log.producer().open().unwrap();
        for partition in 0..PARTITIONS {
            let _ = producer.send(self.topic, Record::new(END).partition(partition)).unwrap();
        }
        producer.close().unwrap();
        counts
    }
}

pub(super) fn join(thread: JoinHandle<()>) {
    wait_until("the thread ends", || thread.is_finished());
    thread.join().unwrap();
}

/// Asserts that each partition has every writer's records once and in order. `counts` is from [`Writers::finish`].
pub(super) fn assert_exactly_once(log: &Log, topic: &str, counts: &[u32]) {
    let mut reader = log.reader().topics([topic]).isolation_level(IsolationLevel::ReadCommitted).open().unwrap();
    let mut next = vec![vec![0; counts.len()]; PARTITIONS as usize];
    let mut ended = 0;
    while ended < PARTITIONS {
        let records = reader.poll(WATCHDOG).unwrap();
        assert!(!records.is_empty(), "{topic} ends at {next:?} instead of {counts:?}");
        for record in &records {
            let partition = record.partition() as usize;
            if let Some((writer, number)) = record.value_str().unwrap().split_once(' ') {
                let expected = &mut next[partition][writer.parse::<usize>().unwrap()];
                assert_eq!(number.parse(), Ok(*expected), "{topic}-{partition} at offset {}", record.offset());
                *expected += 1;
            } else {
                assert_eq!(next[partition], counts, "{topic}-{partition}");
                ended += 1;
            }
        }
    }
}
