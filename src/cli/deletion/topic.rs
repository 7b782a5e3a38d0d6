//! `taffrail delete-topic`: deletes a topic.

use std::path::PathBuf;
use std::process::ExitCode;

use serde_json::json;

use crate::Result;
use crate::directory::{self, PausedLog};
use crate::output::{Output, note_dry_run, plural};
use crate::store::Store;

/// Delete a topic with its records and committed offsets
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The topic to delete
    topic: String,
    /// Delete the topic
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    store: Store,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { dir, topic, write, .. } = arguments;
    let log = directory::preview_partitions(dir, &arguments.store, *write)?;
    let stored = log.topic(topic)?;
    if stored.is_internal {
        return Err(format!("cannot delete {topic}, because it is an internal topic").into());
    }
    let mut size_bytes = 0;
    for &index in &stored.partitions {
        // An unreadable partition must not prevent the deletion.
        if let Ok(mut partition) = log.partition((topic, index))
            && let Ok(status) = partition.status()
        {
            size_bytes += status.size_bytes;
        }
    }
    if *write {
        let paused = PausedLog::open(dir, &arguments.store)?;
        paused.log.delete_topic(topic)?;
        paused.close()?;
    }
    let action = if *write { "deleted" } else { "would delete" };
    let partitions = stored.partitions.len();
    let size = super::format_local_size(&stored, size_bytes);
    out.text(format_args!("{action} topic {topic}: {}, {size}", plural(partitions, "partition")))?;
    if stored.config.get_remote_storage() {
        super::print_remote_deletion(&log, &stored, *write, out)?;
    }
    out.json(&json!({"topic": topic, "partitions": partitions, "size_bytes": size_bytes}))?;
    if !write {
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
}
