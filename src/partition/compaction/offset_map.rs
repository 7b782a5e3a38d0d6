//! Maps each key to its latest offset, like Kafka's `SkimpyOffsetMap`.
//!
//! The tables use open addressing with linear probing. A 24-byte slot holds a 128-bit key hash and `offset + 1`, where
//! zero marks a free slot.
//!
//! Keys are not stored, so a hash collision would merge two keys. The hash (SipHash-1-3) is randomly keyed to stop
//! producers from constructing collisions.
//!
//! The map grows with the number of keys, up to its memory limit, at which it is 90% full. A table that grows exists
//! twice for a moment, so the keys are spread over many small tables, which grow one at a time.
//!
//! Almost every lookup is a CPU cache miss. Callers hash all keys of a batch and call [`OffsetMap::prefetch`] first, so
//! that the misses overlap.

use siphasher::sip128::{Hasher128 as _, SipHasher13};
use std::hash::Hasher as _;

use crate::config::SLOT_BYTES;
use crate::types::Offset;
use crate::util::random::Random;

/// Maximum load factor, in tenths.
const MAX_LOAD_TENTHS: usize = 9;
/// The load factor, in tenths, to use if memory allows. It is below the maximum to keep probe sequences short.
const TARGET_LOAD_TENTHS: usize = 7;

/// The memory limit is divided into tables of at least this many slots, so that they fill up evenly.
const SLOTS_PER_TABLE: usize = 1 << 15;
const MAX_TABLES: usize = 256;
const INITIAL_SLOTS: usize = 4;

/// The two halves of the key hash, followed by `offset + 1`.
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

/// A map of limited size from key hash to latest offset.
#[derive(Debug, Default)]
pub(super) struct OffsetMap {
    tables: Vec<Table>,
    max_slots_per_table: usize,
    key_count: usize,
    max_keys: usize,
    /// Initial hasher state, copied for each key.
    hasher: SipHasher13,
}

impl OffsetMap {
    /// Creates a map that grows to at most `max_bytes`. It can always hold at least one key.
    pub(super) fn new(max_bytes: usize, random: &mut Random) -> Self {
        let max_slots = (max_bytes / SLOT_BYTES).max(2);
        let table_count = (max_slots / SLOTS_PER_TABLE).clamp(1, MAX_TABLES);
        let max_slots_per_table = max_slots / table_count;
        let empty = Table { slots: vec![Slot::default(); INITIAL_SLOTS.min(max_slots_per_table)], key_count: 0 };
        Self {
            tables: vec![empty; table_count],
            max_slots_per_table,
            key_count: 0,
            max_keys: (max_slots * MAX_LOAD_TENTHS / 10).max(1),
            hasher: SipHasher13::new_with_keys(random.below(u64::MAX), random.below(u64::MAX)),
        }
    }

    /// Loads the first probe slot of each key into the CPU cache.
    pub(super) fn prefetch(&self, keys: impl Iterator<Item = KeyHash>) {
        let mut combined = 0;
        for key in keys {
            if let Some(table) = self.tables.get(self.table_index(key)) {
                combined ^= table.slots[table.probe_start(key)][2];
            }
        }
        std::hint::black_box(combined);
    }

    /// Records that `key` occurs at `offset`. Existing keys can be updated even if the map is full.
    pub(super) fn put(&mut self, key: KeyHash, offset: Offset) -> PutResult {
        let table_index = self.table_index(key);
        let Some(table) = self.tables.get_mut(table_index) else { return PutResult::Full };
        let index = table.find_slot(key);
        if let Some(previous) = slot_offset(&table.slots[index]) {
            table.slots[index] = occupied_slot(key, previous.max(offset));
            return PutResult::Superseded(previous.min(offset));
        }
        let is_last_free_slot = table.key_count + 1 == table.slots.len();
        if is_last_free_slot || self.key_count >= self.max_keys {
            return PutResult::Full;
        }
        table.slots[index] = occupied_slot(key, offset);
        table.key_count += 1;
        self.key_count += 1;
        table.grow_if_needed(self.max_slots_per_table);
        PutResult::Inserted
    }

    /// Returns the latest offset of `key`, if present.
    pub(super) fn get(&self, key: KeyHash) -> Option<Offset> {
        let table = self.tables.get(self.table_index(key))?;
        slot_offset(&table.slots[table.find_slot(key)])
    }

    pub(super) fn key_count(&self) -> u64 {
        self.key_count as u64
    }

