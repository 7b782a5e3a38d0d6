//! The reasons why a call has timed out.

use std::sync::Arc;

use super::{Error, ErrorKind, describe_write_failure};
use crate::types::{NodeId, TopicPartition};

/// The reason for an [`Error::TimedOut`].
///
/// ```
/// use taffrail::Error;
/// fn can_send_again(error: &Error) -> bool {
///     match error {
///         Error::TimedOut { reason, .. } => !reason.may_have_taken_effect(),
///         _ => false,
///     }
/// }
/// assert!(!can_send_again(&Error::timed_out()));
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TimeoutReason {
    /// The operation did not finish in time, and no more is known.
    #[error("the operation timed out")]
    Operation,
    /// A cluster did not reach the requested state in time. It may still reach it later.
    #[error("timed out waiting for {condition}")]
    #[non_exhaustive]
    Wait {
        /// A description of the requested state, and of the part that was not reached.
        condition: String,
    },
    /// A batch was not acknowledged within the producer's `delivery_timeout`.
    #[error(
        "a batch for {partition} was not acknowledged within `delivery_timeout` and {}; last error: {}",
        if *is_outcome_unknown { "its outcome is unknown" } else { "was not written" },
        if *is_outcome_unknown { describe_write_failure(cause) } else { cause.to_string() }
    )]
    #[non_exhaustive]
    Delivery {
        /// The affected partition.
        partition: TopicPartition,
        /// Whether the records may be in the log. If so, sending them again can duplicate them.
        is_outcome_unknown: bool,
        /// The last reason why the batch could not be delivered, such as [`Error::NotEnoughReplicas`].
        cause: Arc<Error>,
    },
    /// A node did not complete a request in time.
    #[error("node {node} could not complete the request in time; check that it is running and can reach its peers")]
    #[non_exhaustive]
    Request {
        /// The node that had to respond. This can be the local node, if it was waiting for others.
        node: NodeId,
    },
    /// This node found no active controller among the voters.
    #[error("{NO_CONTROLLER}")]
    NoController,
    /// The call kept trying until its deadline. The error has the same [kind](Error::kind) as `cause`.
    #[error("{}; last error: {cause}", if *lacks_controller { NO_CONTROLLER } else { "the operation timed out" })]
    #[non_exhaustive]
    Retries {
        /// The last reason why the call could not finish, such as [`Error::LeaderNotAvailable`] or
        /// [`Error::NotEnoughReplicas`].
        cause: Arc<Error>,
        /// Whether the call waited for a coordinator while this node knew no active controller, which could have
        /// elected one. `cause` is then only a symptom.
        lacks_controller: bool,
    },
}

const NO_CONTROLLER: &str =
    "timed out without an active controller; check that a majority of the voters is running and reachable";

impl TimeoutReason {
    /// Returns `false` if the call is known to have had no effect, which is the case only for a batch that was not
    /// written. After any other timeout, assume that a call that changes something may have done so, or may still
    /// do so.
    ///
    /// [`Error::kind`] answers a different question: whether the call is safe to repeat. For example, an offset commit
    /// that has timed out may have taken effect, but is [retriable](ErrorKind::Retriable), because committing the same
    /// offset twice does no harm.
    #[must_use]
    pub const fn may_have_taken_effect(&self) -> bool {
        match self {
            Self::Delivery { is_outcome_unknown, .. } => *is_outcome_unknown,
            Self::Operation | Self::Wait { .. } | Self::Request { .. } | Self::NoController | Self::Retries { .. } => {
                true
            }
        }
    }

    pub(super) fn kind(&self) -> ErrorKind {
        match self {
            Self::Retries { cause, .. } => cause.kind(),
            Self::Delivery { is_outcome_unknown: true, .. } => ErrorKind::OutcomeUnknown,
            Self::Delivery { is_outcome_unknown: false, .. }
            | Self::Operation
            | Self::Wait { .. }
            | Self::Request { .. }
            | Self::NoController => ErrorKind::Retriable,
        }
    }
}
