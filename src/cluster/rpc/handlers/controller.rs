//! Handles the requests for the controller and the metadata quorum.
//!
//! A rejected command is reported in the response. If the controller itself is unavailable, the whole request fails,
//! which makes the sender retry it.

use std::sync::Arc;

use crate::cluster::membership::{ControllerService, is_unavailable};
use crate::cluster::rpc::admin_messages::{AdminRequest, AdminResponse};
use crate::cluster::rpc::router::{RequestContext, Router};
use crate::error::{Error, OtherError, Result};
use crate::ids::PartitionId;
use crate::metadata::state_machine::{
    Command, DiskSpeed, Heartbeat, IsrChange, LogComparison, PRODUCER_ID_BLOCK_SIZE, PreviousRun, Registration,
    ReplicaCondition, ReplicaLog, ReplicaReport, Reply, is_internal,
};
use crate::protocol::{
    AcknowledgeLossRequest, AcknowledgeLossResponse, AllocateProducerIdsRequest, AllocateProducerIdsResponse,
    AlterPartitionData, AlterPartitionRequest, AlterPartitionResponse, AlterPartitionResult, AlterPartitionTopicResult,
    BrokerHeartbeatRequest, BrokerHeartbeatResponse, BrokerRegistrationRequest, BrokerRegistrationResponse,
    ChangeVotersRequest, ChangeVotersResponse, ElectByLogsRequest, ElectByLogsResponse, FetchMetadataRequest,
    FetchMetadataResponse, FetchSnapshotPartitionResult, FetchSnapshotRequest, FetchSnapshotResponse,
    FetchSnapshotTopicResult, FindControllerRequest, FindControllerResponse, JoinQuorumRequest, JoinQuorumResponse,
    QuorumMessageRequest, QuorumMessageResponse, ReportDivergenceRequest, ReportDivergenceResponse, ReportLossRequest,
    ReportLossResponse, ReportReplicasRequest, ReportReplicasResponse, ReportedReplica, Request,
};
use crate::types::{NodeId, ProducerId, TopicId};
use crate::util::collections::SortedMap;

pub(crate) fn register(router: &Router, service: &Arc<ControllerService>) {
    add(router, service, Handler::register_node);
    add(router, service, Handler::heartbeat);
    add(router, service, Handler::alter_partition);
    add(router, service, Handler::report_replicas);
    add(router, service, Handler::elect_by_logs);
    add(router, service, Handler::report_divergence);
    add(router, service, Handler::report_loss);
    add(router, service, Handler::acknowledge_loss);
    add(router, service, Handler::allocate_producer_ids);
    add(router, service, Handler::administer);
    add(router, service, Handler::fetch_metadata);
    add(router, service, |handler, request| std::future::ready(handler.fetch_snapshot(&request)));
    add(router, service, |handler, request| std::future::ready(Ok(handler.quorum_message(&request))));
    add(router, service, |handler, request| std::future::ready(Ok(handler.find_controller(request))));
    add(router, service, Handler::join_quorum);
    add(router, service, Handler::change_voters);
}

fn add<R: Request + 'static, F>(router: &Router, service: &Arc<ControllerService>, handle: fn(Handler, R) -> F)
where
    F: Future<Output = Result<R::Response>> + Send + 'static,
{
    let service = Arc::clone(service);
    router.register_control(move |RequestContext { from, .. }, request| {
        handle(Handler { service: Arc::clone(&service), from }, request)
    });
}

/// Handles one request.
struct Handler {
    service: Arc<ControllerService>,
    from: NodeId,
}

