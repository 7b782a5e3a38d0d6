//! Decides when to send, retry and fail the batches for one partition of a cluster.
//!
//! Batches complete in order. The oldest is the *head*. A later batch that is sent before the head has completed is
//! *pipelined*. A batch is *in doubt* once an attempt to send it may have written it to the leader's log.
//!
//! An *appender* is a producer whose batches are *conditional*: each is written only if the log ends as the batch
//! expects. To *renumber* a batch is to give it a new producer id or epoch, and a new sequence.
//!
//! These rules prevent duplicates and reordering:
//!
//! - A batch in doubt keeps its producer id, epoch and sequence. If the leader rejects those values, the batch fails.
//!   If the producer is not idempotent, a batch in doubt fails without a retry.
//! - A batch in doubt is sent with its age. The leader rejects it if the leader's state for the producer may have
//!   expired in that time, because it could then no longer recognize a duplicate.
//! - Batches are pipelined only after an acknowledgement in the same leader epoch and producer epoch, because a
//!   partition accepts any first sequence from an unknown producer. Before that acknowledgement, a later batch could
//!   therefore overtake the head undetected. Suppose that the batch with sequence 0 is lost on the way, and that the
//!   one with sequence 10 arrives. A leader that does not know the producer would append it first.
//! - An error of a pipelined attempt is never final, because the cause may be a missing predecessor.
//! - After a batch fails, later batches restart at sequence 0 in a new producer epoch, which fences the failed batch
//!   (KIP-360). The sequence also restarts if the leader lacks earlier batches, which can happen after a leader change
//!   with [`Acks::Leader`].
//! - An appender's batches are never renumbered. After one fails, the later ones fail with the same error. That error
//!   is true of them too, because none can be written without its predecessor.

mod retries;
mod sequencer;

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use self::retries::{FirstAttempt, Retries, ends_transaction, may_have_been_written, may_succeed_on_retry};
use self::sequencer::{NextSequence, Sequencer};
use super::flow_control::{FlowControl, PartitionFlow, TrackedAttempt};
use super::produce::{Destination, ProduceClient};
use crate::clock::MonotonicTime;
use crate::controller::producer_ids::ProducerIdManager;
use crate::directory::leader::Leader;
use crate::directory::local_topics::LocalTopics;
use crate::error::{Error, OtherError, Result, TimeoutReason};
use crate::node::produce::{Acknowledgement, ClosedBatch, MAX_IN_FLIGHT, NetworkLoad, Readiness, SenderOptions};
use crate::runtime::environment::Environment;
use crate::runtime::executor::Executor;
use crate::runtime::next_deadline::earlier;
use crate::state_machine::ProducerIdentity;
use crate::types::{Acks, LeaderEpoch, NodeId, TopicId, TopicPartition};
use crate::util::mutants;

/// The number of send rounds after which a poll yields, so that a long backlog does not starve other tasks.
const MAX_ROUNDS_PER_POLL: usize = 16;

/// The state that the send windows of one producer share.
pub(crate) struct SendContext {
    pub(crate) env: Arc<Environment>,
    pub(crate) executor: Arc<Executor>,
    pub(crate) topics: Arc<LocalTopics>,
    pub(crate) producer_ids: Arc<ProducerIdManager>,
    pub(crate) flow_control: Arc<FlowControl>,
    pub(crate) client: ProduceClient,
    pub(crate) options: SenderOptions,
}

