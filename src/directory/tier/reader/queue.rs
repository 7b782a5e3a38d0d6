//! Decides which job runs next, and which readers to wake.
//!
//! Uploaded records are downloaded and cached in *chunks* of consecutive batches. A cached chunk is *reserved*, and
//! cannot be evicted, until a reader has reached its end or has stayed away for too long.
//!
//! A read that misses the cache leaves a *request* for its offset. One job locates the chunk, the request waits for
//! room in the cache, and another job downloads the chunk. After a failure, the request starts over. The queue does not
//! know the individual readers. It wakes all readers of a partition, which then ask again. It does so whenever it
//! removes a request that a reader has asked for.
//!
//! In a log without background threads, a blocked reader runs the jobs itself ([`Runner::Reader`]).
//!
//! A reader that continues from one chunk into the next starts a *prefetch* of the following chunks. Their number, the
//! *window*, grows with each chunk. With 4 threads, it is first 4, then 8, and from then on 12. A reader that is not
//! expected to continue ([`RemoteReadMode::Lookup`]) prefetches nothing.
//!
//! # Stalls
//!
//! The cache can be full of reserved chunks whose readers have left. While requests wait for room, periodic *stall
//! checks* wake the waiting readers. If those readers keep asking while no chunk is read or downloaded, all
//! reservations end. A consumer that is merely slow does not cause this, because each of its polls also reads a chunk.

use std::collections::VecDeque;
use std::mem;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use super::chunk_cache::{ChunkCache, Content, PREFETCH_RESERVATION, Position, RESERVATION};
use super::objects::{ChunkLocation, ChunkQuery};
use super::retry::{Retry, Runner};
use crate::clock::MonotonicTime;
use crate::config::TieringConfig;
use crate::error::{Error, Result};
use crate::partition::{RemoteChunk, RemoteRange, RemoteReadMode, WeakPartition};
use crate::runtime::next_deadline::earlier;
use crate::runtime::throttle::Throttle;
use crate::tiering::format::Chunk;
use crate::types::Offset;
use crate::util::collections::{SortedMap, SortedSet};

/// The number of consecutive stall checks after which the unread chunks count as abandoned.
const STALLED_CHECKS: u32 = 2;
/// The time after which a failing request ends, if no reader has asked for it.
const REQUEST_LIFETIME: Duration = Duration::from_secs(60);
/// The largest prefetch, in chunks per thread. It keeps the threads busy while the next index is downloaded.
const MAX_WINDOW_PER_THREAD: usize = 3;

#[derive(Default)]
pub(super) struct DownloadQueue {
    cache: ChunkCache,
    requests: SortedMap<Position, Request>,
    /// The requests in [`Stage::Due`], in the order of their times.
    due: SortedSet<(MonotonicTime, Position)>,
    /// The requests in [`Stage::Located`] that may need room, oldest first. Other positions are ignored.
    waiting_for_room: VecDeque<Position>,
    /// The chunks that readers wait for. This queue and the next ignore any chunk that is not [`Content::Queued`].
    awaited_chunks: VecDeque<Position>,
    prefetched_chunks: VecDeque<Position>,
    threads: usize,
    running_jobs: usize,
    max_rate: Option<NonZeroU64>,
    throttle: Throttle,
    throttled_until: Option<MonotonicTime>,
    stall: Stall,
    effects: Effects,
}

/// The actions that the owner of the queue must take after it has released its lock.
#[derive(Default)]
pub(super) struct Effects {
    pub(super) jobs: Vec<Job>,
    pub(super) partitions_to_wake: Vec<WeakPartition>,
    pub(super) errors: Vec<(WeakPartition, Error)>,
}

pub(super) enum Job {
    Locate(Position, ChunkQuery),
    Download(ChunkLocation),
    CheckStall,
}

/// One attempt to read a chunk.
pub(super) struct Read<'a> {
    pub(super) partition: WeakPartition,
    pub(super) range: &'a RemoteRange,
    pub(super) mode: RemoteReadMode,
    pub(super) runner: Runner,
}

