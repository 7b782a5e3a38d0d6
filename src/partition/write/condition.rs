//! The condition under which a leader accepts an appender's batch (KIP-27).
//!
//! An `Appender` is a producer that writes to one partition only for as long as nobody else does.

use super::writer::Writer;
use crate::error::{Error, Result};
use crate::partition::Partition;
use crate::partition::producers::state::DuplicateBatch;
use crate::partition::producers::state_manager::ProducerCheck;
use crate::record::header::BatchHeader;
use crate::types::{LeaderEpoch, Offset};
use crate::util::mutants;

/// What an appender's batch requires of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppendCondition {
    /// Nothing. A new appender's first batch is stored without its records. It only moves the log end offset, so that
    /// the conditions of earlier appenders fail.
    Takeover,
    /// The log ends at `offset`, after a record of `last_epoch` if that is given.
    At { offset: Offset, last_epoch: Option<LeaderEpoch> },
    /// The log ends at `offset`, with a batch of the same producer. The offset alone would also match if
    /// another batch of equal length had taken that batch's place.
    ///
    /// The leader normally recognizes the previous batch by the producer's state. However, that state expires, and a
    /// replica that skips deleted records never has it. The leader then relies on `kept_in`: a leader epoch in which
    /// the log is known to have contained the previous batch, such as the epoch in which that batch was acknowledged.
    /// [`is_unchanged_since`] has an example. If `kept_in` is `None` too, the condition fails.
    AfterOwnBatch { offset: Offset, kept_in: Option<LeaderEpoch> },
}

impl AppendCondition {
    /// Adds the leader epoch in which the log is known to have kept the appender's previous batch.
    pub(crate) const fn with_previous_kept_in(self, epoch: Option<LeaderEpoch>) -> Self {
        match self {
            Self::AfterOwnBatch { offset, .. } => Self::AfterOwnBatch { offset, kept_in: epoch },
            Self::Takeover | Self::At { .. } => self,
        }
    }

    /// Returns the log end offset that the condition requires. A takeover requires none.
    pub(crate) const fn offset(self) -> Option<Offset> {
        match self {
            Self::Takeover => None,
            Self::At { offset, .. } | Self::AfterOwnBatch { offset, .. } => Some(offset),
        }
    }

    /// Checks the sequence number and the condition of a batch. Returns the original if the batch is a duplicate, or
    /// [`Error::LogEndOffsetMismatch`] if it must not be appended.
    pub(super) fn check_batch(
        self,
        partition: &Partition,
        writer: &Writer,
        check: ProducerCheck<'_>,
        header: &BatchHeader,
    ) -> Result<Option<DuplicateBatch>> {
        let expected = match self {
            Self::Takeover => return writer.producers.check(check, header),
            Self::At { offset, .. } | Self::AfterOwnBatch { offset, .. } => offset,
        };
        let actual = partition.inner.published.log_end();
        let mismatch = Error::LogEndOffsetMismatch { expected, actual };
        mutants::inject!(CLUSTER_END_CHECKED_BEFORE_DUPLICATE if expected != actual, return Err(mismatch));
        mutants::inject!(CLUSTER_APPEND_WITHOUT_PREDECESSOR if expected == actual, return Ok(None));
        // If the batch's sequence number or epoch contradicts the producer's state, the log does not end with the
        // appender's previous batch. Report that as a failed condition.
        let Ok(original) = writer.producers.check(check, header) else { return Err(mismatch) };
        let is_met = match &original {
            // The batch is a retry. The log has grown since, so apply the condition to the offset of the original.
            Some(original) => original.offsets.start == expected,
            None => actual == expected && self.has_predecessor(partition, writer, header),
        };
        if is_met { Ok(original) } else { Err(mismatch) }
    }

    /// Returns whether the record before the condition's offset is the one that the appender expects.
    fn has_predecessor(self, partition: &Partition, writer: &Writer, header: &BatchHeader) -> bool {
        match self {
            Self::Takeover => true,
            Self::At { offset, last_epoch } => partition.has_position(offset, last_epoch),
            Self::AfterOwnBatch { offset, kept_in } => {
                let producer = header.producer_id().and_then(|id| partition.producer_state(id));
                let previous = producer.as_ref().and_then(|producer| producer.recent_batches.last());
                match previous {
                    Some(previous) => previous.last_offset.plus(1) == offset,
                    None => kept_in.is_some_and(|epoch| is_unchanged_since(partition, writer, epoch, offset)),
                }
            }
        }
    }
}

/// Returns whether the record before `end` is still the one that the log had there in the epoch `kept_in`, even if
/// retention has deleted it since.
///
/// Suppose that `end` is 100 and `kept_in` is 5. The answer depends on the epoch that the log now has for offset 99:
///
/// - Epoch 5: the record is unchanged, because an epoch has one leader, which writes each offset once.
/// - Epoch 6 or later: another leader has replaced the record.
/// - Epoch 4 or earlier, or unknown because retention has deleted it: the record is unchanged, unless the partition has
///   lost records in epoch 6 or later.
fn is_unchanged_since(partition: &Partition, writer: &Writer, kept_in: LeaderEpoch, end: Offset) -> bool {
    let metadata = writer.metadata();
    let record_epoch = end.0.checked_sub(1).and_then(|last| metadata.epochs.epoch_for_offset(Offset(last)));
    if let Some(record_epoch) = record_epoch
        && record_epoch >= kept_in
    {
        return record_epoch == kept_in;
    }
    let latest_loss_epoch = match &partition.inner.role {
        // The epoch of the latest unclean election, or of the latest loss that an operator has acknowledged.
        Some(role) => role.accepted_loss_epoch(),
        // Without replication, each epoch starts because records may have been lost.
        None => Some(metadata.epoch),
    };
    let may_have_lost_record = latest_loss_epoch.is_some_and(|loss_epoch| loss_epoch > kept_in);
    !may_have_lost_record
}