/// The batches of one partition that accept no more records, and that have no final result yet.
pub(super) struct SendWindow {
    context: Arc<SendContext>,
    flow: PartitionFlow,
    topic_id: TopicId,
    partition: TopicPartition,
    batches: VecDeque<Batch>,
    completed_count: u64,
    sequencer: Sequencer,
    leader: Option<LeaderAndEpoch>,
    /// The leader epoch and producer identity of the latest acknowledged batch. Batches are pipelined only while these
    /// are current. Cleared when the head fails.
    last_acknowledged: Option<LastAcknowledged>,
    /// The leader epoch of the latest acknowledgement. An appender's condition includes it, to tell the leader in which
    /// epoch the previous batch was written. An appender ends at its first failure, so for an appender the latest
    /// acknowledgement always belongs to the batch before the head.
    acknowledged_epoch: Option<LeaderEpoch>,
    /// The outstanding request of an expired batch that a new producer epoch cannot fence. It must finish before the
    /// next batch is sent, or the two could be reordered.
    expired_attempt: Option<TrackedAttempt>,
    retries: Retries,
    /// The error of the batch that has ended an appender.
    final_error: Option<Error>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct LeaderAndEpoch {
    node: NodeId,
    epoch: LeaderEpoch,
}

#[derive(Clone, Copy)]
struct LastAcknowledged {
    leader_epoch: LeaderEpoch,
    producer: ProducerIdentity,
    /// The time from sending the batch to its acknowledgement.
    latency: Duration,
}

struct Batch {
    records: Box<dyn ClosedBatch>,
    deadline: MonotonicTime,
    /// The producer id and epoch under which the batch's sequence was assigned. `None` if it has no sequence.
    producer: Option<ProducerIdentity>,
    /// The first attempt that may have written the batch, or else the latest attempt.
    first_attempt: Option<FirstAttempt>,
    is_in_doubt: bool,
    progress: Progress,
}

enum Progress {
    Queued,
    InFlight {
        attempt: TrackedAttempt,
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
    pub(super) fn new(context: &Arc<SendContext>, topic_id: TopicId, partition: TopicPartition) -> Self {
        Self {
            context: Arc::clone(context),
            flow: PartitionFlow::new(&context.flow_control, topic_id, partition.partition, context.options.acks),
            topic_id,
            partition,
            batches: VecDeque::new(),
            completed_count: 0,
            sequencer: context.options.producer_id.map_or(Sequencer::Unused, Sequencer::for_new_id),
            leader: None,
            last_acknowledged: None,
            acknowledged_epoch: None,
            expired_attempt: None,
            retries: Retries::new(context.env.backoff()),
            final_error: None,
        }
    }

    pub(super) fn push(&mut self, mut records: Box<dyn ClosedBatch>, deadline: MonotonicTime) {
        self.flow.push_batch(records.builder().size_bytes());
        let progress = Progress::Queued;
        self.batches.push_back(Batch {
            records,
            deadline,
            producer: None,
            first_attempt: None,
            is_in_doubt: false,
            progress,
        });
    }

    /// Returns the number of batches completed so far.
    pub(super) const fn completed_count(&self) -> u64 {
        self.completed_count
    }

    pub(super) fn pending_records(&mut self) -> usize {
        self.batches.iter_mut().map(|batch| batch.records.builder().len()).sum()
    }

    pub(super) fn readiness(&self) -> Readiness {
        let Some(newest) = self.batches.back() else { return Readiness::Idle };
        let has_room = self.batches.len() < MAX_IN_FLIGHT && newest.is_sent();
        match self.acknowledged_by_leader() {
            Some(last) if has_room && newest.producer == Some(last.producer) => {
                Readiness::CanPipeline { latency: last.latency }
            }
            _ => Readiness::Blocked,
        }
    }

    /// Returns the latest acknowledgement, if it is from the current leader epoch.
    fn acknowledged_by_leader(&self) -> Option<LastAcknowledged> {
        let leader = self.leader?;
        self.last_acknowledged.filter(|last| last.leader_epoch == leader.epoch)
    }

    /// Returns `true` if batches wait for the network, rather than for a retry, and more would only wait longer.
    pub(super) fn is_overloaded(&self) -> bool {
        let has_backlog = self.batches.back().is_some_and(|newest| !newest.is_sent());
        has_backlog && self.retries.last_error.is_none() && self.flow.is_overloaded()
    }

    pub(super) fn network_load(&self) -> NetworkLoad {
        NetworkLoad { is_overloaded: self.is_overloaded(), max_batch_bytes: self.flow.max_batch_bytes() }
    }

    /// Returns the time at which [`Self::poll`] must next be called, or `None` if there are no batches.
    pub(super) fn deadline(&self) -> Option<MonotonicTime> {
        let expiry = self.batches.front()?.deadline;
        earlier(self.retries.paused_until, Some(expiry))
    }

    /// Makes all progress that is possible now. It must also be called when the metadata changes.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) {
        let now = self.context.executor.now();
        for batch in self.batches.iter_mut().take(MAX_IN_FLIGHT) {
            batch.poll(cx);
        }
        // Handle the results first, because a change of leader below would put their batches in doubt.
        self.process_ready_batches(now);
        if self.batches.is_empty() {
            return;
        }

        self.flow.refresh_path();
        let leader = match self.find_leader() {
            Ok(leader) => leader,
            Err(error) => {
                self.fail_all(&error);
                return;
            }
        };
        self.set_leader(leader.as_ref().map(|leader| LeaderAndEpoch { node: leader.node, epoch: leader.epoch }));
        if leader.is_none() {
            self.retries.log_election(&self.context.env, &self.partition);
        }
        if self.retries.paused_until.is_some_and(|retry_at| retry_at <= now) {
            self.retries.paused_until = None;
        }

        for _ in 0..MAX_ROUNDS_PER_POLL {
            self.process_ready_batches(now);
            if let Some(leader) = &leader {
                self.send_queued(leader, cx);
            }
            // A leader on this node can reject a batch at once, which makes room for another round.
            if !self.is_head_ready(now) {
                return;
            }
            self.process_head(now);
        }
        cx.waker().wake_by_ref();
    }

