//! Sends administrative commands for topics, partitions and nodes to the controller of a cluster.
//!
//! A request is sent again if its response is lost. Each request must therefore be idempotent, or its sender must
//! recognize that an earlier attempt succeeded.

use super::connection::{ControllerConnection, is_unavailable};
use super::publisher::MetadataPublisher;
use crate::clock::{ClockReading, MonotonicTime};
use crate::cluster::rpc::admin_messages::AdminRequest;
use crate::config::TopicConfig;
use crate::error::{Error, Result};
use crate::metadata::state_machine::{Command, MetadataImage, NodeImage, Reply, check_default_factor};
use crate::runtime::background_errors::report_error;
use crate::state_machine::StateMachine;
use crate::types::{NodeId, TopicId};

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
        let growing_topic = match &command {
            Command::CreateTopic { name, .. }
            | Command::EnsureTopic { name, .. }
            | Command::AddPartitions { name, .. } => Some(name.clone()),
            _ => None,
        };
        if let Command::CreateTopic { name, .. }
        | Command::EnsureTopic { name, .. }
        | Command::EnsureInternalTopic { name, .. } = &command
        {
            self.wait_for_voters(name).await?;
        }
        let reply = self.send(command).await;
        // Wait after a rejection too: after `TopicExists`, for example, this node should know the topic. Skip the wait
        // only if the controller or the network has failed.
        if reply.as_ref().is_err_and(is_unavailable) {
            return reply;
        }
        self.sync().await?;
        if let Some(topic) = growing_topic {
            self.publisher.wait_for_replicas(&topic, self.deadline).await?;
            self.report_reduced_factor(&topic);
        }
        reply
    }

    /// Waits until every voter has joined the cluster once, unless `topic` exists. The replicas of a topic would
    /// otherwise depend on the order in which the nodes of a new cluster start. This also waits for client-only voters,
    /// because a node's registration is the only way to learn that it is client-only.
    async fn wait_for_voters(&self, topic: &str) -> Result<()> {
        let can_proceed = |image: &MetadataImage| image.topic(topic).is_some() || self.missing_voters(image).is_empty();
        if can_proceed(&self.publisher.image()) {
            return Ok(());
        }
        self.publisher.wait_for(self.deadline, &can_proceed).await.map_err(|_| {
            let missing: Vec<_> = self.missing_voters(&self.publisher.image()).iter().map(|voter| voter.0).collect();
            let condition = format!(
                "the voters {missing:?} to join the cluster, so that topic {topic:?} can have replicas on them; start \
                 them, or remove them with `Cluster::remove_voter`"
            );
            Error::wait_timed_out(condition)
        })
    }

    /// Waits until as many nodes have joined as `config` asks for, unless `topic` exists. Kafka clients do not use
    /// this, because they expect an immediate error.
    pub(super) async fn wait_for_data_nodes(&self, topic: &str, config: &TopicConfig) -> Result<()> {
        self.wait_for_voters(topic).await?;
        let requested = config.replication_factor.or(config.min_insync_replicas).unwrap_or(1);
        let count_nodes = |image: &MetadataImage| {
            let joined = image.nodes().filter(|node| node.has_joined() && !node.registration.client_only);
            u32::try_from(joined.count()).unwrap_or(u32::MAX)
        };
        let can_proceed = |image: &MetadataImage| image.topic(topic).is_some() || count_nodes(image) >= requested;
        if can_proceed(&self.publisher.image()) {
            return Ok(());
        }
        self.publisher.wait_for(self.deadline, &can_proceed).await.map_err(|_| {
            let nodes = count_nodes(&self.publisher.image());
            self.connection.explain_timeout(Error::InvalidReplicationFactor { requested, nodes })
        })
    }

    fn missing_voters(&self, image: &MetadataImage) -> Vec<NodeId> {
        let mut voters = self.connection.locator().voters();
        voters.retain(|&voter| !image.node(voter).is_some_and(NodeImage::has_joined));
        voters
    }

    /// Reports a background error if the topic got fewer than the default three replicas, because too few nodes have
    /// joined. The periodic maintenance reports this too, but a short program may end before it runs.
    fn report_reduced_factor(&self, name: &str) {
        let image = self.publisher.image();
        if let Some(topic) = image.topic(name)
            && let Err(error) = check_default_factor(&image, topic)
        {
            report_error!(self.connection.env(), &error, topic = name, "failed to replicate a topic to three nodes");
        }
    }

    /// Waits until this node has applied the controller's current metadata.
    async fn sync(&self) -> Result<()> {
        self.publisher.sync(self.deadline, self.deadline).await
    }

    async fn send(&self, command: Command) -> Result<Reply> {
        match command {
            Command::EnsureTopic { name, id, config } => self.ensure(name, id, config).await,
            Command::DeleteTopic { name } => {
                let (id, _) = self.look_up(&name).await?;
                match self.delete(id).await? {
                    Reply::Conflict => Err(Error::UnknownTopic { name }),
                    reply => Ok(reply),
                }
            }
            Command::DeleteTopicById { id } => self.delete(id).await,
            Command::AddPartitions { name, total, assignments } => {
                self.add_partitions(&name, total, &assignments).await
            }
            idempotent => self.call(idempotent).await,
        }
    }

    async fn ensure(&self, name: String, id: TopicId, config: TopicConfig) -> Result<Reply> {
        // This repeats only if the existing topic is deleted concurrently.
        loop {
            let create =
                Command::CreateTopic { name: name.clone(), id, config: config.clone(), assignments: Vec::new() };
            match self.call(create).await {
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
        match self.call_noting_retry(Command::DeleteTopicById { id }).await? {
            // `Conflict` means that no topic has this id. An earlier attempt may have deleted the topic before its
            // response was lost.
            (Ok(Reply::Conflict), Attempt::Retry) => Ok(Reply::Done),
            (reply, _) => reply,
        }
    }

    async fn add_partitions(&self, name: &str, total: u32, assignments: &[Vec<NodeId>]) -> Result<Reply> {
        let (_, previous_count) = self.look_up(name).await?;
        let command = Command::AddPartitions { name: name.to_owned(), total, assignments: assignments.to_vec() };
        match self.call_noting_retry(command).await? {
            // An earlier attempt may have added the partitions before its response was lost. Suppose that the topic had
            // 4 partitions, and `total` is 6. If a retry is rejected because the topic has 6 already, and the new ones
            // have the requested replicas, the call has succeeded.
            (Err(error @ Error::InvalidPartitions { partitions, .. }), Attempt::Retry)
                if previous_count < total && partitions == total =>
            {
                self.sync().await?;
                if !self.has_assignments(name, previous_count, assignments) {
                    return Err(error);
                }
                Ok(Reply::PartitionsAdded { previous_count })
            }
            (reply, _) => reply,
        }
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

    async fn call(&self, command: Command) -> Result<Reply> {
        let request = AdminRequest::new(command)?;
        self.connection.call(&request, self.deadline).await?.into_result()
    }

    /// Returns the controller's reply or rejection, and the attempt that it answers.
    async fn call_noting_retry(&self, command: Command) -> Result<(Result<Reply>, Attempt)> {
        let request = AdminRequest::new(command)?;
        match self.connection.call_once(&request, self.deadline).await {
            Ok(response) => return Ok((response.into_result(), Attempt::First)),
            Err(error) if !is_unavailable(&error) => return Err(error),
            Err(_) => {}
        }
        let response = self.connection.call(&request, self.deadline).await?;
        Ok((response.into_result(), Attempt::Retry))
    }

    /// Returns a topic's current id and partition count.
    async fn look_up(&self, name: &str) -> Result<(TopicId, u32)> {
        self.sync().await?;
        let image = self.publisher.image();
        let topic = image.topic(name).ok_or_else(|| Error::UnknownTopic { name: name.to_owned() })?;
        Ok((topic.id, topic.config.partitions))
    }
}

enum Attempt {
    First,
    /// The controller may also have executed an earlier attempt.
    Retry,
}
