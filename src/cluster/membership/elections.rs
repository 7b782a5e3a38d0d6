//! Collects the state of each replica's log, which the controller compares to elect a partition's leader, and tells the
//! controller which offsets were lost in unclean elections.
//!
//! Logs are compared if a partition has no leader, and no running replica is known to have all committed records. The
//! active controller's node starts such elections by itself, and any node can request an unclean one.
//!
//! The controller's state machine cannot see the replicas' logs. The node that requests an election therefore asks the
//! replicas, and passes their responses on. Logs do not grow while a partition has no leader, so a response stays valid
//! for as long as the leader epoch and the replica's node epoch are unchanged.

use std::sync::Arc;
use std::time::Duration;

use super::connection::ControllerConnection;
use super::publisher::MetadataPublisher;
use crate::clock::MonotonicTime;
use crate::cluster::rpc::router::Router;
use crate::directory::local_topics::LocalTopics;
use crate::error::{Error, OtherError, Result};
use crate::ids::{NodeEpoch, PartitionId};
use crate::metadata::state_machine::{MetadataImage, PartitionImage, TopicImage};
use crate::protocol::{
    AcknowledgeLossRequest, ElectByLogsRequest, OfflinePartition, ReplicaLogInfo, ReplicaLogInfoRequest,
    ReplicaLogInfoResponse, ReportLossRequest,
};
use crate::runtime::executor::{BoxFuture, join_all, race};
use crate::types::{LeaderEpoch, NodeId};
use crate::util::collections::SortedMap;
use crate::util::trace;

/// The number of loss reports that are in flight at once.
const MAX_CONCURRENT_REPORTS: usize = 32;
const MAX_PARTITIONS_PER_ELECTION: usize = 1024;
/// The interval at which failed elections are retried, and replicas with unacknowledged losses are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// This node's part in the elections that compare logs.
pub(crate) struct Elections {
    pub(super) node_id: NodeId,
    pub(super) connection: Arc<ControllerConnection>,
    pub(super) publisher: Arc<MetadataPublisher>,
    pub(super) router: Arc<Router>,
    pub(super) topics: Arc<LocalTopics>,
}

/// The work for one round of [`Elections::run`].
struct Round {
    /// The partitions that could get a leader if their replicas' logs were compared.
    offline: Vec<PartitionId>,
    /// The lost offsets that this node knows and the controller does not.
    reports: Vec<ReportLossRequest>,
    /// Whether any partition has a loss that no operator has acknowledged.
    has_losses: bool,
}

impl Elections {
    /// Registers the request handler and spawns the background task.
    pub(super) fn start(self) -> Arc<Self> {
        let elections = Arc::new(self);
        let handler = Arc::clone(&elections);
        elections.router.register(move |_, request| Arc::clone(&handler).describe_logs(request));
        elections.connection.executor().spawn(Arc::clone(&elections).run()).detach();
        elections
    }

    /// Elects a leader for an offline partition. Returns `false` if no unclean election was needed, because the
    /// partition already had a leader or got one in a clean election.
    pub(crate) async fn elect(&self, partition_id: PartitionId, deadline: MonotonicTime) -> Result<bool> {
        let PartitionId { topic_id: id, index } = partition_id;
        // The partition's leader epoch in the first iteration.
        let mut first_seen_epoch = None;
        loop {
            self.publisher.sync(deadline, deadline).await?;
            let image = self.publisher.image();
            let topic = image.topic_by_id(id).ok_or(Error::Other(OtherError::UnknownTopicId { id }))?;
            let partition = image.partition(id, index).ok_or(Error::Other(OtherError::UnknownTopicId { id }))?;
            let initial_epoch = *first_seen_epoch.get_or_insert(partition.state.leader_epoch);
            if partition.state.leader.is_some() {
                let had_unclean_election = partition.unclean_leader_epoch.is_some_and(|epoch| epoch > initial_epoch);
                return Ok(had_unclean_election);
            }
            let partitions = [partition_id];
            let collection = self.collect_logs(&image, &partitions);
            let logs = self.connection.executor().timeout_at(deadline, collection).await.ok_or(Error::timed_out())?;
            if logs.is_empty() {
                return Err(Error::LeaderNotAvailable { partition: (topic.name.as_str(), index).into() });
            }
            self.connection.call(&ElectByLogsRequest { logs, accepts_loss: true }, deadline).await?;
        }
    }