    /// Completes all batches, with `error` unless they are acknowledged.
    pub(super) fn fail_all(&mut self, error: &Error) {
        while let Some(head) = self.batches.front() {
            match head.progress {
                Progress::Acknowledged(acknowledgement, _) => self.complete_head(Ok(acknowledgement)),
                Progress::Queued if !head.is_in_doubt => self.fail_head(error.clone()),
                _ => self.fail_head(error.clone().after_append(self.partition.clone())),
            }
        }
    }

    fn find_leader(&self) -> Result<Option<Leader>> {
        self.context.env.check_open()?;
        match Leader::find(&self.context.topics, self.topic_id, self.partition.partition) {
            Ok(leader) => Ok(Some(leader)),
            Err(Error::LeaderNotAvailable { .. }) => Ok(None),
            Err(_) => Err(Error::UnknownTopic { name: self.partition.topic.clone() }),
        }
    }

    /// Records the current leader, and abandons the attempts sent to a previous one. Those batches are then in doubt.
    /// Abandoning the attempts is safe, because they carry an outdated leader epoch, which the new leader rejects.
    fn set_leader(&mut self, leader: Option<LeaderAndEpoch>) {
        let previous = std::mem::replace(&mut self.leader, leader);
        if previous == leader {
            return;
        }
        self.retries = Retries::new(self.context.env.backoff());
        self.expired_attempt = None;
        let is_same_node = previous.map(|previous| previous.node) == leader.map(|leader| leader.node);
        // If only the leader epoch has changed, the attempts in flight went to the right node, so keep them.
        if is_same_node {
            return;
        }
        for batch in self.batches.iter_mut().take(MAX_IN_FLIGHT) {
            batch.progress = match batch.progress {
                // Without a sequence, sending the batch again could duplicate it.
                Progress::InFlight { .. } if batch.producer.is_none() => {
                    Progress::Rejected(Error::Other(OtherError::LeadershipLost { partition: self.partition.clone() }))
                }
                Progress::InFlight { .. } => Progress::Queued,
                // Only the previous leader acknowledged this batch, so the new leader may lack it.
                Progress::Acknowledged(..) if self.context.options.acks != Acks::All => Progress::Queued,
                // The other batches keep their progress, and do not become in doubt.
                _ => continue,
            };
            batch.is_in_doubt = true;
        }
    }

