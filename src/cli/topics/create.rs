//! `taffrail create-topic`: creates a topic, and with `--create-log` also the log.

use std::process::ExitCode;

use serde_json::json;

use crate::Result;
use crate::arguments::settings::Settings;
use crate::backend::{Access, Location};
use crate::output::{Output, plural};

/// Create a topic
///
/// By default, the topic keeps all of its records. A server applies its own defaults for new topics.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: Location,
    /// The name of the topic
    topic: String,
    /// The number of partitions [default: 1, or the server's default]
    #[arg(long, value_name = "COUNT")]
    partitions: Option<u32>,
    #[command(flatten)]
    settings: Settings,
    /// Create the log if the directory is empty or does not exist
    #[arg(long, conflicts_with = "server")]
    create_log: bool,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { topic, partitions, settings, .. } = arguments;
    let mut log = arguments.location.open(Access::CreateTopic { may_create_log: arguments.create_log })?;
    if log.topics()?.iter().any(|existing| existing.name == *topic) {
        return Err(format!("topic {topic:?} already exists; change its settings with `taffrail configure`").into());
    }
    let (id, partitions) = log.create_topic(topic, *partitions, settings)?;
    out.text(format_args!("created topic {topic} with {}", plural(partitions, "partition")))?;
    out.json(&json!({"topic": topic, "id": id.to_string(), "partitions": partitions}))?;
    Ok(ExitCode::SUCCESS)
}
