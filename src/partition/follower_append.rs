//! Appends batches fetched from the leader, preserving their offsets, leader epochs and compression.
//!
//! All batches are parsed and validated first, then split into chunks that fit in a segment. For each chunk, the flags
//! and leader epochs are persisted before the roll and the write. A chunk is a single write, so readers see all of it
//! or none. If one fails, earlier chunks remain in the log.

use super::append::OFFSET_OVERFLOW;
use super::{AppendInfo, Inner, Partition, WriterState};
use crate::epochs::LeaderEpochCache;
use crate::error::{Corruption, Error, Result};
use crate::record::header::{self, BatchHeader, HEADER_BYTES};
use crate::types::{LeaderEpoch, Offset};

impl Partition {
    /// Appends encoded batches from another replica, preserving their offsets, leader epochs and compression.
    ///
    /// Offsets must be increasing and start at or after the log end offset. Gaps left by compaction are allowed, and a
    /// partial batch at the end is ignored. `epoch` is the leader epoch used for the fetch: the first batch with a
    /// newer epoch and everything after it are ignored too.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidBatch`] if a batch is corrupt, or its offset or epoch goes backwards.
    /// - [`Error::InvalidRecord`] if the offsets would overflow.
    /// - [`Error::LogEndOffsetMismatch`] if the first batch starts below the log end offset.
    /// - [`Error::BatchTooLarge`] if a batch does not fit in a segment.
    /// - [`Error::Io`], [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`], as for [`Partition::append`].
    ///
    /// Invalid input appends nothing. After an I/O error, some leading batches may have been appended.
    pub fn append_as_follower(&self, batches: &[u8], epoch: LeaderEpoch) -> Result<AppendInfo<'_>> {
        self.inner.check_writable()?;
        let headers = parse_fetched_batches(batches, epoch)?;
        let mut writer = self.inner.writer.lock();
        self.inner.check_writable()?;
        let first_offset = self.inner.append_as_follower(&mut writer, batches, &headers);
        let end = self.inner.published.log_end();
        let generation = self.inner.group_commit.generation();
        drop(writer);
        self.inner.changed.notify();
        let offsets = first_offset?..end;
        Ok(AppendInfo { offsets, duplicate: false, partition: self, generation, append_time: None })
    }
}

impl Inner {
    /// Appends the batches in chunks that fit in a segment. Returns the first offset.
    fn append_as_follower(&self, writer: &mut WriterState, bytes: &[u8], headers: &[BatchHeader]) -> Result<Offset> {
        let actual = self.published.log_end();
        let Some(first) = headers.first() else { return Ok(actual) };
        let limit = u64::from(writer.config.segment_bytes);
        if let Some(oversized) = headers.iter().find(|header| header.size() > limit) {
            return Err(Error::BatchTooLarge { size: oversized.size(), limit });
        }
        if first.base_offset() < actual && !self.restart_if_empty(writer, first)? {
            return Err(Error::LogEndOffsetMismatch { expected: first.base_offset(), actual });
        }
        let mut rest = bytes;
        let mut pending = headers;
        while !pending.is_empty() {
            let (count, size) = next_chunk_size(pending, limit);
            let (chunk, remaining) = pending.split_at(count);
            let (chunk_bytes, rest_bytes) = rest.split_at(size);
            self.prepare_follower_append(writer, chunk, chunk_bytes.len() as u64)?;
            self.write_and_publish(writer, chunk_bytes, chunk)?;
            (pending, rest) = (remaining, rest_bytes);
        }
        Ok(first.base_offset())
    }

    /// Restarts an empty log at the base offset of `first` if that batch spans the log end offset, and returns whether
    /// it did. This happens when the leader's log starts mid-batch.
    fn restart_if_empty(&self, writer: &mut WriterState, first: &BatchHeader) -> Result<bool> {
        let end = self.published.log_end();
        let is_empty = self.published.view().log_start == end && writer.active.reader().size() == 0;
        if !is_empty || first.last_offset() < end {
            return Ok(false);
        }
        self.restart_at(writer, first.base_offset())?;
        Ok(true)
    }

    /// Validates a chunk's leader epochs, then persists the flags and epochs and rolls if needed.
    fn prepare_follower_append(&self, writer: &mut WriterState, chunk: &[BatchHeader], bytes: u64) -> Result<()> {
        let Some(first) = chunk.first() else { return Ok(()) };
        let epochs = self.epochs_after_append(writer, chunk)?;
        let mut next_offset = self.published.log_end();
        let mut flags = writer.flags;
        for header in chunk {
            flags.has_gaps |= header.base_offset() != next_offset;
            flags.has_transactions |= header.is_transactional();
            next_offset = header.next_offset();
        }
        if chunk.iter().any(|header| header.producer_id().is_some()) {
            self.enable_producer_tracking(writer);
            flags.has_producers = true;
        }
        self.update_flags(writer, flags)?;
        if epochs != writer.epochs {
            let latest = epochs.latest().unwrap_or_default();
            self.replace_epochs(writer, epochs)?;
            writer.epoch = writer.epoch.max(latest);
        }
        self.maybe_roll(writer, first.base_offset(), bytes, chunk)
    }

