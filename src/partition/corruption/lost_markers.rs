//! Replaces the transaction markers that were in a range whose loss has been accepted.
//!
//! Suppose that a transaction has records at the offsets 10..20, and that its commit marker at offset 20 is destroyed.
//! Readers still see the transaction as committed, because the log answers them from its producer state and its
//! transaction indexes. But a backup, a new replica, an export and the log's own recovery derive the outcome from the
//! batches. They would abort the transaction, or give it the outcome of the producer's next one.
//!
//! A repair writes a *copy* of the damaged segment without the lost offsets. At one of those offsets, it therefore adds
//! a new marker with the outcome that readers see.

use std::io;
use std::ops::Range;

use crate::error::{Error, Result};
use crate::partition::PartitionHandle;
use crate::partition::producers::state::{ProducerState, parse_control_record};
use crate::partition::published::LogSegments;
use crate::partition::read::fetch::aborted_between;
use crate::partition::recovery::producer_replay::ProducerReplay;
use crate::record::control::{ControlRecord, EndTxnMarker, TransactionResult};
use crate::record::header::BatchHeader;
use crate::types::{Offset, ProducerEpoch, ProducerId, Timestamp};
use crate::util::collections::SortedMap;
use crate::util::sync;

/// Follows the transactions in the copy of a segment, to find those that lack their marker.
pub(super) struct LostMarkers {
    /// The base offset of the segment.
    base: Offset,
    /// The latest transactional batch of each producer in the copy.
    latest: SortedMap<ProducerId, BatchHeader>,
}

/// A transaction that has no marker in the batches before a lost range.
#[derive(Clone, Copy)]
struct UnendedTransaction {
    producer_id: ProducerId,
    epoch: ProducerEpoch,
    /// The offset of any of its records.
    offset: Offset,
    /// The timestamp of its last batch. The new marker gets it too, because a later timestamp would delay retention.
    timestamp: Option<Timestamp>,
}

/// A producer's first readable batch after a lost range.
struct NextBatch {
    header: BatchHeader,
    control: Option<ControlRecord>,
}

impl LostMarkers {
    pub(super) const fn new(base: Offset) -> Self {
        Self { base, latest: SortedMap::new() }
    }

    /// Records a batch that is added to the copy.
    pub(super) fn track(&mut self, header: &BatchHeader) {
        if header.is_transactional()
            && let Some(producer_id) = header.producer_id()
        {
            self.latest.insert(producer_id, *header);
        }
    }

    /// Returns the markers to put at the `lost` offsets, which follow the batches of the copy.
    pub(super) fn replacements(&self, partition: &PartitionHandle, lost: &Range<Offset>) -> Result<Vec<EndTxnMarker>> {
        let unended = self.unended_transactions(partition)?;
        if unended.is_empty() {
            return Ok(Vec::new());
        }
        let log = ServedLog::new(partition)?;
        let mut markers = Vec::new();
        for transaction in unended {
            let UnendedTransaction { producer_id, epoch, offset, timestamp } = transaction;
            // A transaction that is still open needs no replacement, because its coordinator will write a marker.
            let Some(result) = log.outcome(producer_id, offset)? else { continue };
            let next = log.next_batch(producer_id, lost.end)?;
            if let Some(next) = &next
                && log.keeps_outcome_without_marker(transaction, result, next)?
            {
                continue;
            }
            let coordinator_epoch = log.producers.get(producer_id).and_then(|entry| entry.coordinator_epoch);
            let marker = EndTxnMarker {
                result,
                producer_id,
                producer_epoch: epoch,
                coordinator_epoch: coordinator_epoch.unwrap_or(0),
                timestamp: timestamp.unwrap_or_default(),
            };
            let needed_before = next.map_or(Offset::MAX, |next| next.header.base_offset());
            markers.push((needed_before, marker));
        }
        // Each marker takes one offset. If there are more markers than lost offsets, some of the originals must have
        // been in a later lost range. A marker has to precede its producer's next batch, so return the markers whose
        // producers write again first, and leave the others to that later range. If only offset 20 is lost, and two
        // producers write again at 25 and at 90, offset 20 goes to the first producer.
        markers.sort_by_key(|(needed_before, _)| *needed_before);
        let lost_count = lost.end.0.saturating_sub(lost.start.0);
        markers.truncate(usize::try_from(lost_count).unwrap_or(usize::MAX));
        Ok(markers.into_iter().map(|(_, marker)| marker).collect())
    }

