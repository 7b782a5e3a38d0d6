//! Reads the batches that a manifest lists, on the calling thread.
//!
//! A partition's *manifest* lists its newest data objects directly, and the older ones through *pages*, which are
//! separate objects. Each data object has an index of its *chunks*, the runs of batches that are downloaded together.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::bucket::Bucket;
use super::format::{Chunk, Manifest, ObjectEntry, ObjectId, ObjectIndex, PartitionPrefix};
use crate::error::{Corruption, Error, Result, TierProblem};
use crate::record::header::{BatchHeader, verify_checksum};
use crate::types::Offset;

/// Reads one version of a manifest with blocking requests.
///
/// It keeps the latest page, index and chunk, so reading in offset order downloads everything once.
#[derive(Debug)]
pub(crate) struct ManifestReader {
    bucket: Bucket,
    pub(crate) prefix: PartitionPrefix,
    pub(crate) manifest: Arc<Manifest>,
    /// The id of the page whose entries are in `page`, or `None` until a page is read.
    page_id: Option<ObjectId>,
    page: Vec<ObjectEntry>,
    index: Option<(ObjectId, Arc<ObjectIndex>)>,
    chunk: Option<Arc<VerifiedChunk>>,
}

/// A downloaded chunk whose batches have valid checksums and offsets.
#[derive(Debug)]
pub(crate) struct VerifiedChunk {
    pub(crate) offsets: Range<Offset>,
    /// If the log starts in the middle of the first batch, that batch starts below `offsets`.
    pub(crate) batches: Vec<(BatchHeader, Bytes)>,
}

impl ManifestReader {
    pub(crate) const fn new(bucket: Bucket, prefix: PartitionPrefix, manifest: Arc<Manifest>) -> Self {
        Self { bucket, prefix, manifest, page_id: None, page: Vec::new(), index: None, chunk: None }
    }

    /// Returns the entries of the page that covers `offset`, or else the manifest's newest objects.
    fn entries_around(&mut self, offset: Offset) -> Result<&[ObjectEntry]> {
        let Some(entry) = self.manifest.pages.iter().find(|page| offset < page.end) else {
            return Ok(&self.manifest.objects);
        };
        if self.page_id != Some(entry.id) {
            self.page = self.bucket.page(self.prefix, entry)?.objects;
            self.page_id = Some(entry.id);
        }
        Ok(&self.page)
    }

    /// Returns the object that covers `offset`.
    pub(crate) fn object_at(&mut self, offset: Offset) -> Result<ObjectEntry> {
        let entries = self.entries_around(offset)?;
        let object = entries.iter().find(|object| (object.id.start..object.end).contains(&offset)).copied();
        object.ok_or_else(|| self.unlisted(offset))
    }

    /// Returns the first `max_count` objects that have any of `offsets` from the log start offset onwards.
    pub(crate) fn first_objects_in(&mut self, offsets: Range<Offset>, max_count: usize) -> Result<Vec<ObjectEntry>> {
        let mut objects = Vec::new();
        let mut offset = offsets.start.max(self.manifest.log_start);
        while offset < offsets.end && objects.len() < max_count {
            let object = self.object_at(offset)?;
            offset = object.end;
            objects.push(object);
        }
        Ok(objects)
    }

    /// Returns the size of the batches in the objects that follow `object`.
    pub(crate) fn bytes_after(&mut self, object: &ObjectEntry) -> Result<u64> {
        let mut bytes = 0_u64;
        // Suppose that two pages list the objects 1 to 3 and 4 to 6, that the manifest itself lists object 7, and that
        // `object` is 2. The first loop reads the first page, and adds object 3. The second loop adds the total that
        // the manifest stores for the second page, without reading that page. The third loop adds object 7.
        let mut counted_end = object.end;
        for entry in self.entries_around(object.id.start)?.iter().filter(|entry| entry.end > object.end) {
            bytes = bytes.saturating_add(entry.bytes);
            counted_end = entry.end;
        }
        for page in self.manifest.pages.iter().filter(|page| page.end > counted_end) {
            bytes = bytes.saturating_add(page.bytes);
        }
        for entry in self.manifest.objects.iter().filter(|entry| entry.end > counted_end) {
            bytes = bytes.saturating_add(entry.bytes);
        }
        Ok(bytes)
    }

    pub(crate) fn index(&mut self, object: &ObjectEntry) -> Result<Arc<ObjectIndex>> {
        if let Some((id, index)) = &self.index
            && *id == object.id
        {
            return Ok(Arc::clone(index));
        }
        let index = Arc::new(self.bucket.index(self.prefix, object)?);
        self.index = Some((object.id, Arc::clone(&index)));
        Ok(index)
    }

