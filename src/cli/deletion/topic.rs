//! `taffrail delete-topic`: deletes a topic.

use std::process::ExitCode;

use serde_json::json;

use crate::Result;
use crate::backend::{Access, Location};
use crate::output::{Output, note_dry_run, plural};

/// Delete a topic with its records and committed offsets
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: Location,
    /// The topic to delete
    topic: String,
    /// Delete the topic
    #[arg(long)]
    write: bool,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { location, topic, write } = arguments;
    let log = &mut *location.open(Access::Plan { write: *write })?;
    let stored = log.topic(topic)?;
    if stored.is_internal {
        return Err(format!("cannot delete {topic}, because it is an internal topic").into());
    }
    // An unreadable partition must not prevent the deletion.
    let statuses = log.statuses(&stored).unwrap_or_default();
    let size_bytes: u64 = statuses.into_iter().flatten().map(|status| status.size_bytes).sum();
    let owns_records = log.owns_remote_records(topic)?;
    if *write {
        log.delete_topic(topic)?;
    }
    let action = if *write { "deleted" } else { "would delete" };
    let partitions = stored.partitions.len();
    let size = super::format_local_size(&stored, size_bytes);
    out.text(format_args!("{action} topic {topic}: {}, {size}", plural(partitions, "partition")))?;
    if stored.is_tiered() {
        super::print_remote_deletion(log, &stored, owns_records, *write, out)?;
    }
    out.json(&json!({"topic": topic, "partitions": partitions, "size_bytes": size_bytes}))?;
    if !write {
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
}
