//! Dumps the segments, batches and index entries of a partition directory, and reports any problems.
//!
//! ```text
//! cargo run --release --example inspect -- DIR                    # human-readable output
//! cargo run --release --example inspect -- DIR --json             # one line of JSON per batch
//! cargo run --release --example inspect -- DIR --export TARGET    # copy for a Kafka broker
//! cargo run --release --example inspect                           # inspect a generated partition
//! ```
//!
//! The inspected directory is never locked, modified or repaired. It may belong to a Kafka broker, be open in another
//! process, or be corrupt. The exit status is non-zero if a problem is found.
//!
//! To move a topic to a Kafka broker:
//!
//! 1. Close the log.
//! 2. Create the topic on the broker with the same partition count, then stop the broker.
//! 3. Export each `<log>/<topic>-<partition>` to `<log.dir>/<topic>-<partition>`.
//! 4. Start the broker.
//!
//! The other direction needs no tool: a log imports a copy of a broker's partition directory as is.

#[path = "shared/inspect/mod.rs"]
pub(crate) mod inspect;
#[path = "shared/program.rs"]
pub(crate) mod program;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use inspect::{Event, Printer, batch_as_json};
use program::AppResult;
use taffrail::record::RecordView;
use taffrail::types::Compression;
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record, Timestamp};

pub(crate) const USAGE: &str = "\
usage: inspect [DIR [--json | --export TARGET]]

Dumps the partition directory DIR, or a generated sample partition.
--json prints one JSON object per batch.
--export copies the partition to TARGET for use by a Kafka broker.

DIR is never modified. The exit status is non-zero if a problem is found.";

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), try_main)
}

pub(crate) fn try_main(arguments: Vec<String>) -> AppResult<ExitCode> {
    let (mut directory, mut json, mut target) = (None, false, None);
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--json" => json = true,
            "--export" => target = Some(PathBuf::from(arguments.next().ok_or("--export needs a directory")?)),
            flag if flag.starts_with('-') => return Err(format!("unknown flag {flag}; see --help").into()),
            other => directory = Some(PathBuf::from(other)),
        }
    }
    match (directory, target) {
        (None, None) if !json => run_demo(),
        (None, _) => Err("missing partition directory; see --help".into()),
        (Some(directory), Some(target)) => export(&directory, &target),
        (Some(directory), None) if json => print_json(&directory),
        (Some(directory), None) => print_text(&directory),
    }
}

fn exit_code(is_valid: bool) -> ExitCode {
    if is_valid { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_text(directory: &Path) -> AppResult<ExitCode> {
    let mut printer = Printer::new(io::BufWriter::new(io::stdout().lock()));
    let summary = inspect::inspect(directory, |event| printer.print_event(&event))?;
    printer.finish(&summary)?;
    Ok(exit_code(summary.problems.is_empty()))
}

/// Prints batches to stdout and problems to stderr.
fn print_json(directory: &Path) -> AppResult<ExitCode> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let mut result = Ok(());
    let summary = inspect::inspect(directory, |event| {
        if let (Event::Batch { segment, position, batch }, Ok(())) = (event, &result) {
            result = writeln!(out, "{}", batch_as_json(segment, position, &batch));
        }
    })?;
    result?;
    out.flush()?;
    for problem in &summary.problems {
        eprintln!("problem: {problem}");
    }
    Ok(exit_code(summary.problems.is_empty()))
}

fn export(directory: &Path, target: &Path) -> AppResult<ExitCode> {
    let mut out = io::stdout();
    for note in inspect::export(directory, target)? {
        writeln!(out, "{note}")?;
    }
    writeln!(out, "copied {} to {}", directory.display(), target.display())?;
    Ok(ExitCode::SUCCESS)
}

/// An owned copy of a record, for comparing written and read records.
#[derive(Debug, PartialEq, Eq)]
struct OwnedRecord {
    offset: Offset,
    timestamp: Option<Timestamp>,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

impl OwnedRecord {
    fn from_view(record: &RecordView<'_>) -> Self {
        let owned = |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec);
        let headers = record.headers().map(|header| (header.name().to_vec(), owned(header.value())));
        Self {
            offset: record.offset(),
            timestamp: record.timestamp(),
            key: owned(record.key()),
            value: owned(record.value()),
            headers: headers.collect(),
        }
    }
}

/// Writes a small partition, inspects it while it is still open, and checks that the records match.
fn run_demo() -> AppResult<ExitCode> {
    let temp_dir = tempfile::tempdir()?;
    let directory = temp_dir.path().join("orders-0");
    let partition = Partition::open(&directory, PartitionConfig::new().index_interval_bytes(512))?;
    let (mut batches, mut written) = (0, Vec::new());
    for (batch_index, codec) in enabled_codecs().into_iter().cycle().take(10).enumerate() {
        let mut batch = BatchBuilder::new().compression(codec);
        fill_batch(&mut batch, batch_index, partition.log_end_offset(), &mut written)?;
        partition.append(&mut batch)?.wait()?;
        batches += 1;
        if batch_index == 5 {
            partition.roll()?;
        }
    }

    let (mut read_batches, mut read) = (0, Vec::new());
    let mut printer = Printer::new(io::stdout().lock());
    let summary = inspect::inspect(&directory, |event| {
        printer.print_event(&event);
        if let Event::Batch { batch, .. } = event {
            read_batches += 1;
            read.extend(batch.records().map(|record| OwnedRecord::from_view(&record)));
        }
    })?;
    printer.finish(&summary)?;
    if read_batches != batches || read != written || !summary.problems.is_empty() {
        return Err("the records read differ from the records written".into());
    }
    writeln!(io::stdout(), "read {read_batches} batches with {} records: all match the records written", read.len())?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the codecs enabled by Cargo features.
fn enabled_codecs() -> Vec<Compression> {
    let codecs = [
        (true, Compression::None),
        (cfg!(feature = "gzip"), Compression::Gzip),
        (cfg!(feature = "snappy"), Compression::Snappy),
        (cfg!(feature = "lz4"), Compression::Lz4),
        (cfg!(feature = "zstd"), Compression::Zstd),
    ];
    codecs.into_iter().filter_map(|(is_enabled, codec)| is_enabled.then_some(codec)).collect()
}

/// Adds four records with keys and headers, one without a key, and a tombstone.
fn fill_batch(
    batch: &mut BatchBuilder,
    batch_index: usize,
    base_offset: Offset,
    written: &mut Vec<OwnedRecord>,
) -> AppResult<()> {
    let first_time = 1_700_000_000_000 + 1000 * i64::try_from(batch_index)?;
    for (index, time) in (0..6_u64).zip(first_time..) {
        let (key, value) = (format!("order-{index}"), format!("state {batch_index} of order {index}, ").repeat(8));
        let (offset, timestamp) = (base_offset.plus(index), Timestamp(time));
        let record = match index {
            4 => Record::new(&value),
            5 => Record::tombstone(&key),
            _ => Record::new(&value).key(&key).header("source", "web").null_header("trace"),
        };
        batch.push(&record.timestamp(timestamp))?;
        let with_headers = index < 4;
        written.push(OwnedRecord {
            offset,
            timestamp: Some(timestamp),
            key: (index != 4).then(|| key.into_bytes()),
            value: (index != 5).then(|| value.into_bytes()),
            headers: if with_headers {
                vec![(b"source".to_vec(), Some(b"web".to_vec())), (b"trace".to_vec(), None)]
            } else {
                Vec::new()
            },
        });
    }
    Ok(())
}
