//! Bounds the memory for decompressing the batches of untrusted clients.

use crate::error::{Error, Result};
use crate::record::compression::SMALL_BATCH_BYTES;
use crate::util::sync::{Mutex, MutexGuard};

pub(crate) const SMALL_SLOTS: usize = 32;
pub(crate) const LARGE_SLOTS: usize = 4;

/// Limits the number of batches that are decompressed at once.
///
/// A *slot* is a permit to decompress one batch. A batch starts in a small slot, which allows [`SMALL_BATCH_BYTES`] of
/// output. If it turns out to be larger, it leaves that slot and starts again in a large one. Decompression bombs
/// therefore queue among themselves, and not ahead of ordinary batches.
#[derive(Default)]
pub(crate) struct DecompressionSlots {
    small: [Mutex<()>; SMALL_SLOTS],
    large: [Mutex<()>; LARGE_SLOTS],
}

impl DecompressionSlots {
    /// Calls `decode` within the limit of a small slot, which the caller must hold. Returns `None` if the batch, which
    /// may decompress to `max_bytes`, must start again in a large slot.
    pub(crate) fn decode_if_small<T>(max_bytes: usize, decode: impl Fn(usize) -> Result<T>) -> Option<Result<T>> {
        match decode(max_bytes.min(SMALL_BATCH_BYTES)) {
            Err(Error::DecompressedSizeExceeded { .. }) if max_bytes > SMALL_BATCH_BYTES => None,
            result => Some(result),
        }
    }

    /// Calls `decode` once or twice, with a limit on the decompressed size of at most `max_bytes`. Blocks while no slot
    /// is free. If all are taken, `hash` selects the one to wait for.
    pub(crate) fn run<T>(&self, hash: usize, max_bytes: usize, decode: impl Fn(usize) -> Result<T>) -> Result<T> {
        let small_slot = acquire(&self.small, hash);
        if let Some(result) = Self::decode_if_small(max_bytes, &decode) {
            return result;
        }
        drop(small_slot);
        let _large_slot = acquire(&self.large, hash);
        decode(max_bytes)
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
