//! Sends administrative commands for topics, partitions and nodes to the controller of a cluster.
//!
//! A request is sent again if its response is lost. Each request must therefore be idempotent, or its sender must
//! recognize that an earlier attempt succeeded.

use std::num::NonZeroU64;

use super::connection::{ControllerConnection, check_error_field, is_unavailable, single_result};
use super::publisher::MetadataPublisher;
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::TopicConfig;
use crate::error::{Error, RequestError, Result};
use crate::log::metadata::state_machine::{Command, MetadataImage, Reply};
use crate::log::state_machine::StateMachine;
use crate::protocol::{
    AlterConfigsRequest, AlterConfigsResource, AlterPartitionReassignmentsRequest, ConfigEntry, CordonNodeRequest,
    CreatableReplicaAssignment, CreatableTopic, CreatePartitionsAssignment, CreatePartitionsRequest,
    CreatePartitionsTopic, CreateTopicsRequest, DeleteTopicState, DeleteTopicsRequest, ElectLeadersRequest,
    ElectLeadersTopic, ReassignablePartition, ReassignableTopic, Request, UnregisterBrokerRequest, group_by_topic,
};
use crate::types::{NodeId, TopicId, TopicPartition};
use crate::util::collections::SortedMap;

/// Kafka's resource type for topics.
pub(crate) const TOPIC_RESOURCE: i8 = 2;

/// One administrative call.
pub(super) struct TopicAdmin<'a> {
    pub(super) connection: &'a ControllerConnection,
    pub(super) publisher: &'a MetadataPublisher,
    pub(super) now: ClockReading,
    pub(super) deadline: MonotonicTime,
}

