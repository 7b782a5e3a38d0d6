//! The results of topic administration, and the implementation of describing and configuring a topic.

use crate::config::{ConfigDifference, Protection, TopicConfig};
use crate::error::{Error, Result};
use crate::metadata::state_machine::{Command, Reply};
use crate::node::Node;
use crate::node::fetch::partition_client::RetryPolicy;
use crate::node::fetch::read_service::PartitionQuery;
use crate::partition::PartitionStats;
use crate::types::{PartitionState, TopicId};
use crate::util::collections::SortedMap;
use crate::util::trace;

/// The configuration and state of a topic, returned by [`Log::describe_topic`](crate::Log::describe_topic).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TopicDescription {
    /// The topic name.
    pub name: String,
    /// The unique topic id (KIP-516).
    pub id: TopicId,
    /// The current configuration. It names no setting until you call a setter on it.
    pub config: TopicConfig,
    /// Whether the topic was *imported* and has not been configured since. A topic is imported if the log finds its
    /// partition directories but no metadata for it. Such a topic retains all records.
    pub imported: bool,
    /// The replicas, leader and ISR of each partition, in partition order.
    pub assignments: Vec<PartitionState>,
    /// Statistics from the leader of each partition, in partition order.
    pub partitions: Vec<PartitionStats>,
    /// The partitions whose leader did not answer, in order, each with the reason. Their statistics are those of this
    /// node's replica, or all zero if it has none.
    pub unavailable: Vec<(u32, Error)>,
    /// The partitions whose compaction failed, in order, each with its error.
    ///
    /// Compaction is retried up to ten times after an [`ErrorKind::Retriable`](crate::ErrorKind::Retriable) error, and
    /// stops after any other error. [`Log::reopen_partition`](crate::Log::reopen_partition) clears the error.
    pub uncleanable: Vec<(u32, Error)>,
}

/// The result of [`Log::ensure_topic`](crate::Log::ensure_topic).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct EnsureTopicResult {
    /// Whether this call created the topic.
    pub created: bool,
    /// The settings of the existing topic that differ from the requested ones. They were not changed.
    pub differences: Vec<ConfigDifference>,
}

/// The result of [`Log::increase_partitions_to`](crate::Log::increase_partitions_to).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct PartitionsAdded {
    /// The partition count before the call.
    pub previous_count: u32,
    /// The partition count after the call. It equals `previous_count` if the topic had enough partitions.
    pub new_count: u32,
}

/// Changes the settings that `changes` names.
pub(crate) async fn set_topic_config(node: &Node, name: &str, changes: TopicConfig) -> Result<()> {
    node.check_open()?;
    let deadline = node.env().api_deadline();
    node.controller().sync_metadata(deadline).await?;
    // After a conflict, this node's metadata includes the other change, so the next attempt builds on it.
    loop {
        let current = node.metadata().image().topic(name).map(|topic| topic.config.clone());
        let current = current.ok_or_else(|| Error::UnknownTopic { name: name.to_owned() })?;
        let config = current.with_changes(&changes)?;
        let command = Command::UpdateTopicConfig { name: name.to_owned(), fingerprint: current.fingerprint(), config };
        if node.admin().execute_async(name, command, deadline).await? != Reply::Conflict {
            return Ok(());
        }
    }
}

/// Combines a topic's metadata with the statistics from the leaders of its partitions.
pub(crate) fn describe_topic(node: &Node, name: &str) -> Result<TopicDescription> {
    let deadline = node.env().api_deadline();
    // If this node is starting, the leaders may be starting too.
    let policy =
        if node.check_metadata_loaded().is_ok() { RetryPolicy::BestEffort } else { RetryPolicy::Until(deadline) };
    // This also catches up with the controller if the topic is unknown. A topic whose partitions are not open can still
    // be described from the metadata.
    let topic = node.find_topic(name, None, deadline);
    node.check_open()?;
    let image = node.metadata().image();
    let Some(metadata) = image.topic(name) else {
        return Err(topic.err().unwrap_or_else(|| Error::UnknownTopic { name: name.to_owned() }));
    };
    let mut partitions = Vec::new();
    let mut unavailable = SortedMap::new();
    let mut uncleanable = Vec::new();
    // The ids differ if the topic was recreated between the two lookups.
    if let Ok(topic) = topic
        && topic.id == metadata.id
    {
        let mut queries = Vec::new();
        for index in 0..topic.partition_count() {
            queries.push(PartitionQuery::new(topic.id, index, None));
        }
        let results = node.scheduler().block_on(node.partitions().stats(&queries, policy))?;
        for (index, result) in (0..).zip(results) {
            match result {
                Ok(leader) => {
                    partitions.push(leader.stats);
                    if let Some(error) = leader.compaction_error {
                        uncleanable.push((index, error));
                    }
                }
                Err(error) => {
                    let local_stats = topic.replica(index).map(|replica| replica.partition().stats());
                    partitions.push(local_stats.unwrap_or_default());
                    unavailable.insert(index, error);
                }
            }
        }
    }
    // A topic is unavailable if this node failed to open it. Report that error for each of its partitions.
    if let Err(error) = node.local_topics().check_available(name) {
        for index in 0..metadata.config.partitions {
            partitions.push(PartitionStats::default());
            unavailable.insert(index, error.clone());
        }
    }
    let mut assignments: Vec<_> = metadata.partitions.iter().map(|partition| partition.state.clone()).collect();
    // The metadata of a standalone log has no assignments, so report this node as the only replica of each partition.
    assignments.resize(metadata.config.partitions as usize, PartitionState::new(vec![node.env().node_id()]));
    Ok(TopicDescription {
        name: metadata.name.clone(),
        id: metadata.id,
        config: metadata.config.in_effect(),
        imported: metadata.imported,
        assignments,
        partitions,
        unavailable: unavailable.into_iter().collect(),
        uncleanable,
    })
}

/// Logs each setting in which the topic `name` keeps or protects less than `requested` asks for.
pub(crate) fn warn_of_weaker_settings(node: &Node, name: &str, requested: &TopicConfig) {
    let image = node.metadata().image();
    let Some(topic) = image.topic(name) else { return };
    for difference in topic.config.weaker_settings(requested, &Protection::of(&topic.config)) {
        let ConfigDifference { setting, existing, requested } = difference;
        let [existing, requested] = [existing, requested].map(|value| value.unwrap_or_else(|| "the default".into()));
        trace::warn!(
            node.env(),
            topic = name,
            "topic {name} keeps {setting}={existing}, which is less than the {requested} that the application asks for"
        );
    }
}
