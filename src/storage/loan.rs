//! Coordinates zero-copy readers of a mapped file with a writer that may truncate or overwrite it.
//!
//! A mapped read borrows bytes of the file. Loaned bytes must never change, and must never be truncated away, since
//! accessing them would raise `SIGBUS`. Each descriptor has an [`Extent`] to track this:
//!
//! ```text
//!  0              loaned_end         stable_end                 length          capacity
//!  |------------------|------------------|------------------------|-----------------|
//!  |  may be held by  |  can be loaned   | preallocated or being  |  past the end   |
//!  |  a reader        |                  | overwritten: copied    |  of the file    |
//! ```
//!
//! - `stable_end <= length <=` the actual file size. The writer raises `stable_end` after a write completes, and lowers
//!   it *before* truncating or overwriting. Zeros added by `extend` are not stable, because records will overwrite
//!   them.
//! - `loaned_end` is the highest end that any reader has requested. A reader first raises `loaned_end`, *then* checks
//!   `stable_end`, and proceeds only if its range is still stable.
//! - The writer first lowers `stable_end`, *then* checks `loaned_end`. Both sides access `loaned_end` with a
//!   read-modify-write, so whichever comes second sees the other's update: either the reader backs off, or the writer
//!   learns that the bytes may be loaned.
//! - `loaned_end` is lowered only when no reader holds the current map and no earlier map is alive.
//!
//! For example, `stable_end` is 100, a reader asks for the bytes up to 80, and the writer wants to truncate to 50. If
//! the reader raises `loaned_end` to 80 first, the writer sees that, and does not truncate in place while the loan may
//! exist. If the writer checks `loaned_end` first, the reader then finds `stable_end` at 50, and gets no loan.
//!
//! If the affected bytes may be loaned, the writer switches to a copy of the file with a new extent
//! ([`MmapSlot::replace`]). The old extent keeps its lowered `stable_end`, so a reader that already holds the old map
//! cannot borrow truncated bytes.
//!
//! The lock in `MmapSlot` protects only pointers and is never held during I/O. The writer's methods must be called by
//! one thread at a time. The types are generic over the map so that loom can check the protocol.

use std::ops::Range;

use crate::util::sync::atomic::{AtomicU64, Ordering};
use crate::util::sync::{Arc, RwLock};

/// The length of a file, and the bounds of the loans from one of its descriptors.
#[derive(Debug)]
pub(super) struct Extent {
    length: AtomicU64,
    stable_end: AtomicU64,
    loaned_end: AtomicU64,
    /// The number of live maps, in the [`MmapSlot`] or held by readers.
    map_count: AtomicU64,
}

impl Extent {
    pub(super) fn new(length: u64, stable_end: u64) -> Self {
        Self {
            length: AtomicU64::new(length),
            stable_end: AtomicU64::new(stable_end.min(length)),
            loaned_end: AtomicU64::new(0),
            map_count: AtomicU64::new(0),
        }
    }

    /// Returns the file length in bytes.
    pub(super) fn length(&self) -> u64 {
        self.length.load(Ordering::Acquire)
    }

    /// Returns the position below which bytes can be loaned.
    pub(super) fn stable_end(&self) -> u64 {
        self.stable_end.load(Ordering::Acquire)
    }

    /// Publishes a completed write that ends at `end`. All bytes before the write must already be stable.
    pub(super) fn advance_stable_end(&self, end: u64) {
        // Update `stable_end` first, so that readers never mistake the new bytes for preallocation.
        if end > self.stable_end.load(Ordering::Relaxed) {
            self.stable_end.store(end, Ordering::Release);
        }
        if end > self.length.load(Ordering::Relaxed) {
            self.length.store(end, Ordering::Release);
        }
    }

    /// Sets the file length without making any additional bytes stable.
    pub(super) fn set_length(&self, length: u64) {
        if length < self.stable_end.load(Ordering::Relaxed) {
            self.stable_end.store(length, Ordering::Release);
        }
        self.length.store(length, Ordering::Release);
    }

