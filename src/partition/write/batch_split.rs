//! Truncates the log in the middle of a batch.
//!
//! Overwriting the batch in place could lose its remaining records in a crash. Those records are instead written to a
//! new segment, which replaces the batch through the same renames as compaction output (see `segment_swap.rs`). The
//! cost therefore depends on the size of the batch, and not on the size of its segment.
//!
//! ```text
//!  before   0.log  | 0..20 | 20..30 | 30..40 |
//!  step 2   0.log  | 0..20 | 20..30 |           20.log.cleaned  | 20..27 |
//!  step 3   0.log  | 0..20 | 20..30 |           20.log.swap     | 20..27 |
//!  after    0.log  | 0..20 |                    20.log          | 20..27 |
//! ```
//!
//! 1. Write the shortened batch to a `.cleaned` segment, and sync it.
//! 2. Remove the later batches, as any truncation does.
//! 3. Rename the new segment to `.swap`. This is the commit point, after which recovery completes the remaining steps.
//! 4. Publish the new segment and the new log end offset together, so that readers never miss a remaining record.
//! 5. Remove the original batch from its segment, or delete that segment if it has the same base offset.
//! 6. Give the new segment its final name.

use std::ops::Range;

use super::segment_swap;
use crate::error::{Error, Result};
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::published::LogSegments;
use crate::record::header::BatchHeader;
use crate::record::rewrite::BatchRewriter;
use crate::segment::{ReadBounds, Segment, SegmentConfig};
use crate::types::Offset;

/// A batch that is about to be shortened.
pub(crate) struct BatchSplit {
    /// The offsets of the original batch.
    pub(crate) original: Range<Offset>,
    /// The `.cleaned` segment that holds the shortened batch. Dropping it deletes its files.
    pub(crate) segment: Segment,
}

