//! What the metadata stores about tiered storage, and the events that change it.
//!
//! The *bucket* is the location in an object store to which the log uploads. A *tier* is the uploaded records of one
//! topic, which are stored under a random tier id. The *catalog* is the object in the bucket that lists the topics and
//! their tiers.

use crate::config::BucketAccess;
use crate::ids::TieredLogId;
use crate::protocol::{enum_layout, stored_enum, stored_struct};
use crate::types::{TierId, TopicId};

stored_struct! {
    /// Ties a log to its bucket.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct BucketIdentity {
        /// The random id of the log. A catalog with another id belongs to another log.
        pub(crate) log_id: TieredLogId,
        /// Increases whenever a restored log or a recovered cluster takes over the bucket. This is its value when this
        /// log got the bucket.
        pub(crate) owner_epoch: u64,
        pub(crate) access: BucketAccess,
        /// Whether the catalog has been written. If so, a bucket without a catalog cannot be this log's bucket.
        pub(crate) is_published: bool,
    }
}

stored_struct! {
    /// What the metadata knows about the bucket.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct BucketImage {
        pub(crate) identity: BucketIdentity,
        /// Counts the changes to topics and their tiers. Unlike the image's version, it ignores nodes, ISRs and
        /// producers.
        pub(crate) catalog_version: u64,
        /// The tiers whose topics were deleted or had remote storage disabled, until the catalog lists them as deleted.
        pub(crate) retired: Vec<TierId>,
    }
}

stored_enum! {
    /// The content of an `Event::Tier`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) enum TierEvent {
        BucketChanged(bucket: BucketImage) = 0,
        TiersAssigned(tiers: Vec<(TopicId, TierId)>) = 1,
    }
}

enum_layout!(BucketAccess {
    Owner = 0,
    Rehearsal = 1,
    ReadReplica = 2,
});
