//! `taffrail groups`: shows the lag of consumer groups, and resets their offsets.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use taffrail::admin::{GroupDescription, OffsetResetTarget};
use taffrail::consumer::PartitionSelector;
use taffrail::lag::{GroupLag, InvalidOffset, PartitionLag};
use taffrail::partition::ReadOnlyPartition;
use taffrail::tools::ReadOnlyLog;
use taffrail::{Error, Offset, TopicPartition};

use crate::Result;
use crate::arguments::duration::parse_duration;
use crate::arguments::selection::{POSITION_HELP, Position, Selector};
use crate::directory::{self, PausedLog};
use crate::output::{Cell, Output, Row, describe_error, exit_code, note, note_dry_run};
use crate::store::Store;

/// Show the lag of consumer groups, or reset a group's offsets
///
/// TIME LAG is the age of the next unread record, and TIME TO DELETION the time until retention can delete it. The
/// exit status is 1 if unread records were deleted, or a committed offset is invalid.
#[derive(Debug, clap::Args)]
#[command(after_help = POSITION_HELP)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The group to show by partition, or to reset
    group: Option<String>,
    /// Measure rates for this long, such as 10s; needed to estimate TIME TO CATCH UP, and TIME TO DELETION by size
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "reset")]
    measure: Option<Duration>,
    /// Move the group to a position, or shift it by +N or -N offsets
    #[arg(long, value_name = "POSITION", requires = "group", allow_negative_numbers = true, value_parser = parse_target)]
    reset: Option<Target>,
    /// Reset this topic or partition, instead of all topics that have committed offsets
    #[arg(long, value_name = "TOPIC[:PARTITION]", requires = "reset")]
    topic: Option<Selector>,
    /// Apply the reset; this also removes the members that a stopped application left in any group
    #[arg(long, requires = "reset")]
    write: bool,
    #[command(flatten)]
    store: Store,
}

/// The value of `--reset`: a position, or a number of offsets relative to the committed offset.
#[derive(Clone, Copy, Debug)]
enum Target {
    Position(Position),
    Shift(i64),
}

fn parse_target(text: &str) -> Result<Target> {
    if text.starts_with(['+', '-']) {
        return Ok(Target::Shift(text.parse()?));
    }
    Ok(Target::Position(text.parse()?))
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    match (&arguments.group, arguments.reset) {
        (Some(group), Some(target)) => reset(arguments, group, target, out),
        _ => show(arguments, out),
    }
}

fn show(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let log = directory::open_read_only(&arguments.dir, &arguments.store)?;
    let names = match &arguments.group {
        Some(name) => vec![log.describe_group(name)?.name],
        None => log.list_groups()?.into_iter().map(|group| group.name).collect(),
    };
    if let Some(duration) = arguments.measure {
        measure_rates(&log, &names, duration);
    }
    let mut rows = Vec::new();
    let mut problems = Vec::new();
    for name in &names {
        let (group, lag) = match describe_with_lag(&log, name) {
            Ok(described) => described,
            Err(error) => {
                problems.push((name, describe_error(&error)));
                continue;
            }
        };
        if arguments.group.is_some() {
            rows.extend(lag.partitions.iter().map(|partition| partition_row(&group, partition)));
        } else {
            rows.push(group_row(&group, &lag));
        }
        for problem in lag.partitions.iter().filter_map(describe_problem) {
            problems.push((name, problem));
        }
    }
    // This column needs rates, so it would be empty without a measurement.
    if arguments.measure.is_none() {
        for row in &mut rows {
            row.retain(|(name, _)| *name != "time_to_catch_up_ms");
        }
    }
    out.rows(&rows)?;
    if rows.is_empty() && problems.is_empty() {
        out.text(if arguments.group.is_some() { "no committed offsets" } else { "no groups" })?;
    }
    for (name, problem) in &problems {
        note(format_args!("problem: group {name:?}: {problem}"));
    }
    Ok(exit_code(problems.is_empty()))
}

