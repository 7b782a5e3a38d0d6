//! Handles the requests for the controller and the metadata quorum.
//!
//! A rejected command is reported in the result for its topic or partition. If the controller itself is unavailable,
//! the whole request fails, which makes the sender retry it.

use std::num::NonZeroU64;
use std::sync::Arc;

use crate::cluster::membership::{ControllerService, TOPIC_RESOURCE, is_unavailable};
use crate::cluster::rpc::router::{RequestContext, Router};
use crate::config::TopicConfig;
use crate::error::{Error, ProtocolError, Result};
use crate::log::metadata::state_machine::{
    Command, DiskSpeed, Heartbeat, IsrChange, LogComparison, PRODUCER_ID_BLOCK_SIZE, PreviousRun, Registration,
    ReplicaCondition, ReplicaLog, ReplicaReport, Reply, SettingChange, is_internal,
};
use crate::protocol::{
    AcknowledgeLossRequest, AcknowledgeLossResponse, AllocateProducerIdsRequest, AllocateProducerIdsResponse,
    AlterConfigsRequest, AlterConfigsResource, AlterConfigsResourceResponse, AlterConfigsResponse, AlterPartitionData,
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, AlterPartitionRequest,
    AlterPartitionResponse, AlterPartitionResult, AlterPartitionTopicResult, BrokerHeartbeatRequest,
    BrokerHeartbeatResponse, BrokerRegistrationRequest, BrokerRegistrationResponse, ChangeSettingsRequest,
    ChangeSettingsResponse, ChangeVotersRequest, ChangeVotersResponse, ConfigEntry, CordonNodeRequest,
    CordonNodeResponse, CreatableTopic, CreatableTopicResult, CreatePartitionsRequest, CreatePartitionsResponse,
    CreatePartitionsTopicResult, CreateTopicsRequest, CreateTopicsResponse, DeletableTopicResult, DeleteTopicsRequest,
    DeleteTopicsResponse, ElectByLogsRequest, ElectByLogsResponse, ElectLeadersRequest, ElectLeadersResponse,
    FetchMetadataRequest, FetchMetadataResponse, FetchSnapshotPartitionResult, FetchSnapshotRequest,
    FetchSnapshotResponse, FetchSnapshotTopicResult, FindControllerRequest, JoinQuorumRequest, JoinQuorumResponse,
    QuorumMessageRequest, QuorumMessageResponse, ReportDivergenceRequest, ReportDivergenceResponse, ReportLossRequest,
    ReportLossResponse, ReportReplicasRequest, ReportReplicasResponse, Request, UnregisterBrokerRequest,
    UnregisterBrokerResponse,
};
use crate::types::{NodeId, ProducerId, TopicId, check_topic_name};
use crate::util::collections::SortedMap;

