//! `taffrail cluster status`: shows the nodes, and whatever needs attention.

use std::collections::BTreeSet;
use std::process::ExitCode;

use serde_json::{Value, json};
use taffrail::cluster::{ClusterDescription, NodeDescription};
use taffrail::types::PartitionState;
use taffrail::wire::{AdminClient, ServerStatus};
use taffrail::{NodeId, TopicPartition};

use super::connection::Connection;
use super::{losses, moves, topology};
use crate::Result;
use crate::arguments::selection::Selector;
use crate::output::{Cell, Output, Row, exit_code, json_object, note, plural};

/// The number of unhealthy partitions that the text lists, unless partitions were named.
const MAX_LISTED_PARTITIONS: usize = 10;

/// Show the problems, the nodes, the running moves and any possible loss
///
/// Partitions that only lack the replicas of a node that is down are counted. Up to ten other unhealthy ones are
/// listed, and all of them with --json.
///
/// The exit status is 1 if there is no controller, a node is fenced, a partition is unhealthy, or records may be lost.
/// It is also 1 if a node has a slow disk, or knows of a corrupt replica. To search for corruption, run verify.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// List these partitions instead of the unhealthy ones
    #[arg(value_name = "TOPIC[:PARTITION]")]
    partitions: Option<Selector>,
}

pub(super) fn run(mut connection: Connection<'_>, arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let status = connection.status()?;
    let selected = topology::select(&status, arguments.partitions.as_ref())?;
    let partition_count = status.partitions.len();
    let nodes = node_statuses(&connection, &status);
    let corrupt: BTreeSet<_> = nodes.iter().flat_map(|node| node.corrupt_replicas.clone()).collect();
    let store_problems: BTreeSet<_> = nodes.into_iter().flat_map(|node| node.store_problems).collect();
    let data_problems: Vec<_> = corrupt.iter().map(describe_corruption).chain(store_problems).collect();
    let Some(cluster) = &status.cluster else {
        out.text(format_args!("a standalone server with {}", plural(partition_count, "partition")))?;
        for problem in &data_problems {
            out.text(format_args!("problem: {problem}"))?;
        }
        out.json(&json!({"standalone": true, "partition_count": partition_count, "problems": data_problems}))?;
        return Ok(exit_code(data_problems.is_empty()));
    };
    let reassignments = connection.call(AdminClient::reassignments)?;
    let unreachable = unreachable_nodes(&connection, &status, cluster);
    let mut listed: Vec<_> = selected.into_iter().collect();
    let mut unlisted_count = 0;
    if arguments.partitions.is_none() {
        listed.retain(|(name, _)| partition_problem(cluster, &corrupt, name).is_some());
        if !out.json {
            listed
                .retain(|(name, state)| corrupt.contains(name) || !only_lacks_down_nodes(cluster, &unreachable, state));
            listed.sort_by_key(|(name, state)| (state.leader.is_some(), name.topic.starts_with("__")));
            unlisted_count = listed.len().saturating_sub(MAX_LISTED_PARTITIONS);
            listed.truncate(MAX_LISTED_PARTITIONS);
        }
    }
    let row = |(name, state)| partition_row(name, state, partition_problem(cluster, &corrupt, name));
    let partitions = listed.into_iter().map(row).collect();
    let node_row = |node: &NodeDescription| node_row(&status, cluster, node, unreachable.contains(&node.id));
    let sections: [(&str, Vec<Row>); 4] = [
        ("nodes", cluster.nodes.iter().map(node_row).collect()),
        ("partitions", partitions),
        ("moves", reassignments.iter().map(moves::progress_row).collect()),
        ("possible_loss", cluster.possible_loss.iter().map(losses::loss_row).collect()),
    ];
    let mut problems = problems(cluster, &unreachable);
    problems.extend(data_problems);
    let advice: Vec<_> = cluster.awaiting_rebalance.iter().map(|node| advise_rebalance(*node)).collect();
    if out.json {
        let mut report = json!({
            "standalone": false,
            "partition_count": partition_count,
            "controller": cluster.quorum.leader.map(|node| node.0),
            "voters": cluster.quorum.voters.iter().map(|voter| voter.id.0).collect::<Value>(),
            "problems": problems,
            "advice": advice,
        });
        for (name, rows) in &sections {
            report[name] = rows.iter().map(json_object).collect();
        }
        out.json(&report)?;
    } else {
        print_text(&sections, &advice, &problems, partition_count, out)?;
        if unlisted_count > 0 {
            let count = plural(unlisted_count, "more unhealthy partition");
            out.text(format_args!("\n{count}; name a topic to list its partitions, or add --json"))?;
        }
    }
    Ok(exit_code(problems.is_empty()))
}

