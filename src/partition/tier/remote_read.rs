//! Reads the *remote* records: those between the log start offset and the local log start offset.
//!
//! Every read tries the local segments first. If the offset is within the log but no longer on the disk, the read
//! releases its view of the segments, and continues here. An error of the object store therefore never starts a repair
//! of a segment, and a read that waits for a download does not keep deleted files open.
//!
//! Records are downloaded and cached in *chunks*, which are runs of consecutive batches.

use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};

use super::remote_chunk::RemoteChunk;
use crate::error::{CloseReason, Error, Result, TierProblem};
use crate::partition::PartitionHandle;
use crate::partition::read::fetch::{FetchData, ReadOptions, remote_offset};
use crate::partition::read::raw_fetch::RawFetch;
use crate::segment::OffsetAndTimestamp;
use crate::tiering::format::{ObjectId, PartitionPrefix};
use crate::types::{IsolationLevel, Offset, Timestamp};
use crate::util::sync::Notify;

/// Downloads and caches chunks for the partitions of a node.
pub(crate) trait ChunkSource: Send + Sync {
    /// Returns the chunk that contains the first offset of `range`. If it is not cached, returns `None`, and calls
    /// [`RemoteReader::wake_readers`] when it is time to ask again. Does not block.
    fn chunk(
        &self,
        partition: &PartitionHandle,
        range: &RemoteRange,
        mode: RemoteReadMode,
    ) -> Result<Option<Arc<RemoteChunk>>>;

    /// Reports that a reader no longer needs the chunk that [`Self::chunk`] has returned for `range`.
    fn release(&self, range: &RemoteRange, mode: RemoteReadMode);

    /// Returns an offset below which `range` has no record with a timestamp at or after `timestamp`. The offset is in
    /// the first chunk that may have one, or else it is the end of the range.
    fn skip_older<'a>(
        &'a self,
        partition: &'a PartitionHandle,
        range: &'a RemoteRange,
        timestamp: Timestamp,
    ) -> Pin<Box<dyn Future<Output = Result<Offset>> + Send + 'a>>;

    /// Blocks an application's thread until `poll` is ready. Fails if the log closes first.
    fn block_on(&self, poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<Result<()>>) -> Result<()>;
}

/// The remote offsets of a partition, from the position of a reader onwards. There is at least one.
#[derive(Clone, Debug)]
pub(crate) struct RemoteRange {
    pub(crate) log: RemoteLog,
    pub(crate) offsets: Range<Offset>,
}

/// Identifies a partition's uploaded records in the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RemoteLog {
    pub(crate) prefix: PartitionPrefix,
    /// The first entry in the manifest of a compacted partition. It changes when the partition is uploaded again. Older
    /// chunks must not be used after that, because the tombstones of their records may be gone.
    first_entry: Option<ObjectId>,
}

/// The way in which a reader uses a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RemoteReadMode {
    /// It reads forwards, and does not wait for downloads.
    Poll,
    /// It reads forwards, and waits.
    Scan,
    /// It waits, and is not expected to read the following records.
    Lookup,
}

/// A partition's connection to the node's downloads.
#[derive(Default)]
pub(in crate::partition) struct RemoteReads {
    source: OnceLock<Weak<dyn ChunkSource>>,
    /// Wakes the calls in this file.
    downloaded: Notify,
    /// Wakes the fetches that wait for the partition's replica.
    replica_changed: OnceLock<Notify>,
}

/// The outcome of a request for the chunk at an offset.
enum Availability {
    Cached(RemoteRange, Arc<RemoteChunk>),
    Downloading,
    /// The offset is local, or no longer in the log.
    NotRemote,
}

/// Undecoded batches, and the chunk that they were copied from, if any.
struct RemoteFetch {
    raw: RawFetch,
    chunk: Option<Arc<RemoteChunk>>,
}

/// Reads the remote records of a partition through the node's [`ChunkSource`].
pub(crate) struct RemoteReader<'a> {
    pub(in crate::partition) partition: &'a PartitionHandle,
}

