//! `taffrail capacity`: estimates the resources that a workload needs.

mod format;
mod plan;

use std::process::ExitCode;

use crate::Result;
use crate::output::{Output, print_line};
use format::{format_bytes, format_count};
use plan::{Plan, Workload};

const DEFAULT_CONSUMER_EVENTS_PER_SECOND: u64 = 30_000;

/// Estimate the disk space, nodes, partitions and catch-up time for a workload
///
/// The results are calculated, not measured. Units are decimal: 1 KB is 1,000 bytes.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    workload: Workload,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let mut workload = arguments.workload.clone();
    if workload.consumer_mb_per_second.is_none() {
        workload.consumer_events_per_second.get_or_insert(DEFAULT_CONSUMER_EVENTS_PER_SECOND);
    }
    let plan = workload.plan();
    print_line(if out.json { to_json(&workload, &plan) } else { to_text(&workload, &plan) })?;
    Ok(ExitCode::SUCCESS)
}

fn to_text(workload: &Workload, plan: &Plan) -> String {
    let events = plural(workload.events_per_second, "event");
    let size = format_bytes(workload.event_bytes.into());
    let days = plural(workload.retention_days, "day");
    let replicas = plural(workload.replication_factor, "replica");
    format!("{events} of {size} per second, retained for {days} on {replicas}:\n{}", plan.to_string().trim_end())
}

/// Formats a count with its noun, such as "1 day" or "7 days".
fn plural(count: u64, noun: &str) -> String {
    let suffix = if count == 1 { "" } else { "s" };
    format!("{} {noun}{suffix}", format_count(count.into()))
}

/// Formats the inputs and results. `serde_json` is not used, because its numbers are limited to 64 bits.
fn to_json(workload: &Workload, plan: &Plan) -> String {
    let fields = [
        ("events_per_second", Some(workload.events_per_second.into())),
        ("event_bytes", Some(workload.event_bytes.into())),
        ("retention_days", Some(workload.retention_days.into())),
        ("replication_factor", Some(workload.replication_factor.into())),
        ("node_mb_per_second", Some(workload.node_mb_per_second.into())),
        ("consumers", Some(workload.consumers.into())),
        ("consumer_events_per_second", workload.consumer_events_per_second.map(u128::from)),
        ("consumer_mb_per_second", workload.consumer_mb_per_second.map(u128::from)),
        ("outage_hours", Some(workload.outage_hours.into())),
        ("events_per_day", Some(plan.events_per_day)),
        ("bytes_per_day", Some(plan.bytes_per_day)),
        ("replicated_bytes_per_day", Some(plan.replicated_bytes_per_day)),
        ("retained_bytes", Some(plan.retained_bytes)),
        ("disk_bytes", Some(plan.disk_bytes)),
        ("nodes", Some(plan.nodes)),
        ("disk_bytes_per_node", Some(plan.disk_bytes_per_node)),
        ("partitions", Some(plan.partitions)),
        ("partition_events_per_second", Some(plan.partition_events_per_second)),
        ("partition_bytes_per_second", Some(plan.partition_bytes_per_second)),
        ("seconds_between_events", Some(plan.seconds_between_events)),
        ("segment_fill_seconds", Some(plan.segment_fill_seconds)),
        ("retained_bytes_per_partition", Some(plan.retained_bytes_per_partition)),
        ("backlog_events", Some(plan.backlog_events)),
        ("backlog_bytes", Some(plan.backlog_bytes)),
        ("lost_hours", Some(plan.lost_hours)),
        ("lost_events", Some(plan.lost_events)),
        ("lost_bytes", Some(plan.lost_bytes)),
        ("surplus_events_per_second", Some(plan.surplus_events_per_second)),
        ("catch_up_seconds", plan.catch_up_seconds),
        ("read_bytes_per_second", Some(plan.read_bytes_per_second)),
    ];
    let format = |(name, value): (&str, Option<u128>)| {
        format!("\"{name}\":{}", value.map_or("null".to_owned(), |value| value.to_string()))
    };
    format!("{{{}}}", fields.map(format).join(","))
}