    /// Clears the controller's report of the loss in `epoch`, and waits until this node has applied the change. Does
    /// nothing unless `epoch` is the leader epoch of the partition's latest loss.
    pub(crate) async fn acknowledge(
        &self,
        PartitionId { topic_id, index: partition }: PartitionId,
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
            let version = self.topics.version();
            let image = self.publisher.image();
            let Round { offline, reports, has_losses } = self.plan_round(&image);

            // Failed requests are repeated in the next round.
            let deadline = self.connection.request_deadline();
            for chunk in reports.chunks(MAX_CONCURRENT_REPORTS) {
                let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
                for report in chunk {
                    calls.push(Box::pin(self.connection.call(report, deadline)));
                }
                join_all(calls).await;
            }
            if self.connection.locator().controller() == self.node_id {
                self.run_elections(&image, &offline).await;
            }

            let topics_changed = self.topics.changed().until_true(|| self.topics.version() != version);
            // An offline partition may be waiting for a node. When that node comes back, the metadata image changes but
            // `self.topics` does not, so wait for both.
            let may_have_new_candidates = || !offline.is_empty() && self.publisher.image().version() != image.version();
            let nodes_changed = self.publisher.changed().until_true(may_have_new_candidates);
            let wait = if has_losses || !offline.is_empty() { CHECK_INTERVAL } else { Duration::MAX };
            executor.timeout_at(executor.now().after(wait), race(topics_changed, nodes_changed)).await;
        }
    }

    fn plan_round(&self, image: &MetadataImage) -> Round {
        let mut offline = Vec::new();
        let mut reports = Vec::new();
        let mut has_losses = false;
        for topic in image.topics() {
            for (index, partition) in (0..).zip(&topic.partitions) {
                if needs_comparison(topic, partition) {
                    offline.push(PartitionId::new(topic.id, index));
                }
                has_losses |= topic.unacknowledged_loss(index).is_some();
                if let Some(report) = self.unreported_loss(topic, index) {
                    reports.push(report);
                }
            }
        }
        Round { offline, reports, has_losses }
    }

    /// Asks the controller to elect leaders for those of the `offline` partitions whose logs allow it.
    async fn run_elections(&self, image: &MetadataImage, offline: &[PartitionId]) {
        for partitions in offline.chunks(MAX_PARTITIONS_PER_ELECTION) {
            let logs = self.collect_logs(image, partitions).await;
            for &id in partitions {
                self.trace_comparison(image, id, &logs);
            }
            if logs.is_empty() {
                continue;
            }
            let request = ElectByLogsRequest { logs, accepts_loss: false };
            let result = self.connection.call(&request, self.connection.request_deadline()).await;
            if result.is_err() {
                return;
            }
        }
    }

    fn trace_comparison(
        &self,
        image: &MetadataImage,
        PartitionId { topic_id, index }: PartitionId,
        logs: &[ReplicaLogInfo],
    ) {
        let Some(TopicImage { name, .. }) = image.topic_by_id(topic_id) else { return };
        let Some(partition) = image.partition(topic_id, index) else { return };
        let reported = logs.iter().filter(|log| log.topic_id == topic_id && log.partition == index);
        trace::debug!(
            self.connection.env(),
            topic = name,
            index = index,
            "the election of {name}-{index} compares logs; the candidates are {:?}, and the nodes {:?} have reported",
            partition.candidates().iter().map(|node| node.0).collect::<Vec<_>>(),
            reported.clone().map(|log| log.node.0).collect::<Vec<_>>()
        );
    }

    /// Asks the available replicas of `partitions` to describe their logs.
    async fn collect_logs(&self, image: &MetadataImage, partitions: &[PartitionId]) -> Vec<ReplicaLogInfo> {
        let mut requests = SortedMap::new();
        for &PartitionId { topic_id, index } in partitions {
            let Some(partition) = image.partition(topic_id, index) else { continue };
            for node in image.available_replicas(partition) {
                let request = requests.entry(node).or_insert_with(|| ReplicaLogInfoRequest {
                    metadata_version: image.version(),
                    partitions: Vec::new(),
                });
                request.partitions.push(OfflinePartition { topic_id, partition: index });
            }
        }
        let mut queries: Vec<BoxFuture<'_, _>> = Vec::new();
        for (&(node, node_epoch), request) in &requests {
            queries.push(Box::pin(self.query(node, node_epoch, request)));
        }
        join_all(queries).await.into_iter().flatten().collect()
    }

    /// Asks one node about its logs. Gives up when the node is fenced or restarts, or after a timeout.
    async fn query(&self, node: NodeId, node_epoch: NodeEpoch, request: &ReplicaLogInfoRequest) -> Vec<ReplicaLogInfo> {
        let config = self.connection.config();
        let executor = self.connection.executor();
        let deadline = executor.now().after(config.disk_request_timeout());
        let response = async {
            loop {
                match self.router.call(node, request, deadline).await {
                    Ok(response) => return response.logs,
                    Err(_) => executor.sleep(config.retry_backoff).await,
                }
            }
        };
        let node_is_gone = async {
            let is_gone = |image: &MetadataImage| image.active_node_epoch(node) != Some(node_epoch);
            // A timeout has the same effect as a node that is gone.
            let _ = self.publisher.wait_for(deadline, &is_gone).await;
            Vec::new()
        };
        race(response, node_is_gone).await
    }

    /// Describes the local replicas of offline partitions.
    async fn describe_logs(self: Arc<Self>, request: ReplicaLogInfoRequest) -> Result<ReplicaLogInfoResponse> {
        let is_current = |image: &MetadataImage| image.version() >= request.metadata_version;
        let deadline = self.connection.request_deadline();
        self.publisher.wait_for(deadline, &is_current).await?;
        let Some(node_epoch) = self.publisher.node_epoch(&self.publisher.image()) else {
            return Err(Error::Other(OtherError::NodeUnavailable { node: self.node_id }));
        };
        let mut logs = Vec::new();
        for partition in &request.partitions {
            let log = self.connection.executor().timeout_at(deadline, self.describe_log(partition, node_epoch)).await;
            logs.extend(log.ok_or(Error::timed_out())?);
        }
        Ok(ReplicaLogInfoResponse { logs })
    }

    /// Returns `None` if this node has no usable replica of the partition, or if the partition has a leader.
    async fn describe_log(&self, offline: &OfflinePartition, node_epoch: NodeEpoch) -> Option<ReplicaLogInfo> {
        let topic = self.topics.get_by_id(offline.topic_id).ok()?;
        let state = &topic.route(offline.partition).ok()?.state;
        let partition = topic.partition(offline.partition).ok()?;
        // The log can change until the replica has given up its previous role.
        topic.replica(offline.partition).ok()?.cluster()?.roles().until_role_is_current().await;
        if state.leader.is_some() || !partition.health().is_writable() {
            return None;
        }
        let log = partition.log_state();
        Some(ReplicaLogInfo {
            topic_id: offline.topic_id,
            partition: offline.partition,
            node: self.node_id,
            node_epoch,
            leader_epoch: state.leader_epoch,
            // The controller ranks the logs by this epoch: the log has every record that was committed before it.
            caught_up_epoch: partition.replication().caught_up_epoch(&log, log.log_end),
            log_end_offset: log.log_end,
            high_watermark: log.high_watermark,
            is_corrupt: partition.corruption().needs_repair(),
        })
    }

    /// Returns the lost offsets that the local replica knows of, if the controller's record of the loss does not
    /// include them yet.
    ///
    /// Suppose that an unclean election in epoch 5 chose a replica whose log ended at offset 80. That leader knows only
    /// that the loss begins at 80. A follower that has lost the offsets 80..100 to that leader also knows the end.
    fn unreported_loss(&self, topic: &TopicImage, index: u32) -> Option<ReportLossRequest> {
        let (epoch, recorded) = topic.unacknowledged_loss(index)?;
        let replica = {
            let local_topic = self.topics.get_by_id(topic.id).ok()?;
            Arc::clone(local_topic.replica(index).ok()?)
        };
        let lost_as_follower = replica.cluster()?.as_follower().offsets_lost_to(epoch);
        let (first_offset, end_offset) = if let Some(removed) = lost_as_follower {
            (removed.start, Some(removed.end))
        } else {
            // On the leader, the loss begins at the start offset of the first leader epoch since the election. Any
            // other replica has nothing to report.
            replica.check_leader(None).ok()?;
            let log = replica.partition().log_state();
            let (_, epoch_start) = log.epochs().iter().find(|(other, _)| *other >= epoch)?;
            (*epoch_start, None)
        };
        let widened = recorded.including(first_offset, end_offset);
        if widened == recorded {
            return None;
        }
        Some(ReportLossRequest { topic_id: topic.id, partition: index, epoch, first_offset, end_offset })
    }
}

/// Returns `true` if the partition is offline, and comparing its replicas' logs could give it a leader.
fn needs_comparison(topic: &TopicImage, partition: &PartitionImage) -> bool {
    // The untrusted replicas are Kafka's last known ELR: they were eligible to lead, but may have lost data since.
    let may_elect = topic.config.unclean_leader_election || !partition.untrusted_replicas.is_empty();
    partition.state.leader.is_none() && may_elect
}
