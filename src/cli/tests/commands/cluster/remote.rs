//! Tests of the commands for topics, records and groups, through the nodes of a cluster.

use std::io::Write as _;

use super::nodes::Nodes;
use crate::Run;
use crate::freshness::{age_by_an_hour, staleness};
use crate::remote::differential;
use crate::support::wait_until;

/// Starts three nodes from the standalone log in `data-1`. Only the first has replicas.
fn start_three(nodes: &mut Nodes) {
    nodes.workspace.ok("cluster convert data-1 --node-id 1 --write");
    for node in 1..=3 {
        nodes.start(node);
    }
}

#[test]
fn node_without_replicas_behaves_like_a_directory() {
    let mut nodes = Nodes::with_standalone_log(&[]);
    differential::create_logs(&nodes.workspace, "data-1");
    start_three(&mut nodes);
    differential::compare(&nodes.workspace, &nodes.address(3));
    for node in [1, 2] {
        differential::compare_state(&nodes.workspace, &format!("--server {}", nodes.address(node)));
    }
    nodes.workspace.fails("delete-topic data-1 orders", "replace the directory with `--server HOST:PORT`");
}

#[test]
fn commands_survive_the_loss_of_a_leader_whose_directory_then_shows_its_age() {
    const LINES_PER_HALF: usize = 5000;
    let mut nodes = Nodes::with_standalone_log(&["orders"]);
    nodes.workspace.ok("groups data-1 billing --reset 0 --topic orders --write");
    start_three(&mut nodes);
    for command in
        ["add-voter 2", "add-voter 3", "replication-factor orders 3", "replication-factor __consumer_offsets 3"]
    {
        nodes.ok(&format!("{command} --write"));
    }
    let leader = nodes.leader("orders");
    let directory = format!("data-{leader}");
    let server = format!("--server {}", nodes.address(leader % 3 + 1));
    assert!(staleness(&nodes.workspace, &directory, "one node of a cluster, which") >= 10_000);

    let mut producer = nodes.workspace.command(&format!("produce {server} orders --key-separator :")).spawn().unwrap();
    let mut stdin = producer.stdin.take().unwrap();
    for index in 0..2 * LINES_PER_HALF {
        if index == LINES_PER_HALF {
            wait_until("a record arrives", || !nodes.workspace.ok(&format!("consume {server} orders -n 1")).is_empty());
            nodes.kill(leader);
        }
        writeln!(stdin, "{}:{index}", index % 7).unwrap();
    }
    drop(stdin);
    let lag = nodes.workspace.run(&format!("groups {server} billing --json")).success();
    assert_eq!(lag.json()["staleness_ms"], 0);
    assert_eq!(Run::wait(producer).success().stdout, "wrote 10000 records to orders\n");
    let values = nodes.workspace.ok(&format!("consume {server} orders --values"));
    assert!(values.lines().map(|value| value.parse::<usize>().unwrap()).eq(0..2 * LINES_PER_HALF));

    age_by_an_hour(&nodes.workspace.path(&directory));
    assert!(staleness(&nodes.workspace, &directory, "which has crashed") >= 3_600_000);
}