    fn process_ready_batches(&mut self, now: MonotonicTime) {
        while self.is_head_ready(now) {
            self.process_head(now);
        }
    }

    /// Returns `true` if the head has a result or has expired.
    fn is_head_ready(&self, now: MonotonicTime) -> bool {
        let Some(head) = self.batches.front() else { return false };
        let is_waiting = matches!(head.progress, Progress::Queued | Progress::InFlight { .. });
        !is_waiting || now >= head.deadline || self.final_error.is_some()
    }

    /// Completes a head that is ready, or queues it again.
    fn process_head(&mut self, now: MonotonicTime) {
        let Some(head) = self.batches.front_mut() else { return };
        if let Some(error) = &self.final_error {
            self.complete_head(Err(error.clone()));
            return;
        }
        match std::mem::replace(&mut head.progress, Progress::Queued) {
            Progress::Acknowledged(acknowledgement, leader_epoch) => {
                let latency = head.first_attempt.map_or(Duration::ZERO, |attempt| now.since(attempt.sent_at));
                self.last_acknowledged =
                    head.producer.map(|producer| LastAcknowledged { leader_epoch, producer, latency });
                self.acknowledged_epoch = Some(leader_epoch);
                self.retries = Retries::new(self.context.env.backoff());
                self.complete_head(Ok(acknowledgement));
            }
            Progress::Rejected(error) => self.on_rejection(error, now),
            // The batch has become the head, so it can be sent again.
            Progress::AwaitingHead => {}
            // A head that is queued or in flight is ready only because its deadline has been reached.
            Progress::Queued => self.expire_head(),
            Progress::InFlight { attempt, .. } => {
                head.is_in_doubt = true;
                if !head.can_be_fenced() {
                    self.expired_attempt = Some(attempt);
                }
                self.expire_head();
            }
        }
    }

    fn expire_head(&mut self) {
        let is_outcome_unknown = self.batches.front().is_some_and(|head| head.is_in_doubt);
        let cause = Arc::new(self.timeout_cause());
        self.fail_head(Error::TimedOut {
            reason: TimeoutReason::Delivery { partition: self.partition.clone(), is_outcome_unknown, cause },
        });
    }

    fn timeout_cause(&self) -> Error {
        if let Some(error) = &self.retries.last_error {
            return error.clone();
        }
        match self.leader {
            Some(leader) if leader.node == self.context.env.node_id() => Error::timed_out(),
            Some(leader) => Error::request_timed_out(leader.node),
            None => Error::LeaderNotAvailable { partition: self.partition.clone() },
        }
    }

    /// Handles a failed attempt of the head, by either scheduling a retry or failing the batch.
    fn on_rejection(&mut self, error: Error, now: MonotonicTime) {
        let Some(&Batch { producer, is_in_doubt, .. }) = self.batches.front() else { return };
        // The leader would take a renumbered batch for a new one, so a batch in doubt could be written twice.
        let can_renumber = self.context.options.producer_id.is_some() && !is_in_doubt && !self.is_head_conditional();
        // A retry cannot duplicate a batch that has a sequence, or that was never written.
        let is_retry_safe = producer.is_some() || !is_in_doubt;
        let is_transaction_over = self.context.options.transaction.is_some() && ends_transaction(&error);
        self.last_acknowledged = None;
        match error {
            Error::AppendConflict { .. } => self.fail_head(error),
            Error::LogEndOffsetMismatch { expected, actual } => {
                let partition = self.partition.clone();
                let conflict = Error::AppendConflict { partition, expected, log_end_offset: actual };
                mutants::inject!(CLUSTER_CONFLICT_AFTER_WRITE, return self.fail_head(conflict));
                // The leader could not tell whether an earlier attempt has written the batch. If the batch is in doubt,
                // it may itself have moved the log end offset, so a conflict with another writer is not certain.
                let error = if is_in_doubt { error.after_append(self.partition.clone()) } else { conflict };
                self.fail_head(error);
            }
            // The leader lacks earlier batches, so restart at sequence 0 in a new producer epoch.
            Error::OutOfOrderSequence { .. } if can_renumber => {
                self.sequencer.bump_epoch_if_current(producer);
                self.schedule_retry(error, now);
            }
            Error::ProducerFenced { .. } | Error::InvalidTransactionState { .. } if can_renumber => {
                // Another writer is using the producer id, so allocate a new id before the retry.
                self.sequencer.discard_id();
                self.schedule_retry(error, now);
            }
            _ if may_succeed_on_retry(&error) && is_retry_safe => self.schedule_retry(error, now),
            // An earlier attempt may have written the batch. That matters unless its transaction cannot commit anyway.
            _ if is_in_doubt && !is_transaction_over => {
                let partition = self.partition.clone();
                self.fail_head(Error::DeliveryUnknown { partition, cause: Arc::new(error) });
            }
            _ => self.fail_head(error),
        }
    }

