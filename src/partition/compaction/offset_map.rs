//! Maps each key to its latest offset, like Kafka's `SkimpyOffsetMap`.
//!
//! The table uses open addressing with linear probing and is at most 90% full. A 24-byte slot holds a 128-bit key hash
//! and `offset + 1`, where zero marks a free slot.
//!
//! Keys are not stored, so a hash collision would merge two keys. The hash (SipHash-1-3) is randomly keyed to stop
//! producers from constructing collisions.
//!
//! The capacity is fixed at creation from the record count and the memory limit. The table is allocated as zeroed
//! memory, so untouched pages use no physical memory.
//!
//! Almost every lookup is a CPU cache miss. Callers hash all keys of a batch and call [`OffsetMap::prefetch`] first, so
//! that the misses overlap.

use siphasher::sip128::{Hasher128 as _, SipHasher13};
use std::hash::Hasher as _;

use crate::config::SLOT_BYTES;
use crate::types::Offset;
use crate::util::random::Random;

/// Maximum load factor, in tenths.
const MAX_LOAD_TENTHS: u64 = 9;
/// The load factor, in tenths, to use if memory allows. It is below the maximum to keep probe sequences short.
const TARGET_LOAD_TENTHS: u64 = 7;

/// The two halves of the key hash, followed by `offset + 1`. It is an array rather than a struct, because `vec!`
/// allocates zeroed memory only for primitive types and arrays of them.
type Slot = [u64; SLOT_BYTES / 8];

/// Returns the offset in `slot`, or `None` if the slot is free.
#[inline]
fn slot_offset(slot: &Slot) -> Option<Offset> {
    let [_, _, offset_plus_one] = *slot;
    offset_plus_one.checked_sub(1).map(Offset)
}

#[inline]
fn slot_has_key(slot: &Slot, key: KeyHash) -> bool {
    slot[0] == key.0[0] && slot[1] == key.0[1]
}

#[inline]
fn occupied_slot(key: KeyHash, offset: Offset) -> Slot {
    [key.0[0], key.0[1], offset.0 + 1]
}

#[derive(Clone, Copy, Debug)]
pub(super) struct KeyHash([u64; 2]);

/// Result of [`OffsetMap::put`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PutResult {
    Inserted,
    /// The key was already present. Holds the lower of the two offsets, which is now obsolete.
    Superseded(Offset),
    /// The key is new and the map is at capacity.
    Full,
}

/// A fixed-capacity map from key hash to latest offset.
#[derive(Debug, Default)]
pub(super) struct OffsetMap {
    slots: Vec<Slot>,
    key_count: u64,
    max_keys: u64,
    /// Initial hasher state, copied for each key.
    hasher: SipHasher13,
}

impl OffsetMap {
    /// Creates a map for `records` keys, limited to `max_bytes`. It can always hold at least one key.
    pub(super) fn new(records: u64, max_bytes: usize, random: &mut Random) -> Self {
        let max_slots = (max_bytes / SLOT_BYTES).max(2) as u64;
        let target_slots = records.saturating_mul(10) / TARGET_LOAD_TENTHS + 2;
        let count = max_slots.min(target_slots);
        let hasher = SipHasher13::new_with_keys(random.below(u64::MAX), random.below(u64::MAX));
        let slots = vec![[0; SLOT_BYTES / 8]; usize::try_from(count).unwrap_or(usize::MAX)];
        Self { slots, key_count: 0, max_keys: (count * MAX_LOAD_TENTHS / 10).max(1), hasher }
    }

    /// Loads the first probe slot of each key into the CPU cache.
    pub(super) fn prefetch(&self, keys: impl Iterator<Item = KeyHash>) {
        let mut combined = 0;
        for key in keys {
            if let Some(slot) = self.slots.get(self.probe_start(key)) {
                combined ^= slot[2];
            }
        }
        std::hint::black_box(combined);
    }

    /// Records that `key` occurs at `offset`. Existing keys can be updated even if the map is full.
    pub(super) fn put(&mut self, key: KeyHash, offset: Offset) -> PutResult {
        let index = self.find_slot(key);
        let is_full = self.key_count >= self.max_keys;
        let Some(slot) = self.slots.get_mut(index) else { return PutResult::Full };
        if let Some(previous) = slot_offset(slot) {
            *slot = occupied_slot(key, previous.max(offset));
            return PutResult::Superseded(previous.min(offset));
        }
        if is_full {
            return PutResult::Full;
        }
        self.key_count += 1;
        *slot = occupied_slot(key, offset);
        PutResult::Inserted
    }

