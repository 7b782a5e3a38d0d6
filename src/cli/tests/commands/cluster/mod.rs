//! Tests of `taffrail cluster`, with a `taffrail serve` process for each node.

mod backups;
mod connections;
mod load;
mod monitoring;
pub(super) mod nodes;
mod outages;
mod remote;

use serde_json::{Value, json};

use self::load::{Load, append, fetch, fetch_batches};
use self::nodes::Nodes;
use super::serve::serve;
use super::{Running, Workspace};
use crate::support::wait_until;

const TOPICS: [&str; 3] = ["orders", "payments", "refunds"];

impl Workspace {
    /// Changes a record in a partition's first segment. The file is not replaced, because a server has mapped it.
    fn corrupt(&self, partition_directory: &str, value: &str) {
        let path = self.path(partition_directory).join("00000000000000000000.log");
        let bytes = std::fs::read(&path).unwrap();
        let position = bytes.windows(value.len()).position(|window| window == value.as_bytes()).unwrap();
        crate::support::overwrite(path, position as u64, b"#");
    }
}

/// Follows the guide's "Growing and shrinking", and then "Corruption in a cluster" and "Losing the majority".
#[test]
fn runbook_loses_nothing_under_load() {
    let mut nodes = Nodes::convert(&[&TOPICS[..], &["single"]].concat());
    for value in ["first", "second", "third"] {
        nodes.append("single", value);
    }
    nodes.append("orders", "oldest");
    let load = Load::start(&nodes.addresses(), &TOPICS);
    for step in [grow_to_four_nodes, retire_the_first_node, repair_a_replica, skip_a_corrupt_batch] {
        load.wait_for_writes();
        step(&mut nodes);
    }
    load.wait_for_writes();
    let acknowledged = load.stop();
    nodes.wait_until_healthy();
    acknowledged.assert_readable(&nodes.addresses());
    assert_eq!(nodes.ok("verify").matches(": intact\n").count(), 10);

    recover_from_the_loss_of_two_disks(&mut nodes);
    acknowledged.assert_readable(&nodes.addresses());
}

fn grow_to_four_nodes(nodes: &mut Nodes) {
    nodes.fails("replication-factor orders 3", "cannot place 3 replicas on 1 nodes");
    nodes.fails("drain 1", "too few nodes would be left");
    nodes.fails("add-voter 2", "node 2 is not registered");
    nodes.fails("remove-voter 1", "is the last voter");
    nodes.start(2);
    nodes.start(3);
    assert_eq!(nodes.ok("add-voter 2"), "plan: make node 2 a voter; the voters are then 1,2, of which 0 may fail\n");
    assert_eq!(nodes.status()["voters"], json!([1]));
    assert_eq!(nodes.ok("remove-voter 2"), "plan: change nothing; node 2 is not a voter\n");
    nodes.ok("add-voter 2 --write");
    nodes.ok("add-voter 3 --write");
    for topic in TOPICS {
        nodes.ok(&format!("replication-factor {topic} 3 --write"));
    }
    nodes.fails("replication-factor orders 1", "a replication factor of 1 is below");
    nodes.start(4);
    let plan = nodes.run("rebalance --json").success().json_lines();
    assert_eq!(nodes.column("replicas"), json!([4, 3, 3, 0]));
    let advice = "node 4 holds no replica of your topics; run `taffrail cluster rebalance` to give it a share";
    wait_until("the status names the remedy", || nodes.run("status").stdout.contains(advice));
    assert_eq!(nodes.status()["advice"], json!([advice]));
    let output = nodes.run("rebalance --throttle 20MiB --write --json").success().json_lines();
    assert_eq!(output[..plan.len()], plan);
    assert_eq!(output.last(), Some(&json!({"remaining_partitions": 0, "remaining_bytes": 0})));
    assert_eq!(nodes.column("replicas")[3], 2);
    assert_eq!(nodes.status()["advice"], json!([]));
}

fn retire_the_first_node(nodes: &mut Nodes) {
    nodes.contact = 2;
    nodes.fails("unregister 1", "run `taffrail cluster drain 1` first");
    nodes.ok("drain 1 --write");
    assert_eq!(nodes.column("state"), json!(["cordoned", "active", "active", "active"]));
    nodes.fails("unregister 1", "run `taffrail cluster remove-voter 1` first");
    nodes.ok("add-voter 4 --write");
    nodes.ok("remove-voter 1 --write");
    nodes.fails("unregister 1", "is still running");
    nodes.stop(1);
    nodes.wait_until_fenced(1);
    nodes.ok("unregister 1 --write");
    assert_eq!(nodes.column("node"), json!([2, 3, 4]));
    assert_eq!(nodes.status()["voters"], json!([2, 3, 4]));
}

