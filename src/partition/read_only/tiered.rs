//! The operations of a [`ReadOnlyPartition`] below the local log start offset.

use std::ops::Range;

use super::files::{BatchLocation, PartitionFiles};
use super::remote::RemoteRecords;
use super::tail::Tail;
use super::{CollectedBatches, NextRecord, ReadOnlyPartition, UnreadRecords, Visitor};
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::types::{Offset, Timestamp};

/// How a partition is divided between the disk and the object store. Returned by [`ReadOnlyPartition::tier_status`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct TierStatus {
    /// The first offset on the disk. Earlier records are only in the object store.
    pub local_log_start_offset: Offset,
    /// The offset below which records are uploaded. Without a store, this is a lower bound from the partition's files.
    pub tiered_offset: Offset,
    /// The size of the uploaded batches in bytes, or `None` if the log was opened without a store.
    pub size_bytes: Option<u64>,
}

impl ReadOnlyPartition {
    /// Describes the partition's tier, or returns `None` if it has none. Sends one request if the log has a store.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Tier`] if the manifest cannot be read, or any error from [`status`](Self::status).
    pub fn tier_status(&mut self) -> Result<Option<TierStatus>> {
        let Some(remote) = self.source.with_files(|files| Ok(files.remote.clone()))? else { return Ok(None) };
        let mut status = TierStatus {
            local_log_start_offset: remote.offsets.end,
            tiered_offset: remote.tiered_offset,
            size_bytes: None,
        };
        if let Some(manifest) = remote.current_manifest()? {
            status.tiered_offset = manifest.end;
            status.size_bytes = Some(manifest.bytes());
        }
        Ok(Some(status))
    }

    /// Returns the first remote offset whose timestamp is at or after `timestamp`.
    pub(super) fn find_remote_timestamp(&self, files: &PartitionFiles, timestamp: Timestamp) -> Result<Option<Offset>> {
        let mut position = files.log_start();
        while let Some(remote) = files.remote_at(position) {
            if let Some(end) = remote.end_of_older_records(position, timestamp)? {
                position = end;
                continue;
            }
            let chunk = remote.chunk_at(position)?;
            for (header, bytes) in chunk.batches_from(position) {
                if header.max_timestamp() >= Some(timestamp)
                    && header.base_offset() < remote.offsets.end
                    && let Some((offset, _)) = self.find_record(bytes, position, Some(timestamp))?
                {
                    return Ok(Some(offset));
                }
            }
            position = chunk.offsets.end;
        }
        Ok(None)
    }

    /// Measures the records from `offset`, which is only in the object store, to the log end.
    pub(super) fn unread_from_remote(
        &self,
        remote: &RemoteRecords,
        files: &PartitionFiles,
        tail: &Tail,
        offset: Offset,
    ) -> Result<UnreadRecords> {
        let first_local = self.next_record(files, tail, files.local_log_start)?;
        let found = remote.locate(offset)?;
        let first_not_uploaded = self.next_record(files, tail, found.tiered_offset.max(files.local_log_start))?;
        let bytes_after_segment = found.bytes_after_object.saturating_add(first_not_uploaded.bytes_to_log_end);

        // A batch that cannot be decoded still counts towards the lag, so that error is ignored.
        let timestamp = if let Some(batch) = remote.first_batch_from(offset)?
            && let Ok(Some((_, Some(timestamp)))) = self.find_record(&batch, offset, None)
        {
            Some(timestamp)
        } else {
            first_local.timestamp
        };
        let bytes_to_log_end = bytes_after_segment.saturating_add(found.bytes_in_object);
        Ok(UnreadRecords {
            first: NextRecord { bytes_to_log_end, timestamp },
            segment_bytes: found.object.bytes,
            segment_max_timestamp: Some(found.object.max_timestamp),
            segment_modified: None,
            bytes_after_segment,
        })
    }
}

/// Collects batches of one chunk that end within `offsets`, up to `max_bytes`. The first batch may exceed that size.
pub(super) fn collect_batches(
    remote: &RemoteRecords,
    offsets: Range<Offset>,
    max_bytes: usize,
) -> Result<CollectedBatches> {
    let limit = offsets.end.min(remote.offsets.end);
    let mut collected = CollectedBatches::starting_at(offsets.start);
    // Compaction can leave a chunk without batches.
    while collected.records.is_empty() && collected.end < limit {
        let (chunk, aborted) = remote.chunk_with_aborted(collected.end)?;
        collected.aborted = aborted;
        for (header, bytes) in chunk.batches_from(collected.end) {
            let is_added = collected.try_add(header, bytes, limit, max_bytes);
            if !is_added {
                collected.end = collected.end.min(limit);
                return Ok(collected);
            }
        }
        collected.end = chunk.offsets.end.min(limit);
    }
    Ok(collected)
}

impl RemoteRecords {
    /// Visits the batches in `offsets`, each with the place that it gets in new segments of up to `segment_bytes`.
    pub(crate) fn scan_as_segments(
        &self,
        offsets: Range<Offset>,
        segment_bytes: u32,
        visit: Visitor<'_>,
    ) -> Result<()> {
        let mut segment = offsets.start;
        let mut position = 0;
        self.scan(offsets, &mut |header, bytes| {
            let starts_below_log = header.base_offset() < segment;
            let is_full = position > 0 && position + header.size() > u64::from(segment_bytes);
            let overflows_index = i32::try_from(header.last_offset().0 - segment.0).is_err();
            if starts_below_log || is_full || overflows_index {
                segment = header.base_offset();
                position = 0;
            }
            let batch = BatchLocation { segment, position, header: *header };
            position += header.size();
            visit(&batch, bytes)
        })
    }
}
