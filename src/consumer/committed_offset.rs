//! The public form of a committed offset, and its conversions.

use std::hash::{Hash, Hasher};

use super::position::Position;
use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::group::state_machine::{self, OffsetCommit};
use crate::node::Node;
use crate::types::{LeaderEpoch, Offset, TopicId, TopicPartition};

/// A consumer group's committed offset for one partition. Equivalent to Kafka's `OffsetAndMetadata`.
///
/// Comparisons ignore the [`topic_id`](Self::topic_id), so an offset that you read back equals the one that you
/// committed.
///
/// ```
/// use taffrail::consumer::CommittedOffset;
/// use taffrail::Offset;
/// let plain = CommittedOffset::from(Offset(40));
/// let annotated = CommittedOffset::from(Offset(40)).metadata("May invoices processed");
/// assert_eq!(plain.offset, annotated.offset);
/// ```
#[derive(Clone, Debug)]
#[doc(alias = "OffsetAndMetadata")]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct CommittedOffset {
    /// The offset of the next record to read, which is one past the last processed record.
    pub offset: Offset,
    /// The leader epoch of the preceding record, as in [`Position`]. `None` disables truncation detection.
    pub leader_epoch: Option<LeaderEpoch>,
    /// Application-defined metadata of at most 4,096 bytes. Kafka: `offset.metadata.max.bytes`.
    pub metadata: String,
    /// The id of the topic that the offset belongs to, as in [`Position`]. A commit or a seek fails with
    /// [`Error::TopicIdMismatch`](crate::Error::TopicIdMismatch) if the topic has another id. `None` accepts any topic.
    pub topic_id: Option<TopicId>,
}

impl CommittedOffset {
    /// Sets the application-defined metadata.
    #[must_use]
    pub fn metadata(mut self, metadata: impl Into<String>) -> Self {
        self.metadata = metadata.into();
        self
    }

    /// Returns the offset, leader epoch and topic id as a position to seek to.
    #[must_use]
    pub fn position(&self) -> Position {
        Position { offset: self.offset, leader_epoch: self.leader_epoch, topic_id: self.topic_id }
    }

    /// Converts an offset that a group has stored for the topic with `topic_id`.
    pub(crate) fn from_stored(stored: state_machine::OffsetAndMetadata, topic_id: Option<TopicId>) -> Self {
        Self { offset: stored.offset, leader_epoch: stored.leader_epoch, metadata: stored.metadata, topic_id }
    }

    fn stored_fields(&self) -> (Offset, Option<LeaderEpoch>, &str) {
        (self.offset, self.leader_epoch, &self.metadata)
    }
}

impl PartialEq for CommittedOffset {
    fn eq(&self, other: &Self) -> bool {
        self.stored_fields() == other.stored_fields()
    }
}

impl Eq for CommittedOffset {}

impl Hash for CommittedOffset {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.stored_fields().hash(state);
    }
}

impl From<Offset> for CommittedOffset {
    fn from(offset: Offset) -> Self {
        Position::from(offset).into()
    }
}

impl From<Position> for CommittedOffset {
    fn from(Position { offset, leader_epoch, topic_id }: Position) -> Self {
        Self { offset, leader_epoch, metadata: String::new(), topic_id }
    }
}

// These three let a commit take a borrowed map of offsets.
impl From<&Offset> for CommittedOffset {
    fn from(offset: &Offset) -> Self {
        Self::from(*offset)
    }
}

impl From<&Position> for CommittedOffset {
    fn from(position: &Position) -> Self {
        Self::from(*position)
    }
}

impl From<&Self> for CommittedOffset {
    fn from(offset: &Self) -> Self {
        offset.clone()
    }
}

impl From<CommittedOffset> for state_machine::OffsetAndMetadata {
    fn from(CommittedOffset { offset, leader_epoch, metadata, .. }: CommittedOffset) -> Self {
        Self { offset, leader_epoch, metadata, negative_offset: None, known_reset: None }
    }
}

pub(super) type PartitionOffsets = Vec<(TopicPartition, state_machine::OffsetAndMetadata)>;

/// The offsets that an application has passed to a commit.
pub(super) type ExplicitOffsets = Vec<(TopicPartition, CommittedOffset)>;

pub(super) fn to_explicit_offsets(
    offsets: impl IntoIterator<Item = (impl Into<TopicPartition>, impl Into<CommittedOffset>)>,
) -> ExplicitOffsets {
    offsets.into_iter().map(|(partition, offset)| (partition.into(), offset.into())).collect()
}

/// Returns a group's offsets in `partitions`, or in all partitions, each with the id of its topic.
///
/// A group stores only the names of topics. The ids are read before the offsets, so that an offset of a deleted topic
/// never gets the id of a later topic with the same name.
pub(crate) fn fetch_with_topic_ids(
    node: &Node,
    group: &str,
    partitions: Option<&[TopicPartition]>,
    deadline: MonotonicTime,
) -> Result<Vec<(TopicPartition, OffsetCommit, Option<TopicId>)>> {
    let fetch = || -> Result<Vec<_>> {
        let topics = node.local_topics().snapshot();
        let partitions = partitions.map(<[_]>::to_vec);
        let mut offsets = Vec::new();
        for (partition, commit) in
            node.groups().fetch_offsets(group, partitions, /* require_stable */ false, deadline)?
        {
            let topic_id = topics.get(partition.topic.as_str()).map(|topic| topic.id);
            offsets.push((partition, commit, topic_id));
        }
        Ok(offsets)
    };
    let offsets = fetch()?;
    if offsets.iter().all(|(_, _, topic_id)| topic_id.is_some()) {
        return Ok(offsets);
    }
    // The coordinator knows a newer topic than this node.
    node.refresh_metadata(deadline)?;
    fetch()
}
