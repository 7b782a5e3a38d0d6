//! The role of a local replica in replication.

mod cluster_replica;
mod follower;
mod leader;
mod replicated_log;
mod work_queue;
mod write_health;

pub(crate) use cluster_replica::{Assignment, ClusterReplica, ControllerQueues};
pub(crate) use leader::SessionLink;
pub(crate) use replicated_log::{Divergence, PartitionFetch, PartitionResponse};
pub(crate) use work_queue::{PartitionId, WorkQueue};