    /// Returns the leader epochs including those in `chunk`. A conflicting local epoch without records is dropped.
    fn epochs_after_append(&self, writer: &WriterState, chunk: &[BatchHeader]) -> Result<LeaderEpochCache> {
        let mut epochs = writer.epochs.clone();
        let first = chunk.iter().find_map(BatchHeader::leader_epoch);
        // A failed append may have left an epoch that starts after the log end offset.
        epochs.truncate_from_end(self.published.log_end().plus(1));
        if first.is_some_and(|first| epochs.latest().is_some_and(|latest| first < latest)) {
            epochs.truncate_from_end(self.end_of_records()?);
        }
        for header in chunk {
            let is_later = |epoch: &LeaderEpoch| epochs.latest().is_none_or(|latest| *epoch > latest);
            if let Some(epoch) = header.leader_epoch().filter(is_later) {
                epochs.assign(epoch, header.base_offset());
            }
        }
        for header in chunk.iter().filter(|header| header.leader_epoch().is_some()) {
            let (found, expected) = (header.leader_epoch(), epochs.epoch_for_offset(header.base_offset()));
            if found != expected {
                let reason = Corruption::Epoch { found: found.map_or(-1, |epoch| epoch.0), expected };
                return Err(Error::InvalidBatch { position: 0, reason });
            }
        }
        Ok(epochs)
    }

    /// Returns the offset after the last record. This is below the log end offset if an empty active segment follows a
    /// gap.
    fn end_of_records(&self) -> Result<Offset> {
        let (view, end) = (self.published.view(), self.published.log_end());
        match view.segments.as_slice() {
            [.., previous, active] if active.size() == 0 => Ok(previous.end_offset_before(end)?.max(view.log_start)),
            _ => Ok(end),
        }
    }
}

/// Indexes store offsets relative to the segment's base offset, in 31 bits.
const MAX_RELATIVE_OFFSET: u64 = i32::MAX.unsigned_abs() as u64;

/// Returns the count and total size of the leading batches that fit in one segment. The first batch is always included.
fn next_chunk_size(headers: &[BatchHeader], segment_bytes: u64) -> (usize, usize) {
    let base = headers.first().map_or(Offset::ZERO, BatchHeader::base_offset);
    let mut count = 0;
    let mut size = 0_u64;
    for header in headers {
        let offset_overflows = header.last_offset().0 - base.0 > MAX_RELATIVE_OFFSET;
        if count > 0 && (offset_overflows || size + header.size() > segment_bytes) {
            break;
        }
        size += header.size();
        count += 1;
    }
    (count, usize::try_from(size).unwrap_or(usize::MAX))
}

/// Validates framing, checksums and the order of offsets and epochs. Returns the headers of the complete batches up to
/// leader epoch `epoch`.
fn parse_fetched_batches(bytes: &[u8], epoch: LeaderEpoch) -> Result<Vec<BatchHeader>> {
    let mut headers: Vec<BatchHeader> = Vec::new();
    let mut latest: Option<LeaderEpoch> = None;
    let mut position = 0_usize;
    while bytes.len() - position >= HEADER_BYTES {
        let rest = &bytes[position..];
        let invalid = |reason| Error::InvalidBatch { position: position as u64, reason };
        let header = BatchHeader::parse(rest).map_err(invalid)?;
        let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
        let Some(batch) = rest.get(..size) else { break };
        if header.leader_epoch().is_some_and(|batch_epoch| batch_epoch > epoch) {
            break;
        }
        if header.next_offset() > Offset::MAX {
            return Err(Error::InvalidRecord(OFFSET_OVERFLOW));
        }
        header::verify_checksum(batch, &header).map_err(invalid)?;
        check_epoch(batch, &header).map_err(invalid)?;
        let next_offset = headers.last().map_or(Offset::ZERO, BatchHeader::next_offset);
        if header.base_offset() < next_offset {
            return Err(invalid(Corruption::UnexpectedBaseOffset {
                found: header.base_offset().to_i64(),
                expected: next_offset,
            }));
        }
        if let (Some(found), Some(expected)) = (header.leader_epoch(), latest)
            && found < expected
        {
            return Err(invalid(Corruption::Epoch { found: found.0, expected: latest }));
        }
        latest = latest.max(header.leader_epoch());
        headers.push(header);
        position += size;
    }
    Ok(headers)
}

/// Rejects negative leader epochs other than −1, which means no epoch.
fn check_epoch(batch: &[u8], header: &BatchHeader) -> std::result::Result<(), Corruption> {
    let raw = i32::from_be_bytes(std::array::from_fn(|index| batch.get(12 + index).copied().unwrap_or_default()));
    if header.leader_epoch().is_none() && raw != -1 {
        return Err(Corruption::Epoch { found: raw, expected: None });
    }
    Ok(())
}
