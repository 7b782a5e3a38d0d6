//! The reference model: which record is at which offset, and which failures it must survive.
//!
//! Once an offset has been acknowledged or read, it identifies the same record forever. The only exception is a power
//! loss before the record was fsynced.
//!
//! The model identifies each record by its serial number, which is its index in `Model::sent`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;

use taffrail::record::RecordView;
use taffrail::types::TopicId;
use taffrail::{Timestamp, TopicConfig};

use super::group_model::GroupModel;
use super::record::{SentRecord, parse_serial};
use super::topic_model::TopicModel;
use super::txn_model::TransactionModel;

/// Identifies a partition of an existing or deleted topic.
pub(super) type PartitionId = (TopicId, u32);

/// Where a batch is stored.
#[derive(Debug)]
pub(super) struct BatchLocation {
    pub(super) path: PathBuf,
    pub(super) position: u64,
    pub(super) base_offset: u64,
}

/// Everything that the simulator knows about the expected state of the log.
#[derive(Debug, Default)]
pub(super) struct Model {
    pub(super) sent: Vec<SentRecord>,
    pub(super) topics: BTreeMap<String, TopicModel>,
    pub(super) partitions: BTreeMap<PartitionId, PartitionModel>,
    pub(super) transactions: Vec<TransactionModel>,
    pub(super) groups: Vec<GroupModel>,
    /// Whether the log reported corrupt group state before a restart, or a failed open may have truncated that state.
    pub(super) group_corruption_reported: bool,
    /// The batches of `__consumer_offsets` in which a bit has been flipped.
    pub(super) corrupt_group_batches: Vec<BatchLocation>,
    /// Whether the power has failed since the log last opened successfully.
    pub(super) power_lost_since_open: bool,
    /// The time that a correct wall clock shows.
    pub(super) wall_time: Timestamp,
    /// The id of the latest offset commit, across all groups.
    pub(super) last_commit_id: u64,
    /// Per partition, the next serial number at the latest power loss that may have dropped data. Records with a lower
    /// serial number may have lost their transaction markers.
    pub(super) power_loss_serials: BTreeMap<PartitionId, u64>,
    /// The partition chosen for each topic, key and partition count.
    key_partitions: BTreeMap<(TopicId, String, u32), u32>,
}

/// A record whose offset is known from an acknowledgement or a read.
#[derive(Clone, Copy, Debug)]
pub(super) struct KnownRecord {
    pub(super) serial: u64,
    pub(super) timestamp: Timestamp,
    /// Whether the record must survive a power loss. Otherwise it need only survive a process crash.
    pub(super) durable: bool,
}

/// The expected state of a partition.
#[derive(Debug, Default)]
pub(super) struct PartitionModel {
    pub(super) records: BTreeMap<u64, KnownRecord>,
    /// The highest log start offset observed.
    pub(super) log_start_offset: u64,
    /// The highest offset below which deletion was explicitly requested.
    pub(super) requested_start_offset: u64,
    /// The number of records that had been sent to any partition at the latest request to delete records.
    pub(super) sent_before_deletion: u64,
    /// The configs in effect when an I/O failure poisoned the partition, or when the log stopped. Reopening may reveal
    /// or complete a deletion that began under these configs.
    pub(super) earlier_configs: Vec<TopicConfig>,
    /// The largest high watermark observed.
    pub(super) high_watermark: u64,
    /// The largest observed high watermark that must survive a power loss.
    pub(super) durable_high_watermark: u64,
    /// The highest last stable offset observed.
    pub(super) last_stable_offset: u64,
    /// The highest observed last stable offset that must survive a power loss.
    pub(super) durable_last_stable_offset: u64,
    /// In a compacted topic, every record below this offset is either in `records` or was removed by compaction.
    pub(super) scanned_up_to: u64,
    /// The offsets that compaction has removed.
    pub(super) compacted_offsets: BTreeSet<u64>,
    /// Whether a bit flip may have made the log download its copy, which can be less compacted.
    pub(super) may_be_downloaded: bool,
    /// Per key, the highest offset removed in favour of a later record.
    pub(super) superseded: BTreeMap<String, u64>,
    /// Per key, the offset of the latest tombstone removed after its retention period.
    pub(super) expired_tombstones: BTreeMap<String, u64>,
    /// Offsets made unreadable by a bit flip or a power loss.
    pub(super) corrupt_ranges: Vec<Range<u64>>,
    /// Whether a power loss may have dropped bytes from the middle of the log.
    pub(super) may_be_torn: bool,
    /// Whether a power loss since the last check may have dropped the newest records. The partition may then be below
    /// its size limit although size-based retention correctly deleted older records.
    pub(super) may_be_truncated: bool,
}

