//! The condition under which a leader accepts an appender's batch (KIP-27).

use crate::error::{Error, Result};
use crate::partition::Partition;
use crate::partition::producers::state::DuplicateBatch;
use crate::record::header::BatchHeader;
use crate::types::{LeaderEpoch, Offset};
use crate::util::mutants;

/// Where in the log an appender's batch must start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppendCondition {
    /// Anywhere. The batch is stored without its records, so its only effect is that other appenders' conditions fail.
    Fence,
    /// At `offset`, after a record of `last_epoch` if that is given.
    At { offset: Offset, last_epoch: Option<LeaderEpoch> },
    /// At `offset`, directly after the previous batch of the same producer. The offset alone would also match if
    /// another batch of equal length had taken that batch's place.
    AfterOwnBatch { offset: Offset },
}

impl AppendCondition {
    pub(crate) const fn offset(self) -> Option<Offset> {
        match self {
            Self::Fence => None,
            Self::At { offset, .. } | Self::AfterOwnBatch { offset } => Some(offset),
        }
    }
}

impl Partition {
    /// Extends the result of a batch's `sequence_check` with its condition. Returns the original if the batch is a
    /// duplicate, or [`Error::LogEndOffsetMismatch`] if it must not be appended. The caller holds the writer lock.
    pub(super) fn check_condition(
        &self,
        condition: AppendCondition,
        header: &BatchHeader,
        sequence_check: Result<Option<DuplicateBatch>>,
    ) -> Result<Option<DuplicateBatch>> {
        let Some(expected) = condition.offset() else { return sequence_check };
        let actual = self.inner.published.log_end();
        let mismatch = Error::LogEndOffsetMismatch { expected, actual };
        mutants::inject!(CLUSTER_END_CHECKED_BEFORE_DUPLICATE if expected != actual, return Err(mismatch));
        mutants::inject!(CLUSTER_APPEND_WITHOUT_PREDECESSOR if expected == actual, return Ok(None));
        match sequence_check {
            Ok(Some(original)) if original.offsets.start == expected => Ok(Some(original)),
            Ok(None) if expected == actual && self.has_predecessor(condition, header) => Ok(None),
            // The sequence is out of order if the previous batch is missing.
            Ok(_) | Err(_) => Err(mismatch),
        }
    }

    /// Returns whether the record before the offset of `condition` is the one that the appender expects.
    fn has_predecessor(&self, condition: AppendCondition, header: &BatchHeader) -> bool {
        match condition {
            AppendCondition::Fence => true,
            AppendCondition::At { offset, last_epoch } => self.has_position(offset, last_epoch),
            AppendCondition::AfterOwnBatch { offset } => {
                let producer = header.producer_id().and_then(|id| self.producer_state(id));
                let previous = producer.as_ref().and_then(|producer| producer.recent_batches.last());
                previous.is_some_and(|previous| previous.last_offset.plus(1) == offset)
            }
        }
    }
}
