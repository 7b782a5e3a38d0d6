//! Several logs as one replicated [cluster](crate::guide::clusters).
//!
//! [`LogBuilder::cluster`](crate::LogBuilder::cluster) starts a node, and [`Cluster`] administers a running cluster.

pub(crate) mod admin;
mod builder;
pub(crate) mod clients;
mod clocks;
pub(crate) mod conversion;
pub(crate) mod disk_monitor;
pub(crate) mod membership;
pub(crate) mod peers;
pub(crate) mod process;
#[cfg(feature = "raft")]
pub(crate) mod quorum;
pub(crate) mod rejoin_backoff;
pub(crate) mod replica;
pub(crate) mod replica_manager;
pub mod replication;
pub(crate) mod rpc;
pub(crate) mod startup;
pub(crate) mod transaction;
pub mod transport;

pub use admin::description::{ClusterDescription, DataLoss, NodeDescription};
pub use admin::handle::Cluster;
pub use admin::quorum::{QuorumDescription, QuorumMember};
pub use admin::reassignment::{ReassignmentPlan, ReassignmentProgress};
#[cfg(feature = "tools")]
pub use admin::recovery::{ClusterRecovery, PartitionRecovery, RecoveryPlan, SurvivingData};
pub use membership::Readiness;
