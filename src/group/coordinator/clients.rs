//! Handles the group requests of Kafka clients, for the `wire` server. Clients find the coordinator themselves, so no
//! request is forwarded to another node.

use std::sync::Arc;
use std::time::Duration;

use super::{GroupCoordinator, GroupRequest, VerifiedAt};
use crate::coordinator::client_timeout::with_client_timeout;
use crate::directory::local_topics::{LocalTopics, Target};
use crate::error::{Error, OtherError, Result};
use crate::group::state_machine::{
    ClassicReply, ClassicRequest, Command, GroupCoordinatorShard, GroupSummary, Reply, ResetId,
};
use crate::metadata::state_machine::OFFSETS_TOPIC;
use crate::types::{Offset, ProducerId, TopicId};

/// The timeout for the controller to confirm an election. After it, the client gets `NOT_COORDINATOR`.
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);

/// Handles the requests of Kafka clients for the groups that this node coordinates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientRequests<'a> {
    pub(super) coordinator: &'a GroupCoordinator,
}

impl ClientRequests<'_> {
    /// Runs a command that writes no offsets.
    ///
    /// A client can learn of this node's election before the node starts to load the shard. It then gets
    /// [`OtherError::CoordinatorLoading`], because librdkafka does not retry an offset fetch after `NOT_COORDINATOR`.
    pub(crate) async fn execute(self, command: Command) -> Result<Reply> {
        self.coordinator.env.check_open()?;
        let request = GroupRequest::from(command);
        let group = request.group().to_owned();
        let result = with_client_timeout(self.coordinator.runtime.executor(), self.coordinator.handle(request)).await;
        if let Err(Error::Other(OtherError::NotCoordinator { partition })) = &result
            && self.coordinator.runtime.is_elected(partition.partition, METADATA_TIMEOUT).await
        {
            return Err(Error::Other(OtherError::CoordinatorLoading { group }));
        }
        result
    }

    /// Submits a non-transactional commit whose offsets belong to the topics `topic_ids`. The returned future waits for
    /// the result. Commits that are submitted before it is polled share a sync or a round trip.
    pub(crate) fn commit(
        self,
        command: Command,
        topic_ids: Vec<TopicId>,
    ) -> Result<impl Future<Output = Result<Reply>> + use<>> {
        self.coordinator.env.check_open()?;
        let request = GroupRequest { topic_ids, ..command.into() };
        let runtime = Arc::clone(&self.coordinator.runtime);
        let group = request.group().to_owned();
        let responder = self.coordinator.submit(request)?;
        let reply = async move {
            let context = runtime.local_context(&group)?;
            runtime.complete(context, &responder).await
        };
        Ok(with_client_timeout(self.coordinator.runtime.executor(), reply))
    }

    /// Calls `inspect` with the group's shard, or with an empty one if that is not loaded. The shard is mutable only so
    /// that `inspect` can fill its caches.
    pub(crate) fn inspect<T>(self, group: &str, inspect: impl FnOnce(&mut GroupCoordinatorShard) -> T) -> T {
        let mut context = self.coordinator.runtime.context_for(group).map(|context| context.lock());
        match context.as_mut().and_then(|context| context.inner.driver.shard_mut()) {
            Some(shard) => inspect(shard),
            None => inspect(&mut GroupCoordinatorShard::default()),
        }
    }

    /// Returns an id that comes before those of the group's later resets, or `None` unless this node is ready to
    /// coordinate the group.
    pub(crate) fn reset_horizon(self, group: &str) -> Option<ResetId> {
        let context = self.coordinator.runtime.context_for(group).map(|context| context.lock());
        match context.as_ref().and_then(|context| context.inner.driver.shard()) {
            Some(shard) => Some(shard.reset_horizon()),
            None if self.coordinator.env.has_failover() => None,
            // A standalone log loads its shards when it opens, except for the empty ones.
            None => Some(ResetId::default()),
        }
    }

    /// Returns the number of requests that wait for the writes of the group's shard.
    pub(crate) fn backlog(self, group: &str) -> usize {
        let Some(context) = self.coordinator.runtime.context_for(group) else { return 0 };
        context.lock().inner.driver.deferred_count()
    }

    /// Runs a transactional offset commit once `verify` has confirmed that the transaction includes the group.
    ///
    /// Before KIP-890, a transaction marker does not bump the producer epoch, so it does not fence an offset commit
    /// that arrives after it. The offsets of such a commit would stay pending forever. `verify` is therefore called
    /// again if a marker arrived during the verification.
    pub(crate) async fn commit_in_transaction<F: Future<Output = Result<()>>>(
        self,
        producer: ProducerId,
        command: Command,
        topic_ids: Vec<TopicId>,
        verify: impl Fn() -> F,
    ) -> Result<Reply> {
        self.coordinator.env.check_open()?;
        let request = GroupRequest { topic_ids, ..command.into() };
        let context = self.coordinator.runtime.local_context(request.group())?;
        loop {
            // These values let the shard detect an election or a marker that happens during the verification.
            let (epoch, seen_markers) = {
                let context = context.lock();
                let driver = &context.inner.driver;
                let epoch = if driver.is_standalone() {
                    None
                } else if driver.is_loaded() {
                    Some(driver.coordinator_epoch())
                } else {
                    return Err(driver.unavailable_error());
                };
                (epoch, context.markers.count())
            };
            verify().await?;
            let verified_at = Some(VerifiedAt { producer, marker_count: seen_markers });
            let attempt = GroupRequest { coordinator_epoch: epoch, verified_at, ..request.clone() };
            match self.coordinator.submit_to_shard(context, attempt) {
                Ok((responder, _)) => return self.coordinator.runtime.complete(context, &responder).await,
                // A marker may have ended the transaction, so verify it again.
                Err(Error::ConcurrentTransactions) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Runs a request of the classic protocol.
    ///
    /// If a join or sync must wait for other members, the shard replies with a ticket. This method waits until the
    /// rebalance has progressed, and then submits the ticket to get the real reply.
    pub(crate) async fn classic(self, group: &str, mut request: ClassicRequest) -> Result<ClassicReply> {
        let context = self.coordinator.runtime.local_context(group)?;
        loop {
            let reply = self.execute(Command::Classic { group: group.to_owned(), request: Box::new(request) }).await;
            // Wake the members that wait for the rebalance. If the command was queued behind a transaction marker, the
            // shard ran it after that marker, and nobody has notified them.
            let now = self.coordinator.env.now();
            self.coordinator.unlock_and_notify(context.lock(), now);
            let Reply::Classic(reply) = reply? else {
                return Err(Error::Internal { reason: "expected a classic reply" });
            };
            let ClassicReply::Waiting(ticket) = *reply else { return Ok(*reply) };
            let can_resume = || {
                if self.coordinator.env.check_open().is_err() {
                    return true;
                }
                context.lock().inner.driver.shard().is_none_or(|shard| !shard.is_waiting(group, &ticket))
            };
            self.coordinator.classic_progress.until_true(can_resume).await;
            request = ClassicRequest::Resume(ticket);
        }
    }

    /// Returns the groups of all partitions that this node leads.
    pub(crate) async fn list(self, topics: &LocalTopics) -> Result<Vec<GroupSummary>> {
        self.coordinator.env.check_open()?;
        let Ok(topic) = topics.get(OFFSETS_TOPIC) else { return Ok(Vec::new()) };
        let mut groups = Vec::new();
        for (index, route) in (0..).zip(&topic.routes) {
            if matches!(route.target(), Target::Local(_)) {
                groups.extend(self.coordinator.list(index, Offset::ZERO).await?.groups);
            }
        }
        Ok(groups)
    }
}
