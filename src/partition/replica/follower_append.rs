//! Appends batches fetched from the leader, preserving their offsets, leader epochs and compression.
//!
//! All batches are parsed and validated first, then split into chunks that fit in a segment. For each chunk, the
//! `PartitionFlags` and leader epochs are persisted before the roll and the write. A chunk is a single write, so
//! readers see all of it or none. If a write fails, earlier chunks remain in the log.

use crate::error::{Corruption, Error, Result};
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::write::append::AppendInfo;
use crate::partition::write::roll::{Roll, RollOutcome};
use crate::partition::write::writer::{OFFSET_OVERFLOW, Writer};
use crate::partition::{Components, Partition};
use crate::record::encode::gap_filler;
use crate::record::header::{self, BatchHeader, HEADER_BYTES};
use crate::types::{LeaderEpoch, Offset};

impl Partition {
    /// Appends encoded batches from another replica, preserving their offsets, leader epochs and compression.
    ///
    /// Offsets must be increasing and start at or after the log end offset. Gaps left by compaction are allowed, and a
    /// partial batch at the end is ignored. `epoch` is the leader epoch used for the fetch: the first batch with a
    /// newer epoch and everything after it are ignored too.
    ///
    /// An empty log also accepts a first batch that contains the log start offset, and keeps that start offset. Size
    /// limits do not apply, and records are not decompressed.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidBatch`] if a batch is corrupt, or its offset or epoch goes backwards.
    /// - [`Error::InvalidRecord`] if the offsets would overflow.
    /// - [`Error::LogEndOffsetMismatch`] if the first batch starts below the log end offset.
    /// - [`Error::LogChanged`] if the batches span several segments, and another thread changes the log between two of
    ///   them. The leading batches have then been appended.
    /// - [`Error::ManagedPartition`] if the partition is part of a cluster.
    /// - [`Error::Io`], [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`], as for [`Partition::append`].
    ///
    /// Invalid input appends nothing. After an I/O error, some leading batches may have been appended.
    pub fn append_as_follower(&self, batches: &[u8], epoch: LeaderEpoch) -> Result<AppendInfo<'_>> {
        self.check_not_replicated()?;
        self.inner.dir.check_online()?;
        self.append_from_leader(batches, epoch)
    }

    /// Implements [`Self::append_as_follower`]. A replicated partition must be a follower.
    pub(crate) fn append_from_leader(&self, batches: &[u8], epoch: LeaderEpoch) -> Result<AppendInfo<'_>> {
        self.inner.ensure_writable()?;
        let mut headers = parse_fetched_batches(batches, epoch)?;
        let trimmed = trim_leading_filler(batches, &mut headers, self.inner.published.log_end());
        let batches = trimmed.as_deref().unwrap_or(batches);
        let mut append = FollowerAppend { partition: &self.inner, bytes: batches, headers: &headers };
        // The writer lock is released for each sync before a roll. Once a chunk has been appended, the remaining ones
        // may follow only if no other thread has changed the log during that time.
        let mut after_last_chunk: Option<LogVersion> = None;
        loop {
            let mut writer = self.inner.writer.lock();
            self.inner.health.check_writable()?;
            if let Some(LogVersion { end, rewind_count }) = after_last_chunk
                && (end != self.inner.published.log_end() || rewind_count != writer.rewind_count())
            {
                return Err(Error::LogChanged { offset: end });
            }
            let result = append.write_chunks(&mut writer);
            let end = self.inner.published.log_end();
            let has_appended = append.headers.len() < headers.len();
            if has_appended {
                after_last_chunk = Some(LogVersion { end, rewind_count: writer.rewind_count() });
            }
            let reset_count = self.inner.flusher.state().reset_count();
            drop(writer);
            self.inner.published.notify();
            match result {
                Ok(RollOutcome::Done) => {
                    let first_offset = headers.first().map_or(end, BatchHeader::base_offset);
                    return Ok(AppendInfo {
                        offsets: first_offset..end,
                        duplicate: false,
                        partition: self,
                        reset_count,
                        leadership: None,
                        append_time: None,
                    });
                }
                Ok(RollOutcome::NeedsSync) => self.inner.flusher.sync_for_roll()?,
                Err(error) => {
                    // If the append failed for lack of space, try to free some. Leave the retry to the caller, because
                    // the first batches may already have been appended.
                    self.free_space(batches.len() as u64, &error);
                    return Err(error);
                }
            }
        }
    }
}