impl RemoteReader<'_> {
    pub(crate) fn set_chunk_source(&self, source: Weak<dyn ChunkSource>) {
        self.partition.inner.remote_reads.source.get_or_init(|| source);
    }

    /// Makes [`Self::wake_readers`] also fire `changed`.
    pub(crate) fn notify_after_downloads(&self, changed: &Notify) {
        self.partition.inner.remote_reads.replica_changed.get_or_init(|| changed.clone());
    }

    /// Wakes everything that may have found a chunk missing. The caller must hold no locks.
    pub(crate) fn wake_readers(&self) {
        self.partition.inner.published.changed().notify();
        self.partition.inner.remote_reads.downloaded.notify();
        if let Some(changed) = self.partition.inner.remote_reads.replica_changed.get() {
            changed.notify();
        }
    }

    /// Implements [`PartitionHandle::try_read`] for a remote offset.
    pub(in crate::partition) fn try_read(&self, offset: Offset, options: ReadOptions) -> Result<FetchData> {
        let fetched = self.fetch(offset, options, RemoteReadMode::Poll)?;
        self.decode(fetched, offset, options)
    }

    /// Implements [`PartitionHandle::read_raw`] for a remote offset.
    pub(in crate::partition) fn read_raw(&self, offset: Offset, options: ReadOptions) -> Result<RawFetch> {
        Ok(self.fetch(offset, options, RemoteReadMode::Poll)?.raw)
    }

    /// Reads at a remote offset, and waits for the download. A read of a single batch counts as a lookup.
    pub(in crate::partition) fn read(&self, offset: Offset, options: ReadOptions) -> Result<FetchData> {
        let mode = if options.max_bytes == 0 { RemoteReadMode::Lookup } else { RemoteReadMode::Scan };
        let fetched = self.fetch(offset, options, mode)?;
        self.decode(fetched, offset, options)
    }

    /// Reads about `max_bytes` of batches that reach the end of `range`. Returns `None` if its last offset is no longer
    /// remote.
    pub(in crate::partition) fn read_back(&self, range: Range<Offset>, max_bytes: usize) -> Result<Option<FetchData>> {
        let last = Offset(range.end.0 - 1);
        let Availability::Cached(remote, chunk) = self.request_chunk(last, RemoteReadMode::Lookup)? else {
            return Ok(None);
        };
        self.chunk_source()?.release(&remote, RemoteReadMode::Lookup);
        let mut from = chunk.offset_before(last, max_bytes).max(range.start).min(last);
        loop {
            let fetched = RemoteFetch { raw: chunk.read(from..range.end, usize::MAX), chunk: Some(Arc::clone(&chunk)) };
            // Decoding can stop before the end of `range`, but the result must reach that end. Drop the decoded batches
            // in that case, and continue after them.
            match self.decode(fetched, from, ReadOptions::new()) {
                Ok(fetched) if fetched.next_offset() < range.end => from = fetched.next_offset(),
                Err(Error::Corrupt { offsets, .. }) if offsets.end < range.end => from = offsets.end,
                result => return result.map(Some),
            }
        }
    }

    /// Blocks on [`Self::search`].
    pub(in crate::partition) fn wait_for_search(&self, target: Timestamp) -> Result<Option<OffsetAndTimestamp>> {
        if self.partition.log_start_offset() >= self.partition.local_log_start_offset() {
            return Ok(None);
        }
        self.block_on_download(self.search(target))
    }

    /// Returns the first remote record whose timestamp is at or after `target`.
    ///
    /// Search the segments first. In the opposite order, records that leave the disk in between would be missed.
    pub(crate) async fn search(&self, target: Timestamp) -> Result<Option<OffsetAndTimestamp>> {
        let end = self.partition.local_log_start_offset();
        let mut from = Offset::ZERO;
        loop {
            from = from.max(self.partition.log_start_offset());
            if from >= end.min(self.partition.local_log_start_offset()) {
                return Ok(None);
            }
            let Some(range) = self.remote_range(from)? else { continue };
            let source = self.chunk_source()?;
            from = source.skip_older(self.partition, &range, target).await?;
            if from >= end {
                return Ok(None);
            }
            let Availability::Cached(range, chunk) = self.downloaded_chunk(from, RemoteReadMode::Lookup).await? else {
                continue;
            };
            let found = chunk.search(&range.offsets, target, self.partition.inner.settings.max_decompressed_bytes());
            source.release(&range, RemoteReadMode::Lookup);
            if let Some(found) = found? {
                return Ok(Some(found));
            }
            from = chunk.end();
        }
    }

    /// Reads the first batches at or after `offset`. After a gap in the offsets, they can be local.
    fn fetch(&self, offset: Offset, options: ReadOptions, mode: RemoteReadMode) -> Result<RemoteFetch> {
        let mut raw = RawFetch { next_offset: offset, ..RawFetch::default() };
        let mut last_chunk = None;
        let max_offset = options.max_offset(self.partition.inner.published.offsets());
        while raw.records.is_empty() && raw.next_offset < max_offset {
            match self.request_chunk(raw.next_offset, mode)? {
                Availability::Cached(range, chunk) => {
                    let end = range.offsets.end.min(max_offset).min(chunk.end());
                    raw = chunk.read(range.offsets.start..end, options.max_bytes);
                    let is_done_with_chunk = raw.next_offset >= end || mode == RemoteReadMode::Lookup;
                    if is_done_with_chunk {
                        self.chunk_source()?.release(&range, mode);
                    }
                    last_chunk = Some(chunk);
                }
                Availability::Downloading => break,
                Availability::NotRemote => {
                    let result = self.partition.read_local_raw(raw.next_offset, None, options);
                    // The records may have left the disk in the meantime. The loop then asks for their chunk.
                    let has_become_remote = remote_offset(&result).is_some();
                    if !has_become_remote {
                        return Ok(RemoteFetch { raw: result?, chunk: None });
                    }
                }
            }
        }

        let (view, offsets) = self.partition.inner.published.load();
        raw.high_watermark = offsets.high_watermark;
        raw.last_stable_offset = offsets.last_stable;
        raw.log_start_offset = view.log_start();
        if raw.records.is_empty() && raw.next_offset > offset {
            raw.leader_epoch = view.epoch_before(raw.next_offset);
        }
        if options.isolation_level == IsolationLevel::ReadUncommitted {
            raw.aborted.clear();
        }
        Ok(RemoteFetch { raw, chunk: last_chunk })
    }

    fn decode(&self, fetched: RemoteFetch, offset: Offset, options: ReadOptions) -> Result<FetchData> {
        let RemoteFetch { mut raw, chunk } = fetched;
        let max_offset = raw.max_offset(options.isolation_level);
        // `fetch` has already applied the limit of `options`, which can be as high as the log end offset. Keep the
        // decoding from applying the last stable offset as another limit.
        raw.last_stable_offset = Offset::MAX;
        let max_decompressed_bytes = self.partition.inner.settings.max_decompressed_bytes();
        let result = FetchData::from_raw(raw, offset, options.isolation_level, max_decompressed_bytes);
        match (result, chunk) {
            (Err(Error::InvalidBatch { reason, .. }), Some(chunk)) => Err(chunk.corrupt_batch(offset, reason)),
            (result, _) => Ok(result?.with_max_offset(max_offset)),
        }
    }

    /// Asks for the chunk at `offset`, and waits for it unless the mode is [`RemoteReadMode::Poll`].
    fn request_chunk(&self, offset: Offset, mode: RemoteReadMode) -> Result<Availability> {
        match self.poll_chunk(offset, mode)? {
            Availability::Downloading if mode != RemoteReadMode::Poll => {
                self.block_on_download(self.downloaded_chunk(offset, mode))
            }
            availability => Ok(availability),
        }
    }

    async fn downloaded_chunk(&self, offset: Offset, mode: RemoteReadMode) -> Result<Availability> {
        let check = || match self.poll_chunk(offset, mode) {
            Ok(Availability::Downloading) => None,
            result => Some(result),
        };
        self.partition.inner.remote_reads.downloaded.until(check).await
    }

    fn poll_chunk(&self, offset: Offset, mode: RemoteReadMode) -> Result<Availability> {
        let Some(range) = self.remote_range(offset)? else { return Ok(Availability::NotRemote) };
        match self.chunk_source()?.chunk(self.partition, &range, mode)? {
            Some(chunk) => Ok(Availability::Cached(range, chunk)),
            None => Ok(Availability::Downloading),
        }
    }

    fn block_on_download<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        self.partition.inner.health.check_readable()?;
        let mut future = pin!(future);
        let mut output = None;
        self.chunk_source()?.block_on(&mut |context| {
            self.partition.inner.health.check_readable()?;
            output = Some(ready!(future.as_mut().poll(context)));
            Poll::Ready(Ok(()))
        })?;
        output.expect("the future has finished")
    }

    /// Returns the remote offsets from `offset` on, or `None` if it is not one of them.
    fn remote_range(&self, offset: Offset) -> Result<Option<RemoteRange>> {
        self.partition.inner.health.check_readable()?;
        self.partition.dir().check_online()?;
        let tiering = self.partition.tier().config();
        let view = self.partition.inner.published.view();
        if offset < view.log_start() || offset >= view.local_log_start {
            return Ok(None);
        }
        // Without a tier, the view is about to be replaced by one that starts at the local records.
        let Some(tiering) = tiering else { return Ok(None) };
        let prefix = PartitionPrefix { tier: tiering.id, partition: self.partition.name().partition };
        let mut log = RemoteLog { prefix, first_entry: None };
        if self.partition.inner.settings.is_compacted()
            && let Some(manifest) = self.partition.tier().manifest()
        {
            log.first_entry = manifest.first_entry_id();
        }
        Ok(Some(RemoteRange { log, offsets: offset..view.local_log_start }))
    }

    fn chunk_source(&self) -> Result<Arc<dyn ChunkSource>> {
        let detail = "the requested records are only in the object store";
        let source = self.partition.inner.remote_reads.source.get();
        let source = source.ok_or_else(|| Error::local_tier(self.partition.path(), TierProblem::NoStore, detail))?;
        source.upgrade().ok_or_else(|| Error::closed(self.partition.path(), CloseReason::LogClosed))
    }
}
