//! Decides which batches and records compaction retains. Performs no I/O.
//!
//! A round of compaction first builds the *offset map*, which holds the latest offset of each key. Its *copy pass*
//! (here just "pass") then rewrites the segments by these rules:
//!
//! - Everything at or after the end of the offset map is retained unchanged.
//! - A transaction marker is retained if this pass saw data from its transaction. Otherwise its batch gets a *delete
//!   horizon*, the time after which a later pass removes the marker (KIP-534).
//! - Empty control batches are removed. Other control records are retained.
//! - Aborted records, and records whose key occurs again at a later offset, are removed.
//! - Records without a key are retained, unlike in Kafka. They were appended before compaction was turned on.
//! - A tombstone is retained until its batch's delete horizon, which is set by the first pass that retains it.
//!   It gets none if the topic keeps its tombstones, and stays for as long as a hold protects it.
//! - A round with [`EarlyRemoval`] does not wait for the delete horizon. It still never removes a marker in the same
//!   pass as its transaction's data, or a tombstone in the same pass as the records that it deletes.
//! - In a cluster, markers and tombstones are also retained until every replica has synced them. An internal topic
//!   does not wait for an absent replica, which then copies the log again.
//! - All other records are retained.
//!
//! For example, a marker normally takes three passes once its transaction's records are superseded. The first removes
//! the records. The second sees no data, and sets the delete horizon. The first pass after that horizon removes the
//! marker.
//!
//! A batch with no remaining records is removed, but its header is kept if:
//!
//! - it is an active producer's last data batch, which carries the last sequence number;
//! - it is a marker that carries the epoch of a producer with no data batches;
//! - it starts a leader epoch in a cluster, where followers learn the epochs from the batches; or
//! - the copy pass requires it, as for the last batch of the pass, which preserves the next offset.

use std::time::Duration;

use super::super::producers::snapshot_files::RemovedMarker;
use super::super::producers::state::LastRecord;
use super::deferred::{DeferredBytes, EarlyRemoval};
use super::live_counts::{BatchLiveness, LiveRecordCounts};
use super::offset_map::{KeyHash, OffsetMap};
use crate::clock::MAX_DRIFT_MS;
use crate::record::batches::Batch;
use crate::record::control::ControlRecord;
use crate::record::decode::RecordView;
use crate::record::header::{BatchHeader, HEADER_BYTES};
use crate::segment::AbortedTransaction;
use crate::types::{LeaderEpoch, Offset, ProducerId, Timestamp};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::mutants;

/// The aborted transactions of each producer, sorted by last offset.
#[derive(Clone, Debug, Default)]
pub(super) struct AbortedTransactions(SortedMap<ProducerId, Vec<AbortedTransaction>>);

impl AbortedTransactions {
    pub(super) fn new(entries: impl IntoIterator<Item = AbortedTransaction>) -> Self {
        let mut aborted = Self::default();
        for entry in entries {
            aborted.0.entry(entry.producer_id).or_default().push(entry);
        }
        for entries in aborted.0.values_mut() {
            entries.sort_by_key(|entry| entry.last_offset);
        }
        aborted
    }

    /// Returns whether `header` is a data batch of an aborted transaction.
    pub(super) fn contains_batch(&self, header: &BatchHeader) -> bool {
        if !header.is_transactional() || header.is_control() {
            return false;
        }
        let Some(producer) = header.producer_id() else { return false };
        // Require the transaction to end after the batch's base offset, not at it. If the marker was lost,
        // `last_offset` is the base offset of the producer's next batch, which is not part of the transaction.
        let min_last_offset = header.base_offset().plus(1);
        let entry = self.first_ending_at_or_after(producer, min_last_offset);
        entry.is_some_and(|entry| entry.first_offset <= header.base_offset())
    }

    /// Returns the aborted transaction whose marker is the batch `header`.
    fn ended_by(&self, header: &BatchHeader) -> Option<AbortedTransaction> {
        let producer = header.producer_id()?;
        let marker = header.last_offset();
        self.first_ending_at_or_after(producer, marker).filter(|entry| entry.last_offset == marker)
    }

    fn first_ending_at_or_after(&self, producer: ProducerId, offset: Offset) -> Option<AbortedTransaction> {
        let entries = self.0.get(&producer)?;
        entries.get(entries.partition_point(|entry| entry.last_offset < offset)).copied()
    }
}

/// Transaction state carried from batch to batch, like Kafka's `CleanedTransactionMetadata`.
#[derive(Clone, Debug, Default)]
pub(super) struct TransactionTracker {
    /// Producers whose current transaction has had a data batch in this pass.
    producers_with_data: SortedSet<ProducerId>,
    /// Producers whose current transaction has a data batch that this pass retains, even if only its header.
    producers_with_retained_data: SortedSet<ProducerId>,
    /// Offset of each producer's last retained marker.
    retained_markers: SortedMap<ProducerId, Offset>,
}

