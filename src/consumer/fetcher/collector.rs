//! Collects the fetches of one poll, up to the poll's limits on records and bytes.
//!
//! Each fetch is the result of a *turn*, which reads one partition once.
//!
//! An `index` is a partition's place in the assignment.

use std::collections::VecDeque;

use crate::consumer::consumer_records::{ConsumerRecords, PartitionRecords};
use crate::consumer::processing::Amount;
use crate::partition::FetchData;
use crate::util::collections::SortedMap;

/// The most that a poll may return, or may still add to its result.
#[derive(Clone, Copy, Debug)]
pub(super) struct PollLimits {
    pub(super) records: usize,
    pub(super) bytes: usize,
    pub(super) fetches: usize,
}

/// The records that a poll has fetched so far.
pub(super) struct FetchCollector {
    partitions: Vec<PartitionRecords>,
    remaining: PollLimits,
    /// How much the current turn may add to its partition's queue for concurrent handlers. Unlimited in other polls.
    turn_room: Amount,
    /// The most bytes that one fetch may return.
    max_fetch_bytes: usize,
    /// The indexes of the partitions that have more records than their last fetch returned, in the order of their next
    /// turns.
    to_fetch_again: VecDeque<usize>,
    /// For each partition that has been in `to_fetch_again`, its place in `partitions`.
    places: SortedMap<usize, usize>,
    is_finished: bool,
}

impl FetchCollector {
    pub(super) const fn new(limits: PollLimits, max_fetch_bytes: usize) -> Self {
        Self {
            partitions: Vec::new(),
            remaining: limits,
            turn_room: Amount::UNLIMITED,
            max_fetch_bytes,
            to_fetch_again: VecDeque::new(),
            places: SortedMap::new(),
            is_finished: false,
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Returns `true` if the poll must not fetch again.
    pub(super) const fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Ends the poll before it has reached a limit.
    pub(super) fn finish(&mut self) {
        self.is_finished = true;
        self.to_fetch_again.clear();
    }

    pub(super) const fn begin_turn(&mut self, room: Amount) {
        self.turn_room = room;
    }

    /// Returns the most records that the current turn may add, and the size of their contents at which it must stop.
    pub(super) fn turn_limit(&self) -> Amount {
        Amount { records: self.remaining.records.min(self.turn_room.records), ..self.turn_room }
    }

    /// Returns the most bytes that the next fetch should read.
    pub(super) fn next_fetch_bytes(&self) -> usize {
        self.max_fetch_bytes.min(self.remaining.bytes)
    }

    /// Returns whether the poll may add batches of this size. Its first batch may exceed the limit, or it could never
    /// be returned.
    pub(super) const fn has_room_for(&self, bytes: usize) -> bool {
        self.is_empty() || bytes <= self.remaining.bytes
    }

    /// Returns the index of the next partition that should be fetched again.
    pub(super) fn next_to_fetch_again(&mut self) -> Option<usize> {
        self.to_fetch_again.pop_front()
    }

    /// Returns `true` if the partition's current turn is not its first in this poll.
    pub(super) fn is_fetched_again(&self, index: usize) -> bool {
        self.places.contains_key(&index)
    }

    /// Adds the result of a turn, and queues the partition for another one if that could add records.
    pub(super) fn add(&mut self, index: usize, records: PartitionRecords) {
        let has_more = records.last_fetch().has_more();
        self.count_fetch(records.last_fetch());
        let place = self.places.get(&index).copied().unwrap_or(self.partitions.len());
        match self.partitions.get_mut(place) {
            Some(earlier) => earlier.append(records),
            None => self.partitions.push(records),
        }
        if has_more && !self.is_finished {
            self.to_fetch_again.push_back(index);
            self.places.insert(index, place);
        }
    }

    /// Counts a new fetch towards the limits, and ends the poll if it has reached one of them.
    fn count_fetch(&mut self, fetched: &FetchData) {
        let remaining = &mut self.remaining;
        // The fetch was allowed all the bytes that the poll had left, and still could not return all records.
        let was_cut_by_byte_limit = fetched.has_more() && remaining.bytes <= self.max_fetch_bytes;
        // Decompressed records count too, or a few small batches could take any amount of memory.
        let bytes = fetched.batches().size_bytes().max(fetched.batches().decompressed_bytes());
        remaining.records = remaining.records.saturating_sub(fetched.max_record_count());
        remaining.bytes = remaining.bytes.saturating_sub(bytes);
        remaining.fetches -= 1;
        if was_cut_by_byte_limit || remaining.records == 0 || remaining.bytes == 0 || remaining.fetches == 0 {
            self.finish();
        }
    }

    pub(super) fn into_records(self) -> ConsumerRecords {
        ConsumerRecords::new(self.partitions)
    }
}
