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

/// The time of a query in nanoseconds. Its lowest bits instead hold how many pages at the chunk's start were resident.
#[derive(Clone, Copy)]
struct QueryResult(u64);

impl QueryResult {
    const COUNT_MASK: u64 = 2 * CHUNK_PAGES as u64 - 1;

    const fn new(now: MonotonicTime, resident_pages: usize) -> Self {
        Self((now.0 & !Self::COUNT_MASK) | resident_pages as u64)
    }

    /// Returns whether the result is still current, and found the chunk's first `pages` resident.
    const fn covers(self, pages: usize, now: MonotonicTime) -> bool {
        let is_current = self.0 & !Self::COUNT_MASK == now.0 & !Self::COUNT_MASK;
        is_current && self.0 & Self::COUNT_MASK >= pages as u64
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
