//! The bucket of a tiered log, and the events that change it or the tiers.

use crate::config::BucketAccess;
use crate::ids::TieredLogId;
use crate::protocol::{enum_layout, stored_enum, stored_struct};
use crate::types::{TierId, TopicId};

stored_struct! {
    /// Ties a log to its bucket.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct BucketIdentity {
        /// The random id that the catalog must have.
        pub(crate) log_id: TieredLogId,
        /// The number of restores that had taken over the bucket when this log got it.
        pub(crate) owner_epoch: u64,
        pub(crate) access: BucketAccess,
        /// Whether the catalog has been written. From then on, an empty bucket is the wrong one.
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
        /// The tiers that the catalog has yet to list as deleted.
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
