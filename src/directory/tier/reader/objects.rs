//! Finds and downloads *chunks*, which are runs of uploaded batches. A chunk takes up to four requests:
//!
//! - The partition's *manifest*, which lists its data objects, some of them indirectly through pages.
//! - A *page*, if the manifest does not list the data object itself.
//! - The *index* of the data object, which lists its chunks.
//! - The chunk's batches.

use std::ops::Range;
use std::sync::Arc;

use super::metadata_cache::MetadataCache;
use crate::error::{CloseReason, Corruption, Error, Result, TierProblem};
use crate::partition::{Partition, RemoteChunk, RemoteLog, RemoteRange, WeakPartition};
use crate::tiering::bucket::Bucket;
use crate::tiering::format::{Chunk, Manifest, ObjectEntry, ObjectIndex, Page, PageEntry, PartitionPrefix};
use crate::types::{Offset, Timestamp};
use crate::util::sync::Mutex;

/// Reads the objects of all partitions. Its methods block unless they say otherwise, and make one attempt.
pub(super) struct ObjectReader {
    bucket: Bucket,
    metadata: Mutex<MetadataCache>,
}

/// Asks for the first chunk that overlaps `range` and may have a timestamp at or after `min_timestamp`.
#[derive(Clone)]
pub(super) struct ChunkQuery {
    /// The reference is weak, so that a hung request does not keep the partition open.
    pub(super) partition: WeakPartition,
    pub(super) range: RemoteRange,
    pub(super) min_timestamp: Timestamp,
    /// Set after a failure that an outdated manifest in memory could explain.
    pub(super) should_reload_manifest: bool,
}

impl ChunkQuery {
    fn matches(&self, offsets: Range<Offset>, max_timestamp: Timestamp) -> bool {
        let wanted = &self.range.offsets;
        offsets.start < wanted.end && wanted.start < offsets.end && max_timestamp >= self.min_timestamp
    }

    fn matches_page(&self, page: &PageEntry) -> bool {
        self.matches(page.id.start..page.end, page.max_timestamp)
    }

    fn matches_object(&self, object: &ObjectEntry) -> bool {
        self.matches(object.id.start..object.end, object.max_timestamp)
    }
}

/// Everything that is needed to download a chunk.
#[derive(Clone)]
pub(super) struct ChunkLocation {
    pub(super) log: RemoteLog,
    object: ObjectEntry,
    index: Arc<ObjectIndex>,
    /// The position of the chunk in `index`.
    number: usize,
}

impl ChunkLocation {
    fn chunk(&self) -> &Chunk {
        &self.index.chunks[self.number]
    }

    pub(super) fn offsets(&self) -> Range<Offset> {
        self.chunk().offsets.clone()
    }

    pub(super) fn download_bytes(&self) -> u64 {
        self.chunk().bytes.end - self.chunk().bytes.start
    }

    /// Returns the memory that the chunk needs, including the index that this location refers to.
    pub(super) fn memory_bytes(&self) -> u64 {
        RemoteChunk::memory_for(self.download_bytes()).saturating_add(index_memory(&self.index) as u64)
    }

    /// Returns the following chunk, if it is in the same object.
    pub(super) fn next(&self) -> Option<Self> {
        let number = self.number + 1;
        if number < self.index.chunks.len() { Some(Self { number, ..self.clone() }) } else { None }
    }
}

impl ObjectReader {
    pub(super) fn new(bucket: Bucket, cache_bytes: u64) -> Self {
        Self { bucket, metadata: Mutex::new(MetadataCache::new(cache_bytes)) }
    }

    /// Returns `false` if a manifest in memory shows that no chunk matches. Does not block.
    pub(super) fn may_match(&self, query: &ChunkQuery) -> bool {
        let Some(manifest) = self.known_manifest(query) else { return true };
        manifest.pages.iter().any(|page| query.matches_page(page))
            || manifest.objects.iter().any(|object| query.matches_object(object))
    }

    /// Returns the chunk that `query` asks for. Skips the offsets that the manifest shows to be deleted, after
    /// advancing the log start offset past them.
    pub(super) fn locate(&self, mut query: ChunkQuery) -> Result<Option<ChunkLocation>> {
        let manifest = match self.known_manifest(&query) {
            Some(manifest) if !query.should_reload_manifest => manifest,
            _ => self.load_manifest(query.range.log.prefix)?,
        };
        if query.range.offsets.start < manifest.log_start {
            self.adopt_log_start(&query, manifest.log_start)?;
            query.range.offsets.start = manifest.log_start;
        }
        if query.range.offsets.is_empty() {
            return Ok(None);
        }
        for entry in manifest.pages.iter().filter(|entry| query.matches_page(entry)) {
            let page = self.page(query.range.log.prefix, entry)?;
            if let Some(location) = self.locate_in(&page.objects, &query)? {
                return Ok(Some(location));
            }
        }
        let location = self.locate_in(&manifest.objects, &query)?;
        if location.is_none() && manifest.end < query.range.offsets.end {
            let detail = format!("the manifest ends at offset {}, but later records were uploaded", manifest.end);
            return Err(self.bucket.raise(&query.range.log.prefix.manifest_key(), TierProblem::Missing, detail));
        }
        Ok(location)
    }