const UNEXPECTED_REPLY: Error = Error::Internal { reason: "the controller's reply does not match the command" };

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
    add(router, service, Handler::alter_reassignments);
    add(router, service, Handler::cordon_node);
    add(router, service, Handler::unregister_node);
    add(router, service, Handler::create_topics);
    add(router, service, Handler::delete_topics);
    add(router, service, Handler::create_partitions);
    add(router, service, Handler::alter_configs);
    add(router, service, Handler::change_settings);
    add(router, service, Handler::elect_leaders);
    add(router, service, Handler::fetch_metadata);
    add(router, service, |handler, request| std::future::ready(handler.fetch_snapshot(&request)));
    add(router, service, |handler, request| std::future::ready(Ok(handler.quorum_message(&request))));
    add(router, service, |handler, _: FindControllerRequest| std::future::ready(Ok(handler.service.host().describe())));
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
        if request.log_id.is_some() && request.log_id != self.service.image().log_id() {
            return Err(Error::Protocol(ProtocolError::NodeUnavailable { node: id }));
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
        let Reply::Registered { node_epoch } = reply else { return Err(UNEXPECTED_REPLY) };
        Ok(BrokerRegistrationResponse { broker_epoch: Some(node_epoch), ..Default::default() })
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
        };
        // A node epoch (Kafka's broker epoch) is the metadata version at which the node registered, so this checks that
        // the node has applied its own registration.
        let is_caught_up = heartbeat.metadata_version >= heartbeat.node_epoch;
        let should_shut_down = heartbeat.shutting_down;
        let reply = self.service.execute(Command::Heartbeat(heartbeat)).await?;
        let Reply::Heartbeat { is_fenced, disk, .. } = reply else { return Err(UNEXPECTED_REPLY) };
        let disk_verdict = disk as i8;
        Ok(BrokerHeartbeatResponse { is_caught_up, is_fenced, should_shut_down, disk_verdict, ..Default::default() })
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
        let Reply::PartitionsAltered { results } = reply else { return Err(UNEXPECTED_REPLY) };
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
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for result in results.by_ref().take(topic.partitions.len()) {
                partitions.push(result);
            }
            topics.push(AlterPartitionTopicResult { topic_id: topic.topic_id, partitions });
        }
        Ok(AlterPartitionResponse { topics, ..Default::default() })
    }

    async fn report_replicas(self, request: ReportReplicasRequest) -> Result<ReportReplicasResponse> {
        let mut reports = Vec::with_capacity(request.replicas.len());
        for replica in &request.replicas {
            let condition = if let Some(partition_epoch) = replica.confirmed_epoch {
                ReplicaCondition::ConfirmsRemoval { partition_epoch }
            } else if replica.is_offline {
                ReplicaCondition::Offline
            } else if replica.is_corrupt {
                ReplicaCondition::Corrupt
            } else if replica.is_unwritable {
                ReplicaCondition::Unwritable
            } else {
                ReplicaCondition::Incomplete
            };
            reports.push(ReplicaReport { topic_id: replica.topic_id, partition: replica.partition, condition });
        }
        let command = Command::ReportReplicas { node: self.from, node_epoch: request.broker_epoch, reports };
        let reply = self.service.execute(command).await?;
        let Reply::ReplicasReported { metadata_version } = reply else { return Err(UNEXPECTED_REPLY) };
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
            partition: (request.topic_id, request.partition),
            follower: self.from,
            leader_epoch: request.leader_epoch,
            offsets: request.first_offset..request.end_offset,
        };
        self.service.execute(command).await?;
        Ok(ReportDivergenceResponse {})
    }

    async fn report_loss(self, request: ReportLossRequest) -> Result<ReportLossResponse> {
        let ReportLossRequest { topic_id, partition, epoch, first_offset, end_offset } = request;
        let command = Command::ReportLoss { partition: (topic_id, partition), epoch, first_offset, end_offset };
        self.service.execute(command).await?;
        Ok(ReportLossResponse {})
    }

    async fn acknowledge_loss(self, request: AcknowledgeLossRequest) -> Result<AcknowledgeLossResponse> {
        let command =
            Command::AcknowledgeLoss { partition: (request.topic_id, request.partition), epoch: request.epoch };
        self.service.execute(command).await?;
        Ok(AcknowledgeLossResponse {})
    }

    async fn allocate_producer_ids(self, request: AllocateProducerIdsRequest) -> Result<AllocateProducerIdsResponse> {
        self.check_sender(request.broker_id)?;
        let reply = self.service.execute(Command::AllocateProducerIds { min_id: ProducerId(0) }).await?;
        let Reply::ProducerIds { first } = reply else { return Err(UNEXPECTED_REPLY) };
        let producer_id_len = PRODUCER_ID_BLOCK_SIZE.try_into().unwrap_or(u32::MAX);
        Ok(AllocateProducerIdsResponse { producer_id_start: first, producer_id_len, ..Default::default() })
    }

    async fn alter_reassignments(
        self,
        request: AlterPartitionReassignmentsRequest,
    ) -> Result<AlterPartitionReassignmentsResponse> {
        let mut targets = SortedMap::new();
        for topic in request.topics {
            // The name is copied for each partition, so its length must be bounded.
            if check_topic_name(&topic.name).is_err() {
                return Err(Error::UnknownTopic { name: topic.name });
            }
            for partition in topic.partitions {
                targets.insert((&topic.name, partition.partition_index).into(), partition.replicas);
            }
        }
        let throttle = NonZeroU64::new(request.throttle_bytes_per_second);
        let result = self.try_execute(Ok(Command::AlterReassignments { targets, throttle })).await?;
        Ok(AlterPartitionReassignmentsResponse { error: result.err(), ..Default::default() })
    }

    async fn cordon_node(self, request: CordonNodeRequest) -> Result<CordonNodeResponse> {
        let command = Command::CordonNode { node: request.node_id, is_cordoned: request.is_cordoned };
        let result = self.try_execute(Ok(command)).await?;
        Ok(CordonNodeResponse { error: result.err() })
    }

    async fn change_settings(self, request: ChangeSettingsRequest) -> Result<ChangeSettingsResponse> {
        let mut changes = Vec::new();
        for entry in &request.changes {
            changes.push(SettingChange { key: entry.name.clone(), value: entry.value.clone() });
        }
        let result = self.try_execute(Ok(Command::ChangeSettings { changes })).await?;
        Ok(ChangeSettingsResponse { error: result.err() })
    }

    async fn unregister_node(self, request: UnregisterBrokerRequest) -> Result<UnregisterBrokerResponse> {
        let result = self.try_execute(Ok(Command::UnregisterNode { node: request.broker_id })).await?;
        Ok(UnregisterBrokerResponse { error: result.err(), ..Default::default() })
    }

    async fn create_topics(self, request: CreateTopicsRequest) -> Result<CreateTopicsResponse> {
        reject_if(request.validate_only, "validate_only")?;
        let mut response = CreateTopicsResponse::default();
        for topic in request.topics {
            let result = self.try_execute(create_command(&topic)).await?;
            let topic_id = match result {
                Ok(Reply::Created { id } | Reply::AlreadyExists { id, .. }) => Some(id),
                _ => None,
            };
            response.topics.push(CreatableTopicResult {
                name: topic.name,
                topic_id,
                error: result.err(),
                ..Default::default()
            });
        }
        Ok(response)
    }

    async fn delete_topics(self, request: DeleteTopicsRequest) -> Result<DeleteTopicsResponse> {
        let mut response = DeleteTopicsResponse::default();
        for topic in request.topics {
            let command = match topic.topic_id {
                Some(id) => Ok(Command::DeleteTopicById { id }),
                None => Err(Error::invalid_request("the topic id is missing")),
            };
            let reply = self.try_execute(command).await?;
            response.responses.push(DeletableTopicResult {
                name: topic.name,
                topic_id: topic.topic_id,
                was_missing: matches!(reply, Ok(Reply::Conflict)),
                error: reply.err(),
                error_message: None,
            });
        }
        Ok(response)
    }

    async fn create_partitions(self, request: CreatePartitionsRequest) -> Result<CreatePartitionsResponse> {
        reject_if(request.validate_only, "validate_only")?;
        let mut response = CreatePartitionsResponse::default();
        for topic in request.topics {
            let mut assignments = Vec::new();
            for assignment in topic.assignments.as_deref().unwrap_or_default() {
                assignments.push(assignment.broker_ids.clone());
            }
            let command = Command::AddAssignedPartitions { name: topic.name.clone(), total: topic.count, assignments };
            let error = self.try_execute(Ok(command)).await?.err();
            response.results.push(CreatePartitionsTopicResult { name: topic.name, error, error_message: None });
        }
        Ok(response)
    }

    async fn alter_configs(self, request: AlterConfigsRequest) -> Result<AlterConfigsResponse> {
        reject_if(request.validate_only, "validate_only")?;
        let mut response = AlterConfigsResponse::default();
        for resource in request.resources {
            let reply = self.try_execute(alter_config_command(&resource)).await?;
            response.responses.push(AlterConfigsResourceResponse {
                has_conflict: matches!(reply, Ok(Reply::Conflict)),
                error: reply.err(),
                error_message: None,
                resource_type: resource.resource_type,
                resource_name: resource.resource_name,
            });
        }
        Ok(response)
    }

    async fn elect_leaders(self, request: ElectLeadersRequest) -> Result<ElectLeadersResponse> {
        // Kafka's election type 0 is a preferred leader election.
        reject_if(request.election_type != 0, "an unclean election")?;
        let command = match request.topic_partitions {
            Some(topics) => {
                let mut partitions = SortedMap::new();
                for topic in topics {
                    partitions.insert(topic.topic, topic.partitions.into_iter().collect());
                }
                Command::ElectPreferredLeadersOf { partitions }
            }
            None => Command::ElectPreferredLeaders,
        };
        let reply = self.service.execute(command).await?;
        let Reply::LeadersElected { count } = reply else { return Err(UNEXPECTED_REPLY) };
        Ok(ElectLeadersResponse { elected_count: count, ..Default::default() })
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
        QuorumMessageResponse { error: self.service.host().receive(self.from, &request.message).err() }
    }

    async fn join_quorum(self, _: JoinQuorumRequest) -> Result<JoinQuorumResponse> {
        Ok(JoinQuorumResponse { directory_id: self.service.host().join().await? })
    }

    async fn change_voters(self, request: ChangeVotersRequest) -> Result<ChangeVotersResponse> {
        self.service.change_voters(request).await
    }

    /// Executes the command for one item of a request, such as a topic. The inner result belongs to that item. The
    /// outer error means that the controller is unavailable, and fails the whole request.
    async fn try_execute(&self, command: Result<Command>) -> Result<Result<Reply>> {
        let result = match command {
            Ok(command) => self.service.execute(command).await,
            Err(error) => Err(error),
        };
        match result {
            Err(error) if is_unavailable(&error) => Err(error),
            result => Ok(result),
        }
    }

    fn check_sender(&self, claimed: NodeId) -> Result<NodeId> {
        if claimed == self.from {
            Ok(claimed)
        } else {
            Err(Error::invalid_request(format!("node {} claims to be node {claimed}", self.from)))
        }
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

fn create_command(topic: &CreatableTopic) -> Result<Command> {
    let mut assignments = Vec::new();
    for assignment in &topic.assignments {
        reject_if(assignment.partition_index as usize != assignments.len(), "an assignment that is out of order")?;
        assignments.push(assignment.broker_ids.clone());
    }
    let name = topic.name.clone();
    let id = topic.topic_id.ok_or_else(|| Error::invalid_request("the topic id is missing"))?;
    let config =
        decode_config(topic.num_partitions.unwrap_or(1), topic.replication_factor.try_into().ok(), &topic.configs)?;
    if topic.is_internal && is_internal(&name) {
        Ok(Command::EnsureInternalTopic { name, id, config })
    } else {
        Ok(Command::CreateAssignedTopic { name, id, config, assignments })
    }
}

fn alter_config_command(resource: &AlterConfigsResource) -> Result<Command> {
    reject_if(resource.resource_type != TOPIC_RESOURCE, "this resource type")?;
    let config = decode_config(resource.num_partitions, resource.replication_factor, &resource.configs)?;
    let name = resource.resource_name.clone();
    match resource.fingerprint.clone() {
        Some(fingerprint) => Ok(Command::UpdateTopicConfig { name, fingerprint, config }),
        None => Ok(Command::SetTopicConfig { name, config }),
    }
}

fn decode_config(partitions: u32, replication_factor: Option<u32>, entries: &[ConfigEntry]) -> Result<TopicConfig> {
    let mut stored = crate::config::StoredTopicConfig { partitions, replication_factor, ..Default::default() };
    for entry in entries {
        let value = entry.value.clone().unwrap_or_default();
        match entry.name.strip_prefix("default:") {
            Some(name) => stored.defaults.push((name.to_owned(), value)),
            None if entry.name == "min-isr" => stored.min_insync_replicas = value.parse().ok(),
            None => stored.overrides.push((entry.name.clone(), value)),
        }
    }
    TopicConfig::from_stored(stored)
}

/// Returns an error that names `feature` as unsupported, if the request asks for that feature.
fn reject_if(is_requested: bool, feature: &str) -> Result<()> {
    if is_requested { Err(unsupported(feature)) } else { Ok(()) }
}

fn unsupported(feature: &str) -> Error {
    Error::invalid_request(format!("{feature} is not supported"))
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock::{ManualClock, MonotonicTime};
    use crate::cluster::membership::{ClusterMember, MemberOptions, QuorumProtocol};
    use crate::cluster::peers::testing::router_of;
    use crate::cluster::replica_manager::ReplicationFactory;
    use crate::cluster::startup::{format_voter, open_member};
    use crate::cluster::transport::InProcessNetwork;
    use crate::config::{CleanerConfig, ClusterConfig, GroupConfig};
    use crate::error::ClusterError;
    use crate::log::node::Node;
    use crate::log::startup::NodeOptions;
    use crate::storage::MemoryStorage;
    use crate::types::Offset;

    /// Starts a cluster whose only node is a voter.
    fn voter() -> Arc<Node> {
        let node_id = NodeId(0);
        let config = ClusterConfig::new("test", [NodeId(0)]);
        let options = NodeOptions {
            scrub: crate::log::manager::scrubber::ScrubOptions::DEFAULT,
            disk_quota: None,
            disk_reserve_bytes: 0,
            journal: crate::config::JournalConfig::new(),
            corruption_policy: crate::config::CorruptionPolicy::default(),
            directory: "/log".into(),
            storage: MemoryStorage::new(1).shared(),
            clock: Arc::new(ManualClock::default()),
            background_threads: false,
            cluster_id: None,
            cleaner: CleanerConfig::new(),
            groups: GroupConfig::new(),
            seed: 7,
            tier: crate::log::tier::remote::TierOptions::default(),
        };
        let member = MemberOptions {
            node_id,
            config: config.clone(),
            rack: None,
            client_address: None,
            client_only: false,
            replication: ReplicationFactory::default(),
            quorum: QuorumProtocol::default(),
        };
        let transport = Arc::new(InProcessNetwork::new().join(node_id));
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
            call(&node, &ElectLeadersRequest { election_type: 1, ..Default::default() }).err(),
            call(&node, &FetchSnapshotRequest::default()).err(),
        ];
        assert!(
            errors.iter().all(|error| matches!(error, Some(Error::Cluster(ClusterError::InvalidRequest { .. })))),
            "{errors:?}"
        );
        for broker_epoch in [0, version + 1] {
            let errors = [
                call(&node, &BrokerHeartbeatRequest { broker_epoch, want_shut_down: true, ..Default::default() }).err(),
                call(&node, &AlterPartitionRequest { broker_epoch, ..Default::default() }).err(),
                call(&node, &ReportReplicasRequest { broker_epoch, ..Default::default() }).err(),
            ];
            assert!(
                errors.iter().all(|error| matches!(error, Some(Error::Protocol(ProtocolError::StaleNodeEpoch { .. })))),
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
        assert!((0..2500).all(|id| node.producer_ids().allocate().unwrap() == ProducerId(id)));
    }
}
