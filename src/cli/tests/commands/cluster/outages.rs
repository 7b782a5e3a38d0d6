//! What the commands say first when nodes are down.

use super::nodes::Nodes;
use crate::support::wait_until;

#[test]
fn cause_of_an_outage_comes_first_in_a_few_lines() {
    let mut nodes = Nodes::convert(&["single"]);
    for node in [2, 3] {
        nodes.start(node);
        nodes.ok(&format!("add-voter {node} --write"));
    }
    let server = format!("--server {}", nodes.address(1));
    nodes.workspace.ok(&format!("create-topic {server} orders --partitions 30"));
    nodes.workspace.ok(&format!("groups {server} billing --reset 0 --topic orders --write"));
    nodes.wait_until_healthy();

    nodes.kill(3);
    nodes.wait_until_fenced(3);
    let status = nodes.run("status");
    let lines: Vec<_> = status.stdout.lines().collect();
    assert!(lines.len() <= 10, "{} lines, starting with {:?}", lines.len(), lines[0]);
    assert!(lines[0].starts_with("problem: node 3 is fenced"), "{status:?}");
    assert!(lines[1].starts_with("problem: 80 partitions with replicas that are not in sync"), "{status:?}");
    assert_eq!(nodes.status()["partitions"].as_array().unwrap().len(), 80);
    assert_eq!(nodes.run("status orders").stdout.matches("under-replicated").count(), 30);

    nodes.kill(2);
    wait_until("the quorum is down", || nodes.run("status").stdout.contains("there is no controller"));
    let status = nodes.run("status");
    assert!(status.stdout.starts_with("problem: there is no controller"), "{status:?}");
    assert!(status.stdout.lines().count() <= 12, "{status:?}");
    let topics = nodes.workspace.run(&format!("topics {server}"));
    assert!(topics.stderr.starts_with("error: topic orders: there is no controller"), "{topics:?}");
}
