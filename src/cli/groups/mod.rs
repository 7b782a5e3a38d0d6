//! `taffrail groups`: shows the lag of consumer groups, resets their offsets, and deletes them.

mod replay;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;
use taffrail::admin::{GroupDescription, GroupMember, GroupOffset, GroupProtocol, OffsetResetTarget};
use taffrail::consumer::PartitionSelector;
use taffrail::lag::{GroupLag, InvalidOffset, PartitionLag};
use taffrail::{Error, Offset, TopicPartition};

use crate::Result;
use crate::arguments::quantity::{parse_duration, parse_integer};
use crate::arguments::selection::{POSITION_HELP, Position, Selector};
use crate::arguments::text::parse_name;
use crate::backend::{Access, Backend, Location, Reset};
use crate::output::{Cell, Output, Row, describe_error, exit_code, note, note_dry_run, plural};

/// Show the lag of consumer groups, reset a group's offsets, or delete a group
///
/// TIME LAG is the age of the next unread record, and TIME TO DELETION the time until retention can delete it. The
/// exit status is 1 if unread records were deleted, or a committed offset is invalid. NODE is the node whose
/// process runs the member.
#[derive(Debug, clap::Args)]
#[command(after_help = POSITION_HELP)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: Location,
    /// The group to show by partition, to reset or to delete
    #[arg(value_parser = parse_name)]
    group: Option<String>,
    /// Measure rates for this long, such as 10s; needed to estimate TIME TO CATCH UP, and TIME TO DELETION by size
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "change")]
    measure: Option<Duration>,
    /// Move the group to a position, or shift it by +N or -N offsets
    #[arg(long, value_name = "POSITION", group = "change", requires = "group")]
    #[arg(allow_negative_numbers = true, value_parser = parse_target)]
    reset: Option<ResetTarget>,
    /// Reset this topic or partition, instead of all topics that have committed offsets
    #[arg(long, value_name = "TOPIC[:PARTITION]", requires = "reset", conflicts_with = "delete")]
    topic: Option<Selector>,
    /// Reset the group even if it has members; they give up their partitions, and continue at the new offsets
    #[arg(long, requires = "reset", conflicts_with = "delete")]
    running: bool,
    /// Delete the group and its committed offsets; it must have no running members
    #[arg(long, group = "change", requires = "group")]
    delete: bool,
    /// Apply the change; in a directory, this also removes the members that a stopped application left in any group
    #[arg(long, requires = "change")]
    write: bool,
}

/// The value of `--reset`: a position, or a number of offsets relative to the committed offset.
#[derive(Clone, Copy, Debug)]
enum ResetTarget {
    Position(Position),
    Shift(i64),
}

impl ResetTarget {
    /// Returns `true` for an offset or a shift, which mean nothing in a partition that the group has never read.
    const fn is_numeric(self) -> bool {
        matches!(self, Self::Shift(_) | Self::Position(Position::Offset(_)))
    }
}

impl From<ResetTarget> for OffsetResetTarget {
    fn from(target: ResetTarget) -> Self {
        match target {
            ResetTarget::Position(Position::Earliest) => Self::Earliest,
            ResetTarget::Position(Position::Latest) => Self::Latest,
            ResetTarget::Position(Position::Offset(offset)) => Self::Offset(offset),
            ResetTarget::Position(Position::Time(time)) => Self::Time(time),
            ResetTarget::Shift(delta) => Self::Shift(delta),
        }
    }
}

fn parse_target(text: &str) -> Result<ResetTarget> {
    if text.trim_start().starts_with(['+', '-']) {
        if text.contains(char::is_alphabetic) {
            return Err("a shift is a number of offsets; write an age without a sign, such as 2h".into());
        }
        return Ok(ResetTarget::Shift(parse_integer(text)?));
    }
    Ok(ResetTarget::Position(text.parse()?))
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    match (&arguments.group, arguments.reset) {
        (Some(group), Some(target)) => reset(arguments, group, target, out),
        (Some(group), None) if arguments.delete => delete(arguments, group, out),
        _ => show(arguments, out),
    }
}

