//! The options and the result of an export.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::error::{Error, Result};
#[cfg(feature = "tiering")]
use crate::tiering::bucket::Bucket;
use crate::tools::kafka_import::SkippedSetting;
use crate::tools::transfer::Transfer;
use crate::types::{NodeId, Offset, TopicPartition};

/// The settings of a [`KafkaExport`](super::KafkaExport).
pub(super) struct ExportOptions {
    pub(super) transfer: Transfer,
    /// The topics to export, or `None` for all of them.
    pub(super) topics: Option<Vec<String>>,
    pub(super) followers: Vec<NodeId>,
    pub(super) local_only: bool,
    #[cfg(feature = "tiering")]
    pub(super) bucket: Option<Bucket>,
}

impl ExportOptions {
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

/// The result of a [`KafkaExport`](super::KafkaExport).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExportReport {
    /// The exported topics, without internal ones, sorted by name.
    pub topics: Vec<String>,
    /// The log end offset of each of their partitions on the broker.
    pub end_offsets: BTreeMap<TopicPartition, Offset>,
    /// The offsets that the option `local_only` has left out, because they are only in the object store.
    pub omitted_offsets: BTreeMap<TopicPartition, Range<Offset>>,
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
