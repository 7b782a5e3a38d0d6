//! Reads whole partitions and compares them with the model.
//!
//! No record may be lost, changed or duplicated. A `read_committed` read must return exactly the committed and
//! non-transactional records.
//!
//! The model identifies each record by its serial number, which is its index in `Model::sent`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use taffrail::clock::{Clock, MonotonicTime};
use taffrail::partition::ReadLimit;
use taffrail::record::{Batch, ControlRecord};
use taffrail::types::{IsolationLevel, ProducerEpoch, ProducerId};
use taffrail::{Error, Partition, ReadOptions};

use super::model::{Model, PartitionId};
use super::world::World;

/// The contents of a partition at the time of a scan.
#[derive(Debug)]
pub(super) struct PartitionSnapshot {
    /// The log start offset.
    pub(super) start: u64,
    high_watermark: u64,
    pub(super) last_stable_offset: u64,
    /// Each entry with its offset.
    entries: Vec<(u64, Entry)>,
    /// Whether the scan found no corruption.
    is_intact: bool,
}

/// The record or transaction marker at an offset.
#[derive(Clone, Copy, Debug)]
enum Entry {
    /// A data record. `producer` is set if it is transactional.
    Record {
        serial: u64,
        producer: Option<(ProducerId, ProducerEpoch)>,
    },
    Marker {
        producer: ProducerId,
        epoch: ProducerEpoch,
        is_commit: bool,
    },
}

/// A transaction whose marker the scan has not reached yet.
struct OpenTxn {
    first_offset: u64,
    epoch: ProducerEpoch,
    /// The serial numbers of the transaction's records.
    records: Vec<u64>,
}

impl PartitionSnapshot {
    /// Returns the offset and serial number of each data record.
    pub(super) fn records(&self) -> impl Iterator<Item = (u64, u64)> {
        self.entries.iter().filter_map(|(offset, entry)| match entry {
            Entry::Record { serial, .. } => Some((*offset, *serial)),
            Entry::Marker { .. } => None,
        })
    }
}

impl World {
    pub(super) fn scan_all(&mut self) {
        for name in self.topic_names() {
            let Some(topic) = self.observe_topic(name) else { continue };
            for index in (0..).take(topic.partitions.len()) {
                if let Some(partition) = self.partition(name, topic.id, index) {
                    self.scan((topic.id, index), &partition);
                }
            }
        }
    }

    pub(super) fn scan_random_partition(&mut self) {
        if let Some((_, partition_id, partition)) = self.random_partition() {
            self.scan(partition_id, &partition);
        }
    }

    /// Checks a partition against the model. Returns whether all of it was readable.
    pub(super) fn scan(&mut self, partition_id: PartitionId, partition: &Partition) -> bool {
        let Some(snapshot) = self.read_and_check(partition_id, partition) else { return false };
        self.model.check_order(partition_id);
        let start = partition.log_start_offset();
        let high_watermark = partition.high_watermark();
        let end = partition.log_end_offset();
        let mut hasher = DefaultHasher::new();
        for (offset, record) in &self.model.partition(partition_id).records {
            (offset, record.serial, record.durable).hash(&mut hasher);
        }
        let digest = hasher.finish();
        self.trace.log(format_args!(
            "  {}-{} has log start {start}, high watermark {high_watermark}, log end {end}, digest {digest:x}",
            partition_id.0, partition_id.1
        ));
        snapshot.is_intact
    }