    /// Returns the allocated size of the tables.
    pub(super) fn size_bytes(&self) -> u64 {
        self.tables.iter().map(|table| (table.slots.len() * SLOT_BYTES) as u64).sum()
    }

    pub(super) fn hash(&self, key: &[u8]) -> KeyHash {
        let mut hasher = self.hasher;
        hasher.write(key);
        let hash = hasher.finish128();
        KeyHash([hash.h1, hash.h2])
    }

    fn table_index(&self, key: KeyHash) -> usize {
        scale(key.0[1], self.tables.len())
    }
}

/// A hash table in which at least one slot is always free.
#[derive(Clone, Debug)]
struct Table {
    slots: Vec<Slot>,
    key_count: usize,
}

impl Table {
    fn probe_start(&self, key: KeyHash) -> usize {
        scale(key.0[0], self.slots.len())
    }

    /// Returns the slot that holds `key`, or the free slot where it belongs.
    fn find_slot(&self, key: KeyHash) -> usize {
        let mut index = self.probe_start(key);
        while slot_offset(&self.slots[index]).is_some() && !slot_has_key(&self.slots[index], key) {
            index = if index + 1 == self.slots.len() { 0 } else { index + 1 };
        }
        index
    }

    /// Doubles a table that has reached its target load. If the process has no memory for that, the table fills up.
    fn grow_if_needed(&mut self, max_slots: usize) {
        if self.key_count * 10 < self.slots.len() * TARGET_LOAD_TENTHS || self.slots.len() == max_slots {
            return;
        }
        let slot_count = max_slots.min(self.slots.len() * 2);
        let mut slots = Vec::new();
        if slots.try_reserve_exact(slot_count).is_err() {
            return;
        }
        slots.resize(slot_count, Slot::default());
        for slot in std::mem::replace(&mut self.slots, slots) {
            if slot_offset(&slot).is_some() {
                let index = self.find_slot(KeyHash([slot[0], slot[1]]));
                self.slots[index] = slot;
            }
        }
    }
}

/// Scales half of a hash to an index below `len`, with a multiplication instead of a division.
fn scale(hash: u64, len: usize) -> usize {
    usize::try_from((u128::from(hash) * len as u128) >> 64).unwrap_or_default()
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

    fn map(bytes: usize) -> OffsetMap {
        OffsetMap::new(bytes, &mut Random::seeded(1))
    }

    #[test]
    fn keeps_latest_offset_per_key() {
        let mut map = map(128 << 20);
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
        let mut map = map(1 << 20);
        let key = map.hash(b"key");
        let results = [4, 7, 5].map(|offset| map.put(key, Offset(offset)));
        assert_eq!(results, [PutResult::Inserted, PutResult::Superseded(Offset(4)), PutResult::Superseded(Offset(5))]);
        assert_eq!(map.get(key), Some(Offset(7)));
    }

    #[test]
    fn full_map_accepts_only_existing_keys() {
        let mut map = map(100 * SLOT_BYTES);
        let inserted = (0..1000_u64).take_while(|n| put(&mut map, &n.to_be_bytes(), Offset(*n))).count();
        assert_eq!(inserted, 90, "the maximum load factor is 90%");
        assert!(put(&mut map, &3_u64.to_be_bytes(), Offset(5000)) && !put(&mut map, b"new", Offset(5001)));
        assert_eq!(get(&map, &3_u64.to_be_bytes()), Some(Offset(5000)));
        assert_eq!(get(&map, b"new"), None);
        assert_eq!(map.size_bytes(), 2400);
    }

    #[test]
    fn smallest_map_holds_one_key() {
        let mut map = map(0);
        assert!(put(&mut map, b"a", Offset(1)) && !put(&mut map, b"b", Offset(2)) && put(&mut map, b"a", Offset(3)));
        assert_eq!((get(&map, b"a"), get(&map, b"b")), (Some(Offset(3)), None));
    }

    #[test]
    fn size_follows_key_count_whatever_the_limit() {
        for limit in [1 << 20, 128 << 20, usize::MAX] {
            let mut map = map(limit);
            assert!(map.size_bytes() < 32 << 10);
            assert!((0..5_000_u64).all(|n| put(&mut map, &n.to_be_bytes(), Offset(n))));
            assert!(map.size_bytes() < 5_000 * 72, "{} bytes", map.size_bytes());
        }
    }
}