impl PartitionModel {
    /// Asserts that an injected fault explains why `offsets` is unreadable. `must_remain` holds the offsets that
    /// compaction cannot have removed.
    fn observe_corruption(&mut self, offsets: &Range<u64>, is_compacted: bool, must_remain: &BTreeSet<u64>) {
        // Adjacent corrupt batches are reported as one range, including any compaction gaps between them.
        let is_corrupt = |offset: u64| self.corrupt_ranges.iter().any(|range| range.contains(&offset));
        let is_gap = |offset: u64| is_compacted && !must_remain.contains(&offset);
        // The end of a corrupt batch is unknown, so a read also fails if it starts in the gap after that batch.
        let preceding = (0..offsets.start).rev().find(|offset| is_corrupt(*offset) || !is_gap(*offset));
        let has_cause = offsets.clone().any(is_corrupt) || preceding.is_some_and(is_corrupt);
        if has_cause && offsets.clone().all(|offset| is_corrupt(offset) || is_gap(offset)) {
            return;
        }
        let lost = self.records.range(offsets.clone()).next();
        assert!(self.may_be_torn && lost.is_none(), "{offsets:?} is corrupt without an injected fault: {lost:?}");
        self.corrupt_ranges.push(offsets.clone());
    }

    /// Advances the log start offset and discards the records below it.
    pub(super) fn advance_log_start_offset(&mut self, start: u64) {
        self.log_start_offset = self.log_start_offset.max(start);
        self.records = self.records.split_off(&self.log_start_offset);
    }

    fn on_power_loss(&mut self, syncs_before_ack: bool) {
        self.records.retain(|_, record| record.durable);
        self.may_be_truncated = !syncs_before_ack;
        if self.may_be_truncated {
            self.scanned_up_to = 0;
        }
        self.may_be_torn |= self.may_be_truncated;
        self.high_watermark = self.durable_high_watermark;
        self.last_stable_offset = self.durable_last_stable_offset;
    }

    /// Marks all known records below `end` as fsynced.
    fn mark_durable(&mut self, end: u64) {
        for (_, record) in self.records.range_mut(..end) {
            record.durable = true;
        }
        self.durable_high_watermark = self.high_watermark;
        self.durable_last_stable_offset = self.last_stable_offset;
    }
}

impl Model {
    /// Returns whether a bit in `__consumer_offsets` has been flipped.
    pub(super) fn has_corrupt_offsets(&self) -> bool {
        !self.corrupt_group_batches.is_empty()
    }

    pub(super) fn topic(&mut self, name: &str) -> &mut TopicModel {
        self.topics.entry(name.to_owned()).or_insert_with(TopicModel::absent)
    }

    pub(super) fn partition(&mut self, partition_id: PartitionId) -> &mut PartitionModel {
        self.partitions.entry(partition_id).or_default()
    }