    /// Reads and checks a partition up to its log end offset. Returns `None` if an injected fault interrupts the read.
    pub(super) fn read_and_check(
        &mut self,
        partition_id: PartitionId,
        partition: &Partition,
    ) -> Option<PartitionSnapshot> {
        let start = partition.log_start_offset().0;
        let end = partition.log_end_offset().0;
        let high_watermark = partition.high_watermark().0;
        let last_stable_offset = partition.last_stable_offset().0;
        let mut snapshot =
            PartitionSnapshot { start, high_watermark, last_stable_offset, entries: Vec::new(), is_intact: true };
        if !self.scan_range(partition_id, partition, start..high_watermark, ReadLimit::HighWatermark, &mut snapshot) {
            return None;
        }
        if !self.scan_range(partition_id, partition, high_watermark..end, ReadLimit::LogEnd, &mut snapshot) {
            return None;
        }
        if snapshot.is_intact {
            let now = self.clock.monotonic();
            self.check_txn_markers(partition_id, &snapshot);
            if !self.check_read_committed(partition_id, partition, &snapshot) {
                return None;
            }
            let pinned = self.pins.iter().filter(|pinned| pinned.partition_id == partition_id && pinned.was_scanned);
            let pinned = pinned.map(|pinned| pinned.pin.offset().0).min();
            self.model.check_removed_records(partition_id, &snapshot, pinned, now);
            self.model.check_transactions_complete(partition_id);
        }
        Some(snapshot)
    }

    /// Adds all entries in `range` to `snapshot`, skipping corrupt batches. Returns `false` on any other read error.
    fn scan_range(
        &mut self,
        partition_id: PartitionId,
        partition: &Partition,
        range: Range<u64>,
        limit: ReadLimit,
        snapshot: &mut PartitionSnapshot,
    ) -> bool {
        let options = ReadOptions::new().up_to(limit).isolation_level(IsolationLevel::ReadUncommitted).max_bytes(2_000);
        let durable = limit == ReadLimit::HighWatermark && self.model.survives_power_loss(partition_id);
        let mut next = range.start;
        while next < range.end {
            let fetched = match self.read_for_check(partition, next, options) {
                Ok(fetched) => fetched,
                Err(Error::Corrupt { offsets, .. }) => {
                    self.model.observe_corruption(partition_id, &(offsets.start.0..offsets.end.0));
                    assert!(
                        offsets.end.0 > next,
                        "{partition_id:?}: the corrupt range does not extend past offset {next}"
                    );
                    next = offsets.end.0;
                    snapshot.is_intact = false;
                    continue;
                }
                // A remote read runs the log's tasks while it waits, so retention can overtake it.
                Err(Error::OffsetOutOfRange { .. }) if partition.log_start_offset().0 > next => return false,
                Err(error) => {
                    self.trace.log(format_args!("  {partition_id:?} cannot be read at {next}: {error}"));
                    self.assert_error_allowed(&error, "read failed");
                    assert!(
                        self.faults_active || self.scheduled_crash.is_some(),
                        "{partition_id:?}: read at {next} failed without an active fault: {error}"
                    );
                    return false;
                }
            };
            for batch in fetched.batches() {
                self.scan_batch(partition_id, &batch, next, durable, snapshot);
            }
            // The read must advance even if compaction left a gap after the last batch.
            let is_stuck = fetched.next_offset().0 <= next;
            let log_offsets = (partition.log_start_offset(), partition.high_watermark(), partition.log_end_offset());
            assert!(
                !is_stuck,
                "{partition_id:?}: read made no progress at offset {next} of {range:?}, {log_offsets:?}"
            );
            next = fetched.next_offset().0;
        }
        true
    }

