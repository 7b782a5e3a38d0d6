//! `taffrail dump`: prints the files of a partition without locking, modifying or repairing them.
//!
//! [`scan`] makes one pass over the segments and emits [`Event`]s in offset order. The `text` and `json` modules format
//! the events.

mod directory;
mod json;
mod text;

use std::io::{self, BufWriter, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use taffrail::record::{Batch, BatchHeader, Batches};
use taffrail::segment::{
    AbortedTransaction, FileScan, IndexEntry, ReadBounds, Region, TimeIndex, TimeIndexEntry, TxnIndex,
};
use taffrail::storage::{FileStorage, Storage as _, StorageFile};
use taffrail::{Error, Offset, OffsetIndex};

use crate::arguments::selection::Selector;
use crate::output::{Output, exit_code, note};
use crate::path_kind::{self, PathKind, quote};
use crate::store::Store;
use crate::{Result, verify};
use directory::{PartitionFiles, SegmentFile};

/// The largest decompressed size of a batch. A partition's directory does not have its topic's limit.
const MAX_DECOMPRESSED_BYTES: usize = i32::MAX as usize;
const LEGACY_FORMAT: &str = "the message format of Kafka before 0.11 is not supported";
const OFFSET_ENTRY_BYTES: usize = 8;
const TIME_ENTRY_BYTES: usize = 12;
const TXN_ENTRY_BYTES: usize = 34;

/// Print the segments, batches and index entries of a partition, or of one .log file
///
/// The partition may be corrupt, or belong to a Kafka broker. With --json, each line is a batch with its records, whose
/// keys and values are in hex. The exit status is 1 if a problem is found. For a single file, only the batches are
/// checked, and not the indexes.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The directory of a partition, a segment's .log file, or the directory of a log if TOPIC:PARTITION is given
    path: PathBuf,
    /// The partition within the log
    #[arg(value_name = "TOPIC:PARTITION", value_parser = parse_partition)]
    partition: Option<String>,
}

/// Returns the name of the partition's directory.
fn parse_partition(text: &str) -> Result<String> {
    let Selector { topic, partition } = text.parse()?;
    let partition = partition.ok_or("expected TOPIC:PARTITION")?;
    Ok(format!("{topic}-{partition}"))
}

/// Returns the partition directory or segment file that the arguments select.
fn selected_path(arguments: &Arguments) -> Result<PathBuf> {
    let Arguments { path, partition } = arguments;
    if !path.is_file() {
        if path.exists() && !path.is_dir() {
            let path = path.display();
            return Err(format!("{path} is not a regular file; save its contents as a .log file, and dump that").into());
        }
        // Report a missing or unreadable directory as such.
        path.read_dir().map_err(|error| Error::io("open", path, error))?;
    }
    let problem = match (PathKind::of(path), partition) {
        (PathKind::Segment | PathKind::Partition, None) => return Ok(path.clone()),
        (_, Some(name)) if path.join(name).exists() => return Ok(path.join(name)),
        (PathKind::Segment | PathKind::Partition, Some(_)) => {
            format!("is not a log; omit TOPIC:PARTITION, as in `taffrail dump {}`", quote(path))
        }
        (PathKind::OtherFile, _) => {
            format!("is not named like a segment's .log file; {}", path_kind::advice_for_part(path))
        }
        (PathKind::Unknown, None) => format!("is not a partition; {}", path_kind::advice_for_unknown(path)),
        (_, None) => "is not a partition; add TOPIC:PARTITION to select one".to_owned(),
        (kind, Some(name)) if kind.is_log() => {
            format!("has no partition {name}; see `taffrail topics {}`", quote(path))
        }
        (_, Some(name)) => format!("has no partition {name}; {}", path_kind::advice_for_unknown(path)),
    };
    Err(format!("{} {problem}", path.display()).into())
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let path = selected_path(arguments)?;
    let summary = if path.is_file() { dump_segment(&path, out)? } else { dump_partition(&path, out)? };
    Ok(exit_code(summary.problems.is_empty()))
}

