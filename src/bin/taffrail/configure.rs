//! `taffrail configure`: changes the settings of a topic, and applies its retention.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::ExitCode;

use bytesize::ByteSize;
use serde_json::json;
use taffrail::TopicConfig;
use taffrail::clock::Clock as _;

use crate::Result;
use crate::directory::{self, PausedLog};
use crate::output::{Output, note_dry_run, plural};
use crate::settings::{self, Settings};

/// Change the retention or other settings of a topic
///
/// Other settings keep their values. With --write, the topic's retention is applied at once, and deletes whole segments.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The topic to change
    topic: String,
    #[command(flatten)]
    settings: Settings,
    /// Apply the change
    #[arg(long)]
    write: bool,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { dir, topic, write, .. } = arguments;
    let old = directory::preview(dir)?.topic(topic)?.config;
    if arguments.settings.is_empty() {
        return Err("specify --retention, --retention-size or --set; `taffrail topics` shows the settings".into());
    }
    let new = arguments.settings.apply(old.clone())?;
    if (new.partitions, new.replication_factor) != (old.partitions, old.replication_factor) {
        return Err("this command cannot change the partition count or the replication factor".into());
    }
    let mut deleted = Vec::new();
    if *write {
        let paused = PausedLog::open(dir)?;
        paused.log.set_topic_config(topic, new.clone())?;
        for index in 0..new.partitions {
            deleted.extend(paused.log.partition(topic, index)?.maintain(paused.clock.now())?.deleted_segments);
        }
        paused.close()?;
    }
    print_changes(&old, &new, out)?;
    let freed_bytes = deleted.iter().map(|segment| segment.bytes).sum();
    out.json(&json!({
        "topic": topic,
        "old_settings": settings::to_json(&old),
        "new_settings": settings::to_json(&new),
        "freed_bytes": write.then_some(freed_bytes),
    }))?;
    if *write {
        out.text(format_args!("retention deleted {} ({})", plural(deleted.len(), "segment"), ByteSize(freed_bytes)))?;
    } else {
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
}

fn print_changes(old: &TopicConfig, new: &TopicConfig, out: Output) -> Result<()> {
    let [old, new] = [old, new].map(|config| config.settings().into_iter().collect::<BTreeMap<_, _>>());
    for name in old.keys().chain(new.keys()).filter(|name| old.get(*name) != new.get(*name)).collect::<BTreeSet<_>>() {
        let [old, new] = [&old, &new].map(|settings| settings.get(name).map_or("default", String::as_str));
        out.text(format_args!("{name}: {old} -> {new}"))?;
    }
    if old == new {
        out.text("the topic already has these settings")?;
    }
    Ok(())
}
