//! [`ClusterReplica`], a local replica in a cluster. It leads or follows, as the replica manager assigns.
//!
//! | Part | Job |
//! |---|---|
//! | [`RoleChanger`] | switches between leading and following |
//! | [`LeaderSide`] | appends batches, and answers followers |
//! | [`FollowerSide`] | plans fetches, and writes their responses |
//! | [`ReplicaHealth`] | recovers from failures, failed writes and corruption |
//!
//! The parts borrow one [`ReplicaCore`], which owns the locks. The tasks of the replica manager make most of the calls.
//! A replica asks those tasks for work through the [`ControllerQueues`].
//!
//! `src/guide/design/replication_and_threads.md` explains the design.
//!
//! # Locking
//!
//! One lock guards the role and the replication protocol, and is acquired before the partition's locks. The executor's
//! tasks take it, so it is never held during a call to the disk, or while waiting for the partition's writer lock.
//!
//! A follower's jobs instead share the *write gate*, which is acquired first. A role change or a recovery closes the
//! gate, so no response is applied after it. A failure does not wait for the gate, but the recovery that follows does.

mod follower_side;
mod health;
mod leader_side;
mod replica_core;
mod role_changer;
mod state;

use std::any::Any;
use std::sync::Arc;

use self::follower_side::FollowerSide;
use self::health::ReplicaHealth;
use self::leader_side::LeaderSide;
use self::replica_core::ReplicaCore;
use self::role_changer::RoleChanger;
use super::controller_queues::ControllerQueues;
use super::replica_io::ReplicaIo;
use super::tier::TierAccess;
use crate::clock::MonotonicTime;
use crate::cluster::disk_monitor::ReplicaDisk;
use crate::cluster::replication::Replication;
use crate::directory::replica::{Replica, ReplicaRole};
use crate::directory::tier::catalog_gate::CatalogGate;
use crate::error::{Error, Result};
use crate::ids::PartitionId;
use crate::partition::{AppendInfo, AppendPreconditions, AppendTicket, Partition};
use crate::record::builder::BatchBuilder;
use crate::record::control::{EndTxnMarker, TransactionVersion};
use crate::runtime::executor::Executor;
use crate::runtime::job_queue::JobQueue;
use crate::runtime::partition_workers::PartitionWorkers;
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::memory_budget::MemoryBudget;
use crate::util::sync::Notify;

pub(crate) use self::follower_side::FetchStep;
pub(crate) use self::role_changer::RoleChangeOutcome;

/// A replica in a cluster, like Kafka's `Partition`.
#[derive(Debug)]
pub(crate) struct ClusterReplica {
    /// A follower's queued jobs hold weak references to it.
    core: Arc<ReplicaCore>,
}

impl ClusterReplica {
    pub(crate) fn new(
        id: PartitionId,
        partition: Partition,
        replication: Box<dyn Replication>,
        executor: Arc<Executor>,
        workers: &Arc<PartitionWorkers>,
        cache_budget: Arc<MemoryBudget>,
        controller: Arc<ControllerQueues>,
    ) -> Self {
        let core = ReplicaCore::new(id, partition, replication, executor, workers, cache_budget, controller);
        Self { core: Arc::new(core) }
    }

    pub(crate) fn id(&self) -> PartitionId {
        self.core.id
    }

    pub(crate) fn partition(&self) -> &Partition {
        &self.core.partition
    }

    pub(crate) fn io(&self) -> &ReplicaIo {
        &self.core.io
    }

    pub(crate) fn changed(&self) -> &Notify {
        &self.core.changed
    }