fn describe_with_lag(log: &ReadOnlyLog, name: &str) -> taffrail::Result<(GroupDescription, GroupLag)> {
    let group = log.describe_group(name)?;
    let lag = log.lag(name)?;
    Ok((group, lag))
}

/// Queries the lag once per second until the time `remaining` has passed. The results are discarded: the queries only
/// give `ReadOnlyLog::lag` the history from which it derives rates.
fn measure_rates(log: &ReadOnlyLog, groups: &[String], mut remaining: Duration) {
    while !remaining.is_zero() {
        for group in groups {
            // Ignore errors here, because the caller queries the lag again and reports them.
            let _ = log.lag(group);
        }
        let interval = remaining.min(Duration::from_secs(1));
        std::thread::sleep(interval);
        remaining -= interval;
    }
}

fn group_row(group: &GroupDescription, lag: &GroupLag) -> Row {
    vec![
        ("group", Cell::text(&group.name)),
        ("state", Cell::Text(format!("{:?}", group.state).to_lowercase())),
        ("members", Cell::count(group.members.len())),
        ("lag", Cell::Number(lag.total.records)),
        ("lag_size_bytes", Cell::Bytes(lag.total.bytes)),
        ("time_lag_ms", lag.total.time.into()),
        ("time_to_catch_up_ms", lag.total.time_to_catch_up.into()),
        ("time_to_deletion_ms", lag.total.time_to_deletion.into()),
        ("lost", Cell::Number(lag.total.lost)),
    ]
}

fn partition_row(group: &GroupDescription, lag: &PartitionLag) -> Row {
    let member = group.members.iter().find(|member| member.assigned.contains(&lag.partition));
    let member_name = member.map(|member| member.instance_id.as_ref().unwrap_or(&member.id));
    let lost_records = lag.lost.as_ref().map_or(0, |offsets| offsets.end.0 - offsets.start.0);
    vec![
        ("topic", Cell::text(&lag.partition.topic)),
        ("partition", Cell::Number(lag.partition.partition.into())),
        ("committed", lag.committed.into()),
        ("end", lag.last_stable_offset.into()),
        ("lag", Cell::Number(lag.records)),
        ("lag_size_bytes", Cell::Bytes(lag.bytes)),
        ("time_lag_ms", lag.time.into()),
        ("time_to_catch_up_ms", lag.time_to_catch_up.into()),
        ("time_to_deletion_ms", lag.time_to_deletion.into()),
        ("lost", Cell::Number(lost_records)),
        ("member", member_name.map(Cell::text).into()),
    ]
}

fn describe_problem(lag: &PartitionLag) -> Option<String> {
    let problem = if let Some(lost) = &lag.lost {
        format!("offsets {}..{} were deleted before they were read", lost.start, lost.end)
    } else {
        match lag.invalid_offset {
            Some(InvalidOffset::Truncated { end, .. }) => format!("the log was truncated to offset {end}"),
            Some(_) => "the committed offset is beyond the end of the log".to_owned(),
            None => return None,
        }
    };
    Some(format!("{}: {problem}; move the group with --reset", lag.partition))
}

