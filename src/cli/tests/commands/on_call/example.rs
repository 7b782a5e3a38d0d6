//! Operates three processes of the example `order_service` under load, with the commands of the runbook alone.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpListener;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use serde_json::Value;

use super::{wait_for, wait_until};
use crate::support::child;
use crate::{Running, Workspace};

#[expect(dead_code, reason = "the test starts the nodes itself")]
#[path = "../../../../../examples/order_service.rs"]
mod order_service;

/// The entry point of a node. Does nothing when run as a normal test.
#[test]
fn child_main() {
    let Some(input) = child::enter() else { return };
    let [id, address, peers] = input.split(' ').collect::<Vec<_>>()[..] else { panic!("{input}") };
    order_service::run_node(id, &format!("data-{id}"), "database", address, peers).unwrap();
}

struct Service {
    workspace: Workspace,
    nodes: Vec<Node>,
}

struct Node {
    process: Running,
    address: String,
    /// Returns the orders that the node has accepted, once its process has ended.
    accepted: JoinHandle<Vec<String>>,
}

impl Service {
    fn start() -> Self {
        let workspace = Workspace::new();
        fs::create_dir(workspace.path("database")).unwrap();
        let sockets: Vec<_> = (0..6).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let addresses: Vec<_> = sockets.into_iter().map(|socket| socket.local_addr().unwrap().to_string()).collect();
        let peers = addresses[3..].join(",");
        let mut nodes = Vec::new();
        for (id, address) in (1..=3).zip(addresses) {
            let events = File::create(workspace.path(&format!("events-{id}"))).unwrap();
            let mut command = child::command("on_call::example::child_main", format!("{id} {address} {peers}"));
            command.current_dir(workspace.path("")).stdin(Stdio::piped()).stderr(events);
            let mut process = Running(child::spawn(&mut command));
            let accepted = process.lines().filter_map(|line| Some(line.strip_prefix("accepted ")?.to_owned()));
            nodes.push(Node { process, address, accepted: thread::spawn(move || accepted.collect()) });
        }
        Self { workspace, nodes }
    }

    fn create_file(&self, name: &str) {
        File::create(self.workspace.path(&format!("database/{name}"))).unwrap();
    }

