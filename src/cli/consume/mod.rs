//! `taffrail consume`: prints records.

mod tail;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::{Duration, Instant};

use taffrail::record::RecordView;
use taffrail::types::IsolationLevel;
use taffrail::{Offset, TopicPartition};

use self::tail::Filter;
use crate::arguments::quantity::parse_integer;
use crate::arguments::selection::{POSITION_HELP, Position, Selector};
use crate::backend::{Access, Backend, Location, Topic};
use crate::output::{Output, escape, format_time, record_json};
use crate::{Result, directory};

/// The time that `--follow` sleeps when no partition has new records.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The interval at which `--follow` looks for new partitions.
const METADATA_INTERVAL: Duration = Duration::from_secs(1);

/// Print records, without joining a group or committing offsets
///
/// Each line has the topic, partition, offset, time (RFC 3339, in UTC), key, value, and any headers as NAME=VALUE,
/// separated by tabs. Null is printed as -. Control characters and binary data are escaped, as in \n and \xff.
///
/// The options apply in this order: --from and --until, then --key, then --last, and then -n.
#[derive(Debug, clap::Args)]
#[command(after_help = POSITION_HELP)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: Location,
    /// The records to read: TOPIC, TOPIC:PARTITION or TOPIC:PARTITION@OFFSET
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<Source>,
    /// Where to start in the sources that have no offset
    #[arg(long, value_name = "POSITION", default_value = "earliest")]
    from: Position,
    /// Stop before this position in each partition
    #[arg(long, value_name = "POSITION", conflicts_with = "follow")]
    until: Option<Position>,
    /// Print only the records with exactly this key
    #[arg(long)]
    key: Option<OsString>,
    /// Print only the last records; between partitions, the timestamps decide which are last
    #[arg(long, value_name = "COUNT", value_parser = parse_integer::<usize>)]
    last: Option<usize>,
    /// Wait for new records at the end of the log
    #[arg(short, long)]
    follow: bool,
    /// Stop after this many records
    #[arg(short = 'n', long, value_name = "COUNT", value_parser = parse_integer::<u64>)]
    max_records: Option<u64>,
    /// Print only the values, unescaped, each followed by a newline; skips tombstones
    #[arg(long, conflicts_with = "json")]
    values: bool,
    /// Include the records of open and aborted transactions
    #[arg(long)]
    uncommitted: bool,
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
        let offset =
            parse_integer(offset).map_err(|error| format!("the offset must be a number, got {offset:?}: {error}"))?;
        Ok(Self { selector, offset: Some(Offset(offset)) })
    }
}

/// The partitions to read, each with the offset at which to stop if the options give one.
type Ends = BTreeMap<TopicPartition, Option<Offset>>;

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    check_range(arguments)?;
    let log = &mut *arguments.location.open(Access::ReadRecords)?;
    let isolation = if arguments.uncommitted { IsolationLevel::ReadUncommitted } else { IsolationLevel::ReadCommitted };
    let filter = Filter { isolation, key: arguments.key.as_deref().map(OsStr::as_encoded_bytes) };
    let mut ends = Ends::new();
    add_partitions(log, arguments, arguments.from, &mut ends)?;
    if let Some(count) = arguments.last {
        seek_to_last(log, &mut ends, filter, count)?;
    }
    let remaining = arguments.max_records.unwrap_or(u64::MAX);
    let stdout = BufWriter::new(io::stdout().lock());
    let mut printer = Printer { arguments, filter, json: out.json, stdout, remaining };
    if arguments.follow {
        follow(log, ends, &mut printer)?;
        return Ok(ExitCode::SUCCESS);
    }
    // The directory of a cluster's node can have committed records above its stored high watermark. They are not
    // printed, so warn about them, unless -n or --until has limited the output anyway.
    let mut unconfirmed = BTreeMap::new();
    for (name, end) in ends {
        let unconfirmed_offsets = print_to_end(log, &name, end, &mut printer)?;
        let wants_all_records = printer.remaining > 0 && arguments.until.is_none();
        if log.has_outdated_high_watermarks() && wants_all_records && !unconfirmed_offsets.is_empty() {
            unconfirmed.insert(name, unconfirmed_offsets);
        }
    }
    directory::warn_of_unconfirmed(&unconfirmed);
    Ok(ExitCode::SUCCESS)
}

fn check_range(arguments: &Arguments) -> Result<()> {
    let is_reversed = match (arguments.from, arguments.until) {
        (Position::Time(from), Some(Position::Time(until))) => from > until,
        (Position::Offset(from), Some(Position::Offset(until))) => from > until,
        _ => false,
    };
    if is_reversed { Err("--from is after --until; swap them".into()) } else { Ok(()) }
}

/// Adds each partition of the sources that is not in `ends` yet, and seeks to its start. An explicit offset takes
/// precedence over `from`.
fn add_partitions(log: &mut dyn Backend, arguments: &Arguments, from: Position, ends: &mut Ends) -> Result<()> {
    let (with_offset, others): (Vec<_>, Vec<_>) = arguments.sources.iter().partition(|source| source.offset.is_some());
    for source in with_offset.into_iter().chain(others) {
        for partition in log.select(&source.selector)? {
            let Entry::Vacant(entry) = ends.entry(partition) else { continue };
            let position = source.offset.map_or(from, Position::Offset);
            // Do not seek to the earliest offset. The first read then starts at the current log start offset, whereas
            // an offset resolved now could be deleted by retention before that read.
            if !matches!(position, Position::Earliest) {
                let offset = log.resolve(entry.key(), position)?;
                log.seek(entry.key(), offset)?;
            }
            let end = arguments.until.map(|until| log.resolve(entry.key(), until)).transpose()?;
            entry.insert(end);
        }
    }
    Ok(())
}