/// Changes with every append to the log, and with every truncation.
#[derive(Clone, Copy)]
struct LogVersion {
    end: Offset,
    /// The number of truncations and reopens.
    rewind_count: u64,
}

/// The validated batches that a follower has yet to append.
struct FollowerAppend<'a> {
    partition: &'a Components,
    bytes: &'a [u8],
    headers: &'a [BatchHeader],
}

impl FollowerAppend<'_> {
    /// Appends the batches in chunks that fit in a segment, until all are written or a roll needs a sync. A larger
    /// batch gets a segment of its own.
    fn write_chunks(&mut self, writer: &mut Writer) -> Result<RollOutcome> {
        writer.check_follower()?;
        if let Some(first) = self.headers.first()
            && first.base_offset() < self.partition.published.log_end()
        {
            self.prepare_for_spanning_batch(writer, first)?;
        }
        let limit = u64::from(writer.config().effective_segment_bytes());
        while let Some(first) = self.headers.first() {
            let chunk = next_chunk(self.headers, limit);
            self.store_metadata(writer, chunk)?;
            let roll = Roll::new(writer, first.base_offset()).make_room(total_size(chunk), chunk)?;
            if roll == RollOutcome::NeedsSync {
                return Ok(roll);
            }
            let Err(error) = self.write(writer, chunk) else { continue };
            match writer.producers.until_transaction_end(chunk) {
                // The batches up to the marker of an open transaction may use space that the disk keeps in reserve, so
                // they can fit although the whole chunk did not.
                Some(leading) if error.is_disk_full() && leading.len() < chunk.len() => {
                    self.partition.health.check_open()?;
                    self.write(writer, leading)?;
                }
                _ => return Err(error),
            }
        }
        Ok(RollOutcome::Done)
    }

    /// Prepares for a batch that starts below the log end offset. Fails unless the log is empty and `first` contains
    /// its start offset.
    ///
    /// Suppose that the leader's log starts at offset 105, inside the batch `100..110`. The follower starts an empty
    /// log at 105, but receives the whole batch. The next roll therefore replaces its segment with one at offset 100.
    fn prepare_for_spanning_batch(&self, writer: &mut Writer, first: &BatchHeader) -> Result<()> {
        let view = self.partition.published.view();
        let end = self.partition.published.log_end();
        let is_empty = view.local_log_start == end && view.segments.len() == 1 && writer.active_size() == 0;
        if !is_empty || first.last_offset() < end {
            return Err(Error::LogEndOffsetMismatch { expected: first.base_offset(), actual: end });
        }
        // Invalidate the journal entries. The new segment may get the name of a deleted segment, whose entries must not
        // be replayed into it.
        writer.leave_journal()?;
        // Checkpoint the log start offset, because the new first segment will start below it.
        self.partition.dir.checkpoints.write(CheckpointKind::LogStart, end)?;
        if writer.metadata.flags().has_producers {
            // The producer state that came with the restart at the leader's log start offset precedes `first`. Store it
            // at the base offset of the new segment, because only a snapshot at the start of a segment is kept.
            let producers = self.partition.producers.lock().clone();
            writer.producers.install(first.base_offset(), producers)?;
        }
        writer.log.remove_stray_segments(&view)
    }

    /// Validates a chunk's leader epochs, then persists the flags and epochs. The call can be repeated.
    fn store_metadata(&self, writer: &mut Writer, chunk: &[BatchHeader]) -> Result<()> {
        let epochs = writer.metadata.epochs_after_append(chunk)?;
        if chunk.iter().any(|header| header.producer_id().is_some()) {
            writer.enable_producer_tracking();
        }
        let mut flags = writer.metadata.flags();
        let mut next_offset = self.partition.published.log_end();
        for header in chunk {
            flags.has_gaps |= header.base_offset() > next_offset || header.is_gap_filler();
            flags.has_transactions |= header.is_transactional();
            next_offset = header.next_offset();
        }
        writer.metadata.update_flags(flags)?;
        if let Some(epochs) = epochs {
            writer.metadata.update_epochs(epochs)?;
        }
        Ok(())
    }

    /// Writes and publishes the leading batches, which have the headers in `chunk`, and moves past them.
    fn write(&mut self, writer: &mut Writer, chunk: &[BatchHeader]) -> Result<()> {
        let Some(last) = chunk.last() else { return Ok(()) };
        let (bytes, rest) = self.bytes.split_at(usize::try_from(total_size(chunk)).unwrap_or(usize::MAX));
        writer.write_batches(bytes, chunk)?;
        writer.publish_log_end(last.next_offset());
        self.bytes = rest;
        self.headers = &self.headers[chunk.len()..];
        Ok(())
    }
}

