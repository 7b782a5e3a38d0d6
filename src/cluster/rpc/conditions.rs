//! Conditional appends, with which an `Appender` requires its batch to start at a given offset: the encoding of the
//! conditions, and the leader's response if one is not met.
//!
//! If the log does not end at that offset, the batch may be a retry whose earlier attempt was written. The producer
//! state cannot always tell, because it can expire, and its snapshots keep only the last batch. The leader therefore
//! reads the committed batch at the expected offset. It responds with:
//!
//! - an acknowledgement, if that is an earlier attempt of the same batch;
//! - [`Error::AppendConflict`], if another producer wrote it;
//! - otherwise [`Error::LogEndOffsetMismatch`], which says only that this attempt wrote nothing.

use std::sync::Arc;

use crate::config::TimestampType;
use crate::directory::replica::Replica;
use crate::error::{Error, Result};
use crate::node::fetch::read_service::{PartitionQuery, ReadService};
use crate::node::produce::Acknowledgement;
use crate::partition::{AppendCondition, Partition, ReadOptions};
use crate::protocol::ProduceCondition;
use crate::record::header::BatchHeader;
use crate::types::{IsolationLevel, Offset};
use crate::util::mutants;

const TAKEOVER: i8 = 0;
const AT: i8 = 1;
const AFTER_OWN_BATCH: i8 = 2;

pub(crate) const fn encode_condition(condition: AppendCondition) -> ProduceCondition {
    let (kind, last_epoch) = match condition {
        AppendCondition::Takeover => (TAKEOVER, None),
        AppendCondition::At { last_epoch, .. } => (AT, last_epoch),
        AppendCondition::AfterOwnBatch { kept_in, .. } => (AFTER_OWN_BATCH, kept_in),
    };
    ProduceCondition { kind, offset: condition.offset(), last_epoch }
}

pub(super) fn decode_condition(condition: &ProduceCondition) -> Result<AppendCondition> {
    match (condition.kind, condition.offset) {
        (TAKEOVER, None) => Ok(AppendCondition::Takeover),
        (AT, Some(offset)) => Ok(AppendCondition::At { offset, last_epoch: condition.last_epoch }),
        (AFTER_OWN_BATCH, Some(offset)) => Ok(AppendCondition::AfterOwnBatch { offset, kept_in: condition.last_epoch }),
        _ => Err(Error::invalid_record("the leader does not know the condition of the batch")),
    }
}

/// A batch that this node has rejected, because its log does not end as the batch expects.
pub(super) struct Mismatch {
    pub(super) replica: Arc<Replica>,
    pub(super) query: PartitionQuery<()>,
    pub(super) header: BatchHeader,
    pub(super) expected: Offset,
    pub(super) actual: Offset,
}

impl Mismatch {
    /// Returns the result for the appender, once it is certain that no other leader would accept the batch.
    pub(super) async fn resolve(self, reads: &ReadService) -> Result<Acknowledgement> {
        let Self { expected, actual, .. } = self;
        let name = self.replica.partition().name().clone();
        let Ok(stored) = self.read_final_header(reads).await else {
            // The appender retries after this error, and knows that nothing was written.
            return Err(Error::NotLeader { partition: name });
        };
        match stored {
            Some(stored) if stored.producer_id() != self.header.producer_id() => {
                Err(Error::AppendConflict { partition: name, expected, log_end_offset: actual })
            }
            Some(stored) if self.is_duplicate_of(&stored) => {
                let has_append_time = stored.timestamp_type() == TimestampType::LogAppendTime;
                let append_time = if has_append_time { stored.max_timestamp() } else { None };
                Ok(Acknowledgement { base_offset: expected, append_time })
            }
            _ => Err(Error::LogEndOffsetMismatch { expected, actual }),
        }
    }

    fn is_duplicate_of(&self, stored: &BatchHeader) -> bool {
        mutants::inject!(CLUSTER_END_CHECKED_BEFORE_DUPLICATE, return false);
        mutants::inject!(CLUSTER_CONFLICT_AFTER_WRITE, return false);
        stored.base_offset() == self.expected
            && stored.producer_epoch() == self.header.producer_epoch()
            && stored.base_sequence() == self.header.base_sequence()
    }

    /// Returns the [`committed_header`] at the expected offset, once the end of the log is committed and confirmed.
    async fn read_final_header(&self, reads: &ReadService) -> Result<Option<BatchHeader>> {
        // Wait until the whole log is committed. Until then, the records at the expected offset could still be
        // truncated, and the appender could not read them.
        self.replica.committed(self.replica.partition().log_end_ticket()).await?;
        if self.expected >= self.actual {
            // The appender expects at least as many records as this log has, so it may have read from a newer leader.
            // Confirm that this node still leads.
            reads.confirm_end(self.query).await?;
        }
        let offset = self.expected;
        reads.submit(self.query, move |leader| committed_header(leader.partition(), offset)).await
    }
}

/// Returns the header of the committed batch that contains `offset`, or `None` if its writer is unknown.
///
/// Fails while the batch is only in the object store. The read starts a download, so that a retry finds it.
fn committed_header(partition: &Partition, offset: Offset) -> Result<Option<BatchHeader>> {
    let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted).max_bytes(1);
    let fetched = partition.try_read(offset, options).ok();
    let Some(header) = fetched.and_then(|fetched| Some(*fetched.batches().iter().next()?.header())) else {
        let is_remote = (partition.log_start_offset()..partition.local_log_start_offset()).contains(&offset);
        return if is_remote { Err(Error::timed_out()) } else { Ok(None) };
    };
    // An empty batch without a producer stands for records that are gone.
    let has_known_writer = header.record_count() > 0 || header.producer_id().is_some();
    Ok((header.base_offset() <= offset && has_known_writer).then_some(header))
}