struct Request {
    partition: WeakPartition,
    stage: Stage,
    needed_by: NeededBy,
    /// The prefetch that continues once the chunk is located.
    prefetch: Option<Prefetch>,
    retry: Retry,
    /// The error to return to the next reader. The attempts continue meanwhile, so the error is never out of date for
    /// long.
    error: Option<Error>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum NeededBy {
    /// No reader has asked for the chunk yet.
    PrefetchOnly,
    Reader {
        last_asked: MonotonicTime,
    },
}

enum Stage {
    /// A job will locate the chunk at this time, or as soon afterwards as a thread is free.
    Due(MonotonicTime),
    Locating,
    /// The chunk waits for room in the cache, or for its download.
    Located(ChunkLocation),
}

struct Prefetch {
    partition: WeakPartition,
    /// The number of chunks to prefetch in all, counted from the reader's position.
    window: usize,
    remaining: usize,
    /// The offset at which to stop: the local log start offset, from which the records are on the disk.
    end: Offset,
}

#[derive(Default)]
struct Stall {
    is_check_pending: bool,
    /// Whether a reader has asked for a chunk that has no room, since the last check or progress.
    has_waiting_reader: bool,
    stalled_checks: u32,
}

impl Stall {
    const fn record_progress(&mut self) {
        self.has_waiting_reader = false;
        self.stalled_checks = 0;
    }
}

impl DownloadQueue {
    pub(super) fn new(config: &TieringConfig, cache_bytes: u64) -> Self {
        Self {
            cache: ChunkCache::new(cache_bytes),
            threads: config.reader_threads,
            max_rate: config.max_fetch_bytes_per_second.and_then(NonZeroU64::new),
            ..Self::default()
        }
    }

    /// Returns the chunk that `read` needs, or requests it.
    pub(super) fn read(&mut self, read: Read<'_>, now: MonotonicTime) -> Result<Option<Arc<RemoteChunk>>> {
        let position = Position { log: read.range.log, offset: read.range.offsets.start };
        if read.mode != RemoteReadMode::Lookup {
            self.prefetch_if_sequential(position, &read, now);
        }
        if let Some(entry) = self.cache.get(position)
            && let Content::Ready(chunk) = &entry.content
        {
            let chunk = Arc::clone(chunk);
            entry.reserve_until(now.after(RESERVATION));
            let window = if read.mode == RemoteReadMode::Lookup { 0 } else { entry.window };
            self.renew_prefetched_chunks(position, window, now);
            self.stall.record_progress();
            return Ok(Some(chunk));
        }
        self.record_miss(position, read, now)?;
        Ok(None)
    }

    /// Ends the reservation of the chunk at the start of `range`, because a reader has finished with it.
    pub(super) fn release(&mut self, range: &RemoteRange, mode: RemoteReadMode, now: MonotonicTime) {
        if let Some(entry) = self.cache.get(Position { log: range.log, offset: range.offsets.start }) {
            entry.release();
            if mode != RemoteReadMode::Lookup {
                entry.expects_next_read = true;
            }
        }
        self.admit_requests(now);
    }

    /// Completes a [`Job::Locate`]. `None` means that the offset is no longer in the log.
    pub(super) fn finish_locate(&mut self, position: Position, location: Option<ChunkLocation>, now: MonotonicTime) {
        self.running_jobs -= 1;
        let Some(request) = self.requests.get_mut(&position) else { return };
        let Some(location) = location else { return self.remove_request(position) };
        let prefetch = request.prefetch.take();
        match request.needed_by {
            NeededBy::Reader { .. } => self.await_chunk(position, location.clone(), now),
            NeededBy::PrefetchOnly => self.remove_request(position),
        }
        if let Some(prefetch) = prefetch {
            self.prefetch(position, Some(location), prefetch, now);
        }
    }

    pub(super) fn fail_locate(&mut self, position: Position, error: &Error, now: MonotonicTime, random: u64) {
        self.running_jobs -= 1;
        self.fail_request(position, error, now, random);
    }

    pub(super) fn finish_download(&mut self, location: &ChunkLocation, chunk: RemoteChunk, now: MonotonicTime) {
        self.running_jobs -= 1;
        let waiting = self.requests_within(location);
        if let Some(entry) = self.cache.get(Position::start_of(location)) {
            entry.content = Content::Ready(Arc::new(chunk));
            let reservation = if waiting.is_empty() { PREFETCH_RESERVATION } else { RESERVATION };
            entry.reserve_until(now.after(reservation));
        }
        for position in waiting {
            self.remove_request(position);
        }
        self.stall.record_progress();
        self.admit_or_check_stall(now);
    }