    /// Registers an acknowledgement or read of record `serial` at `offset`. Panics if that contradicts the model.
    pub(super) fn observe_record(
        &mut self,
        partition_id: PartitionId,
        offset: u64,
        serial: u64,
        timestamp: Timestamp,
        durable: bool,
    ) {
        let sent = usize::try_from(serial).ok().and_then(|index| self.sent.get_mut(index));
        let sent = sent
            .unwrap_or_else(|| panic!("offset {offset} of {partition_id:?} has record {serial}, which was never sent"));
        assert!(!sent.rejected, "offset {offset} of {partition_id:?} has record {serial}, which was rejected");
        assert_eq!(
            (sent.topic, sent.partition),
            partition_id,
            "record {serial} is in the wrong partition, at offset {offset}"
        );
        let previous = *sent.offset.get_or_insert(offset);
        assert_eq!(previous, offset, "record {serial} of {partition_id:?} is at two offsets");
        let partition = self.partitions.entry(partition_id).or_default();
        if offset < partition.log_start_offset || partition.compacted_offsets.contains(&offset) {
            return;
        }
        let record = partition.records.entry(offset).or_insert(KnownRecord { serial, timestamp, durable });
        let is_unchanged = (record.serial, record.timestamp) == (serial, timestamp);
        assert!(
            is_unchanged,
            "offset {offset} of {partition_id:?} changed from {record:?} to record {serial} with timestamp \
             {timestamp}"
        );
        record.durable |= durable;
    }

    /// Records an acknowledgement, which may be observed after compaction has removed the record. Panics if it
    /// contradicts the model.
    pub(super) fn observe_ack(
        &mut self,
        partition_id: PartitionId,
        offset: u64,
        serial: u64,
        timestamp: Timestamp,
        durable: bool,
    ) {
        let is_compacted = self.is_compacted(partition_id.0);
        let partition = self.partition(partition_id);
        if is_compacted && offset < partition.scanned_up_to && !partition.records.contains_key(&offset) {
            partition.compacted_offsets.insert(offset);
        }
        self.observe_record(partition_id, offset, serial, timestamp, durable);
    }

    /// Asserts that a fetched record matches the one sent, and returns its serial number.
    pub(super) fn observe_read(
        &mut self,
        partition_id: PartitionId,
        record: &RecordView<'_>,
        durable: bool,
        may_use_append_time: bool,
    ) -> u64 {
        let offset = record.offset().0;
        let partition = self.partition(partition_id);
        let reappeared = partition.compacted_offsets.contains(&offset) && !partition.may_be_downloaded;
        assert!(!reappeared, "offset {offset} of {partition_id:?} reappeared after compaction");
        self.observe_buffered_read(partition_id, record, durable, may_use_append_time)
    }

    /// Like [`Self::observe_read`], for a record that compaction may have removed since it was read.
    pub(super) fn observe_buffered_read(
        &mut self,
        partition_id: PartitionId,
        record: &RecordView<'_>,
        durable: bool,
        may_use_append_time: bool,
    ) -> u64 {
        let offset = record.offset().0;
        let serial = parse_serial(record)
            .unwrap_or_else(|| panic!("offset {offset} of {partition_id:?} has no serial number: {record:?}"));
        let timestamp = record.timestamp().unwrap_or_default();
        self.observe_record(partition_id, offset, serial, timestamp, durable);
        let sent = &self.sent[usize::try_from(serial).unwrap()];
        if let Some(difference) = sent.find_mismatch(serial, record) {
            panic!("record {serial} at offset {offset} of {partition_id:?} has changed: {difference}");
        }
        assert!(
            may_use_append_time || sent.timestamp == timestamp,
            "the timestamp of record {serial} changed from {} to {timestamp}",
            sent.timestamp
        );
        serial
    }

    /// Asserts that a key maps to the same partition as long as the partition count is unchanged.
    pub(super) fn check_key_partition(&mut self, topic: TopicId, key: &str, partitions: u32, partition: u32) {
        let expected = *self.key_partitions.entry((topic, key.to_owned(), partitions)).or_insert(partition);
        assert_eq!(
            expected, partition,
            "key {key} of {topic} changed partition while the partition count stayed {partitions}"
        );
    }