fn reset(arguments: &Arguments, group: &str, target: Target, out: Output) -> Result<ExitCode> {
    let log = directory::preview_partitions(&arguments.dir, &arguments.store, arguments.write)?;
    let selector = arguments.topic.as_ref();
    let committed: BTreeMap<_, _> = match log.describe_group(group) {
        Ok(found) => found.offsets.into_iter().map(|offset| (offset.partition, offset.committed.offset)).collect(),
        Err(Error::UnknownGroup { .. }) if selector.is_some() => {
            note(format_args!("note: the group {group:?} does not exist, so the reset creates it"));
            BTreeMap::new()
        }
        Err(error) => return Err(error.into()),
    };
    let partitions = match selector {
        Some(selector) => selector.open(&log)?,
        None if matches!(target, Target::Shift(_) | Target::Position(Position::Offset(_))) => {
            committed.keys().map(|name| log.partition(name)).collect::<Result<_, _>>()?
        }
        None => open_topics_of(&log, &committed)?,
    };
    // Predict the new offsets even with `--write`, so that an invalid target fails before the log is changed.
    let mut offsets = Vec::new();
    for mut partition in partitions {
        let name = partition.name().clone();
        let offset = resolve_target(target, &mut partition, committed.get(&name).copied())?;
        offsets.push((name, offset));
    }
    if arguments.write {
        offsets = apply_reset(arguments, group, selector, target)?;
    }
    let mut rows = Vec::new();
    for (name, offset) in offsets {
        rows.push(vec![
            ("topic", Cell::text(&name.topic)),
            ("partition", Cell::Number(name.partition.into())),
            ("old_offset", committed.get(&name).copied().into()),
            ("new_offset", offset.into()),
        ]);
    }
    out.rows(&rows)?;
    if !arguments.write {
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
}

/// Opens all partitions of the topics in which a group has committed offsets.
fn open_topics_of(log: &ReadOnlyLog, committed: &BTreeMap<TopicPartition, Offset>) -> Result<Vec<ReadOnlyPartition>> {
    let mut topics: Vec<_> = committed.keys().map(|name| name.topic.clone()).collect();
    topics.dedup();
    let mut partitions = Vec::new();
    for topic in topics {
        partitions.extend(Selector { topic, partition: None }.open(log)?);
    }
    Ok(partitions)
}

/// Returns the offset that a reset to `target` would commit, limited to the readable offsets of the partition.
fn resolve_target(target: Target, partition: &mut ReadOnlyPartition, committed: Option<Offset>) -> Result<Offset> {
    let status = partition.status()?;
    let (start, end) = (status.log_start_offset, status.last_stable_offset);
    let wanted = match target {
        Target::Position(position) => i128::from(position.resolve(partition)?.0),
        Target::Shift(delta) => {
            let current = committed.ok_or_else(|| format!("{} has no committed offset to shift", partition.name()))?;
            i128::from(current.0) + i128::from(delta)
        }
    };
    let offset = wanted.min(end.0.into()).max(start.0.into());
    // Other targets are outside only if a writer has moved the bounds, or a transaction is open.
    if offset != wanted && matches!(target, Target::Shift(_) | Target::Position(Position::Offset(_))) {
        let name = partition.name();
        note(format_args!("warning: offset {wanted} is outside {name} ({start}..{end}), so the reset uses {offset}"));
    }
    Ok(Offset(offset.try_into()?))
}

/// Opens the log for writing, resets the offsets, and returns the new ones.
fn apply_reset(
    arguments: &Arguments,
    group: &str,
    selector: Option<&Selector>,
    target: Target,
) -> Result<Vec<(TopicPartition, Offset)>> {
    let selector = match selector {
        None => PartitionSelector::All,
        Some(Selector { topic, partition: None }) => PartitionSelector::Topic(topic),
        Some(Selector { topic, partition: Some(index) }) => PartitionSelector::Partition(topic, *index),
    };
    let target = match target {
        Target::Position(Position::Earliest) => OffsetResetTarget::Earliest,
        Target::Position(Position::Latest) => OffsetResetTarget::Latest,
        Target::Position(Position::Offset(offset)) => OffsetResetTarget::Offset(offset),
        Target::Position(Position::Time(time)) => OffsetResetTarget::Time(time),
        Target::Shift(delta) => OffsetResetTarget::Shift(delta),
    };
    let paused = PausedLog::open(&arguments.dir, &arguments.store)?;
    if paused.log.describe_group(group).is_ok_and(|group| !group.members.is_empty()) {
        paused.expire_members();
    }
    let offsets = paused.log.reset_group_offsets(group, selector, target)?;
    paused.close()?;
    Ok(offsets)
}
