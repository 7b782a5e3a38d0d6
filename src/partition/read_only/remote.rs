//! Reads the records that a tiered partition has only in the object store.
//!
//! A partition's *manifest* lists its uploaded *objects*, the older ones through *pages*. An object consists of
//! *chunks*: runs of batches that are downloaded and verified as a whole.
//!
//! The writer deletes a local segment only after a manifest lists its records, and an object only after the manifest
//! has stopped listing it. If a cached manifest lacks an offset or lists a missing object, the current one therefore
//! shows what happened.

use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::Visitor;
use crate::error::{Error, Result, TierProblem};
use crate::partition::verify::stored_tier::read_tier_file;
use crate::record::header::{BatchHeader, crc32c};
use crate::segment::AbortedRange;
use crate::storage::{DirEntry, Storage};
use crate::tiering::bucket::Bucket;
use crate::tiering::format::{Manifest, ObjectEntry, PartitionPrefix};
use crate::tiering::manifest_reader::{ManifestReader, VerifiedChunk};
use crate::types::{Offset, Timestamp, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// The number of partitions whose reader is kept between operations. Each has one chunk, of about 4 MiB.
const MAX_CACHED_READERS: usize = 16;

/// The object store of a log that is open read-only.
#[derive(Debug, Default)]
pub(super) struct RemoteSource {
    bucket: Option<Bucket>,
    /// The most recently used one is last.
    readers: Mutex<Vec<ManifestReader>>,
    /// The log start offsets of the manifests that were read. They are ahead of the files if another node leads.
    log_starts: Mutex<SortedMap<PartitionPrefix, Offset>>,
}

impl RemoteSource {
    pub(super) fn new(bucket: Option<Bucket>) -> Self {
        Self { bucket: bucket.map(|bucket| bucket.retrying()), ..Self::default() }
    }

    fn take_reader(&self, prefix: PartitionPrefix) -> Option<ManifestReader> {
        let mut readers = self.readers.lock();
        let index = readers.iter().rposition(|reader| reader.prefix == prefix)?;
        Some(readers.remove(index))
    }

    fn keep_reader(&self, reader: ManifestReader) {
        let mut readers = self.readers.lock();
        if readers.len() == MAX_CACHED_READERS {
            readers.remove(0);
        }
        readers.push(reader);
    }

    fn log_start(&self, prefix: PartitionPrefix) -> Offset {
        self.log_starts.lock().get(&prefix).copied().unwrap_or_default()
    }
}

/// The tier of a partition, as of one listing of its files.
///
/// A method that needs records which have been deleted since returns [`Error::LogChanged`] with the new log start
/// offset.
#[derive(Clone, Debug)]
pub(crate) struct RemoteRecords {
    source: Arc<RemoteSource>,
    name: TopicPartition,
    prefix: PartitionPrefix,
    /// From the log start offset to the local one.
    pub(crate) offsets: Range<Offset>,
    /// The offset below which the records are uploaded, according to the files. The manifest can be further.
    pub(super) tiered_offset: Offset,
}

/// The place of an offset among the objects.
pub(super) struct RemoteLocation {
    pub(super) object: ObjectEntry,
    /// The size of the batches from the offset to the end of `object`.
    pub(super) bytes_in_object: u64,
    /// The size of the later objects.
    pub(super) bytes_after_object: u64,
    /// The end of the last object.
    pub(super) tiered_offset: Offset,
}

/// The size and the CRC-32C of consecutive batches.
pub(crate) struct BatchesChecksum {
    pub(crate) end_offset: Offset,
    pub(crate) len: u64,
    pub(crate) checksum: u32,
}

impl RemoteRecords {
    /// Returns `None` unless the partition in `directory` is tiered. `entries` is an earlier listing.
    pub(super) fn find(
        source: &Arc<RemoteSource>,
        storage: &dyn Storage,
        directory: &Path,
        entries: &[DirEntry],
        name: &TopicPartition,
        local_log_start: Offset,
    ) -> Result<Option<Self>> {
        let Some(file) = read_tier_file(storage, directory, entries)? else { return Ok(None) };
        let prefix = PartitionPrefix { tier: file.id, partition: name.partition };
        // A manifest that was read earlier can show that more records are deleted than the partition's own file does.
        let tier_start = file.log_start.max(source.log_start(prefix));
        let log_start = tier_start.min(local_log_start);
        Ok(Some(Self {
            source: Arc::clone(source),
            name: name.clone(),
            prefix,
            offsets: log_start..local_log_start,
            tiered_offset: file.tiered_offset,
        }))
    }

    /// Fails if there are records that cannot be read, because the store or the manifest is absent.
    pub(super) fn check_readable(&self) -> Result<()> {
        if self.offsets.is_empty() {
            return Ok(());
        }
        match self.with_reader(self.offsets.start, |_| Ok(())) {
            // The manifest was read, and only starts later than the listing says.
            Err(Error::LogChanged { .. }) => Ok(()),
            result => result,
        }
    }

    /// Visits the batches in `offsets`.
    pub(super) fn scan(&self, offsets: Range<Offset>, visit: Visitor<'_, BatchHeader>) -> Result<()> {
        let mut position = offsets.start;
        while position < offsets.end {
            let chunk = self.chunk_at(position)?;
            for (header, bytes) in chunk.batches_from(position) {
                if header.base_offset() >= offsets.end {
                    break;
                }
                let flow = visit(header, bytes)?;
                if flow.is_break() {
                    return Ok(());
                }
            }
            position = chunk.offsets.end;
        }
        Ok(())
    }

    /// Returns the first batch that ends after `offset`, unless that batch is local.
    pub(super) fn first_batch_from(&self, mut offset: Offset) -> Result<Option<Bytes>> {
        while offset < self.offsets.end {
            let chunk = self.chunk_at(offset)?;
            match chunk.batches_from(offset).first() {
                Some((header, bytes)) if header.base_offset() < self.offsets.end => return Ok(Some(bytes.clone())),
                _ => offset = chunk.offsets.end,
            }
        }
        Ok(None)
    }

    pub(crate) fn chunk_at(&self, offset: Offset) -> Result<Arc<VerifiedChunk>> {
        self.with_reader(offset, |reader| reader.chunk_at(offset))
    }

    /// Returns the checksum of the batches in `offsets`, up to the end of their first chunk. Downloads that chunk only
    /// if it also has other offsets.
    pub(crate) fn first_checksum(&self, offsets: Range<Offset>) -> Result<BatchesChecksum> {
        let (_, chunk) = self.with_reader(offsets.start, |reader| reader.locate(offsets.start))?;
        let end_offset = chunk.offsets.end.min(offsets.end);
        if chunk.offsets == (offsets.start..end_offset) {
            let len = chunk.bytes.end - chunk.bytes.start;
            return Ok(BatchesChecksum { end_offset, len, checksum: chunk.checksum });
        }
        let mut bytes = Vec::new();
        self.scan(offsets.start..end_offset, &mut |_, batch| {
            bytes.extend_from_slice(batch);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(BatchesChecksum { end_offset, len: bytes.len() as u64, checksum: crc32c(&bytes) })
    }

    /// Returns the chunk that covers `offset`, and the aborted transactions of its object.
    pub(super) fn chunk_with_aborted(&self, offset: Offset) -> Result<(Arc<VerifiedChunk>, Vec<AbortedRange>)> {
        self.with_reader(offset, |reader| {
            let object = reader.object_at(offset)?;
            let aborted = reader.index(&object)?.aborted.clone();
            Ok((reader.chunk_at(offset)?, aborted))
        })
    }

    /// Returns the end of the page, object or chunk that covers `offset` if all its records are older than `timestamp`.
    pub(super) fn end_of_older_records(&self, offset: Offset, timestamp: Timestamp) -> Result<Option<Offset>> {
        self.with_reader(offset, |reader| {
            if let Some(page) = reader.manifest.pages.iter().find(|page| offset < page.end)
                && page.max_timestamp < timestamp
            {
                return Ok(Some(page.end));
            }
            let object = reader.object_at(offset)?;
            if object.max_timestamp < timestamp {
                return Ok(Some(object.end));
            }
            let (_, chunk) = reader.locate(offset)?;
            if chunk.max_timestamp < timestamp {
                return Ok(Some(chunk.offsets.end));
            }
            Ok(None)
        })
    }

    pub(super) fn locate(&self, offset: Offset) -> Result<RemoteLocation> {
        self.with_reader(offset, |reader| {
            let (object, chunk) = reader.locate(offset)?;
            let mut bytes_in_object = object.bytes - chunk.bytes.end;
            for (header, _) in reader.chunk_at(offset)?.batches_from(offset) {
                bytes_in_object += header.size();
            }
            let bytes_after_object = reader.bytes_after(&object)?;
            Ok(RemoteLocation { object, bytes_in_object, bytes_after_object, tiered_offset: reader.manifest.end })
        })
    }

    /// Reads the current manifest. Returns `None` without a store.
    pub(super) fn current_manifest(&self) -> Result<Option<Manifest>> {
        match &self.source.bucket {
            Some(bucket) => self.load_manifest(bucket).map(Some),
            None => Ok(None),
        }
    }

    /// Runs `read` with a reader of the partition's manifest. `offset` is the first offset that `read` needs.
    ///
    /// The cached reader is used if its manifest covers everything from `offset` to the local log start offset.
    /// Otherwise, the current manifest is downloaded.
    fn with_reader<T>(&self, offset: Offset, read: impl Fn(&mut ManifestReader) -> Result<T>) -> Result<T> {
        let mut reader = match self.source.take_reader(self.prefix) {
            Some(reader) if reader.manifest.log_start <= offset && self.offsets.end <= reader.manifest.end => reader,
            _ => self.new_reader(offset)?,
        };
        let mut result = read(&mut reader);
        if let Err(Error::Tier { problem: TierProblem::Missing | TierProblem::Corrupt, .. }) = result {
            // The cached manifest may list an object that has been replaced since.
            reader = self.new_reader(offset)?;
            result = read(&mut reader);
        }
        if let Err(Error::Tier { problem: TierProblem::Missing | TierProblem::Corrupt, detail, .. }) = &mut result
            && let Some(Range { start, end }) = damaged_offsets(&mut reader, offset)
        {
            // Name the unreadable offsets in the error, without those that are still on the disk.
            let end = end.min(self.offsets.end);
            *detail = format!("cannot read offsets {start}..{end} of {}: {detail}", self.name);
        }
        self.source.keep_reader(reader);
        result
    }

    fn new_reader(&self, offset: Offset) -> Result<ManifestReader> {
        let Some(bucket) = &self.source.bucket else {
            let detail = format!("offsets {}..{} are only in the object store", self.offsets.start, self.offsets.end);
            return Err(Error::Tier { location: self.name.to_string(), problem: TierProblem::NoStore, detail });
        };
        let manifest = self.load_manifest(bucket)?;
        if manifest.log_start > offset {
            return Err(Error::LogChanged { offset: manifest.log_start });
        }
        Ok(ManifestReader::new(bucket.clone(), self.prefix, Arc::new(manifest)))
    }

    fn load_manifest(&self, bucket: &Bucket) -> Result<Manifest> {
        let Some(stored) = bucket.manifest(self.prefix)? else {
            if self.offsets.is_empty() && self.tiered_offset == Offset::ZERO {
                return Ok(Manifest::default());
            }
            let detail = format!("the manifest of {} does not exist", self.name);
            return Err(bucket.raise(&self.prefix.manifest_key(), TierProblem::Missing, detail));
        };
        self.source.log_starts.lock().insert(self.prefix, stored.value.log_start);
        Ok(stored.value)
    }
}

/// Returns the offsets of the chunk, object or page at which a read of `offset` has failed.
fn damaged_offsets(reader: &mut ManifestReader, offset: Offset) -> Option<Range<Offset>> {
    if let Ok((_, chunk)) = reader.locate(offset) {
        return Some(chunk.offsets);
    }
    if let Ok(object) = reader.object_at(offset) {
        return Some(object.id.start..object.end);
    }
    let page = reader.manifest.pages.iter().find(|page| offset < page.end)?;
    Some(page.id.start..page.end)
}