    pub(super) fn download(&self, location: &ChunkLocation) -> Result<RemoteChunk> {
        let chunk = location.chunk();
        let key = location.log.prefix.data_key(location.object.id);
        let unreadable = |error| with_offsets(error, chunk.bytes.start, location.offsets());
        let bytes = self.bucket.chunk(location.log.prefix, &location.object, chunk).map_err(unreadable)?;
        RemoteChunk::parse(self.bucket.location(&key), chunk, bytes, &location.index.aborted)
            .map_err(|reason| unreadable(self.bucket.raise(&key, TierProblem::Corrupt, reason)))
    }

    fn locate_in(&self, objects: &[ObjectEntry], query: &ChunkQuery) -> Result<Option<ChunkLocation>> {
        let prefix = query.range.log.prefix;
        for object in objects.iter().filter(|object| query.matches_object(object)) {
            let index = self.index(prefix, object)?;
            let is_match = |chunk: &Chunk| query.matches(chunk.offsets.clone(), chunk.max_timestamp);
            if let Some(number) = index.chunks.iter().position(is_match) {
                return Ok(Some(ChunkLocation { log: query.range.log, object: *object, index, number }));
            }
        }
        Ok(None)
    }

    /// Advances the partition's log start offset to the manifest's `log_start`, below which the uploaded records have
    /// been deleted. Fails if this replica cannot do so yet.
    fn adopt_log_start(&self, query: &ChunkQuery, log_start: Offset) -> Result<()> {
        let key = query.range.log.prefix.manifest_key();
        let Some(partition) = query.partition.upgrade() else {
            return Err(Error::closed(self.bucket.location(&key), CloseReason::PartitionClosed));
        };
        // Stop at the first local record, because a read must never delete local records. A log that was restored with
        // `RestoreMode::Rehearsal` reads the manifest of the original log, which keeps running. If the restored log has
        // appended its own records from offset 100, and the original then deletes up to 150, the start becomes 100.
        let log_start = log_start.min(partition.local_log_start_offset());
        partition.retention().adopt_log_start(query.range.log.prefix.tier, log_start)?;
        if partition.log_start_offset() < log_start {
            let detail = "the records were deleted, but this replica cannot advance its log start offset yet";
            return Err(self.bucket.raise(&key, TierProblem::Unavailable, detail));
        }
        Ok(())
    }

    /// Returns the newest manifest in memory, if it reaches the end of the query's range.
    fn known_manifest(&self, query: &ChunkQuery) -> Option<Arc<Manifest>> {
        let prefix = query.range.log.prefix;
        let of_partition = query.partition.upgrade().and_then(|partition| manifest_of(&partition, prefix));
        let cached = self.metadata.lock().get::<Manifest>(&prefix.manifest_key());
        let newest = of_partition.into_iter().chain(cached).max_by_key(|manifest| manifest.sequence)?;
        if newest.end >= query.range.offsets.end { Some(newest) } else { None }
    }

    fn load_manifest(&self, prefix: PartitionPrefix) -> Result<Arc<Manifest>> {
        let key = prefix.manifest_key();
        let Some(stored) = self.bucket.manifest(prefix)? else {
            return Err(self.bucket.raise(&key, TierProblem::Missing, "the manifest does not exist"));
        };
        let manifest = Arc::new(stored.value);
        let bytes = memory_of(&manifest.epochs) + memory_of(&manifest.pages) + memory_of(&manifest.objects);
        self.metadata.lock().insert(key, Arc::clone(&manifest) as _, bytes);
        Ok(manifest)
    }

    fn page(&self, prefix: PartitionPrefix, entry: &PageEntry) -> Result<Arc<Page>> {
        let key = prefix.page_key(entry.id);
        if let Some(page) = self.metadata.lock().get(&key) {
            return Ok(page);
        }
        let unreadable = |error| with_offsets(error, 0, entry.id.start..entry.end);
        let page = Arc::new(self.bucket.page(prefix, entry).map_err(unreadable)?);
        self.metadata.lock().insert(key, Arc::clone(&page) as _, memory_of(&page.objects));
        Ok(page)
    }

    fn index(&self, prefix: PartitionPrefix, object: &ObjectEntry) -> Result<Arc<ObjectIndex>> {
        let key = prefix.data_key(object.id);
        if let Some(index) = self.metadata.lock().get(&key) {
            return Ok(index);
        }
        let unreadable = |error| with_offsets(error, object.bytes, object.id.start..object.end);
        let index = Arc::new(self.bucket.index(prefix, object).map_err(unreadable)?);
        self.metadata.lock().insert(key, Arc::clone(&index) as _, index_memory(&index));
        Ok(index)
    }
}

/// Returns the manifest that the partition holds in memory. Returns `None` if the topic's remote storage has been
/// disabled or enabled again since, because the manifest is then not the one under `prefix`.
fn manifest_of(partition: &Partition, prefix: PartitionPrefix) -> Option<Arc<Manifest>> {
    let manifest = partition.tier().manifest();
    if partition.tier().config()?.id == prefix.tier { manifest } else { None }
}

fn index_memory(index: &ObjectIndex) -> usize {
    memory_of(&index.chunks) + memory_of(&index.aborted)
}

const fn memory_of<T>(items: &Vec<T>) -> usize {
    items.capacity() * size_of::<T>()
}

/// Turns the error for a missing or corrupt object into one that tells the reader where it can continue.
fn with_offsets(error: Error, position: u64, offsets: Range<Offset>) -> Error {
    match error {
        Error::Tier { location, problem: problem @ (TierProblem::Missing | TierProblem::Corrupt), detail } => {
            let reason = Corruption::Malformed { reason: format!("{detail}; {}", problem.remedy()) };
            Error::Corrupt { path: location.into(), position, offsets, reason }
        }
        other => other,
    }
}
