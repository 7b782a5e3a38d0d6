//! Reads the log for its upload, and cuts it into data objects.
//!
//! A data object has consecutive batches, an index, and the producer state after the last batch. The index divides the
//! batches into *chunks*, each with a checksum, and lists their aborted transactions. Only *stable* batches, those
//! below the last stable offset, are uploaded.

use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};

use super::remote_spans::bytes_below;
use crate::config::TieringConfig;
use crate::error::{Error, Result, TierProblem};
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::producers::snapshot_codec;
use crate::partition::producers::state::parse_control_record;
use crate::partition::published::{LogOffsets, LogSegments};
use crate::partition::read::fetch::aborted_between;
use crate::partition::recovery::producer_replay::ProducerReplay;
use crate::partition::{PartitionHandle, ProducerState};
use crate::record::header::BatchHeader;
use crate::segment::{Decoding, ReadBounds, SegmentBatches};
use crate::tiering::format::{Chunk, DataObject, ObjectIndex, ProducerSnapshot};
use crate::types::{LeaderEpoch, Offset, Timestamp};
use crate::util::trace;

/// A data object, and the changes to the manifest that go with it.
#[derive(Debug)]
pub(crate) struct Upload {
    pub(crate) object: DataObject,
    /// The new value of `Manifest::epochs`.
    pub(crate) epochs: Vec<(LeaderEpoch, Offset)>,
    /// The new value of `Manifest::last_batch_checksum`.
    pub(crate) last_batch_checksum: Option<u32>,
}

/// Keeps the producer state at the end of the previous object, so that each batch is read only once.
#[derive(Debug, Default)]
pub(crate) struct UploadReader {
    /// Where the previous object has ended. It is reused only if the next object starts there, in the same log.
    position: Option<Position>,
    limit: Limit,
}

/// How far an [`UploadReader`] reads.
#[derive(Clone, Copy, Debug, Default)]
enum Limit {
    /// Up to the last stable offset, for an ordinary upload.
    #[default]
    LastStable,
    /// Up to `end` or the first open transaction, for `Log::attach_store`, which uploads records again if the bucket
    /// lacks them. They were uploaded before, and so are committed even if the high watermark has yet to reach them.
    Reupload { end: Offset },
}

/// The offsets that bound one read.
struct UploadBounds {
    /// The batches below this offset can be uploaded.
    stable_end: Offset,
    /// The markers of those batches' transactions are below this offset.
    markers_end: Offset,
}

impl Limit {
    /// The caller must hold the writer lock, so that the partition's producer state matches `offsets`.
    fn bounds(self, partition: &PartitionHandle, offsets: LogOffsets) -> UploadBounds {
        match self {
            Self::LastStable => UploadBounds { stable_end: offsets.last_stable, markers_end: offsets.high_watermark },
            Self::Reupload { end } => {
                let producers = partition.inner.producers.lock();
                let open_transactions = producers.iter().filter_map(|(_, producer)| producer.txn_first_offset);
                let stable_end = open_transactions.fold(end.min(offsets.log_end), Offset::min);
                UploadBounds { stable_end, markers_end: offsets.log_end }
            }
        }
    }
}

/// An offset in one version of a partition's log, and the producer state there.
#[derive(Debug)]
struct Position {
    dir: Weak<PartitionDir>,
    /// The number of truncations and reopens of the partition.
    rewind_count: u64,
    offset: Offset,
    producers: ProducerState,
}

impl UploadReader {
    /// Returns a reader of the batches below `end`, which must have been uploaded before. See [`Limit::Reupload`].
    pub(crate) const fn ending_at(end: Offset) -> Self {
        Self { position: None, limit: Limit::Reupload { end } }
    }