    pub(super) fn fail_download(&mut self, location: &ChunkLocation, error: &Error, now: MonotonicTime, random: u64) {
        self.running_jobs -= 1;
        self.cache.remove(Position::start_of(location));
        for position in self.requests_within(location) {
            if let Some(Request { stage: Stage::Located(_), .. }) = self.requests.get(&position) {
                self.fail_request(position, error, now, random);
            }
        }
        self.admit_or_check_stall(now);
    }

    pub(super) fn finish_stall_check(&mut self, now: MonotonicTime) {
        self.stall.is_check_pending = false;
        if self.stall.has_waiting_reader {
            self.stall.has_waiting_reader = false;
            self.stall.stalled_checks += 1;
        }
        if self.stall.stalled_checks >= STALLED_CHECKS {
            self.stall.record_progress();
            self.cache.release_all();
            // The readers that have left must not fill the cache again. The others repeat their requests.
            for position in mem::take(&mut self.waiting_for_room) {
                self.remove_request(position);
            }
        }
        for position in &self.waiting_for_room {
            if let Some(request) = self.requests.get_mut(position) {
                // A request makes no attempts while it waits for room, so its error would outlast its cause.
                if let Stage::Located(_) = request.stage {
                    request.error = None;
                }
                self.effects.partitions_to_wake.push(request.partition.clone());
            }
        }
        self.admit_requests(now);
    }

    /// Starts jobs on the free threads, and returns them with the other effects of the previous calls.
    pub(super) fn take_effects(&mut self, now: MonotonicTime) -> Effects {
        while self.running_jobs < self.threads {
            let Some(job) = self.start_job(now) else { break };
            self.running_jobs += 1;
            self.effects.jobs.push(job);
        }
        mem::take(&mut self.effects)
    }

    /// Returns the time at which [`Self::take_effects`] can start another job.
    pub(super) fn deadline(&self) -> Option<MonotonicTime> {
        if self.running_jobs >= self.threads {
            return None;
        }
        earlier(self.due.first().map(|(time, _)| *time), self.throttled_until)
    }

    /// Frees the chunks, and starts no more downloads.
    pub(super) fn close(&mut self) {
        self.threads = 0;
        self.cache = ChunkCache::new(0);
        self.requests.clear();
    }

    /// Makes a reader wait for `position`. Returns the error of an earlier attempt, if one is waiting to be delivered.
    fn record_miss(&mut self, position: Position, read: Read<'_>, now: MonotonicTime) -> Result<()> {
        // The cache has an entry as soon as it has made room for the chunk, even before the download.
        let admitted_location = self.cache.get(position).map(|entry| entry.location.clone());
        let request = self.get_or_create_request(position, read.partition, now);
        // A request that was just created is `PrefetchOnly` too.
        let is_first_reader = request.needed_by == NeededBy::PrefetchOnly;
        request.needed_by = NeededBy::Reader { last_asked: now };
        let reader_takes_over = read.runner == Runner::Reader && request.retry.runner == Runner::Background;
        if reader_takes_over {
            // This reader runs the jobs itself and cannot wait for a backoff, so the attempts start over.
            request.retry = Retry::new(now, Runner::Reader);
            request.error = None;
            if let Stage::Due(_) = request.stage {
                self.set_stage(position, Stage::Due(now));
            }
        } else if let Some(error) = request.error.take() {
            // Keep the backoff while the store is unavailable. After any other error, the next read starts over.
            let keeps_backoff = request.retry.waits_after(&error);
            if !keeps_backoff {
                self.remove_request(position);
            }
            return Err(error);
        }
        let Some(request) = self.requests.get(&position) else { return Ok(()) };
        match (&request.stage, admitted_location) {
            // The chunk is queued or downloading already, so no job has to locate it. Only the first read takes this
            // shortcut. After that, the request keeps its due time, which may be the end of a backoff.
            (Stage::Due(_), Some(location)) if is_first_reader => self.await_chunk(position, location, now),
            (Stage::Located(_), None) => self.record_wait_for_room(now),
            _ => {}
        }
        Ok(())
    }

    /// Records that a reader has asked for a chunk that still has no room in the cache.
    fn record_wait_for_room(&mut self, now: MonotonicTime) {
        self.stall.has_waiting_reader = true;
        if !self.stall.is_check_pending {
            self.admit_or_check_stall(now);
        }
    }

