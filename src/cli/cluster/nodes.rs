//! The commands that change one node: `add-voter`, `remove-voter`, `cordon`, `uncordon` and `unregister`.

use std::collections::BTreeSet;
use std::process::ExitCode;

use taffrail::NodeId;
use taffrail::cluster::ClusterDescription;
use taffrail::wire::ServerStatus;

use super::connection::Connection;
use super::topology;
use crate::Result;
use crate::output::{Cell, Output, json_object, note_dry_run, plural};

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// The node's id
    #[arg(value_parser = parse_id)]
    node: NodeId,
    /// Make the change
    #[arg(long)]
    write: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Change {
    AddVoter,
    RemoveVoter,
    Cordon,
    Uncordon,
    Unregister,
}

pub(super) fn run(
    mut connection: Connection<'_>,
    change: Change,
    arguments: &Arguments,
    out: Output,
) -> Result<ExitCode> {
    let node = arguments.node;
    let status = connection.status()?;
    check(&status, change, node)?;
    let cluster = topology::cluster(&status)?;
    let mut voters: BTreeSet<_> = cluster.quorum.voters.iter().map(|voter| voter.id).collect();
    let plan = match change {
        Change::AddVoter => {
            voters.insert(node);
            format!("make node {node} a voter; {}", describe_quorum(cluster, &voters))
        }
        Change::RemoveVoter if !is_quorum_member(cluster, node) => {
            format!("change nothing; node {node} is not a voter")
        }
        Change::RemoveVoter => {
            voters.remove(&node);
            format!("remove node {node} from the voters; {}", describe_quorum(cluster, &voters))
        }
        Change::Cordon => format!("stop placing new replicas on node {node}"),
        Change::Uncordon => format!("let node {node} receive replicas again"),
        Change::Unregister => format!("unregister node {node}; it can then return only with an empty directory"),
    };
    out.text(format_args!("plan: {plan}"))?;
    out.json(&json_object(&vec![("node", node.into()), ("voters", Cell::Nodes(voters.into_iter().collect()))]))?;
    if !arguments.write {
        note_dry_run();
        return Ok(ExitCode::SUCCESS);
    }
    connection.call(|client| match change {
        Change::AddVoter => client.add_voter(node),
        Change::RemoveVoter => client.remove_voter(node),
        Change::Cordon => client.cordon_node(node),
        Change::Uncordon => client.uncordon_node(node),
        Change::Unregister => client.unregister_node(node),
    })?;
    out.text("done")?;
    Ok(ExitCode::SUCCESS)
}

/// Rejects the changes that are plainly impossible, also in a dry run. The controller makes the final decision.
fn check(status: &ServerStatus, change: Change, node: NodeId) -> Result<()> {
    let cluster = topology::cluster(status)?;
    let quorum = &cluster.quorum;
    let is_member = is_quorum_member(cluster, node);
    let is_last_voter = matches!(quorum.voters.as_slice(), [voter] if voter.id == node);
    let description = cluster.nodes.iter().find(|other| other.id == node);
    let is_active = description.is_some_and(|description| description.is_active);
    let replicas = topology::replica_count(status, node);
    let problem = match change {
        _ if description.is_none() && !is_member => "is not registered".to_owned(),
        Change::AddVoter if !is_active && !is_member => "is not running; start it first".to_owned(),
        Change::RemoveVoter if is_last_voter => "is the last voter; add another one first".to_owned(),
        Change::Unregister if replicas > 0 => {
            format!("holds {}; run `taffrail cluster drain {node}` first", plural(replicas, "replica"))
        }
        Change::Unregister if is_member => format!("is a voter; run `taffrail cluster remove-voter {node}` first"),
        Change::Unregister if is_active => "is still running; stop it first".to_owned(),
        _ => return Ok(()),
    };
    Err(format!("node {node} {problem}").into())
}

fn is_quorum_member(cluster: &ClusterDescription, node: NodeId) -> bool {
    cluster.quorum.voters.iter().chain(&cluster.quorum.learners).any(|member| member.id == node)
}

fn describe_quorum(cluster: &ClusterDescription, voters: &BTreeSet<NodeId>) -> String {
    let ids = Cell::Nodes(voters.iter().copied().collect());
    let tolerated = voters.len().saturating_sub(1) / 2;
    let mut clauses = vec![format!("the voters are then {ids}, of which {tolerated} may fail")];
    for node in &cluster.nodes {
        if voters.contains(&node.id) && !node.is_active {
            clauses.push(format!("voter {} is already fenced", node.id));
        }
    }
    clauses.join("; ")
}

pub(super) fn parse_id(text: &str) -> Result<NodeId> {
    // Kafka's protocol limits ids to 31 bits.
    let id: i32 = text.trim().parse()?;
    Ok(NodeId(id.try_into()?))
}
