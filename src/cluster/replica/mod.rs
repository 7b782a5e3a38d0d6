//! The role of a local replica in replication.

mod assignment;
mod cluster_replica;
mod controller_queues;
mod follower;
mod follower_writer;
mod leader;
mod remote_replica;
mod replica_io;
mod replicated_log;
mod tail_cache;
mod tier;
#[cfg_attr(not(feature = "tiering"), path = "tier_announcements_disabled.rs")]
mod tier_announcements;
mod tier_claim;
#[cfg_attr(not(feature = "tiering"), path = "tier_follower_disabled.rs")]
mod tier_follower;
mod verification;
mod work_queue;
mod write_health;

pub(crate) use assignment::{Assignment, RoleChange};
pub(crate) use cluster_replica::{ClusterReplica, FetchStep, RoleChangeOutcome};
pub(crate) use controller_queues::ControllerQueues;
pub(crate) use leader::{ReadPriority, Response, ResponseLimits};
pub(crate) use remote_replica::SessionLink;
pub(crate) use replicated_log::{Divergence, PartitionFetch, PartitionResponse};
pub(crate) use tail_cache::MAX_CACHED_BYTES;
pub(crate) use tier::LeaderTier;
pub(crate) use tier_claim::TierClaim;
pub(crate) use work_queue::WorkQueue;
