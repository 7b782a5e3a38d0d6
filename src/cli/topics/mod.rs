//! `taffrail topics`: lists the topics, or describes one.

pub(crate) mod create;

use std::path::PathBuf;
use std::process::ExitCode;

use serde_json::{Value, json};
use taffrail::partition::{PartitionStatus, TierStatus};
use taffrail::tools::{ReadOnlyLog, StoredTopic};

use crate::arguments::settings;
use crate::output::{Cell, Output, Row, describe_error, exit_code, json_object, note, plural};
use crate::store::Store;
use crate::{Result, directory};

/// List the topics, or show the settings and partitions of one
///
/// RECORDS counts offsets, so it includes transaction markers and records that compaction has removed. The exit
/// status is 1 if segments are missing. Use `verify` to check their contents.
///
/// SIZE is the space on the disk. A tiered topic also has a REMOTE SIZE, which is known only with --store.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The topic to describe
    topic: Option<String>,
    /// Also list the topics that store committed offsets and transactions
    #[arg(long, conflicts_with = "topic")]
    internal: bool,
    #[command(flatten)]
    store: Store,
}

struct Status {
    partition: PartitionStatus,
    tier: Option<TierStatus>,
    has_all_segments: bool,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let log = directory::open_read_only(&arguments.dir, &arguments.store)?;
    if let Some(name) = &arguments.topic {
        return describe(&log, &log.topic(name)?, out);
    }
    let mut rows = Vec::new();
    let mut is_complete = true;
    let topics = log.list_topics()?;
    let is_tiered = topics.iter().any(|topic| topic.config.get_remote_storage());
    for topic in topics.iter().filter(|topic| arguments.internal || !topic.is_internal) {
        match statuses(&log, topic) {
            Ok(statuses) => {
                is_complete &= statuses.iter().all(|status| status.has_all_segments);
                rows.push(topic_row(topic, &statuses, is_tiered));
            }
            Err(error) => {
                note(format_args!("error: topic {}: {}", topic.name, describe_error(&*error)));
                is_complete = false;
            }
        }
    }
    out.rows(&rows)?;
    if rows.is_empty() && is_complete {
        out.text("no topics")?;
    }
    Ok(exit_code(is_complete))
}

/// Returns the status of each partition, and reports those with missing segments.
fn statuses(log: &ReadOnlyLog, topic: &StoredTopic) -> Result<Vec<Status>> {
    let mut statuses = Vec::new();
    for &index in &topic.partitions {
        let mut partition = log.partition((&topic.name, index))?;
        let has_all_segments = partition.missing_offsets()?.is_empty();
        if !has_all_segments {
            note(format_args!("problem: {} has missing segments; run `taffrail verify` for details", partition.name()));
        }
        let tier = partition.tier_status()?;
        statuses.push(Status { partition: partition.status()?, tier, has_all_segments });
    }
    Ok(statuses)
}

fn topic_row(topic: &StoredTopic, statuses: &[Status], shows_tier: bool) -> Row {
    let mut records: u64 = 0;
    for Status { partition: status, .. } in statuses {
        let offsets = status.log_end_offset.0.saturating_sub(status.log_start_offset.0);
        records = records.saturating_add(offsets);
    }
    let effective = topic.config.partition_config();
    let retention = effective.get_retention();
    let policy = match topic.config.settings().into_iter().find(|(name, _)| *name == "cleanup.policy") {
        Some((_, policy)) => policy,
        None => "delete".to_owned(),
    };
    let mut row = vec![
        ("topic", Cell::text(&topic.name)),
        ("partitions", Cell::count(statuses.len())),
        ("records", Cell::Number(records)),
        ("size_bytes", Cell::Bytes(statuses.iter().map(|status| status.partition.size_bytes).sum())),
        ("retention_ms", retention.get_age().into()),
        ("retention_size_bytes", retention.get_bytes().map(Cell::Bytes).into()),
        ("cleanup_policy", Cell::Text(policy)),
    ];
    if shows_tier {
        let bytes: Option<u64> = statuses.iter().map(|status| status.tier?.size_bytes).sum();
        row.push(("remote_size_bytes", bytes.map(Cell::Bytes).into()));
    }
    row
}

fn partition_row(index: u32, status: &Status, shows_tier: bool) -> Row {
    let Status { partition: status, tier, .. } = status;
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

fn describe(log: &ReadOnlyLog, topic: &StoredTopic, out: Output) -> Result<ExitCode> {
    let statuses = statuses(log, topic)?;
    let is_complete = statuses.iter().all(|status| status.has_all_segments);
    let is_tiered = statuses.iter().any(|status| status.tier.is_some());
    let rows: Vec<Row> = topic
        .partitions
        .iter()
        .zip(&statuses)
        .map(|(index, status)| partition_row(*index, status, is_tiered))
        .collect();
    if out.json {
        out.json(&json!({
            "topic": topic.name,
            "id": topic.id.to_string(),
            "imported": topic.imported,
            "settings": settings::to_json(&topic.config),
            "partitions": rows.iter().map(json_object).collect::<Value>(),
        }))?;
        return Ok(exit_code(is_complete));
    }
    out.text(format_args!(
        "topic {}, id {}, {}",
        topic.name,
        topic.id,
        plural(topic.config.get_partitions(), "partition")
    ))?;
    // `imported` means that the topic is known only from its partition directories.
    if topic.imported {
        out.text("this directory has no settings for the topic")?;
    } else {
        for (name, value) in topic.config.settings() {
            out.text(format_args!("  {name}={value}"))?;
        }
    }
    out.text("")?;
    out.rows(&rows)?;
    Ok(exit_code(is_complete))
}
