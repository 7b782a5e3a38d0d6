//! The ids and epochs that are not part of the public API. The public ones are in [`crate::types`].

use std::fmt;

use crate::types::TopicId;

/// Identifies a partition. Unlike its name, the id changes if the topic is deleted and recreated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionId {
    pub(crate) topic_id: TopicId,
    pub(crate) index: u32,
}

impl PartitionId {
    pub(crate) const fn new(topic_id: TopicId, index: u32) -> Self {
        Self { topic_id, index }
    }
}

/// Identifies one registration of a node with the controller (Kafka: broker epoch). A node that restarts gets a higher
/// epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeEpoch(pub(crate) u64);

impl NodeEpoch {
    /// Returns the version of the first metadata image that contains the registration. That version is also the epoch's
    /// number.
    pub(crate) const fn metadata_version(self) -> u64 {
        self.0
    }
}

impl fmt::Display for NodeEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The random id of a node's log directory, or of a voter's metadata log directory (Kafka: `directory.id`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DirectoryId(pub [u8; 16]);

impl fmt::Display for DirectoryId {
    /// Formats the id as Kafka does, which is the same as for a topic id.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&TopicId(self.0), f)
    }
}

/// A random id that changes whenever a node starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IncarnationId(pub(crate) [u8; 16]);

/// Identifies a cluster's metadata log. Formatting a cluster again gives it a new one, even with the same cluster id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MetadataLogId(pub(crate) [u8; 16]);

/// Identifies a Raft quorum, so that logs with separate histories are never merged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuorumId(pub [u8; 16]);

/// The random id that ties a tiered log to its bucket. The bucket's *catalog*, the object that lists the log's topics,
/// has the same id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TieredLogId(pub(crate) [u8; 16]);
