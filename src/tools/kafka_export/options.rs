//! The options, the progress and the result of an export.

use std::collections::BTreeMap;

use crate::error::{Error, Result};
use crate::tools::kafka_import::SkippedSetting;
use crate::types::{NodeId, Offset, TopicPartition};

/// Options for [`LogBuilder::export_to_kafka`](crate::LogBuilder::export_to_kafka).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct ExportOptions {
    pub(super) topics: Vec<String>,
    followers: Vec<NodeId>,
}

impl ExportOptions {
    /// Creates options that export all topics to one broker.
    pub fn new() -> Self {
        Self::default()
    }

    /// Exports only these topics, and only the offsets that were committed for them. Default: empty, which exports all
    /// topics.
    pub fn topics(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.topics = names.into_iter().map(Into::into).collect();
        self
    }

    /// Assigns a replica of every partition to each of these other brokers (Kafka: `node.id`). Default: none.
    ///
    /// The brokers start empty, and copy the records from the target. With two or more followers, a topic without a
    /// minimum ISR size gets `min.insync.replicas=2`.
    pub fn followers(mut self, brokers: impl IntoIterator<Item = NodeId>) -> Self {
        self.followers = brokers.into_iter().collect();
        self
    }

    /// Returns `target` and the followers.
    pub(super) fn replicas(&self, target: NodeId) -> Result<Vec<NodeId>> {
        let invalid = |reason| Error::InvalidConfig { setting: "followers", reason };
        let mut replicas = vec![target];
        for &id in &self.followers {
            if id == target {
                return Err(invalid(format!("broker {id} is the target; list only the other brokers")));
            }
            if replicas.contains(&id) {
                return Err(invalid(format!("broker {id} is listed twice")));
            }
            if i32::try_from(id.0).is_err() {
                return Err(invalid(format!("{id} is too large for a broker id")));
            }
            replicas.push(id);
        }
        Ok(replicas)
    }
}

/// The progress of [`LogBuilder::export_to_kafka`](crate::LogBuilder::export_to_kafka).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExportProgress {
    /// The number of bytes copied so far.
    pub copied_bytes: u64,
    /// The number of bytes to copy in total.
    pub total_bytes: u64,
}

/// The result of [`LogBuilder::export_to_kafka`](crate::LogBuilder::export_to_kafka).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExportReport {
    /// The exported topics, without internal ones, sorted by name.
    pub topics: Vec<String>,
    /// The log end offset of each of their partitions on the broker.
    pub end_offsets: BTreeMap<TopicPartition, Offset>,
    /// The total size of the copied batches, in bytes.
    pub copied_bytes: u64,
    /// The groups whose committed offsets were exported, sorted by name.
    pub groups: Vec<String>,
    /// The partitions in whose copies an open transaction was aborted.
    pub aborted_partitions: Vec<TopicPartition>,
    /// The topic settings that Kafka does not have, or whose values it does not allow. None of them affects which
    /// records are readable.
    pub skipped_settings: Vec<SkippedSetting>,
}
