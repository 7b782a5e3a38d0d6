//! Retries an operation against the current leader of a partition.
//!
//! A client describes the partition in a [`LeaderCall`], and supplies a function that makes one attempt. The call looks
//! up the leader in this node's metadata before each attempt, so it follows the partition through elections.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::directory::local_topics::{LocalTopics, Target};
use crate::directory::replica::Replica;
use crate::error::{Error, OtherError, Result, TimeoutReason};
use crate::runtime::environment::Environment;
use crate::runtime::executor::{BoxFuture, Executor, race};
use crate::types::{LeaderEpoch, NodeId, TopicId};
use crate::util::backoff::Backoff;
use crate::util::trace::Subject as _;

/// The leader of a partition, according to this node's metadata.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    pub(crate) node: NodeId,
    pub(crate) epoch: LeaderEpoch,
    /// The leading replica, if it is on this node.
    pub(crate) replica: Option<Arc<Replica>>,
}

impl Leader {
    /// Looks up the leader of a partition. Returns [`Error::LeaderNotAvailable`] if it has none.
    pub(crate) fn find(topics: &LocalTopics, topic: TopicId, partition: u32) -> Result<Self> {
        let topic = topics.get_by_id(topic)?;
        let route = topic.route(partition)?;
        let epoch = route.state.leader_epoch;
        match (route.target(), route.state.leader) {
            (Target::Local(replica), Some(node)) => Ok(Self { node, epoch, replica: Some(Arc::clone(replica)) }),
            (Target::Remote(node), _) => Ok(Self { node, epoch, replica: None }),
            _ => Err(Error::LeaderNotAvailable { partition: (&*topic.name, partition).into() }),
        }
    }

    /// Returns `true` in a standalone log, where the leader never changes.
    fn is_permanent(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.is_standalone())
    }
}

/// Returns `true` if `error` means that a request went to the wrong node, or to one that is unreachable or not ready.
/// Despite the error, the request may have taken effect.
///
/// Unknown topics and partitions count as routing errors, because the peer's metadata may be older. The caller must
/// stop retrying once its own metadata no longer has the partition.
pub(crate) fn is_routing_error(error: &Error) -> bool {
    matches!(
        error.last_attempt(),
        Error::NotLeader { .. }
            | Error::UnknownTopic { .. }
            | Error::UnknownPartition { .. }
            | Error::LeaderNotAvailable { .. }
            | Error::ReplicaUnderRepair { .. }
            | Error::TimedOut { reason: TimeoutReason::Request { .. } }
            | Error::Other(
                OtherError::LeadershipLost { .. }
                    | OtherError::OffsetNotAvailable { .. }
                    | OtherError::FencedLeaderEpoch { .. }
                    | OtherError::UnknownLeaderEpoch { .. }
                    | OtherError::UnknownTopicId { .. }
                    | OtherError::NotCoordinator { .. }
                    | OtherError::NotController { .. }
                    | OtherError::NodeUnavailable { .. }
                    | OtherError::CoordinatorLoading { .. }
            )
    )
}

/// Returns `true` if `error` can come from a new leader that has yet to apply its election.
pub(crate) const fn is_leader_starting(error: &Error) -> bool {
    matches!(error, Error::NotLeader { .. } | Error::Other(OtherError::UnknownLeaderEpoch { .. }))
}

/// Makes one attempt of an operation against the given leader.
type Attempt<'a, T> = Box<dyn FnMut(Leader) -> BoxFuture<'a, Result<T>> + Send + 'a>;

/// An operation on the leader of a partition.
pub(crate) struct LeaderCall<'a> {
    pub(crate) env: &'a Environment,
    pub(crate) executor: &'a Executor,
    pub(crate) topics: &'a LocalTopics,
    pub(crate) topic: TopicId,
    pub(crate) partition: u32,
    pub(crate) deadline: MonotonicTime,
}

impl<'a> LeaderCall<'a> {
    /// Runs `attempt` against the current leader of a partition until it returns anything but a
    /// [routing error](is_routing_error). At `deadline`, returns a timeout with the last error as its cause.
    ///
    /// An attempt on another node is abandoned when the leader changes. Attempts with an unknown outcome are repeated,
    /// so they must be idempotent. Fails at once if this node does not know the partition.
    pub(crate) fn run<T: Send + 'a, F: Future<Output = Result<T>> + Send + 'a>(
        self,
        mut attempt: impl FnMut(Leader) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<T>> {
        let attempt: Attempt<'a, T> = Box::new(move |leader| Box::pin(attempt(leader)));
        Box::pin(self.retry(attempt))
    }

    async fn retry<T>(self, mut attempt: Attempt<'a, T>) -> Result<T> {
        let mut backoff = self.env.backoff();
        loop {
            let (tried_epoch, error) = match self.leader() {
                Ok(leader) => {
                    let timeout = async { Err(self.wait_until_abandoned(&leader).await) };
                    let result = race(attempt(leader.clone()), timeout).await;
                    // Never retry in a standalone log, which has no other leader or newer metadata to wait for.
                    if leader.is_permanent() {
                        return result;
                    }
                    match result {
                        Err(error) if is_routing_error(&error) => (Some(leader.epoch), error),
                        result => return result,
                    }
                }
                Err(error @ Error::LeaderNotAvailable { .. }) => (None, error),
                Err(error) => return Err(error),
            };
            // Back off, but retry at once if the leader epoch changes, or if the partition gains or loses its leader.
            let retry_at = self.executor.now().after(self.back_off(&mut backoff, &error)).min(self.deadline);
            let new_epoch = self.wait_for(|leader| leader.map(|leader| leader.epoch) != tried_epoch);
            let has_new_epoch = self.executor.timeout_at(retry_at, new_epoch).await.is_some();
            if has_new_epoch {
                backoff.reset();
            }
            if self.executor.now() >= self.deadline {
                return Err(error.at_deadline());
            }
        }
    }

    /// Logs that an attempt has failed with `error`, and returns the delay before the next one.
    fn back_off(&self, backoff: &mut Backoff, error: &Error) -> Duration {
        let Ok(topic) = self.topics.get_by_id(self.topic) else { return backoff.next_delay() };
        let subject = self.env.event_fields().topic(&topic.name).index(self.partition);
        backoff.after_failure(
            subject,
            format_args!("a request to the leader of {}-{}", topic.name, self.partition),
            error,
        )
    }

    fn leader(&self) -> Result<Leader> {
        Leader::find(self.topics, self.topic, self.partition)
    }

    /// Returns a timeout error once the deadline passes or a remote leader is replaced. A change of a local leader is
    /// ignored, because the attempt itself fails if the replica loses its leadership.
    async fn wait_until_abandoned(&self, leader: &Leader) -> Error {
        if leader.replica.is_some() {
            self.executor.timeout_at(self.deadline, pending::<()>()).await;
        } else {
            let replaced = self.wait_for(|current| current.map(|current| current.node) != Some(leader.node));
            self.executor.timeout_at(self.deadline, replaced).await;
        }
        Error::request_timed_out(leader.node)
    }

    /// Waits until `condition` holds for the partition's current leader, which is `None` if there is no leader.
    async fn wait_for(&self, condition: impl Fn(Option<Leader>) -> bool) {
        self.topics.changed().until_true(|| condition(self.leader().ok())).await;
    }
}
