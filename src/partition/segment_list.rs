//! The list of a partition's segments. For every change, the writer copies the list and publishes the copy to readers.
//! All segments but the last are *sealed*: they receive no more appends.
//!
//! Sealed segments are kept in shared blocks, so a roll or a deletion copies one block and the pointers to the others.
//! Sealed segments do not change, so their sizes, largest timestamps and whether they have aborted transactions are
//! cached, per segment and per block. A sum or a search then visits each block instead of each segment.
//!
//! Because of these caches, only the last segment of the published list may change. A truncation therefore publishes a
//! list that ends with the truncated segment before anything is appended to that segment.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use crate::error::Result;
use crate::segment::SegmentReader;
use crate::types::{Offset, Timestamp};
use crate::util::invariant::debug_invariant;

/// The number of segments in every block but the first and the last. It is small in debug builds, so that tests
/// use many blocks.
const BLOCK_LEN: usize = if cfg!(debug_assertions) { 4 } else { 64 };

/// Segments in ascending order of base offset.
#[derive(Clone, Debug, Default)]
pub(super) struct SegmentList {
    /// All segments but the last. No block is empty.
    blocks: Vec<Arc<Block>>,
    sealed_count: usize,
    sealed_bytes: u64,
    last: Option<Arc<SegmentReader>>,
}

#[derive(Debug)]
struct Block {
    entries: Vec<Entry>,
    bytes: u64,
    /// For each cached value, its maximum over all entries.
    cache: Cache,
}

/// A sealed segment.
#[derive(Clone, Debug)]
struct Entry {
    reader: Arc<SegmentReader>,
    base_offset: Offset,
    bytes: u64,
    cache: Cache,
}

/// Values that take I/O to compute. Unless they are known earlier, the first search that needs them sets them.
#[derive(Clone, Debug, Default)]
struct Cache {
    largest_timestamp: OnceLock<Option<Timestamp>>,
    has_aborts: OnceLock<bool>,
}

impl SegmentList {
    pub(super) fn len(&self) -> usize {
        self.sealed_count + usize::from(self.last.is_some())
    }

    pub(super) fn get(&self, index: usize) -> Option<&Arc<SegmentReader>> {
        if index == self.sealed_count {
            return self.last();
        }
        self.entry(index).map(|entry| &entry.reader)
    }

    pub(super) fn first(&self) -> Option<&Arc<SegmentReader>> {
        self.get(0)
    }

