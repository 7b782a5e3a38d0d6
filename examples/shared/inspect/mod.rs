//! Reads a partition directory without locking, modifying or repairing it.
//!
//! [`inspect`] makes one pass over the directory and emits [`Event`]s in offset order. The `text` and `json` modules
//! format the events, and `export` copies a partition for a Kafka broker.

mod directory;
mod export;
mod json;
mod log_file;
mod text;

use std::ops::Range;
use std::path::Path;

use taffrail::record::{Batch, BatchHeader};
use taffrail::segment::{AbortedTransaction, IndexEntry, TimeIndex, TimeIndexEntry, TxnIndex};
use taffrail::verify::Verifier;
use taffrail::{Offset, OffsetIndex};

use directory::PartitionFiles;
use log_file::{LogFile, Region};

pub(crate) use directory::SegmentFile;
pub(crate) use export::export;
pub(crate) use json::batch_as_json;
pub(crate) use text::Printer;

/// An item found in a partition directory.
#[derive(Debug)]
pub(crate) enum Event<'a> {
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
    /// Zero-filled preallocation at the end of the file.
    Preallocated { bytes: Range<u64> },
    /// The entries of the segment's indexes. An index that is missing or corrupt has none.
    Indexes { offsets: Vec<IndexEntry>, times: Vec<TimeIndexEntry>, aborted: Vec<AbortedTransaction> },
}

/// Totals for the whole partition.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub(crate) segments: usize,
    pub(crate) batches: u64,
    pub(crate) records: u64,
    /// The offset range that the batches span.
    pub(crate) offsets: Option<Range<Offset>>,
    /// One message per problem found.
    pub(crate) problems: Vec<String>,
}

/// Scans a partition directory, calling `on_event` for each item.
pub(crate) fn inspect(directory: &Path, mut on_event: impl FnMut(Event<'_>)) -> taffrail::Result<Summary> {
    let files = PartitionFiles::read(directory)?;
    let mut summary = Summary { segments: files.segments.len(), ..Summary::default() };
    on_event(Event::Directory(&files));
    for segment in &files.segments {
        on_event(Event::Segment(segment));
        inspect_segment(segment, &mut summary, &mut on_event)?;
        on_event(read_indexes(segment));
    }
    for mut problem in Verifier::new(&files.path).decode_records(true).verify()?.problems {
        problem.path = problem.path.file_name().unwrap_or_default().into();
        summary.problems.push(problem.to_string());
    }
    Ok(summary)
}

fn read_indexes(segment: &SegmentFile) -> Event<'static> {
    let read = |extension, entry_bytes: usize| {
        let mut bytes = std::fs::read(segment.path.with_extension(extension)).unwrap_or_default();
        // A broker preallocates its indexes with zeros.
        bytes.truncate(
            bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| (last + 1).next_multiple_of(entry_bytes)),
        );
        bytes
    };
    let base = segment.base;
    Event::Indexes {
        offsets: OffsetIndex::from_bytes(base, &read("index", 8)).map(|index| index.entries()).unwrap_or_default(),
        times: TimeIndex::from_bytes(base, &read("timeindex", 12)).map(|index| index.entries()).unwrap_or_default(),
        aborted: TxnIndex::from_bytes(base, &read("txnindex", 34)).map(|index| index.entries()).unwrap_or_default(),
    }
}

fn inspect_segment(
    segment: &SegmentFile,
    summary: &mut Summary,
    on_event: &mut impl FnMut(Event<'_>),
) -> taffrail::Result<()> {
    let log = LogFile::open(&segment.path)?;
    for region in log.regions() {
        match region? {
            Region::Batch { position, batches } => {
                for batch in &batches {
                    summary.add_batch(batch.header());
                    on_event(Event::Batch { segment, position, batch });
                }
            }
            Region::Undecodable { position, header, reason } => {
                summary.add_batch(&header);
                on_event(Event::Undecodable { position, header, reason });
            }
            Region::Corrupt { bytes, reason } => {
                on_event(Event::Corrupt { bytes, reason });
            }
            Region::Preallocated { bytes } => {
                on_event(Event::Preallocated { bytes });
            }
        }
    }
    Ok(())
}

impl Summary {
    fn add_batch(&mut self, header: &BatchHeader) {
        self.batches += 1;
        self.records += u64::from(header.record_count());
        let start = self.offsets.as_ref().map_or(header.base_offset(), |offsets| offsets.start);
        self.offsets = Some(start..header.next_offset());
    }
}

fn io_error(operation: &'static str, path: &Path, source: std::io::Error) -> taffrail::Error {
    taffrail::Error::Io { operation, path: path.to_owned(), source: std::sync::Arc::new(source) }
}
