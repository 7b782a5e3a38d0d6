//! The offsets that a partition may have lost.
//!
//! The controller stores a report after an unclean election, or if a follower finds that the leader lacks committed
//! records. Further losses widen the report, until an operator acknowledges them.

use crate::protocol::stored_struct;
use crate::types::{LeaderEpoch, Offset};

stored_struct! {
    /// One offset range that spans the losses of a partition that an operator has not acknowledged.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct LossReport {
        /// The leader epoch of the latest loss that the operator has acknowledged.
        pub(crate) acknowledged_epoch: Option<LeaderEpoch>,
        /// The leader epoch that started when a follower found that the leader lacks committed records, although the
        /// election was clean. Such a follower keeps its records until the loss is acknowledged.
        pub(crate) detected_epoch: Option<LeaderEpoch>,
        /// The lowest offset that may be lost, or `None` until the elected leader has reported it.
        pub(crate) first_offset: Option<Offset>,
        /// The highest log end offset of any replica that had to truncate its log.
        pub(crate) end_offset: Option<Offset>,
    }
}

impl LossReport {
    /// Returns this report, widened to include the given offsets.
    pub(crate) fn including(self, first_offset: Offset, end_offset: Option<Offset>) -> Self {
        let lowest_offset = match self.first_offset {
            Some(known) => known.min(first_offset),
            None => first_offset,
        };
        Self { first_offset: Some(lowest_offset), end_offset: self.end_offset.max(end_offset), ..self }
    }
}
