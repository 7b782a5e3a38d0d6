//! The public form of a committed offset, and its conversions.

use super::position::Position;
use crate::log::group::state_machine;
use crate::types::{LeaderEpoch, Offset, TopicId, TopicPartition};

/// A consumer group's committed offset for one partition. Equivalent to Kafka's `OffsetAndMetadata`.
///
/// ```
/// use taffrail::consumer::CommittedOffset;
/// use taffrail::Offset;
/// let plain = CommittedOffset::from(Offset(40));
/// let annotated = CommittedOffset::from(Offset(40)).metadata("May invoices processed");
/// assert_eq!(plain.offset, annotated.offset);
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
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
    /// The topic of the [`Position`] that this offset was made from. A commit checks the id, but the group's offsets do
    /// not return it.
    pub topic_id: Option<TopicId>,
}

impl CommittedOffset {
    /// Sets the application-defined metadata.
    #[must_use]
    pub fn metadata(mut self, metadata: impl Into<String>) -> Self {
        self.metadata = metadata.into();
        self
    }

    /// Returns the offset and leader epoch as a position to seek to.
    #[must_use]
    pub fn position(&self) -> Position {
        Position { offset: self.offset, leader_epoch: self.leader_epoch, topic_id: self.topic_id }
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

impl From<state_machine::OffsetAndMetadata> for CommittedOffset {
    fn from(
        state_machine::OffsetAndMetadata { offset, leader_epoch, metadata, .. }: state_machine::OffsetAndMetadata,
    ) -> Self {
        Self { offset, leader_epoch, metadata, topic_id: None }
    }
}

impl From<CommittedOffset> for state_machine::OffsetAndMetadata {
    fn from(CommittedOffset { offset, leader_epoch, metadata, .. }: CommittedOffset) -> Self {
        Self { offset, leader_epoch, metadata, negative_offset: None }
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