    /// Prevents new loans beyond `position`, and returns the position below which readers may hold bytes. Only the
    /// writer may call this.
    pub(super) fn stop_lending_from(&self, position: u64) -> u64 {
        if position < self.stable_end.load(Ordering::Relaxed) {
            self.stable_end.store(position, Ordering::Release);
        }
        // `fetch_max(0)` changes nothing. It replaces a plain load, because the protocol needs a read-modify-write.
        self.loaned_end.fetch_max(0, Ordering::AcqRel)
    }

    /// Marks all bytes below `end` as loaned. Returns `false` if they are not all stable.
    fn try_lend(&self, end: u64) -> bool {
        // Only the second check is needed for safety. This one keeps a refused loan from raising `loaned_end`.
        if end > self.stable_end.load(Ordering::Acquire) {
            return false;
        }
        self.loaned_end.fetch_max(end, Ordering::AcqRel);
        end <= self.stable_end.load(Ordering::Acquire)
    }
}

/// A memory map and the extent of the mapped file.
#[derive(Debug)]
pub(super) struct Mapping<M> {
    map: M,
    len: u64,
    extent: Arc<Extent>,
}

/// A mapped range that stays readable and unchanged while this value lives. Created only by [`Mapping::lend`].
#[derive(Debug)]
pub(super) struct MmapLoan<M> {
    mapping: Arc<Mapping<M>>,
    range: Range<u64>,
}

impl<M> MmapLoan<M> {
    pub(super) fn map(&self) -> &M {
        self.mapping.map()
    }

    /// Returns how many bytes of the map can be loaned. This excludes the preallocated end of the file. It always
    /// includes this loan, even if the writer has lowered `stable_end` since the loan was granted.
    #[cfg(target_os = "linux")]
    pub(super) fn mapped_stable_len(&self) -> u64 {
        self.mapping.extent.stable_end().max(self.range.end).min(self.mapping.len)
    }

    /// Returns the loaned range, which lies within both the map and the file.
    pub(super) fn range(&self) -> Range<u64> {
        self.range.clone()
    }
}

/// The result of [`Mapping::lend`].
#[derive(Debug)]
pub(super) enum LoanResult<M> {
    Granted(MmapLoan<M>),
    /// The range extends past the stable end and must be copied.
    Unstable,
    /// The range extends past the map, so the file must be remapped.
    NeedsRemap,
}

impl<M> Mapping<M> {
    pub(super) fn map(&self) -> &M {
        &self.map
    }

    /// Lends the part of `range` that lies within the file.
    pub(super) fn lend(mapping: Arc<Self>, range: Range<u64>) -> LoanResult<M> {
        let end = range.end.min(mapping.extent.length());
        let start = range.start.min(end);
        // An empty range covers no bytes, so it can always be granted.
        if start < end {
            if end > mapping.len {
                return LoanResult::NeedsRemap;
            }
            let is_loaned = mapping.extent.try_lend(end);
            if !is_loaned {
                return LoanResult::Unstable;
            }
        }
        LoanResult::Granted(MmapLoan { mapping, range: start..end })
    }
}

impl<M> Drop for Mapping<M> {
    fn drop(&mut self) {
        self.extent.map_count.fetch_sub(1, Ordering::Release);
    }
}

/// Publishes a file's current memory map to readers.
#[derive(Debug)]
pub(super) struct MmapSlot<M> {
    state: RwLock<SlotState<M>>,
}

#[derive(Debug)]
struct SlotState<M> {
    extent: Arc<Extent>,
    map: Option<Arc<Mapping<M>>>,
}

impl<M> MmapSlot<M> {
    pub(super) fn new(extent: Arc<Extent>) -> Self {
        Self { state: RwLock::new(SlotState { extent, map: None }) }
    }

    pub(super) fn map(&self) -> Option<Arc<Mapping<M>>> {
        self.state.read().map.clone()
    }

    /// Returns the file length in bytes.
    pub(super) fn length(&self) -> u64 {
        self.state.read().extent.length()
    }

    /// Installs a `len`-byte map of the current file, replacing any previous map.
    pub(super) fn install(&self, map: M, len: u64) -> Arc<Mapping<M>> {
        let mut state = self.state.write();
        state.extent.map_count.fetch_add(1, Ordering::Relaxed);
        let mapping = Arc::new(Mapping { map, len, extent: Arc::clone(&state.extent) });
        let previous = state.map.replace(Arc::clone(&mapping));
        // Unlock first, because dropping the previous map may unmap it.
        drop(state);
        drop(previous);
        mapping
    }

