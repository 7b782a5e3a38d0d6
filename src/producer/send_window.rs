//! Decides when to send, retry and fail the batches for one partition of a cluster.
//!
//! Batches complete in order. The oldest is the *head*, and a batch sent after it is *pipelined*. A batch is
//! *in doubt* once an attempt may have written it.
//!
//! These rules prevent duplicates and reordering:
//!
//! - A batch in doubt keeps its producer id, epoch and sequence. If the leader rejects those values, the batch fails.
//!   If the producer is not idempotent, a batch in doubt fails without a retry.
//! - Batches are pipelined only after an acknowledgement in the same leader epoch and producer epoch, because a
//!   partition accepts any first sequence from an unknown producer. Before that acknowledgement, a later batch could
//!   therefore overtake the head undetected.
//! - An error of a pipelined attempt is never final, because the cause may be a missing predecessor.
//! - After a batch fails, later batches restart at sequence 0 in a new producer epoch, which fences the failed batch
//!   (KIP-360). The sequence also restarts if the leader lacks earlier batches, which can happen after a leader change
//!   with [`Acks::Leader`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use super::buffer_pool::Buffer;
use super::context::ProducerContext;
use crate::clock::MonotonicTime;
use crate::error::{Error, ErrorKind, Result};
use crate::mutants::{self, CLUSTER_RETRY_WITH_NEW_SEQUENCE};
use crate::node::executor::BoxFuture;
use crate::node::produce::{Acknowledgement, Attempt, Destination};
use crate::node::router::{Backoff, Leader, is_routing_error};
use crate::state_machine::ProducerIdentity;
use crate::types::{Acks, LeaderEpoch, NodeId, ProducerEpoch, ProducerId, Sequence, TopicId, TopicPartition};

/// The maximum number of batches in flight. A leader deduplicates only this many recent batches of each producer.
const MAX_IN_FLIGHT: usize = 5;
/// The number of send rounds after which a poll yields, so that a long backlog does not starve other tasks.
const MAX_ROUNDS_PER_POLL: usize = 16;

/// Receives the final result of a batch.
pub(super) type Callback = Box<dyn FnOnce(Result<Acknowledgement>) + Send>;

/// The closed batches of one partition that have no final result.
pub(super) struct SendWindow {
    context: Arc<ProducerContext>,
    topic_id: TopicId,
    partition: TopicPartition,
    batches: VecDeque<Batch>,
    completed_count: u64,
    /// The current identity and its next sequence. `None` without idempotence, or while a new producer id is needed.
    next_sequence: Option<(ProducerIdentity, Sequence)>,
    /// The pending allocation of a new producer id.
    new_producer_id: Option<BoxFuture<'static, Result<ProducerId>>>,
    leader: Option<(NodeId, LeaderEpoch)>,
    /// The leader epoch and producer identity of the latest acknowledged batch. Batches are pipelined only while these
    /// are current. Cleared when the head fails.
    last_acknowledged: Option<(LeaderEpoch, ProducerIdentity)>,
    /// The outstanding request of an expired batch that a new producer epoch cannot fence. It must finish before the
    /// next batch is sent, or the two could be reordered.
    expired_attempt: Option<Attempt>,
    backoff: Backoff,
    retry_at: Option<MonotonicTime>,
    /// The latest reason for a retry, until a batch is acknowledged or the leader changes.
    last_error: Option<Error>,
}

struct Batch {
    buffer: Buffer,
    deadline: MonotonicTime,
    on_complete: Callback,
    /// The producer id and epoch under which the batch's sequence was assigned. `None` if it has no sequence.
    producer: Option<ProducerIdentity>,
    is_in_doubt: bool,
    progress: Progress,
}

enum Progress {
    Queued,
    InFlight {
        attempt: Attempt,
        epoch: LeaderEpoch,
        is_pipelined: bool,
    },
    Acknowledged(Acknowledgement, LeaderEpoch),
    /// A pipelined attempt failed. The batch is queued again when the head completes.
    AwaitingHead,
    /// An attempt that was not pipelined failed. The error determines whether the batch is retried.
    Rejected(Error),
}

impl SendWindow {
    pub(super) fn new(context: &Arc<ProducerContext>, topic_id: TopicId, partition: TopicPartition) -> Self {
        Self {
            context: Arc::clone(context),
            topic_id,
            partition,
            batches: VecDeque::new(),
            completed_count: 0,
            next_sequence: context.producer_id.map(first_sequence),
            new_producer_id: None,
            leader: None,
            last_acknowledged: None,
            expired_attempt: None,
            backoff: context.node.router().backoff(),
            retry_at: None,
            last_error: None,
        }
    }

