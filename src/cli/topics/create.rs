//! `taffrail create-topic`: creates a topic, and with `--create-log` also the log.

use std::path::PathBuf;
use std::process::ExitCode;

use serde_json::json;
use taffrail::{Log, TopicConfig};

use crate::Result;
use crate::arguments::settings::Settings;
use crate::directory::{self, PausedLog};
use crate::output::{Output, note, plural};
use crate::store::Store;

/// Create a topic
///
/// By default, the topic keeps all of its records.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The name of the topic
    topic: String,
    /// The number of partitions
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    partitions: u32,
    #[command(flatten)]
    settings: Settings,
    /// Create the log if the directory is empty or does not exist
    #[arg(long)]
    create_log: bool,
    #[command(flatten)]
    store: Store,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { dir, topic, partitions, .. } = arguments;
    let config = arguments.settings.apply(TopicConfig::new().partitions(*partitions))?;
    let partitions = config.get_partitions();
    let is_new_log = directory::is_unused(dir);
    if is_new_log && !arguments.create_log {
        return Err(format!("{} contains no log; check the path, or add --create-log", dir.display()).into());
    }
    if !is_new_log {
        if arguments.create_log && Log::open_read_only(dir).is_err() {
            note(format_args!("note: --create-log needs an empty directory, and {} is not empty", dir.display()));
        }
        if directory::preview(dir, &arguments.store)?.topic(topic).is_ok() {
            return Err(format!("topic {topic:?} already exists; change its settings with `taffrail configure`").into());
        }
    }
    let paused = PausedLog::open(dir, &arguments.store)?;
    let created = paused.log.create_topic(topic, config);
    if created.is_err() && paused.log.list_topics().is_ok_and(|topics| topics.contains(topic)) {
        note("note: the topic now exists, and the log creates its remaining files when it can");
    }
    let id = created?;
    paused.close()?;
    out.text(format_args!("created topic {topic} with {}", plural(partitions, "partition")))?;
    out.json(&json!({"topic": topic, "id": id.to_string(), "partitions": partitions}))?;
    Ok(ExitCode::SUCCESS)
}
