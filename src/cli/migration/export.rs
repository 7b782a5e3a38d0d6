//! `taffrail export`: copies a log into the directory of a new Kafka broker.

use std::path::PathBuf;
use std::process::ExitCode;

use bytesize::ByteSize;
use serde_json::json;
use taffrail::Log;
use taffrail::tools::KafkaExport;
use taffrail::types::NodeId;

use crate::arguments::settings;
use crate::output::{Output, note, plural, progress_bar};
use crate::store::{self, Store};
use crate::{Result, directory};

/// Copy a closed log into the directory of a new Kafka broker
///
/// Format the broker's directory with `kafka-storage.sh format`, export, and start the broker. It must be a broker and
/// the only controller. Kafka gets the records, topic settings, committed offsets and transactional ids. Open
/// transactions are aborted in the copy. The log is not changed. An interrupted export can be run again.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The directory of the log, or of the last node of a cluster to be closed
    dir: PathBuf,
    /// The log directory of a broker that was formatted but has never started
    target: PathBuf,
    /// Export only this topic; can be repeated
    #[arg(long)]
    topic: Vec<String>,
    /// The ids of other brokers, each of which gets a replica of every partition when it starts
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    followers: Vec<u32>,
    /// Leave out the records that are only in the object store, and list their offsets
    #[arg(long)]
    local_only: bool,
    #[command(flatten)]
    store: Store,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { dir, target, topic, followers, local_only, .. } = arguments;
    directory::check_owner(dir)?;
    directory::check_owner(target)?;
    directory::note_backup(&Log::open_read_only(dir)?)?;
    let export = KafkaExport::new(dir, target).followers(followers.iter().copied().map(NodeId));
    let mut export = export.local_only(*local_only);
    if !topic.is_empty() {
        export = export.topics(topic);
    }
    if let Some(store) = arguments.store.open()? {
        export = export.object_store(store);
    }
    let bar = progress_bar("copying");
    let export = export.on_progress(move |progress| {
        bar.set_length(progress.total);
        bar.set_position(progress.done);
    });
    let report = export.run().map_err(store::suggest_local_only)?;

    let topics = plural(report.topics.len(), "topic");
    let groups = plural(report.groups.len(), "group");
    let size = ByteSize(report.copied_bytes);
    out.text(format_args!("exported {topics} ({size}) and the offsets of {groups} to {}", target.display()))?;
    let aborted: Vec<_> = report.aborted_partitions.iter().map(ToString::to_string).collect();
    if !aborted.is_empty() {
        out.text(format_args!("aborted open transactions in {}", aborted.join(", ")))?;
    }
    store::print_offsets("omitted", &report.omitted_offsets, out)?;
    settings::print_skipped(&report.skipped_settings, out)?;
    let end_offsets: serde_json::Map<_, _> =
        report.end_offsets.iter().map(|(name, offset)| (name.to_string(), offset.0.into())).collect();
    out.json(&json!({
        "topics": report.topics,
        "end_offsets": end_offsets,
        "copied_bytes": report.copied_bytes,
        "omitted_offsets": store::offsets_to_json(&report.omitted_offsets),
        "groups": report.groups,
        "aborted_partitions": aborted,
        "skipped_settings": settings::skipped_to_json(&report.skipped_settings),
    }))?;
    if followers.is_empty() {
        note(
            "note: Kafka does not sync offsets, transactions or topics without flush.messages=1; use --followers to keep them safe",
        );
    }
    Ok(ExitCode::SUCCESS)
}