fn print_text(
    sections: &[(&str, Vec<Row>)],
    advice: &[String],
    problems: &[String],
    partition_count: usize,
    out: Output,
) -> Result<()> {
    for problem in problems {
        out.text(format_args!("problem: {problem}"))?;
    }
    if problems.is_empty() {
        out.text(format_args!("no problems found in {}", plural(partition_count, "partition")))?;
    }
    for line in advice {
        out.text(format_args!("advice: {line}"))?;
    }
    for (_, rows) in sections.iter().filter(|(_, rows)| !rows.is_empty()) {
        out.text("")?;
        out.rows(rows)?;
    }
    Ok(())
}

/// Returns `status` and those of the other nodes. Each node knows only about its own replicas.
fn node_statuses(connection: &Connection<'_>, status: &ServerStatus) -> Vec<ServerStatus> {
    let mut statuses = vec![status.clone()];
    let Some(cluster) = &status.cluster else { return statuses };
    // Without a controller, nodes that are down still appear active, and each would delay the report.
    if cluster.quorum.leader.is_none() {
        return statuses;
    }
    for node in &cluster.nodes {
        let can_respond = node.is_active && cluster.slow_node != Some(node.id);
        if node.id == status.node || !can_respond || topology::replica_count(status, node.id) == 0 {
            continue;
        }
        match status_of(connection, status, node.id) {
            Ok(other) => statuses.push(other),
            // The cluster can still be healthy, for example if a tunnel reaches only one node.
            Err(error) => note(format_args!("warning: cannot ask node {} about corruption: {error}", node.id)),
        }
    }
    statuses
}

/// Returns the nodes that appear active only because there is no controller to fence them.
fn unreachable_nodes(connection: &Connection<'_>, status: &ServerStatus, cluster: &ClusterDescription) -> Vec<NodeId> {
    if cluster.quorum.leader.is_some() {
        return Vec::new();
    }
    let active = cluster.nodes.iter().filter(|node| node.is_active).map(|node| node.id);
    active.filter(|node| connection.is_unreachable(status, *node)).collect()
}

fn status_of(connection: &Connection<'_>, status: &ServerStatus, node: NodeId) -> Result<ServerStatus> {
    let other = connection.connect_to_node(status, node)?.status()?;
    if other.node != node {
        return Err(format!("its address leads to node {}", other.node).into());
    }
    Ok(other)
}

fn describe_corruption(name: &TopicPartition) -> String {
    format!("{name} has corrupt or missing records; run `taffrail cluster verify {}:{}`", name.topic, name.partition)
}

fn advise_rebalance(node: NodeId) -> String {
    format!("node {node} holds no replica of your topics; run `taffrail cluster rebalance` to give it a share")
}