    /// Checks a batch and adds its entries at or after `from` to `snapshot`.
    fn scan_batch(
        &mut self,
        partition_id: PartitionId,
        batch: &Batch<'_>,
        from: u64,
        durable: bool,
        snapshot: &mut PartitionSnapshot,
    ) {
        let header = batch.header();
        let first = header.base_offset().0;
        let next = header.next_offset().0;
        let has_no_gaps = self.model.is_compacted(partition_id.0) || u64::from(header.record_count()) == next - first;
        assert!(has_no_gaps, "{partition_id:?} has an offset gap in {header:?}");
        let previous_end = match snapshot.entries.last() {
            Some((offset, _)) => offset + 1,
            None => snapshot.start,
        };
        let is_contiguous =
            first <= previous_end.max(from) || self.model.is_compacted(partition_id.0) || !snapshot.is_intact;
        assert!(is_contiguous, "{partition_id:?} has an offset gap between {previous_end} and {header:?}");
        let producer = match (header.producer_id(), header.producer_epoch()) {
            (Some(id), Some(epoch)) if header.is_transactional() => Some((id, epoch)),
            _ => None,
        };
        if header.is_control()
            && let Some((producer, epoch)) = producer
        {
            let is_commit = match batch.control() {
                Some(ControlRecord::Commit { .. }) => true,
                Some(ControlRecord::Abort { .. }) => false,
                // Compaction removed the marker and kept only the batch header.
                None if self.model.is_compacted(partition_id.0) => return,
                other => panic!("{partition_id:?} has unexpected control record {other:?} at {first}"),
            };
            if first >= from {
                snapshot.entries.push((first, Entry::Marker { producer, epoch, is_commit }));
            }
            return;
        }
        let may_use_append_time = self.model.may_use_append_time(partition_id.0);
        for record in batch.records().filter(|record| record.offset().0 >= from) {
            let serial = self.model.observe_read(partition_id, &record, durable, may_use_append_time);
            self.model.check_producer_identity(partition_id, serial, producer);
            snapshot.entries.push((record.offset().0, Entry::Record { serial, producer }));
        }
    }

    /// Checks that the markers match the modelled transaction outcomes, and that the last stable offset is at the first
    /// record of the oldest open transaction.
    fn check_txn_markers(&mut self, partition_id: PartitionId, snapshot: &PartitionSnapshot) {
        let mut open_txns: BTreeMap<ProducerId, OpenTxn> = BTreeMap::new();
        let mut first_unstable = snapshot.high_watermark;
        for (offset, entry) in &snapshot.entries {
            // The transaction that this entry ends, if any, with its last offset and whether it committed.
            let ended = match *entry {
                Entry::Record { producer: None, .. } => continue,
                Entry::Record { serial, producer: Some((producer, epoch)) } => {
                    // If the producer still has an open transaction from an earlier epoch, that transaction has lost
                    // its marker and counts as aborted.
                    let is_abandoned = open_txns.get(&producer).is_some_and(|txn| txn.epoch < epoch);
                    let ended = if is_abandoned { open_txns.remove(&producer) } else { None };
                    let txn = open_txns.entry(producer).or_insert(OpenTxn {
                        first_offset: *offset,
                        epoch,
                        records: Vec::new(),
                    });
                    txn.records.push(serial);
                    ended.map(|txn| (txn, offset - 1, false))
                }
                Entry::Marker { producer, epoch, is_commit } => {
                    let txn = open_txns.remove(&producer);
                    txn.map(|txn| {
                        // A marker has the producer epoch of its transaction, or the next epoch. A marker with a higher
                        // epoch belongs to a later transaction, so this one counts as aborted.
                        let epoch_matches = epoch.0 <= txn.epoch.0 + 1;
                        (txn, *offset, is_commit && epoch_matches)
                    })
                }
            };
            let Some((txn, offset, is_commit)) = ended else { continue };
            if offset >= snapshot.high_watermark {
                first_unstable = first_unstable.min(txn.first_offset);
            }
            // A transaction of one batch is synced together with its marker. If that sync fails, both can still be
            // lost, so the marker does not settle a commit that is in doubt.
            let is_unsynced = txn.first_offset >= snapshot.high_watermark;
            if is_commit && is_unsynced && txn.records.iter().all(|serial| self.model.is_in_doubt(*serial)) {
                continue;
            }
            self.observe_txn_end(partition_id, &txn, offset, is_commit);
        }
        let first_unstable = open_txns.values().map(|txn| txn.first_offset).fold(first_unstable, u64::min);
        let last_stable = snapshot.last_stable_offset;
        // If an open transaction began before the log start offset, the last stable offset stays at the log start.
        let is_clamped = last_stable <= snapshot.start && snapshot.start > 0;
        let is_valid = last_stable == first_unstable || last_stable < first_unstable && is_clamped;
        assert!(
            is_valid,
            "{partition_id:?} has last stable offset {last_stable}, expected {first_unstable}: {snapshot:?}"
        );
    }