    pub(super) fn push(&mut self, buffer: Buffer, deadline: MonotonicTime, on_complete: Callback) {
        let progress = Progress::Queued;
        self.batches.push_back(Batch { buffer, deadline, on_complete, producer: None, is_in_doubt: false, progress });
    }

    /// Returns the number of batches pushed so far.
    pub(super) fn pushed_count(&self) -> u64 {
        self.completed_count + self.batches.len() as u64
    }

    /// Returns the number of batches completed so far.
    pub(super) const fn completed_count(&self) -> u64 {
        self.completed_count
    }

    /// Returns `true` if the newest batch is waiting to be sent or resent.
    pub(super) fn has_backlog(&self) -> bool {
        self.batches.back().is_some_and(|batch| matches!(batch.progress, Progress::Queued | Progress::AwaitingHead))
    }

    /// Returns the time at which [`Self::poll`] must next be called, or `None` if there are no batches.
    pub(super) fn deadline(&self) -> Option<MonotonicTime> {
        let expiry = self.batches.front()?.deadline;
        Some(self.retry_at.map_or(expiry, |retry_at| retry_at.min(expiry)))
    }

    /// Makes all progress that is possible now. It must also be called when the metadata changes.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) {
        let now = self.context.node.clock().monotonic();
        self.batches.iter_mut().take(MAX_IN_FLIGHT).for_each(|batch| batch.poll(cx));
        while self.process_head(now) {}
        let leader = match self.find_leader() {
            Ok(leader) => leader,
            Err(error) => return self.fail_all(&error),
        };
        self.set_leader(leader.as_ref().map(|leader| (leader.node, leader.epoch)));
        self.retry_at.take_if(|retry_at| *retry_at <= now);
        for _ in 0..MAX_ROUNDS_PER_POLL {
            while self.process_head(now) {}
            if let Some(leader) = &leader {
                self.send_queued(leader, cx);
            }
            if !self.process_head(now) {
                return;
            }
        }
        cx.waker().wake_by_ref();
    }

    /// Completes all batches, with `error` unless they are acknowledged.
    pub(super) fn fail_all(&mut self, error: &Error) {
        while let Some(head) = self.batches.front() {
            match head.progress {
                Progress::Acknowledged(acknowledgement, _) => self.complete_head(Ok(acknowledgement)),
                _ => self.fail_head(error.clone()),
            }
        }
    }

    fn find_leader(&self) -> Result<Option<Leader>> {
        self.context.node.check_open()?;
        match Leader::find(self.context.node.local_topics(), self.topic_id, self.partition.partition) {
            Ok(leader) => Ok(Some(leader)),
            Err(Error::LeaderNotAvailable { .. }) => Ok(None),
            Err(_) => Err(Error::UnknownTopic { name: self.partition.topic.clone() }),
        }
    }

    /// Records the current leader, and abandons the attempts sent to a previous one. Those batches are then in doubt.
    /// Abandoning the attempts is safe, because they carry an outdated leader epoch, which the new leader rejects.
    fn set_leader(&mut self, leader: Option<(NodeId, LeaderEpoch)>) {
        let previous = std::mem::replace(&mut self.leader, leader);
        if previous == leader {
            return;
        }
        self.reset_retries();
        self.expired_attempt = None;
        if previous.map(|(node, _)| node) == leader.map(|(node, _)| node) {
            return;
        }
        for batch in self.batches.iter_mut().take(MAX_IN_FLIGHT) {
            batch.progress = match batch.progress {
                Progress::InFlight { .. } if batch.producer.is_none() => {
                    Progress::Rejected(Error::LeadershipLost { partition: self.partition.clone() })
                }
                Progress::InFlight { .. } => Progress::Queued,
                // Only the previous leader acknowledged this batch, so the new leader may lack it.
                Progress::Acknowledged(..) if self.context.config.acks != Acks::All => Progress::Queued,
                _ => continue,
            };
            batch.is_in_doubt = true;
        }
    }

    /// Handles the result or the expiry of the head. Returns `false` if there is neither.
    fn process_head(&mut self, now: MonotonicTime) -> bool {
        let Some(head) = self.batches.front_mut() else { return false };
        match std::mem::replace(&mut head.progress, Progress::Queued) {
            Progress::Acknowledged(acknowledgement, epoch) => {
                self.last_acknowledged = head.producer.map(|producer| (epoch, producer));
                self.reset_retries();
                self.complete_head(Ok(acknowledgement));
            }
            Progress::Rejected(error) => self.on_rejection(error, now),
            Progress::AwaitingHead => {}
            progress if now < head.deadline => {
                head.progress = progress;
                return false;
            }
            progress => {
                if let Progress::InFlight { attempt, .. } = progress {
                    head.is_in_doubt = true;
                    // A new epoch cannot fence the batch if it has no producer id, or if the epochs of that id are
                    // exhausted.
                    if head.producer.is_none_or(|producer| producer.epoch.0 == i16::MAX) {
                        self.expired_attempt = Some(attempt);
                    }
                }
                let is_outcome_unknown = head.is_in_doubt;
                self.fail_head(self.timeout_error(is_outcome_unknown));
            }
        }
        true
    }

    fn timeout_error(&self, is_outcome_unknown: bool) -> Error {
        let cause = self.last_error.clone().unwrap_or_else(|| match self.leader {
            Some((node, _)) if node == self.context.node.env().node_id() => Error::TimedOut,
            Some((node, _)) => Error::RequestTimedOut { node },
            None => Error::LeaderNotAvailable { partition: self.partition.clone() },
        });
        Error::DeliveryTimedOut { partition: self.partition.clone(), is_outcome_unknown, cause: Arc::new(cause) }
    }

    /// Handles a failed attempt of the head, by either scheduling a retry or failing the batch.
    fn on_rejection(&mut self, error: Error, now: MonotonicTime) {
        let Some(&Batch { producer, is_in_doubt, .. }) = self.batches.front() else { return };
        let can_renumber = self.context.producer_id.is_some() && !is_in_doubt;
        match error {
            Error::OutOfOrderSequence { .. } if can_renumber => self.bump_epoch_if_current(producer),
            // Another writer is using the producer id, so allocate a new id before the retry.
            Error::ProducerFenced { .. } | Error::InvalidTransactionState(_) if can_renumber => {
                self.next_sequence = None;
            }
            _ if is_retriable(&error) && (producer.is_some() || !is_in_doubt) => {}
            _ if is_in_doubt && !ends_transaction(&self.context, &error) => {
                let partition = self.partition.clone();
                return self.fail_head(Error::DeliveryUnknown { partition, cause: Arc::new(error) });
            }
            _ => return self.fail_head(error),
        }
        self.last_acknowledged = None;
        self.retry_at = Some(now.after(self.backoff.next_delay()));
        self.last_error = Some(error);
    }

    fn reset_retries(&mut self) {
        self.backoff.reset();
        (self.retry_at, self.last_error) = (None, None);
    }

    fn fail_head(&mut self, error: Error) {
        self.last_acknowledged = None;
        self.bump_epoch_if_current(self.batches.front().and_then(|head| head.producer));
        self.complete_head(Err(error));
    }

    fn complete_head(&mut self, result: Result<Acknowledgement>) {
        let Some(Batch { buffer, on_complete, .. }) = self.batches.pop_front() else { return };
        self.completed_count += 1;
        for batch in
            self.batches.iter_mut().take(MAX_IN_FLIGHT).filter(|batch| matches!(batch.progress, Progress::AwaitingHead))
        {
            batch.progress = Progress::Queued;
        }
        drop(buffer);
        on_complete(result);
    }

    /// Bumps the producer epoch if `used` is still the current identity. A transactional producer gets its new epoch
    /// from the abort instead.
    fn bump_epoch_if_current(&mut self, used: Option<ProducerIdentity>) {
        if let Some((current, _)) = self.next_sequence
            && used == Some(current)
            && self.context.txn_manager.is_none()
        {
            let epoch = current.epoch.0.checked_add(1).map(ProducerEpoch);
            self.next_sequence = epoch.map(|epoch| (ProducerIdentity { epoch, ..current }, Sequence(0)));
        }
    }

    fn send_queued(&mut self, leader: &Leader, cx: &mut Context<'_>) {
        self.expired_attempt.take_if(|attempt| attempt.as_mut().poll(cx).is_ready());
        if self.retry_at.is_some() || self.expired_attempt.is_some() {
            return;
        }
        let acknowledged_producer =
            self.last_acknowledged.filter(|(epoch, _)| *epoch == leader.epoch).map(|(_, producer)| producer);
        for index in 0..self.batches.len().min(MAX_IN_FLIGHT) {
            if matches!(self.batches[index].progress, Progress::Queued) {
                match self.poll_identity(self.batches[index].deadline, cx) {
                    Poll::Ready(Ok(())) => self.batches[index].assign_sequence(&mut self.next_sequence),
                    Poll::Ready(Err(error)) if index == 0 => self.batches[0].progress = Progress::Rejected(error),
                    _ => return,
                }
            }
            let (batch, is_pipelined) = (&mut self.batches[index], index > 0);
            let can_pipeline = acknowledged_producer.is_some() && batch.producer == acknowledged_producer;
            if matches!(batch.progress, Progress::Queued) && (can_pipeline || !is_pipelined) {
                let (topic_id, partition) = (self.topic_id, self.partition.partition);
                let to = Destination { topic_id, partition, leader, is_pipelined, is_retry: batch.is_in_doubt };
                let attempt = self.context.client.send(to, &mut batch.buffer.builder);
                batch.progress = Progress::InFlight { attempt, epoch: leader.epoch, is_pipelined };
                batch.poll(cx);
            }
            if !can_pipeline || !matches!(batch.progress, Progress::InFlight { .. } | Progress::Acknowledged(..)) {
                return;
            }
        }
    }

    /// Updates `self.next_sequence` from the open transaction, or with a new producer id if one is needed.
    fn poll_identity(&mut self, deadline: MonotonicTime, cx: &mut Context<'_>) -> Poll<Result<()>> {
        if let Some(txn_manager) = &self.context.txn_manager {
            let producer = txn_manager.prepare_implicit_add()?;
            self.next_sequence =
                self.next_sequence.filter(|(current, _)| *current == producer).or(Some((producer, Sequence(0))));
        } else if self.context.producer_id.is_some() && self.next_sequence.is_none() {
            let ids = Arc::clone(self.context.node.producer_ids());
            let executor = self.context.node.scheduler().executor();
            let allocate = || Box::pin(executor.spawn(async move { ids.allocate_async(deadline).await })) as _;
            let id = ready!(self.new_producer_id.get_or_insert_with(allocate).as_mut().poll(cx));
            self.new_producer_id = None;
            self.next_sequence = Some(first_sequence(id?));
        }
        Poll::Ready(Ok(()))
    }
}

