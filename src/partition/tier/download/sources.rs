//! Reads a partition's batches from its local segments ([`LocalCopy`]) or from the bucket ([`UploadedCopy`]).
//!
//! Either copy may be damaged. Both return a [`Piece`] for each read, which has either the batches of an offset range
//! or the reason why that range is unreadable. A caller can thus compare the copies, and continue after any damage.
//!
//! In the bucket, the batches are stored in objects, and the partition's [`Manifest`] lists those objects.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::config::BucketAccess;
use crate::error::{CloseReason, Error, Result, TierProblem};
use crate::partition::PartitionHandle;
use crate::partition::corruption::segment_repair::CHUNK_BYTES;
use crate::partition::published::LogSegments;
use crate::record::header::BatchHeader;
use crate::segment::{AbortedRange, Decoding, ReadBounds};
use crate::tiering::bucket::{Bucket, CORRUPT_ATTEMPTS, RestartPoint, confirm_damage, is_damage};
use crate::tiering::format::{Manifest, PartitionPrefix, ProducerSnapshot};
use crate::tiering::manifest_reader::ManifestReader;
use crate::types::{Offset, TierId};
use crate::util::sync;

/// Identifies the newest version of a manifest that this log directory may have written to the bucket.
///
/// A newer version must come from another copy of the log, such as one that was restored from the same bucket.
pub(crate) struct LastWrite {
    /// The number of restores that had taken over the bucket at the time.
    pub(crate) owner_epoch: u64,
    /// The manifest's count of its changes. Two counts can be compared only if their owner epochs are equal, because a
    /// restored log continues to count from whichever version it finds.
    pub(crate) sequence: u64,
}

/// Gives a partition access to the bucket that has its uploaded records.
pub(crate) trait CopySource: Send + Sync {
    fn bucket(&self) -> &Bucket;

    /// Fails unless the bucket has intact records at `offsets`. Blocks while it downloads them.
    fn verify(&self, _prefix: PartitionPrefix, _offsets: Range<Offset>) -> Result<()> {
        Err(Error::Internal { reason: "only a running log evicts segments" })
    }

    /// Checks whether the object store is available, and returns the error if it is not. Blocks during the check.
    fn find_outage(&self, _prefix: PartitionPrefix) -> Option<Error> {
        None
    }

    /// Returns the newest version of the manifest that this log directory may have written, or `None` if unknown.
    fn last_write(&self, _prefix: PartitionPrefix) -> Result<Option<LastWrite>> {
        Ok(None)
    }
}

impl CopySource for Bucket {
    fn bucket(&self) -> &Bucket {
        self
    }
}

/// The result of one read, which covers the offsets from the requested one up to `end`.
pub(super) struct Piece {
    pub(super) end: Offset,
    /// The batches at these offsets, or the reason why they are unreadable.
    pub(super) batches: Result<Vec<(BatchHeader, Bytes)>>,
}

impl Piece {
    pub(super) fn up_to(mut self, end: Offset) -> Self {
        self.end = self.end.min(end);
        if let Ok(batches) = &mut self.batches {
            batches.retain(|(header, _)| header.base_offset() < end);
        }
        self
    }
}

/// The segments of a partition at one point in time.
pub(super) struct LocalCopy {
    pub(super) view: sync::Arc<LogSegments>,
    pub(super) log_end: Offset,
}

impl LocalCopy {
    pub(super) fn new(partition: &PartitionHandle) -> Self {
        let (view, offsets) = partition.inner.published.load();
        Self { view, log_end: offsets.log_end }
    }

    pub(super) fn segment_end(&self, offset: Offset) -> Offset {
        self.view.next_base(self.view.segment_index(offset)).unwrap_or(self.log_end).min(self.log_end)
    }