    /// Returns the transactions that are open at the end of the copy: first those that have batches only in earlier
    /// segments, and then those with a batch in the copy.
    fn unended_transactions(&self, partition: &PartitionHandle) -> Result<Vec<UnendedTransaction>> {
        let mut unended = Vec::new();
        for (producer_id, entry) in self.producers_before_segment(partition)?.iter() {
            if let Some(offset) = entry.txn_first_offset
                && !self.latest.contains_key(&producer_id)
            {
                let timestamp = entry.last_timestamp;
                unended.push(UnendedTransaction { producer_id, epoch: entry.epoch, offset, timestamp });
            }
        }
        for (&producer_id, header) in &self.latest {
            if !header.is_control()
                && let Some(epoch) = header.producer_epoch()
            {
                let timestamp = header.max_timestamp();
                unended.push(UnendedTransaction { producer_id, epoch, offset: header.base_offset(), timestamp });
            }
        }
        Ok(unended)
    }

    fn producers_before_segment(&self, partition: &PartitionHandle) -> Result<ProducerState> {
        let inner = &*partition.inner;
        let (snapshot_offset, mut producers) = inner.lock_writer()?.producers.read_snapshot(self.base)?;
        let view = inner.published.view();
        let replay = ProducerReplay::new(&inner.dir, &view, inner.clock.wall());
        replay.apply_valid_batches(&mut producers, snapshot_offset..self.base)?;
        Ok(producers)
    }
}

/// The log as its readers see it.
struct ServedLog<'a> {
    partition: &'a PartitionHandle,
    producers: ProducerState,
    view: sync::Arc<LogSegments>,
    end: Offset,
}

impl<'a> ServedLog<'a> {
    fn new(partition: &'a PartitionHandle) -> Result<Self> {
        let inner = &*partition.inner;
        let _writer = inner.lock_writer()?;
        let producers = inner.producers.lock().clone();
        Ok(Self { partition, producers, view: inner.published.view(), end: inner.published.log_end() })
    }

    /// Returns the outcome of a producer's transactional record at `offset`, or `None` if its transaction is open.
    fn outcome(&self, producer_id: ProducerId, offset: Offset) -> Result<Option<TransactionResult>> {
        let open_from = self.producers.get(producer_id).and_then(|entry| entry.txn_first_offset);
        if open_from.is_some_and(|first_offset| first_offset <= offset) {
            return Ok(None);
        }
        let is_aborted = match aborted_between(&self.view, offset, offset.plus(1)) {
            Ok(ranges) => ranges.iter().any(|range| range.producer_id == producer_id && offset < range.last_offset),
            // A transaction is known to be committed only if an intact index does not list it. Without the index,
            // it counts as aborted.
            Err(Error::CorruptFile { .. }) => true,
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(error),
        };
        Ok(Some(if is_aborted { TransactionResult::Aborted } else { TransactionResult::Committed }))
    }

    /// Returns the producer's first readable batch at or after `from`.
    fn next_batch(&self, producer_id: ProducerId, from: Offset) -> Result<Option<NextBatch>> {
        let replay = ProducerReplay::new(&self.partition.inner.dir, &self.view, Timestamp::default());
        let mut next = None;
        let mut start = from;
        while next.is_none() && start < self.end {
            let end = self.view.next_base(self.view.segment_index(start)).unwrap_or(self.end);
            replay.for_each_batch(start..end, &mut |header, bytes| {
                if next.is_none() && header.producer_id() == Some(producer_id) {
                    next = Some(NextBatch { header: *header, control: parse_control_record(header, bytes) });
                }
            })?;
            start = end;
        }
        Ok(next)
    }

    /// Returns whether `transaction` can do without a new marker. That is so if a scan of the batches would take `next`
    /// for the transaction's own marker or for more of its records, and would thus arrive at `result` anyway.
    fn keeps_outcome_without_marker(
        &self,
        transaction: UnendedTransaction,
        result: TransactionResult,
        next: &NextBatch,
    ) -> Result<bool> {
        let header = &next.header;
        if header.is_control() {
            // A marker has the epoch of its transaction's records, or that epoch plus one (KIP-890).
            let max_own_epoch = ProducerEpoch(transaction.epoch.0.saturating_add(1));
            let ends_later_transaction = header.producer_epoch().is_some_and(|epoch| epoch > max_own_epoch);
            let has_same_result = next.control.and_then(ControlRecord::transaction_result) == Some(result);
            return Ok(!ends_later_transaction && has_same_result);
        }
        if !header.is_transactional() || header.producer_epoch() != Some(transaction.epoch) {
            return Ok(false);
        }
        // Before transaction version 2, a producer's transactions share an epoch, so `next` may belong to a later one.
        // A scan would then merge the two, which is harmless only if they have the same outcome.
        Ok(self.outcome(transaction.producer_id, header.base_offset())? == Some(result))
    }
}
