//! *Scrubs* an open partition: verifies its batches in small steps, to find damage before a reader does.
//!
//! A step opens the segment's file again and needs no index for valid batches. It thus sees what the disk holds, loads
//! nothing into memory, and cannot raise `SIGBUS`. It takes the partition's locks only to confirm a problem.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::error::{Corruption, Error, Result};
use crate::partition::Partition;
use crate::partition::recovery::report::CorruptRange;
use crate::partition::write::writer::Writer;
use crate::segment::{FileScan, IndexEntry, ReadBounds, Region, SegmentReader};
use crate::storage::StorageFile;
use crate::types::Offset;

/// The size of one read. A write to the same disk may have to wait for it.
const READ_BYTES: u64 = 256 << 10;

/// The part of a partition that remains to be verified. It stays usable however the partition changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScrubCursor {
    /// The last offset and the byte position of the next batch. If the position is 0, the next step starts at the
    /// beginning of the segment that contains the offset.
    pub(crate) next: IndexEntry,
    /// The lowest log end offset since the first step. Later appends are left out, so that the scrub ends.
    pub(crate) end: Offset,
}

impl ScrubCursor {
    pub(crate) const START: Self = Self { next: IndexEntry { offset: Offset::ZERO, position: 0 }, end: Offset::MAX };

    /// Verifies about `max_bytes` of one segment, and at least one batch. Returns `None` if nothing remains, or if the
    /// partition is closed or poisoned.
    pub(crate) fn scrub(self, partition: &Partition, max_bytes: u64) -> Option<ScrubStep> {
        let (view, offsets) = partition.inner.published.load();
        let start = self.next.offset.max(view.local_log_start);
        let end = self.end.min(offsets.log_end);
        if start >= end || !partition.health().is_writable() {
            return None;
        }
        let index = view.segment_index(start);
        let segment = view.segments.get(index)?;
        let mut scan = SegmentScan {
            segment,
            bounds: ReadBounds { log_end_offset: offsets.log_end, ..view.read_bounds(index, end) },
            log_start: view.local_log_start,
            bytes: 0,
        };
        let result = scan.run(self.next, max_bytes);

        let next_segment = IndexEntry::new(scan.end_offset(), 0);
        let (next, error) = match result {
            Ok(Progress::Finished) => (next_segment, None),
            Ok(Progress::Paused(entry)) => (entry, None),
            Err(problem) => {
                // A concurrent truncation or deletion can look like damage. Taking the locks waits until such a change
                // is published, so that the checks below see it. If the log has changed, the step is repeated.
                let _removal = partition.inner.lock_removals().ok()?;
                let mut writer = partition.inner.lock_writer().ok()?;
                if !partition.is_view_current(&view, offsets) {
                    (self.next, None)
                } else if segment.is_deleted() {
                    (next_segment, None)
                } else {
                    (next_segment, handle_problem(partition, &mut writer, segment, problem).err())
                }
            }
        };
        Some(ScrubStep { segment: Arc::clone(segment), bytes: scan.bytes, cursor: Self { next, end }, error })
    }
}

/// The result of [`ScrubCursor::scrub`].
pub(crate) struct ScrubStep {
    pub(crate) segment: Arc<SegmentReader>,
    pub(crate) bytes: u64,
    /// Where to continue. After a problem, this is the next segment, because a repair covers a whole segment.
    pub(crate) cursor: ScrubCursor,
    /// A problem that no repair will resolve, and that the partition does not report by itself.
    pub(crate) error: Option<Error>,
}

/// Starts the repair of a replica, or returns the problem as an error.
fn handle_problem(partition: &Partition, writer: &mut Writer, segment: &SegmentReader, problem: Problem) -> Result<()> {
    let inner = &*partition.inner;
    match problem {
        Problem::Io(error) => Err(Error::io("read", segment.path(), error)),
        Problem::Shortened(range) if partition.is_replicated() => {
            // A repair must not start yet, because it would read the segment's memory map beyond the end of the file.
            // Poison the replica instead: the node then reopens it, and recovery finds the missing range. Sync first,
            // or recovery could take the damage for a lost write, and truncate the segments after it.
            writer.sync_for_reload()?;
            inner.health.poison(range.to_error());
            Ok(())
        }
        Problem::Corrupt(range) if partition.is_replicated() => {
            inner.dir.corruption.add(&range);
            inner.published.notify();
            inner.dir.findings_store().save()
        }
        Problem::Corrupt(range) => {
            inner.dir.suspect_cause_of(&range.to_error());
            fail_unless_known(partition, &range)
        }
        Problem::Shortened(range) => fail_unless_known(partition, &range),
    }
}