    /// Reads from `offset`, which must be below the log end offset.
    pub(super) fn read(&self, offset: Offset) -> Result<Piece> {
        let index = self.view.segment_index(offset);
        let segment = self.view.segments.get(index).ok_or(Error::LogChanged { offset })?;
        if offset < segment.base_offset() {
            return Ok(Piece { end: segment.base_offset(), batches: Err(Error::LogChanged { offset }) });
        }
        let end = self.segment_end(offset);
        let bounds = ReadBounds { log_end_offset: self.log_end, ..self.view.read_bounds(index, end) };
        let error = match segment.read_with(offset, CHUNK_BYTES, &bounds, Decoding::ChecksumOnly) {
            Ok(read) if read.next_offset > offset => {
                let batches = read.batches.iter().map(|batch| (*batch.header(), batch.to_bytes())).collect();
                return Ok(Piece { end: read.next_offset.min(end), batches: Ok(batches) });
            }
            Ok(_) => return Err(Error::LogChanged { offset }),
            Err(error) => error,
        };
        // Find out where the damage ends. The piece covers at least one offset, so that the caller makes progress.
        let end = match &error {
            Error::Corrupt { offsets, .. } => offsets.end.min(end).max(offset.plus(1)),
            _ if error.is_not_found() => end,
            _ => return Err(error),
        };
        segment.mark_corrupt();
        Ok(Piece { end, batches: Err(error) })
    }

    /// Returns the first readable batch at or after `offset`.
    pub(super) fn first_header_from(&self, mut offset: Offset) -> Result<Option<BatchHeader>> {
        while offset < self.log_end {
            let piece = self.read(offset)?;
            if let Some((header, _)) = piece.batches.iter().flatten().next() {
                return Ok(Some(*header));
            }
            offset = piece.end;
        }
        Ok(None)
    }

    /// Returns the last readable batch that ends in `offsets`.
    pub(super) fn last_header_in(&self, offsets: &Range<Offset>) -> Result<Option<BatchHeader>> {
        for segment in self.view.segments.to_vec().iter().rev() {
            let mut last = None;
            let mut offset = segment.base_offset().max(offsets.start);
            while offset < self.segment_end(segment.base_offset()).min(offsets.end) {
                let piece = self.read(offset)?;
                for (header, _) in piece.batches.iter().flatten() {
                    if header.next_offset() <= offsets.end {
                        last = Some(*header);
                    }
                }
                offset = piece.end;
            }
            if last.is_some() {
                return Ok(last);
            }
        }
        Ok(None)
    }
}

/// A partition's records in the bucket, as listed by one version of its manifest.
pub(super) struct UploadedCopy {
    bucket: Bucket,
    reader: ManifestReader,
    /// The offsets that may be downloaded.
    pub(super) offsets: Range<Offset>,
    pub(super) author: Author,
}

/// Which log wrote a version of a manifest, as found by comparing that version with [`LastWrite`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Author {
    ThisLog,
    OtherLog,
    Unknown,
}

impl UploadedCopy {
    pub(super) fn new(bucket: &Bucket, prefix: PartitionPrefix, manifest: Arc<Manifest>) -> Self {
        let offsets = manifest.log_start..manifest.end;
        let reader = ManifestReader::new(bucket.clone(), prefix, manifest);
        Self { bucket: bucket.clone(), reader, offsets, author: Author::Unknown }
    }

    /// Reads the current manifest. Returns `None` if the partition has no bucket, or has uploaded nothing.
    pub(super) fn load(partition: &PartitionHandle) -> Result<Option<Self>> {
        let Some(tier) = partition.tier().config().filter(|tier| tier.access == BucketAccess::Owner) else {
            return Ok(None);
        };
        let Some(source) = partition.inner.downloads.source.get() else { return Ok(None) };
        let source = source.upgrade().ok_or_else(|| Error::closed(partition.path(), CloseReason::LogClosed))?;
        let bucket = source.bucket();
        let prefix = PartitionPrefix { tier: tier.id, partition: partition.name().partition };
        let tiered_offset = partition.tiered_offset().unwrap_or_default();
        let stored = confirm_damage(|| bucket.manifest(prefix))?;
        let last_write = source.last_write(prefix)?;
        let Some(stored) = stored else {
            // A leader writes the first version of a manifest before it uploads anything. If this log has written no
            // later version, no records are missing.
            let has_uploaded = tiered_offset > Offset::ZERO || last_write.is_some_and(|last| last.sequence > 1);
            if !has_uploaded {
                return Ok(None);
            }
            return Err(bucket.raise(&prefix.manifest_key(), TierProblem::Missing, "the manifest does not exist"));
        };
        let Manifest { writer, sequence, .. } = stored.value;
        let author = match last_write {
            Some(last) if writer.owner_epoch == last.owner_epoch && sequence <= last.sequence => Author::ThisLog,
            Some(_) => Author::OtherLog,
            None => Author::Unknown,
        };
        let copy = Self { author, ..Self::new(bucket, prefix, Arc::new(stored.value)) };
        if author == Author::OtherLog && copy.offsets.end > tiered_offset {
            return Err(copy.diverged("another copy of this log has written the manifest"));
        }
        Ok(Some(copy))
    }