fn repair_a_replica(nodes: &mut Nodes) {
    nodes.workspace.corrupt("data-3/orders-0", "oldest");
    assert_eq!(
        nodes.ok("verify orders"),
        "orders-0 on node 2: intact\norders-0 on node 3: repaired offsets 0..1\norders-0 on node 4: intact\n"
    );
    assert_eq!(nodes.ok("verify orders:0 --node 3"), "orders-0 on node 3: intact\n");
}

fn skip_a_corrupt_batch(nodes: &mut Nodes) {
    let node = nodes.leader("single");
    nodes.workspace.corrupt(&format!("data-{node}/single-0"), "second");
    let lost = format!("single-0 on node {node}: lost offsets 1..2\n");
    let verified = nodes.run("verify single");
    assert_eq!((verified.code, &verified.stdout), (Some(1), &lost));
    assert_eq!(nodes.ok("acknowledge-corruption single"), lost);
    assert_eq!(fetch(&nodes.address(node), "single", 1), None);
    nodes.ok("acknowledge-corruption single --write");
    wait_until("the gap is skipped", || fetch(&nodes.address(node), "single", 1) == Some(vec![(2, "third".into())]));
}

/// Loses the only replica of `single`, and two replicas of the other topics.
fn recover_from_the_loss_of_two_disks(nodes: &mut Nodes) {
    let (survivor, lost) = if nodes.leader("single") == 2 { (3, [2, 4]) } else { (2, [3, 4]) };
    nodes.contact = survivor;
    nodes.destroy(&lost);
    wait_until("the quorum is down", || nodes.run("status").stdout.contains("there is no controller"));
    let status = nodes.run("status").stdout;
    for node in lost {
        // A controller that has survived can still have fenced the node.
        let is_named = |problem| status.contains(&format!("node {node} {problem}"));
        assert!(is_named("cannot be reached") || is_named("is fenced"), "{status}");
    }
    nodes.stop(survivor);

    let recover = format!("recover data-{survivor} --cluster-id second --survivors {survivor} --write --json");
    let plan = nodes.workspace.run(&recover).success().json();
    let partitions = plan["partitions"].as_array().unwrap();
    let reported: Value =
        partitions.iter().map(|entry| (entry["topic"].as_str().unwrap(), entry["data"].clone())).collect();
    assert_eq!(
        reported,
        json!({"orders": "in-sync", "payments": "in-sync", "refunds": "in-sync", "single": "no-replica"})
    );

    nodes.cluster_id = "second";
    nodes.start(survivor);
    let load = Load::start(&nodes.addresses(), &TOPICS);
    load.wait_for_writes();
    nodes.start(5);
    nodes.start(6);
    nodes.ok("add-voter 5 --write");
    nodes.ok("add-voter 6 --write");
    for topic in TOPICS {
        nodes.ok(&format!("replication-factor {topic} 3 --write"));
        nodes.append(topic, "recovered");
    }
    nodes.append("single", "recovered");
    assert_eq!(fetch(&nodes.address(survivor), "single", 0), Some(vec![(0, "recovered".into())]));
    assert_eq!(nodes.run("acknowledge-loss --all --write --json").success().json_lines().len(), 4);
    nodes.wait_until_healthy();
    assert_eq!(nodes.status()["voters"], json!([survivor, 5, 6]));
    load.wait_for_writes();
    load.stop().assert_readable(&nodes.addresses());
}