    fn observe_txn_end(&mut self, partition_id: PartitionId, txn: &OpenTxn, offset: u64, is_commit: bool) {
        let now = self.clock.monotonic();
        self.trace
            .log(format_args!("  transaction ends at {offset}, committed: {is_commit}, records {:?}", txn.records));
        for serial in &txn.records {
            if is_commit {
                self.model.observe_committed(partition_id, *serial);
            } else {
                self.model.observe_aborted(partition_id, *serial, now);
            }
        }
    }

    /// Checks a `read_committed` read up to the last stable offset. Returns `false` if an injected fault interrupts it.
    fn check_read_committed(
        &mut self,
        partition_id: PartitionId,
        partition: &Partition,
        snapshot: &PartitionSnapshot,
    ) -> bool {
        let options = ReadOptions::new().max_bytes(self.rng.pick(&[1, 500, 2_000]));
        let mut next = snapshot.start;
        let mut delivered = Vec::new();
        while next < snapshot.last_stable_offset {
            match self.read_for_check(partition, next, options) {
                Ok(fetched) => {
                    delivered.extend(fetched.records().map(|record| record.offset().0));
                    let is_stuck = fetched.next_offset().0 <= next;
                    assert!(
                        !is_stuck,
                        "{partition_id:?}: read_committed read made no progress at {next}, {snapshot:?}"
                    );
                    next = fetched.next_offset().0;
                }
                Err(error) => {
                    self.assert_error_allowed(&error, "read failed");
                    return false;
                }
            }
        }
        let stable_records = snapshot.records().filter(|(offset, _)| *offset < snapshot.last_stable_offset);
        self.model.check_committed_records(partition_id, &delivered, stable_records, self.clock.monotonic());
        true
    }
}

impl World {
    /// Returns the offset and serial number of each record in `range`, or `None` if any part is unreadable.
    pub(super) fn records_in_range(
        &mut self,
        partition_id: PartitionId,
        partition: &Partition,
        range: Range<u64>,
    ) -> Option<Vec<(u64, u64)>> {
        let mut snapshot = PartitionSnapshot {
            start: range.start,
            high_watermark: range.end,
            last_stable_offset: range.end,
            entries: Vec::new(),
            is_intact: true,
        };
        let succeeded =
            self.scan_range(partition_id, partition, range.clone(), ReadLimit::HighWatermark, &mut snapshot);
        if !succeeded || !snapshot.is_intact {
            return None;
        }
        Some(snapshot.records().filter(|(offset, _)| range.contains(offset)).collect())
    }
}

impl Model {
    /// Checks that a record carries the producer id and epoch of its transaction, if it has one.
    fn check_producer_identity(
        &self,
        partition_id: PartitionId,
        serial: u64,
        actual: Option<(ProducerId, ProducerEpoch)>,
    ) {
        let sent = &self.sent[usize::try_from(serial).unwrap()];
        let expected = sent.transaction.map(|txn_index| self.transactions[txn_index].identity);
        assert_eq!(actual, expected, "record {serial} of {partition_id:?} has the wrong producer id or epoch");
    }

    /// Checks that `delivered` holds exactly the non-aborted records of `in_log`.
    pub(super) fn check_committed_records(
        &mut self,
        partition_id: PartitionId,
        delivered: &[u64],
        in_log: impl Iterator<Item = (u64, u64)>,
        now: MonotonicTime,
    ) {
        let mut delivered = delivered.iter().peekable();
        for (offset, serial) in in_log {
            if delivered.next_if(|next| **next == offset).is_some() {
                self.observe_committed(partition_id, serial);
            } else {
                self.observe_aborted(partition_id, serial, now);
            }
        }
        assert_eq!(delivered.next(), None, "{partition_id:?} returned a nonexistent or out-of-order record");
    }
}