fn dump_partition(directory: &Path, out: Output) -> Result<Summary> {
    let files = PartitionFiles::read(directory)?;
    let mut stdout = BufWriter::new(io::stdout().lock());
    write_event(&mut stdout, &Event::Directory(&files), out)?;
    let mut summary = scan(&files.segments, &mut |event| write_event(&mut stdout, &event, out))?;
    stdout.flush()?;
    let mut report = verify::verifier(&files.path).decode_records(true).verify()?;
    for problem in &mut report.problems {
        problem.path = problem.path.file_name().unwrap_or_default().into();
        summary.problems.push(problem.to_string());
    }
    text::print_summary(&summary, out)?;
    verify::print_next_steps(directory, &Store::default(), &report.problems, out)?;
    Ok(summary)
}

/// The verifier needs a whole partition, so the problems of a single file are those that the scan finds.
fn dump_segment(path: &Path, out: Output) -> Result<Summary> {
    let segment = SegmentFile::read(path)?;
    let name = segment.name.clone();
    let mut stdout = BufWriter::new(io::stdout().lock());
    let mut problems = Vec::new();
    let mut first_zero = None;
    let mut has_legacy_messages = false;
    let totals = scan(&[segment], &mut |event| {
        match &event {
            Event::Corrupt { bytes, reason } => problems.push(format!("{name} at byte {}: {reason}", bytes.start)),
            Event::Undecodable { position, reason, .. } => {
                problems.push(format!("{name} at byte {position}: {reason}"));
            }
            Event::Legacy { bytes } => {
                problems.push(format!("{name} at byte {}: {LEGACY_FORMAT}", bytes.start));
                has_legacy_messages = true;
            }
            Event::Zeros { bytes } => first_zero = Some(bytes.start),
            _ => {}
        }
        write_event(&mut stdout, &event, out)
    })?;
    stdout.flush()?;
    let summary = Summary { problems, ..totals };
    text::print_summary(&summary, out)?;
    if let Some(position) = first_zero {
        note(format_args!(
            "note: the zeros from byte {position} are either preallocated space or lost records; to find out, run \
             `taffrail verify` on the log that the file belongs to"
        ));
    }
    if has_legacy_messages {
        out.text_or_note(verify::UNSUPPORTED_REMEDY)?;
    } else if !summary.problems.is_empty() {
        out.text_or_note(verify::repair_advice(path, &Store::default()))?;
    }
    Ok(summary)
}

fn write_event(stdout: &mut impl io::Write, event: &Event<'_>, out: Output) -> io::Result<()> {
    if out.json { json::write_event(stdout, event) } else { text::write_event(stdout, event) }
}

/// An item found in a partition directory.
#[derive(Debug)]
enum Event<'a> {
    /// The directory listing and metadata files.
    Directory(&'a PartitionFiles),
    /// The start of a segment.
    Segment(&'a SegmentFile),
    /// A valid batch.
    Batch { segment: &'a SegmentFile, position: u64, batch: Batch<'a> },
    /// A batch with a valid checksum whose records cannot be decoded.
    Undecodable { position: u64, header: BatchHeader, reason: String },
    /// Bytes that do not form a valid batch.
    Corrupt { bytes: Range<u64>, reason: String },
    /// Messages in a format of Kafka before 0.11.
    Legacy { bytes: Range<u64> },
    /// Zeros at the end of the file. Only the verifier can tell preallocated space from lost records.
    Zeros { bytes: Range<u64> },
    /// The entries of the segment's indexes. An index that is missing or corrupt has none.
    Indexes { offsets: Vec<IndexEntry>, times: Vec<TimeIndexEntry>, aborted: Vec<AbortedTransaction> },
}

/// Totals for all scanned segments.
#[derive(Debug, Default)]
struct Summary {
    segments: usize,
    batches: u64,
    records: u64,
    /// The offset range that the batches span.
    offsets: Option<Range<Offset>>,
    /// One message per problem found.
    problems: Vec<String>,
}

type OnEvent<'f> = dyn FnMut(Event<'_>) -> io::Result<()> + 'f;