/// Returns the problems, with the causes before their effects.
fn problems(cluster: &ClusterDescription, unreachable: &[NodeId]) -> Vec<String> {
    let mut problems = Vec::new();
    if cluster.quorum.leader.is_none() {
        problems
            .push("there is no controller, so this status may be outdated; start a majority of the voters".to_owned());
    }
    for node in unreachable {
        problems.push(format!("node {node} cannot be reached from this machine; check that it is running"));
    }
    for node in cluster.nodes.iter().filter(|node| !node.is_active) {
        problems.push(format!(
            "node {} is fenced: it is down or starting, or its disk has failed; check its output",
            node.id
        ));
    }
    if let Some(node) = cluster.slow_node {
        problems.push(format!("the disk of node {node} keeps stalling; check the device, or replace the node"));
    }
    for node in &cluster.awaiting_voters {
        problems.push(format!("node {node} is listed as a voter, but is not one yet; start all of the listed voters"));
    }
    let awaiting = &cluster.awaiting_replicas;
    if !awaiting.is_empty() {
        problems.push(format!(
            "the restored topics {} lack their original replicas; start the other nodes, or choose fewer replicas with \
             `taffrail cluster replication-factor`",
            awaiting.join(", ")
        ));
    }
    // The restored topics were reported above, so do not count their partitions again.
    let out_of_sync = cluster.under_replicated.iter().filter(|partition| !awaiting.contains(&partition.topic));
    for (count, description) in [
        (cluster.offline.len(), "without a leader; see \"Offline partitions\" in the runbook"),
        (cluster.under_min_isr.len(), "with too few in-sync replicas to commit records; start any node that is down"),
        (out_of_sync.count(), "with replicas that are not in sync"),
        (cluster.possible_loss.len(), "may have lost records; see `taffrail cluster acknowledge-loss`"),
    ] {
        if count > 0 {
            problems.push(format!("{} {description}", plural(count, "partition")));
        }
    }
    problems
}

fn node_row(status: &ServerStatus, cluster: &ClusterDescription, node: &NodeDescription, is_unreachable: bool) -> Row {
    let quorum = &cluster.quorum;
    let voter = quorum.voters.iter().find(|member| member.id == node.id);
    let learner = quorum.learners.iter().find(|member| member.id == node.id);
    let role = if quorum.leader == Some(node.id) {
        "controller"
    } else if learner.is_some() {
        "learner"
    } else if voter.is_some() {
        "voter"
    } else {
        "observer"
    };
    let state = match (node.is_active, node.is_cordoned) {
        (false, _) => "fenced",
        (true, _) if is_unreachable => "unreachable",
        (true, true) => "cordoned",
        (true, false) => "active",
    };
    let lag = learner.or(voter).and_then(|member| member.lag);
    let leaders = status.partitions.values().filter(|state| state.leader == Some(node.id)).count();
    vec![
        ("node", node.id.into()),
        ("address", topology::address(status, node.id).map(|address| Cell::Text(address.to_string())).into()),
        ("rack", node.rack.clone().map(Cell::Text).into()),
        ("state", Cell::text(&state)),
        ("role", Cell::text(&role)),
        ("metadata_lag", lag.map(Cell::Number).into()),
        ("replicas", Cell::count(topology::replica_count(status, node.id))),
        ("leaders", Cell::count(leaders)),
    ]
}

fn partition_problem(
    cluster: &ClusterDescription,
    corrupt: &BTreeSet<TopicPartition>,
    name: &TopicPartition,
) -> Option<&'static str> {
    if cluster.offline.contains(name) {
        Some("offline")
    } else if cluster.under_min_isr.contains(name) {
        Some("under-min-isr")
    } else if cluster.under_replicated.contains(name) {
        Some("under-replicated")
    } else if corrupt.contains(name) {
        Some("corrupt")
    } else {
        None
    }
}

/// Returns whether a partition has a leader, and all its replicas are in sync except for those on nodes that are down.
fn only_lacks_down_nodes(cluster: &ClusterDescription, unreachable: &[NodeId], state: &PartitionState) -> bool {
    let is_fenced = |id: &NodeId| cluster.nodes.iter().any(|node| node.id == *id && !node.is_active);
    let mut lacking = state.replicas.iter().filter(|node| !state.isr.contains(node)).peekable();
    state.leader.is_some() && lacking.peek().is_some() && lacking.all(|id| is_fenced(id) || unreachable.contains(id))
}

fn partition_row(name: &TopicPartition, state: &PartitionState, problem: Option<&str>) -> Row {
    let mut row = topology::partition_cells(name);
    row.push(("state", Cell::text(&problem.unwrap_or("healthy"))));
    row.push(("leader", state.leader.into()));
    row.push(("replicas", Cell::Nodes(state.replicas.clone())));
    row.push(("isr", Cell::Nodes(state.isr.clone())));
    row
}
