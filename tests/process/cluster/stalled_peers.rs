//! Heap usage while a producer sends at an unlimited rate, and a follower or a consumer does not keep up.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use taffrail::cluster::transport::{Frame, InProcessTransport};
use taffrail::storage::{FileStorage, ReadMode};
use taffrail::{Consumer, InProcessNetwork, Log, LogBuilder, NodeId, Record, TopicConfig, Transport};

use super::workload::{VOTER, cluster_config};
use crate::heap;
use crate::support::WATCHDOG;
use crate::support::child::isolated;

const PARTITIONS: u32 = 3;
const RECORD_BYTES: usize = 64 << 10;
/// Together, these are four times [`MAX_HEAP_GROWTH`].
const RECORDS: u32 = 1024;
const BUFFER_MEMORY: usize = 1 << 20;
const MAX_HEAP_GROWTH: usize = 16 << 20;

/// While stalled, a node sends nothing, and its incoming frames stay queued, as if its process were stopped.
#[derive(Debug)]
struct StallingTransport {
    inner: InProcessTransport,
    is_stalled: AtomicBool,
}

impl Transport for StallingTransport {
    fn send(&self, to: NodeId, frame: Frame) {
        if !self.is_stalled.load(Ordering::Relaxed) {
            self.inner.send(to, frame);
        }
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        if self.is_stalled.load(Ordering::Relaxed) {
            thread::sleep(timeout.min(Duration::from_millis(10)));
            return None;
        }
        self.inner.recv(timeout)
    }

    fn close(&self) {
        self.inner.close();
    }

    fn is_refusing(&self, _node: NodeId) -> bool {
        false
    }
}

/// Uses buffered reads, so that every fetched record is on the heap.
fn builder(directory: &Path) -> LogBuilder {
    Log::builder(directory).storage(Arc::new(FileStorage::new().read_mode(ReadMode::Buffered)))
}

/// Returns a consumer that has read one record of each partition, and so has started to fetch from all leaders.
fn start_consumer(log: &Log) -> Consumer {
    log.create_topic("t", TopicConfig::new().partitions(PARTITIONS)).unwrap();
    let producer = log.producer().open().unwrap();
    for partition in 0..PARTITIONS {
        producer.send("t", Record::new("first").partition(partition)).unwrap().wait().unwrap();
    }
    let partitions = (0..PARTITIONS).map(|partition| ("t", partition));
    let mut consumer = log.consumer("stalled").assign(partitions).open().unwrap();
    read_records(&mut consumer, PARTITIONS);
    consumer
}

fn read_records(consumer: &mut Consumer, count: u32) {
    let mut received = 0;
    while received < count as usize {
        let records = consumer.poll(WATCHDOG).unwrap();
        assert!(!records.is_empty(), "received only {received} of {count} records");
        received += records.len();
    }
}

fn assert_sending_uses_bounded_memory(log: &Log) {
    let mut producer = log.producer().buffer_memory(BUFFER_MEMORY).open().unwrap();
    let value = vec![7; RECORD_BYTES];
    let before = heap::process_bytes();
    for index in 0..RECORDS {
        let _ = producer.send("t", Record::new(&value).partition(index % PARTITIONS)).unwrap();
        let growth = heap::process_bytes().saturating_sub(before);
        assert!(growth <= MAX_HEAP_GROWTH, "the heap grew by {growth} bytes after {index} records");
    }
    producer.flush().unwrap();
}

#[test]
fn memory_is_bounded_with_a_stalled_consumer_of_a_standalone_log() {
    isolated(|| {
        let root = tempfile::tempdir().unwrap();
        let log = builder(root.path()).open().unwrap();
        let mut consumer = start_consumer(&log);
        assert_sending_uses_bounded_memory(&log);
        read_records(&mut consumer, RECORDS);
    });
}

#[test]
fn memory_is_bounded_with_a_stalled_follower_and_a_stalled_consumer() {
    isolated(|| {
        let root = tempfile::tempdir().unwrap();
        let network = InProcessNetwork::new();
        let node = |id: NodeId| builder(&root.path().join(id.to_string()));
        node(VOTER).format(VOTER, &cluster_config()).unwrap();
        let log = node(VOTER).cluster(VOTER, cluster_config(), network.join(VOTER)).open().unwrap();
        let _working = node(NodeId(2)).cluster(NodeId(2), cluster_config(), network.join(NodeId(2))).open().unwrap();
        let transport = Arc::new(StallingTransport { inner: network.join(NodeId(3)), is_stalled: false.into() });
        let _stalled = node(NodeId(3)).cluster(NodeId(3), cluster_config(), Arc::clone(&transport)).open().unwrap();
        log.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
        let mut consumer = start_consumer(&log);

        // The producer first fills its buffer, and continues once the node has left the ISR.
        transport.is_stalled.store(true, Ordering::Relaxed);
        assert_sending_uses_bounded_memory(&log);
        read_records(&mut consumer, RECORDS);
        transport.is_stalled.store(false, Ordering::Relaxed);
    });
}
