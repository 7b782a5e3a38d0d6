//! A group's committed offsets and pending transactional offsets.
//!
//! A transactional offset takes effect when its transaction commits, unless the partition already has a committed
//! offset whose record comes later in the log. If the transaction aborts, its offsets are discarded.
//!
//! For example, a transaction writes offset 50 for a partition, and a consumer then commits offset 40 for the same
//! partition outside the transaction. When the transaction commits, the committed offset stays 40.

use std::time::Duration;

use crate::record::control::TransactionResult;
use crate::state_machine::EventContext;
use crate::types::{LeaderEpoch, Offset, ProducerId, Timestamp, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// An offset to commit for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OffsetAndMetadata {
    /// The offset of the next record to read.
    pub(crate) offset: Offset,
    /// The leader epoch of the last consumed record.
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    /// Application metadata, at most [`MAX_OFFSET_METADATA_BYTES`](super::MAX_OFFSET_METADATA_BYTES) bytes.
    pub(crate) metadata: String,
    /// Set if a Kafka client committed a negative offset. `offset` is then zero. Kafka clients read the commit back as
    /// it was, and for all other readers the partition has no committed offset.
    pub(crate) negative_offset: Option<i64>,
    /// The latest reset of the partition that the sender of a commit knows. The commit fails if there was a later one.
    /// `None` makes the commit unconditional. This field is not stored.
    pub(crate) known_reset: Option<ResetId>,
}

/// Orders the resets of a partition's committed offset. The default comes before all resets.
///
/// An id is above the offsets of the coordinator's earlier records, so it also tells whether the reset came after a
/// given state of the coordinator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResetId(pub(crate) u64);

impl ResetId {
    pub(super) const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl OffsetAndMetadata {
    /// Converts from Kafka's representation, in which `offset` can be negative.
    pub(crate) fn from_kafka(offset: i64, leader_epoch: Option<LeaderEpoch>, metadata: String) -> Self {
        let (offset, negative_offset) = match Offset::from_i64(offset) {
            Some(offset) => (offset, None),
            None => (Offset::ZERO, Some(offset)),
        };
        Self { offset, leader_epoch, metadata, negative_offset, known_reset: None }
    }

    /// Returns the offset in Kafka's representation.
    pub(crate) const fn kafka_offset(&self) -> i64 {
        match self.negative_offset {
            Some(offset) => offset,
            None => self.offset.to_i64(),
        }
    }
}

/// A committed offset as stored in the offsets topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OffsetCommit {
    pub(crate) value: OffsetAndMetadata,
    pub(crate) commit_timestamp: Timestamp,
    /// An explicit expiry time set by an old Kafka client. An offset with this field has no leader epoch, because no
    /// record version stores both.
    pub(crate) expire_timestamp: Option<Timestamp>,
    /// The id of the topic at the time of the commit. Only clusters and tiered logs use this field, to recognize
    /// offsets of a topic that was deleted and recreated.
    pub(crate) topic_id: Option<TopicId>,
    pub(crate) usage: OffsetUsage,
    /// The latest reset of the partition, up to and including this commit.
    pub(crate) last_reset: ResetId,
    /// Whether this commit is that reset.
    pub(crate) is_reset: bool,
    pub(crate) source: OffsetSource,
    /// The topic's partition count when the group began to read it. Only the group's first offset in a topic needs it.
    /// [`AddedPartitions`](super::topics::AddedPartitions) explains its use.
    pub(crate) initial_partitions: Option<u32>,
}

/// How a group came by an offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum OffsetSource {
    #[default]
    Commit,
    /// A transaction has committed this offset, or an earlier one that no member has advanced outside a transaction
    /// since. A reset therefore keeps this source.
    Transaction,
    /// The offset is not stored. It is the start of a partition that was added to one of the group's topics.
    AddedPartition,
}

impl OffsetCommit {
    pub(crate) fn new(value: OffsetAndMetadata, commit_timestamp: Timestamp, topic_id: Option<TopicId>) -> Self {
        Self {
            value,
            commit_timestamp,
            expire_timestamp: None,
            topic_id,
            usage: OffsetUsage::default(),
            last_reset: ResetId::default(),
            is_reset: false,
            source: OffsetSource::default(),
            initial_partitions: None,
        }
    }

    /// Returns the time from which the offset's retention period counts: its latest renewal, or else its commit.
    pub(super) fn last_use(&self) -> Timestamp {
        self.usage.renewed_at.unwrap_or(self.commit_timestamp)
    }

    /// Returns `false` if the offset was committed for another topic with the same name.
    pub(crate) fn applies_to(&self, topic: TopicId) -> bool {
        self.topic_id.is_none_or(|id| id == topic)
    }
}

/// The stored facts that decide when an offset expires. [`expire`](super::expire) has the rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OffsetUsage {
    /// The time of the latest *renewal*, which restarts the retention period of an offset that is still in use. `None`
    /// if the offset's uses have not been tracked.
    pub(super) renewed_at: Option<Timestamp>,
    pub(super) grace: Option<Grace>,
}

impl OffsetUsage {
    pub(super) const fn renewed_at(time: Timestamp) -> Self {
        Self { renewed_at: Some(time), grace: None }
    }
}

/// An offset whose retention period has ended is deleted only after coordinators have run for a further *grace period*.
/// They had run for `elapsed` of it at the time `as_of`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Grace {
    pub(super) as_of: Timestamp,
    pub(super) elapsed: Duration,
}

pub(crate) type CommittedOffsets = Vec<(TopicPartition, OffsetCommit)>;