    pub(super) const fn last(&self) -> Option<&Arc<SegmentReader>> {
        self.last.as_ref()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<SegmentReader>> {
        self.range(0..self.len())
    }

    /// Returns the segments whose indexes are in `range`.
    pub(super) fn range(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = &Arc<SegmentReader>> {
        range.filter_map(|index| self.get(index))
    }

    pub(super) fn to_vec(&self) -> Vec<Arc<SegmentReader>> {
        self.iter().cloned().collect()
    }

    /// Returns the number of segments whose base offset is below `offset`.
    pub(super) fn count_starting_before(&self, offset: Offset) -> usize {
        self.partition_point(|base| base < offset)
    }

    /// Returns the number of segments whose base offset is at or below `offset`.
    pub(super) fn count_starting_up_to(&self, offset: Offset) -> usize {
        self.partition_point(|base| base <= offset)
    }

    /// Returns the number of leading segments whose base offset satisfies `predicate`, like [`slice::partition_point`].
    fn partition_point(&self, predicate: impl Fn(Offset) -> bool) -> usize {
        let Some(last) = self.last() else { return self.len() };
        if predicate(last.base_offset()) {
            return self.len();
        }
        let count = self.blocks.partition_point(|block| predicate(block.entries[0].base_offset));
        if count == 0 {
            return 0;
        }
        let block = count - 1;
        let position = self.blocks[block].entries.partition_point(|entry| predicate(entry.base_offset));
        self.block_start(block) + position
    }

    /// Returns the index of the segment that starts at `base`.
    pub(super) fn find(&self, base: Offset) -> Option<usize> {
        let index = self.count_starting_before(base);
        let segment = self.get(index)?;
        if segment.base_offset() == base { Some(index) } else { None }
    }

    /// Returns the index of `segment`, unless it has been deleted or replaced.
    pub(super) fn index_of(&self, segment: &Arc<SegmentReader>) -> Option<usize> {
        let index = self.find(segment.base_offset())?;
        let current = self.get(index)?;
        if Arc::ptr_eq(current, segment) { Some(index) } else { None }
    }

    /// Returns the base offset and size of each segment.
    pub(super) fn sizes(&self) -> Vec<(Offset, u64)> {
        let mut sizes = Vec::with_capacity(self.len());
        for block in &self.blocks {
            for entry in &block.entries {
                debug_assert_eq!(entry.bytes, entry.reader.size(), "a sealed segment has changed");
                sizes.push((entry.base_offset, entry.bytes));
            }
        }
        if let Some(last) = self.last() {
            sizes.push((last.base_offset(), last.size()));
        }
        sizes
    }

    /// Takes time proportional to the number of segments.
    pub(super) fn check_invariants(&self) {
        let sealed = || self.blocks.iter().flat_map(|block| &block.entries);
        debug_invariant!(
            self.iter().is_sorted_by(|previous, next| previous.base_offset() < next.base_offset()),
            "the base offsets of the segments ascend: {:?}",
            self.sizes()
        );
        debug_invariant!(sealed().count() == self.sealed_count, "the sealed segments are counted once each");
        debug_invariant!(
            sealed().map(|entry| entry.bytes).sum::<u64>() == self.sealed_bytes,
            "the sizes of the sealed segments add up to their total"
        );
    }

    /// Returns the total size of the first `count` segments, excluding indexes.
    pub(super) fn bytes_before(&self, count: usize) -> u64 {
        if count == self.sealed_count {
            return self.sealed_bytes;
        }
        if count > self.sealed_count {
            let last_bytes = self.last().map_or(0, |last| last.size());
            return self.sealed_bytes + last_bytes;
        }
        let (block, position) = self.locate(count);
        let in_earlier_blocks: u64 = self.blocks[..block].iter().map(|block| block.bytes).sum();
        let in_same_block: u64 = self.blocks[block].entries[..position].iter().map(|entry| entry.bytes).sum();
        in_earlier_blocks + in_same_block
    }

    /// Returns the index of the first segment from `start` onwards that a search for `timestamp` must visit. Sealed
    /// segments whose records are all older are skipped. A segment that has lost data is never skipped, so that the
    /// search reports the loss.
    pub(super) fn skip_older(&self, start: usize, timestamp: Timestamp) -> Result<usize> {
        let largest = |segment: &SegmentReader| {
            if segment.is_incomplete() { Ok(Some(Timestamp(i64::MAX))) } else { segment.largest_timestamp() }
        };
        self.skip_below(start, Some(timestamp), |cache| &cache.largest_timestamp, largest)
    }

    /// Returns the cell that caches the largest timestamp of the segment at `index`, if that segment is sealed.
    pub(super) fn timestamp_cell(&self, index: usize) -> Option<&OnceLock<Option<Timestamp>>> {
        Some(&self.entry(index)?.cache.largest_timestamp)
    }

    /// Returns the index of the first segment from `start` onwards that is not sealed or has aborted transactions.
    pub(super) fn skip_without_aborts(&self, start: usize) -> Result<usize> {
        let has_aborts = |segment: &SegmentReader| Ok(!segment.txn_index()?.is_empty());
        // `false < true`, so this skips the segments for which `has_aborts` is `false`.
        self.skip_below(start, true, |cache| &cache.has_aborts, has_aborts)
    }

    /// Skips the sealed segments from `start` onwards whose value is below `limit`, and returns the index of the next
    /// segment. `compute` returns a segment's value, and `cell` selects the field that caches it. `T::default()` must
    /// be the lowest value. For a timestamp that is `None`, so a segment without timestamps is always skipped.
    ///
    /// Suppose that a block has the values 10, 30 and 20. A search with the limit 40 visits all three, and caches their
    /// maximum, 30. A later search with the limit 35 then skips the block without visiting its segments.
    fn skip_below<T: Copy + Ord + Default>(
        &self,
        start: usize,
        limit: T,
        cell: impl Fn(&Cache) -> &OnceLock<T>,
        compute: impl Fn(&SegmentReader) -> Result<T>,
    ) -> Result<usize> {
        if start >= self.sealed_count {
            return Ok(start);
        }
        let (first_block, first_position) = self.locate(start);
        for (index, block) in self.blocks.iter().enumerate().skip(first_block) {
            if cell(&block.cache).get().is_some_and(|max| *max < limit) {
                continue;
            }
            let skipped = if index == first_block { first_position } else { 0 };
            let mut max = T::default();
            for (position, entry) in block.entries.iter().enumerate().skip(skipped) {
                let cached = cell(&entry.cache);
                let value = if let Some(value) = cached.get() {
                    *value
                } else {
                    let computed = compute(&entry.reader)?;
                    *cached.get_or_init(|| computed)
                };
                if value >= limit {
                    return Ok(self.block_start(index) + position);
                }
                max = max.max(value);
            }
            // The block's maximum is known only if the loop has visited all of its entries.
            if skipped == 0 {
                cell(&block.cache).get_or_init(|| max);
            }
        }
        Ok(self.sealed_count)
    }

    /// Appends a segment. The previous last segment must have been sealed.
    pub(super) fn push(&mut self, segment: Arc<SegmentReader>) {
        let previous = self.last.replace(segment);
        if let Some(sealed) = previous {
            self.extend_sealed(vec![Entry::new(sealed)]);
        }
    }

    /// Replaces the last segment, or adds the first.
    pub(super) fn set_last(&mut self, segment: Arc<SegmentReader>) {
        self.last = Some(segment);
    }

    /// Keeps the first `count` segments.
    pub(super) fn truncate(&mut self, count: usize) {
        if count == 0 {
            *self = Self::default();
            return;
        }
        let last = count - 1;
        if last < self.sealed_count {
            self.last = self.split_off_sealed(last).first().map(|entry| Arc::clone(&entry.reader));
        }
    }

    /// Removes the first `count` segments.
    pub(super) fn remove_first(&mut self, count: usize) {
        if count > self.sealed_count {
            *self = Self::default();
        } else if count == self.sealed_count {
            let last = self.last.take();
            *self = Self { last, ..Self::default() };
        } else if count > 0 {
            let (block, position) = self.locate(count);
            self.sealed_bytes -= self.bytes_before(count);
            self.sealed_count -= count;
            self.blocks.drain(..block);
            self.blocks[0] = Block::new(self.blocks[0].entries[position..].to_vec());
        }
    }

    /// Replaces the sealed segments in `range` with `new`.
    pub(super) fn replace(&mut self, range: Range<usize>, new: impl ExactSizeIterator<Item = Arc<SegmentReader>>) {
        let new = new.map(Entry::new);
        if new.len() != range.len() {
            let removed = if range.start < self.sealed_count { self.split_off_sealed(range.start) } else { Vec::new() };
            let mut entries: Vec<_> = new.collect();
            entries.extend_from_slice(removed.get(range.len()..).unwrap_or_default());
            self.extend_sealed(entries);
            return;
        }
        // The later segments keep their positions in the list, so their blocks need not be rebuilt.
        for (index, entry) in range.zip(new) {
            let (block, position) = self.locate(index);
            let mut entries = self.blocks[block].entries.clone();
            self.sealed_bytes = self.sealed_bytes - entries[position].bytes + entry.bytes;
            entries[position] = entry;
            self.blocks[block] = Block::new(entries);
        }
    }

    /// Removes and returns the sealed segments from index `start` onwards, which must exist.
    fn split_off_sealed(&mut self, start: usize) -> Vec<Entry> {
        let (block, position) = self.locate(start);
        self.sealed_bytes = self.bytes_before(start);
        self.sealed_count = start;
        let removed = self.blocks.split_off(block);
        if position > 0 {
            self.blocks.push(Block::new(removed[0].entries[..position].to_vec()));
        }
        let mut entries = Vec::new();
        for block in &removed {
            entries.extend_from_slice(&block.entries);
        }
        entries.split_off(position)
    }

    fn extend_sealed(&mut self, new: Vec<Entry>) {
        let partial = self.blocks.pop_if(|block| block.entries.len() < BLOCK_LEN);
        let mut entries = partial.map_or_default(|block| block.entries.clone());
        for entry in new {
            self.sealed_count += 1;
            self.sealed_bytes += entry.bytes;
            entries.push(entry);
            if entries.len() == BLOCK_LEN {
                self.blocks.push(Block::new(std::mem::take(&mut entries)));
            }
        }
        if !entries.is_empty() {
            self.blocks.push(Block::new(entries));
        }
    }

    fn entry(&self, index: usize) -> Option<&Entry> {
        let (block, position) = self.locate(index);
        self.blocks.get(block)?.entries.get(position)
    }

    /// Returns the block of the sealed segment at `index`, and its position in that block. For example, if the blocks
    /// have 3, 64 and 10 segments, index 70 is at position 3 of block 2.
    fn locate(&self, index: usize) -> (usize, usize) {
        // The first block can be short, because retention deletes segments from it.
        let first_block_len = self.block_start(1);
        if index < first_block_len {
            return (0, index);
        }
        let after_first_block = index - first_block_len;
        (1 + after_first_block / BLOCK_LEN, after_first_block % BLOCK_LEN)
    }

    /// Returns the index of the first segment of a block.
    fn block_start(&self, block: usize) -> usize {
        if block == 0 {
            return 0;
        }
        let first_len = self.blocks.first().map_or(0, |first| first.entries.len());
        first_len + (block - 1) * BLOCK_LEN
    }
}

impl From<Vec<Arc<SegmentReader>>> for SegmentList {
    fn from(mut segments: Vec<Arc<SegmentReader>>) -> Self {
        let mut list = Self { last: segments.pop(), ..Self::default() };
        let mut entries = Vec::with_capacity(segments.len());
        for segment in segments {
            entries.push(Entry::new(segment));
        }
        list.extend_sealed(entries);
        list
    }
}

impl Block {
    fn new(mut entries: Vec<Entry>) -> Arc<Self> {
        entries.shrink_to_fit();
        let bytes = entries.iter().map(|entry| entry.bytes).sum();
        Arc::new(Self { entries, bytes, cache: Cache::default() })
    }
}

impl Entry {
    fn new(reader: Arc<SegmentReader>) -> Self {
        let mut cache = Cache::default();
        if let Some(timestamp) = reader.sealed_timestamp()
            && !reader.is_incomplete()
        {
            cache.largest_timestamp = OnceLock::from(Some(timestamp));
        }
        Self { base_offset: reader.base_offset(), bytes: reader.size(), reader, cache }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::PartitionConfig;
    use crate::record::header::BatchHeader;
    use crate::record::{BatchBuilder, Record};
    use crate::segment::{AbortedTransaction, Segment, SegmentConfig};
    use crate::storage::MemoryStorage;
    use crate::types::ProducerId;

    /// Creates a segment with a random size and timestamp. One in eight has an aborted transaction.
    fn segment(base: Offset, random: &mut fastrand::Rng) -> Arc<SegmentReader> {
        let storage = MemoryStorage::new(1).shared();
        let config = SegmentConfig::from(&PartitionConfig::new());
        storage.create_directory(Path::new("/log")).unwrap();
        let mut segment = Segment::create_unsynced(&storage, Path::new("/log"), base, &config, Timestamp(0)).unwrap();
        let mut batch = BatchBuilder::new();
        batch.set_base_offset(base);
        batch.push(&Record::new(&vec![0; random.usize(..50)]).timestamp(Timestamp(random.i64(0..100)))).unwrap();
        let bytes = batch.encode().unwrap();
        segment.append_unchecked(bytes, &[BatchHeader::parse(bytes).unwrap()]).unwrap();
        if random.u8(..8) == 0 {
            let producer_id = ProducerId(1);
            let last_stable_offset = base.plus(1);
            let aborted = AbortedTransaction { producer_id, first_offset: base, last_offset: base, last_stable_offset };
            segment.append_aborted_transaction(aborted).unwrap();
        }
        Arc::clone(segment.reader())
    }

    fn assert_matches(list: &SegmentList, model: &[Arc<SegmentReader>], timestamp: Timestamp) {
        let sizes: Vec<_> = model.iter().map(|segment| (segment.base_offset(), segment.size())).collect();
        assert_eq!((list.len(), &list.sizes()), (model.len(), &sizes));
        assert!(list.get(model.len()).is_none() && list.get(model.len() + 1).is_none());
        assert_eq!(list.bytes_before(model.len()), sizes.iter().map(|(_, size)| size).sum::<u64>());
        for (index, segment) in model.iter().enumerate().rev() {
            assert_eq!(list.index_of(segment), Some(index));
            assert_eq!(list.count_starting_up_to(segment.base_offset()), index + 1);
            assert_eq!(list.bytes_before(index), sizes[..index].iter().map(|(_, size)| size).sum::<u64>());
            let first = |matches: &dyn Fn(&SegmentReader) -> bool| {
                (index..model.len()).find(|other| matches(&model[*other])).unwrap_or(model.len() - 1)
            };
            let newer = first(&|other| other.largest_timestamp().unwrap() >= Some(timestamp));
            assert_eq!(list.skip_older(index, timestamp).unwrap(), newer);
            let aborting = first(&|other| !other.aborted_transactions().unwrap().is_empty());
            assert_eq!(list.skip_without_aborts(index).unwrap(), aborting);
        }
    }

    #[test]
    fn list_behaves_like_a_vector() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut list = SegmentList::default();
        let mut model = Vec::<Arc<SegmentReader>>::new();
        for step in 0..1000 {
            let count = random.usize(..=model.len());
            match random.u8(..20) {
                0 => {
                    list.truncate(count);
                    model.truncate(count);
                }
                1 => {
                    list.remove_first(count);
                    model.drain(..count);
                }
                2 => list = SegmentList::from(model.clone()),
                3..=6 if count + 1 < model.len() => {
                    let range = count..random.usize(count + 1..model.len().min(count + 4));
                    let start = model[range.start].base_offset();
                    let end = model[range.end].base_offset();
                    let bases = (start.0..end.0).step_by(usize::try_from((end.0 - start.0).div_ceil(3)).unwrap());
                    let new: Vec<_> =
                        bases.take(random.usize(1..=3)).map(|base| segment(Offset(base), &mut random)).collect();
                    list.replace(range.clone(), new.iter().cloned());
                    model.splice(range, new);
                }
                _ => {
                    let segment = segment(Offset(step * 100), &mut random);
                    list.push(Arc::clone(&segment));
                    model.push(segment);
                }
            }
            assert_matches(&list, &model, Timestamp(random.i64(70..110)));
        }
    }
}
