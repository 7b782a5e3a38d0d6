//! `taffrail repair`: makes a corrupt log usable again.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde_json::{Value, json};
use taffrail::Log;
use taffrail::tools::verify::{LostSettings, RepairMode, RepairReport};

use crate::arguments::settings;
use crate::output::{Output, exit_code, note, note_dry_run};
use crate::store::Store;
use crate::verify::{manual_remedy, problems_to_json, verifier};
use crate::{Result, directory};

/// Make a corrupt log usable again, keeping every intact batch
///
/// The affected files are first copied to DIR/.repair.<n>. Readers skip the offsets that were lost. An interrupted
/// repair can be repeated. The exit status is 1 if a problem remains, or if a dry run finds any problem.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The directory of a log, or of an unmanaged partition
    dir: PathBuf,
    /// Apply the repair
    #[arg(long)]
    write: bool,
    /// Give up damaged records that may be uploaded, instead of downloading them with --store
    #[arg(long)]
    discard_uploaded: bool,
    #[command(flatten)]
    store: Store,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { dir, write, discard_uploaded, store } = arguments;
    if *write {
        directory::check_owner(dir)?;
        if is_backup(dir) {
            return Err(
                "cannot repair a backup; copy it, run `taffrail restore COPY --in-place`, and repair that".into()
            );
        }
    }
    let mode = if *write { RepairMode::Write } else { RepairMode::DryRun };
    let mut verifier = verifier(dir).discard_uploaded(*discard_uploaded);
    if let Some(store) = store.open()? {
        verifier = verifier.object_store(store);
    }
    let report = verifier.repair(mode)?;
    let action = if *write { "repaired" } else { "would repair" };
    for problem in &report.repaired {
        out.text(format_args!("{action}: {problem}"))?;
    }
    print_downloads(&report, arguments, out)?;
    for problem in &report.remaining {
        out.text(format_args!("cannot repair: {problem}"))?;
    }
    let remedies: BTreeSet<_> = report.remaining.iter().filter_map(manual_remedy).collect();
    for remedy in remedies {
        out.text(remedy)?;
    }
    for lost in &report.lost_settings {
        out.text(format_args!("warning: {lost}"))?;
    }
    if let Some(originals) = &report.originals {
        out.text(format_args!("the original files are in {}", originals.display()))?;
    }
    if report.repaired.is_empty() && report.remaining.is_empty() {
        out.text("no problems found")?;
    }
    out.json(&json!({
        "dry_run": !write,
        "repaired": problems_to_json(&report.repaired),
        "remaining": problems_to_json(&report.remaining),
        "discarded_offsets": discarded_offsets_to_json(&report),
        "lost_settings": report.lost_settings.iter().map(lost_settings_to_json).collect::<Value>(),
        "originals": report.originals.as_ref().map(|path| path.to_string_lossy()),
    }))?;
    if !report.remaining.is_empty() && Log::open_read_only(dir).is_ok_and(|log| log.is_cluster_node()) {
        note("note: this is one node of a cluster, which restores its partitions from other replicas while it runs");
    }
    let is_pending = !write && !report.repaired.is_empty();
    if is_pending {
        note_dry_run();
    }
    Ok(exit_code(report.remaining.is_empty() && !is_pending))
}

/// Prints what becomes of the damaged records of tiered partitions.
fn print_downloads(report: &RepairReport, arguments: &Arguments, out: Output) -> Result<()> {
    let (download, discard) =
        if arguments.write { ("downloaded", "discarded") } else { ("would download", "would discard") };
    for (partition, discarded) in &report.discarded_offsets {
        for offsets in discarded {
            out.text(format_args!("{discard}: offsets {}..{} of {partition}", offsets.start, offsets.end))?;
        }
        if arguments.store.is_given() {
            let which = if discarded.is_empty() { "all" } else { "any other" };
            out.text(format_args!("{download}: {which} damaged records of {partition}"))?;
        }
    }
    Ok(())
}

fn discarded_offsets_to_json(report: &RepairReport) -> Value {
    let mut partitions = serde_json::Map::new();
    for (partition, discarded) in &report.discarded_offsets {
        let ranges = discarded.iter().map(|offsets| json!({"start": offsets.start.0, "end": offsets.end.0}));
        partitions.insert(partition.to_string(), ranges.collect());
    }
    partitions.into()
}

/// Returns `false` if `directory` is not a backup, or is too damaged to tell.
fn is_backup(directory: &Path) -> bool {
    let Ok(log) = Log::open_read_only(directory) else { return false };
    matches!(log.backup_info(), Ok(Some(_)))
}

fn lost_settings_to_json(lost: &LostSettings) -> Value {
    json!({"topic": lost.topic, "last_known": lost.last_known.as_ref().map(settings::to_json)})
}
