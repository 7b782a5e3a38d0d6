//! `taffrail topics`: lists the topics, or describes one.

pub(crate) mod configure;
pub(crate) mod create;

use std::process::ExitCode;

use serde_json::{Value, json};
use taffrail::{PartitionConfig, Retention, TopicConfig};

use crate::Result;
use crate::arguments::settings;
use crate::backend::{Access, Backend, Details, Location, Topic};
use crate::output::{Cell, Output, Row, STALENESS_FIELD, describe_error, exit_code, json_object, note, plural};

/// List the topics, or show the settings and partitions of one
///
/// RECORDS counts offsets, so it includes transaction markers and records that compaction has removed. The exit
/// status is 1 if segments are missing. Use `verify` to check their contents.
///
/// SIZE is the space on the disk. A tiered topic also has a REMOTE SIZE, which a directory shows only with --store.
/// In a cluster, a server reports the size of each partition on its leader.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: Location,
    /// The topic to describe
    topic: Option<String>,
    /// Also list the topics that store committed offsets and transactions
    #[arg(long, conflicts_with = "topic")]
    internal: bool,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let log = &mut *arguments.location.open(Access::ReadState)?;
    if let Some(name) = &arguments.topic {
        let topic = log.topic(name)?;
        return describe(log, &topic, out);
    }
    let mut rows = Vec::new();
    let mut is_complete = true;
    let topics = log.topics()?;
    let is_tiered = topics.iter().any(Topic::is_tiered);
    for topic in topics.iter().filter(|topic| arguments.internal || !topic.is_internal) {
        match read_details(log, topic) {
            Ok(partitions) => {
                is_complete &= partitions.iter().all(|details| details.has_all_segments);
                rows.push(topic_row(topic, &partitions, is_tiered));
            }
            Err(error) => {
                note(format_args!("error: topic {}: {}", topic.name, describe_error(&*error)));
                is_complete = false;
            }
        }
    }
    if rows.is_empty() && is_complete {
        out.text("no topics")?;
    }
    out.rows_with_staleness(rows, log.staleness()?)?;
    Ok(exit_code(is_complete))
}

/// Returns the details of each partition, and reports those with missing segments.
fn read_details(log: &mut dyn Backend, topic: &Topic) -> Result<Vec<Details>> {
    let mut partitions = Vec::new();
    for (index, details) in topic.partitions.iter().zip(log.details(topic)?) {
        let details = details?;
        if !details.has_all_segments {
            let name = &topic.name;
            note(format_args!("problem: {name}-{index} has missing segments; run `taffrail verify` for details"));
        }
        partitions.push(details);
    }
    Ok(partitions)
}

fn topic_row(topic: &Topic, partitions: &[Details], shows_tier: bool) -> Row {
    let mut records: u64 = 0;
    for Details { status, .. } in partitions {
        let offsets = status.log_end_offset.0.saturating_sub(status.log_start_offset.0);
        records = records.saturating_add(offsets);
    }
    let effective = topic.config.as_ref().map(TopicConfig::partition_config);
    let retention = effective.as_ref().map(PartitionConfig::get_retention);
    let policy = topic.config.as_ref().map(|config| {
        let setting = config.settings().into_iter().find(|(name, _)| *name == "cleanup.policy");
        setting.map_or_else(|| "delete".to_owned(), |(_, policy)| policy)
    });
    let mut row = vec![
        ("topic", Cell::text(&topic.name)),
        ("partitions", Cell::count(partitions.len())),
        ("records", Cell::Number(records)),
        ("size_bytes", Cell::Bytes(partitions.iter().map(|details| details.status.size_bytes).sum())),
        ("retention_ms", retention.and_then(Retention::get_age).into()),
        ("retention_size_bytes", retention.and_then(Retention::get_bytes).map(Cell::Bytes).into()),
        ("cleanup_policy", policy.map(Cell::Text).into()),
    ];
    if shows_tier {
        let bytes: Option<u64> = partitions.iter().map(|details| details.tier?.size_bytes).sum();
        row.push(("remote_size_bytes", bytes.map(Cell::Bytes).into()));
    }
    row
}

fn partition_row(index: u32, details: &Details, shows_tier: bool) -> Row {
    let Details { status, tier, .. } = details;
    let mut row = vec![
        ("partition", Cell::Number(index.into())),
        ("log_start_offset", status.log_start_offset.into()),
        ("last_stable_offset", status.last_stable_offset.into()),
        ("log_end_offset", status.log_end_offset.into()),
        ("segments", Cell::count(status.segments)),
        ("size_bytes", Cell::Bytes(status.size_bytes)),
    ];
    if shows_tier {
        row.push(("local_start_offset", tier.map(|tier| tier.local_log_start_offset).into()));
        row.push(("tiered_offset", tier.map(|tier| tier.tiered_offset).into()));
        row.push(("remote_size_bytes", tier.and_then(|tier| tier.size_bytes).map(Cell::Bytes).into()));
    }
    row
}

fn describe(log: &mut dyn Backend, topic: &Topic, out: Output) -> Result<ExitCode> {
    let partitions = read_details(log, topic)?;
    let is_complete = partitions.iter().all(|details| details.has_all_segments);
    let is_tiered = partitions.iter().any(|details| details.tier.is_some());
    let rows: Vec<Row> = topic
        .partitions
        .iter()
        .zip(&partitions)
        .map(|(index, details)| partition_row(*index, details, is_tiered))
        .collect();
    if out.json {
        out.json(&json!({
            "topic": topic.name,
            "id": topic.id.to_string(),
            "imported": topic.imported,
            "settings": topic.config.as_ref().map(settings::to_json),
            "partitions": rows.iter().map(json_object).collect::<Value>(),
            STALENESS_FIELD: log.staleness()?.as_millis(),
        }))?;
        return Ok(exit_code(is_complete));
    }
    out.text(format_args!("topic {}, id {}, {}", topic.name, topic.id, plural(topic.partition_count, "partition")))?;
    match &topic.config {
        _ if topic.imported => out.text("this directory has no settings for the topic")?,
        Some(config) => {
            for (name, value) in config.settings() {
                out.text(format_args!("  {name}={value}"))?;
            }
        }
        None => out.text("its settings need the permission DescribeConfigs")?,
    }
    out.text("")?;
    out.rows(&rows)?;
    Ok(exit_code(is_complete))
}
