//! `taffrail verify`: checks the files of a log.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bytesize::ByteSize;
use serde_json::{Value, json};
use taffrail::Log;
use taffrail::tools::verify::{Problem, ProblemKind, Verifier};

use crate::output::{Output, exit_code, plural, progress_bar};
use crate::path_kind::{self, PathKind, quote};
use crate::store::{self, Store};
use crate::{Result, directory};

/// Check every batch, index and checkpoint for corruption
///
/// With --store, every uploaded object is downloaded and checked too. The exit status is 1 if a problem is found.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The directory of a log, a backup, a Kafka broker or one partition
    dir: PathBuf,
    /// Also decompress and parse the records, which is slower
    #[arg(long)]
    decode: bool,
    #[command(flatten)]
    store: Store,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let mut verifier = verifier(&arguments.dir).decode_records(arguments.decode);
    if let Some(store) = arguments.store.open()? {
        verifier = verifier.object_store(store);
    }
    let report = verifier.verify()?;
    if let Ok(log) = Log::open_read_only(&arguments.dir) {
        directory::note_backup(&log)?;
    }
    let partitions = report.partitions.len();
    let records: u64 = report.partitions.iter().map(|partition| partition.records).sum();
    let bytes: u64 = report.partitions.iter().map(|partition| partition.bytes).sum();
    out.text(format_args!(
        "checked {} with {} ({}), including internal topics",
        plural(partitions, "partition"),
        plural(records, "record"),
        ByteSize(bytes)
    ))?;
    if arguments.store.is_given() {
        out.text(format_args!("checked {} in the object store", ByteSize(report.remote_bytes)))?;
    }
    store::print_offsets("objects not checked without --store", &report.unchecked_offsets, out)?;
    for problem in &report.problems {
        out.text(format_args!("problem: {problem}"))?;
    }
    match report.problems.len() {
        0 => out.text("no problems found")?,
        count => out.text(format_args!("problems found: {count}"))?,
    }
    print_next_steps(&arguments.dir, &arguments.store, &report.problems, out)?;
    let problems = problems_to_json(&report.problems);
    out.json(&json!({
        "partitions": partitions,
        "records": records,
        "size_bytes": bytes,
        "remote_size_bytes": report.remote_bytes,
        "unchecked_offsets": store::offsets_to_json(&report.unchecked_offsets),
        "problems": problems,
    }))?;
    Ok(exit_code(report.problems.is_empty()))
}

/// Prints what to do about the problems that were found in `path`.
pub(crate) fn print_next_steps(path: &Path, store: &Store, problems: &[Problem], out: Output) -> Result<()> {
    let repair = repair_advice(path, store);
    let steps: BTreeSet<_> = problems.iter().map(|problem| manual_remedy(problem).unwrap_or(&repair)).collect();
    for step in steps {
        out.text_or_note(step)?;
    }
    Ok(())
}

pub(crate) const UNSUPPORTED_REMEDY: &str =
    "read the data with the program that wrote it; `repair` leaves it unchanged";

/// Says what to do about a kind of problem that `taffrail repair` never fixes. Returns `None` for the other kinds.
pub(crate) const fn manual_remedy(problem: &Problem) -> Option<&'static str> {
    match problem.kind {
        ProblemKind::Directory => Some("restore or move the directory by hand; `repair` leaves it unchanged"),
        ProblemKind::Unsupported => Some(UNSUPPORTED_REMEDY),
        ProblemKind::UserMetadata => Some("have the application set its user metadata; `repair` cannot restore it"),
        ProblemKind::ObjectStore => Some("check --store, or restore the objects; `repair` does not change the store"),
        _ => None,
    }
}

/// Says how to repair corruption in `path`.
pub(crate) fn repair_advice(path: &Path, store: &Store) -> String {
    let root = path_kind::root(path);
    let kind = PathKind::of(&root);
    let root = quote(&root);
    let repair = format!("taffrail repair {root}{}", store.to_flag());
    match kind {
        PathKind::StandaloneLog | PathKind::Partition => {
            format!("run `{repair}` to see what a repair would change, and add --write to apply it")
        }
        PathKind::ClusterNode => format!(
            "while the node runs, `taffrail cluster verify` repairs its replicas from other nodes; if it is stopped, \
             run `{repair}`"
        ),
        PathKind::Backup => String::from(
            "back up to a new directory; if the log is lost, copy this backup, and run \
             `taffrail restore COPY --in-place` and `taffrail repair COPY`",
        ),
        PathKind::KafkaBroker => {
            format!("to repair a copy, run `taffrail import NEW --from {root}` and `taffrail repair NEW`")
        }
        PathKind::Segment | PathKind::OtherFile | PathKind::Unknown => {
            "run `taffrail repair` on the log or the unmanaged partition that the damaged file belongs to".to_owned()
        }
    }
}

/// Returns a verifier that shows a progress bar.
pub(crate) fn verifier(directory: &Path) -> Verifier<'static> {
    let bar = progress_bar("checking");
    Verifier::new(directory).on_progress(move |progress| {
        bar.set_length(progress.total);
        bar.set_position(progress.done);
    })
}

pub(crate) fn problems_to_json(problems: &[Problem]) -> Value {
    problems.iter().map(problem_to_json).collect()
}

fn problem_to_json(problem: &Problem) -> Value {
    let kind = match problem.kind {
        ProblemKind::Records => "records",
        ProblemKind::Metadata => "metadata",
        ProblemKind::DerivedFile => "derived_file",
        ProblemKind::Directory => "directory",
        ProblemKind::Unsupported => "unsupported",
        ProblemKind::ObjectStore => "object_store",
        _ => "other",
    };
    json!({
        "kind": kind,
        "path": problem.path.to_string_lossy(),
        "position": problem.position,
        "offsets": problem.offsets.as_ref().map(|offsets| json!({"start": offsets.start.0, "end": offsets.end.0})),
        "description": problem.description,
    })
}