    fn schedule_retry(&mut self, error: Error, now: MonotonicTime) {
        self.retries.schedule(&self.context.env, &self.partition, error, now);
    }

    fn is_head_conditional(&self) -> bool {
        self.batches.front().is_some_and(|head| head.records.condition().is_some())
    }

    fn fail_head(&mut self, error: Error) {
        if self.is_head_conditional() {
            self.final_error = Some(error.clone());
        }
        self.last_acknowledged = None;
        let producer = self.batches.front().and_then(|head| head.producer);
        self.sequencer.bump_epoch_if_current(producer);
        self.complete_head(Err(error));
    }

    fn complete_head(&mut self, result: Result<Acknowledgement>) {
        let Some(head) = self.batches.pop_front() else { return };
        self.completed_count += 1;
        self.flow.pop_batch();
        for batch in self.batches.iter_mut().take(MAX_IN_FLIGHT) {
            if matches!(batch.progress, Progress::AwaitingHead) {
                batch.progress = Progress::Queued;
            }
        }
        head.records.complete(result);
    }

    /// Sends the head if it is queued, and then as many of the following batches as can be pipelined.
    fn send_queued(&mut self, leader: &Leader, cx: &mut Context<'_>) {
        self.poll_expired_attempt(cx);
        if self.retries.paused_until.is_some() || self.expired_attempt.is_some() {
            return;
        }
        let acknowledged_producer = self.acknowledged_by_leader().map(|last| last.producer);
        for index in 0..self.batches.len().min(MAX_IN_FLIGHT) {
            let is_head = index == 0;
            let batch = &mut self.batches[index];
            if batch.is_queued() {
                match self.sequencer.poll_next(&self.context, batch.deadline, cx) {
                    Poll::Ready(Ok(Some(next))) => batch.assign_sequence(next),
                    // The producer is not idempotent, so its batches have no sequence.
                    Poll::Ready(Ok(None)) => {}
                    Poll::Ready(Err(error)) if is_head => batch.progress = Progress::Rejected(error),
                    Poll::Ready(Err(_)) | Poll::Pending => return,
                }
            }

            // Pipelining needs an acknowledgement from the current leader for this batch's producer id and epoch.
            let can_pipeline = acknowledged_producer.is_some_and(|producer| batch.producer == Some(producer));
            if batch.is_queued() && (is_head || can_pipeline) {
                let has_turn = self.flow.poll_turn(index, cx.waker());
                if !has_turn {
                    return;
                }
                self.send_batch(index, leader, cx);
            }
            let can_next_batch_follow = can_pipeline && self.batches[index].is_sent();
            if !can_next_batch_follow {
                return;
            }
        }
    }

