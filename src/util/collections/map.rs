//! A map that keeps its entries in short sorted vectors.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::ops::{Bound, Index, RangeBounds};
use std::sync::Arc;
use std::{fmt, mem};

use super::iter::{IntoIter, IntoKeys, Iter, IterMut, Keys, Position, Range, Values, ValuesMut};

/// The most entries in one chunk, and therefore the most that an insertion or a removal moves.
const MAX_CHUNK_LEN: usize = 64;

/// A map that is sorted by key.
///
/// The entries are stored in a list of *chunks*, like a B+ tree with two levels. A lookup takes logarithmic time.
/// Splitting or removing a chunk also shifts the list, which is cheap up to a few million entries.
#[derive(Clone)]
pub(crate) struct SortedMap<K, V> {
    /// No chunk is empty, except that an empty map may keep one to reuse its allocation.
    chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

impl<K, V> SortedMap<K, V> {
    pub(crate) const fn new() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::new();
    }

    pub(crate) fn iter(&self) -> Iter<'_, K, V> {
        Iter::new(Range::new(&self.chunks, Position::START, self.end()), self.len)
    }

    pub(crate) fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut::new(&mut self.chunks)
    }

    pub(crate) fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.iter())
    }

    pub(crate) fn values(&self) -> Values<'_, K, V> {
        Values(self.iter())
    }

    pub(crate) fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut(self.iter_mut())
    }

    pub(crate) fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.into_iter())
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    pub(crate) fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub(crate) fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    pub(crate) fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        if self.is_empty() {
            return None;
        }
        Some(OccupiedEntry { map: self, position: Position::START })
    }

    pub(crate) fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() {
            return None;
        }
        Some(self.remove_at(Position::START))
    }

    pub(crate) fn pop_last(&mut self) -> Option<(K, V)> {
        if self.is_empty() {
            return None;
        }
        let end = self.end();
        Some(self.remove_at(Position { index: end.index - 1, ..end }))
    }

    /// Removes the entries for which `keep` returns `false`. Visits the entries in order.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.retain_with(&mut keep);
    }

    /// The body of [`Self::retain`]. It takes a trait object, so that it is not compiled again for each closure.
    fn retain_with(&mut self, keep: &mut dyn FnMut(&K, &mut V) -> bool) {
        let mut position = Position::START;
        while let Some(chunk) = self.chunks.get_mut(position.chunk) {
            let Some((key, value)) = chunk.get_mut(position.index) else {
                position = Position { chunk: position.chunk + 1, index: 0 };
                continue;
            };
            if keep(key, value) {
                position.index += 1;
            } else {
                // The later entries move up, so `position` does not advance.
                self.remove_at(position);
            }
        }
    }

    /// Returns the position after the last entry.
    fn end(&self) -> Position {
        match self.chunks.last() {
            Some(last) => Position { chunk: self.chunks.len() - 1, index: last.len() },
            None => Position::START,
        }
    }

    fn at(&self, position: Position) -> &(K, V) {
        &self.chunks.as_slice()[position.chunk].as_slice()[position.index]
    }

    fn value_at(&mut self, position: Position) -> &mut V {
        &mut self.chunks.as_mut_slice()[position.chunk].as_mut_slice()[position.index].1
    }

    fn insert_at(&mut self, mut position: Position, entry: (K, V)) -> &mut V {
        const HALF: usize = MAX_CHUNK_LEN / 2;
        if self.chunks.is_empty() {
            self.chunks.insert(0, Vec::new());
        }
        let chunk = &mut self.chunks[position.chunk];
        if chunk.len() == MAX_CHUNK_LEN {
            let second_half = chunk.split_off(HALF);
            self.chunks.insert(position.chunk + 1, second_half);
            if position.index > HALF {
                position = Position { chunk: position.chunk + 1, index: position.index - HALF };
            }
        }
        self.chunks[position.chunk].insert(position.index, entry);
        self.len += 1;
        self.value_at(position)
    }

    fn remove_at(&mut self, position: Position) -> (K, V) {
        let is_only_chunk = self.chunks.len() == 1;
        let chunk = &mut self.chunks[position.chunk];
        let entry = chunk.remove(position.index);
        self.len -= 1;
        // The only chunk keeps its allocation, even if it is now empty.
        if is_only_chunk {
            return entry;
        }
        if chunk.is_empty() {
            self.chunks.remove(position.chunk);
        } else if chunk.len() < chunk.capacity() / 4 {
            // Chunks are never merged, so this keeps the memory proportional to the number of entries.
            chunk.shrink_to_fit();
        }
        entry
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        Some(&self.at(position).1)
    }

    pub(crate) fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        let (key, value) = self.at(position);
        Some((key, value))
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        Some(self.value_at(position))
    }

    /// Sets the value of `key`, and returns its previous value.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(position) => Some(mem::replace(self.value_at(position), value)),
            Err(position) => {
                self.insert_at(position, (key, value));
                None
            }
        }
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        Some(self.remove_at(position).1)
    }

    pub(crate) fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        match self.search(&key) {
            Ok(position) => Entry::Occupied(OccupiedEntry { map: self, position }),
            Err(position) => Entry::Vacant(VacantEntry { map: self, position, key }),
        }
    }

    /// Returns the entries whose keys are within `bounds`. There are none if the start is after the end.
    pub(crate) fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, bounds: R) -> Range<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let start = match bounds.start_bound() {
            Bound::Included(key) => self.position_before(key),
            Bound::Excluded(key) => self.position_after(key),
            Bound::Unbounded => Position::START,
        };
        let end = match bounds.end_bound() {
            Bound::Included(key) => self.position_after(key),
            Bound::Excluded(key) => self.position_before(key),
            Bound::Unbounded => self.end(),
        };
        Range::new(&self.chunks, start, end)
    }

    fn position_before<Q: Ord + ?Sized>(&self, key: &Q) -> Position
    where
        K: Borrow<Q>,
    {
        let (Ok(position) | Err(position)) = self.search(key);
        position
    }

    fn position_after<Q: Ord + ?Sized>(&self, key: &Q) -> Position
    where
        K: Borrow<Q>,
    {
        match self.search(key) {
            Ok(position) => Position { index: position.index + 1, ..position },
            Err(position) => position,
        }
    }

    /// Returns the position of `key`, or as the error, the position at which to insert it.
    ///
    /// The binary searches are written out, because those of the standard library generate much more code. They
    /// index slices, because indexing a `Vec` takes several calls in an unoptimized build.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        if self.len == 0 {
            return Err(Position::START);
        }
        let chunks = self.chunks.as_slice();

        // Find the last chunk that starts at or before the key. A key before all others belongs to the first chunk.
        let mut chunk = 0;
        let mut end = chunks.len();
        while chunk + 1 < end {
            let middle = chunk + (end - chunk) / 2;
            let (first_key, _) = &chunks[middle].as_slice()[0];
            if key.cmp(first_key.borrow()).is_lt() {
                end = middle;
            } else {
                chunk = middle;
            }
        }

        let entries = chunks[chunk].as_slice();
        let mut index = 0;
        let mut end = entries.len();
        while index < end {
            let middle = index + (end - index) / 2;
            match key.cmp(entries[middle].0.borrow()) {
                Ordering::Less => end = middle,
                Ordering::Equal => return Ok(Position { chunk, index: middle }),
                Ordering::Greater => index = middle + 1,
            }
        }
        Err(Position { chunk, index })
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

