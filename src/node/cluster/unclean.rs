//! Runs unclean leader elections, and tells the controller which offsets were lost in them.
//!
//! The controller's state machine cannot see the replicas' logs. The node that requests an election therefore compares
//! them and proposes the best replica. Logs do not grow while a partition has no leader, so the comparison stays valid
//! for as long as the leader epoch and the candidate's node epoch are unchanged.

use std::sync::Arc;
use std::time::Duration;

use super::connection::ControllerConnection;
use super::publisher::MetadataPublisher;
use crate::clock::MonotonicTime;
use crate::controller::{MetadataImage, TopicImage};
use crate::error::{Error, Result};
use crate::node::executor::join_all;
use crate::node::local_topics::LocalTopics;
use crate::node::replica::PartitionId;
use crate::node::router::Router;
use crate::protocol::{
    AcknowledgeLossRequest, ElectUncleanLeaderRequest, ReplicaLogInfoRequest, ReplicaLogInfoResponse, ReportLossRequest,
};
use crate::types::{LeaderEpoch, NodeId};

/// The number of partitions whose elections or reports are in flight at once.
const MAX_CONCURRENT_PARTITIONS: usize = 32;
/// The interval at which failed elections are retried, and replicas with unacknowledged losses are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// This node's part in unclean elections.
pub(super) struct UncleanElections {
    pub(super) node_id: NodeId,
    pub(super) connection: Arc<ControllerConnection>,
    pub(super) publisher: Arc<MetadataPublisher>,
    pub(super) router: Arc<Router>,
    pub(super) topics: Arc<LocalTopics>,
}

impl UncleanElections {
    /// Registers the request handler and spawns the background task.
    pub(super) fn start(self) -> Arc<Self> {
        let elections = Arc::new(self);
        let topics = Arc::clone(&elections.topics);
        elections.router.register(move |_, request| std::future::ready(describe_log(&topics, &request)));
        elections.connection.executor().spawn(Arc::clone(&elections).run()).detach();
        elections
    }

    /// Elects a leader for an offline partition. Returns `false` if no unclean election was needed, because the
    /// partition already had a leader or got one in a clean election.
    pub(super) async fn elect(&self, (id, index): PartitionId, deadline: MonotonicTime) -> Result<bool> {
        let mut initial_epoch = None;
        loop {
            self.publisher.sync(deadline, deadline).await?;
            let image = self.publisher.image();
            let (topic, partition) =
                image.topic_by_id(id).zip(image.partition(id, index)).ok_or(Error::UnknownTopicId { id })?;
            initial_epoch.get_or_insert(partition.state.leader_epoch);
            if partition.state.leader.is_some() {
                return Ok(partition.unclean_leader_epoch > initial_epoch);
            }
            self.propose_best_replica(&image, topic, index, /* is automatic */ false, deadline).await?;
        }
    }

    /// Clears the controller's report of the offsets that were lost in the election of `epoch`, and waits until this
    /// node has applied the change.
    pub(super) async fn acknowledge(
        &self,
        (topic_id, partition): PartitionId,
        epoch: LeaderEpoch,
        deadline: MonotonicTime,
    ) -> Result<()> {
        self.connection.call(&AcknowledgeLossRequest { topic_id, partition, epoch }, deadline).await?;
        self.publisher.sync(deadline, deadline).await
    }

    /// Reports the losses of the local replicas. On the active controller, also runs the automatic elections.
    async fn run(self: Arc<Self>) {
        let executor = self.connection.executor();
        loop {
            let (version, image) = (self.topics.version(), self.publisher.image());
            let (mut offline, mut reports, mut has_losses) = (Vec::new(), Vec::new(), false);
            for topic in image.topics() {
                for (index, partition) in (0..).zip(&topic.partitions) {
                    if topic.config.unclean_leader_election && partition.state.leader.is_none() {
                        offline.push((topic, index));
                    }
                    has_losses |= topic.unacknowledged_loss(index).is_some();
                    reports.extend(self.unreported_loss(topic, index));
                }
            }
            // Failed requests are repeated in the next round.
            let deadline = self.connection.request_deadline();
            for chunk in reports.chunks(MAX_CONCURRENT_PARTITIONS) {
                join_all(chunk.iter().map(|report| self.connection.call(report, deadline)).collect()).await;
            }
            if self.connection.locator().controller() == self.node_id {
                for chunk in offline.chunks(MAX_CONCURRENT_PARTITIONS) {
                    let elections = chunk
                        .iter()
                        .map(|&(topic, index)| {
                            self.propose_best_replica(&image, topic, index, /* is automatic */ true, deadline)
                        })
                        .collect();
                    join_all(elections).await;
                }
            }
            let wait = if has_losses || !offline.is_empty() { CHECK_INTERVAL } else { Duration::MAX };
            let changed = self.topics.changed().until(|| (self.topics.version() != version).then_some(()));
            executor.timeout_at(executor.now().after(wait), changed).await;
        }
    }