    /// Returns the request for `position`, after creating it if necessary. A new request is due now, and starts as
    /// [`NeededBy::PrefetchOnly`].
    fn get_or_create_request(
        &mut self,
        position: Position,
        partition: WeakPartition,
        now: MonotonicTime,
    ) -> &mut Request {
        if !self.requests.contains_key(&position) {
            self.due.insert((now, position));
        }
        let request = self.requests.entry(position).or_insert_with(|| Request {
            partition: partition.clone(),
            stage: Stage::Due(now),
            needed_by: NeededBy::PrefetchOnly,
            prefetch: None,
            retry: Retry::new(now, Runner::Background),
            error: None,
        });
        // The replica may have been replaced since the request was created.
        request.partition = partition;
        request
    }

    fn set_stage(&mut self, position: Position, stage: Stage) {
        let Some(request) = self.requests.get_mut(&position) else { return };
        if let Stage::Due(time) = request.stage {
            self.due.remove(&(time, position));
        }
        if let Stage::Due(time) = stage {
            self.due.insert((time, position));
        }
        request.stage = stage;
    }

    fn remove_request(&mut self, position: Position) {
        let Some(request) = self.requests.remove(&position) else { return };
        if let Stage::Due(time) = request.stage {
            self.due.remove(&(time, position));
        }
        if request.needed_by != NeededBy::PrefetchOnly {
            self.effects.partitions_to_wake.push(request.partition);
        }
    }

    fn fail_request(&mut self, position: Position, error: &Error, now: MonotonicTime, random: u64) {
        let Some(request) = self.requests.get_mut(&position) else { return };
        let is_needed = match request.needed_by {
            // A reader has given up if it has left an earlier error uncollected, and has not asked for a long time.
            // The first error is thus always delivered, however long its attempt took.
            NeededBy::Reader { last_asked } => {
                let has_given_up = request.error.is_some() && now.since(last_asked) >= REQUEST_LIFETIME;
                !has_given_up
            }
            NeededBy::PrefetchOnly => false,
        };
        if !is_needed || matches!(error, Error::Closed { .. }) {
            self.remove_request(position);
            return;
        }
        let decision = request.retry.record_failure(error, now, random);
        if decision.should_report {
            request.error = Some(error.clone());
            self.effects.errors.push((request.partition.clone(), error.clone()));
            self.effects.partitions_to_wake.push(request.partition.clone());
        }
        self.set_stage(position, Stage::Due(now.after(decision.delay)));
    }

    fn requests_within(&self, location: &ChunkLocation) -> Vec<Position> {
        let requests = self.requests.range(Position::start_of(location)..Position::end_of(location));
        requests.map(|(position, _)| *position).collect()
    }

    /// Makes a request wait for the download of its chunk.
    fn await_chunk(&mut self, position: Position, location: ChunkLocation, now: MonotonicTime) {
        self.set_stage(position, Stage::Located(location));
        match self.cache.get(position).map(|entry| &entry.content) {
            Some(Content::Ready(_)) => self.remove_request(position),
            Some(Content::Downloading) => {}
            Some(Content::Queued) => self.awaited_chunks.push_back(position),
            None => {
                self.waiting_for_room.push_back(position);
                self.admit_or_check_stall(now);
            }
        }
    }

    /// Makes room in the cache for the chunks that wait for it, oldest first, and queues their downloads. Stops at the
    /// first chunk that does not fit.
    fn admit_requests(&mut self, now: MonotonicTime) {
        while let Some(&position) = self.waiting_for_room.front() {
            if let Some(Request { stage: Stage::Located(location), .. }) = self.requests.get(&position)
                && self.cache.get(position).is_none()
            {
                let is_admitted = self.cache.admit(location, now);
                if !is_admitted {
                    return;
                }
                self.awaited_chunks.push_back(position);
            }
            self.waiting_for_room.pop_front();
        }
    }

    fn admit_or_check_stall(&mut self, now: MonotonicTime) {
        self.admit_requests(now);
        // A stall check can release only chunks that are downloaded. If unfinished downloads occupy the whole cache,
        // this method runs again when the first of them ends.
        if !self.waiting_for_room.is_empty() && !self.stall.is_check_pending && self.cache.has_unread_chunks(now) {
            self.stall.is_check_pending = true;
            self.effects.jobs.push(Job::CheckStall);
        }
    }

