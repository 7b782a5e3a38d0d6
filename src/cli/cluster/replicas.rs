//! The commands for corrupt replicas: `verify` and `acknowledge-corruption`. They connect to each replica's node.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use taffrail::wire::{ReplicaStatus, ServerStatus};
use taffrail::{NodeId, Offset, TopicPartition};

use super::connection::{Connection, PermissionDenied};
use super::{nodes, topology};
use crate::Result;
use crate::arguments::selection::Selector;
use crate::output::{Output, exit_code, note, note_dry_run};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Check replicas for corruption, and wait for their repair
///
/// Each node reads its whole replica, and repairs it from the others. A standalone server instead takes a corrupt
/// partition offline until you acknowledge the corruption. The exit status is 1 if a problem remains.
///
/// This checks the batches. A wrong offset index is rebuilt when a read finds it, and is not reported here.
#[derive(Debug, clap::Args)]
pub(super) struct VerifyArguments {
    /// The partitions [default: all]
    #[arg(value_name = "TOPIC[:PARTITION]")]
    partitions: Option<Selector>,
    /// Check only the replicas on this node
    #[arg(long, value_name = "ID", value_parser = nodes::parse_id)]
    node: Option<NodeId>,
}

/// Delete the corrupt batches that cannot be repaired, so that consumers skip their offsets
///
/// This applies to the corruption that is already known, so run verify first.
#[derive(Debug, clap::Args)]
pub(super) struct AcknowledgeArguments {
    /// The partitions
    #[arg(value_name = "TOPIC[:PARTITION]")]
    partitions: Selector,
    /// Delete the batches
    #[arg(long)]
    write: bool,
}

pub(super) fn verify(connection: Connection<'_>, arguments: &VerifyArguments, out: Output) -> Result<ExitCode> {
    for_each_replica(connection, arguments.partitions.as_ref(), arguments.node, |connection, replica| {
        // The verification has no timeout, so first check that the node responds, with a request that has one.
        replica.status(connection)?;
        let found = connection.call_without_timeout(|client| client.verify_replica(replica.node, replica.name))?;
        match replica.wait_for_repair(connection)? {
            RepairOutcome::Intact if found.is_empty() => replica.print("intact", &found, out),
            RepairOutcome::Intact => replica.print("repaired", &found, out),
            RepairOutcome::Unfinished => {
                replica.print("repairing", &found, out)?;
                Err("the repair continues; it may need a replica that is down".into())
            }
            RepairOutcome::Lost(offsets) => {
                replica.print("lost", &offsets, out)?;
                let TopicPartition { topic, partition } = replica.name;
                let advice = format!("run `taffrail cluster acknowledge-corruption {topic}:{partition}`");
                Err(format!("no intact copy exists; restore it from a backup, or {advice}").into())
            }
        }
    })
}

pub(super) fn acknowledge(
    connection: Connection<'_>,
    arguments: &AcknowledgeArguments,
    out: Output,
) -> Result<ExitCode> {
    let mut has_loss = false;
    let code = for_each_replica(connection, Some(&arguments.partitions), None, |connection, replica| {
        let lost_offsets = match replica.wait_for_repair(connection)? {
            RepairOutcome::Intact => return Ok(()),
            RepairOutcome::Unfinished => {
                return Err("a repair is still possible; start the replicas that are down".into());
            }
            RepairOutcome::Lost(offsets) => offsets,
        };
        has_loss = true;
        replica.print("lost", &lost_offsets, out)?;
        if !arguments.write {
            return Ok(());
        }
        connection.call_without_timeout(|client| client.acknowledge_corruption(replica.node, replica.name))?;
        match replica.wait_for_repair(connection)? {
            RepairOutcome::Intact => replica.print("deleted", &lost_offsets, out),
            _ => Err("the replica is not intact yet; check it with `taffrail cluster verify`".into()),
        }
    })?;
    if !has_loss {
        note("note: no lost records are known; `taffrail cluster verify` searches for them");
    } else if !arguments.write {
        note_dry_run();
    }
    Ok(code)
}

