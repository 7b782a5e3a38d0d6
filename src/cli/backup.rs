//! `taffrail backup`: copies a log while it is running.

use std::path::PathBuf;
use std::process::ExitCode;

use bytesize::ByteSize;
use indicatif::ProgressStyle;
use serde_json::{Value, json};
use taffrail::Log;
use taffrail::tools::{BackupOptions, BackupReport};

use crate::output::{Output, note, plural, progress_bar};
use crate::store::{self, Store};
use crate::{Result, directory};

/// Make a consistent copy of a log, or update an earlier one
///
/// An update copies only the changes, and removes the records and topics that the log has deleted. It is
/// refused if it would remove anything else, as when the log was created again. If it is interrupted, the earlier
/// backup stays usable. The node of a cluster is refused unless it is healthy and has every partition.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// A new or empty directory, or an earlier backup of this log
    target: PathBuf,
    /// Link sealed segments instead of copying them; corruption then affects both the log and the backup
    #[arg(long)]
    hard_links: bool,
    /// Leave out the records that are only in the object store, and list their offsets; an update removes them
    #[arg(long)]
    local_only: bool,
    /// Back up a node even if it has crashed, is cut off or lacks partitions, and list what the backup lacks
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    store: Store,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let log = arguments.store.add_to(Log::builder(&arguments.dir))?.open_read_only()?;
    directory::check_owner(&arguments.target)?;
    let options = options_with_progress_bar()?.hard_links(arguments.hard_links).local_only(arguments.local_only);
    let options = options.allow_partial(arguments.partial);
    let report = log.backup_with(&arguments.target, &options).map_err(store::suggest_local_only)?;
    // This removes the progress bar.
    drop(options);
    out.text(format_args!(
        "backed up {} to {}: copied {} of {}",
        plural(report.end_offsets.len(), "partition"),
        arguments.target.display(),
        ByteSize(report.copied_bytes),
        ByteSize(report.size_bytes)
    ))?;
    let summary = json!({
        "partitions": report.end_offsets.len(),
        "size_bytes": report.size_bytes,
        "copied_bytes": report.copied_bytes,
    });
    print_with_gaps(summary, &report, out)?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the offsets and partitions that the backup lacks. For JSON, adds them to `summary`, and prints the result.
pub(crate) fn print_with_gaps(mut summary: Value, report: &BackupReport, out: Output) -> Result<()> {
    let missing: Vec<_> = report.missing_partitions.iter().map(ToString::to_string).collect();
    let out_of_sync: Vec<_> = report.out_of_sync_partitions.iter().map(ToString::to_string).collect();
    store::print_offsets("omitted", &report.omitted_offsets, out)?;
    summary["omitted_offsets"] = store::offsets_to_json(&report.omitted_offsets);
    summary["unconfirmed_offsets"] = store::offsets_to_json(&report.unconfirmed_offsets);
    summary["missing_partitions"] = json!(missing);
    summary["out_of_sync_partitions"] = json!(out_of_sync);
    out.json(&summary)?;
    directory::warn_of_unconfirmed(&report.unconfirmed_offsets);
    if !out_of_sync.is_empty() {
        note(format_args!(
            "warning: the backup is partial, and may lack the latest records of {}",
            out_of_sync.join(", ")
        ));
    }
    if !missing.is_empty() {
        note(format_args!("warning: the backup is partial, and lacks all records of {}", missing.join(", ")));
    }
    Ok(())
}

/// Returns options that show a progress bar until they are dropped. The bar counts partitions, because the size of the
/// changes is not known in advance.
pub(crate) fn options_with_progress_bar() -> Result<BackupOptions> {
    let style = ProgressStyle::with_template("copying [{wide_bar}] {pos} of {len} partitions, {msg}")?;
    let bar = progress_bar("").with_style(style.progress_chars("=> "));
    let options = BackupOptions::new().on_progress(move |progress| {
        bar.set_length(progress.total);
        bar.set_position(bar.position().max(progress.done));
        bar.set_message(ByteSize(progress.copied_bytes).to_string());
    });
    Ok(options)
}