impl Batch {
    /// Numbers the batch from `next_sequence`. A batch keeps its existing sequence if it is in doubt, or if the
    /// producer id and epoch have not changed.
    fn assign_sequence(&mut self, next_sequence: &mut Option<(ProducerIdentity, Sequence)>) {
        let Some((producer, sequence)) = next_sequence else { return };
        let keeps_sequence = self.is_in_doubt || self.producer == Some(*producer);
        if !keeps_sequence || (self.is_in_doubt && mutants::is_enabled(CLUSTER_RETRY_WITH_NEW_SEQUENCE)) {
            self.producer = Some(*producer);
            self.buffer.builder.producer(producer.id, producer.epoch, *sequence);
            // A batch has fewer than 2^31 records.
            *sequence = sequence.plus(u32::try_from(self.buffer.builder.len()).unwrap_or(u32::MAX));
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) {
        let Progress::InFlight { attempt, epoch, is_pipelined } = &mut self.progress else { return };
        self.progress = match attempt.as_mut().poll(cx) {
            Poll::Pending => return,
            Poll::Ready(Ok(acknowledgement)) => Progress::Acknowledged(acknowledgement, *epoch),
            Poll::Ready(Err(error)) => {
                self.is_in_doubt |= may_have_been_written(&error);
                if *is_pipelined { Progress::AwaitingHead } else { Progress::Rejected(error) }
            }
        };
    }
}

const fn first_sequence(id: ProducerId) -> (ProducerIdentity, Sequence) {
    (ProducerIdentity { id, epoch: ProducerEpoch(0) }, Sequence(0))
}

/// Returns `true` if a retry may succeed. A replica that is poisoned, closed or cannot write loses its leadership, so
/// its errors are retriable too.
fn is_retriable(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Retriable | ErrorKind::Poisoned)
        || is_routing_error(error)
        || matches!(error, Error::Closed { .. } | Error::Io { .. })
}

/// Returns `true` if `error` means that the transaction cannot commit, so the batch's outcome no longer matters.
const fn ends_transaction(context: &ProducerContext, error: &Error) -> bool {
    context.txn_manager.is_some()
        && matches!(
            error,
            Error::ProducerFenced { .. }
                | Error::InvalidProducerIdMapping { .. }
                | Error::TransactionAborted
                | Error::TransactionAbortable { .. }
                | Error::TransactionTimedOut { .. }
        )
}

/// Returns `true` for the errors that can occur during or after an append.
const fn may_have_been_written(error: &Error) -> bool {
    matches!(
        error,
        Error::LeadershipLost { .. }
            | Error::NotEnoughReplicasAfterAppend { .. }
            | Error::RequestTimedOut { .. }
            | Error::TimedOut
            | Error::NodeUnavailable { .. }
            | Error::Closed { .. }
            | Error::Poisoned { .. }
            | Error::PolicyViolation(_)
            | Error::InvalidRequest { .. }
            | Error::InconsistentClusterId { .. }
            | Error::UnsupportedProtocol { .. }
            | Error::Remote { .. }
            | Error::Internal(_)
    )
}
