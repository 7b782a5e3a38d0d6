//! The commands that give up committed records: `elect-unclean` and `acknowledge-loss`.

use std::collections::BTreeSet;
use std::process::ExitCode;

use taffrail::cluster::DataLoss;

use super::connection::Connection;
use super::topology;
use crate::Result;
use crate::arguments::selection::Selector;
use crate::output::{Cell, Output, Row, exit_code, note, note_dry_run, plural};

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// The partitions; without --write, the default is all that are affected
    #[arg(value_name = "TOPIC[:PARTITION]", group = "selection")]
    partitions: Option<Selector>,
    /// Select all partitions that are affected
    #[arg(long, group = "selection")]
    all: bool,
    /// Make the change; needs the partitions or --all
    #[arg(long, requires = "selection")]
    write: bool,
}

impl Arguments {
    /// Returns the selected partitions, or `None` for all of them.
    const fn selector(&self) -> Option<&Selector> {
        if self.all { None } else { self.partitions.as_ref() }
    }
}

pub(super) fn elect(mut connection: Connection<'_>, arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let status = connection.status()?;
    let nodes = &topology::cluster(&status)?.nodes;
    let mut electable = Vec::new();
    let mut rows = Vec::new();
    let mut is_complete = true;
    for (name, state) in topology::select(&status, arguments.selector())? {
        if state.leader.is_some() {
            continue;
        }
        let running = nodes.iter().filter(|node| node.is_active && state.replicas.contains(&node.id));
        let candidates: Vec<_> = running.map(|node| node.id).collect();
        if candidates.is_empty() {
            note(format_args!("error: no replica of {name} is running; start one, and try again"));
            is_complete = false;
            continue;
        }
        let mut row = topology::partition_cells(name);
        row.push(("candidates", Cell::Nodes(candidates)));
        rows.push(row);
        electable.push(name);
    }
    out.rows(&rows)?;
    let count = plural(rows.len(), "offline partition");
    out.text(format_args!("plan: elect the best candidate for {count}, and lose the records that it lacks"))?;
    if !arguments.write {
        note_dry_run();
        return Ok(exit_code(is_complete));
    }
    let mut losses = Vec::new();
    for name in electable {
        match connection.call(|client| client.elect_unclean_leader(name)) {
            Ok(Some(loss)) => losses.push(loss_row(&loss)),
            Ok(None) => {}
            Err(error) => {
                note(format_args!("error: cannot elect a leader for {name}: {error}"));
                is_complete = false;
            }
        }
    }
    out.rows(&losses)?;
    out.text(format_args!("{} may have lost records", plural(losses.len(), "partition")))?;
    Ok(exit_code(is_complete))
}

pub(super) fn acknowledge(mut connection: Connection<'_>, arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let status = connection.status()?;
    let selected = topology::select(&status, arguments.selector())?;
    let names: BTreeSet<_> = selected.into_iter().map(|(name, _)| name).collect();
    let mut losses = topology::cluster(&status)?.possible_loss.clone();
    losses.retain(|loss| names.contains(&loss.partition));
    let rows: Vec<_> = losses.iter().map(loss_row).collect();
    out.rows(&rows)?;
    let count = plural(rows.len(), "partition");
    out.text(format_args!("plan: accept the loss in {count}; replicas that still have the records truncate them"))?;
    if !arguments.write {
        note_dry_run();
        return Ok(ExitCode::SUCCESS);
    }
    for loss in &losses {
        connection.call(|client| client.acknowledge_data_loss(loss))?;
    }
    out.text("done")?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn loss_row(loss: &DataLoss) -> Row {
    let mut row = topology::partition_cells(&loss.partition);
    row.push(("first_lost_offset", loss.first_offset.into()));
    row.push(("end_offset", loss.end_offset.into()));
    row
}