    /// Proposes the available replica whose last record has the highest leader epoch. The highest log end offset breaks
    /// a tie.
    async fn propose_best_replica(
        &self,
        image: &MetadataImage,
        topic: &TopicImage,
        index: u32,
        is_automatic: bool,
        deadline: MonotonicTime,
    ) -> Result<()> {
        let unavailable = || Error::LeaderNotAvailable { partition: (topic.name.as_str(), index).into() };
        let partition = image.partition(topic.id, index).ok_or_else(unavailable)?;
        let (topic_id, leader_epoch) = (topic.id, partition.state.leader_epoch);
        let query = ReplicaLogInfoRequest { topic_id, partition: index, current_leader_epoch: leader_epoch };
        let candidates: Vec<_> = image.available_replicas(partition).collect();
        let queries = join_all(candidates.iter().map(|(node, _)| self.query_log(*node, &query)).collect());
        let logs = self.connection.executor().timeout_at(deadline, queries).await.ok_or(Error::TimedOut)?;
        let responses = candidates.into_iter().zip(logs).filter_map(|(candidate, log)| Some((candidate, log?)));
        // Among equal logs, this chooses the first in assignment order.
        let best = responses.rev().max_by_key(|(_, log)| (log.last_epoch, log.log_end_offset));
        let ((node, node_epoch), ReplicaLogInfoResponse { log_end_offset, .. }) = best.ok_or_else(unavailable)?;
        let request = ElectUncleanLeaderRequest {
            topic_id,
            partition: index,
            leader_epoch,
            node,
            node_epoch,
            log_end_offset,
            is_automatic,
        };
        self.connection.call(&request, deadline).await.map(drop)
    }

    /// Asks a replica about its log. Gives up after one session timeout, by which time a failed node is fenced.
    async fn query_log(&self, node: NodeId, query: &ReplicaLogInfoRequest) -> Option<ReplicaLogInfoResponse> {
        let (config, executor) = (self.connection.config(), self.connection.executor());
        let deadline = executor.now().after(config.session_timeout);
        while executor.now() < deadline {
            match self.router.call(node, query, deadline).await {
                Ok(response) => return Some(response),
                Err(_) => executor.sleep(config.retry_backoff).await,
            }
        }
        None
    }

    /// Returns the lost offsets that the local replica knows of, if the partition's report does not include them yet.
    fn unreported_loss(&self, topic: &TopicImage, index: u32) -> Option<ReportLossRequest> {
        let (epoch, known) = topic.unacknowledged_loss(index)?;
        let replica = Arc::clone(self.topics.get_by_id(topic.id).ok()?.replica(index).ok()?);
        let (first_offset, end_offset) = if let Some(removed) = replica.cluster()?.offsets_lost_to(epoch) {
            (removed.start, Some(removed.end))
        } else {
            // On the leader, the loss begins at the start offset of the first leader epoch since the election.
            replica.check_leader(None).ok()?;
            (replica.partition().log_state().epochs().iter().find(|(other, _)| *other >= epoch)?.1, None)
        };
        let request = ReportLossRequest { topic_id: topic.id, partition: index, epoch, first_offset, end_offset };
        (known.including(first_offset, end_offset) != known).then_some(request)
    }
}

/// Describes the end of the local replica's log. Fails while the replica may still be following the previous leader.
fn describe_log(topics: &LocalTopics, request: &ReplicaLogInfoRequest) -> Result<ReplicaLogInfoResponse> {
    let topic = topics.get_by_id(request.topic_id)?;
    let partition = topic.partition(request.partition)?;
    let (epoch, current) = (request.current_leader_epoch, topic.route(request.partition)?.state.leader_epoch);
    if current < epoch {
        return Err(Error::UnknownLeaderEpoch { partition: partition.name().clone(), epoch, current });
    }
    let log = partition.log_state();
    Ok(ReplicaLogInfoResponse { last_epoch: log.last_record_epoch(), log_end_offset: log.log_end })
}
