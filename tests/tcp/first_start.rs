//! Runs the README's programs as three processes that start together, and communicate over TCP.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::Stdio;

use taffrail::{ClusterConfig, Log, NodeId, Record, TcpTransport, TopicConfig, Transport};

use crate::connections::ANY_PORT;
use crate::support::{child, counts};

fn open_node(id: NodeId, transport: impl Transport) -> taffrail::Result<Log> {
    let config = ClusterConfig::new("shop", [NodeId(1), NodeId(2), NodeId(3)]);
    Log::builder(format!("node-{id}")).cluster(id, config, transport).format_if_empty(true).open()
}

/// Prints its address, reads those of all nodes, prints the replica counts, and runs until its input ends.
fn run_node(id: NodeId) {
    let listener = TcpListener::bind(ANY_PORT).unwrap();
    println!("{}", listener.local_addr().unwrap());
    let mut input = std::io::stdin().lines();
    let addresses = input.next().unwrap().unwrap();
    let peers = (1..).map(NodeId).zip(addresses.split(' '));
    let transport = TcpTransport::builder(id).peers(peers).listen(listener).unwrap();

    let log = open_node(id, transport).unwrap();
    log.ensure_topic("orders", TopicConfig::new().partitions(4)).unwrap();
    let producer = log.producer().open().unwrap();
    producer.send("orders", Record::new("placed").key("customer-7")).unwrap().wait().unwrap();

    let replicas: Vec<_> = log.partition_states("orders").unwrap().iter().map(|state| state.replicas.len()).collect();
    println!("{replicas:?}");
    assert!(input.next().is_none());
}

#[test]
fn readme_programs_give_three_replicas() {
    if let Some(id) = child::enter() {
        return run_node(NodeId(id.parse().unwrap()));
    }
    for start in 1..=counts::FIRST_STARTS.get() {
        let directory = tempfile::tempdir().unwrap();
        let mut nodes = ["1", "2", "3"].map(|id| {
            let mut command = child::command(&child::current_test(), id);
            child::spawn(command.current_dir(&directory).stdin(Stdio::piped()))
        });
        let mut outputs = nodes.each_mut().map(|node| BufReader::new(node.stdout.take().unwrap()).lines());
        let mut next_lines = || outputs.each_mut().map(|lines| lines.next().unwrap().unwrap());
        let addresses = next_lines().join(" ");
        for node in &mut nodes {
            writeln!(node.stdin.as_mut().unwrap(), "{addresses}").unwrap();
        }
        assert_eq!(next_lines(), ["[3, 3, 3, 3]"; 3], "start {start}");
        println!("start {start}: three replicas");
        for node in &mut nodes {
            node.kill().unwrap();
            node.wait().unwrap();
        }
    }
}