/// What this pass has done with the data batches of the transaction that a marker ends.
struct TransactionData {
    /// Whether the pass has read any of them. The marker must then outlive the pass.
    was_seen: bool,
    /// Whether any of them remains after the pass. If none does, the next pass finds only the marker.
    is_retained: bool,
}

impl TransactionTracker {
    /// Records what becomes of a batch that is not a marker.
    pub(super) fn track_batch(&mut self, header: &BatchHeader, retention: &BatchRetention) {
        let Some(producer) = header.producer_id() else { return };
        if header.is_transactional() && !header.is_control() {
            self.producers_with_data.insert(producer);
            if *retention != BatchRetention::Delete {
                self.producers_with_retained_data.insert(producer);
            }
        }
    }

    fn end_transaction(&mut self, marker: &BatchHeader) -> TransactionData {
        let Some(producer) = marker.producer_id() else {
            // Such a marker ends no transaction that this pass knows, so the pass has removed none of its data.
            return TransactionData { was_seen: false, is_retained: true };
        };
        let was_seen = if marker.is_transactional() { self.producers_with_data.remove(&producer) } else { false };
        let is_retained = self.producers_with_retained_data.remove(&producer);
        TransactionData { was_seen, is_retained }
    }

    /// Records what becomes of a marker, and returns it if it is removed.
    fn track_marker(&mut self, header: &BatchHeader, retention: &BatchRetention) -> Option<RemovedMarker> {
        if !header.is_transactional() {
            return None;
        }
        let producer = header.producer_id()?;
        let offset = header.last_offset();
        if matches!(retention, BatchRetention::Delete | BatchRetention::RetainEmpty) {
            return Some(RemovedMarker {
                producer,
                previous_marker: self.retained_markers.get(&producer).copied(),
                offset,
            });
        }
        self.retained_markers.insert(producer, offset);
        None
    }
}

/// The action that compaction takes on a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BatchRetention {
    /// Copy the batch byte for byte.
    Retain,
    /// Keep only the records flagged in `retained`, and set the delete horizon unless the batch already has one.
    Rewrite { retained: Vec<bool>, delete_horizon: Option<Timestamp> },
    /// Keep only the header.
    RetainEmpty,
    /// Remove the batch entirely.
    Delete,
}

/// What the copy pass needs of a batch that loses all its records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfEmpty {
    MayDelete,
    KeepHeader,
}

/// Result of filtering one batch.
#[derive(Debug)]
pub(super) struct FilterDecision {
    pub(super) retention: BatchRetention,
    /// The entry to add to the cleaned segment's transaction index.
    pub(super) aborted: Option<AbortedTransaction>,
    pub(super) removed_marker: Option<RemovedMarker>,
}

/// Applies the compaction rules to batches.
#[derive(Debug)]
pub(super) struct RecordFilter<'a> {
    pub(super) map: &'a OffsetMap,
    pub(super) live_counts: &'a LiveRecordCounts,
    /// Exclusive end of the offsets that the map covers.
    pub(super) map_end: Offset,
    pub(super) now: Timestamp,
    /// The delete horizon for markers that get one in this pass.
    pub(super) marker_expiry: Timestamp,
    /// The same for tombstones, or `None` if they do not expire.
    pub(super) tombstone_expiry: Option<Timestamp>,
    /// The offset below which tombstones may expire.
    pub(super) removable_tombstones_end: Offset,
    pub(super) early_removal: EarlyRemoval,
    /// The time by which `producers` have expired, unless they write again.
    pub(super) producer_expiry: Timestamp,
    /// The offset below which every replica has synced the log.
    pub(super) fully_replicated_offset: Offset,
    /// The leader epochs whose first batch must keep its header, with their start offsets.
    pub(super) preserved_leader_epochs: &'a [(LeaderEpoch, Offset)],
    pub(super) aborted: &'a AbortedTransactions,
    pub(super) producers: &'a SortedMap<ProducerId, LastRecord>,
}

