//! The unfinished records of one partition, and the order among those with the same key. Performs no I/O.
//!
//! A record that was fetched for concurrent handlers is *unfinished* until the application marks it as done.
//!
//! ```text
//!             its key is free           a poll returns it             done
//!  HeldBack ──────────────────► Ready ────────────────────► Pending ────────► (removed)
//!                                 ▲                            │ dropped
//!                                 └──────── BackingOff ◄───────┘
//! ```
//!
//! A record that is not held back *holds* its key until it is done. Records are identified by numbers that increase
//! with their offsets, and are never reused.
//!
//! A seek or the end of the assignment discards records. The handler of a pending record may still be running then, so
//! such a record becomes *lost*. It no longer holds back commits, and is never returned again. It does hold its key
//! until its handler ends, because the same key may be fetched again.
//!
//! A commit is one offset, so a partition must finish a prefix of its records before it *leaves* for another member.
//! Suppose that the offsets 0 and 1 have the key A, and that 2 and 3 have the key B. Record 0 is pending, 1 is held
//! back, and 2 and 3 are done. If the consumer only waited for 0 and committed offset 1, the next owner would process 2
//! again, after 3 was done. A leaving partition therefore still returns the records in its *gaps*: those before a
//! record that is pending or done.

use std::collections::VecDeque;

use bytes::Bytes;

use super::limits::Amount;
use crate::clock::MonotonicTime;
use crate::consumer::consumer_record::ConsumerRecord;
use crate::consumer::position::Position;
use crate::types::Offset;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::invariant::debug_invariant;
use crate::util::mutants;

/// A partition is not fetched while this many records after its first unfinished one are done. This limits the work
/// that a crash repeats.
const MAX_UNCOMMITTABLE_RECORDS: u64 = 10_000;

/// Which [`PendingRecord`](crate::consumer::PendingRecord)s of a partition may be processed at the same time.
///
/// ```
/// use taffrail::consumer::ProcessingOrder;
/// assert_eq!(ProcessingOrder::default(), ProcessingOrder::Key);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ProcessingOrder {
    /// A record is returned only when the earlier ones with the same key are done. Records without a key have no order.
    #[default]
    Key,
    /// No record waits for another one.
    Unordered,
}

/// Which of a partition's ready records a poll may return.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::consumer) enum Gate {
    Open,
    /// The partition is leaving, and returns only the records in its gaps.
    Leaving,
    Paused,
    /// The partition is not assigned. Its queue remains until the handlers of its lost records have ended.
    #[default]
    Unassigned,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    HeldBack,
    Ready,
    Pending,
    BackingOff,
}

#[derive(Debug)]
struct Entry {
    record: ConsumerRecord,
    /// The position before the record.
    start: Position,
    /// The value of [`PartitionQueue::fetched_count`] before the record was added.
    fetched_before: u64,
    /// The number of times that a poll has returned the record.
    attempts: u32,
    first_attempt_at: Option<MonotonicTime>,
    phase: Phase,
}

/// A record that a poll is about to return.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) record: ConsumerRecord,
    /// Starts at 1.
    pub(super) number: u32,
    pub(super) first_attempt_at: MonotonicTime,
}

#[derive(Debug, Default)]
pub(super) struct PartitionQueue {
    order: ProcessingOrder,
    pub(super) gate: Gate,
    unfinished: SortedMap<u64, Entry>,
    /// The numbers of the unfinished records that are pending.
    pending: SortedSet<u64>,
    lost: SortedMap<u64, Entry>,
    /// The keys that a record holds, each with the numbers of the records that are held back behind it.
    keys: SortedMap<Bytes, VecDeque<u64>>,
    next_number: u64,
    /// The number of records that were added, without those that must be fetched again. The queue forgets a record that
    /// is done, so [`Self::is_too_far_ahead`] needs this count to tell how many there are.
    fetched_count: u64,
    /// The size of the unfinished and the lost records.
    bytes: usize,
    /// The offset after the last record that is done, or that a seek has skipped.
    done_end: Offset,
    /// The offset after the last record that a poll has returned.
    returned_end: Option<Offset>,
}

impl PartitionQueue {
    pub(super) fn new(order: ProcessingOrder) -> Self {
        Self { order, ..Self::default() }
    }

    pub(super) const fn used(&self) -> Amount {
        Amount { records: self.unfinished.len() + self.lost.len(), bytes: self.bytes }
    }

