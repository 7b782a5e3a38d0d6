//! Runs the README's program as three processes with the default settings, through deploys, crashes and full restarts.
//!
//! Unlike the README's program, this one keeps sending and polling until it is stopped. It has two versions, and the
//! second adds partitions. The test prints the longest pause of writes and of reads in each step.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, mpsc};
use std::time::{Duration, Instant};
use std::{io, process, thread};

use taffrail::cluster::Readiness;
use taffrail::producer::Delivery;
use taffrail::{ClusterConfig, Error, Log, NodeId, Record, Result, TcpTransport, TopicConfig, Transport};
use tempfile::TempDir;

use crate::clients::IDS_PER_PROCESS;
use crate::cluster::RUNNING;
use crate::history::{Entry, Event, History, Recorder};
use crate::node::{CHECK_INTERVAL, SERVERS};
use crate::pauses::Pause;
use crate::support::{WATCHDOG, child, counts};

const SEND_INTERVAL: Duration = Duration::from_millis(10);
const OLD: Version = Version { partitions: 12 };
const NEW: Version = Version { partitions: 15 };

/// Whether this child process has been told to stop.
static IS_STOPPING: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy)]
struct Version {
    partitions: u32,
}

#[derive(Clone, Copy)]
enum Stop {
    /// The program closes its log.
    Close,
    /// The program has no handler for the signal that ends it.
    Kill,
}

#[test]
fn service_survives_deploys() {
    run_if_child();
    let _running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    let mut service = Service::start();
    service.step("rolling deploy with a close", |service| service.roll(Stop::Close, NEW));
    service.step("rollback without a close", |service| service.roll(Stop::Kill, OLD));
    service.step("crash, and a restart after 1 s", |service| service.restart(&[1], Stop::Kill, Duration::from_secs(1)));
    service.step("all nodes close and restart", |service| service.restart(&SERVERS, Stop::Close, Duration::ZERO));
    service.step("all nodes crash and restart", |service| service.restart(&SERVERS, Stop::Kill, Duration::ZERO));
    service.step("crash without a restart", |service| {
        service.stop(2, Stop::Kill);
        service.wait_for_reads(Instant::now(), Duration::from_secs(20));
    });
    service.check_nothing_lost();
}

struct Service {
    /// The process of each node in [`SERVERS`].
    processes: [Option<Child>; 3],
    started_processes: u64,
    ports: [u16; 3],
    history: History,
    root: TempDir,
}

impl Service {
    fn start() -> Self {
        let root = TempDir::with_prefix("taffrail-deploys-").unwrap();
        let listeners = SERVERS.map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
        let ports = listeners.map(|listener| listener.local_addr().unwrap().port());
        let history = History::create(&root.path().join("history.txt"), 0);
        let mut service = Self { processes: [None, None, None], started_processes: 0, ports, history, root };
        service.start_nodes(&SERVERS, OLD);
        service
    }

    fn step(&mut self, description: &str, run: impl FnOnce(&mut Self)) {
        self.history.recorder().note(description);
        let started = Instant::now();
        run(self);
        println!("{description}: paused {}", Pause::of(&self.history.since(started), &SERVERS));
    }

    /// Replaces the processes one at a time.
    fn roll(&mut self, stop: Stop, version: Version) {
        for node in SERVERS {
            self.stop(node, stop);
            self.start_nodes(&[node], version);
        }
    }

    fn restart(&mut self, nodes: &[u32], stop: Stop, downtime: Duration) {
        for &node in nodes {
            self.stop(node, stop);
        }
        thread::sleep(downtime);
        self.start_nodes(nodes, OLD);
    }

    fn stop(&mut self, node: u32, stop: Stop) {
        let mut process = self.processes[node as usize - 1].take().unwrap();
        match stop {
            Stop::Close => {
                drop(process.stdin.take());
                assert!(process.wait().unwrap().success(), "node {node} has failed");
            }
            Stop::Kill => {
                process.kill().unwrap();
                process.wait().unwrap();
            }
        }
    }

    /// Starts nodes, and waits until they are ready and every partition is read again.
    fn start_nodes(&mut self, nodes: &[u32], version: Version) {
        let started = Instant::now();
        for &node in nodes {
            self.started_processes += 1;
            let input = serde_json::json!([node, self.started_processes, self.ports, version.partitions]);
            let mut command = child::command(&child::current_test(), input.to_string());
            command.current_dir(self.root.path()).stdin(Stdio::piped()).stderr(self.history.pipe());
            self.processes[node as usize - 1] = Some(child::spawn(&mut command));
        }
        self.wait_until("the nodes are ready", started, |entries| {
            nodes.iter().all(|node| entries.iter().any(|entry| (entry.node, entry.event) == (*node, Event::Ready)))
        });
        self.wait_for_reads(Instant::now(), Duration::from_secs(5));
    }

    /// Waits until each of the original partitions has returned a record. In a soak run, that may take only `limit`.
    fn wait_for_reads(&mut self, since: Instant, limit: Duration) {
        self.wait_until("every partition is read", since, |entries| {
            let mut unread: BTreeSet<_> = (0..OLD.partitions).collect();
            for entry in entries {
                if let Event::Polled { partition, .. } = entry.event {
                    unread.remove(&partition);
                }
            }
            unread.is_empty()
        });
        let elapsed = since.elapsed();
        println!("    every partition was read after {elapsed:.2?} (limit {limit:?})");
        if counts::Scale::current() == counts::Scale::Soak {
            assert!(elapsed <= limit, "partitions went unread for too long");
        }
    }