    /// Returns the index entry of the chunk that covers `offset`, and its object.
    pub(crate) fn locate(&mut self, offset: Offset) -> Result<(ObjectEntry, Chunk)> {
        let object = self.object_at(offset)?;
        let index = self.index(&object)?;
        match index.chunks.iter().find(|chunk| chunk.offsets.contains(&offset)) {
            Some(chunk) => Ok((object, chunk.clone())),
            None => Err(self.unlisted(offset)),
        }
    }

    /// Returns the chunk that covers `offset`. The next one starts at the end of its offsets.
    pub(crate) fn chunk_at(&mut self, offset: Offset) -> Result<Arc<VerifiedChunk>> {
        if let Some(chunk) = &self.chunk
            && chunk.offsets.contains(&offset)
        {
            return Ok(Arc::clone(chunk));
        }
        let (object, entry) = self.locate(offset)?;
        let bytes = self.bucket.chunk(self.prefix, &object, &entry)?;
        let chunk = VerifiedChunk::parse(&entry, &bytes).map_err(|reason| {
            let detail = format!("a batch in the bytes {:?} is corrupt: {reason}", entry.bytes);
            self.bucket.raise(&self.prefix.data_key(object.id), TierProblem::Corrupt, detail)
        })?;
        let chunk = Arc::new(chunk);
        self.chunk = Some(Arc::clone(&chunk));
        Ok(chunk)
    }

    /// Downloads and verifies the chunk that covers `offset`, and returns the chunk's end offset. With an object's last
    /// chunk, this also verifies the object's producer snapshot.
    pub(crate) fn verify_chunk_at(&mut self, offset: Offset) -> Result<Offset> {
        let object = self.object_at(offset)?;
        let end = self.chunk_at(offset)?.offsets.end;
        if end == object.end {
            self.bucket.producers(self.prefix, &object)?;
        }
        Ok(end)
    }

    /// Fails if the store lacks a listed object with any of `offsets`. Downloads no data object.
    pub(crate) fn check_objects_exist(&mut self, offsets: Range<Offset>) -> Result<()> {
        let mut offset = offsets.start.max(self.manifest.log_start);
        // One listing returns the keys of many consecutive objects, so keep it until an object sorts after all of them.
        let mut keys: Vec<String> = Vec::new();
        while offset < offsets.end.min(self.manifest.end) {
            let object = self.object_at(offset)?;
            let key = self.prefix.data_key(object.id);
            let is_beyond_listing = keys.last().is_none_or(|last| key > *last);
            if is_beyond_listing {
                // A listing starts after the given key, so pass `<id>.`, which sorts just before `<id>.data`.
                keys = self.bucket.list(&self.prefix.to_string(), key.strip_suffix("data"))?;
            }
            // A listing can be incomplete, so request the object itself before reporting it as missing.
            if keys.binary_search(&key).is_err() && !self.bucket.exists(&key)? {
                return Err(self.bucket.missing(&key));
            }
            offset = object.end;
        }
        Ok(())
    }

    fn unlisted(&self, offset: Offset) -> Error {
        let Manifest { log_start, end, .. } = &*self.manifest;
        let detail = format!("the manifest has the offsets {log_start}..{end}, but the log needs offset {offset}");
        self.bucket.raise(&self.prefix.manifest_key(), TierProblem::Diverged, detail)
    }
}

impl VerifiedChunk {
    fn parse(chunk: &Chunk, bytes: &Bytes) -> std::result::Result<Self, Corruption> {
        let mut batches = Vec::new();
        chunk.for_each_batch(bytes, |header, range| {
            let batch = bytes.slice(range);
            verify_checksum(&batch, &header)?;
            batches.push((header, batch));
            Ok(())
        })?;
        Ok(Self { offsets: chunk.offsets.clone(), batches })
    }

    /// Returns the batches that end after `offset`.
    pub(crate) fn batches_from(&self, offset: Offset) -> &[(BatchHeader, Bytes)] {
        let skipped = self.batches.partition_point(|(header, _)| header.next_offset() <= offset);
        &self.batches[skipped..]
    }
}

pub(crate) fn manifest_gone(bucket: &Bucket, prefix: PartitionPrefix) -> Error {
    bucket.raise(&prefix.manifest_key(), TierProblem::Missing, "the manifest existed before, but is gone")
}

pub(crate) fn manifest_replaced(bucket: &Bucket, prefix: PartitionPrefix) -> Error {
    bucket.raise(&prefix.manifest_key(), TierProblem::Diverged, "the manifest was replaced by a copy")
}

pub(crate) fn manifest_outdated(bucket: &Bucket, prefix: PartitionPrefix, lacking: Range<Offset>) -> Error {
    let Range { start, end } = lacking;
    let detail = format!(
        "the manifest is an earlier version, which lacks the uploaded offsets {start}..{end} (attaching replaces it)"
    );
    bucket.raise(&prefix.manifest_key(), TierProblem::Diverged, detail)
}
