//! What the nodes of a cluster report about a failure.

use super::nodes::Nodes;
use crate::monitoring::Http;
use crate::support::wait_until;

#[test]
fn survivors_report_the_loss_of_the_controller() {
    let mut nodes = Nodes::convert(&["orders"]);
    for node in [2, 3] {
        nodes.start(node);
        nodes.ok(&format!("add-voter {node} --write"));
    }
    nodes.ok("replication-factor orders 3 --write");
    for node in 1..=3 {
        Http::find(&nodes.output(node)).wait_for_readiness(200, "ready\n");
    }
    let controller = usize::try_from(nodes.status()["controller"].as_u64().unwrap()).unwrap();
    let survivors = [controller % 3 + 1, (controller + 1) % 3 + 1];
    let starts = survivors.map(|node| nodes.output(node).len());

    nodes.kill(controller);
    for (node, start) in survivors.into_iter().zip(starts) {
        for event in [
            format!(" WARN lost the controller: node {controller} "),
            " is the active controller in epoch ".to_owned(),
            format!(" WARN node {controller} was fenced"),
        ] {
            wait_until(&event, || nodes.output(node)[start..].contains(&event));
        }
        let http = Http::find(&nodes.output(node));
        http.wait_for_series(&format!("taffrail_cluster_partitions{{node=\"{node}\",state=\"under_replicated\"}} 1"));
        http.wait_for_readiness(200, "ready\n");
    }
    wait_until("the leader reports the ISR", || {
        survivors.iter().any(|node| nodes.output(*node).contains(" INFO the ISR of orders-0 changed from [1, 2, 3] to"))
    });

    nodes.kill(survivors[0]);
    let http = Http::find(&nodes.output(survivors[1]));
    http.wait_for_readiness(503, "not ready: no active controller is reachable\n");
    http.wait_for_series("taffrail_ready 0");
}