/// Seeks to the last `count` records. Also limits `ends` to the current ends of the partitions, so that records that
/// are appended later do not exceed `count`.
fn seek_to_last(log: &mut dyn Backend, ends: &mut Ends, filter: Filter<'_>, count: usize) -> Result<()> {
    let mut ranges = BTreeMap::new();
    for (partition, until) in ends {
        let status = log.status(partition)?;
        let start = log.position(partition).unwrap_or_default().max(status.log_start_offset);
        let end = status.visible_end(filter.isolation).min(until.unwrap_or(Offset::MAX));
        *until = Some(end);
        ranges.insert(partition.clone(), start..end);
    }
    for (partition, start) in tail::find_starts(log, &ranges, filter, count)? {
        log.seek(&partition, start)?;
    }
    Ok(())
}

/// Prints a partition up to `until` or its current end. Returns the offsets that were not printed because they were
/// above the high watermark.
fn print_to_end(
    log: &mut dyn Backend,
    partition: &TopicPartition,
    until: Option<Offset>,
    printer: &mut Printer<'_>,
) -> Result<Range<Offset>> {
    // Stop at the current end, so that a fast writer cannot keep the command running.
    let status = log.status(partition)?;
    let mut end = status.high_watermark.min(until.unwrap_or(Offset::MAX));
    let mut has_skipped_offsets = false;
    loop {
        let progress = printer.print_next(log, partition, until)?;
        has_skipped_offsets |= progress == Progress::SkippedOffsets;
        let position = log.position(partition).unwrap_or_default();
        if position >= end && has_skipped_offsets && until.is_none() {
            // A running log may have compacted the skipped offsets since this function read the status. Suppose that
            // `end` is 100, and that compaction has removed offset 40 in favour of offset 120, which has the same key.
            // Stopping at 100 would omit that key. Compaction does not use the active segment, so read up to its start.
            end = log.segments(partition)?.last().map_or(end, |active| active.base_offset);
            has_skipped_offsets = false;
        }
        if progress == Progress::Unchanged || position >= end {
            // The reads can have passed the high watermark in `status`, because it may have advanced since.
            let first_unconfirmed = position.max(status.high_watermark);
            return Ok(first_unconfirmed..status.log_end_offset);
        }
    }
}

fn follow(log: &mut dyn Backend, mut partitions: Ends, printer: &mut Printer<'_>) -> Result<()> {
    let arguments = printer.arguments;
    let names: BTreeSet<_> = arguments.sources.iter().map(|source| &source.selector.topic).collect();
    while printer.remaining > 0 {
        let topics: Vec<_> = names.iter().map(|name| log.topic(name)).collect::<Result<_>>()?;
        let refresh_at = Instant::now() + METADATA_INTERVAL;
        while printer.remaining > 0 && Instant::now() < refresh_at {
            let mut is_idle = true;
            for partition in partitions_to_read(log, &topics, &partitions, printer.filter.isolation)? {
                let progress = printer.print_next(log, &partition, None)?;
                is_idle &= progress == Progress::Unchanged;
            }
            if is_idle {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        // A partition that was created after the command started has only new records, so `--from` does not apply.
        add_partitions(log, arguments, Position::Earliest, &mut partitions)?;
    }
    Ok(())
}

/// Returns those `partitions` that are not known to be at their end. This needs only one request for each topic.
fn partitions_to_read(
    log: &mut dyn Backend,
    topics: &[Topic],
    partitions: &Ends,
    isolation: IsolationLevel,
) -> Result<Vec<TopicPartition>> {
    let mut to_read = Vec::new();
    for topic in topics {
        for (&index, status) in topic.partitions.iter().zip(log.statuses(topic)?) {
            let partition = TopicPartition::from((&topic.name, index));
            // If the status is an error, read the partition anyway. The read waits for a leader, or reports the error.
            let is_at_end = status.is_ok_and(|status| log.position(&partition) == Some(status.visible_end(isolation)));
            if partitions.contains_key(&partition) && !is_at_end {
                to_read.push(partition);
            }
        }
    }
    Ok(to_read)
}

/// How one read has moved a reader's position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Unchanged,
    Advanced,
    /// The read has passed offsets whose records were removed.
    SkippedOffsets,
}

struct Printer<'a> {
    arguments: &'a Arguments,
    filter: Filter<'a>,
    json: bool,
    stdout: BufWriter<io::StdoutLock<'static>>,
    /// The number of records that may still be printed.
    remaining: u64,
}

impl Printer<'_> {
    /// Reads once, and prints the matching records below `until`.
    fn print_next(
        &mut self,
        log: &mut dyn Backend,
        partition: &TopicPartition,
        until: Option<Offset>,
    ) -> Result<Progress> {
        if self.remaining == 0 {
            return Ok(Progress::Unchanged);
        }
        let filter = self.filter;
        let position = log.position(partition);
        let fetched = log.read(partition, filter.isolation)?;
        let max_records = usize::try_from(self.remaining).unwrap_or(usize::MAX);
        let wanted = fetched.records().take_while(|record| until.is_none_or(|end| record.offset() < end));
        for record in wanted.filter(|record| filter.matches(record)).take(max_records) {
            self.print(partition, &record)?;
            self.remaining -= 1;
        }
        self.stdout.flush()?;
        if log.position(partition) == position {
            return Ok(Progress::Unchanged);
        }
        // If a read advances from offset 10 to 20, and its batches have only 7 records, 3 records were removed.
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