    fn check_nothing_lost(&mut self) {
        let mut unread = BTreeSet::new();
        for (_, event) in self.history.events() {
            if let Event::Acknowledged { id, .. } = event {
                unread.insert(id);
            }
        }
        println!("{} records were acknowledged", unread.len());
        let started = Instant::now();
        while !unread.is_empty() {
            assert!(started.elapsed() < WATCHDOG, "these records were never read: {unread:?}");
            thread::sleep(CHECK_INTERVAL);
            for (_, event) in self.history.events() {
                if let Event::Polled { id, .. } = event {
                    unread.remove(&id);
                }
            }
        }
    }

    fn wait_until(&mut self, description: &str, since: Instant, condition: impl Fn(&[Entry]) -> bool) {
        while !condition(&self.history.since(since)) {
            assert!(since.elapsed() < WATCHDOG, "timed out waiting until {description}");
            for process in self.processes.iter_mut().flatten() {
                assert_eq!(process.try_wait().unwrap(), None, "a node has exited");
            }
            thread::sleep(CHECK_INTERVAL);
        }
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        for process in self.processes.iter_mut().flatten() {
            // The process may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
        if thread::panicking() {
            self.root.disable_cleanup(true);
            println!("the history and the nodes' directories are in {}", self.root.path().display());
        }
    }
}

/// The function from the README.
fn open_node(id: NodeId, transport: impl Transport) -> Result<Log> {
    let config = ClusterConfig::new("shop", [NodeId(1), NodeId(2), NodeId(3)]);
    Log::builder(format!("node-{id}")).cluster(id, config, transport).format_if_empty(true).open()
}

/// In a child process, runs the program until standard input is closed, and exits.
fn run_if_child() {
    let Some(input) = child::enter() else { return };
    let (node, process, ports, partitions): (u32, u64, [u16; 3], u32) = serde_json::from_str(&input).unwrap();
    let recorder = Recorder::in_child(node);
    #[cfg(feature = "tracing")]
    tracing::subscriber::set_global_default(recorder.clone()).unwrap();
    let address = |node: u32| format!("127.0.0.1:{}", ports[node as usize - 1]);
    let peers = SERVERS.map(|peer| (NodeId(peer), address(peer)));
    let transport = TcpTransport::builder(NodeId(node)).peers(peers).bind(address(node)).unwrap();
    let log = open_node(NodeId(node), transport).unwrap();
    log.ensure_topic("orders", TopicConfig::new().partitions(OLD.partitions)).unwrap();
    log.increase_partitions_to("orders", partitions).unwrap();

    spawn_client(&log, &recorder, move |log, recorder| produce(log, recorder, process));
    spawn_client(&log, &recorder, consume);
    spawn_client(&log, &recorder, report_readiness);
    io::stdin().lines().for_each(drop);
    IS_STOPPING.store(true, Ordering::SeqCst);
    match log.close() {
        // The last node of the cluster cannot deliver its records.
        Ok(()) | Err(Error::FlushIncomplete { .. }) => process::exit(0),
        Err(error) => panic!("{error}"),
    }
}

/// Runs a client on its own thread. Like the README's program, the process ends at the first error, unless that error
/// comes from a close.
fn spawn_client(log: &Log, recorder: &Recorder, client: impl FnOnce(&Log, &Recorder) -> Result<()> + Send + 'static) {
    let log = log.clone();
    let recorder = recorder.clone();
    thread::spawn(move || {
        let Err(error) = client(&log, &recorder) else { return };
        recorder.note(format_args!("a client has ended: {error}"));
        if !IS_STOPPING.load(Ordering::SeqCst) {
            process::exit(1);
        }
    });
}

fn report_readiness(log: &Log, recorder: &Recorder) -> Result<()> {
    while log.cluster()?.readiness()? != Readiness::Ready {
        thread::sleep(CHECK_INTERVAL);
    }
    recorder.record(Event::Ready);
    Ok(())
}

/// Sends at a steady rate, while another thread waits for the acknowledgements.
fn produce(log: &Log, recorder: &Recorder, process: u64) -> Result<()> {
    let producer = log.producer().open()?;
    let (deliveries, pending) = mpsc::channel::<(u64, Delivery)>();
    spawn_client(log, recorder, move |_, recorder| {
        for (id, delivery) in pending {
            let metadata = delivery.wait()?;
            recorder.record(Event::Acknowledged { partition: metadata.partition, offset: metadata.offset.0, id });
        }
        Ok(())
    });
    for id in process * IDS_PER_PROCESS.. {
        let text = id.to_string();
        let partition = u32::try_from(id % u64::from(OLD.partitions)).unwrap();
        recorder.record(Event::Sending { partition, id });
        let delivery = producer.send("orders", Record::new(&text).partition(partition))?;
        // The other thread has ended only if the log is closed.
        let _ = deliveries.send((id, delivery));
        thread::sleep(SEND_INTERVAL);
    }
    Ok(())
}

fn consume(log: &Log, recorder: &Recorder) -> Result<()> {
    let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
    loop {
        for record in &consumer.poll(Duration::from_secs(30))? {
            let id = record.value_str().unwrap().parse().unwrap();
            recorder.record(Event::Polled { partition: record.partition(), offset: record.offset().0, id });
        }
        consumer.commit()?;
    }
}
