//! Tests the events of a cluster over TCP that is deployed under load.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use taffrail::cluster::Readiness;
use taffrail::storage::MemoryStorage;
use taffrail::{ClusterConfig, Log, NodeId, Record, Result, TcpTransport, TopicConfig};
use tempfile::NamedTempFile;
use tracing::Level;

use crate::support::{WATCHDOG, child};

const NODES: [NodeId; 3] = [NodeId(0), NodeId(1), NodeId(2)];
const MOMENT: Duration = Duration::from_millis(20);

#[test]
fn clean_deploy_logs_no_warning_but_a_crash_does() {
    // The nodes have threads, so the subscriber must be that of a whole process.
    child::isolated(deploy_and_crash);
}

fn deploy_and_crash() {
    let file = NamedTempFile::new().unwrap();
    tracing_subscriber::fmt().with_max_level(Level::WARN).with_writer(file.reopen().unwrap()).init();
    let warnings = || fs::read_to_string(file.path()).unwrap();

    let addresses = NODES.map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).map(|port| port.local_addr().unwrap());
    let disks = NODES.map(|id| MemoryStorage::new(id.0.into()));
    let open = |index: usize| Node::open(NODES[index], &disks[index], addresses);
    let mut nodes = [0, 1, 2].map(open);
    for (topic, replicas) in [("orders", 3), ("invoices", 3), ("traces", 1)] {
        nodes[0].log.create_topic(topic, TopicConfig::new().partitions(3).replication_factor(replicas)).unwrap();
    }
    for node in &mut nodes {
        node.start_clients();
    }
    wait_until_ready(&nodes);
    // The first election can take long enough for a warning.
    let before = warnings();

    for index in [0, 1, 2, 2, 1, 0] {
        thread::sleep(10 * MOMENT);
        nodes[index].close();
        nodes[index] = open(index);
        nodes[index].start_clients();
        wait_until_ready(&nodes);
    }
    assert!(!before.contains("connection") && warnings() == before, "{}", warnings());

    // For its peers, this is the end of the process.
    taffrail::Transport::close(&nodes[2].transport);
    wait_until(|| warnings().contains("node 2 was fenced"));
    // The clients of that node would never finish.
    std::process::exit(0);
}

struct Node {
    id: NodeId,
    log: Log,
    transport: Arc<TcpTransport>,
    is_stopping: Arc<AtomicBool>,
    clients: Vec<JoinHandle<Result<()>>>,
}

impl Node {
    fn open(id: NodeId, disk: &MemoryStorage, addresses: [SocketAddr; 3]) -> Self {
        let address = addresses[id.0 as usize];
        let transport = TcpTransport::builder(id).peers(NODES.into_iter().zip(addresses)).advertise(address);
        let transport = Arc::new(transport.connection_timeout(WATCHDOG).bind(address).unwrap());
        // A busy machine must not look like a failure.
        let config = ClusterConfig::new("shop", NODES)
            .session_timeout(Duration::from_secs(15))
            .election_timeout(Duration::from_secs(2))
            .offsets_topic_partitions(3)
            .transaction_topic_partitions(3);
        let builder = Log::builder("/log").storage(disk.shared()).format_if_empty(true);
        let log = builder.cluster(id, config, Arc::clone(&transport)).open().unwrap();
        Self { id, log, transport, is_stopping: Arc::default(), clients: Vec::new() }
    }

    fn start_clients(&mut self) {
        for client in [produce, process] {
            let (id, log, is_stopping) = (self.id, self.log.clone(), Arc::clone(&self.is_stopping));
            self.clients.push(thread::spawn(move || client(id, &log, &is_stopping)));
        }
    }

    fn close(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            client.join().unwrap().unwrap();
        }
        self.log.clone().close().unwrap();
    }
}

fn produce(_: NodeId, log: &Log, is_stopping: &AtomicBool) -> Result<()> {
    let mut producer = log.producer().batch_size(1).open()?;
    while !is_stopping.load(Ordering::Relaxed) {
        let _ = producer.send("orders", Record::new("placed"))?;
        for index in 0..30 {
            let _ = producer.send("traces", Record::new("placed").partition(index % 3))?;
        }
        producer.flush()?;
    }
    Ok(())
}

fn process(id: NodeId, log: &Log, is_stopping: &AtomicBool) -> Result<()> {
    let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
    let mut producer = log.transactional_producer(format!("billing-{id}")).open()?;
    while !is_stopping.load(Ordering::Relaxed) {
        consumer.poll(MOMENT)?;
        let transaction = producer.begin()?;
        let _ = transaction.send("invoices", Record::new("billed"))?;
        transaction.commit()?;
        consumer.commit()?;
    }
    consumer.close()
}

fn wait_until_ready(nodes: &[Node]) {
    wait_until(|| nodes.iter().all(|node| node.log.cluster().unwrap().readiness().unwrap() == Readiness::Ready));
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < WATCHDOG, "timed out");
        thread::sleep(MOMENT);
    }
}
