//! Compares transaction index entries and producer snapshots with the batches from which they were derived.
//!
//! A valid checksum shows only that such a file is unchanged, not that it was right. Compaction, retention and repairs
//! remove batches, so a file can know more than the log does. It is reported only if the batches contradict it.

use crate::partition::producers::state::{ProducerState, ProducerStateEntry, parse_control_record};
use crate::record::control::ControlRecord;
use crate::record::header::BatchHeader;
use crate::segment::AbortedTransaction;
use crate::types::{Offset, ProducerId, Sequence};
use crate::util::collections::SortedMap;

/// Limits the memory of a scan. On reaching this number, the scan forgets the producers.
const MAX_PRODUCERS: usize = 100_000;

/// What the batches so far prove about their producers.
#[derive(Default)]
pub(super) struct ProducerVerifier {
    log_start: Offset,
    /// The producers that are known to have an open transaction.
    open: ProducerState,
    /// `open` includes every transaction that has started at or after this offset.
    complete_from: Offset,
    /// The offset after the last batch.
    end: Offset,
    latest: SortedMap<ProducerId, LatestBatches>,
}

#[derive(Clone, Copy, Default)]
struct LatestBatches {
    /// The last offset and the last sequence number of the latest batch that has sequence numbers.
    data: Option<(Offset, Sequence)>,
    marker: Option<Offset>,
}

/// What a batch proves about the transaction index entry that ends at it.
#[derive(Clone, Copy)]
pub(super) struct ExpectedAbort {
    /// The transaction that the batch aborts, if the batch is an abort marker and the scan has seen records of that
    /// transaction.
    required: Option<AbortedTransaction>,
    /// The producer's previous marker. An entry that starts before it hides the records of another transaction.
    previous_marker: Option<Offset>,
    /// The batch aborts no transaction that has started at or after this offset.
    first_offset_limit: Offset,
}

impl ExpectedAbort {
    /// The batch proves nothing: no entry is required, and none is ruled out.
    const UNKNOWN: Self = Self { required: None, previous_marker: None, first_offset_limit: Offset::MAX };

    /// Returns whether the index must have an entry that ends at the batch.
    pub(super) const fn requires_entry(&self) -> bool {
        self.required.is_some()
    }

    /// Returns whether the batch can abort a transaction that has started at `first_offset`.
    pub(super) fn may_start_at(&self, first_offset: Offset) -> bool {
        self.previous_marker < Some(first_offset) && first_offset < self.first_offset_limit
    }

    /// Returns whether `entry`, which ends at the batch, is the required entry.
    ///
    /// The entry's offsets may be lower than those that the scan has derived. Suppose that a transaction has records at
    /// offsets 10 and 20, and that retention deletes the first. The scan sees the transaction start at 20, while the
    /// entry still says 10. In the same way, the scan can miss another open transaction that has held back the last
    /// stable offset. A higher offset is wrong, because reads could then return aborted records.
    pub(super) fn is_covered_by(&self, entry: &AbortedTransaction) -> bool {
        self.required.is_some_and(|seen| {
            entry.first_offset <= seen.first_offset && entry.last_stable_offset <= seen.last_stable_offset
        })
    }
}

impl ProducerVerifier {
    pub(super) fn new(log_start: Offset) -> Self {
        Self { log_start, ..Self::default() }
    }