    /// Returns `true` if the first unfinished record keeps too many finished ones from being committed.
    ///
    /// Suppose that 100 records were fetched before the first unfinished one, 400 in all, and that 20 are unfinished.
    /// Of the 300 records from the first unfinished one onwards, 280 are then done, but cannot be committed.
    pub(super) fn is_too_far_ahead(&self) -> bool {
        let Some((_, first)) = self.unfinished.first_key_value() else { return false };
        let fetched_since_first = self.fetched_count - first.fetched_before;
        let done_after_first = fetched_since_first - self.unfinished.len() as u64;
        done_after_first >= MAX_UNCOMMITTABLE_RECORDS
    }

    /// Returns the position before the first unfinished record.
    pub(super) fn first_position(&self) -> Option<Position> {
        self.unfinished.first_key_value().map(|(_, entry)| entry.start)
    }

    /// Returns the offset of the first unfinished record.
    pub(super) fn first_offset(&self) -> Option<Offset> {
        self.unfinished.first_key_value().map(|(_, entry)| entry.record.offset())
    }

    /// Returns the first unfinished record, if polls have returned it at least `attempts` times.
    pub(super) fn first_if_attempted(&self, attempts: u32) -> Option<&ConsumerRecord> {
        let (_, first) = self.unfinished.first_key_value()?;
        if first.attempts >= attempts { Some(&first.record) } else { None }
    }

    /// Returns the time of the earliest first attempt at an unfinished or lost record.
    pub(super) fn earliest_attempt(&self) -> Option<MonotonicTime> {
        self.unfinished.values().chain(self.lost.values()).filter_map(|entry| entry.first_attempt_at).min()
    }

    pub(super) fn record(&self, number: u64) -> Option<&ConsumerRecord> {
        let entry = self.unfinished.get(&number).or_else(|| self.lost.get(&number))?;
        Some(&entry.record)
    }

    pub(super) const fn returned_end(&self) -> Option<Offset> {
        self.returned_end
    }

    pub(super) fn is_lost(&self, number: u64) -> bool {
        self.lost.contains_key(&number)
    }

    pub(super) fn is_ready(&self, number: u64) -> bool {
        self.unfinished.get(&number).is_some_and(|entry| entry.phase == Phase::Ready)
    }

    /// Returns `true` if a record is pending and not lost.
    pub(super) const fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the offset of a record whose handler has not ended, whether or not the record is lost.
    pub(super) fn offset_in_handler(&self) -> Option<Offset> {
        let number = self.pending.first().or_else(|| self.lost.keys().next())?;
        self.record(*number).map(|record| record.offset())
    }

    /// Returns the offset of the first record that is unfinished although a later one is done.
    pub(super) fn first_gap(&self) -> Option<Offset> {
        mutants::inject!(HANDOVER_IGNORES_GAPS, return None);
        self.first_offset().filter(|offset| *offset < self.done_end)
    }

    /// Returns whether the gate lets a poll return the record.
    pub(super) fn may_return(&self, number: u64) -> bool {
        match self.gate {
            Gate::Open => true,
            Gate::Leaving => {
                let precedes_pending = self.pending.last().is_some_and(|last| number < *last);
                let precedes_done = self.record(number).is_some_and(|record| record.offset() < self.done_end);
                precedes_pending || precedes_done
            }
            Gate::Paused | Gate::Unassigned => false,
        }
    }

    /// Adds a record after all others. Returns its number if it is ready.
    pub(super) fn push(&mut self, record: ConsumerRecord, start: Position) -> Option<u64> {
        let last_offset = self.unfinished.last_key_value().map(|(_, entry)| entry.record.offset());
        debug_invariant!(last_offset.is_none_or(|last| last < record.offset()), "numbers increase with offsets");
        let number = self.next_number;
        self.next_number += 1;
        let mut phase = Phase::Ready;
        if let Some(key) = self.ordering_key(&record) {
            if let Some(held_back) = self.keys.get_mut(key) {
                held_back.push_back(number);
                phase = Phase::HeldBack;
            } else {
                self.keys.insert(Bytes::copy_from_slice(key), VecDeque::new());
            }
        }
        self.bytes += record.view().content_bytes();
        let fetched_before = self.fetched_count;
        let entry = Entry { record, start, fetched_before, attempts: 0, first_attempt_at: None, phase };
        self.unfinished.insert(number, entry);
        self.fetched_count += 1;
        if phase == Phase::Ready { Some(number) } else { None }
    }

    /// Makes a ready record pending.
    pub(super) fn begin_attempt(&mut self, number: u64, now: MonotonicTime) -> Option<Attempt> {
        let entry = self.unfinished.get_mut(&number)?;
        debug_invariant!(entry.phase == Phase::Ready, "a poll returns only ready records");
        entry.phase = Phase::Pending;
        entry.attempts = entry.attempts.saturating_add(1);
        let first_attempt_at = *entry.first_attempt_at.get_or_insert(now);
        self.pending.insert(number);
        let record_end = entry.record.offset().plus(1);
        self.returned_end = Some(self.returned_end.map_or(record_end, |end| end.max(record_end)));
        Some(Attempt { record: entry.record.clone(), number: entry.attempts, first_attempt_at })
    }