/// Returns `range` as an error, unless the findings already list its segment.
///
/// This does not add the range to the findings. That would take a working partition offline, even if nobody reads the
/// damaged records.
fn fail_unless_known(partition: &Partition, range: &CorruptRange) -> Result<()> {
    let known = partition.inner.dir.corruption.findings().ranges;
    if known.iter().any(|known| known.path == range.path) { Ok(()) } else { Err(range.to_error()) }
}

/// The reads of one step.
struct SegmentScan<'a> {
    segment: &'a SegmentReader,
    bounds: ReadBounds<'a>,
    log_start: Offset,
    /// The number of bytes scanned so far.
    bytes: u64,
}

enum Progress {
    Finished,
    Paused(IndexEntry),
}

enum Problem {
    Io(io::Error),
    Corrupt(CorruptRange),
    /// The file has lost its end since the segment was opened.
    Shortened(CorruptRange),
}

impl SegmentScan<'_> {
    fn run(&mut self, from: IndexEntry, max_bytes: u64) -> std::result::Result<Progress, Problem> {
        let base = self.segment.base_offset();
        let end = self.end_offset();
        // Load the size first, because the file may grow after it is opened.
        let size = self.segment.size();
        let file = self.open_file(size)?;
        let mut scan = FileScan::with_len(&*file, size, base, &self.bounds);
        scan.set_index_source(self.segment.index_source());
        scan.set_chunk_bytes(max_bytes.min(READ_BYTES));
        let resumes_inside_segment = from.position > 0 && from.offset >= base;
        if resumes_inside_segment {
            let is_unchanged = scan.seek(from).map_err(Problem::Io)?;
            if !is_unchanged {
                // The batch is no longer at its position, so the segment was rewritten since the last step. Skip the
                // segment. If the scrub started it again, frequent compaction could keep it from ever finishing.
                return Ok(Progress::Finished);
            }
        }
        while scan.next_offset() < self.bounds.up_to {
            let expected = scan.next_offset();
            let Some((positions, region)) = scan.next_region().map_err(Problem::Io)? else {
                // The file has ended. In a log without gaps, a sealed segment must reach the next one's base offset.
                let is_sealed = self.bounds.next_base_offset.is_some();
                if self.bounds.contiguous && is_sealed && expected < end {
                    return Err(Problem::Corrupt(self.range(size, expected..end, Corruption::Missing)));
                }
                break;
            };
            self.bytes += positions.end - positions.start;
            let damage = match region {
                Region::Batch(..) => None,
                // Offsets cannot be followed through Kafka's old formats.
                Region::Legacy => break,
                Region::Corrupt { reason, resume_offset } => Some((reason, resume_offset.unwrap_or(end))),
                // Preallocated space after the last batch.
                Region::Zeros if expected >= end => break,
                Region::Zeros => Some((Corruption::Missing, end)),
            };
            // Damage does not matter if it affects only deleted records.
            if let Some((reason, resume_offset)) = damage
                && resume_offset > self.log_start
            {
                return Err(Problem::Corrupt(self.range(positions.start, expected..resume_offset, reason)));
            }
            if self.bytes >= max_bytes
                && let Some(header) = scan.peek_header().map_err(Problem::Io)?
                && header.last_offset() < self.bounds.up_to
            {
                return Ok(Progress::Paused(IndexEntry::new(header.last_offset(), scan.position())));
            }
        }
        Ok(Progress::Finished)
    }

    /// Opens the segment's file, and checks that it still has the `size` bytes that were written to it.
    fn open_file(&self, size: u64) -> std::result::Result<Arc<dyn StorageFile>, Problem> {
        let offsets = self.segment.base_offset()..self.end_offset();
        let file = match self.segment.open_uncached() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let reason = Corruption::Malformed { reason: "the file is missing".to_owned() };
                return Err(Problem::Corrupt(self.range(0, offsets, reason)));
            }
            result => result.map_err(Problem::Io)?,
        };
        let len = file.len().map_err(Problem::Io)?;
        if len < size {
            let reason = Corruption::Truncated { needed: size, available: len };
            return Err(Problem::Shortened(self.range(len, offsets, reason)));
        }
        Ok(file)
    }

    fn end_offset(&self) -> Offset {
        self.bounds.next_base_offset.unwrap_or(self.bounds.log_end_offset)
    }

    fn range(&self, position: u64, offsets: Range<Offset>, reason: Corruption) -> CorruptRange {
        let offsets = offsets.start.max(self.log_start)..offsets.end;
        CorruptRange { path: self.segment.path(), position, offsets, reason, was_durable: true }
    }
}
