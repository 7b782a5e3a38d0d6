//! Bounds the memory for decompressing the batches of untrusted clients.

use crate::error::{Error, Result};
use crate::util::sync::{Mutex, MutexGuard};

/// The largest decompressed size of a small batch. Kafka's clients stay below it with their default settings.
const SMALL_BATCH_BYTES: usize = 2 << 20;
const SMALL_SLOTS: usize = 32;
const LARGE_SLOTS: usize = 4;

/// Limits the number of batches that are decompressed at once.
///
/// A batch starts in a slot for small batches. If it turns out to be larger, it leaves that slot and starts again in
/// one for large batches. Decompression bombs therefore queue among themselves, and not ahead of ordinary batches.
pub(crate) struct DecompressionSlots {
    small: [Mutex<()>; SMALL_SLOTS],
    large: [Mutex<()>; LARGE_SLOTS],
    /// The largest decompressed size of a large batch, whatever its partition allows.
    ceiling: usize,
}

impl Default for DecompressionSlots {
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

impl DecompressionSlots {
    pub(crate) fn new(ceiling: usize) -> Self {
        Self { small: Default::default(), large: Default::default(), ceiling }
    }

    /// Returns the initial size of the buffer for a batch that may decompress to `limit` bytes.
    ///
    /// A large batch gets a buffer so large that the allocator maps it separately, and unmaps it when it is freed. Only
    /// the pages that are written use memory. Smaller buffers, up to 32 MiB with glibc, would stay in the heap of each
    /// thread that has received a decompression bomb.
    pub(crate) fn buffer_capacity(limit: usize) -> usize {
        if limit > SMALL_BATCH_BYTES { limit.clamp(33 << 20, 64 << 20) } else { 0 }
    }

    /// Calls `decode` once or twice, with a limit on the decompressed size of at most `max_bytes`. Blocks while no slot
    /// is free. If all are taken, `hash` selects the one to wait for.
    pub(crate) fn run<T>(&self, hash: usize, max_bytes: usize, decode: impl Fn(usize) -> Result<T>) -> Result<T> {
        let small_slot = acquire(&self.small, hash);
        let result = decode(max_bytes.min(SMALL_BATCH_BYTES));
        let needs_large_slot =
            max_bytes > SMALL_BATCH_BYTES && matches!(result, Err(Error::DecompressedSizeExceeded { .. }));
        if !needs_large_slot {
            return result;
        }
        drop(small_slot);
        let _large_slot = acquire(&self.large, hash);
        decode(max_bytes.min(self.ceiling))
    }
}

fn acquire(slots: &[Mutex<()>], hash: usize) -> MutexGuard<'_, ()> {
    if let Some(free_slot) = slots.iter().find_map(Mutex::try_lock) {
        return free_slot;
    }
    slots[hash % slots.len()].lock()
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn decode(size: usize, limit: usize) -> Result<()> {
        if size > limit { Err(Error::DecompressedSizeExceeded { codec: "gzip", limit }) } else { Ok(()) }
    }

    #[test]
    fn small_batches_do_not_wait_for_large_ones() {
        let slots = DecompressionSlots::default();
        let taken = |slots: &[Mutex<()>]| slots.iter().filter(|slot| slot.try_lock().is_none()).count();
        for (size, expected) in [(SMALL_BATCH_BYTES, (1, 0)), (SMALL_BATCH_BYTES + 1, (0, 1))] {
            let check =
                |limit| decode(size, limit).map(|()| assert_eq!((taken(&slots.small), taken(&slots.large)), expected));
            slots.run(0, 64 << 20, check).unwrap();
        }
    }

    #[test]
    fn error_reports_the_configured_limit() {
        for max_bytes in [1000, SMALL_BATCH_BYTES, 64 << 20] {
            let result = DecompressionSlots::default().run(0, max_bytes, |limit| decode(max_bytes + 1, limit));
            assert!(matches!(
                result,
                Err(Error::DecompressedSizeExceeded { limit, .. }) if limit == max_bytes
            ));
        }
    }
}