    /// Returns the orders of `product` that the handlers have stored.
    fn stored(&self, product: &str) -> Vec<String> {
        let text = fs::read_to_string(self.workspace.path(&format!("database/{product}"))).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    fn events(&self, node: &Value) -> String {
        fs::read_to_string(self.workspace.path(&format!("events-{node}"))).unwrap()
    }

    /// Gives an order to the first node.
    fn place(&self, order: &str) {
        writeln!(self.nodes[0].process.0.stdin.as_ref().unwrap(), "{order}").unwrap();
    }

    /// Gives orders of tea to the other nodes until `is_stopped` is set. The thread returns those orders.
    fn start_load(&mut self, is_stopped: Arc<AtomicBool>) -> JoinHandle<Vec<String>> {
        let mut inputs = [1, 2].map(|index| self.nodes[index].process.0.stdin.take().unwrap());
        thread::spawn(move || {
            let mut orders = Vec::new();
            while !is_stopped.load(Ordering::Relaxed) {
                let order = format!("customer{} tea {}", orders.len() % 50, orders.len());
                writeln!(inputs[orders.len() % 2], "{order}").unwrap();
                orders.push(order);
                thread::sleep(Duration::from_millis(10));
            }
            orders
        })
    }

    /// Runs `command` with `--server` and `--json`. The calls of a test use different nodes.
    #[track_caller]
    fn ask(&self, node: usize, command: &str, arguments: &str) -> Vec<Value> {
        let line = format!("{command} --server {} --json {arguments}", self.nodes[node].address);
        self.workspace.run(&line).success().json_lines()
    }
}

#[test]
fn five_jobs_need_only_the_command() {
    let mut service = Service::start();
    for name in ["tea", "milk", "coffee", "coffee.lock"] {
        service.create_file(name);
    }
    let is_stopped = Arc::new(AtomicBool::new(false));
    let load = service.start_load(Arc::clone(&is_stopped));
    wait_until("the first order", || !service.stored("tea").is_empty());
    wait_until("three members", || {
        let groups = service.ask(0, "groups", "");
        groups.iter().any(|group| group["members"] == 3 && group["state"] == "stable")
    });

    skip_stuck_order(&service);
    send_dead_letter_back(&service);
    service.ask(2, "configure", "orders --retention 30d --write");
    assert_eq!(service.ask(0, "topics", "")[1]["retention_ms"], 30 * 86_400_000_u64);
    // This job comes last, because each member starts its replay at its own next heartbeat, and so would repeat the
    // orders of a later job.
    replay_from_a_time(&service);

    is_stopped.store(true, Ordering::Relaxed);
    let placed = BTreeSet::from_iter(load.join().unwrap());
    wait_until("all orders", || BTreeSet::from_iter(service.stored("tea")) == placed);
    assert!(service.stored("coffee").is_empty());
    for Node { mut process, accepted, .. } in service.nodes {
        assert!(process.0.try_wait().unwrap().is_none(), "a process has stopped");
        drop(process);
        assert!(!accepted.join().unwrap().is_empty());
    }
}

fn skip_stuck_order(service: &Service) {
    service.place("customer7 coffee 1");
    // On a busy machine, a healthy partition can lag too.
    let (row, position) = wait_for("a stuck record", || {
        let rows = service.ask(0, "groups", "fulfilment");
        let row = rows.into_iter().max_by_key(|row| row["time_lag_ms"].as_u64())?;
        let position = format!("orders:{}@{}", row["partition"], row["committed"].as_u64()?);
        let record = service.ask(1, "consume", &format!("{position} -n 1")).pop()?;
        let is_stuck = row["time_lag_ms"].as_u64()? > 3_000 && record["value"] == "customer7 coffee 1";
        is_stuck.then_some((row, position))
    });
    let events = service.events(&row["node"]);
    assert!(events.contains("the order will be retried"), "{position} on {row}: {events}");
    assert!(events.contains(row["member"].as_str().unwrap()), "{row}: {events}");

    let next = row["committed"].as_u64().unwrap() + 1;
    let reset = format!("fulfilment --reset {next} --topic orders:{} --running --write", row["partition"]);
    service.ask(2, "groups", &reset);
    service.place("customer7 milk early");
    wait_until("the next order of that key", || service.stored("milk") == ["customer7 milk early"]);
}

fn replay_from_a_time(service: &Service) {
    thread::sleep(Duration::from_millis(2)); // Timestamps have whole milliseconds.
    let time = humantime::format_rfc3339_millis(SystemTime::now());
    service.place("customer7 milk late");
    wait_until("the late order", || service.stored("milk").len() == 2);
    service.ask(1, "groups", &format!("fulfilment --reset {time} --running --write"));
    wait_until("the replay", || service.stored("milk").len() > 2);
    assert_eq!(service.stored("milk"), ["customer7 milk early", "customer7 milk late", "customer7 milk late"]);
}

fn send_dead_letter_back(service: &Service) {
    service.place("customer9 cake 1");
    let letter = wait_for("a dead letter", || service.ask(1, "consume", "dead-letters --last 10").pop());
    assert!(letter["headers"].to_string().contains("unknown product"), "{letter}");
    service.create_file("cake");
    let letter = service.ask(0, "consume", &format!("dead-letters:0@{} -n 1", letter["offset"])).remove(0);
    let produce = format!("produce --server {} orders --json-input --by-key", service.nodes[2].address);
    service.workspace.run_with_input(&produce, format!("{letter}\n").as_bytes()).success();
    wait_until("the order that was sent back", || !service.stored("cake").is_empty());
    assert_eq!(service.stored("cake"), ["customer9 cake 1"]);
}