#[test]
fn unclean_election_reports_its_loss_until_it_is_acknowledged() {
    let mut nodes = Nodes::convert(&["orders"]);
    nodes.start(2);
    nodes.ok("drain 1 --write");
    nodes.start(3);
    nodes.ok("replication-factor orders 2 --write");
    nodes.append("orders", "kept");
    nodes.stop(3);
    nodes.append("orders", "lost");
    nodes.stop(2);
    nodes.wait_until_fenced(2);
    assert!(nodes.run("elect-unclean --all --write").stderr.contains("no replica of orders-0 is running"));
    nodes.start(3);
    let verified = nodes.run("verify");
    assert_eq!((verified.code, verified.stdout.as_str()), (Some(1), "orders-0 on node 3: intact\n"));
    assert!(verified.stderr.starts_with("error: skipping node 2: node 2 is fenced"), "{verified:?}");

    // A partition without a leader cannot move.
    nodes.ok("uncordon 1 --write");
    nodes.ok("replication-factor orders 3 --write --no-wait");
    nodes.ok("cancel");
    assert_eq!(nodes.status()["moves"][0]["target"], json!([2, 3, 1]));
    nodes.ok("cancel --write");
    assert_eq!(nodes.status()["moves"], json!([]));

    assert_eq!(nodes.run("elect-unclean --json").json(), json!({"topic": "orders", "partition": 0, "candidates": [3]}));
    assert_eq!(nodes.run("elect-unclean --write").code, Some(2), "the partitions must be named");
    assert_eq!(nodes.status()["partitions"][0]["state"], "offline");
    nodes.ok("elect-unclean orders:0 --write");
    assert_eq!(nodes.leader("orders"), 3);
    nodes.start(2);
    let loss = json!({"topic": "orders", "partition": 0, "first_lost_offset": 1, "end_offset": 2});
    wait_until("the end of the loss is known", || nodes.status()["possible_loss"] == json!([loss]));
    assert_eq!(nodes.run("acknowledge-loss --json").json(), loss);
    assert_eq!(nodes.status()["possible_loss"], json!([loss]));
    assert_eq!(nodes.run("status").code, Some(1));
    nodes.ok("acknowledge-loss --all --write");
    nodes.wait_until_healthy();
}

#[test]
fn standalone_server_gets_past_a_corrupt_batch() {
    let workspace = Workspace::with_orders(10);
    let (_server, address) = serve(&workspace, "");
    let cluster = format!("cluster --server {address}");
    assert_eq!(workspace.ok(&format!("{cluster} status")), "a standalone server with 1 partition\n");
    workspace.fails(&format!("{cluster} rebalance"), "the server is standalone");
    workspace.fails(&format!("{cluster} verify other"), "topic other does not exist");
    workspace.fails(&format!("{cluster} verify orders:1"), "has no partition 1");

    workspace.corrupt("data/orders-0", "value 2");
    let verified = workspace.run(&format!("{cluster} verify --json"));
    assert_eq!((verified.code, &verified.json()["offsets"]), (Some(1), &json!([{"start": 2, "end": 3}])));
    workspace.ok(&format!("{cluster} acknowledge-corruption orders"));
    assert_eq!(fetch(&address, "orders", 2), None);
    workspace.ok(&format!("{cluster} acknowledge-corruption orders --write"));
    assert_eq!(fetch(&address, "orders", 2).unwrap()[0], (3, "value 3".into()));
    assert_eq!(append(&address, "orders", "next"), Some(10));
    workspace.ok(&format!("{cluster} verify"));
}

#[test]
fn convert_changes_only_a_standalone_log_and_only_with_write() {
    let workspace = Workspace::with_orders(1);
    workspace.ok("backup data copy");
    let before = workspace.snapshot();
    workspace.ok("cluster convert data --node-id 1");
    workspace.fails("cluster convert copy --node-id 1 --write", "it is a backup");
    assert_eq!(workspace.snapshot(), before);
    workspace.ok("cluster convert data --node-id 1 --write");
    workspace.fails("cluster convert data --node-id 1 --write", "already belongs to a cluster");
}

#[test]
fn backup_and_consume_name_the_records_above_the_high_watermark_of_a_node() {
    let workspace = Workspace::with_orders(2);
    workspace.ok("cluster convert data --node-id 1 --write");
    std::fs::write(workspace.path("data/replication-offset-checkpoint"), "0\n1\norders 0 1\n").unwrap();
    workspace.fails("backup data copy", "the backup would be partial");
    for command in ["backup data copy --partial", "consume data orders"] {
        let run = workspace.run(command).success();
        assert!(
            run.stderr.contains("offsets 1..2 of orders-0") && run.stderr.contains("`taffrail recover`"),
            "{run:?}"
        );
    }
    let report = workspace.run("backup data copy --partial --json").success().json();
    assert_eq!(report["unconfirmed_offsets"], json!({"orders-0": {"start": 1, "end": 2}}));
}

