//! Workloads on three nodes in one process, with three replicas, `Acks::All` and the default durability.
//!
//! The nodes share this machine's cores and file system, and each writes every record. If replication itself added no
//! cost, the cluster would therefore reach one third of the throughput of a standalone log.

use std::fs::File;
use std::io::Write as _;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::Result;
use support::nodes::{Nodes, TOPIC, send_to_each};
use taffrail::{Acks, Log, TopicConfig};

use crate::data::{RECORD_BYTES, RecordSource, batch_bytes};
use crate::producer::{send_and_flush, unsynced_log};

pub(crate) const IDLE_ROW: &str = "idle cluster";
const IDLE_PARTITIONS: u32 = 1000;

/// Writes this many records to the log, and returns the time until all are committed.
pub(crate) type Writer = fn(&Log, &mut RecordSource, usize) -> Result<Duration>;

/// The node that the producer runs on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProducerNode {
    /// A standalone log without syncs.
    Standalone,
    Leader,
    Follower,
}

impl ProducerNode {
    /// Calls `write` on new nodes.
    pub(crate) fn run(self, write: Writer, records: usize) -> Result<Duration> {
        let mut source = RecordSource::new(RECORD_BYTES);
        let nodes = if self == Self::Standalone { unsynced_log(1)? } else { start_cluster(1)? };
        // The follower is never node 0, which also runs the controller.
        let index = match (self, nodes.leader()?) {
            (Self::Follower, 2) => 1,
            (Self::Follower, _) => 2,
            (_, leader) => leader,
        };
        let elapsed = write(&nodes.logs[index], &mut source, records)?;
        nodes.check_replicas()?;
        Ok(elapsed)
    }
}

/// Starts the nodes, creates the topic, and commits one record to each partition.
fn start_cluster(partitions: u32) -> Result<Nodes> {
    let nodes = Nodes::with_topic(3, TopicConfig::new().partitions(partitions).replication_factor(3))?;
    send_to_each(&nodes.logs[2].producer().open()?, partitions, b"first")?;
    Ok(nodes)
}

/// Sends 1 KiB records to one partition without waiting. The final flush is included in the time.
pub(crate) fn send(log: &Log, source: &mut RecordSource, records: usize) -> Result<Duration> {
    send_and_flush(&log.producer().acks(Acks::All).open()?, source, records)
}

/// The baseline for single commits: writes a block to a file, and passes it through a channel to a second thread,
/// which writes it to another file and passes it back.
pub(crate) fn raw_round_trips(records: usize) -> Result<Duration> {
    let directory = tempfile::tempdir()?;
    let mut leader = File::create_new(directory.path().join("leader"))?;
    let mut follower = File::create_new(directory.path().join("follower"))?;
    let (request_sender, requests) = mpsc::channel::<Vec<u8>>();
    let (response_sender, responses) = mpsc::channel();
    let thread = std::thread::spawn(move || -> Result<()> {
        for block in requests {
            follower.write_all(&block)?;
            response_sender.send(block)?;
        }
        Ok(())
    });
    let mut block = vec![1; batch_bytes(RECORD_BYTES, 1)];
    let started = Instant::now();
    for _ in 0..records {
        leader.write_all(&block)?;
        request_sender.send(block)?;
        block = responses.recv()?;
    }
    let elapsed = started.elapsed();
    drop(request_sender);
    thread.join().expect("the follower thread panicked")?;
    Ok(elapsed)
}

/// Describes the CPU time that the three nodes use together while they are idle for `duration`.
pub(crate) fn idle_summary(duration: Duration) -> Result<String> {
    let nodes = start_cluster(IDLE_PARTITIONS)?;
    // A partition's first write leaves background work for its next sync. Sync now, so that this work is not measured.
    for node in &nodes.logs {
        for index in 0..IDLE_PARTITIONS {
            node.partition((TOPIC, index))?.sync()?;
        }
    }
    // Lets the followers learn the final high watermarks.
    std::thread::sleep(Duration::from_secs(1));
    let percent = support::idle_cpu_percent(duration);
    nodes.check_replicas()?;
    Ok(format!("{IDLE_ROW}: 3 nodes with {IDLE_PARTITIONS} replicas each use {percent:.2} % of one core"))
}
