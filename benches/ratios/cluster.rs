//! Workloads on three nodes in one process, with three replicas, `Acks::All` and the default durability.
//!
//! The nodes share this machine's cores and file system, and each writes every record. If replication itself added no
//! cost, the cluster would therefore reach one third of the throughput of a standalone log.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::types::NodeId;
use taffrail::{Acks, Log, Record, TopicConfig};

use crate::data::{RecordSource, batch_bytes};
use crate::measure::Workload;
use crate::producer::{self, RECORD_BYTES, TOPIC};

pub(crate) const IDLE_ROW: &str = "idle cluster";
const IDLE_PARTITIONS: u32 = 1000;
const VOTER: NodeId = NodeId(1);
/// Nodes shut down in this order. The only voter runs the controller, so it must outlast the others.
const NODES: [NodeId; 3] = [NodeId(3), NodeId(2), VOTER];

/// The node that the producer runs on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProducerNode {
    Leader,
    Follower,
}

struct Cluster {
    nodes: [Log; 3],
}

impl Cluster {
    /// Starts the nodes, creates the topic, and commits one record to each partition.
    fn start(directory: &Path, partitions: u32) -> Self {
        let config = ClusterConfig::new("ratios", [VOTER]);
        let network = InProcessNetwork::new();
        let path = |id| directory.join(format!("node-{id}"));
        Log::format(path(VOTER), VOTER, &config).expect("failed to format the voter");
        let open = |id| Log::builder(path(id)).cluster(id, config.clone(), network.join(id)).open();
        let nodes = NODES.map(|id| open(id).expect("failed to open a node"));
        nodes[0]
            .cluster()
            .expect("the log is standalone")
            .wait_for_nodes(NODES.len(), Duration::from_secs(60))
            .expect("failed to form the cluster");
        let topic = TopicConfig::new().partitions(partitions).replication_factor(3);
        nodes[0].create_topic(TOPIC, topic).expect("failed to create the topic");
        let producer = nodes[0].producer().open().expect("failed to open the producer");
        for partition in 0..partitions {
            producer.send(TOPIC, Record::new("first").partition(partition)).expect("failed to send a record");
        }
        producer.close().expect("failed to close the producer");
        Self { nodes }
    }

    fn node(&self, on: ProducerNode) -> &Log {
        let leader = self.nodes[0].describe_topic(TOPIC).expect("failed to describe the topic").assignments[0].leader;
        let index = NODES.iter().position(|id| (Some(*id) == leader) == (on == ProducerNode::Leader));
        &self.nodes[index.expect("the partition has no leader")]
    }

    fn assert_fully_replicated(&self) {
        let description =
            self.nodes[0].cluster().expect("the log is standalone").describe().expect("failed to describe the cluster");
        assert_eq!(description.under_replicated, [], "a replica left the ISR during the measurement");
    }
}

/// Sends 1 KiB records to one partition without waiting. The final flush is included in the time.
pub(crate) fn send(directory: &Path, on: ProducerNode, records: usize) -> Workload {
    with_node(directory, on, move |log, source| {
        let producer = log.producer().acks(Acks::All).open().expect("failed to open the producer");
        let started = Instant::now();
        for _ in 0..records {
            producer.send(TOPIC, Record::new(source.next_record())).expect("failed to send a record");
        }
        producer.flush().expect("failed to flush the producer");
        started.elapsed()
    })
}

/// Sends 1 KiB records on the leader's node, and waits until each is committed.
pub(crate) fn send_and_wait(directory: &Path, records: usize) -> Workload {
    with_node(directory, ProducerNode::Leader, move |log, source| producer::send_and_wait(log, source, records))
}

/// Calls `run`, which returns its own time, on a new cluster in each round.
pub(crate) fn with_node(
    directory: &Path,
    on: ProducerNode,
    run: impl Fn(&Log, &mut RecordSource) -> Duration + 'static,
) -> Workload {
    let path = directory.join("cluster");
    let mut source = RecordSource::new(RECORD_BYTES);
    Box::new(move || {
        let cluster = Cluster::start(&path, 1);
        let elapsed = run(cluster.node(on), &mut source);
        cluster.assert_fully_replicated();
        drop(cluster);
        fs::remove_dir_all(&path).expect("failed to remove the directory");
        elapsed
    })
}

/// The baseline for [`send_and_wait`]: writes a block to a file, and passes it through a channel to a second thread,
/// which writes it to another file and passes it back.
pub(crate) fn raw_round_trips(directory: &Path, records: usize) -> Workload {
    let paths = ["leader", "follower"].map(|name| directory.join(name));
    Box::new(move || {
        let [mut leader, mut follower] =
            paths.each_ref().map(|path| File::create_new(path).expect("failed to create the file"));
        let (request_sender, requests) = mpsc::channel::<Vec<u8>>();
        let (response_sender, responses) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            for block in requests {
                follower.write_all(&block).expect("failed to write the file");
                response_sender.send(block).expect("failed to send a response");
            }
        });
        let mut block = vec![1; batch_bytes(RECORD_BYTES, 1)];
        let started = Instant::now();
        for _ in 0..records {
            leader.write_all(&block).expect("failed to write the file");
            request_sender.send(block).expect("failed to send a request");
            block = responses.recv().expect("failed to receive a response");
        }
        let elapsed = started.elapsed();
        drop(request_sender);
        thread.join().expect("the follower thread panicked");
        for path in &paths {
            fs::remove_file(path).expect("failed to remove the file");
        }
        elapsed
    })
}

/// Describes the CPU time that the three nodes use together while they are idle for `duration`.
pub(crate) fn idle_summary(duration: Duration) -> String {
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let cluster = Cluster::start(directory.path(), IDLE_PARTITIONS);
    // A partition's first write leaves background work for its next sync. Sync now, so that this work is not measured.
    for node in &cluster.nodes {
        for index in 0..IDLE_PARTITIONS {
            node.partition((TOPIC, index)).and_then(|partition| partition.sync()).expect("failed to sync a partition");
        }
    }
    // Lets the followers learn the final high watermarks.
    std::thread::sleep(Duration::from_secs(1));
    let started = Instant::now();
    let before = cpu_seconds();
    std::thread::sleep(duration);
    let percent = 100.0 * (cpu_seconds() - before) / started.elapsed().as_secs_f64();
    cluster.assert_fully_replicated();
    format!("{IDLE_ROW}: 3 nodes with {IDLE_PARTITIONS} replicas each use {percent:.2} % of one core")
}

/// Returns the CPU time of all threads of this process.
#[cfg(unix)]
fn cpu_seconds() -> f64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes.
    let status = unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    assert_eq!(status, 0, "failed to read the CPU time");
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// The CPU time is measured only on Unix.
#[cfg(windows)]
const fn cpu_seconds() -> f64 {
    f64::NAN
}
