//! The iterators of a sorted map, which visit its chunks in order.
//!
//! A map stores its entries in a list of short sorted vectors, called *chunks*.

use std::{mem, slice, vec};

/// The place of an entry in a map. `index` may also be the length of the chunk, for the place after its last entry.
#[derive(Clone, Copy)]
pub(super) struct Position {
    pub(super) chunk: usize,
    pub(super) index: usize,
}

impl Position {
    pub(super) const START: Self = Self { chunk: 0, index: 0 };

    const fn is_before(self, other: Self) -> bool {
        self.chunk < other.chunk || (self.chunk == other.chunk && self.index < other.index)
    }
}

/// The entries from `start` up to, but not including, `end`.
#[derive(Clone)]
pub(crate) struct Range<'a, K, V> {
    chunks: &'a [Vec<(K, V)>],
    start: Position,
    end: Position,
}

impl<'a, K, V> Range<'a, K, V> {
    pub(super) const fn new(chunks: &'a [Vec<(K, V)>], start: Position, end: Position) -> Self {
        Self { chunks, start, end }
    }
}

impl<'a, K, V> Iterator for Range<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        while self.start.is_before(self.end) {
            let entries = self.chunks[self.start.chunk].as_slice();
            if self.start.index < entries.len() {
                let (key, value) = &entries[self.start.index];
                self.start.index += 1;
                return Some((key, value));
            }
            self.start = Position { chunk: self.start.chunk + 1, index: 0 };
        }
        None
    }
}

impl<K, V> DoubleEndedIterator for Range<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        while self.start.is_before(self.end) {
            if self.end.index > 0 {
                self.end.index -= 1;
                let (key, value) = &self.chunks[self.end.chunk][self.end.index];
                return Some((key, value));
            }
            self.end.chunk -= 1;
            self.end.index = self.chunks[self.end.chunk].len();
        }
        None
    }
}

/// All entries of a map. Unlike a [`Range`], it knows how many remain.
#[derive(Clone)]
pub(crate) struct Iter<'a, K, V> {
    range: Range<'a, K, V>,
    remaining: usize,
}

impl<'a, K, V> Iter<'a, K, V> {
    pub(super) const fn new(range: Range<'a, K, V>, len: usize) -> Self {
        Self { range, remaining: len }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.saturating_sub(1);
        self.range.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.saturating_sub(1);
        self.range.next_back()
    }
}

impl<K, V> ExactSizeIterator for Iter<'_, K, V> {}

/// The keys of a map.
#[derive(Clone)]
pub(crate) struct Keys<'a, K, V>(pub(super) Iter<'a, K, V>);

impl<'a, K, V> Iterator for Keys<'a, K, V> {
    type Item = &'a K;

    fn next(&mut self) -> Option<Self::Item> {
        let (key, _) = self.0.next()?;
        Some(key)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<K, V> DoubleEndedIterator for Keys<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let (key, _) = self.0.next_back()?;
        Some(key)
    }
}

impl<K, V> ExactSizeIterator for Keys<'_, K, V> {}

/// The values of a map.
#[derive(Clone)]
pub(crate) struct Values<'a, K, V>(pub(super) Iter<'a, K, V>);

impl<'a, K, V> Iterator for Values<'a, K, V> {
    type Item = &'a V;

    fn next(&mut self) -> Option<Self::Item> {
        let (_, value) = self.0.next()?;
        Some(value)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<K, V> DoubleEndedIterator for Values<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let (_, value) = self.0.next_back()?;
        Some(value)
    }
}

impl<K, V> ExactSizeIterator for Values<'_, K, V> {}

/// The entries of a map, with mutable values.
pub(crate) struct IterMut<'a, K, V> {
    current: slice::IterMut<'a, (K, V)>,
    later_chunks: slice::IterMut<'a, Vec<(K, V)>>,
}

impl<'a, K, V> IterMut<'a, K, V> {
    pub(super) fn new(chunks: &'a mut [Vec<(K, V)>]) -> Self {
        Self { current: slice::IterMut::default(), later_chunks: chunks.iter_mut() }
    }
}

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, value)) = self.current.next() {
                return Some((key, value));
            }
            self.current = self.later_chunks.next()?.iter_mut();
        }
    }
}

/// The mutable values of a map.
pub(crate) struct ValuesMut<'a, K, V>(pub(super) IterMut<'a, K, V>);

impl<'a, K, V> Iterator for ValuesMut<'a, K, V> {
    type Item = &'a mut V;

    fn next(&mut self) -> Option<Self::Item> {
        let (_, value) = self.0.next()?;
        Some(value)
    }
}

/// The owned entries of a map.
pub(crate) struct IntoIter<K, V> {
    current: vec::IntoIter<(K, V)>,
    chunks: Vec<Vec<(K, V)>>,
    next_chunk: usize,
    remaining: usize,
}

impl<K, V> IntoIter<K, V> {
    pub(super) fn new(chunks: Vec<Vec<(K, V)>>, len: usize) -> Self {
        Self { current: Vec::new().into_iter(), chunks, next_chunk: 0, remaining: len }
    }
}

impl<K, V> Iterator for IntoIter<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.remaining == 0 {
            return None;
        }
        if self.current.len() == 0 {
            self.current = mem::take(&mut self.chunks[self.next_chunk]).into_iter();
            self.next_chunk += 1;
        }
        self.remaining -= 1;
        self.current.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

/// The owned keys of a map.
pub(crate) struct IntoKeys<K, V>(pub(super) IntoIter<K, V>);

impl<K, V> Iterator for IntoKeys<K, V> {
    type Item = K;

    fn next(&mut self) -> Option<K> {
        let (key, _) = self.0.next()?;
        Some(key)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}