/// Equal maps may divide their entries into different chunks, so this cannot be derived.
impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: Hash, V: Hash> Hash for SortedMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len().hash(state);
        for entry in self {
            entry.hash(state);
        }
    }
}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map should contain the key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

/// How a map differs from an earlier version of itself.
pub(crate) struct Changes<'a, V> {
    /// The values of the keys that were added or got another value.
    pub(crate) inserted: Vec<&'a Arc<V>>,
    /// The earlier values of the keys that were removed or got another value.
    pub(crate) removed: Vec<&'a Arc<V>>,
}

impl<K: Ord, V> SortedMap<K, Arc<V>> {
    /// Returns how this map differs from `earlier`. Compares the values by address, which is quick if the two maps
    /// share most of them. A value must belong to only one key.
    pub(crate) fn changes_since<'a>(&'a self, earlier: &'a Self) -> Changes<'a, V> {
        let mut changes = Changes { inserted: Vec::new(), removed: Vec::new() };
        let mut old_entries = earlier.iter().peekable();
        for (key, value) in self {
            let is_shared = |(_, old): &(&K, &Arc<V>)| Arc::ptr_eq(old, value);
            // Both maps are in key order. The old entries up to `key` were removed or replaced, unless one has `value`.
            while let Some((_, old)) = old_entries.next_if(|entry| !is_shared(entry) && entry.0 <= key) {
                changes.removed.push(old);
            }
            let unchanged = old_entries.next_if(is_shared);
            if unchanged.is_none() {
                changes.inserted.push(value);
            }
        }
        changes.removed.extend(old_entries.map(|(_, old)| old));
        changes
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> Self::IntoIter {
        IntoIter::new(self.chunks, self.len)
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

/// The place of one key in a map.
pub(crate) enum Entry<'a, K, V> {
    Occupied(OccupiedEntry<'a, K, V>),
    Vacant(VacantEntry<'a, K, V>),
}

impl<'a, K, V> Entry<'a, K, V> {
    pub(crate) fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub(crate) fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        match self {
            Self::Occupied(entry) => entry.into_mut(),
            Self::Vacant(entry) => entry.insert(create()),
        }
    }

    pub(crate) fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

/// The place of a key that the map contains.
pub(crate) struct OccupiedEntry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    position: Position,
}

impl<'a, K, V> OccupiedEntry<'a, K, V> {
    pub(crate) fn key(&self) -> &K {
        &self.map.at(self.position).0
    }

    pub(crate) fn get(&self) -> &V {
        &self.map.at(self.position).1
    }

    pub(crate) fn get_mut(&mut self) -> &mut V {
        self.map.value_at(self.position)
    }

    pub(crate) fn into_mut(self) -> &'a mut V {
        self.map.value_at(self.position)
    }

    pub(crate) fn remove(self) -> V {
        self.map.remove_at(self.position).1
    }
}

/// The place of a key that the map does not contain.
pub(crate) struct VacantEntry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    position: Position,
    key: K,
}

impl<'a, K, V> VacantEntry<'a, K, V> {
    pub(crate) fn insert(self, value: V) -> &'a mut V {
        self.map.insert_at(self.position, (self.key, value))
    }
}
