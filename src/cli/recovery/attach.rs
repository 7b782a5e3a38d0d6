//! `taffrail attach`: repairs a closed log's object store, or continues in an empty one.

use std::path::PathBuf;
use std::process::ExitCode;

use serde_json::json;
use taffrail::TopicPartition;
use taffrail::tiering::{AttachMode, AttachReport};

use crate::Result;
use crate::directory::{self, PausedLog};
use crate::output::{Output, note_dry_run};
use crate::store::Store;

/// Repair a tiered log's object store, or continue in an empty one
///
/// Rewrites the metadata and the manifests, uploads again what is still on the disk, and lists the lost offsets. For a
/// running server or a cluster, use `taffrail cluster attach`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("store", |store| store.required(true)))]
pub(crate) struct Arguments {
    /// The log directory
    dir: PathBuf,
    #[command(flatten)]
    store: Store,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Accept the loss, and change the store
    #[arg(long)]
    write: bool,
}

impl Options {
    pub(crate) const fn mode(&self) -> AttachMode {
        if self.write { AttachMode::Write } else { AttachMode::DryRun }
    }

    pub(crate) fn print_outcome(&self, out: Output) -> Result<()> {
        if self.write {
            out.text(format_args!("attached the store"))?;
        } else {
            note_dry_run();
        }
        Ok(())
    }
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { dir, store, options } = arguments;
    directory::preview(dir, store)?;
    let paused = PausedLog::open(dir, store)?;
    let report = paused.log.attach_store(options.mode())?;
    print_losses("the log", &report, out)?;
    paused.log.close()?;
    if options.write {
        // Closing a `PausedLog` uploads. Open a new one for that, because the first may still have reported the store's
        // errors from before the repair, and a `PausedLog` with such errors gives up its upload early.
        PausedLog::open(dir, store)?.close()?;
    }
    options.print_outcome(out)?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn print_losses(subject: &str, report: &AttachReport, out: Output) -> Result<()> {
    if report.lost_offsets.is_empty() {
        out.text(format_args!("{subject} has lost no records"))?;
    }
    for (name, ranges) in &report.lost_offsets {
        let TopicPartition { topic, partition } = name;
        for range in ranges {
            out.text(format_args!("lost: offsets {}..{} of {name}", range.start, range.end))?;
            let offsets = json!({"start": range.start.0, "end": range.end.0});
            out.json(&json!({"topic": topic, "partition": partition, "lost_offsets": offsets}))?;
        }
    }
    Ok(())
}
