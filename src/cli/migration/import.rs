//! `taffrail import`: copies a Kafka broker's directory into a new log.

use std::path::PathBuf;
use std::process::ExitCode;

use bytesize::ByteSize;
use serde_json::{Value, json};
use taffrail::TopicPartition;
use taffrail::tools::{ImportedTopic, KafkaImport};

use crate::arguments::settings;
use crate::output::{Output, exit_code, plural, progress_bar};
use crate::{Result, directory};

/// Copy a stopped Kafka broker's directory into a new log
///
/// The log gets the broker's records, topic settings, committed offsets and transactions, but not the defaults in
/// server.properties. The source is only read. The exit status is 1 if records may be missing from the new log.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The directory of the new log, which must be empty or not exist
    dir: PathBuf,
    /// The broker's log directory, which contains __cluster_metadata-0
    #[arg(long, value_name = "BROKER_DIR")]
    from: PathBuf,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    directory::check_owner(&arguments.dir)?;
    let bar = progress_bar("copying");
    let import = KafkaImport::new(&arguments.from, &arguments.dir).on_progress(move |progress| {
        bar.set_length(progress.total);
        bar.set_position(progress.done);
    });
    let report = import.run()?;
    let absent = partition_names(&report.absent_partitions);
    let out_of_sync = partition_names(&report.out_of_sync_partitions);
    let corrupt: Vec<_> = report.recovery_problems.iter().map(|(name, _)| name.to_string()).collect();

    let topics = plural(report.topics.len(), "topic");
    let size = ByteSize(report.copied_bytes);
    out.text(format_args!("imported {topics} ({size}), including internal topics, to {}", arguments.dir.display()))?;
    if !report.clean_shutdown {
        out.text("the broker was not shut down cleanly, so the copy was recovered as after a crash")?;
    }
    settings::print_skipped(&report.skipped_settings, out)?;
    print_problem("absent partitions", &absent, out)?;
    print_problem("out-of-sync partitions", &out_of_sync, out)?;
    print_problem("skipped directories", &report.skipped_directories, out)?;
    print_problem("corrupt partitions", &corrupt, out)?;
    if !report.has_all_records() {
        out.text("keep the broker's directory, and see \"Moving from Kafka\" in the guide")?;
    }
    out.json(&json!({
        "topics": report.topics.iter().map(topic_to_json).collect::<Value>(),
        "copied_bytes": report.copied_bytes,
        "clean_shutdown": report.clean_shutdown,
        "skipped_settings": settings::skipped_to_json(&report.skipped_settings),
        "absent_partitions": absent,
        "out_of_sync_partitions": out_of_sync,
        "skipped_directories": report.skipped_directories,
        "corrupt_partitions": corrupt,
    }))?;
    Ok(exit_code(report.has_all_records()))
}

fn partition_names(partitions: &[TopicPartition]) -> Vec<String> {
    partitions.iter().map(ToString::to_string).collect()
}

/// Prints the names that `problem` affects, if there are any.
fn print_problem(problem: &str, names: &[String], out: Output) -> Result<()> {
    if !names.is_empty() {
        out.text(format_args!("problem: {problem}: {}", names.join(", ")))?;
    }
    Ok(())
}

fn topic_to_json(topic: &ImportedTopic) -> Value {
    let partitions = topic.config.get_partitions();
    json!({"topic": topic.name, "partitions": partitions, "settings": settings::to_json(&topic.config)})
}
