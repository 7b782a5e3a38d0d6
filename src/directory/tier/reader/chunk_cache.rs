//! Decides which chunks are in memory. A *chunk* is a run of uploaded batches that are downloaded together.
//!
//! A chunk counts against the capacity from before its download starts. It is *reserved* until a reader has reached its
//! end, or has stayed away for too long. Only unreserved chunks are evicted, so many readers take turns instead of
//! evicting each other's unread records.

use std::sync::Arc;
use std::time::Duration;

use super::objects::ChunkLocation;
use crate::clock::MonotonicTime;
use crate::partition::{RemoteChunk, RemoteLog};
use crate::types::Offset;
use crate::util::collections::SortedMap;
use crate::util::invariant::debug_invariant;

/// A chunk counts as at least this fraction of the capacity, which bounds the time to scan all entries.
const MAX_CHUNKS: u64 = 512;
/// The time for which a chunk stays reserved after it was downloaded for a waiting reader, or was last read.
pub(super) const RESERVATION: Duration = Duration::from_secs(30);
/// The time for which a prefetched chunk stays reserved after a chunk before it was last read.
pub(super) const PREFETCH_RESERVATION: Duration = Duration::from_secs(5);

/// An offset in one partition's uploaded records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) log: RemoteLog,
    pub(super) offset: Offset,
}

impl Position {
    pub(super) fn start_of(location: &ChunkLocation) -> Self {
        Self { log: location.log, offset: location.offsets().start }
    }

    pub(super) fn end_of(location: &ChunkLocation) -> Self {
        Self { log: location.log, offset: location.offsets().end }
    }
}

#[derive(Default)]
pub(super) struct ChunkCache {
    capacity: u64,
    used_bytes: u64,
    /// The entries by their first offset. They do not overlap.
    entries: SortedMap<Position, Entry>,
    use_count: u64,
}

pub(super) struct Entry {
    pub(super) location: ChunkLocation,
    pub(super) content: Content,
    /// How many chunks the prefetch that last covered this one was reading ahead, or zero if none has covered it.
    pub(super) window: usize,
    /// Whether a reader has reached the end of this chunk, and has yet to ask for the next one.
    pub(super) expects_next_read: bool,
    bytes: u64,
    reserved_until: MonotonicTime,
    last_use: u64,
}

pub(super) enum Content {
    Queued,
    Downloading,
    Ready(Arc<RemoteChunk>),
}

impl Entry {
    pub(super) fn reserve_until(&mut self, time: MonotonicTime) {
        self.reserved_until = self.reserved_until.max(time);
    }

    pub(super) fn release(&mut self) {
        self.reserved_until = MonotonicTime::default();
    }

    const fn is_ready(&self) -> bool {
        matches!(self.content, Content::Ready(_))
    }

    fn is_evictable(&self, now: MonotonicTime) -> bool {
        self.is_ready() && self.reserved_until <= now
    }
}

impl ChunkCache {
    pub(super) const fn new(capacity: u64) -> Self {
        Self { capacity, used_bytes: 0, entries: SortedMap::new(), use_count: 0 }
    }

    /// Returns the entry that contains `position`, and marks it as the most recently used one.
    pub(super) fn get(&mut self, position: Position) -> Option<&mut Entry> {
        let (&start, entry) = self.entries.range(..=position).next_back()?;
        if Position::end_of(&entry.location) <= position {
            return None;
        }
        let entry = self.entries.get_mut(&start)?;
        self.use_count += 1;
        entry.last_use = self.use_count;
        Some(entry)
    }

    /// Adds an entry for a chunk that a reader waits for. Returns `false` if there is no room yet.
    pub(super) fn admit(&mut self, location: &ChunkLocation, now: MonotonicTime) -> bool {
        let reserved = self.reserved_bytes(now);
        // If nothing is reserved, admit even a chunk that exceeds the capacity, which could otherwise never be read.
        if reserved > 0 && reserved.saturating_add(self.size_of(location)) > self.capacity {
            return false;
        }
        self.insert(location, now)
    }

    /// Like [`Self::admit`], but leaves half of the capacity to the chunks that readers wait for.
    pub(super) fn admit_prefetch(&mut self, location: &ChunkLocation, now: MonotonicTime) -> bool {
        if self.reserved_bytes(now).saturating_add(self.size_of(location)) > self.capacity / 2 {
            return false;
        }
        self.insert(location, now)
    }

    pub(super) fn remove(&mut self, start: Position) {
        if let Some(entry) = self.entries.remove(&start) {
            self.used_bytes -= entry.bytes;
        }
    }

    /// Returns whether any downloaded chunk is reserved.
    pub(super) fn has_unread_chunks(&self, now: MonotonicTime) -> bool {
        self.entries.values().any(|entry| entry.is_ready() && !entry.is_evictable(now))
    }

    pub(super) fn release_all(&mut self) {
        self.entries.values_mut().for_each(Entry::release);
    }

    fn insert(&mut self, location: &ChunkLocation, now: MonotonicTime) -> bool {
        let start = Position::start_of(location);
        // If offsets were uploaded again, their new chunks can have other boundaries. Remove any that overlap this one.
        while let Some((&other, entry)) = self.entries.range(..Position::end_of(location)).next_back()
            && Position::end_of(&entry.location) > start
        {
            if !entry.is_evictable(now) {
                return false;
            }
            self.remove(other);
        }
        let bytes = self.size_of(location);
        while self.used_bytes.saturating_add(bytes) > self.capacity {
            let evictable = self.entries.iter().filter(|(_, entry)| entry.is_evictable(now));
            let Some((&oldest, _)) = evictable.min_by_key(|(_, entry)| entry.last_use) else { break };
            self.remove(oldest);
        }
        let entry = Entry {
            location: location.clone(),
            content: Content::Queued,
            window: 0,
            expects_next_read: false,
            bytes,
            reserved_until: now,
            last_use: self.use_count,
        };
        self.used_bytes += bytes;
        self.entries.insert(start, entry);
        self.check_invariants();
        true
    }

    fn check_invariants(&self) {
        debug_invariant!(
            self.entries.values().map(|entry| entry.bytes).sum::<u64>() == self.used_bytes,
            "each chunk counts once against the capacity"
        );
        debug_invariant!(
            self.entries.values().is_sorted_by(|previous, next| {
                Position::end_of(&previous.location) <= Position::start_of(&next.location)
            }),
            "cached chunks do not overlap"
        );
    }

    fn size_of(&self, location: &ChunkLocation) -> u64 {
        location.memory_bytes().max(self.capacity / MAX_CHUNKS)
    }

    fn reserved_bytes(&self, now: MonotonicTime) -> u64 {
        self.entries.values().filter(|entry| !entry.is_evictable(now)).map(|entry| entry.bytes).sum()
    }
}