    /// Removes a pending record that is done, or a lost one. Returns the record that has become ready, if any.
    pub(super) fn remove(&mut self, number: u64) -> Option<u64> {
        let entry = if let Some(entry) = self.unfinished.remove(&number) {
            debug_invariant!(entry.phase == Phase::Pending, "only a pending record can be done");
            self.pending.remove(&number);
            self.done_end = self.done_end.max(entry.record.offset().plus(1));
            entry
        } else {
            self.lost.remove(&number)?
        };
        self.bytes -= entry.record.view().content_bytes();
        self.release_key(&entry.record)
    }

    /// Starts the backoff of a pending record that was dropped. Returns the number of its attempts, or `None` if the
    /// record is lost.
    pub(super) fn begin_backoff(&mut self, number: u64) -> Option<u32> {
        let entry = self.unfinished.get_mut(&number)?;
        debug_invariant!(entry.phase == Phase::Pending, "only a pending record can be dropped");
        entry.phase = Phase::BackingOff;
        self.pending.remove(&number);
        Some(entry.attempts)
    }

    /// Makes a record ready after its backoff. Returns `None` if it was discarded meanwhile.
    pub(super) fn end_backoff(&mut self, number: u64) -> Option<u64> {
        let entry = self.unfinished.get_mut(&number).filter(|entry| entry.phase == Phase::BackingOff)?;
        entry.phase = Phase::Ready;
        Some(number)
    }

    /// Discards the records at and after `offset`, because the partition will be fetched from there.
    pub(super) fn truncate(&mut self, offset: Offset) {
        while self.unfinished.last_key_value().is_some_and(|(_, entry)| entry.record.offset() >= offset) {
            self.discard_last();
        }
        if offset < self.done_end {
            // Some finished records will be fetched again, and must not be counted twice. The queue no longer knows
            // their offsets, so it stops counting all that follow the last unfinished record. If record 5 is
            // unfinished, 6 to 9 are done and `offset` is 8, the count drops by four, although only two are repeated.
            self.fetched_count = self.unfinished.last_key_value().map_or(0, |(_, last)| last.fetched_before + 1);
            self.done_end = offset;
        }
        self.returned_end = self.returned_end.map(|end| end.min(offset));
    }

    /// Like [`Self::truncate`], but also counts the skipped offsets as done.
    ///
    /// Suppose that record 5 is unfinished, and the application seeks to 100. Record 5 becomes a gap, which the
    /// partition finishes before it leaves. Otherwise, the next owner would start at 5, and read the skipped records.
    pub(super) fn seek(&mut self, offset: Offset) {
        mutants::inject!(SEEK_FORGETS_UNFINISHED, self.truncate(Offset::ZERO));
        self.truncate(offset);
        self.done_end = offset;
        if self.unfinished.is_empty() {
            self.returned_end = None;
        }
    }

    /// Removes the unfinished record with the highest offset. If it is pending, it becomes lost.
    fn discard_last(&mut self) {
        let Some((number, entry)) = self.unfinished.pop_last() else { return };
        self.fetched_count = entry.fetched_before;
        if entry.phase == Phase::Pending {
            self.pending.remove(&number);
            mutants::inject!(LOST_RECORD_RELEASES_KEY, self.release_key(&entry.record));
            self.lost.insert(number, entry);
            return;
        }
        self.bytes -= entry.record.view().content_bytes();
        let Some(key) = self.ordering_key(&entry.record) else { return };
        if entry.phase == Phase::HeldBack {
            // An earlier record holds the key, and this record is the last of those that wait for it.
            if let Some(held_back) = self.keys.get_mut(key) {
                held_back.pop_back();
            }
        } else {
            // This record holds the key. It was the queue's last record, so no other record waits for the key.
            self.keys.remove(key);
        }
    }

    /// Passes the key of `record` on to the first record that is held back behind it, and returns that record's number.
    fn release_key(&mut self, record: &ConsumerRecord) -> Option<u64> {
        let key = self.ordering_key(record)?;
        let Some(next) = self.keys.get_mut(key)?.pop_front() else {
            self.keys.remove(key);
            return None;
        };
        self.unfinished.get_mut(&next)?.phase = Phase::Ready;
        Some(next)
    }

    fn ordering_key<'a>(&self, record: &'a ConsumerRecord) -> Option<&'a [u8]> {
        match self.order {
            ProcessingOrder::Key => record.key(),
            ProcessingOrder::Unordered => None,
        }
    }
}