    pub(crate) fn roles(&self) -> RoleChanger<'_> {
        RoleChanger { core: &self.core }
    }

    pub(crate) fn as_leader(&self) -> LeaderSide<'_> {
        LeaderSide { core: &self.core }
    }

    pub(crate) const fn as_follower(&self) -> FollowerSide<'_> {
        FollowerSide { core: &self.core }
    }

    pub(crate) fn health(&self) -> ReplicaHealth<'_> {
        ReplicaHealth { core: &self.core }
    }

    /// Waits until all records are durable. Does not request a sync.
    pub(crate) async fn until_durable(&self) {
        self.core.until_durable().await;
    }

    /// Runs [`ReplicaCore::run`], which never returns. Must be spawned as its own task.
    pub(crate) async fn run(self: Arc<Self>) {
        self.core.run().await;
    }

    pub(crate) fn connect_tier(&self, gate: Option<Arc<CatalogGate>>) {
        self.core.state.lock().log.tier.gate = gate;
    }

    pub(crate) fn tier_access(&self) -> TierAccess {
        self.core.state.lock().log.tier.clone()
    }
}

impl ReplicaRole for ClusterReplica {
    fn write_queue(&self) -> &Arc<JobQueue> {
        &self.core.io.writes
    }

    fn request_queue(&self) -> &Arc<JobQueue> {
        &self.core.io.requests
    }

    fn append_events(&self, batch: &mut BatchBuilder, expected: AppendPreconditions) -> Result<AppendInfo<'_>> {
        self.as_leader().append_events(batch, expected)
    }

    fn append_marker(
        &self,
        marker: &EndTxnMarker,
        version: TransactionVersion,
        leader_epoch: Option<LeaderEpoch>,
    ) -> Result<AppendInfo<'_>> {
        self.as_leader().append_marker(marker, version, leader_epoch)
    }

    fn check_leader(&self, expected: Option<LeaderEpoch>) -> Result<()> {
        self.as_leader().check_leader(expected)
    }

    fn check_readable_follower(&self, expected: Option<LeaderEpoch>) -> Result<()> {
        self.as_follower().check_readable_follower(expected)
    }

    fn check_min_isr(&self) -> Result<()> {
        self.as_leader().check_min_isr()
    }

    fn check_offsets_available(&self) -> Result<()> {
        self.as_leader().check_offsets_available()
    }

    fn poll_committed(&self, ticket: AppendTicket) -> Option<Result<()>> {
        self.as_leader().poll_committed(ticket)
    }

    fn leadership_confirmed_at(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        self.as_leader().leadership_confirmed_at(now)
    }

    fn earliest_follower_start(&self) -> Option<(Offset, NodeId)> {
        self.as_leader().earliest_follower_start()
    }

    fn copied_offset(&self) -> Option<Offset> {
        self.as_leader().copied_offset()
    }
}

impl Replica {
    pub(crate) fn in_cluster(replica: Arc<ClusterReplica>) -> Arc<Self> {
        let partition = replica.partition().clone();
        let changed = replica.changed().clone();
        Self::with_role(partition, changed, replica)
    }

    /// Returns the queues for the reads and writes of tasks. Fails in a standalone log.
    pub(crate) fn io(&self) -> Result<&ReplicaIo> {
        self.cluster().map(ClusterReplica::io).ok_or(Error::Internal { reason: "a standalone replica has no workers" })
    }

    /// Fails if the replica hangs, and would block the thread of a client's connection. Also fails if it is a
    /// *stranded* leader: one that hears neither from a controller nor from a follower that may have replaced it.
    pub(crate) fn check_serves_kafka_clients(&self) -> Result<()> {
        let Some(replica) = self.cluster() else { return Ok(()) };
        let disk = replica.core.state.lock().latest_assignment().map(|assignment| assignment.disk);
        let is_stranded = || !replica.as_leader().successors().is_empty();
        if disk == Some(ReplicaDisk::Hung) || is_stranded() {
            return Err(Error::NotLeader { partition: self.partition().name().clone() });
        }
        Ok(())
    }

    /// Returns the replication state, or `None` in a standalone log.
    pub(crate) fn cluster(&self) -> Option<&ClusterReplica> {
        let role: &dyn Any = self.role()?;
        role.downcast_ref()
    }
}