/// Calls `action` for each selected replica, with a connection to its node. Reports errors, and continues after them,
/// unless a permission is missing.
fn for_each_replica(
    mut connection: Connection<'_>,
    selector: Option<&Selector>,
    only_node: Option<NodeId>,
    mut action: impl FnMut(&mut Connection<'_>, Replica<'_>) -> Result<()>,
) -> Result<ExitCode> {
    let status = connection.status()?;
    let by_node = select_replicas(&status, selector, only_node)?;

    let mut is_success = true;
    for (node, names) in by_node {
        let mut reusable = None;
        for name in names {
            let connected = match reusable.take() {
                Some(previous) => Ok(previous),
                None => connection.connect_to_node(&status, node),
            };
            let mut node_connection = match connected {
                Ok(node_connection) => node_connection,
                Err(error) => {
                    note(format_args!("error: skipping node {node}: {error}"));
                    is_success = false;
                    break;
                }
            };
            // Reuse the connection only after a success, because an error can leave it unusable.
            match action(&mut node_connection, Replica { node, name }) {
                Ok(()) => reusable = Some(node_connection),
                Err(error) if error.is::<PermissionDenied>() => return Err(error),
                Err(error) => {
                    note(format_args!("error: {name} on node {node}: {error}"));
                    is_success = false;
                }
            }
        }
    }
    Ok(exit_code(is_success))
}

/// Returns the selected partitions of which each node has a replica.
fn select_replicas<'a>(
    status: &'a ServerStatus,
    selector: Option<&Selector>,
    only_node: Option<NodeId>,
) -> Result<BTreeMap<NodeId, Vec<&'a TopicPartition>>> {
    let mut by_node: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (name, state) in topology::select(status, selector)? {
        for &node in &state.replicas {
            by_node.entry(node).or_default().push(name);
        }
    }
    if let Some(only_node) = only_node {
        by_node.retain(|node, _| *node == only_node);
        if by_node.is_empty() {
            return Err(format!("node {only_node} has no replica of the selected partitions; check --node").into());
        }
    }
    Ok(by_node)
}

enum RepairOutcome {
    Intact,
    Unfinished,
    /// Some damage cannot be repaired. These are its offsets, as far as they are known.
    Lost(Vec<Range<Offset>>),
}

#[derive(Clone, Copy)]
struct Replica<'a> {
    node: NodeId,
    name: &'a TopicPartition,
}

impl Replica<'_> {
    fn status(self, connection: &mut Connection<'_>) -> Result<ReplicaStatus> {
        connection.call(|client| client.replica_status(self.node, self.name))
    }

    /// Waits until no repair is running, or until the timeout.
    fn wait_for_repair(self, connection: &mut Connection<'_>) -> Result<RepairOutcome> {
        let started = Instant::now();
        let mut status = self.status(connection)?;
        while status.is_repairing && started.elapsed() < connection.timeout() {
            thread::sleep(POLL_INTERVAL);
            status = self.status(connection)?;
        }
        Ok(match status {
            ReplicaStatus { has_loss: true, lost_offsets, .. } => RepairOutcome::Lost(lost_offsets),
            ReplicaStatus { is_repairing: true, .. } => RepairOutcome::Unfinished,
            _ => RepairOutcome::Intact,
        })
    }

    fn print(self, state: &str, offsets: &[Range<Offset>], out: Output) -> Result<()> {
        let Self { node, name } = self;
        let ranges: Vec<_> = offsets.iter().map(|range| format!("{}..{}", range.start, range.end)).collect();
        if ranges.is_empty() {
            out.text(format_args!("{name} on node {node}: {state}"))?;
        } else {
            out.text(format_args!("{name} on node {node}: {state} offsets {}", ranges.join(", ")))?;
        }
        let offsets: Value = offsets.iter().map(|range| json!({"start": range.start.0, "end": range.end.0})).collect();
        let TopicPartition { topic, partition } = name;
        out.json(&json!({"topic": topic, "partition": partition, "node": node.0, "state": state, "offsets": offsets}))?;
        Ok(())
    }
}