    /// Reads and verifies the stable batches from `start` on, across segments, until they reach the size of an object.
    /// Syncs the log first if they are not synced yet. Returns `None` if there are none.
    ///
    /// The object starts at `start`, or at the log start offset if that is higher.
    pub(crate) fn read(
        &mut self,
        partition: &PartitionHandle,
        start: Offset,
        config: &TieringConfig,
    ) -> Result<Option<Upload>> {
        let inner = &*partition.inner;
        inner.dir.check_online()?;
        let mut writer = inner.lock_writer()?;
        let (view, offsets) = inner.published.load();
        let UploadBounds { stable_end, markers_end } = self.limit.bounds(partition, offsets);
        let start = start.max(view.log_start());
        if start < view.local_log_start {
            let detail = format!("offset {start} is neither on the disk nor in the manifest");
            return Err(Error::local_tier(&inner.dir.path, TierProblem::Diverged, detail));
        }
        if start >= stable_end {
            return Ok(None);
        }
        let dir = Arc::downgrade(&inner.dir);
        let rewind_count = writer.rewind_count();
        let mut position = match self.position.take() {
            Some(last) if last.dir.ptr_eq(&dir) && last.rewind_count == rewind_count && last.offset == start => last,
            _ => {
                let (offset, producers) = writer.producers.read_snapshot(start)?;
                Position { dir, rewind_count, offset, producers }
            }
        };
        drop(writer);

        let builder = ObjectBuilder {
            view: &view,
            stable_end,
            log_end: offsets.log_end,
            position: &mut position,
            batches: Vec::new(),
            index: ObjectIndex::default(),
            last_header: None,
        };
        let result = builder.build(partition, start, config);
        // The uploaded batches must be synced. The object also records the outcome of each transaction that is open at
        // its end. The markers of those transactions follow the object, and must be synced too.
        let has_open_transaction = position.producers.iter().any(|(_, producer)| producer.txn_first_offset.is_some());
        let required_end = if has_open_transaction { markers_end } else { position.offset };
        if result.is_ok() && partition.synced_offset() < required_end {
            inner.flusher.flush()?;
        }
        // A concurrent truncation can make batches look corrupt, so check for one first.
        if inner.lock_writer()?.rewind_count() != rewind_count {
            return Err(Error::LogChanged { offset: start });
        }
        let upload = result.map_err(|error| partition.repair().on_read_error(error))?;
        partition.upload_source().save_synced_offset(position.offset)?;
        self.position = Some(position);
        Ok(upload)
    }
}

/// The segments of a partition, as its uploader sees them. The methods may block on the disk.
pub(crate) struct UploadSource<'a> {
    pub(in crate::partition) partition: &'a PartitionHandle,
}

impl UploadSource<'_> {
    /// Records that the batches below `end` are synced, ahead of their upload.
    fn save_synced_offset(&self, end: Offset) -> Result<()> {
        let inner = &*self.partition.inner;
        let _removal = inner.lock_removals()?;
        inner.lock_writer()?.tier().record_sync(end);
        // A failing disk must not hold back the upload. The next maintenance tries again.
        if let Err(error) = inner.dir.tier.save_tiered_offset() {
            trace::warn!(inner.dir, error = &error, "failed to store the synced offset");
        }
        Ok(())
    }

    /// Returns an object without batches, which covers the lost `offsets` in the manifest. If the local log starts
    /// right after them, the object gets the producer state there, because a replica may continue from its end.
    pub(crate) fn empty_object(&self, offsets: Range<Offset>) -> Result<DataObject> {
        let end = offsets.end;
        let chunk = Chunk { offsets: offsets.clone(), bytes: 0..0, max_timestamp: Chunk::NO_TIMESTAMP, checksum: 0 };
        let mut index = ObjectIndex { chunks: vec![chunk], aborted: Vec::new() };
        let mut producers = ProducerState::default();
        let view = self.partition.inner.published.view();
        if end == view.local_log_start {
            (_, producers) = self.partition.inner.lock_writer()?.producers.read_snapshot(end)?;
            index.aborted.extend(aborted_between(&view, end, end)?);
        }
        let producers = ProducerSnapshot(snapshot_codec::encode(&producers));
        Ok(DataObject { offsets, batches: Vec::new(), index, producers })
    }

    /// Returns the size of the local batches from `offset` to the last stable offset. May load an index.
    pub(crate) fn stable_bytes_from(&self, offset: Offset) -> Result<u64> {
        self.partition.with_consistent_view(|view, offsets| {
            let offset = offset.max(view.local_log_start);
            if offset >= offsets.last_stable {
                return Ok(0);
            }
            let start = bytes_below(view, offset, offsets.log_end)?;
            let end = bytes_below(view, offsets.last_stable, offsets.log_end)?;
            Ok(end.saturating_sub(start))
        })
    }

    /// Seals the active segment if it has at least `min_bytes`, and can leave the disk after its upload.
    pub(crate) fn roll_for_eviction(&self, min_bytes: u64) -> Result<()> {
        if self.partition.tier().config().is_none() || self.partition.inner.settings.is_compacted() {
            return Ok(());
        }
        let bytes = self.partition.inner.lock_writer()?.active_size();
        if bytes >= min_bytes { self.partition.roll() } else { Ok(()) }
    }
}

/// Collects the batches of one object, and advances a position past them.
struct ObjectBuilder<'a> {
    view: &'a LogSegments,
    stable_end: Offset,
    log_end: Offset,
    position: &'a mut Position,
    batches: Vec<Bytes>,
    index: ObjectIndex,
    last_header: Option<BatchHeader>,
}

