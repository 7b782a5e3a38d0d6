//! Fetch positions, start offsets and the offset reset policy.
//!
//! A position carries the leader epoch of the last record read. After a seek to a plain offset nothing has been read
//! yet, so there is no epoch to validate.

use crate::error::Result;
use crate::partition::Partition;
use crate::types::{IsolationLevel, LeaderEpoch, Offset, Timestamp};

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

/// The offset at which to start reading a partition that has no position yet. Kafka: `auto.offset.reset`.
///
/// ```
/// use taffrail::consumer::StartOffset;
/// use taffrail::Timestamp;
/// assert_eq!(StartOffset::default(), StartOffset::Earliest);
/// let since = StartOffset::Time(Timestamp(1_700_000_000_000));
/// # let _ = since;
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StartOffset {
    /// The log start offset at the time of the first fetch. This is the default, whereas Kafka defaults to `latest`.
    #[default]
    Earliest,
    /// The offset after the last visible record, so that only new records are read.
    Latest,
    /// The first offset whose timestamp is at or after this one (milliseconds since the Unix epoch).
    ///
    /// The search stops at the last stable offset, which is used if no record matches.
    Time(Timestamp),
}

/// The action a poll takes when the fetch position is out of range. Kafka: `auto.offset.reset`.
///
/// ```
/// use taffrail::consumer::OffsetResetPolicy;
/// assert_eq!(OffsetResetPolicy::default(), OffsetResetPolicy::Error);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OffsetResetPolicy {
    /// Returns [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange) with the valid range until the application
    /// seeks. This is the default, so records are never skipped silently.
    #[default]
    Error,
    /// Continues at the log start offset, skipping any unread records that were deleted.
    Earliest,
    /// Continues after the last visible record, skipping everything before it.
    Latest,
}

/// A fetch position that may not be resolved to an offset yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FetchPosition {
    /// The committed offset has not been fetched yet, so the partition is not read.
    Uninitialized,
    /// The log start offset at the time of the next fetch.
    Earliest,
    At(Position),
}

impl FetchPosition {
    /// Returns the current position in `partition`, or `None` if it is uninitialized.
    pub(super) fn resolve(self, partition: &Partition) -> Option<Position> {
        match self {
            Self::Uninitialized => None,
            Self::Earliest => Some(partition.log_start_offset().into()),
            Self::At(position) => Some(position),
        }
    }
}

impl StartOffset {
    pub(super) fn resolve(self, partition: &Partition, isolation: IsolationLevel) -> Result<FetchPosition> {
        match self {
            Self::Earliest => Ok(FetchPosition::Earliest),
            Self::Latest => Ok(FetchPosition::At(visible_end_offset(partition, isolation).into())),
            Self::Time(timestamp) => {
                // Read the fallback before searching, so that records that become visible during the search are not
                // skipped.
                let end_offset = visible_end_offset(partition, IsolationLevel::ReadCommitted);
                let found = partition.offset_for_timestamp(timestamp)?;
                Ok(FetchPosition::At(found.map_or(end_offset, |found| found.offset).into()))
            }
        }
    }
}

/// Returns the offset after the last record visible at `isolation`.
fn visible_end_offset(partition: &Partition, isolation: IsolationLevel) -> Offset {
    let end = match isolation {
        IsolationLevel::ReadCommitted => partition.last_stable_offset(),
        IsolationLevel::ReadUncommitted => partition.high_watermark(),
    };
    // During deletion, the log start offset advances before the high watermark and last stable offset do.
    end.max(partition.log_start_offset())
}
