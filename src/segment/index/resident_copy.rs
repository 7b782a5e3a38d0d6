//! Keeps a copy of an index file in memory once it is searched often.
//!
//! A search in the file takes several read calls, which cost more than reading the batch that it finds. Random reads
//! therefore gain from a copy. A sequential reader searches only about once for every 256 entries, which is too rarely
//! to cause a copy.
//!
//! The copy is dropped with the `IndexTable` that owns it, when the segment has been idle or its indexes are replaced.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};

use bytes::Bytes;

use crate::util::memory_budget::{MemoryBudget, Reservation};

/// The size of all copies in the process. With the default index interval, it covers 64 GiB of records.
const MAX_TOTAL_BYTES: usize = 128 << 20;
/// The number of searches after which a small file is copied.
const MIN_SEARCHES: usize = 64;
/// A larger file needs one more search for each of this many bytes.
const BYTES_PER_SEARCH: usize = 512;

static BUDGET: LazyLock<Arc<MemoryBudget>> = LazyLock::new(|| MemoryBudget::new(MAX_TOTAL_BYTES));

#[derive(Debug, Default)]
pub(super) struct ResidentCopy {
    searches: AtomicUsize,
    copy: OnceLock<(Box<[u8]>, Reservation)>,
}

impl ResidentCopy {
    /// Counts a search of a file of `len` bytes, and returns the copy if there is one. Calls `read` to make it.
    #[inline]
    pub(super) fn for_search(&self, len: usize, read: impl FnOnce() -> io::Result<Bytes>) -> Option<&[u8]> {
        if let Some((bytes, _)) = self.copy.get() {
            return Some(bytes);
        }
        let searches = self.searches.fetch_add(1, Ordering::Relaxed) + 1;
        // Try at each multiple of the threshold, because an attempt fails if the budget is used up or the read fails.
        if !searches.is_multiple_of(MIN_SEARCHES + len / BYTES_PER_SEARCH) {
            return None;
        }
        let reservation = BUDGET.reserve(len)?;
        // The search in the file reports the error, if it needs the bytes that are unreadable.
        let bytes = read().ok()?;
        // The bytes may be part of a memory map, which must not stay in use.
        let (bytes, _) = self.copy.get_or_init(|| (Box::from(&*bytes), reservation));
        Some(bytes)
    }
}
