//! Methods that only this repository's tests and benchmarks need. Not part of the public API.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::clock::ClockReading;
use crate::config::ClusterConfig;
use crate::error::Result;
use crate::log::Log;
use crate::partition::{CompactionReport, CompactionStatus, MaintenanceReport, Partition};
use crate::storage::Storage;
use crate::types::NodeId;

/// Lets a test put the partitions of a [`Log`] into states that its clients cannot produce.
#[doc(hidden)]
pub trait LogTestExt {
    /// Returns the [`Partition`] behind [`Log::partition`].
    ///
    /// Appending to it or truncating it bypasses the log's coordinators, and can break the log's guarantees.
    /// [`Partition::close`] and [`Partition::set_config`] fail.
    fn raw_partition(&self, topic: &str, partition: u32) -> Result<Partition>;

    /// Like [`Log::list_topics`], but returns an empty list instead of waiting for metadata or failing.
    fn known_topics(&self) -> Vec<String>;

    /// Returns the storage as the log's own components see it.
    fn raw_storage(&self) -> &dyn Storage;

    /// Makes each read or write of a replica take up to `max_time` of virtual time, and at least half of that.
    fn slow_down_replicas(&self, max_time: Duration);

    /// Returns how often the node's tasks have been woken and run.
    fn task_wake_ups(&self) -> u64;
}

impl LogTestExt for Log {
    fn raw_partition(&self, topic: &str, partition: u32) -> Result<Partition> {
        Self::raw_partition(self, topic, partition)
    }

    fn known_topics(&self) -> Vec<String> {
        self.node().check_metadata_loaded().and_then(|()| self.list_topics()).unwrap_or_default()
    }

    fn raw_storage(&self) -> &dyn Storage {
        self.node().env().storage()
    }

    fn slow_down_replicas(&self, max_time: Duration) {
        self.node().scheduler().partition_workers().slow_down(max_time);
    }

    fn task_wake_ups(&self) -> u64 {
        self.node().scheduler().executor().polls.load(Ordering::Relaxed)
    }
}

/// Runs the maintenance of a [`Partition`] as if its clock read `now`.
#[doc(hidden)]
pub trait PartitionTestExt {
    fn maintain_at(&self, now: ClockReading) -> Result<MaintenanceReport>;
    fn compact_at(&self, now: ClockReading, budget_bytes: u64) -> Result<CompactionStatus>;
    fn compact_all_at(&self, now: ClockReading) -> Result<CompactionReport>;
}

impl PartitionTestExt for Partition {
    fn maintain_at(&self, now: ClockReading) -> Result<MaintenanceReport> {
        self.maintenance().run_at(now)
    }

    fn compact_at(&self, now: ClockReading, budget_bytes: u64) -> Result<CompactionStatus> {
        self.maintenance().compact_at(now, budget_bytes)
    }

    fn compact_all_at(&self, now: ClockReading) -> Result<CompactionReport> {
        self.maintenance().compact_all_at(now)
    }
}

#[doc(hidden)]
impl ClusterConfig {
    /// Replaces the limit on the replicas that a node creates in one round, so that a small topic can exceed it.
    pub const fn max_new_replicas_per_round(mut self, count: Option<usize>) -> Self {
        self.max_new_replicas_per_round = count;
        self
    }

    #[must_use]
    pub fn get_voters(&self) -> &[NodeId] {
        &self.voters
    }

    #[must_use]
    pub const fn get_election_timeout(&self) -> Duration {
        self.election_timeout
    }

    #[must_use]
    pub const fn get_heartbeat_interval(&self) -> Duration {
        self.heartbeat_interval
    }

    #[must_use]
    pub const fn get_session_timeout(&self) -> Duration {
        self.session_timeout
    }

    #[must_use]
    pub const fn get_max_replica_lag(&self) -> Duration {
        self.max_replica_lag
    }

    #[must_use]
    pub const fn get_request_timeout(&self) -> Duration {
        self.request_timeout
    }

    #[must_use]
    pub const fn get_retry_backoff(&self) -> Duration {
        self.retry_backoff
    }
}
