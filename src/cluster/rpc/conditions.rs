//! The conditions of appenders' batches: their encoding, and the leader's response if one is not met.
//!
//! [`Error::LogEndOffsetMismatch`] says only that this attempt wrote nothing. An earlier one may have, because the
//! producer state that identifies a duplicate can expire or be deleted. [`Error::AppendConflict`] says that another
//! batch is committed in the batch's place.

use std::sync::Arc;

use crate::error::{ClusterError, Error, Result};
use crate::log::fetch::read_service::{PartitionQuery, ReadService};
use crate::log::replica::Replica;
use crate::partition::{AppendCondition, Partition, ReadOptions};
use crate::protocol::ProduceCondition;
use crate::types::{IsolationLevel, Offset, ProducerId};

const FENCE: i8 = 0;
const AT: i8 = 1;
const AFTER_OWN_BATCH: i8 = 2;

pub(crate) const fn encode_condition(condition: AppendCondition) -> ProduceCondition {
    let (kind, last_epoch) = match condition {
        AppendCondition::Fence => (FENCE, None),
        AppendCondition::At { last_epoch, .. } => (AT, last_epoch),
        AppendCondition::AfterOwnBatch { .. } => (AFTER_OWN_BATCH, None),
    };
    ProduceCondition { kind, offset: condition.offset(), last_epoch }
}

pub(super) fn decode_condition(condition: &ProduceCondition) -> Result<AppendCondition> {
    match (condition.kind, condition.offset) {
        (FENCE, None) => Ok(AppendCondition::Fence),
        (AT, Some(offset)) => Ok(AppendCondition::At { offset, last_epoch: condition.last_epoch }),
        (AFTER_OWN_BATCH, Some(offset)) => Ok(AppendCondition::AfterOwnBatch { offset }),
        _ => Err(Error::invalid_record("the leader does not know the condition of the batch")),
    }
}

/// A batch that this node has rejected, because its log does not end as the batch expects.
pub(super) struct Mismatch {
    pub(super) replica: Arc<Replica>,
    pub(super) query: PartitionQuery<()>,
    pub(super) producer_id: Option<ProducerId>,
    pub(super) expected: Offset,
    pub(super) actual: Offset,
}

impl Mismatch {
    /// Returns the error for the appender, once it is certain that no other leader would accept the batch.
    pub(super) async fn into_error(self, reads: &ReadService) -> Error {
        let Self { producer_id, expected, actual, .. } = self;
        let partition = self.replica.partition().clone();
        let name = partition.name().clone();
        if self.confirm(reads).await.is_err() {
            // The appender retries after this error, and knows that nothing was written.
            return Error::Cluster(ClusterError::NotLeader { partition: name });
        }
        let is_taken = reads.executor().run_scan(move || is_taken_by_another(&partition, expected, producer_id)).await;
        if is_taken {
            Error::AppendConflict { partition: name, expected, log_end_offset: actual }
        } else {
            Error::LogEndOffsetMismatch { expected, actual }
        }
    }

    async fn confirm(&self, reads: &ReadService) -> Result<()> {
        // The records that are in the way could still be truncated, and the appender could not read them yet.
        self.replica.committed(self.replica.partition().log_end_ticket()).await?;
        if self.expected >= self.actual {
            // The appender may have read from a newer leader.
            reads.confirm_end(self.query).await?;
        }
        Ok(())
    }
}

/// Returns `true` if `offset` belongs to a committed batch of another producer, and `false` if that is unknown.
fn is_taken_by_another(partition: &Partition, offset: Offset, producer_id: Option<ProducerId>) -> bool {
    let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted).max_bytes(1);
    let Ok(fetched) = partition.try_read(offset, options) else { return false };
    let Some(batch) = fetched.batches().iter().next() else { return false };
    let header = batch.header();
    // An empty batch without a producer stands for records that are gone.
    let has_known_writer = header.record_count() > 0 || header.producer_id().is_some();
    header.base_offset() <= offset && has_known_writer && header.producer_id() != producer_id
}
