//! `taffrail consume`: prints records.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::{Duration, Instant};

use taffrail::partition::ReadOnlyPartition;
use taffrail::record::RecordView;
use taffrail::tools::ReadOnlyLog;
use taffrail::types::IsolationLevel;
use taffrail::{Offset, ReadOptions, TopicPartition};

use crate::arguments::selection::{POSITION_HELP, Position, Selector};
use crate::output::{Output, escape, format_time, record_json};
use crate::store::Store;
use crate::{Result, directory};

/// The time that `--follow` sleeps when no partition has new records.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The interval at which `--follow` looks for new partitions.
const METADATA_INTERVAL: Duration = Duration::from_secs(1);

/// Print records, without joining a group or committing offsets
///
/// Each line has the topic, partition, offset, time (RFC 3339, in UTC), key, value, and any headers as NAME=VALUE,
/// separated by tabs. Null is printed as -. Control characters and binary data are escaped, as in \n and \xff.
#[derive(Debug, clap::Args)]
#[command(after_help = POSITION_HELP)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The records to read: TOPIC, TOPIC:PARTITION or TOPIC:PARTITION@OFFSET
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<Source>,
    /// Where to start in the sources that have no offset
    #[arg(long, value_name = "POSITION", default_value = "earliest")]
    from: Position,
    /// Wait for new records at the end of the log
    #[arg(short, long)]
    follow: bool,
    /// Stop after this many records
    #[arg(short = 'n', long, value_name = "COUNT")]
    max_records: Option<u64>,
    /// Print only the values, unescaped, each followed by a newline; skips tombstones
    #[arg(long, conflicts_with = "json")]
    values: bool,
    /// Include the records of open and aborted transactions
    #[arg(long)]
    uncommitted: bool,
    #[command(flatten)]
    store: Store,
}

#[derive(Clone, Debug)]
struct Source {
    selector: Selector,
    offset: Option<Offset>,
}

impl FromStr for Source {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((selector, offset)) = text.split_once('@') else {
            return Ok(Self { selector: text.parse()?, offset: None });
        };
        let selector: Selector = selector.parse()?;
        if selector.partition.is_none() {
            return Err(format!("an offset requires a partition: {}:PARTITION@OFFSET", selector.topic));
        }
        let offset = offset.parse().map_err(|_| format!("the offset must be a number, got {offset:?}"))?;
        Ok(Self { selector, offset: Some(Offset(offset)) })
    }
}

type Readers = BTreeMap<TopicPartition, ReadOnlyPartition>;

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let log = directory::open_read_only(&arguments.dir, &arguments.store)?;
    let mut readers = Readers::new();
    add_readers(&log, &arguments.sources, arguments.from, &mut readers)?;
    let remaining = arguments.max_records.unwrap_or(u64::MAX);
    let mut printer = Printer { arguments, json: out.json, stdout: BufWriter::new(io::stdout().lock()), remaining };
    if arguments.follow {
        follow(&log, readers, &mut printer)?;
    } else {
        let mut unconfirmed = BTreeMap::new();
        for (name, reader) in &mut readers {
            let invisible = print_to_end(reader, &mut printer)?;
            if log.is_cluster_node() && printer.remaining > 0 && !invisible.is_empty() {
                unconfirmed.insert(name.clone(), invisible);
            }
        }
        directory::warn_of_unconfirmed(&unconfirmed);
    }
    Ok(ExitCode::SUCCESS)
}

/// Adds a reader for each partition of `sources` that has none yet. An explicit offset takes precedence over `from`.
fn add_readers(log: &ReadOnlyLog, sources: &[Source], from: Position, readers: &mut Readers) -> Result<()> {
    let (with_offset, others): (Vec<_>, Vec<_>) = sources.iter().partition(|source| source.offset.is_some());
    for source in with_offset.into_iter().chain(others) {
        for mut reader in source.selector.open(log)? {
            let Entry::Vacant(entry) = readers.entry(reader.name().clone()) else { continue };
            let position = match source.offset {
                Some(offset) => Position::Offset(offset),
                None => from,
            };
            // Do not seek to the earliest offset. The first read then starts at the current log start offset, whereas
            // an offset resolved now could be deleted by retention before that read.
            if !matches!(position, Position::Earliest) {
                let offset = position.resolve(&mut reader)?;
                reader.seek(offset);
            }
            entry.insert(reader);
        }
    }
    Ok(())
}

