//! A place in a partition, at which a reader or an appender continues.

use crate::types::{LeaderEpoch, Offset};

/// A fetch position: the next offset to read from a partition.
///
/// A position does not identify its topic. If the topic is deleted and recreated, seeking to a saved position may skip
/// records of the new topic. To detect this, store [`TopicDescription::id`](crate::admin::TopicDescription::id) with
/// the position and start over if it changes.
///
/// ```
/// use taffrail::consumer::Position;
/// use taffrail::types::LeaderEpoch;
/// use taffrail::Offset;
/// let without_epoch = Position::from(Offset(40));
/// let with_epoch = Position { offset: Offset(40), leader_epoch: Some(LeaderEpoch(3)) };
/// assert_eq!(without_epoch.offset, with_epoch.offset);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Position {
    /// The next offset to read. If it falls in a gap, reading continues at the following record.
    pub offset: Offset,
    /// The leader epoch of the preceding record, or `None` to skip truncation detection.
    ///
    /// Store it together with the offset. It lets a poll return [`Error::LogTruncation`](crate::Error::LogTruncation)
    /// even if a truncated log has since grown past the offset (KIP-320).
    pub leader_epoch: Option<LeaderEpoch>,
}

impl From<Offset> for Position {
    fn from(offset: Offset) -> Self {
        Self { offset, leader_epoch: None }
    }
}