    /// Asserts that each producer's records appear in the partition in send order.
    pub(super) fn check_order(&self, partition_id: PartitionId) {
        let Some(partition) = self.partitions.get(&partition_id) else { return };
        let mut last_serials: BTreeMap<usize, u64> = BTreeMap::new();
        for (offset, record) in &partition.records {
            let producer = self.sent[usize::try_from(record.serial).unwrap()].producer;
            let previous = last_serials.insert(producer, record.serial);
            let is_ordered = previous.is_none_or(|previous| previous < record.serial);
            assert!(
                is_ordered,
                "{partition_id:?}: record {} at offset {offset} was sent before {previous:?}",
                record.serial
            );
        }
    }

    /// Discards all expectations about data that was not fsynced.
    pub(super) fn on_power_loss(&mut self) {
        self.power_lost_since_open = true;
        let synced: BTreeSet<_> =
            self.live_topic_ids().into_iter().filter(|topic| self.syncs_before_ack(*topic)).collect();
        for (partition_id, partition) in &mut self.partitions {
            partition.on_power_loss(synced.contains(&partition_id.0));
            if partition.may_be_truncated {
                self.power_loss_serials.insert(*partition_id, self.sent.len() as u64);
            }
        }
    }

    /// Marks all known records of `topics` as fsynced.
    pub(super) fn mark_durable(&mut self, topics: &BTreeSet<TopicId>) {
        for ((topic, _), partition) in &mut self.partitions {
            if topics.contains(topic) {
                partition.mark_durable(u64::MAX);
            }
        }
    }

    /// Marks the topic's records below the high watermark as fsynced.
    pub(super) fn mark_committed_durable(&mut self, id: TopicId) {
        for ((topic, _), partition) in &mut self.partitions {
            if *topic == id {
                partition.mark_durable(partition.high_watermark);
            }
        }
    }

    pub(super) fn live_topic_ids(&self) -> BTreeSet<TopicId> {
        self.topics.values().filter_map(|topic| topic.id).collect()
    }

    pub(super) fn topic_by_id(&self, id: TopicId) -> Option<&TopicModel> {
        self.topics.values().find(|topic| topic.id == Some(id))
    }

    /// Returns every config that may be in effect for the topic.
    pub(super) fn configs(&self, id: TopicId) -> &[TopicConfig] {
        self.topic_by_id(id).map_or(&[], |topic| &topic.configs)
    }

    /// Keeps the possible configs until the next check of each partition's log start offset.
    pub(super) fn save_earlier_configs(&mut self) {
        let partition_ids: Vec<_> = self.partitions.keys().copied().collect();
        for partition_id in partition_ids {
            let configs = self.configs(partition_id.0).to_vec();
            self.partition(partition_id).earlier_configs.extend(configs);
        }
    }

    pub(super) fn earlier_configs(&self, partition_id: PartitionId) -> &[TopicConfig] {
        self.partitions.get(&partition_id).map_or(&[], |partition| &partition.earlier_configs)
    }

    /// Returns whether records acknowledged by or read from the partition must survive a power loss.
    pub(super) fn survives_power_loss(&self, partition_id: PartitionId) -> bool {
        self.syncs_before_ack(partition_id.0)
    }

    /// Asserts that an injected fault explains why `offsets` is unreadable.
    pub(super) fn observe_corruption(&mut self, partition_id: PartitionId, offsets: &Range<u64>) {
        let is_compacted = self.is_compacted(partition_id.0);
        let known = self
            .partition(partition_id)
            .records
            .range(..offsets.end)
            .map(|(offset, known)| (*offset, *known))
            .collect();
        let must_remain =
            self.filter_latest_per_key(partition_id, known).into_iter().map(|(offset, _)| offset).collect();
        self.partition(partition_id).observe_corruption(offsets, is_compacted, &must_remain);
    }

    /// Returns whether the topic fsyncs records before exposing them.
    pub(super) fn syncs_before_ack(&self, id: TopicId) -> bool {
        self.topic_by_id(id).is_some_and(TopicModel::syncs_before_ack)
    }

    pub(super) fn may_use_append_time(&self, id: TopicId) -> bool {
        match self.topic_by_id(id) {
            Some(topic) => topic.may_use_append_time,
            None => true,
        }
    }
}
