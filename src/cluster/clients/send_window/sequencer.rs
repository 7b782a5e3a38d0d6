//! Supplies the producer id, epoch and sequence numbers for one partition of a cluster.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use super::SendContext;
use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::runtime::executor::Task;
use crate::state_machine::ProducerIdentity;
use crate::types::{ProducerEpoch, ProducerId, Sequence};

pub(super) enum Sequencer {
    /// The producer is not idempotent, or has yet to send in its first transaction.
    Unused,
    Idempotent(NextSequence),
    Transactional(NextSequence),
    /// An idempotent producer can no longer use its id.
    NeedsId,
    AllocatingId(Task<Result<ProducerId>>),
}

/// The producer id, epoch and base sequence for the next batch.
pub(super) struct NextSequence {
    pub(super) producer: ProducerIdentity,
    pub(super) sequence: Sequence,
}

impl Sequencer {
    pub(super) const fn for_new_id(id: ProducerId) -> Self {
        Self::for_new_epoch(id, ProducerEpoch(0))
    }

    const fn for_new_epoch(id: ProducerId, epoch: ProducerEpoch) -> Self {
        Self::Idempotent(NextSequence { producer: ProducerIdentity { id, epoch }, sequence: Sequence(0) })
    }

    /// Returns the values for the next batch, or `None` if batches have no sequence. Takes the id and epoch from the
    /// open transaction, or allocates a new id if one is needed.
    pub(super) fn poll_next(
        &mut self,
        context: &SendContext,
        deadline: MonotonicTime,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<&mut NextSequence>>> {
        if let Some(transaction) = &context.options.transaction {
            let producer = transaction.prepare_send()?;
            if !matches!(self, Self::Transactional(next) if next.producer == producer) {
                *self = Self::Transactional(NextSequence { producer, sequence: Sequence(0) });
            }
        }
        if let Self::NeedsId = self {
            let ids = Arc::clone(&context.producer_ids);
            *self =
                Self::AllocatingId(context.executor.spawn(async move { ids.allocate_unused_async(deadline).await }));
        }
        if let Self::AllocatingId(task) = self {
            match ready!(Pin::new(task).poll(cx)) {
                Ok(id) => *self = Self::for_new_id(id),
                Err(error) => {
                    *self = Self::NeedsId;
                    return Poll::Ready(Err(error));
                }
            }
        }
        match self {
            Self::Idempotent(next) | Self::Transactional(next) => Poll::Ready(Ok(Some(next))),
            _ => Poll::Ready(Ok(None)),
        }
    }

    /// Bumps the producer epoch if `used` is still the current producer id and epoch. Does nothing for a transactional
    /// producer, which gets its new epoch when it aborts the transaction.
    pub(super) fn bump_epoch_if_current(&mut self, used: Option<ProducerIdentity>) {
        let Self::Idempotent(NextSequence { producer, .. }) = *self else { return };
        if used == Some(producer) {
            *self = match producer.epoch.0.checked_add(1) {
                Some(epoch) => Self::for_new_epoch(producer.id, ProducerEpoch(epoch)),
                None => Self::NeedsId,
            };
        }
    }

    /// Makes an idempotent producer allocate a new id for its next batch.
    pub(super) fn discard_id(&mut self) {
        if let Self::Idempotent(_) = self {
            *self = Self::NeedsId;
        }
    }
}