/// Corrupts `value 2`, the last record of `orders`, which `leader` stores in `directory`. Commands go to `contact`.
fn lose_the_last_batch(workspace: &Workspace, directory: &str, leader: &str, contact: &str) {
    let run = |command: &str| workspace.run(&format!("cluster --server {contact} {command}"));
    workspace.corrupt(directory, "value 2");
    assert_eq!(run("verify orders").code, Some(1));
    let status = run("status");
    let problem = "orders-0 has corrupt or missing records; run `taffrail cluster verify orders:0`";
    assert!(status.code == Some(1) && status.stdout.contains(&format!("problem: {problem}\n")), "{status:?}");
    assert_eq!(run("status --json").json()["problems"], json!([problem]));

    run("acknowledge-corruption orders --write").success();
    wait_until("the problem is gone", || run("status").code == Some(0));
    wait_until("the gap is readable", || fetch(leader, "orders", 2) == Some(Vec::new()));
    let batches = fetch_batches(leader, "orders", 2).unwrap();
    let next_offsets: Vec<_> = batches.iter().map(|batch| batch.header().next_offset().0).collect();
    assert_eq!(next_offsets, [3]);
    assert!(fetch_batches(leader, "orders", 3).unwrap().is_empty());
    assert_eq!(append(leader, "orders", "next"), Some(3));
    assert_eq!(fetch(leader, "orders", 2), Some(vec![(3, "next".into())]));
}

#[test]
fn standalone_server_reports_and_skips_a_lost_last_batch() {
    let workspace = Workspace::new();
    workspace.ok("create-topic data orders --create-log");
    let (_server, address) = serve(&workspace, "");
    for index in 0..3 {
        assert_eq!(append(&address, "orders", &format!("value {index}")), Some(index));
    }
    lose_the_last_batch(&workspace, "data/orders-0", &address, &address);
}

#[test]
fn cluster_reports_and_skips_a_lost_last_batch_on_another_node() {
    let mut nodes = Nodes::convert(&["orders"]);
    nodes.start(2);
    for index in 0..3 {
        nodes.append("orders", &format!("value {index}"));
    }
    lose_the_last_batch(&nodes.workspace, "data-1/orders-0", &nodes.address(1), &nodes.address(2));
}

#[test]
fn plan_names_the_fenced_voters() {
    let mut nodes = Nodes::convert(&["orders"]);
    for node in [2, 3] {
        nodes.start(node);
        nodes.ok(&format!("add-voter {node} --write"));
    }
    nodes.stop(2);
    nodes.wait_until_fenced(2);
    assert!(nodes.ok("remove-voter 3").ends_with("of which 0 may fail; voter 2 is already fenced\n"));
    assert!(nodes.ok("remove-voter 2").ends_with("of which 0 may fail\n"));
}

#[test]
fn convert_names_the_setting_to_change() {
    let workspace = Workspace::with_orders(1);
    let convert = "cluster convert data --node-id 1 --write";
    workspace.ok("configure data orders --set max.message.bytes=67108865 --write");
    let refused = workspace.run(convert);
    assert_eq!(refused.code, Some(1));
    assert!(refused.stderr.contains("max.message.bytes: must be at most 67108864 in a cluster"), "{refused:?}");
    workspace.ok("configure data orders --set max.message.bytes=67108864 --write");
    workspace.ok(convert);
}

#[test]
fn replaced_disk_serves_despite_format_while_a_peer_is_down() {
    let workspace = Workspace::new();
    let peers = [1, 2, 3, 4].map(|id| format!("{id}={}", nodes::free_address())).join(",");
    let start = |id: u32| {
        let mut command = workspace.command(&format!(
            "serve data-{id} --listen 127.0.0.1:0 --node-id {id} --peers {peers} --voters 1,2,3 --format"
        ));
        let output = std::fs::File::create(workspace.path(&format!("output-{id}"))).unwrap();
        Running(command.stdout(output).spawn().unwrap())
    };
    let is_serving =
        |id: u32| std::fs::read_to_string(workspace.path(&format!("output-{id}"))).unwrap().contains("listening on");
    let [first, _second, _third, fourth] = [1, 2, 3, 4].map(start);
    wait_until("all nodes serve", || (1..=4).all(is_serving));
    drop((fourth, first));
    let output = std::fs::read_to_string(workspace.path("output-2")).unwrap();
    let status = format!("cluster status --server {}", output.trim().trim_start_matches("listening on "));
    wait_until("node 4 is fenced", || workspace.run(&status).stdout.contains("node 4 is fenced"));

    std::fs::remove_dir_all(workspace.path("data-1")).unwrap();
    let _first = start(1);
    wait_until("the node with the new disk serves", || is_serving(1));
}
