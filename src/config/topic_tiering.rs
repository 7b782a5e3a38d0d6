//! The settings of tiered storage for a topic and its partitions.

use std::time::Duration;

use crate::types::TierId;

/// A topic's settings for tiered storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct TopicTiering {
    /// Kafka's `remote.storage.enable`.
    pub(crate) is_enabled: bool,
    /// Kafka's `remote.log.copy.disable`.
    pub(crate) is_copy_disabled: bool,
    /// Kafka's `remote.log.delete.on.disable`.
    pub(crate) deletes_on_disable: bool,
    /// `None` applies only the topic's retention.
    pub(crate) local_age: Option<Duration>,
    /// `None` applies only the topic's retention.
    pub(crate) local_bytes: Option<u64>,
    pub(crate) upload_interval: Duration,
}

impl TopicTiering {
    pub(crate) const DEFAULT: Self = Self {
        is_enabled: false,
        is_copy_disabled: false,
        deletes_on_disable: false,
        local_age: None,
        local_bytes: None,
        upload_interval: Duration::from_secs(600),
    };
}

/// Where and how a partition keeps its records in the object store. The log derives this from its metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PartitionTiering {
    pub(crate) id: TierId,
    pub(crate) access: BucketAccess,
    pub(crate) settings: TopicTiering,
}

/// The way in which a log uses its bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum BucketAccess {
    /// The log uploads and deletes objects.
    Owner,
    /// The log was restored as a trial, without taking over the bucket. It reads the records that were uploaded before
    /// the restore, and keeps new ones only on its disk.
    Rehearsal,
    /// The log follows the owner's uploads, and accepts no records for the owner's topics.
    ReadReplica,
}