    /// Prevents new loans beyond `position`, and returns `true` if no existing loan can extend beyond it. Only the
    /// writer may call this.
    ///
    /// `has_forked` tells whether a child process may have inherited loans, whose end this process cannot see.
    pub(super) fn try_reclaim_from(&self, extent: &Extent, position: u64, has_forked: impl FnOnce() -> bool) -> bool {
        let loaned_end = extent.stop_lending_from(position);
        if loaned_end <= position {
            return true;
        }
        // Dropping a loan does not lower `loaned_end`, so the loans beyond `position` may have ended. Each loan holds
        // its map, so they have ended if no reader holds the current map, and no earlier map is alive.
        let mut state = self.state.write();
        let is_held_by_reader = state.map.as_mut().is_some_and(|map| Arc::get_mut(map).is_none());
        if is_held_by_reader {
            return false;
        }
        let maps_in_slot = u64::from(state.map.is_some());
        let has_earlier_maps = extent.map_count.load(Ordering::Acquire) != maps_in_slot;
        // Look for a fork last. Otherwise, a reader could fork after that check, and drop its loan before the checks of
        // the maps. All checks would pass, although the child still has the loan.
        if has_earlier_maps || has_forked() {
            return false;
        }
        extent.loaned_end.store(position, Ordering::Release);
        true
    }

    /// Switches to the extent of another descriptor and clears the map. Only the writer may call this.
    pub(super) fn replace(&self, extent: Arc<Extent>) {
        let mut state = self.state.write();
        let old_map = state.map.take();
        let old_extent = std::mem::replace(&mut state.extent, extent);
        // Unlock first, because dropping the old map may unmap it.
        drop(state);
        drop(old_extent);
        drop(old_map);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn new_slot(length: u64, stable_end: u64) -> (MmapSlot<()>, Arc<Extent>) {
        let extent = Arc::new(Extent::new(length, stable_end));
        (MmapSlot::new(Arc::clone(&extent)), extent)
    }

    fn lend(map: &Arc<Mapping<()>>, range: Range<u64>) -> Result<Range<u64>, &'static str> {
        match Mapping::lend(Arc::clone(map), range) {
            LoanResult::Granted(loan) => Ok(loan.range()),
            LoanResult::Unstable => Err("unstable"),
            LoanResult::NeedsRemap => Err("needs remap"),
        }
    }

    #[test]
    fn unstable_bytes_are_not_loaned() {
        let (slot, extent) = new_slot(100, 60);
        let map = slot.install((), 80);
        assert_eq!(lend(&map, 10..60), Ok(10..60));
        assert_eq!(lend(&map, 10..61), Err("unstable"));
        extent.advance_stable_end(90);
        assert_eq!(lend(&map, 10..80), Ok(10..80));
        assert_eq!(lend(&map, 10..81), Err("needs remap"));
        assert_eq!(lend(&map, 100..300), Ok(100..100));
    }

    #[test]
    fn loaned_bytes_cannot_be_reclaimed() {
        let (slot, extent) = new_slot(100, 100);
        let held = slot.install((), 100);
        assert_eq!(lend(&held, 0..50), Ok(0..50));
        assert!(slot.try_reclaim_from(&extent, 50, || false), "the loan ends at the truncation point");
        assert!(!slot.try_reclaim_from(&extent, 49, || false));
        slot.install((), 100);
        assert!(!slot.try_reclaim_from(&extent, 49, || false), "a replaced map may still be loaned");
        drop(held);
        assert!(slot.try_reclaim_from(&extent, 49, || false));
    }