impl BatchSplit {
    /// Returns whether truncating at `offset` would split a valid batch, that is, one that starts below `offset` and
    /// contains it. A gap filler has no records to keep, and is removed whole.
    pub(crate) fn is_needed(view: &LogSegments, offset: Offset, bounds: &ReadBounds<'_>) -> Result<bool> {
        let index = view.segment_index(offset);
        let Some(segment) = view.segments.get(index) else { return Ok(false) };
        match segment.header_for_offset(offset, bounds) {
            Ok(header) => Ok(header.is_some_and(|header| header.base_offset() < offset && !header.is_gap_filler())),
            Err(Error::Corrupt { path, position, offsets, reason }) => {
                let valid_end = segment.truncation_point_at(position, offset)?.max(view.local_log_start);
                // If the valid batches reach `offset`, the truncation removes only the damage, and splits nothing.
                if valid_end < offset {
                    // The damage hides where to cut. Cutting where it starts would remove records that must stay.
                    return Err(Error::Corrupt { path, position, offsets: valid_end..offsets.end, reason });
                }
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Writes the part of a batch that is below `end` to a new segment (step 1). Does not change the log.
    pub(crate) fn prepare(
        dir: &PartitionDir,
        view: &LogSegments,
        end: Offset,
        bounds: &ReadBounds<'_>,
        config: &SegmentConfig,
    ) -> Result<Self> {
        const NO_BATCH: Error = Error::Internal { reason: "no batch contains the truncation offset" };
        let index = view.segment_index(end);
        let source = view.segments.get(index).ok_or(NO_BATCH)?;
        let read = source.read(end, 0, bounds)?;
        let batch = read.batches.iter().next().ok_or(NO_BATCH)?;
        let original = batch.header().base_offset()..batch.header().next_offset();
        let mut rewriter = BatchRewriter::default();
        let mut output = rewriter.begin(&batch.header().with_next_offset(end), None);
        for record in batch.records().take_while(|record| record.offset() < end) {
            output.push(&record)?;
        }
        output.skip_compression_above(config.max_decompressed_bytes);
        let bytes = output.finish()?;
        let header = BatchHeader::parse(bytes).map_err(|reason| Error::InvalidBatch { position: 0, reason })?;
        let mut segment = segment_swap::create(dir, original.start, config, &[source.path()])?;
        segment.append_unchecked(bytes, &[header])?;
        segment.seal()?;
        segment.reader().sync()?;
        Ok(Self { original, segment })
    }
}

/// Repeats step 5 after a crash: durably removes the batch at `base` from the end of `segment`, if it is still there.
///
/// `contiguous` means that the log has never had an offset gap.
pub(crate) fn remove_original(mut segment: Segment, base: Offset, contiguous: bool) -> Result<()> {
    let bounds = ReadBounds { contiguous, ..ReadBounds::default() };
    let reader = segment.reader();
    let has_original = match reader.header_for_offset(base, &bounds) {
        Ok(None) => false,
        // In a contiguous log, the search has also checked that this batch follows its predecessor without a gap.
        Ok(Some(header)) if header.base_offset() == base => true,
        // The batch reaches `base` but starts elsewhere. No checksum covers its base offset, so it is the original only
        // if the valid batches before it end at `base`. For example, let `base` be 3, and each batch have one record.
        // In `0, 1, 2, 7`, the last batch is the original. In `0, 1, 6`, it is batch 2 with a flipped bit, and must
        // stay so that it can be reported and repaired.
        Ok(Some(_)) => reader.valid_end_offset(base)? == base,
        // An interrupted truncation can leave part of the batch. Corruption that starts earlier is left in place.
        Err(Error::Corrupt { position, .. } | Error::LegacyFormat { position, .. }) => {
            let follows_valid_batch = reader.valid_end_offset(base)? == base;
            let follows_gap = !contiguous && starts_with_offset(&segment, position, base)?;
            follows_valid_batch || follows_gap
        }
        Err(error) => return Err(error),
    };
    if has_original {
        segment.truncate(base, &bounds)?;
        segment.seal()?;
    }
    segment.reader().sync()
}

/// Returns whether the 8 bytes at `position` encode the base offset `base`. If the segment ends sooner, compares only
/// the bytes that exist.
fn starts_with_offset(segment: &Segment, position: u64, base: Offset) -> Result<bool> {
    let reader = segment.reader();
    let end = reader.size().min(position + 8);
    let bytes = reader.log_file().read(position..end).map_err(|error| Error::io("read", reader.path(), error))?;
    Ok(base.0.to_be_bytes().starts_with(&bytes))
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::PartitionConfig;
    use crate::record::{BatchBuilder, Record};
    use crate::segment::SegmentFileName;
    use crate::storage::{FileStorage, Storage};

    /// Removes the original at offset 3 from a segment that has a batch of one record at each of `offsets`. Returns the
    /// number of remaining batches.
    fn remaining_batches(offsets: &[u64], contiguous: bool) -> usize {
        let mut bytes = Vec::new();
        for offset in offsets {
            let mut batch = BatchBuilder::new();
            batch.set_base_offset(Offset(*offset));
            batch.push(&Record::new("value")).unwrap();
            bytes.extend_from_slice(batch.encode().unwrap());
        }
        let directory = tempfile::tempdir().unwrap();
        let path = SegmentFileName::log(Offset::ZERO).path_in(directory.path());
        std::fs::write(&path, &bytes).unwrap();
        let storage: Arc<dyn Storage> = Arc::new(FileStorage::new());
        let config = SegmentConfig::from(&PartitionConfig::new());
        let segment = Segment::load(&storage, directory.path(), Offset::ZERO, bytes.len() as u64, &config).unwrap();
        remove_original(segment, Offset(3), contiguous).unwrap();
        let batch_size = bytes.len() / offsets.len();
        std::fs::read(&path).unwrap().len() / batch_size
    }

    #[test]
    fn batch_with_a_corrupt_base_offset_is_not_taken_for_the_original() {
        for contiguous in [false, true] {
            assert_eq!(remaining_batches(&[0, 1, 2, 3], contiguous), 3);
            // The original is already gone, and a bit of the base offset 2 has flipped.
            assert_eq!(remaining_batches(&[0, 1, 6], contiguous), 3);
        }
        assert_eq!(remaining_batches(&[0, 1, 3], /* contiguous */ true), 3);
        assert_eq!(remaining_batches(&[0, 1, 3], /* contiguous */ false), 2);
    }
}