    fn start_job(&mut self, now: MonotonicTime) -> Option<Job> {
        match self.due.first() {
            Some(&(time, position)) if time <= now => self.start_locate(position),
            _ => self.start_download(now),
        }
    }

    fn start_locate(&mut self, position: Position) -> Option<Job> {
        self.set_stage(position, Stage::Locating);
        let request = self.requests.get(&position)?;
        let query = ChunkQuery {
            partition: request.partition.clone(),
            range: RemoteRange { log: position.log, offsets: position.offset..position.offset.plus(1) },
            min_timestamp: Chunk::NO_TIMESTAMP,
            should_reload_manifest: request.retry.should_reload_manifest(),
        };
        Some(Job::Locate(position, query))
    }

    fn start_download(&mut self, now: MonotonicTime) -> Option<Job> {
        self.throttled_until = None;
        loop {
            let queue =
                if self.awaited_chunks.is_empty() { &mut self.prefetched_chunks } else { &mut self.awaited_chunks };
            let position = *queue.front()?;
            let allowed_at = self.max_rate.map_or(now, |rate| self.throttle.empty_at(rate));
            // A reader that runs the jobs itself cannot wait for the throttle, because a manual clock stands still.
            if allowed_at > now && !self.requests.values().any(|request| request.retry.runner == Runner::Reader) {
                self.throttled_until = Some(allowed_at);
                return None;
            }
            queue.pop_front();
            if let Some(entry) = self.cache.get(position)
                && let Content::Queued = entry.content
            {
                entry.content = Content::Downloading;
                if let Some(rate) = self.max_rate {
                    self.throttle.record(entry.location.download_bytes(), rate, now);
                }
                return Some(Job::Download(entry.location.clone()));
            }
        }
    }

    /// Prefetches from `position` if a reader has just finished the chunk that ends there.
    fn prefetch_if_sequential(&mut self, position: Position, read: &Read<'_>, now: MonotonicTime) {
        let Some(previous_offset) = position.offset.0.checked_sub(1) else { return };
        let Some(previous) = self.cache.get(Position { offset: Offset(previous_offset), ..position }) else { return };
        if !previous.expects_next_read || Position::end_of(&previous.location) != position {
            return;
        }
        previous.expects_next_read = false;
        let location = previous.location.next();
        let window = (previous.window + self.threads).min(self.threads * MAX_WINDOW_PER_THREAD);
        let prefetch =
            Prefetch { partition: read.partition.clone(), window, remaining: window, end: read.range.offsets.end };
        self.prefetch(position, location, prefetch, now);
    }

    /// Queues the chunks from `position` on, while there is room. `location` is that of the first, if it is known.
    fn prefetch(
        &mut self,
        mut position: Position,
        mut location: Option<ChunkLocation>,
        mut prefetch: Prefetch,
        now: MonotonicTime,
    ) {
        while prefetch.remaining > 0 && position.offset < prefetch.end && self.waiting_for_room.is_empty() {
            if self.cache.get(position).is_none() {
                let Some(location) = &location else {
                    // A job must locate the chunk first. `finish_locate` then continues this prefetch.
                    let request = self.get_or_create_request(position, prefetch.partition.clone(), now);
                    request.prefetch = Some(prefetch);
                    return;
                };
                let is_admitted = self.cache.admit_prefetch(location, now);
                if !is_admitted {
                    return;
                }
                self.prefetched_chunks.push_back(position);
            }
            let Some(entry) = self.cache.get(position) else { return };
            entry.window = prefetch.window;
            entry.reserve_until(now.after(PREFETCH_RESERVATION));
            position = Position::end_of(&entry.location);
            location = entry.location.next();
            prefetch.remaining -= 1;
        }
    }

    /// Keeps the chunks after a reader's position reserved for as long as it reads.
    fn renew_prefetched_chunks(&mut self, mut position: Position, window: usize, now: MonotonicTime) {
        for _ in 0..window {
            let Some(entry) = self.cache.get(position) else { return };
            entry.reserve_until(now.after(PREFETCH_RESERVATION));
            position = Position::end_of(&entry.location);
        }
    }
}