/// Scans segments, calling `on_event` for each item.
fn scan(segments: &[SegmentFile], on_event: &mut OnEvent<'_>) -> Result<Summary> {
    let storage = FileStorage::new();
    let mut summary = Summary::default();
    for segment in segments {
        let opened = storage.open_read_only(&segment.path).map_err(|error| Error::io("open", &segment.path, error));
        let Some(log) = unless_deleted(opened, &segment.path)? else { continue };
        summary.segments += 1;
        on_event(Event::Segment(segment))?;
        scan_segment(segment, &*log, &mut summary, on_event)?;
        on_event(read_indexes(segment))?;
    }
    Ok(summary)
}

/// Returns `None` if reading `path` failed because a running log has deleted it since the directory was listed.
fn unless_deleted<T>(result: taffrail::Result<T>, path: &Path) -> taffrail::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(_) if is_deleted(path) => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_deleted(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

fn read_indexes(segment: &SegmentFile) -> Event<'static> {
    let offset_index = OffsetIndex::from_bytes(segment.base, &read_index_file(segment, "index", OFFSET_ENTRY_BYTES));
    let time_index = TimeIndex::from_bytes(segment.base, &read_index_file(segment, "timeindex", TIME_ENTRY_BYTES));
    let txn_index = TxnIndex::from_bytes(segment.base, &read_index_file(segment, "txnindex", TXN_ENTRY_BYTES));
    Event::Indexes {
        offsets: offset_index.map_or_default(|index| index.entries()),
        times: time_index.map_or_default(|index| index.entries()),
        aborted: txn_index.map_or_default(|index| index.entries()),
    }
}

/// Returns the contents of an index whose entries have `entry_bytes` each, or nothing if it cannot be read.
fn read_index_file(segment: &SegmentFile, extension: &str, entry_bytes: usize) -> Vec<u8> {
    let mut bytes = std::fs::read(segment.path.with_extension(extension)).unwrap_or_default();
    // Remove the trailing zeros with which a broker preallocates its indexes, but keep the last entry whole.
    let used_bytes = match bytes.iter().rposition(|byte| *byte != 0) {
        Some(last_nonzero) => (last_nonzero + 1).next_multiple_of(entry_bytes),
        None => 0,
    };
    bytes.truncate(used_bytes);
    bytes
}

fn scan_segment(
    segment: &SegmentFile,
    log: &dyn StorageFile,
    summary: &mut Summary,
    on_event: &mut OnEvent<'_>,
) -> Result<()> {
    let read_error = |error| Error::io("read", &segment.path, error);
    let index = OffsetIndex::from_bytes(segment.base, &read_index_file(segment, "index", OFFSET_ENTRY_BYTES));
    let mut scan = FileScan::new(log, segment.base, &ReadBounds::default()).map_err(read_error)?;
    // Old Kafka brokers could write offsets more than 2^31 − 1 above the segment's base offset.
    scan.allow_overflow();
    if let Ok(index) = &index {
        scan.set_index(index);
    }
    while let Some((bytes, region)) = scan.next_region().map_err(read_error)? {
        let position = bytes.start;
        match region {
            Region::Batch(header, batch) => match Batches::parse(batch.to_vec().into(), MAX_DECOMPRESSED_BYTES) {
                Ok(batches) => {
                    summary.add_batch(&header);
                    for batch in &batches {
                        on_event(Event::Batch { segment, position, batch })?;
                    }
                }
                Err(Error::InvalidBatch { reason, .. }) => {
                    on_event(Event::Corrupt { bytes, reason: reason.to_string() })?;
                }
                Err(error) => {
                    summary.add_batch(&header);
                    on_event(Event::Undecodable { position, header, reason: error.to_string() })?;
                }
            },
            Region::Corrupt { reason, .. } => on_event(Event::Corrupt { bytes, reason: reason.to_string() })?,
            Region::Legacy => on_event(Event::Legacy { bytes })?,
            Region::Zeros => on_event(Event::Zeros { bytes })?,
            _ => on_event(Event::Corrupt { bytes, reason: "unrecognized data".to_owned() })?,
        }
    }
    Ok(())
}

impl Summary {
    fn add_batch(&mut self, header: &BatchHeader) {
        self.batches += 1;
        self.records += u64::from(header.record_count());
        let start = match &self.offsets {
            Some(offsets) => offsets.start,
            None => header.base_offset(),
        };
        self.offsets = Some(start..header.next_offset());
    }
}
