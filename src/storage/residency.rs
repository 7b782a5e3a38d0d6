//! Remembers briefly which pages of a memory map are *resident*, that is, in the page cache.
//!
//! Accessing any other page makes the kernel read or allocate it, and a failure of that raises `SIGBUS`. Asking the
//! kernel costs as much as a small read, but hardly more for many pages than for one. Each query therefore covers a
//! whole *chunk* of pages, and its result is reused until the coarse clock advances, which takes at most 10 ms.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::clock::{MonotonicTime, coarse_monotonic};

const CHUNK_PAGES: usize = 256;

/// The result of a query, packed into one word so that it can be stored atomically.
///
/// The low [`Self::COUNT_BITS`] hold the number of resident pages at the chunk's start, and the other bits the time.
#[derive(Clone, Copy)]
struct QueryResult(u64);

impl QueryResult {
    /// Enough for a count from 0 to `CHUNK_PAGES` inclusive.
    const COUNT_BITS: u32 = CHUNK_PAGES.ilog2() + 1;
    const TIME_MASK: u64 = u64::MAX << Self::COUNT_BITS;

    const fn new(now: MonotonicTime, resident_pages: usize) -> Self {
        Self((now.0 & Self::TIME_MASK) | resident_pages as u64)
    }

    /// Returns whether the result is still current, and found the chunk's first `pages` resident.
    const fn covers(self, pages: usize, now: MonotonicTime) -> bool {
        let time = self.0 & Self::TIME_MASK;
        let resident_pages = self.0 & !Self::TIME_MASK;
        time == (now.0 & Self::TIME_MASK) && resident_pages >= pages as u64
    }
}

#[derive(Debug)]
pub(super) struct Residency {
    /// The latest [`QueryResult`] of each chunk.
    results: Box<[AtomicU64]>,
}

impl Residency {
    pub(super) fn new(map_pages: usize) -> Self {
        Self { results: (0..map_pages.div_ceil(CHUNK_PAGES)).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Returns whether all `pages` are known to be resident. The first `file_pages` of the map are within the file.
    ///
    /// `query` takes a first page and one byte per page. Like `mincore`, it sets the lowest bit for resident pages.
    #[inline]
    pub(super) fn contains(
        &self,
        pages: Range<usize>,
        file_pages: usize,
        query: impl Fn(usize, &mut [u8]) -> io::Result<()>,
    ) -> bool {
        let now = coarse_monotonic();
        for chunk in pages.start / CHUNK_PAGES..pages.end.div_ceil(CHUNK_PAGES) {
            let first_page = chunk * CHUNK_PAGES;
            let needed = pages.start.saturating_sub(first_page)..(pages.end - first_page).min(CHUNK_PAGES);
            let cached = QueryResult(self.results[chunk].load(Ordering::Relaxed));
            if cached.covers(needed.end, now) {
                continue;
            }
            let mut states = [0; CHUNK_PAGES];
            let page_count = file_pages.saturating_sub(first_page).min(CHUNK_PAGES);
            // A reader at the end of the file has no use for the earlier pages, and comes back after every append.
            let skipped = if pages.end == file_pages { needed.start } else { 0 };
            let Ok(()) = query(first_page + skipped, &mut states[skipped..page_count]) else { return false };
            // Only a result that begins at the chunk's start can be stored as a count.
            if skipped == 0 {
                let result = QueryResult::new(now, leading_resident(&states));
                self.results[chunk].store(result.0, Ordering::Relaxed);
            }
            let needed_states = &states[needed];
            if leading_resident(needed_states) < needed_states.len() {
                return false;
            }
        }
        true
    }
}

fn leading_resident(states: &[u8]) -> usize {
    states.iter().position(|state| state & 1 == 0).unwrap_or(states.len())
}
