//! A place in a partition, at which a reader or an appender continues.

use crate::error::{Error, Result};
use crate::types::{LeaderEpoch, Offset, TopicId};

/// A fetch position: the next offset to read from a partition.
///
/// Save the whole position, and not only its offset, because an offset can come to mean another record:
///
/// - If the topic or the log is created again, seeking to the position returns [`Error::TopicIdMismatch`].
/// - If the log has lost the preceding record, for example in a restore from a backup, the next poll returns
///   [`Error::LogTruncation`].
///
/// A position cannot tell a log from an older copy of its files, such as one made with `cp`.
///
/// To store a position, serialize it with the feature `serde`, or store its fields and put them together again:
///
/// ```
/// use taffrail::consumer::Position;
/// use taffrail::types::{LeaderEpoch, Offset, TopicId};
/// let saved = Position::from(Offset(40)).leader_epoch(Some(LeaderEpoch(2))).topic_id(Some(TopicId([7; 16])));
/// assert_eq!(saved.leader_epoch, Some(LeaderEpoch(2)));
///
/// let unchecked = Position::from(Offset(40));
/// assert_eq!((unchecked.leader_epoch, unchecked.topic_id), (None, None));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Position {
    /// The next offset to read. If it falls in a gap, reading continues at the following record.
    pub offset: Offset,
    /// The leader epoch of the preceding record, or `None` to skip truncation detection.
    ///
    /// It lets a poll return [`Error::LogTruncation`] even if a truncated log has since grown past the offset
    /// (KIP-320). A reader on another node than the leader knows it only once it has read a record.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The id of the topic, or `None` to accept any topic.
    pub topic_id: Option<TopicId>,
}

impl Position {
    /// Creates a position without a topic id. Clients use those internally, because they know their topics.
    pub(crate) const fn new(offset: Offset, leader_epoch: Option<LeaderEpoch>) -> Self {
        Self { offset, leader_epoch, topic_id: None }
    }

    /// Sets the leader epoch of the preceding record.
    #[must_use]
    pub const fn leader_epoch(self, leader_epoch: Option<LeaderEpoch>) -> Self {
        Self { leader_epoch, ..self }
    }

    /// Sets the id of the topic.
    #[must_use]
    pub const fn topic_id(self, topic_id: Option<TopicId>) -> Self {
        Self { topic_id, ..self }
    }

    /// Fails if the position was saved from another topic than the one with `name` and `id`.
    pub(crate) fn check_topic(self, name: &str, id: TopicId) -> Result<()> {
        if self.topic_id.is_some_and(|saved| saved != id) {
            return Err(Error::TopicIdMismatch { name: name.to_owned() });
        }
        Ok(())
    }
}

impl From<Offset> for Position {
    fn from(offset: Offset) -> Self {
        Self::new(offset, None)
    }
}