impl Handler {
    async fn register_node(self, request: BrokerRegistrationRequest) -> Result<BrokerRegistrationResponse> {
        let BrokerRegistrationRequest { incarnation_id, rack, client_only, session_timeout, peer_address, .. } =
            request;
        let previous_run = PreviousRun {
            clean_node_epoch: request.previous_broker_epoch,
            metadata_version: request.metadata_version,
            may_have_lost_unsynced_writes: request.may_have_lost_data,
        };
        let id = self.check_sender(request.broker_id)?;
        let [directory_id] = request.log_dirs[..] else {
            return Err(Error::invalid_request("expected exactly one log directory"));
        };
        // Reject a node that follows another metadata log, even though its cluster id matches. Such a node must not
        // receive replicas, or take over the id of a node that is down. The node detects the mismatch itself in its
        // next metadata fetch.
        let follows_other_log = request.log_id.is_some_and(|log_id| Some(log_id) != self.service.image().log_id());
        if follows_other_log {
            return Err(Error::Other(OtherError::NodeUnavailable { node: id }));
        }
        let client_address = request.listeners.into_iter().next().map(|listener| (listener.host, listener.port));
        let registration = Registration {
            id,
            incarnation_id,
            directory_id,
            rack,
            client_only,
            session_timeout,
            client_address,
            peer_address,
        };
        let reply = self.service.execute(Command::RegisterNode { registration, previous_run }).await?;
        let Reply::Registered { node_epoch } = reply else { return Err(Reply::UNEXPECTED) };
        Ok(BrokerRegistrationResponse { broker_epoch: Some(node_epoch), ..Default::default() })
    }

    fn find_controller(&self, request: FindControllerRequest) -> FindControllerResponse {
        self.service.host().find_controller(self.from, request)
    }

    async fn heartbeat(self, request: BrokerHeartbeatRequest) -> Result<BrokerHeartbeatResponse> {
        let heartbeat = Heartbeat {
            node: self.check_sender(request.broker_id)?,
            node_epoch: request.broker_epoch,
            metadata_version: request.current_metadata_offset.unwrap_or(0),
            stored_version: request.stored_version,
            shutting_down: request.want_shut_down,
            wants_fence: request.want_fence,
            disk: DiskSpeed::from_code(request.disk_speed),
            refusing_nodes: request.refusing_nodes,
            voters: self.service.voters(),
            quorum_members: self.service.quorum_members(),
        };
        // A node has caught up once it has applied its own registration, whose metadata version is its node epoch.
        let is_caught_up = heartbeat.metadata_version >= heartbeat.node_epoch.metadata_version();
        let should_shut_down = heartbeat.shutting_down;
        let reply = self.service.execute(Command::Heartbeat(heartbeat)).await?;
        let Reply::Heartbeat { is_fenced, disk, slow_node, .. } = reply else { return Err(Reply::UNEXPECTED) };
        let disk_verdict = disk as i8;
        let cluster_time = request.time.and_then(|time| self.service.compare_clock(self.from, time));
        Ok(BrokerHeartbeatResponse {
            is_caught_up,
            is_fenced,
            should_shut_down,
            disk_verdict,
            slow_node,
            earliest_time: cluster_time.map(|time| time.earliest),
            latest_time: cluster_time.map(|time| time.latest),
            ..Default::default()
        })
    }

    async fn alter_partition(self, request: AlterPartitionRequest) -> Result<AlterPartitionResponse> {
        let node = self.check_sender(request.broker_id)?;
        let node_epoch = request.broker_epoch;
        let mut changes = Vec::new();
        for topic in &request.topics {
            for data in &topic.partitions {
                changes.push(isr_change(topic.topic_id, data));
            }
        }
        let reply =
            self.service.execute(Command::AlterPartition { node, node_epoch, changes: changes.clone() }).await?;
        let Reply::PartitionsAltered { results } = reply else { return Err(Reply::UNEXPECTED) };
        let image = self.service.image();
        let mut results = changes.iter().zip(results).map(|(change, result)| {
            let error = match &result {
                Ok(_) => None,
                Err(rejection) => Some(rejection.into_error(image.topic_name(change.topic_id), change)),
            };
            let state = result.unwrap_or_default();
            AlterPartitionResult {
                partition_index: change.partition,
                error,
                leader_id: state.leader,
                leader_epoch: state.leader_epoch,
                isr: state.isr,
                leader_recovery_state: 0,
                partition_epoch: state.partition_epoch,
            }
        });
        // The results are in the order of the request, so each topic takes the next ones.
        let mut topics = Vec::with_capacity(request.topics.len());
        for topic in &request.topics {
            let partitions = results.by_ref().take(topic.partitions.len()).collect();
            topics.push(AlterPartitionTopicResult { topic_id: topic.topic_id, partitions });
        }
        Ok(AlterPartitionResponse { topics, ..Default::default() })
    }