fn show(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let log = &mut *arguments.location.open(Access::ReadState)?;
    let names = match &arguments.group {
        Some(name) => vec![log.describe_group(name)?.name],
        None => log.group_names()?,
    };
    if let Some(duration) = arguments.measure {
        measure_rates(log, &names, duration);
    }
    let mut rows = Vec::new();
    let mut problems = Vec::new();
    for name in &names {
        let (group, lag) = match describe_with_lag(log, name) {
            Ok(described) => described,
            Err(error) => {
                problems.push((name, describe_error(&*error)));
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
    if rows.is_empty() && problems.is_empty() {
        out.text(if arguments.group.is_some() { "no committed offsets" } else { "no groups" })?;
    }
    out.rows_with_staleness(rows, log.staleness()?)?;
    for (name, problem) in &problems {
        note(format_args!("problem: group {name:?}: {problem}"));
    }
    Ok(exit_code(problems.is_empty()))
}

fn describe_with_lag(log: &mut dyn Backend, name: &str) -> Result<(GroupDescription, GroupLag)> {
    let group = log.describe_group(name)?;
    let lag = log.lag(name)?;
    Ok((group, lag))
}

/// Queries the lag once per second until the time `remaining` has passed. The results are discarded: the queries only
/// give [`Backend::lag`] the history from which it derives rates.
fn measure_rates(log: &mut dyn Backend, groups: &[String], mut remaining: Duration) {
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
    // A member that is stuck keeps a partition while it is asked to revoke it.
    let owns_partition =
        |member: &&GroupMember| member.assigned.iter().chain(&member.revoking).any(|name| *name == lag.partition);
    let member = group.members.iter().find(owns_partition);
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
        ("node", member.and_then(|member| member.node).into()),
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

fn reset(arguments: &Arguments, group: &str, target: ResetTarget, out: Output) -> Result<ExitCode> {
    let log = &mut *arguments.location.open(Access::Plan { write: arguments.write })?;
    let selector = arguments.topic.as_ref();
    let old_offsets = offsets_before_reset(log, arguments, group)?;
    let committed: BTreeMap<_, _> =
        old_offsets.iter().map(|old| (old.partition.clone(), old.committed.offset)).collect();
    let partitions = match selector {
        Some(selector) => log.select(selector)?,
        None if target.is_numeric() => committed.keys().cloned().collect(),
        None => select_topics_of(log, &committed)?,
    };
    // Predict the new offsets even with `--write`, so that an invalid target fails before the log is changed.
    let mut offsets = Vec::new();
    for name in partitions {
        let offset = resolve_target(log, &name, target, committed.get(&name).copied())?;
        offsets.push((name, offset));
    }
    replay::warn_about_repeated_output(group, &old_offsets, &offsets);
    replay::warn_about_skipped_records(log, group, &committed, &offsets)?;
    if let ResetTarget::Position(Position::Time(time)) = target {
        replay::note_time_before_start(log, time, &offsets)?;
    }
    if arguments.write {
        let selector = match selector {
            None => PartitionSelector::All,
            Some(Selector { topic, partition: None }) => PartitionSelector::Topic(topic),
            Some(Selector { topic, partition: Some(index) }) => PartitionSelector::Partition(topic, *index),
        };
        offsets = log.reset_group(Reset { group, selector, target: target.into(), is_running: arguments.running })?;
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

/// Returns the committed offsets of `group`, and fails if the group cannot be reset.
fn offsets_before_reset(log: &mut dyn Backend, arguments: &Arguments, group: &str) -> Result<Vec<GroupOffset>> {
    // A new group has no committed offsets, so only --topic can select its partitions. With --running, the user expects
    // the group to exist, so an unknown name is a typing error.
    let may_create = arguments.topic.is_some() && !arguments.running;
    match log.describe_group(group) {
        Ok(found) => {
            check_movable(log, &found, arguments.running)?;
            Ok(found.offsets)
        }
        Err(error) if may_create && matches!(error.downcast_ref(), Some(Error::UnknownGroup { .. })) => {
            note(format_args!("note: the group {group:?} does not exist, so the reset creates it"));
            Ok(Vec::new())
        }
        Err(error) => Err(error),
    }
}

/// Fails if the members of `group` would keep the log from resetting it.
fn check_movable(log: &dyn Backend, group: &GroupDescription, may_be_running: bool) -> Result<()> {
    if !has_running_members(log, group) {
        return Ok(());
    }
    let advice = match group.protocol {
        GroupProtocol::Consumer if may_be_running => return Ok(()),
        GroupProtocol::Consumer => "add --running to move it while its consumers run",
        _ => "stop its consumers first, because Kafka's classic protocol cannot take their partitions",
    };
    Err(format!("group {:?} has {}; {advice}", group.name, plural(group.members.len(), "member")).into())
}

fn has_running_members(log: &dyn Backend, group: &GroupDescription) -> bool {
    log.are_members_running() && !group.members.is_empty()
}

/// Returns all partitions of the topics in which a group has committed offsets.
fn select_topics_of(
    log: &mut dyn Backend,
    committed: &BTreeMap<TopicPartition, Offset>,
) -> Result<Vec<TopicPartition>> {
    let mut topics: Vec<_> = committed.keys().map(|name| name.topic.clone()).collect();
    topics.dedup();
    let mut partitions = Vec::new();
    for topic in topics {
        partitions.extend(log.select(&Selector { topic, partition: None })?);
    }
    Ok(partitions)
}

/// Returns the offset that a reset to `target` would commit, limited to the readable offsets of the partition.
fn resolve_target(
    log: &mut dyn Backend,
    name: &TopicPartition,
    target: ResetTarget,
    committed: Option<Offset>,
) -> Result<Offset> {
    let status = log.status(name)?;
    let (start, end) = (status.log_start_offset, status.last_stable_offset);
    let wanted = match target {
        ResetTarget::Position(position) => i128::from(log.resolve_for_change(name, position)?.0),
        ResetTarget::Shift(delta) => {
            let current = committed.ok_or_else(|| format!("{name} has no committed offset to shift"))?;
            i128::from(current.0) + i128::from(delta)
        }
    };
    let offset = wanted.min(end.0.into()).max(start.0.into());
    // Warn only about a number that the user gave. Any other target is outside the bounds only if a writer has moved
    // them since the status was read, or if a transaction is open.
    if offset != wanted && target.is_numeric() {
        note(format_args!("warning: offset {wanted} is outside {name} ({start}..{end}), so the reset uses {offset}"));
    }
    Ok(Offset(offset.try_into()?))
}

fn delete(arguments: &Arguments, name: &str, out: Output) -> Result<ExitCode> {
    let log = &mut *arguments.location.open(Access::Plan { write: arguments.write })?;
    let group = log.describe_group(name)?;
    if has_running_members(log, &group) {
        let members = plural(group.members.len(), "member");
        return Err(format!("group {name:?} has {members}; stop its consumers before you delete it").into());
    }
    if arguments.write {
        log.delete_group(name)?;
    }
    let action = if arguments.write { "deleted" } else { "would delete" };
    let offsets = group.offsets.len();
    out.text(format_args!("{action} group {name:?} with {}", plural(offsets, "committed offset")))?;
    out.json(&json!({"group": name, "offsets": offsets}))?;
    if !arguments.write {
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
}