/// Returns the offsets that were above the high watermark, and that were therefore not printed.
fn print_to_end(reader: &mut ReadOnlyPartition, printer: &mut Printer<'_>) -> Result<Range<Offset>> {
    // Stop at the current end, so that a fast writer cannot keep the command running.
    let status = reader.status()?;
    let mut end = status.high_watermark;
    let mut has_skipped_offsets = false;
    loop {
        let progress = printer.print_next(reader)?;
        has_skipped_offsets |= progress == Progress::SkippedOffsets;
        let position = reader.position().unwrap_or_default();
        if position >= end && has_skipped_offsets {
            // A running log may have compacted those offsets since the start. The records that replace them are in the
            // sealed segments.
            end = reader.segments()?.last().map_or(end, |active| active.base_offset);
            has_skipped_offsets = false;
        }
        if progress == Progress::None || position >= end {
            return Ok(position.max(status.high_watermark)..status.log_end_offset);
        }
    }
}

fn follow(log: &ReadOnlyLog, mut readers: Readers, printer: &mut Printer<'_>) -> Result<()> {
    let mut last_refresh = Instant::now();
    while printer.remaining > 0 {
        let mut is_idle = true;
        for reader in readers.values_mut() {
            let progress = printer.print_next(reader)?;
            if progress != Progress::None {
                is_idle = false;
            }
        }
        if is_idle {
            std::thread::sleep(POLL_INTERVAL);
        }
        if last_refresh.elapsed() >= METADATA_INTERVAL {
            add_readers(log, &printer.arguments.sources, Position::Earliest, &mut readers)?;
            last_refresh = Instant::now();
        }
    }
    Ok(())
}

/// How one read has moved a reader's position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    None,
    Advanced,
    /// The read has passed offsets whose records were removed.
    SkippedOffsets,
}

struct Printer<'a> {
    arguments: &'a Arguments,
    json: bool,
    stdout: BufWriter<io::StdoutLock<'static>>,
    /// The number of records that may still be printed.
    remaining: u64,
}

impl Printer<'_> {
    /// Reads once and prints the records.
    fn print_next(&mut self, reader: &mut ReadOnlyPartition) -> Result<Progress> {
        if self.remaining == 0 {
            return Ok(Progress::None);
        }
        let isolation =
            if self.arguments.uncommitted { IsolationLevel::ReadUncommitted } else { IsolationLevel::ReadCommitted };
        let position = reader.position();
        let fetched = reader.read(ReadOptions::new().isolation_level(isolation))?;
        let max_records = usize::try_from(self.remaining).unwrap_or(usize::MAX);
        for record in fetched.records().take(max_records) {
            self.print(reader.name(), &record)?;
            self.remaining -= 1;
        }
        self.stdout.flush()?;
        if reader.position() == position {
            return Ok(Progress::None);
        }
        let start = position.unwrap_or(fetched.log_start_offset());
        let stored_records: u64 = fetched.batches().iter().map(|batch| u64::from(batch.header().record_count())).sum();
        let has_all_offsets = start.0 + stored_records >= fetched.next_offset().0;
        Ok(if has_all_offsets { Progress::Advanced } else { Progress::SkippedOffsets })
    }

    fn print(&mut self, partition: &TopicPartition, record: &RecordView<'_>) -> io::Result<()> {
        let out = &mut self.stdout;
        if self.json {
            write!(out, "{}", record_json::format(partition, record))?;
        } else if self.arguments.values {
            let Some(value) = record.value() else { return Ok(()) };
            out.write_all(value)?;
        } else {
            let timestamp = match record.timestamp() {
                Some(timestamp) => format_time(timestamp),
                None => "-".to_owned(),
            };
            write!(out, "{}\t{}\t{}\t{timestamp}", partition.topic, partition.partition, record.offset())?;
            write!(out, "\t{}\t{}", format_field(record.key()), format_field(record.value()))?;
            for header in record.headers() {
                write!(out, "\t{}={}", escape(header.name()), format_field(header.value()))?;
            }
        }
        writeln!(out)
    }
}

fn format_field(bytes: Option<&[u8]>) -> String {
    match bytes {
        None => "-".to_owned(),
        // Distinguishes a hyphen from null.
        Some(b"-") => r"\x2d".to_owned(),
        Some(bytes) => escape(bytes),
    }
}
