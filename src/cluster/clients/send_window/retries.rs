//! Classifies the errors of an attempt to send a batch, and schedules the next attempt.

use std::time::Duration;

use super::SendContext;
use crate::clock::MonotonicTime;
use crate::directory::leader::{is_leader_starting, is_routing_error};
use crate::error::{Error, ErrorKind, OtherError};
use crate::runtime::environment::Environment;
use crate::types::{TopicId, TopicPartition};
use crate::util::backoff::Backoff;
use crate::util::trace::{self, Subject as _};

/// The retries since a batch was last acknowledged or the leader changed.
pub(super) struct Retries {
    backoff: Backoff,
    /// The shorter delays for a new leader that has yet to apply its election.
    election_backoff: Backoff,
    pub(super) paused_until: Option<MonotonicTime>,
    pub(super) last_error: Option<Error>,
    has_logged_election: bool,
}

impl Retries {
    pub(super) const fn new(backoff: Backoff) -> Self {
        Self {
            backoff,
            election_backoff: Backoff::after_election(),
            paused_until: None,
            last_error: None,
            has_logged_election: false,
        }
    }

    pub(super) fn schedule(&mut self, env: &Environment, partition: &TopicPartition, error: Error, now: MonotonicTime) {
        let backoff = if is_leader_starting(&error) { &mut self.election_backoff } else { &mut self.backoff };
        let subject = env.event_fields().partition(partition);
        let delay = backoff.after_failure(subject, format_args!("sending a batch to {partition}"), &error);
        self.paused_until = Some(now.after(delay));
        self.last_error = Some(error);
    }

    /// Logs once that no attempt is possible, because the partition has no leader.
    pub(super) fn log_election(&mut self, env: &Environment, partition: &TopicPartition) {
        if !self.has_logged_election {
            self.has_logged_election = true;
            trace::debug!(env, partition = partition, "batches wait until {partition} has a leader");
        }
    }
}

/// The first attempt that may have written a batch.
#[derive(Clone, Copy)]
pub(super) struct FirstAttempt {
    pub(super) sent_at: MonotonicTime,
    /// The topic's `producer_id_expiration` at that time.
    expiration: Duration,
}

impl FirstAttempt {
    pub(super) fn begin(context: &SendContext, topic_id: TopicId) -> Self {
        let topic = context.topics.get_by_id(topic_id);
        let expiration = topic.map_or(Duration::ZERO, |topic| topic.config.partition.producer_id_expiration);
        Self { sent_at: context.executor.now(), expiration }
    }

    /// Returns an upper bound on the age of this attempt when a retry that is sent `now` reaches the leader. No result
    /// is accepted after the batch's `deadline`.
    pub(super) fn age_on_arrival(self, now: MonotonicTime, deadline: MonotonicTime) -> Duration {
        /// Far longer than a stalled connection keeps a request.
        const MAX_REQUEST_DELAY: Duration = Duration::from_secs(3600);

        let age = deadline.min(now.after(MAX_REQUEST_DELAY)).since(self.sent_at);
        // The leader rejects a retry that is old enough for the producer's state to have expired, but judges by its
        // current `producer_id_expiration`. Suppose that the state expired after 1 min, and that the setting was then
        // raised to 1 h. The leader would accept an age of 2 min, so report the maximum instead.
        if age >= self.expiration { Duration::MAX } else { age }
    }
}

/// Returns `true` if a retry may succeed. A replica that is poisoned, closed or cannot write loses its leadership, so
/// its errors are retriable too.
pub(super) fn may_succeed_on_retry(error: &Error) -> bool {
    error.is_transient()
        || error.kind() == ErrorKind::Poisoned
        || is_routing_error(error)
        || matches!(error, Error::Closed { .. } | Error::Io { .. })
}

/// Returns `true` if `error` means that the transaction cannot commit, so the batch's outcome no longer matters.
pub(super) const fn ends_transaction(error: &Error) -> bool {
    matches!(
        error,
        Error::ProducerFenced { .. }
            | Error::InvalidProducerIdMapping { .. }
            | Error::TransactionAborted
            | Error::TransactionTimedOut { .. }
            | Error::TransactionAbortable { .. }
    )
}

/// Returns `false` only for the errors that are known to leave the log unchanged. Any other error puts its batch in
/// doubt, so an error that is missing from these lists cannot cause a duplicate.
pub(super) const fn may_have_been_written(error: &Error) -> bool {
    let is_batch_invalid = matches!(
        error,
        Error::InvalidBatch { .. }
            | Error::InvalidRecord { .. }
            | Error::InvalidName { .. }
            | Error::BatchTooLarge { .. }
            | Error::RecordTooLarge { .. }
            | Error::ProducerFenced { .. }
            | Error::DecompressedSizeExceeded { .. }
            | Error::OutOfOrderSequence { .. }
            | Error::CodecDisabled { .. }
            | Error::NullKey { .. }
            | Error::InvalidTimestamp { .. }
            | Error::Other(OtherError::RequestTooLarge { .. })
    );
    let is_wrong_leader = matches!(
        error,
        Error::UnknownTopic { .. }
            | Error::UnknownPartition { .. }
            | Error::Tier { .. }
            | Error::NotLeader { .. }
            | Error::LeaderNotAvailable { .. }
            | Error::Other(
                OtherError::FencedLeaderEpoch { .. }
                    | OtherError::UnknownLeaderEpoch { .. }
                    | OtherError::UnknownTopicId { .. }
            )
    );
    // A partition undoes a failed write before it returns `Io`. If it cannot, it returns `Poisoned`.
    let is_leader_unwritable = matches!(
        error,
        Error::Io { .. }
            | Error::PartitionOffline { .. }
            | Error::NotEnoughReplicas { .. }
            | Error::ReplicaUnderRepair { .. }
    );
    // The leader verifies a transaction with its coordinator before it appends the batch.
    let is_transaction_unverified = matches!(
        error,
        Error::TransactionAbortable { .. }
            | Error::InvalidProducerIdMapping { .. }
            | Error::InvalidTransactionState { .. }
            | Error::TransactionAborted
            | Error::TransactionTimedOut { .. }
            | Error::ConcurrentTransactions
            | Error::Other(OtherError::NotCoordinator { .. })
    );
    let is_condition_unmet = matches!(error, Error::AppendConflict { .. } | Error::LogEndOffsetMismatch { .. });
    let was_rejected =
        is_batch_invalid || is_condition_unmet || is_wrong_leader || is_leader_unwritable || is_transaction_unverified;
    !was_rejected
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Offset;

    #[test]
    fn only_known_rejections_count_as_not_written() {
        let partition = || TopicPartition::from(("t", 0));
        assert!(!may_have_been_written(&Error::NotLeader { partition: partition() }));
        assert!(!may_have_been_written(&Error::invalid_record("the batch is empty")));
        assert!(may_have_been_written(&Error::Other(OtherError::LeadershipLost { partition: partition() })));
        // A leader is not expected to return these errors.
        assert!(may_have_been_written(&Error::LogChanged { offset: Offset(1) }));
        assert!(may_have_been_written(&Error::timed_out().after_append(partition())));
    }
}
