//! Sends `taffrail serve` every request and setting with extreme values, while another user produces and commits.
//!
//! That user must never get an error. The servers must stay within their bounds and open their logs again.

mod attacker;
mod values;

use std::fs::{self, File};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use taffrail::record::BatchBuilder;

use self::attacker::{Attacker, Length};
use super::cluster::nodes::free_address;
use super::serve::{call, connect};
use super::{Running, Workspace};
use crate::support::{counts, platform, wait_until};
use crate::wire::{Request, produce_request, produce_result};

const MAX_MEMORY_KIB: u64 = 1 << 20;
const MAX_THREADS: u64 = 200;

#[test]
fn short_attack_does_not_disturb_a_server() {
    run(1, counts::first_seed(), Length::Short);
}

#[test]
#[ignore = "takes minutes; `.ci/soak processes` runs it"]
fn long_attack_does_not_disturb_a_server() {
    // One run takes as long as thousands of seeds of other tests.
    for seed in counts::FEATURE_SEEDS.seeds().step_by(2000) {
        run(1, seed, Length::Long);
    }
}

#[test]
#[ignore = "takes minutes; `.ci/soak processes` runs it"]
fn long_attack_does_not_disturb_a_cluster() {
    run(3, counts::first_seed(), Length::Long);
}

#[test]
#[ignore = "needs an otherwise idle machine; `.ci/soak processes` runs it"]
fn short_attack_does_not_disturb_a_cluster() {
    run(3, counts::first_seed(), Length::Short);
}

fn run(node_count: usize, seed: u64, length: Length) {
    println!("TEST_SEED={seed}");
    let mut servers = Servers::new(node_count);
    servers.start(if node_count > 1 { "--format" } else { "" });
    let mut bystander = Bystander::connect(&servers.addresses);
    let mut count = 0;
    let mut slowest = Duration::ZERO;
    let mut memory_kib = 0;
    thread::scope(|scope| {
        let attack = scope.spawn(|| {
            let mut attacker = Attacker::new(&servers.addresses, seed, length);
            attacker.use_bombs_in_parallel();
            attacker.change_every_setting();
            attacker.send_every_request();
        });
        while !attack.is_finished() {
            let started = Instant::now();
            bystander.produce_and_commit(count);
            bystander.look_up_timestamp();
            bystander.check_active_nodes(node_count);
            count += 1;
            slowest = slowest.max(started.elapsed());
            memory_kib = memory_kib.max(servers.largest("RssAnon:"));
            assert!(memory_kib < MAX_MEMORY_KIB, "a server uses {memory_kib} KiB");
            assert!(servers.largest("Threads:") < MAX_THREADS);
            thread::sleep(Duration::from_millis(20));
        }
    });
    println!("{count} rounds, the slowest in {slowest:?}; at most {memory_kib} KiB");
    assert_eq!(create_topic(&mut log_in(&servers.addresses[0], "bob"), "later"), 0);

    servers.stop();
    servers.start("");
    let mut bystander = Bystander::connect(&servers.addresses);
    assert_eq!(committed_offset(&mut bystander.coordinator), Some(count - 1));
    bystander.produce_and_commit(count);
}

/// A standalone server, or the nodes of a cluster.
struct Servers {
    running: Vec<Running>,
    workspace: Workspace,
    addresses: Vec<String>,
    peers: Vec<String>,
}

impl Servers {
    fn new(count: usize) -> Self {
        let workspace = Workspace::new();
        for user in ["ann", "bob", "mallory"] {
            workspace.set_password(user, "secret");
        }
        let addresses = (0..count).map(|_| free_address()).collect();
        let peers = (0..count).map(|id| format!("{id}={}", free_address())).collect();
        Self { running: Vec::new(), workspace, addresses, peers }
    }

    fn start(&mut self, options: &str) {
        for (id, address) in self.addresses.iter().enumerate() {
            let line = format!("serve data-{id} --listen {address} --users users --admin ann {options}");
            let mut command = self.workspace.command(&line);
            if self.peers.len() > 1 {
                command.args(["--insecure", "--node-id", &id.to_string(), "--peers", &self.peers.join(",")]);
            }
            let output = File::create(self.workspace.path(&format!("output-{id}"))).unwrap();
            self.running.push(Running(command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap()));
        }
        for id in 0..self.running.len() {
            wait_until("the server is ready", || {
                assert_eq!(self.running[id].0.try_wait().unwrap(), None, "{}", self.output(id));
                self.output(id).contains("listening on ")
            });
        }
    }

    fn stop(&mut self) {
        for (id, mut server) in std::mem::take(&mut self.running).into_iter().enumerate() {
            platform::stop(&mut server.0);
            let output = self.output(id);
            assert!(!output.contains("panicked"), "{output}");
        }
    }