impl RecordFilter<'_> {
    /// Decides what to retain of a batch. Retained bytes that a later round can remove are added to `deferred`.
    pub(super) fn filter_batch(
        &self,
        batch: &Batch<'_>,
        transactions: &mut TransactionTracker,
        deferred: &mut DeferredBytes,
        if_empty: IfEmpty,
    ) -> FilterDecision {
        let header = batch.header();
        let mut retention = match batch.control() {
            Some(ControlRecord::Abort { .. } | ControlRecord::Commit { .. }) => {
                return self.filter_marker(batch, transactions, deferred, if_empty);
            }
            Some(_) => BatchRetention::Retain,
            None if header.base_offset() >= self.map_end => BatchRetention::Retain,
            // An earlier pass has removed the control record, and kept only the header.
            None if header.is_control() => BatchRetention::Delete,
            None if self.aborted.contains_batch(header) => BatchRetention::Delete,
            None => self.filter_data_batch(batch, deferred),
        };
        if retention == BatchRetention::Delete {
            retention = self.filter_empty_batch(header, deferred, if_empty);
        }
        transactions.track_batch(header, &retention);
        FilterDecision { retention, aborted: None, removed_marker: None }
    }

    fn filter_marker(
        &self,
        batch: &Batch<'_>,
        transactions: &mut TransactionTracker,
        deferred: &mut DeferredBytes,
        if_empty: IfEmpty,
    ) -> FilterDecision {
        let header = batch.header();
        let mut data = transactions.end_transaction(header);
        mutants::inject!(TXN_MARKER_REMOVED_EARLY, data.was_seen = false);
        let is_abort = matches!(batch.control(), Some(ControlRecord::Abort { .. }));
        let index_entry = if is_abort { self.aborted.ended_by(header) } else { None };
        let is_past_map = header.base_offset() >= self.map_end;
        // As in Kafka, an aborted transaction keeps its index entry until a pass finds none of its batches.
        let (retention, aborted) = if is_past_map || data.was_seen {
            (BatchRetention::Retain, index_entry)
        } else {
            (self.filter_marker_without_data(header), None)
        };
        let retention = match retention {
            BatchRetention::Delete => self.filter_empty_batch(header, deferred, if_empty),
            kept => {
                // Only the marker is left of the transaction, so a later round can remove it.
                if !is_past_map && !data.is_retained {
                    self.defer_marker(header, deferred);
                }
                kept
            }
        };
        let removed_marker = transactions.track_marker(header, &retention);
        FilterDecision { retention, aborted, removed_marker }
    }

    /// Decides whether a batch that loses all its records keeps its header.
    fn filter_empty_batch(
        &self,
        header: &BatchHeader,
        deferred: &mut DeferredBytes,
        if_empty: IfEmpty,
    ) -> BatchRetention {
        if if_empty == IfEmpty::MayDelete && !self.is_header_needed(header) {
            return BatchRetention::Delete;
        }
        if self.is_last_of_producer(header) {
            deferred.add_producer_state(HEADER_BYTES as u64, self.producer_expiry);
        }
        BatchRetention::RetainEmpty
    }

    /// Records when a later round can remove a marker whose transaction has no data left.
    fn defer_marker(&self, header: &BatchHeader, deferred: &mut DeferredBytes) {
        if self.is_last_of_producer(header) {
            deferred.add_producer_state(header.size(), self.producer_expiry);
        } else {
            deferred.add_marker(header, kept_horizon(header, self.marker_expiry).unwrap_or(self.marker_expiry));
        }
    }

    fn filter_marker_without_data(&self, header: &BatchHeader) -> BatchRetention {
        if self.can_remove_marker(header) {
            return BatchRetention::Delete;
        }
        if kept_horizon(header, self.marker_expiry).is_some() {
            return BatchRetention::Retain;
        }
        BatchRetention::Rewrite { retained: retain_all(header), delete_horizon: Some(self.marker_expiry) }
    }

    /// Returns whether a batch can be deleted unread, because all its records are superseded and its header is not
    /// needed. `bytes` must start with the batch header.
    pub(super) fn can_skip(&self, header: &BatchHeader, bytes: &[u8]) -> bool {
        !header.is_control()
            && self.live_counts.liveness(header, bytes) == Some(BatchLiveness::AllSuperseded)
            && !self.is_header_needed(header)
    }

    fn filter_data_batch(&self, batch: &Batch<'_>, deferred: &mut DeferredBytes) -> BatchRetention {
        let header = batch.header();
        match self.live_counts.liveness(header, batch.bytes()) {
            Some(BatchLiveness::AllSuperseded) => return BatchRetention::Delete,
            Some(BatchLiveness::AllLive) => return BatchRetention::Retain,
            None => {}
        }
        let mut is_past_horizon = self.can_remove_tombstones(header);
        mutants::inject!(TOMBSTONE_REMOVED_EARLY, is_past_horizon = true);
        let mut retained_count = 0_u32;
        let mut tombstone_count = 0_u32;
        let hashes: Vec<_> = batch.records().map(|record| record.key().map(|key| self.map.hash(key))).collect();
        self.map.prefetch(hashes.iter().filter_map(|hash| *hash));
        let mut retained = Vec::with_capacity(hashes.len());
        for (record, hash) in batch.records().zip(&hashes) {
            let is_tombstone = record.key().is_some() && record.value().is_none();
            let is_expired_tombstone = is_past_horizon && is_tombstone;
            let retain = record.offset() >= self.map_end || (self.is_latest(&record, *hash) && !is_expired_tombstone);
            retained.push(retain);
            if retain {
                retained_count += 1;
                if is_tombstone {
                    tombstone_count += 1;
                }
            }
        }
        // A batch that extends past `map_end` is still partly dirty, so its tombstones must not start to expire yet.
        let has_clean_tombstones = tombstone_count > 0 && header.last_offset() < self.map_end;
        let new_horizon =
            if has_clean_tombstones { self.defer_tombstones(header, tombstone_count, deferred) } else { None };
        if retained_count == 0 {
            return BatchRetention::Delete;
        }
        if retained_count == header.record_count() && new_horizon.is_none() {
            return BatchRetention::Retain;
        }
        BatchRetention::Rewrite { retained, delete_horizon: new_horizon }
    }

    /// Records when a later round can remove the `count` retained tombstones of a batch. Returns the delete horizon to
    /// write into the batch, or `None` if the batch keeps its horizon or the topic's tombstones do not expire.
    fn defer_tombstones(&self, header: &BatchHeader, count: u32, deferred: &mut DeferredBytes) -> Option<Timestamp> {
        let expiry = self.tombstone_expiry?;
        if let Some(horizon) = kept_horizon(header, expiry) {
            deferred.add_tombstones(header, count, horizon);
            return None;
        }
        deferred.add_tombstones(header, count, expiry);
        Some(expiry)
    }

    /// Returns whether no record at a later offset has the same key. Nothing supersedes a record without a key.
    fn is_latest(&self, record: &RecordView<'_>, key: Option<KeyHash>) -> bool {
        let Some(key) = key else { return true };
        self.map.get(key).is_none_or(|latest| latest <= record.offset())
    }

    /// Returns whether a marker whose transaction had no data in this pass can be removed.
    fn can_remove_marker(&self, header: &BatchHeader) -> bool {
        // If a producer has no data batches, a replica that replays the log learns its epoch only from its marker. That
        // marker is therefore not removed early.
        let is_removed_early = self.early_removal.includes_markers() && !self.is_last_of_producer(header);
        (is_removed_early || self.has_expired(header)) && self.is_fully_replicated(header)
    }

    /// Returns whether the batch's tombstones can be removed.
    fn can_remove_tombstones(&self, header: &BatchHeader) -> bool {
        // The delete horizon shows that an earlier pass has removed the records that the tombstones delete.
        let is_removed_early = self.early_removal.includes_tombstones() && header.limited_delete_horizon().is_some();
        (is_removed_early || self.has_expired(header)) && header.next_offset() <= self.removable_tombstones_end
    }

    fn has_expired(&self, header: &BatchHeader) -> bool {
        header.limited_delete_horizon().is_some_and(|horizon| horizon <= self.now)
    }

    fn is_fully_replicated(&self, header: &BatchHeader) -> bool {
        header.next_offset() <= self.fully_replicated_offset
    }

    /// Returns whether the batch must keep its header even if all its records are removed.
    fn is_header_needed(&self, header: &BatchHeader) -> bool {
        let starts_epoch =
            self.preserved_leader_epochs.binary_search_by_key(&header.base_offset(), |(_, start)| *start);
        starts_epoch.is_ok() || self.is_last_of_producer(header)
    }

    /// Returns whether this is an active producer's last data batch or, if it has none, a marker in its current epoch.
    fn is_last_of_producer(&self, header: &BatchHeader) -> bool {
        let Some(producer) = header.producer_id() else { return false };
        let Some(last) = self.producers.get(&producer) else { return false };
        match last.last_data_offset {
            Some(offset) => header.last_offset() == offset,
            None => header.is_control() && header.producer_epoch() == Some(last.epoch),
        }
    }
}

/// Returns the batch's delete horizon if it has one that can stay.
///
/// A horizon must be replaced if it is later than `new_horizon`, which the batch would get now, by more than the clock
/// may drift. It was then set while the clock was ahead, or while `delete.retention.ms` was longer.
///
/// Here and in the rest of this file, `limited_delete_horizon` treats the horizon `i64::MAX` ("never") as missing.
fn kept_horizon(header: &BatchHeader, new_horizon: Timestamp) -> Option<Timestamp> {
    let latest = new_horizon + Duration::from_millis(MAX_DRIFT_MS);
    header.limited_delete_horizon().filter(|horizon| *horizon <= latest)
}

fn retain_all(header: &BatchHeader) -> Vec<bool> {
    // The batch has been validated, so its size bounds this allocation.
    vec![true; header.record_count() as usize]
}