    async fn report_replicas(self, request: ReportReplicasRequest) -> Result<ReportReplicasResponse> {
        let mut reports = Vec::with_capacity(request.replicas.len());
        for replica in &request.replicas {
            let condition = decode_condition(replica);
            reports.push(ReplicaReport { topic_id: replica.topic_id, partition: replica.partition, condition });
        }
        let command = Command::ReportReplicas { node: self.from, node_epoch: request.broker_epoch, reports };
        let reply = self.service.execute(command).await?;
        let Reply::ReplicasReported { metadata_version } = reply else { return Err(Reply::UNEXPECTED) };
        Ok(ReportReplicasResponse { metadata_version })
    }

    /// Elects leaders by comparing the state of the replicas' logs, as given in the request.
    async fn elect_by_logs(self, request: ElectByLogsRequest) -> Result<ElectByLogsResponse> {
        let mut logs_by_partition: SortedMap<_, Vec<ReplicaLog>> = SortedMap::new();
        for info in request.logs {
            let log = ReplicaLog {
                node: info.node,
                node_epoch: info.node_epoch,
                caught_up_epoch: info.caught_up_epoch,
                end_offset: info.log_end_offset,
                high_watermark: info.high_watermark,
                is_corrupt: info.is_corrupt,
            };
            logs_by_partition.entry((info.topic_id, info.partition, info.leader_epoch)).or_default().push(log);
        }
        let mut comparisons = Vec::new();
        for ((topic_id, partition, leader_epoch), logs) in logs_by_partition {
            comparisons.push(LogComparison { topic_id, partition, leader_epoch, logs });
        }
        self.service.execute(Command::ElectByLogs { comparisons, accepts_loss: request.accepts_loss }).await?;
        Ok(ElectByLogsResponse {})
    }

    async fn report_divergence(self, request: ReportDivergenceRequest) -> Result<ReportDivergenceResponse> {
        let command = Command::ReportDivergence {
            partition: PartitionId::new(request.topic_id, request.partition),
            follower: self.from,
            leader_epoch: request.leader_epoch,
            offsets: request.first_offset..request.end_offset,
        };
        self.service.execute(command).await?;
        Ok(ReportDivergenceResponse {})
    }

    async fn report_loss(self, request: ReportLossRequest) -> Result<ReportLossResponse> {
        let ReportLossRequest { topic_id, partition, epoch, first_offset, end_offset } = request;
        let partition = PartitionId::new(topic_id, partition);
        let command = Command::ReportLoss { partition, epoch, first_offset, end_offset };
        self.service.execute(command).await?;
        Ok(ReportLossResponse {})
    }

    async fn acknowledge_loss(self, request: AcknowledgeLossRequest) -> Result<AcknowledgeLossResponse> {
        let partition = PartitionId::new(request.topic_id, request.partition);
        let command = Command::AcknowledgeLoss { partition, epoch: request.epoch };
        self.service.execute(command).await?;
        Ok(AcknowledgeLossResponse {})
    }

    async fn allocate_producer_ids(self, request: AllocateProducerIdsRequest) -> Result<AllocateProducerIdsResponse> {
        self.check_sender(request.broker_id)?;
        let reply = self.service.execute(Command::AllocateProducerIds { min_id: ProducerId(0) }).await?;
        let Reply::ProducerIds { first } = reply else { return Err(Reply::UNEXPECTED) };
        let producer_id_len = PRODUCER_ID_BLOCK_SIZE.try_into().unwrap_or(u32::MAX);
        Ok(AllocateProducerIdsResponse { producer_id_start: first, producer_id_len, ..Default::default() })
    }