    #[test]
    fn old_map_ignores_growth_of_replacement_file() {
        let (slot, extent) = new_slot(100, 100);
        let old = slot.install((), 100);
        assert_eq!(lend(&old, 0..100), Ok(0..100));
        assert!(!slot.try_reclaim_from(&extent, 40, || false));
        extent.set_length(40);
        slot.replace(Arc::new(Extent::new(40, 40)));
        slot.state.read().extent.advance_stable_end(70);
        assert_eq!(lend(&old, 0..70), Ok(0..40));
        assert_eq!((slot.length(), slot.map().is_none()), (70, true));
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use super::*;

    /// Models a file by its length and the value of byte 50, which is 0 if absent.
    #[derive(Debug)]
    struct Inode {
        length: AtomicU64,
        byte: AtomicU64,
    }

    impl Inode {
        fn new(length: u64, byte: u64) -> Arc<Self> {
            Arc::new(Self { length: AtomicU64::new(length), byte: AtomicU64::new(byte) })
        }
    }

    fn read(slot: &MmapSlot<Arc<Inode>>) {
        let Some(map) = slot.map() else { return };
        let LoanResult::Granted(loan) = Mapping::lend(map, 0..100) else { return };
        let inode = loan.map();
        let range = loan.range();
        assert!(range.end <= inode.length.load(Ordering::Relaxed), "loan extends past the end of the file");
        if range.end > 50 {
            let first = inode.byte.load(Ordering::Relaxed);
            assert_ne!(first, 0, "loan covers an unwritten byte");
            loom::thread::yield_now();
            assert!(range.end <= inode.length.load(Ordering::Relaxed), "loaned bytes were truncated");
            assert_eq!(inode.byte.load(Ordering::Relaxed), first, "loaned bytes changed");
        }
    }

    /// Truncates to 40 bytes as the file handle does, and returns the file that the writer continues with.
    fn truncate(slot: &MmapSlot<Arc<Inode>>, extent: Arc<Extent>, inode: Arc<Inode>) -> (Arc<Extent>, Arc<Inode>) {
        let in_place = slot.try_reclaim_from(&extent, 40, || false);
        extent.set_length(40);
        if in_place {
            inode.length.store(40, Ordering::Relaxed);
            inode.byte.store(0, Ordering::Relaxed);
            return (extent, inode);
        }
        let extent = Arc::new(Extent::new(40, 40));
        slot.replace(Arc::clone(&extent));
        (extent, Inode::new(40, 0))
    }

    /// Races a reader with a truncation. `remap` replaces the map before the truncation, and `write_again` writes new
    /// bytes to the truncated range afterwards.
    fn model(write_again: bool, remap: bool) {
        loom::model(move || {
            let inode = Inode::new(60, 1);
            let extent = Arc::new(Extent::new(60, 60));
            let slot = Arc::new(MmapSlot::new(Arc::clone(&extent)));
            slot.install(Arc::clone(&inode), 100);
            let reader = {
                let slot = Arc::clone(&slot);
                loom::thread::spawn(move || read(&slot))
            };
            if remap {
                slot.install(Arc::clone(&inode), 100);
            }
            let (extent, inode) = truncate(&slot, extent, inode);
            if write_again {
                inode.length.store(60, Ordering::Relaxed);
                inode.byte.store(2, Ordering::Relaxed);
                extent.advance_stable_end(60);
            }
            reader.join().unwrap();
        });
    }

    #[test]
    fn loom_loaned_bytes_are_never_truncated_or_changed() {
        model(/* write_again */ true, /* remap */ false);
    }

    #[test]
    fn loom_replaced_map_still_protects_its_loans() {
        model(/* write_again */ false, /* remap */ true);
    }

    /// One reader releases its loan before the truncation, while another races with the truncation. The first release
    /// must not make the writer treat the file as free of loans.
    #[test]
    fn loom_released_loan_does_not_hide_a_held_one() {
        loom::model(|| {
            let inode = Inode::new(60, 1);
            let extent = Arc::new(Extent::new(60, 60));
            let slot = Arc::new(MmapSlot::new(Arc::clone(&extent)));
            slot.install(Arc::clone(&inode), 100);
            read(&slot);
            let reader = {
                let slot = Arc::clone(&slot);
                loom::thread::spawn(move || read(&slot))
            };
            let (extent, inode) = truncate(&slot, extent, inode);
            inode.length.store(60, Ordering::Relaxed);
            inode.byte.store(2, Ordering::Relaxed);
            extent.advance_stable_end(60);
            read(&slot);
            reader.join().unwrap();
        });
    }
}