/// An offset commit and the location of its record in the offsets topic.
#[derive(Clone, Debug, PartialEq, Eq)]
struct OffsetEntry {
    record_offset: Offset,
    committed: OffsetCommit,
}

/// The committed and pending offsets of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OffsetStore {
    committed: SortedMap<TopicPartition, OffsetEntry>,
    /// The offsets of open transactions, by producer.
    pending: SortedMap<ProducerId, SortedMap<TopicPartition, OffsetEntry>>,
}

impl OffsetStore {
    pub(super) fn is_empty(&self) -> bool {
        self.committed.is_empty() && self.pending.is_empty()
    }

    pub(super) fn get(&self, partition: &TopicPartition) -> Option<&OffsetCommit> {
        self.committed.get(partition).map(|entry| &entry.committed)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&TopicPartition, &OffsetCommit)> {
        self.committed.iter().map(|(partition, entry)| (partition, &entry.committed))
    }

    /// Returns the partitions that have a committed or pending offset.
    pub(super) fn partitions(&self) -> impl Iterator<Item = &TopicPartition> {
        let mut partitions: SortedSet<&TopicPartition> = self.committed.keys().collect();
        for pending in self.pending.values() {
            partitions.extend(pending.keys());
        }
        partitions.into_iter()
    }

    /// Returns the partitions that have a pending offset.
    pub(super) fn pending_partitions(&self) -> Vec<TopicPartition> {
        let partitions: SortedSet<_> = self.pending.values().flat_map(SortedMap::keys).collect();
        partitions.into_iter().cloned().collect()
    }

    /// Returns all committed and pending offsets.
    pub(super) fn all(&self) -> impl Iterator<Item = (&TopicPartition, &OffsetCommit)> {
        let maps = self.pending.values().chain([&self.committed]);
        maps.flatten().map(|(partition, entry)| (partition, &entry.committed))
    }

    /// Returns the committed and pending offsets for `partition`.
    pub(super) fn all_for(&self, partition: &TopicPartition) -> impl Iterator<Item = &OffsetCommit> {
        let maps = self.pending.values().chain([&self.committed]);
        maps.filter_map(move |offsets| Some(&offsets.get(partition)?.committed))
    }

    /// Returns whether any open transaction has pending offsets.
    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn has_pending_from(&self, producer: ProducerId) -> bool {
        self.pending.contains_key(&producer)
    }

    /// Ignores the resets of an earlier topic with the same name, if `topic_id` is known.
    pub(super) fn last_reset(&self, partition: &TopicPartition, topic_id: Option<TopicId>) -> ResetId {
        let committed = self.get(partition).filter(|committed| topic_id.is_none_or(|id| committed.applies_to(id)));
        committed.map_or_default(|committed| committed.last_reset)
    }

    /// Returns the partitions that were reset after `producer` stored its pending offsets for them.
    pub(super) fn reset_while_pending(&self, producer: ProducerId) -> impl Iterator<Item = &TopicPartition> {
        let pending = self.pending.get(&producer).into_iter().flatten();
        let outdated = pending.filter(|(partition, OffsetEntry { committed, .. })| {
            committed.last_reset < self.last_reset(partition, committed.topic_id)
        });
        outdated.map(|(partition, _)| partition)
    }

    /// Returns whether an open transaction has a pending offset for `partition`.
    pub(super) fn is_pending(&self, partition: &TopicPartition) -> bool {
        self.pending.values().any(|offsets| offsets.contains_key(partition))
    }

    /// Applies one record of the offsets topic. `committed` is `None` for a tombstone, which deletes the partition's
    /// committed and pending offsets. If the record belongs to a transaction, its offset becomes pending.
    pub(super) fn apply(
        &mut self,
        context: EventContext,
        partition: &TopicPartition,
        committed: Option<&OffsetCommit>,
    ) {
        let Some(committed) = committed else {
            self.committed.remove(partition);
            self.drop_pending(partition);
            return;
        };
        let source = if context.producer.is_some() { OffsetSource::Transaction } else { committed.source };
        let entry =
            OffsetEntry { record_offset: context.offset, committed: OffsetCommit { source, ..committed.clone() } };
        let offsets = match context.producer {
            Some(producer) => self.pending.entry(producer.id).or_default(),
            None => &mut self.committed,
        };
        offsets.insert(partition.clone(), entry);
    }

    /// Commits or discards the producer's pending offsets that were written before `marker_offset`.
    pub(super) fn end_transaction(&mut self, producer: ProducerId, marker_offset: Offset, result: TransactionResult) {
        let Some(offsets) = self.pending.get_mut(&producer) else { return };
        let (completed, still_pending): (SortedMap<_, _>, SortedMap<_, _>) =
            std::mem::take(offsets).into_iter().partition(|(_, entry)| entry.record_offset < marker_offset);
        *offsets = still_pending;
        if offsets.is_empty() {
            self.pending.remove(&producer);
        }
        if result == TransactionResult::Committed {
            for (partition, entry) in completed {
                self.commit_if_newer(partition, entry);
            }
        }
    }

    fn commit_if_newer(&mut self, partition: TopicPartition, entry: OffsetEntry) {
        let is_newer = self.committed.get(&partition).is_none_or(|current| current.record_offset < entry.record_offset);
        if is_newer {
            self.committed.insert(partition, entry);
        }
    }

    /// Discards the pending offsets for `partition`, so that an earlier transactional commit cannot restore a deleted
    /// offset.
    fn drop_pending(&mut self, partition: &TopicPartition) {
        self.pending.retain(|_, offsets| {
            offsets.remove(partition);
            !offsets.is_empty()
        });
    }
}