    pub(super) const fn tier(&self) -> TierId {
        self.reader.prefix.tier
    }

    pub(super) fn manifest(&self) -> Arc<Manifest> {
        Arc::clone(&self.reader.manifest)
    }

    pub(super) fn restart_point(&self) -> Result<RestartPoint> {
        self.bucket.restart_point(self.reader.prefix, self.manifest())
    }

    /// Returns the producer state after the last uploaded batch, or `None` if the last object is missing or damaged.
    pub(super) fn producers(&self) -> Result<Option<ProducerSnapshot>> {
        let Some(last) = self.reader.manifest.objects.last() else { return Ok(None) };
        match confirm_damage(|| self.bucket.producers(self.reader.prefix, last)) {
            Err(error) if is_damage(&error) => Ok(None),
            result => result.map(Some),
        }
    }

    pub(super) fn diverged(&self, detail: &str) -> Error {
        self.bucket.raise(&self.reader.prefix.manifest_key(), TierProblem::Diverged, detail)
    }

    /// Returns whether any offset in `damaged` can be downloaded, or is below [`Self::offsets`] and so was deleted.
    pub(super) fn covers_any(&mut self, damaged: &Range<Offset>) -> Result<bool> {
        let mut offset = damaged.start;
        // For an empty range, check the offset at which it starts.
        let end = damaged.end.max(damaged.start.plus(1));
        while offset < end.min(self.offsets.end) {
            if offset < self.offsets.start {
                return Ok(true);
            }
            let piece = self.read(offset)?;
            if piece.batches.is_ok() {
                return Ok(true);
            }
            offset = piece.end;
        }
        Ok(false)
    }

    /// Reads from `offset`, which must be in [`Self::offsets`].
    pub(super) fn read(&mut self, offset: Offset) -> Result<Piece> {
        let mut attempts = 1;
        let piece = loop {
            match self.reader.chunk_at(offset) {
                Ok(chunk) => break Piece { end: chunk.offsets.end, batches: Ok(chunk.batches_from(offset).to_vec()) },
                Err(error) if is_damage(&error) && attempts < CORRUPT_ATTEMPTS => attempts += 1,
                Err(error) if is_damage(&error) => {
                    self.check_still_listed(offset)?;
                    break Piece { end: self.end_of_damage(offset)?, batches: Err(error) };
                }
                Err(error) => return Err(error),
            }
        };
        Ok(piece.up_to(self.offsets.end))
    }

    /// Returns the aborted transactions of the object that has `offset`.
    pub(super) fn aborted_around(&mut self, offset: Offset) -> Result<Vec<AbortedRange>> {
        let object = self.reader.object_at(offset)?;
        Ok(self.reader.index(&object)?.aborted.clone())
    }

    /// Fails if the object at `offset` may have been deleted on purpose since the manifest was read. Retention deletes
    /// objects, and so does a leader that has uploaded the partition again after compacting it.
    fn check_still_listed(&self, offset: Offset) -> Result<()> {
        let stored = confirm_damage(|| self.bucket.manifest(self.reader.prefix))?;
        let current = stored.map_or_default(|stored| stored.value);
        let is_listed =
            current.log_start <= offset && current.first_entry_id() == self.reader.manifest.first_entry_id();
        if is_listed { Ok(()) } else { Err(Error::LogChanged { offset }) }
    }

    /// Returns the offset at which reading can continue after the damage at `offset`.
    ///
    /// The manifest lists its older objects in separately stored pages, and an object's index lists its chunks of
    /// batches. A damaged page thus hides all its objects, and a damaged index hides the whole object. Otherwise, only
    /// one chunk is unreadable.
    fn end_of_damage(&mut self, offset: Offset) -> Result<Offset> {
        let object = match self.reader.object_at(offset) {
            Err(error) if is_damage(&error) => {
                let page = self.reader.manifest.pages.iter().find(|page| offset < page.end);
                return page.map(|page| page.end).ok_or(error);
            }
            result => result?,
        };
        match self.reader.locate(offset) {
            Ok((_, chunk)) => Ok(chunk.offsets.end),
            Err(error) if is_damage(&error) => Ok(object.end),
            Err(error) => Err(error),
        }
    }
}
