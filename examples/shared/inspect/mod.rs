//! Reads a partition directory without locking, modifying or repairing it.
//!
//! [`inspect`] makes one pass over the directory and emits [`Event`]s in offset order. The `text` and `json` modules
//! format the events, and `export` copies a partition for a Kafka broker.

mod check;
mod directory;
mod export;
mod json;
mod log_file;
mod text;

use std::ops::Range;
use std::path::Path;

use taffrail::Offset;
use taffrail::record::{Batch, BatchHeader};
use taffrail::segment::{AbortedTransaction, IndexEntry, TimeIndexEntry};

use check::SegmentChecker;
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
    let mut summary =
        Summary { segments: files.segments.len(), problems: files.problems.clone(), ..Summary::default() };
    on_event(Event::Directory(&files));
    let mut previous_end = None;
    for (index, segment) in files.segments.iter().enumerate() {
        let next_base = files.segments.get(index + 1).map(|next| next.base);
        let mut checker = SegmentChecker::new(segment, next_base, &files, previous_end.take());
        on_event(Event::Segment(segment));
        inspect_segment(segment, &mut checker, &mut summary, &mut on_event)?;
        on_event(checker.check_indexes(directory)?);
        summary.problems.append(&mut checker.problems);
        previous_end = Some(checker.finish());
    }
    Ok(summary)
}

fn inspect_segment(
    segment: &SegmentFile,
    checker: &mut SegmentChecker<'_>,
    summary: &mut Summary,
    on_event: &mut impl FnMut(Event<'_>),
) -> taffrail::Result<()> {
    let log = LogFile::open(&segment.path)?;
    for region in log.regions() {
        match region? {
            Region::Batch { position, batches } => {
                for batch in &batches {
                    summary.add_batch(batch.header());
                    checker.check_batch(position, &batch);
                    on_event(Event::Batch { segment, position, batch });
                }
            }
            Region::Undecodable { position, header, reason } => {
                summary.add_batch(&header);
                checker.check_header(position, &header);
                checker.report(position, &format!("cannot decode the records: {reason}"));
                on_event(Event::Undecodable { position, header, reason });
            }
            Region::Corrupt { bytes, reason } => {
                checker.report_corruption(&bytes, &reason);
                on_event(Event::Corrupt { bytes, reason });
            }
            Region::Preallocated { bytes } => {
                checker.check_preallocation(&bytes);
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