    /// Starts an attempt for the batch at `index`, which has its sequence and has had its turn in flow control.
    fn send_batch(&mut self, index: usize, leader: &Leader, cx: &mut Context<'_>) {
        let batch = &mut self.batches[index];
        let is_pipelined = index > 0;
        // Only the head's predecessor has completed, so only the head can name the epoch of its acknowledgement.
        let previous_epoch = if is_pipelined { None } else { self.acknowledged_epoch };
        let condition = batch.records.condition().map(|condition| condition.with_previous_kept_in(previous_epoch));
        let destination = Destination {
            topic_id: self.topic_id,
            partition: self.partition.partition,
            leader,
            condition,
            is_pipelined,
            retry_age: batch.retry_age(&self.context),
        };
        // The age of a batch counts from the first attempt that may have written it.
        if !batch.is_in_doubt {
            batch.first_attempt = Some(FirstAttempt::begin(&self.context, self.topic_id));
        }
        let attempt = self.context.client.send(destination, &mut *batch.records);
        let attempt = self.flow.track(attempt);
        batch.progress = Progress::InFlight { attempt, epoch: leader.epoch, is_pipelined };
        batch.poll(cx);
    }

    /// Clears `self.expired_attempt` once it has finished. Its result is ignored, because its batch has already failed.
    fn poll_expired_attempt(&mut self, cx: &mut Context<'_>) {
        let Some(attempt) = &mut self.expired_attempt else { return };
        let is_finished = attempt.poll(cx).is_ready();
        if is_finished {
            self.expired_attempt = None;
        }
    }
}

impl Batch {
    const fn is_queued(&self) -> bool {
        matches!(self.progress, Progress::Queued)
    }

    const fn is_sent(&self) -> bool {
        matches!(self.progress, Progress::InFlight { .. } | Progress::Acknowledged(..))
    }

    /// Returns `true` if a new producer epoch would fence this batch. That requires a producer id whose epochs are not
    /// exhausted.
    fn can_be_fenced(&self) -> bool {
        self.producer.is_some_and(|producer| producer.epoch.0 < i16::MAX)
    }

    /// Returns the age to send with a batch in doubt, if only the producer's state can prevent a duplicate. A
    /// transactional batch needs no age, because an open transaction keeps that state from expiring. Nor does a
    /// conditional batch, because its condition no longer holds once it has been written.
    fn retry_age(&self, context: &SendContext) -> Option<Duration> {
        if !self.is_in_doubt || context.options.transaction.is_some() || self.records.condition().is_some() {
            return None;
        }
        Some(self.first_attempt?.age_on_arrival(context.executor.now(), self.deadline))
    }

    /// Numbers the batch from `next`. A batch keeps its existing sequence if it is in doubt, or if the producer id and
    /// epoch have not changed.
    fn assign_sequence(&mut self, next: &mut NextSequence) {
        let mut keeps_sequence = self.is_in_doubt || self.producer == Some(next.producer);
        mutants::inject!(CLUSTER_RETRY_WITH_NEW_SEQUENCE, keeps_sequence &= !self.is_in_doubt);
        if keeps_sequence {
            return;
        }
        self.producer = Some(next.producer);
        self.records.builder().set_producer(next.producer.id, next.producer.epoch, next.sequence);
        // A batch has fewer than 2^31 records.
        let record_count = u32::try_from(self.records.builder().len()).unwrap_or(u32::MAX);
        next.sequence = next.sequence.plus(record_count);
    }

    fn poll(&mut self, cx: &mut Context<'_>) {
        let Progress::InFlight { attempt, epoch, is_pipelined } = &mut self.progress else { return };
        let Poll::Ready(result) = attempt.poll(cx) else { return };
        match result {
            Ok(acknowledgement) => self.progress = Progress::Acknowledged(acknowledgement, *epoch),
            Err(error) => {
                if may_have_been_written(&error) {
                    self.is_in_doubt = true;
                }
                self.progress = if *is_pipelined { Progress::AwaitingHead } else { Progress::Rejected(error) };
            }
        }
    }
}
