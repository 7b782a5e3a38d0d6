//! The commands that move replicas: `rebalance`, `drain`, `replication-factor` and `cancel`.

use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use serde_json::json;
use taffrail::NodeId;
use taffrail::cluster::{ReassignmentPlan, ReassignmentProgress};
use taffrail::wire::{AdminClient, ServerStatus};

use super::connection::Connection;
use super::topology;
use crate::Result;
use crate::arguments::quantity::{is_unlimited, parse_size};
use crate::output::{Cell, Output, Row, note, note_dry_run, plural};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(super) struct MoveArguments {
    /// Start the moves, and wait for them; they continue after Ctrl-C
    #[arg(long)]
    write: bool,
    /// The most that each node sends to new replicas per second, such as 20MiB
    #[arg(long, value_name = "SIZE", default_value = "unlimited", value_parser = parse_throttle)]
    throttle: Throttle,
    /// Do not wait for the moves
    #[arg(long)]
    no_wait: bool,
}

/// A limit in bytes per second, if there is one.
#[derive(Clone, Copy, Debug)]
struct Throttle(Option<u64>);

#[derive(Clone, Copy)]
pub(super) enum Goal<'a> {
    Rebalance,
    Drain(NodeId),
    ReplicationFactor(&'a str, u32),
}

pub(super) fn run(
    mut connection: Connection<'_>,
    goal: Goal<'_>,
    options: &MoveArguments,
    out: Output,
) -> Result<ExitCode> {
    let status = connection.status()?;
    // Fails if the server is standalone.
    topology::cluster(&status)?;
    let mut plan = connection.call(|client| match goal {
        Goal::Rebalance => client.plan_rebalance(),
        Goal::Drain(node) => client.plan_drain(node),
        Goal::ReplicationFactor(topic, replicas) => client.plan_replication_factor(topic, replicas),
    })?;
    if let Throttle(Some(throttle)) = options.throttle {
        plan = plan.throttle(throttle);
    }
    print_plan(&status, goal, &plan, out)?;
    if !options.write {
        note_dry_run();
        return Ok(ExitCode::SUCCESS);
    }
    connection.call(|client| client.reassign(&plan))?;
    if matches!(goal, Goal::Rebalance) {
        connection.call(AdminClient::elect_preferred_leaders)?;
    }
    if options.no_wait {
        out.text("started; `taffrail cluster status` shows the progress")?;
        return Ok(ExitCode::SUCCESS);
    }
    wait(&mut connection, out)?;
    check_result(&connection.status()?, goal, &plan)?;
    out.text("done")?;
    out.json(&json!({"remaining_partitions": 0, "remaining_bytes": 0}))?;
    Ok(ExitCode::SUCCESS)
}

fn print_plan(status: &ServerStatus, goal: Goal<'_>, plan: &ReassignmentPlan, out: Output) -> Result<()> {
    let mut rows = Vec::new();
    for (name, target) in plan.targets() {
        let current = status.partitions.get(name).map(|state| Cell::Nodes(state.replicas.clone()));
        let mut row = topology::partition_cells(name);
        row.push(("replicas", current.into()));
        row.push(("target", Cell::Nodes(target.to_vec())));
        rows.push(row);
    }
    out.rows(&rows)?;
    let other_steps = match goal {
        Goal::Rebalance => ", and elect the preferred leaders".to_owned(),
        Goal::Drain(node) => format!(", and cordon node {node}"),
        Goal::ReplicationFactor(..) => String::new(),
    };
    Ok(out.text(format_args!("plan: move {}{other_steps}", plural(rows.len(), "partition")))?)
}

/// Waits until no partition is moving. This includes earlier moves, so that repeating a command resumes its wait.
fn wait(connection: &mut Connection<'_>, out: Output) -> Result<()> {
    let mut next_report = Instant::now();
    loop {
        let moves = connection.call(AdminClient::reassignments)?;
        if moves.is_empty() {
            return Ok(());
        }
        if Instant::now() >= next_report {
            print_progress(&moves, out)?;
            note_obstacles(&connection.status()?, &moves)?;
            next_report = Instant::now() + PROGRESS_INTERVAL;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn print_progress(moves: &[ReassignmentProgress], out: Output) -> Result<()> {
    let partitions = plural(moves.len(), "partition");
    // The total is unknown if the remaining size of any move is unknown.
    let bytes: Option<u64> = moves.iter().map(|progress| progress.remaining_bytes).sum();
    match bytes {
        Some(bytes) => out.text(format_args!("moving {partitions}, with {} left to copy", ByteSize(bytes)))?,
        None => out.text(format_args!("moving {partitions}"))?,
    }
    Ok(out.json(&json!({"remaining_partitions": moves.len(), "remaining_bytes": bytes}))?)
}

/// Tells the user why moves cannot finish at present.
fn note_obstacles(status: &ServerStatus, moves: &[ReassignmentProgress]) -> Result<()> {
    let cluster = topology::cluster(status)?;
    if cluster.quorum.leader.is_none() {
        note("note: waiting for a controller");
    }
    for node in cluster.nodes.iter().filter(|node| !node.is_active) {
        if moves.iter().any(|progress| progress.target.contains(&node.id)) {
            note(format_args!("note: node {} is the target of a move, but is fenced", node.id));
        }
    }
    if let Some(progress) = moves.iter().find(|progress| cluster.offline.contains(&progress.partition)) {
        note(format_args!("note: waiting for a leader of {}", progress.partition));
    }
    Ok(())
}

/// Fails if the moves have ended because somebody cancelled or replaced them.
fn check_result(status: &ServerStatus, goal: Goal<'_>, plan: &ReassignmentPlan) -> Result<()> {
    let is_reached = match goal {
        Goal::Drain(node) => topology::replica_count(status, node) == 0,
        Goal::ReplicationFactor(topic, replicas) => {
            let mut partitions = status.partitions.iter().filter(|(name, _)| name.topic == topic);
            partitions.all(|(_, state)| state.replicas.len() == replicas as usize)
        }
        Goal::Rebalance => plan.targets().all(|(name, target)| match status.partitions.get(name) {
            Some(state) => target.iter().all(|node| state.replicas.contains(node)),
            // The topic was deleted.
            None => true,
        }),
    };
    if is_reached {
        Ok(())
    } else {
        Err("the moves were cancelled or replaced before they finished; see `taffrail cluster status`".into())
    }
}

pub(super) fn cancel(mut connection: Connection<'_>, write: bool, out: Output) -> Result<ExitCode> {
    let moves = connection.call(AdminClient::reassignments)?;
    let rows: Vec<_> = moves.iter().map(progress_row).collect();
    out.rows(&rows)?;
    out.text(format_args!("plan: cancel {}", plural(moves.len(), "move")))?;
    if write {
        connection.call(|client| client.cancel_reassignments(moves.iter().map(|progress| &progress.partition)))?;
        out.text("done")?;
    } else {
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
}

fn parse_throttle(text: &str) -> Result<Throttle> {
    if is_unlimited(text) {
        return Ok(Throttle(None));
    }
    let bytes = parse_size(text)?;
    if bytes == 0 { Err("must not be zero".into()) } else { Ok(Throttle(Some(bytes))) }
}

pub(super) fn progress_row(progress: &ReassignmentProgress) -> Row {
    let mut row = topology::partition_cells(&progress.partition);
    row.push(("replicas", Cell::Nodes(progress.original.clone())));
    row.push(("target", Cell::Nodes(progress.target.clone())));
    row.push(("remaining_bytes", progress.remaining_bytes.map(Cell::Bytes).into()));
    row
}