/// A *gap filler* is a batch without records that covers offsets which compaction has removed. If the first batch is a
/// filler and the log ends inside it, makes it start at `log_end`. Updates `headers` and returns the new bytes. An
/// object store or the previous release can supply such a batch.
fn trim_leading_filler(bytes: &[u8], headers: &mut [BatchHeader], log_end: Offset) -> Option<Vec<u8>> {
    let first = headers.first_mut()?;
    if !first.is_gap_filler() || log_end <= first.base_offset() || log_end >= first.next_offset() {
        return None;
    }
    let rest = bytes.get(usize::try_from(first.size()).ok()?..)?;
    let (header, mut trimmed) = gap_filler(log_end..first.next_offset(), first.leader_epoch());
    trimmed.extend_from_slice(rest);
    *first = header;
    Some(trimmed)
}

/// Returns the leading batches that fit in one segment. The first batch is always included.
fn next_chunk(headers: &[BatchHeader], segment_bytes: u64) -> &[BatchHeader] {
    let base = headers.first().map_or(Offset::ZERO, BatchHeader::base_offset);
    let mut size = 0;
    for (index, header) in headers.iter().enumerate() {
        size += header.size();
        // Indexes store offsets relative to the segment's base offset, in 31 bits.
        let overflows_index = i32::try_from(header.last_offset().0 - base.0).is_err();
        if index > 0 && (overflows_index || size > segment_bytes) {
            return &headers[..index];
        }
    }
    headers
}

fn total_size(headers: &[BatchHeader]) -> u64 {
    headers.iter().map(BatchHeader::size).sum()
}

/// Validates framing, checksums and the order of offsets and epochs. Returns the headers of the complete batches up to
/// leader epoch `epoch`.
pub(crate) fn parse_fetched_batches(bytes: &[u8], epoch: LeaderEpoch) -> Result<Vec<BatchHeader>> {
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
            return Err(Error::InvalidRecord { reason: OFFSET_OVERFLOW });
        }
        header::verify_checksum(batch, &header).map_err(invalid)?;
        if header.leader_epoch().is_none() {
            header::validate_absent_epoch(batch).map_err(invalid)?;
        }
        let next_offset = headers.last().map_or(Offset::ZERO, BatchHeader::next_offset);
        if header.base_offset() < next_offset {
            return Err(invalid(Corruption::UnexpectedBaseOffset {
                found: header.base_offset().to_i64(),
                expected: next_offset,
            }));
        }
        if let Some(found) = header.leader_epoch()
            && let Some(expected) = latest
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