    fn output(&self, id: usize) -> String {
        fs::read_to_string(self.workspace.path(&format!("output-{id}"))).unwrap()
    }

    /// Returns the largest value of a field of the processes' status.
    fn largest(&self, field: &str) -> u64 {
        let values = self.running.iter().map(|server| {
            let status = fs::read_to_string(format!("/proc/{}/status", server.0.id())).unwrap();
            let (_, rest) = status.split_once(field).expect("the server should be running");
            rest.split_whitespace().next().unwrap().parse().unwrap()
        });
        values.max().unwrap()
    }
}

/// A user with the topic `orders` and the group `billing`. It never retries, so it notices if either one moves.
struct Bystander {
    leader: TcpStream,
    coordinator: TcpStream,
}

impl Bystander {
    fn connect(addresses: &[String]) -> Self {
        let mut sockets: Vec<_> = addresses.iter().map(|address| log_in(address, "bob")).collect();
        wait_until("all nodes are active", || active_nodes(&mut sockets[0]) == addresses.len());
        create_topic(&mut sockets[0], "orders");
        // Looking for the coordinators creates the internal topics.
        for key_type in [0, 1] {
            let find = Request::new(10, 1).string("billing").i8(key_type);
            wait_until("there is a coordinator", || call(&mut sockets[0], &find).skip(4).i16() == 0);
        }
        let mut coordinator = None;
        wait_until("the coordinator has loaded", || {
            coordinator = sockets.iter_mut().position(|socket| committed_offset(socket).is_some());
            coordinator.is_some()
        });
        let mut leader = log_in(&addresses[leader(&mut sockets[0], "orders")], "bob");
        // An empty batch is rejected as corrupt only once the partition could accept a valid one.
        let probe = produce_request(None, -1, "orders", &[]);
        wait_until("the leader is ready", || produce_result(call(&mut leader, &probe)) == Err(2));
        Self { leader, coordinator: sockets.remove(coordinator.unwrap()) }
    }

    fn produce_and_commit(&mut self, offset: i64) {
        let produce = produce_request(None, -1, "orders", &values::batch(BatchBuilder::new(), values::now()));
        assert_eq!(produce_result(call(&mut self.leader, &produce)), Ok(offset));
        let group = Request::new(8, 2).string("billing").i32(-1).string("").i64(-1);
        let commit = group.partition("orders", 0).i64(offset).string("");
        assert_eq!(call(&mut self.coordinator, &commit).partition().i16(), 0, "a commit failed");
    }

    fn look_up_timestamp(&mut self) {
        assert_eq!(call(&mut self.leader, &lookup_request("orders", 0)).partition().i16(), 0, "a lookup failed");
    }

    fn check_active_nodes(&mut self, expected: usize) {
        assert_eq!(active_nodes(&mut self.leader), expected, "a node is fenced");
    }
}

fn log_in(address: &str, user: &str) -> TcpStream {
    let mut socket = connect(address);
    call(&mut socket, &Request::new(17, 1).string("PLAIN"));
    let token = format!("\0{user}\0secret");
    assert_eq!(call(&mut socket, &Request::new(36, 0).bytes(token.as_bytes())).i16(), 0);
    socket
}

/// Returns the error code.
fn create_topic(socket: &mut TcpStream, name: &str) -> i16 {
    let request = Request::new(19, 2).i32(1).string(name).i32(1).i16(-1).i32(0).i32(0).i32(30_000).i8(0);
    let mut response = call(socket, &request);
    response.skip(8).string();
    response.i16()
}

fn lookup_request(topic: &str, timestamp: i64) -> Request {
    Request::new(2, 1).i32(-1).partition(topic, 0).i64(timestamp)
}

fn active_nodes(socket: &mut TcpStream) -> usize {
    call(socket, &Request::new(3, 1).i32(0)).i32().try_into().unwrap()
}

/// Returns the index of the server that leads the topic's first partition.
fn leader(socket: &mut TcpStream, topic: &str) -> usize {
    let mut index = None;
    wait_until("the partition has a leader", || {
        let mut response = call(socket, &Request::new(3, 0).i32(1).string(topic));
        let nodes = response.array(|node| (node.i32(), node.string(), node.i32()).0);
        response.skip(6).string();
        let leader = response.skip(10).i32();
        index = nodes.iter().position(|node| *node == leader);
        index.is_some()
    });
    index.unwrap()
}

fn committed_offset(socket: &mut TcpStream) -> Option<i64> {
    let mut response = call(socket, &Request::new(9, 1).string("billing").partition("orders", 0));
    let offset = response.partition().i64();
    response.string();
    let error = response.i16();
    (error == 0).then_some(offset)
}
