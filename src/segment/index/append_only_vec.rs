//! An append-only vector with one writer and lock-free readers.
//!
//! Each entry is a fixed number of atomic 64-bit words. Entries are stored in chunks that double in size and never
//! move:
//!
//! ```text
//!  chunk 0   64 entries     0 ..   63
//!  chunk 1  128 entries    64 ..  191
//!  chunk 2  256 entries   192 ..  447     each allocated on first use
//! ```
//!
//! The writer stores an entry before publishing the new length (`Release`). Readers load the length (`Acquire`) before
//! accessing an entry. Published entries never change.

use std::sync::OnceLock;

use crate::util::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// The number of entries in the first chunk. It is small under loom, so that a short test crosses a chunk boundary.
const FIRST_CHUNK_LEN: usize = if cfg!(loom) { 2 } else { 64 };
/// Enough for 2^31 entries, which is more than a segment can need.
const MAX_CHUNKS: usize = 26;

/// A vector whose entries consist of `WORDS` words each.
#[derive(Debug)]
pub(crate) struct AppendOnlyVec<const WORDS: usize> {
    chunks: [OnceLock<Box<[AtomicU64]>>; MAX_CHUNKS],
    len: AtomicUsize,
}

impl<const WORDS: usize> AppendOnlyVec<WORDS> {
    pub(crate) fn new() -> Self {
        Self { chunks: [const { OnceLock::new() }; MAX_CHUNKS], len: AtomicUsize::new(0) }
    }

    pub(crate) fn len(&self) -> usize {
        self.len.load(Ordering::Acquire)
    }

    /// Appends an entry, or drops it if the vector is full. Must not be called concurrently.
    pub(crate) fn push(&self, entry: [u64; WORDS]) {
        let index = self.len.load(Ordering::Relaxed);
        let (chunk, index_in_chunk) = locate(index);
        let Some(slot) = self.chunks.get(chunk) else { return };
        let words = slot.get_or_init(|| Self::allocate_chunk(chunk));
        let first_word = index_in_chunk * WORDS;
        for (word, value) in words[first_word..].iter().zip(entry) {
            word.store(value, Ordering::Relaxed);
        }
        self.len.store(index + 1, Ordering::Release);
    }

    /// Returns the entry at `index` if it has been published.
    pub(crate) fn get(&self, index: usize) -> Option<[u64; WORDS]> {
        if index >= self.len() {
            return None;
        }
        let (chunk, index_in_chunk) = locate(index);
        Some(load(&self.chunk_entries(chunk)?[index_in_chunk]))
    }

    /// Returns the last published entry that satisfies `predicate`, which must hold for a prefix of the entries.
    pub(crate) fn find_last(&self, predicate: impl Fn([u64; WORDS]) -> bool) -> Option<[u64; WORDS]> {
        let (last_chunk, last_index) = locate(self.len().checked_sub(1)?);
        for chunk in (0..=last_chunk).rev() {
            let mut entries = self.chunk_entries(chunk)?;
            if chunk == last_chunk {
                entries = &entries[..=last_index];
            }
            if predicate(load(&entries[0])) {
                let count = entries.partition_point(|entry| predicate(load(entry)));
                return entries[..count].last().map(load);
            }
        }
        None
    }

    fn chunk_entries(&self, chunk: usize) -> Option<&[[AtomicU64; WORDS]]> {
        let (entries, _) = self.chunks.get(chunk)?.get()?.as_chunks();
        Some(entries)
    }

    fn allocate_chunk(chunk: usize) -> Box<[AtomicU64]> {
        let entries = FIRST_CHUNK_LEN << chunk;
        (0..entries * WORDS).map(|_| AtomicU64::new(0)).collect()
    }
}

#[inline]
fn load<const WORDS: usize>(entry: &[AtomicU64; WORDS]) -> [u64; WORDS] {
    std::array::from_fn(|i| entry[i].load(Ordering::Relaxed))
}

/// Returns the chunk that holds entry `index`, and the entry's index within that chunk.
fn locate(index: usize) -> (usize, usize) {
    // With this bias, every chunk starts at a power of two.
    let biased = index + FIRST_CHUNK_LEN;
    let chunk = (biased.ilog2() - FIRST_CHUNK_LEN.ilog2()) as usize;
    (chunk, biased - (FIRST_CHUNK_LEN << chunk))
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::AppendOnlyVec;

    #[test]
    fn entries_survive_growth() {
        let entries = AppendOnlyVec::<2>::new();
        for (index, value) in (0..1_000_u64).enumerate() {
            assert_eq!(entries.get(index), None);
            entries.push([value, value * 3]);
        }
        assert_eq!(entries.len(), 1_000);
        assert!((0..1_000_u64).enumerate().all(|(index, value)| entries.get(index) == Some([value, value * 3])));
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use super::AppendOnlyVec;
    use crate::util::sync::Arc;

    /// Readers never see a partially written entry, even across a chunk boundary.
    #[test]
    fn loom_published_entries_are_complete() {
        loom::model(|| {
            let entries = Arc::new(AppendOnlyVec::<2>::new());
            let writer = Arc::clone(&entries);
            let thread = loom::thread::spawn(move || (1..=3).for_each(|i| writer.push([i, i + 10])));
            for index in (0..entries.len()).rev() {
                let value = index as u64 + 1;
                assert_eq!(entries.get(index), Some([value, value + 10]));
            }
            thread.join().unwrap();
        });
    }
}