impl ObjectBuilder<'_> {
    fn build(mut self, partition: &PartitionHandle, start: Offset, config: &TieringConfig) -> Result<Option<Upload>> {
        if self.position.offset < start {
            let replay = ProducerReplay::new(partition.dir(), self.view, Timestamp::default());
            let corrupt = replay.apply_valid_batches(&mut self.position.producers, self.position.offset..start)?;
            // The producer state would lack the corrupt batches. Wait for their repair, because an object never
            // changes.
            if let Some(range) = corrupt.first() {
                return Err(range.to_error());
            }
            replay.forget_deleted_transactions(&mut self.position.producers, start)?;
            self.position.offset = start;
        }
        while self.index.bytes() < config.object_bytes {
            // A chunk ends with a whole batch, so it can exceed its target. Aim at multiples of the chunk size, so that
            // the excess does not add up: with a size of 100, if a chunk ends at byte 130, the next aims at 200.
            let target = (self.index.bytes() + 1).next_multiple_of(config.chunk_bytes());
            let chunk = self.read_chunk(target.min(config.object_bytes))?;
            if chunk.offsets.is_empty() {
                break;
            }
            self.index.chunks.push(chunk);
        }
        let end = self.position.offset;
        if end == start {
            return Ok(None);
        }
        // A transaction that is open at `end` has its marker later in the log. If a later range is corrupt, the marker
        // may be in it, and the object could record the wrong outcome.
        if !self.position.producers.open_transactions().is_empty()
            && let Some(range) = partition.corruption().findings().ranges.iter().find(|range| range.offsets.end > end)
        {
            return Err(range.to_error());
        }
        self.index.aborted.extend(aborted_between(self.view, start, end)?);
        let producers = &mut self.position.producers;
        producers.update_last_stable(end);
        producers.expire_like(&partition.inner.producers.lock());
        let producers = ProducerSnapshot(snapshot_codec::encode(producers));
        let mut epochs = self.view.epochs.clone();
        epochs.retain(|(_, epoch_start)| *epoch_start < end);
        let last_batch_checksum = match self.last_header {
            Some(header) if header.next_offset() == end => original_checksum(&header),
            _ => None,
        };
        let object = DataObject { offsets: start..end, batches: self.batches, index: self.index, producers };
        Ok(Some(Upload { object, epochs, last_batch_checksum }))
    }

    /// Reads until the object has at least `target` bytes, or the stable batches end.
    fn read_chunk(&mut self, target: u64) -> Result<Chunk> {
        let position = &mut *self.position;
        let start = position.offset;
        let mut size = self.index.bytes();
        let mut max_timestamp = Chunk::NO_TIMESTAMP;
        let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
        while size < target {
            let stable = position.offset..self.stable_end;
            let read = read_batches(self.view, self.log_end, stable, target - size)?;
            position.offset = read.next_offset;
            if read.batches.is_empty() {
                break;
            }
            for batch in &read.batches {
                let header = batch.header();
                position.producers.apply(header, parse_control_record(header, batch.bytes()), Timestamp::default());
                max_timestamp = max_timestamp.max(header.max_timestamp().unwrap_or(Chunk::NO_TIMESTAMP));
                self.last_header = Some(*header);
            }
            let bytes = read.batches.into_bytes();
            digest.update(&bytes);
            size += bytes.len() as u64;
            self.batches.push(bytes);
        }
        let checksum = u32::try_from(digest.finalize()).expect("a CRC-32 has 32 bits");
        Ok(Chunk { offsets: start..position.offset, bytes: self.index.bytes()..size, max_timestamp, checksum })
    }
}

/// Reads and verifies the first batches in `offsets`: up to `max_bytes`, but at least one if there is any.
pub(super) fn read_batches(
    view: &LogSegments,
    log_end: Offset,
    offsets: Range<Offset>,
    max_bytes: u64,
) -> Result<SegmentBatches> {
    let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
    let mut read = SegmentBatches { next_offset: offsets.start, ..SegmentBatches::default() };
    let mut index = view.segment_index(offsets.start);
    while let Some(segment) = view.segments.get(index)
        && read.next_offset < offsets.end
    {
        let from = read.next_offset;
        let bounds = ReadBounds { log_end_offset: log_end, ..view.read_bounds(index, offsets.end) };
        read = segment.read_with(from, max_bytes, &bounds, Decoding::ChecksumOnly)?;
        read.next_offset = read.next_offset.max(from);
        if !read.batches.is_empty() || !read.end_of_segment {
            break;
        }
        index += 1;
    }
    Ok(read)
}

/// Returns the checksum of a batch, unless compaction has changed it.
pub(crate) fn original_checksum(header: &BatchHeader) -> Option<u32> {
    let has_all_records = header.base_offset().plus(header.record_count().into()) == header.next_offset();
    if has_all_records && header.delete_horizon().is_none() { Some(header.checksum()) } else { None }
}
