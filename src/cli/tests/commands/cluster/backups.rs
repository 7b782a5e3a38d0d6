//! Follows "Backups in a cluster" and "Restoring a cluster" in `src/guide/backups.md`.

use serde_json::json;

use super::load::fetch;
use super::nodes::Nodes;
use crate::support::trees::snapshot_directory;
use crate::support::wait_until;

const TOPICS: [&str; 5] = ["a", "b", "c", "d", "e"];

#[test]
fn five_nodes_are_backed_up_and_restored() {
    let mut nodes = Nodes::with_standalone_log(&TOPICS);
    nodes.workspace.ok("groups data-1 billing --reset 0 --topic a --write");
    nodes.workspace.ok("cluster convert data-1 --node-id 1 --cluster-id shop --write");
    nodes.cluster_id = "shop";
    nodes.last_deployed = Some(5);
    (1..=5).for_each(|node| nodes.start(node));
    for topic in TOPICS {
        nodes.ok(&format!("replication-factor {topic} 3 --write"));
        nodes.append(topic, topic);
    }
    nodes.ok("rebalance --write");
    refuse_a_node_that_lacks_partitions(&nodes);

    for topic in TOPICS.into_iter().chain(["__consumer_offsets"]) {
        nodes.ok(&format!("replication-factor {topic} 5 --write"));
    }
    nodes.wait_until_healthy();
    nodes.workspace.ok("backup data-2 monday");
    nodes.kill(2);
    let backup = snapshot_directory(&nodes.workspace.path("monday"));
    nodes.workspace.fails("backup data-2 monday", "the node has crashed");
    assert!(snapshot_directory(&nodes.workspace.path("monday")) == backup);
    nodes.start(2);

    nodes.destroy(&[1, 2, 3, 4, 5]);
    restore(&mut nodes);
    for topic in TOPICS {
        let partition = &nodes.run(&format!("status {topic} --json")).json()["partitions"][0];
        assert_eq!(partition["isr"].as_array().unwrap().len(), 5, "{partition}");
        let expected = Some(vec![(0, topic.into())]);
        wait_until("the record is read", || fetch(&nodes.address(nodes.leader(topic)), topic, 0) == expected);
    }
    nodes.workspace.ok("backup data-1 monday");
}

fn refuse_a_node_that_lacks_partitions(nodes: &Nodes) {
    let workspace = &nodes.workspace;
    workspace.fails("backup data-2 monday", "the node has no replica of this partition");
    assert!(!workspace.path("monday").exists());
    let missing =
        workspace.run("backup data-2 partial --partial --json").success().json()["missing_partitions"].clone();
    assert_ne!(missing, json!([]));
    for command in ["restore salvaged --from partial --json", "restore partial --in-place --json"] {
        let run = workspace.run(command);
        assert_eq!((run.code, &run.json()["missing_partitions"]), (Some(1), &missing));
        assert!(run.stderr.contains("the backup is partial, and lacks all records of"), "{run:?}");
    }
}

fn restore(nodes: &mut Nodes) {
    nodes.workspace.ok("restore data-1 --from monday");
    let plan = nodes.workspace.run("cluster convert data-1 --node-id 1 --write --json").success().json();
    assert_eq!(plan["cluster_id"], "shop");
    for node in 1..=4 {
        nodes.start(node);
        let status = nodes.run("status");
        assert!(status.code == Some(1) && status.stdout.contains("lack their original replicas"), "{status:?}");
        assert!(node > 2 || status.stdout.contains("node 3 is listed as a voter, but is not one yet"), "{status:?}");
    }
    nodes.start(5);
    nodes.wait_until_healthy();
    assert_eq!(nodes.status()["voters"], json!([1, 2, 3]));
    nodes.ok("rebalance --write");
}