    /// Returns the latest offset of `key`, if present.
    pub(super) fn get(&self, key: KeyHash) -> Option<Offset> {
        let slot = self.slots.get(self.find_slot(key))?;
        slot_offset(slot)
    }

    pub(super) fn key_count(&self) -> u64 {
        self.key_count
    }

    /// Returns the allocated size of the table.
    pub(super) fn size_bytes(&self) -> u64 {
        (self.slots.capacity() * SLOT_BYTES) as u64
    }

    pub(super) fn hash(&self, key: &[u8]) -> KeyHash {
        let mut hasher = self.hasher;
        hasher.write(key);
        let hash = hasher.finish128();
        KeyHash([hash.h1, hash.h2])
    }

    /// Scales the first half of the hash to a slot index, with a multiplication instead of a division.
    fn probe_start(&self, key: KeyHash) -> usize {
        usize::try_from((u128::from(key.0[0]) * self.slots.len() as u128) >> 64).unwrap_or_default()
    }

    /// Returns the slot that holds `key`, or the free slot where it belongs. At least one slot is always free.
    fn find_slot(&self, key: KeyHash) -> usize {
        let count = self.slots.len();
        let mut index = self.probe_start(key);
        for _ in 0..count {
            let Some(slot) = self.slots.get(index) else { return index };
            let is_free = slot_offset(slot).is_none();
            if is_free || slot_has_key(slot, key) {
                return index;
            }
            index = if index + 1 == count { 0 } else { index + 1 };
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(map: &mut OffsetMap, key: &[u8], offset: Offset) -> bool {
        map.put(map.hash(key), offset) != PutResult::Full
    }

    fn get(map: &OffsetMap, key: &[u8]) -> Option<Offset> {
        map.get(map.hash(key))
    }

    fn map(records: u64, bytes: usize) -> OffsetMap {
        OffsetMap::new(records, bytes, &mut Random::seeded(1))
    }

    #[test]
    fn keeps_latest_offset_per_key() {
        let mut map = map(10_000, 1 << 20);
        for offset in 0..10_000_u64 {
            assert!(put(&mut map, format!("key-{}", offset % 777).as_bytes(), Offset(offset)));
        }
        assert!(put(&mut map, b"key-5", Offset(3)), "a lower offset is accepted and ignored");
        for key in 0..777_u64 {
            let last = (0..10_000).rev().find(|offset| offset % 777 == key).map(Offset);
            assert_eq!(get(&map, format!("key-{key}").as_bytes()), last);
        }
        assert_eq!((get(&map, b"key-777"), get(&map, b""), map.key_count()), (None, None, 777));
        assert!(put(&mut map, b"", Offset::ZERO) && get(&map, b"") == Some(Offset::ZERO));
    }

    #[test]
    fn put_reports_lower_offset_as_superseded() {
        let mut map = map(10, 1 << 20);
        let key = map.hash(b"key");
        let results = [4, 7, 5].map(|offset| map.put(key, Offset(offset)));
        assert_eq!(results, [PutResult::Inserted, PutResult::Superseded(Offset(4)), PutResult::Superseded(Offset(5))]);
        assert_eq!(map.get(key), Some(Offset(7)));
    }

    #[test]
    fn full_map_accepts_only_existing_keys() {
        let mut map = map(1_000_000, 100 * SLOT_BYTES);
        let inserted = (0..1000_u64).take_while(|n| put(&mut map, &n.to_be_bytes(), Offset(*n))).count();
        assert_eq!(inserted, 90, "the maximum load factor is 90%");
        assert!(put(&mut map, &3_u64.to_be_bytes(), Offset(5000)) && !put(&mut map, b"new", Offset(5001)));
        assert_eq!(get(&map, &3_u64.to_be_bytes()), Some(Offset(5000)));
        assert_eq!(get(&map, b"new"), None);
        assert_eq!(map.size_bytes(), 2400);
    }

    #[test]
    fn smallest_map_holds_one_key() {
        let mut map = map(0, 0);
        assert!(put(&mut map, b"a", Offset(1)) && !put(&mut map, b"b", Offset(2)) && put(&mut map, b"a", Offset(3)));
        assert_eq!((get(&map, b"a"), get(&map, b"b")), (Some(Offset(3)), None));
    }

    #[test]
    fn size_follows_record_count_up_to_limit() {
        assert!(map(100, 128 << 20).size_bytes() < 4096);
        assert_eq!(map(u64::MAX, 2400).size_bytes(), 2400);
    }
}
