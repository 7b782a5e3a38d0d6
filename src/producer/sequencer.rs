//! Assigns sequence numbers to an idempotent producer's batches in one partition of a standalone log (KIP-98).
//!
//! A batch gets its sequence under the lock that serializes the producer's sends to the partition, immediately before
//! it is appended. Sequence order therefore matches append order, and the partition can detect duplicates and gaps.
//!
//! After a failed append, the next sequence depends on the error:
//!
//! - If the log is unchanged, the sequence is reused.
//! - After [`Error::Poisoned`], the sequence advances, because the batch may have been written.
//! - After [`Error::OutOfOrderSequence`] or another producer state mismatch, the batch was not written. It is
//!   retried at sequence 0, with a producer id that the partition has never seen.
//!
//! A mismatch has two possible causes. Reopening or truncating the partition may have removed earlier batches of this
//! producer. The application then got an error for those batches, unless it never checked their results. Or the
//! partition may have been copied from a log in which another producer used the same id.
//!
//! As a result, records are never duplicated, reordered, or lost without an error. Only a partition that a failed
//! write or sync has poisoned needs intervention, through
//! [`Log::reopen_partition`](crate::Log::reopen_partition).

use crate::error::{Error, Result};
use crate::node::Node;
use crate::node::produce::StandaloneLeader;
use crate::partition::AppendInfo;
use crate::record::builder::BatchBuilder;
use crate::types::{ProducerEpoch, ProducerId, Sequence};

#[derive(Clone, Copy, Debug)]
pub(super) struct Sequencer {
    producer_id: ProducerId,
    next_sequence: Sequence,
}

/// The error message for a new batch that the partition reports as a duplicate. That can happen only if another writer
/// is using this producer's id.
const UNEXPECTED_DUPLICATE: &str = "another writer has already used this producer id and sequence";

/// In a standalone log, a non-transactional producer never bumps its epoch.
const EPOCH: ProducerEpoch = ProducerEpoch(0);

impl Sequencer {
    /// Starts at sequence 0. Allocates a different id if the partition already has state for `producer_id`.
    pub(super) fn new(producer_id: ProducerId, node: &Node, leader: &StandaloneLeader) -> Result<Self> {
        let mut producer_id = producer_id;
        while leader.has_producer(producer_id) {
            producer_id = node.producer_ids().allocate(node.env().api_deadline())?;
        }
        Ok(Self { producer_id, next_sequence: Sequence(0) })
    }

    /// Assigns the next sequence to a batch and writes it with `append`.
    pub(super) fn append<'p>(
        &mut self,
        node: &Node,
        leader: &'p StandaloneLeader,
        builder: &mut BatchBuilder,
        append: impl Fn(&mut BatchBuilder) -> Result<AppendInfo<'p>>,
    ) -> Result<AppendInfo<'p>> {
        let base_sequence = self.assign_sequence(builder);
        match append(builder) {
            Ok(appended) if appended.duplicate => {
                self.next_sequence = base_sequence;
                Err(Error::InvalidRecord { reason: UNEXPECTED_DUPLICATE })
            }
            Ok(appended) => Ok(appended),
            Err(error) if is_producer_state_mismatch(&error) => {
                let new_producer_id = node.producer_ids().allocate(node.env().api_deadline())?;
                *self = Self::new(new_producer_id, node, leader)?;
                self.append(node, leader, builder, append)
            }
            // The batch may have been written, so its sequence is not reused.
            Err(error @ Error::Poisoned { .. }) => Err(error),
            Err(error) => {
                self.next_sequence = base_sequence;
                Err(error)
            }
        }
    }

    /// Sets and returns the batch's base sequence. The counter advances immediately, because an append that panics may
    /// have written the batch.
    fn assign_sequence(&mut self, builder: &mut BatchBuilder) -> Sequence {
        let base_sequence = self.next_sequence;
        builder.set_producer(self.producer_id, EPOCH, base_sequence);
        // A batch has fewer than 2^31 records.
        let record_count = u32::try_from(builder.len()).unwrap_or(u32::MAX);
        self.next_sequence = base_sequence.plus(record_count);
        base_sequence
    }
}

/// Returns `true` if the partition's state for this producer id disagrees with the producer's.
fn is_producer_state_mismatch(error: &Error) -> bool {
    matches!(
        error,
        Error::OutOfOrderSequence { .. } | Error::ProducerFenced { .. } | Error::InvalidTransactionState { .. }
    )
}