    /// Processes the next valid batch.
    pub(super) fn add_batch(&mut self, header: &BatchHeader, bytes: &[u8]) -> ExpectedAbort {
        // Damage to deleted batches is never repaired, so the snapshots and the indexes may not reflect them.
        if header.last_offset() < self.log_start {
            return ExpectedAbort::UNKNOWN;
        }
        self.advance(header);
        let Some(id) = header.producer_id() else { return ExpectedAbort::UNKNOWN };
        let control = parse_control_record(header, bytes);
        let latest = self.latest.entry(id).or_default();
        let previous_marker = latest.marker;
        if control.and_then(ControlRecord::transaction_result).is_some() {
            latest.marker = Some(header.last_offset());
        } else if let Some(sequence) = header.last_sequence() {
            latest.data = Some((header.last_offset(), sequence));
        }
        let aborted = self.track_transactions(header, control);
        let is_abort_marker = matches!(control, Some(ControlRecord::Abort { .. }));
        match aborted {
            Some(_) if is_abort_marker => {
                ExpectedAbort { required: aborted, previous_marker, first_offset_limit: Offset::MAX }
            }
            // The batch has a newer epoch than its producer's open transaction, whose marker was therefore lost. That
            // transaction counts as aborted. The index may have an entry for it here, but need not.
            Some(_) => ExpectedAbort { required: None, previous_marker, first_offset_limit: Offset::MAX },
            // The batch can still abort a transaction whose records the scan has missed, but no later one.
            None => ExpectedAbort { required: None, previous_marker, first_offset_limit: self.complete_from },
        }
    }

    /// Moves past the offsets of a batch. Forgets the open transactions after a gap, or at [`MAX_PRODUCERS`].
    fn advance(&mut self, header: &BatchHeader) {
        let is_full = self.latest.len() >= MAX_PRODUCERS;
        if is_full {
            self.latest.clear();
        }
        // An offset gap may have contained markers, so the transactions are no longer known to be open.
        let fills_gap = header.is_gap_filler();
        if is_full || fills_gap || header.base_offset() != self.end {
            self.open = ProducerState::default();
            self.complete_from = if fills_gap { header.next_offset() } else { header.base_offset() };
        }
        self.end = header.next_offset();
    }

    /// Returns the transaction that the batch aborts, either as an abort marker or by starting a newer producer epoch.
    fn track_transactions(
        &mut self,
        header: &BatchHeader,
        control: Option<ControlRecord>,
    ) -> Option<AbortedTransaction> {
        let id = header.producer_id()?;
        if !header.is_transactional() && !self.open.contains(id) {
            return None;
        }
        if header.record_count() > 0 {
            return self.open.track_transactions(header, control);
        }
        // Compaction has emptied the batch. A snapshot or an index may or may not still have its transaction.
        self.complete_from = self.end;
        if header.is_control() {
            self.open.forget_transaction(id);
        }
        None
    }

    /// Returns a producer that the batches contradict in `snapshot`, which is the state after the last of them.
    pub(super) fn find_contradiction(&self, snapshot: &ProducerState) -> Option<ProducerId> {
        let open = self.open.iter().map(|(id, _)| id);
        let mut producers = snapshot.iter().map(|(id, _)| id).chain(open);
        producers.find(|&id| {
            let entry = snapshot.get(id);
            self.contradicts_transaction(id, entry.and_then(|entry| entry.txn_first_offset))
                || entry.is_some_and(|entry| self.contradicts_sequence(id, entry))
        })
    }

    /// `stored` is the first offset of the producer's open transaction, according to a snapshot.
    fn contradicts_transaction(&self, id: ProducerId, stored: Option<Offset>) -> bool {
        let seen = self.open.get(id).and_then(|entry| entry.txn_first_offset);
        let Some(stored) = stored else { return seen.is_some() };
        let has_ended = self.latest.get(&id).is_some_and(|latest| latest.marker > Some(stored));
        let scan_would_have_seen_start = stored >= self.complete_from;
        has_ended || (scan_would_have_seen_start && seen != Some(stored))
    }

    /// Returns whether a snapshot's `entry` lacks the producer's latest batch, or has another sequence number for it.
    fn contradicts_sequence(&self, id: ProducerId, entry: &ProducerStateEntry) -> bool {
        let Some(stored) = entry.recent_batches.last() else { return false };
        let Some((offset, sequence)) = self.latest.get(&id).and_then(|latest| latest.data) else { return false };
        let is_outdated = (self.log_start..offset).contains(&stored.last_offset);
        is_outdated || (stored.last_offset == offset && stored.last_sequence != Some(sequence))
    }
}