impl TopicAdmin<'_> {
    /// Executes a command, and waits until this node has applied the metadata that the reply reflects.
    pub(super) async fn execute(&self, command: Command) -> Result<Reply> {
        let reply = self.send(command).await;
        // Wait after a rejection too: after `TopicExists`, for example, this node should know the topic. Skip the wait
        // only if the controller or the network has failed.
        if !reply.as_ref().is_err_and(is_unavailable) {
            self.sync().await?;
        }
        reply
    }

    /// Waits until this node has applied the controller's current metadata.
    async fn sync(&self) -> Result<()> {
        self.publisher.sync(self.deadline, self.deadline).await
    }

    async fn send(&self, command: Command) -> Result<Reply> {
        match command {
            Command::CreateTopic { name, id, config } => {
                self.create(name, id, &config, &[], /* is internal */ false).await
            }
            Command::CreateAssignedTopic { name, id, config, assignments } => {
                self.create(name, id, &config, &assignments, /* is internal */ false).await
            }
            Command::EnsureInternalTopic { name, id, config } => {
                self.create(name, id, &config, &[], /* is internal */ true).await
            }
            Command::EnsureTopic { name, id, config } => self.ensure(name, id, config).await,
            Command::DeleteTopic { name } => {
                let (id, _) = self.look_up(&name).await?;
                match self.delete(id).await? {
                    Reply::Conflict => Err(Error::UnknownTopic { name }),
                    reply => Ok(reply),
                }
            }
            Command::DeleteTopicById { id } => self.delete(id).await,
            Command::AddPartitions { name, total } => self.add_partitions(&name, total, &[]).await,
            Command::AddAssignedPartitions { name, total, assignments } => {
                self.add_partitions(&name, total, &assignments).await
            }
            Command::SetTopicConfig { name, config } => self.set_config(name, None, &config).await,
            Command::UpdateTopicConfig { name, fingerprint, config } => {
                self.set_config(name, Some(fingerprint), &config).await
            }
            Command::AlterReassignments { targets, throttle } => self.alter_reassignments(targets, throttle).await,
            Command::CordonNode { node, is_cordoned } => {
                let request = CordonNodeRequest { node_id: node, is_cordoned };
                let response = self.connection.call(&request, self.deadline).await?;
                check_error_field(response.error)?;
                Ok(Reply::Done)
            }
            Command::ChangeSettings { changes } => {
                let changes = changes.into_iter().map(|change| ConfigEntry { name: change.key, value: change.value });
                let request = crate::protocol::ChangeSettingsRequest { changes: changes.collect() };
                let response = self.connection.call(&request, self.deadline).await?;
                check_error_field(response.error)?;
                Ok(Reply::Done)
            }
            Command::UnregisterNode { node } => {
                let request = UnregisterBrokerRequest { broker_id: node };
                let response = self.connection.call(&request, self.deadline).await?;
                check_error_field(response.error)?;
                Ok(Reply::Done)
            }
            Command::ElectPreferredLeaders => self.elect_preferred_leaders(None).await,
            Command::ElectPreferredLeadersOf { partitions } => {
                let mut topics = Vec::with_capacity(partitions.len());
                for (topic, indexes) in partitions {
                    topics.push(ElectLeadersTopic { topic, partitions: indexes.into_iter().collect() });
                }
                self.elect_preferred_leaders(Some(topics)).await
            }
            _ => Err(Error::Internal { reason: "not an administrative command" }),
        }
    }

    async fn elect_preferred_leaders(&self, topic_partitions: Option<Vec<ElectLeadersTopic>>) -> Result<Reply> {
        let request = ElectLeadersRequest { topic_partitions, ..Default::default() };
        let response = self.connection.call(&request, self.deadline).await?;
        check_error_field(response.error)?;
        Ok(Reply::LeadersElected { count: response.elected_count })
    }

    async fn create(
        &self,
        name: String,
        id: TopicId,
        config: &TopicConfig,
        assignments: &[Vec<NodeId>],
        is_internal: bool,
    ) -> Result<Reply> {
        let replication_factor = match config.replication_factor {
            Some(factor) => i16::try_from(factor).unwrap_or(i16::MAX),
            None => -1,
        };
        let mut topic = CreatableTopic {
            name,
            num_partitions: Some(config.partitions),
            replication_factor,
            assignments: Vec::new(),
            configs: encode_config(config)?,
            topic_id: Some(id),
            is_internal,
        };
        for (partition_index, replicas) in (0..).zip(assignments) {
            topic.assignments.push(CreatableReplicaAssignment { partition_index, broker_ids: replicas.clone() });
        }
        let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
        let response = self.connection.call(&request, self.deadline).await?;
        let result = single_result(response.topics)?;
        check_error_field(result.error)?;
        Ok(Reply::Created { id: result.topic_id.unwrap_or(id) })
    }

    async fn ensure(&self, name: String, id: TopicId, config: TopicConfig) -> Result<Reply> {
        // This repeats only if the existing topic is deleted concurrently.
        loop {
            match self.create(name.clone(), id, &config, &[], /* is internal */ false).await {
                Err(Error::TopicExists { .. }) => self.sync().await?,
                result => return result,
            }
            // Run the command on a copy of this node's metadata image, only to compare `config` with that of the
            // existing topic.
            let mut image = MetadataImage::clone(&self.publisher.image());
            if image.topic(&name).is_some() {
                return image.decide(self.now, Command::EnsureTopic { name, id, config }).reply;
            }
        }
    }

    async fn delete(&self, id: TopicId) -> Result<Reply> {
        let topics = vec![DeleteTopicState { name: None, topic_id: Some(id) }];
        let request = DeleteTopicsRequest { topics, ..Default::default() };
        let (response, is_retry) = self.call_noting_retry(&request).await?;
        let result = single_result(response.responses)?;
        check_error_field(result.error)?;
        if result.was_missing && !is_retry { Ok(Reply::Conflict) } else { Ok(Reply::Done) }
    }

    async fn add_partitions(&self, name: &str, total: u32, assignments: &[Vec<NodeId>]) -> Result<Reply> {
        let (_, previous_count) = self.look_up(name).await?;
        let mut topic = CreatePartitionsTopic { name: name.to_owned(), count: total, assignments: None };
        for replicas in assignments {
            topic.assignments.get_or_insert_default().push(CreatePartitionsAssignment { broker_ids: replicas.clone() });
        }
        let request = CreatePartitionsRequest { topics: vec![topic], ..Default::default() };
        let (response, is_retry) = self.call_noting_retry(&request).await?;
        match single_result(response.results)?.error {
            // An earlier attempt may have added the partitions before its response was lost.
            Some(error @ Error::Request(RequestError::InvalidPartitions { partitions, .. }))
                if is_retry && previous_count < total && partitions == total =>
            {
                self.sync().await?;
                if !self.has_assignments(name, previous_count, assignments) {
                    return Err(error);
                }
            }
            error => check_error_field(error)?,
        }
        Ok(Reply::PartitionsAdded { previous_count })
    }

    /// Returns `true` if the partitions from the index `first` onwards have these replicas.
    fn has_assignments(&self, name: &str, first: u32, assignments: &[Vec<NodeId>]) -> bool {
        let image = self.publisher.image();
        for (index, replicas) in (first as usize..).zip(assignments) {
            match image.topic(name).and_then(|topic| topic.partitions.get(index)) {
                Some(partition) if partition.state.replicas == *replicas => {}
                _ => return false,
            }
        }
        true
    }

    /// Returns the response, and whether the controller may also have executed an earlier attempt.
    async fn call_noting_retry<R: Request + Sync>(&self, request: &R) -> Result<(R::Response, bool)> {
        match self.connection.call_once(request, self.deadline).await {
            Ok(response) => return Ok((response, false)),
            Err(error) if !is_unavailable(&error) => return Err(error),
            Err(_) => {}
        }
        let response = self.connection.call(request, self.deadline).await?;
        Ok((response, true))
    }

    async fn alter_reassignments(
        &self,
        targets: SortedMap<TopicPartition, Option<Vec<NodeId>>>,
        throttle: Option<NonZeroU64>,
    ) -> Result<Reply> {
        let partitions = targets
            .into_iter()
            .map(|(name, replicas)| (name.topic, ReassignablePartition { partition_index: name.partition, replicas }));
        let mut topics = Vec::new();
        for (name, partitions) in group_by_topic(partitions) {
            topics.push(ReassignableTopic { name, partitions });
        }
        let request = AlterPartitionReassignmentsRequest {
            topics,
            throttle_bytes_per_second: throttle.map_or(0, NonZeroU64::get),
            ..Default::default()
        };
        let response = self.connection.call(&request, self.deadline).await?;
        check_error_field(response.error)?;
        Ok(Reply::Done)
    }

    async fn set_config(&self, name: String, fingerprint: Option<String>, config: &TopicConfig) -> Result<Reply> {
        let resource = AlterConfigsResource {
            resource_type: TOPIC_RESOURCE,
            resource_name: name,
            configs: encode_config(config)?,
            num_partitions: config.partitions,
            replication_factor: config.replication_factor,
            fingerprint,
        };
        let request = AlterConfigsRequest { resources: vec![resource], validate_only: false };
        let response = self.connection.call(&request, self.deadline).await?;
        let result = single_result(response.responses)?;
        check_error_field(result.error)?;
        if result.has_conflict { Ok(Reply::Conflict) } else { Ok(Reply::Done) }
    }

    /// Returns a topic's current id and partition count.
    async fn look_up(&self, name: &str) -> Result<(TopicId, u32)> {
        self.sync().await?;
        let image = self.publisher.image();
        let topic = image.topic(name).ok_or_else(|| Error::UnknownTopic { name: name.to_owned() })?;
        Ok((topic.id, topic.config.partitions))
    }
}

fn encode_config(config: &TopicConfig) -> Result<Vec<ConfigEntry>> {
    // Validate before encoding, because an invalid value may have no exact representation as text.
    config.validate()?;
    let stored = config.to_stored();
    let mut entries = stored.overrides;
    entries.extend(stored.defaults.into_iter().map(|(name, value)| (format!("default:{name}"), value)));
    entries.extend(stored.min_insync_replicas.map(|count| ("min-isr".to_owned(), count.to_string())));
    Ok(entries.into_iter().map(|(name, value)| ConfigEntry { name, value: Some(value) }).collect())
}