    async fn administer(self, request: AdminRequest) -> Result<AdminResponse> {
        if let Command::EnsureInternalTopic { name, .. } = &request.command
            && !is_internal(name)
        {
            return Err(Error::invalid_request("the topic is not internal"));
        }
        match self.service.execute(request.command).await {
            Err(error) if is_unavailable(&error) => Err(error),
            result => Ok(AdminResponse::new(result)),
        }
    }

    async fn fetch_metadata(self, request: FetchMetadataRequest) -> Result<FetchMetadataResponse> {
        self.service.fetch(self.from, request).await
    }

    fn fetch_snapshot(&self, request: &FetchSnapshotRequest) -> Result<FetchSnapshotResponse> {
        let [topic] = &request.topics[..] else { return Err(Error::invalid_request("expected exactly one topic")) };
        let [partition] = &topic.partitions[..] else {
            return Err(Error::invalid_request("expected exactly one partition"));
        };
        let snapshot_id = partition.snapshot_id.clone();
        let position = partition.position;
        let (size, unaligned_records) =
            self.service.read_snapshot(&snapshot_id, position, request.max_bytes as usize)?;
        let chunk =
            FetchSnapshotPartitionResult { snapshot_id, size, position, unaligned_records, ..Default::default() };
        let topic = FetchSnapshotTopicResult { name: topic.name.clone(), partitions: vec![chunk] };
        Ok(FetchSnapshotResponse { topics: vec![topic], ..Default::default() })
    }

    fn quorum_message(&self, request: &QuorumMessageRequest) -> QuorumMessageResponse {
        let result = self.service.host().receive(self.from, request);
        result.unwrap_or_else(|error| QuorumMessageResponse { error: Some(error), position_to_check: None })
    }

    async fn join_quorum(self, _: JoinQuorumRequest) -> Result<JoinQuorumResponse> {
        Ok(JoinQuorumResponse { directory_id: self.service.host().join().await? })
    }

    async fn change_voters(self, request: ChangeVotersRequest) -> Result<ChangeVotersResponse> {
        self.service.change_voters(request).await
    }

    fn check_sender(&self, claimed: NodeId) -> Result<NodeId> {
        if claimed == self.from {
            Ok(claimed)
        } else {
            Err(Error::invalid_request(format!("node {} claims to be node {claimed}", self.from)))
        }
    }
}

/// Returns the condition that a report's flags describe. A report without any flag means `Incomplete`.
const fn decode_condition(replica: &ReportedReplica) -> ReplicaCondition {
    if let Some(partition_epoch) = replica.confirmed_epoch {
        ReplicaCondition::ConfirmsRemoval { partition_epoch }
    } else if replica.is_offline {
        ReplicaCondition::Offline
    } else if replica.is_corrupt {
        ReplicaCondition::Corrupt
    } else if replica.is_unwritable {
        ReplicaCondition::Unwritable
    } else if replica.is_intact {
        ReplicaCondition::Intact
    } else {
        ReplicaCondition::Incomplete
    }
}

fn isr_change(topic_id: TopicId, data: &AlterPartitionData) -> IsrChange {
    IsrChange {
        topic_id,
        partition: data.partition_index,
        leader_epoch: data.leader_epoch,
        partition_epoch: data.partition_epoch,
        isr: data.new_isr_with_epochs.iter().map(|member| (member.broker_id, member.broker_epoch)).collect(),
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock::{ManualClock, MonotonicTime};
    use crate::cluster::membership::{ClusterMember, MemberOptions, QuorumProtocol};
    use crate::cluster::peers::testing::router_of;
    use crate::cluster::replica_manager::ReplicationFactory;
    use crate::cluster::rpc::transport_monitor::NamedTransport;
    use crate::cluster::startup::{format_voter, open_member};
    use crate::cluster::transport::InProcessNetwork;
    use crate::config::{CleanerConfig, ClusterConfig, GroupConfig};
    use crate::ids::NodeEpoch;
    use crate::node::Node;
    use crate::node::startup::NodeOptions;
    use crate::storage::MemoryStorage;
    use crate::types::Offset;

    /// Starts a cluster whose only node is a voter.
    fn voter() -> Arc<Node> {
        let node_id = NodeId(0);
        let config = ClusterConfig::new("test", [NodeId(0)]);
        let options = NodeOptions {
            scrub: crate::directory::scrubber::ScrubOptions::DEFAULT,
            disk_quota: None,
            disk_reserve_bytes: 0,
            journal: crate::config::JournalConfig::new(),
            corruption_policy: crate::config::CorruptionPolicy::default(),
            directory: "/log".into(),
            storage: MemoryStorage::new(1).shared(),
            clock: Arc::new(ManualClock::default()),
            panics: Arc::default(),
            background_threads: false,
            cluster_id: None,
            cleaner: CleanerConfig::new(),
            groups: GroupConfig::new(),
            seed: 7,
            tier: crate::directory::tier::remote::TierOptions::default(),
        };
        let member = MemberOptions {
            node_id,
            config: config.clone(),
            rack: None,
            client_address: None,
            client_only: false,
            format_if_empty: false,
            replication: ReplicationFactory::default(),
            quorum: QuorumProtocol::default(),
        };
        let transport = NamedTransport::new(InProcessNetwork::new().join(node_id));
        format_voter(&options, node_id, &config).unwrap();
        let node = open_member(options, member, transport).unwrap();
        ClusterMember::of(node.controller()).unwrap().wait_for_nodes(1, Duration::MAX).unwrap();
        node
    }

    fn call<R: Request>(node: &Node, request: &R) -> Result<R::Response> {
        node.scheduler().block_on(router_of(node).call(NodeId(0), request, MonotonicTime(u64::MAX)))?
    }

    #[test]
    fn invalid_requests_change_nothing() {
        let node = voter();
        let version = node.metadata().image().version();
        let errors = [
            call(&node, &BrokerRegistrationRequest::default()).err(),
            call(&node, &BrokerHeartbeatRequest { broker_id: NodeId(1), ..Default::default() }).err(),
            call(&node, &AdminRequest { command: Command::FenceExpiredNodes }).err(),
            call(&node, &FetchSnapshotRequest::default()).err(),
        ];
        assert!(
            errors.iter().all(|error| matches!(error, Some(Error::Other(OtherError::InvalidRequest { .. })))),
            "{errors:?}"
        );
        for broker_epoch in [NodeEpoch(0), NodeEpoch(version + 1)] {
            let errors = [
                call(&node, &BrokerHeartbeatRequest { broker_epoch, want_shut_down: true, ..Default::default() }).err(),
                call(&node, &AlterPartitionRequest { broker_epoch, ..Default::default() }).err(),
                call(&node, &ReportReplicasRequest { broker_epoch, ..Default::default() }).err(),
            ];
            assert!(
                errors.iter().all(|error| matches!(error, Some(Error::Other(OtherError::StaleNodeEpoch { .. })))),
                "{errors:?}"
            );
        }
        call(&node, &QuorumMessageRequest::default()).unwrap();
        let response = call(&node, &FetchMetadataRequest { start: Some(Offset::MAX), ..Default::default() }).unwrap();
        assert_eq!((response.entries.len(), response.metadata_version), (0, version));
    }

    #[test]
    fn producer_ids_come_from_consecutive_blocks() {
        let node = voter();
        assert!((0..2500).all(|id| node.producer_ids().allocate(node.env().api_deadline()).unwrap() == ProducerId(id)));
    }
}
