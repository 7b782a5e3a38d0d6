//! A partition that this node stores, and the interface that decides when its writes are committed.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::partition::{AppendInfo, AppendOrigin, AppendPreconditions, AppendTicket, Partition};
use crate::record::builder::BatchBuilder;
use crate::record::control::{EndTxnMarker, TransactionVersion};
use crate::runtime::job_queue::JobQueue;
use crate::types::{LeaderEpoch, Offset};
use crate::util::sync::Notify;

/// A local replica. In a standalone log it is always the leader, and a record is committed once it is durable.
#[derive(Debug)]
pub(crate) struct Replica {
    partition: Partition,
    changed: Notify,
    /// `None` in a standalone log.
    role: Option<Arc<dyn ReplicaRole>>,
}

impl Replica {
    pub(crate) fn standalone(partition: Partition) -> Arc<Self> {
        let changed = Notify::default();
        let observed = changed.clone();
        partition.replication().set_observer(Box::new(move || observed.notify()));
        partition.remote().notify_after_downloads(&changed);
        Arc::new(Self { partition, changed, role: None })
    }

    pub(crate) fn with_role(partition: Partition, changed: Notify, role: Arc<dyn ReplicaRole>) -> Arc<Self> {
        partition.remote().notify_after_downloads(&changed);
        Arc::new(Self { partition, changed, role: Some(role) })
    }

    pub(crate) fn role(&self) -> Option<&dyn ReplicaRole> {
        self.role.as_deref()
    }

    #[inline]
    pub(crate) const fn partition(&self) -> &Partition {
        &self.partition
    }

    #[inline]
    pub(crate) const fn is_standalone(&self) -> bool {
        self.role.is_none()
    }

    /// Returns the queue through which tasks write to the partition, or `None` in a standalone log.
    pub(crate) fn write_queue(&self) -> Option<&Arc<JobQueue>> {
        self.role().map(ReplicaRole::write_queue)
    }

    /// Like [`Self::append_events`], for a transaction marker.
    pub(crate) fn append_marker(
        &self,
        marker: &EndTxnMarker,
        version: TransactionVersion,
        leader_epoch: Option<LeaderEpoch>,
    ) -> Result<AppendInfo<'_>> {
        if let Some(role) = self.role() {
            return role.append_marker(marker, version, leader_epoch);
        }
        let (appended, _) = self.partition.append_marker_in_epoch(marker, version, leader_epoch)?;
        Ok(appended)
    }

    /// Appends a coordinator's batch. In a cluster, the followers then get it from memory. Blocks on the disk.
    pub(crate) fn append_events(
        &self,
        batch: &mut BatchBuilder,
        expected: AppendPreconditions,
    ) -> Result<AppendInfo<'_>> {
        match self.role() {
            Some(role) => role.append_events(batch, expected),
            None => self.partition.seal_and_append(batch, AppendOrigin::Coordinator, expected),
        }
    }

    /// Fails unless this replica is the leader, in the `expected` epoch if one is given.
    #[inline]
    pub(crate) fn check_leader(&self, expected: Option<LeaderEpoch>) -> Result<()> {
        let Some(role) = self.role() else { return Ok(()) };
        role.check_leader(expected)
    }

    /// Fails unless this replica is a healthy follower, in the `expected` epoch if one is given, whose high watermark
    /// keeps up with the leader's. Always succeeds in a standalone log.
    pub(crate) fn check_readable_follower(&self, expected: Option<LeaderEpoch>) -> Result<()> {
        let Some(role) = self.role() else { return Ok(()) };
        role.check_readable_follower(expected)
    }

    /// Fails unless this replica is the leader and its ISR is large enough to commit records. Also fails if the leader
    /// is so cut off from its peers that one of them may have replaced it.
    #[inline]
    pub(crate) fn check_min_isr(&self) -> Result<()> {
        let Some(role) = self.role() else { return Ok(()) };
        role.check_min_isr()
    }

    /// Fails while the high watermark of a new leader may be below that of its predecessor (KIP-207).
    pub(crate) fn check_offsets_available(&self) -> Result<()> {
        let Some(role) = self.role() else { return Ok(()) };
        role.check_offsets_available()
    }

    /// Returns `Ok` if an append was committed, an error if it failed, or `None` if it is still pending. In a cluster,
    /// the records may still be committed after an error.
    pub(crate) fn poll_committed(&self, ticket: AppendTicket) -> Option<Result<()>> {
        match self.role() {
            Some(role) => role.poll_committed(ticket),
            None => self.partition.flusher().poll_durable(ticket),
        }
    }

    /// Waits until [`Self::poll_committed`] has a result. A standalone replica syncs on the calling thread.
    pub(crate) async fn committed(&self, ticket: AppendTicket) -> Result<()> {
        if self.is_standalone() {
            return self.partition.flusher().wait_durable(ticket);
        }
        if self.partition.flusher().state().durable_offset() < ticket.end() {
            self.partition.flusher().request_flush();
        }
        self.changed.until(|| self.poll_committed(ticket)).await
    }

    /// Waits until the followers have let this leader commit the records below `offset`, so that they can be deleted.
    /// Fails if it stops leading, or has too few in-sync replicas. Returns at once if `offset` is beyond the log, or in
    /// a standalone log, where the deletion itself syncs the records.
    pub(crate) async fn until_deletable(&self, offset: Offset) -> Result<()> {
        let is_pending = || self.partition.high_watermark() < offset && offset <= self.partition.log_end_offset();
        if self.is_standalone() || !is_pending() {
            return Ok(());
        }
        self.partition.flusher().request_flush();
        let outcome = || {
            if !is_pending() {
                return Some(Ok(()));
            }
            match self.check_min_isr() {
                // The records can still be committed, so keep waiting.
                Ok(()) => None,
                Err(error) => Some(Err(error)),
            }
        };
        self.changed.until(outcome).await
    }

    /// Returns a notification that fires when the log start offset, the high watermark, the last stable offset, the
    /// role or the ISR changes, when the replica fails or is repaired, and after a download that a reader needs.
    pub(crate) const fn changed(&self) -> &Notify {
        &self.changed
    }

    /// Returns the latest time at which this replica is known to have been the only leader, or `None` if there is no
    /// such time.
    pub(crate) fn leadership_confirmed_at(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        match self.role() {
            Some(role) => role.leadership_confirmed_at(now),
            None => Some(now),
        }
    }
}

/// The role of a replica in a cluster. [`Replica`] documents the methods that it forwards.
pub(crate) trait ReplicaRole: Any + fmt::Debug + Send + Sync {
    fn write_queue(&self) -> &Arc<JobQueue>;

    /// Returns the queue for the requests of clients other than appends and fetches.
    fn request_queue(&self) -> &Arc<JobQueue>;

    fn append_events(&self, batch: &mut BatchBuilder, expected: AppendPreconditions) -> Result<AppendInfo<'_>>;

    fn append_marker(
        &self,
        marker: &EndTxnMarker,
        version: TransactionVersion,
        leader_epoch: Option<LeaderEpoch>,
    ) -> Result<AppendInfo<'_>>;

    fn check_leader(&self, expected: Option<LeaderEpoch>) -> Result<()>;

    fn check_readable_follower(&self, expected: Option<LeaderEpoch>) -> Result<()>;

    fn check_min_isr(&self) -> Result<()>;

    fn check_offsets_available(&self) -> Result<()>;

    fn poll_committed(&self, ticket: AppendTicket) -> Option<Result<()>>;

    fn leadership_confirmed_at(&self, now: MonotonicTime) -> Option<MonotonicTime>;

    /// During a reassignment, returns the offset up to which all target replicas have copied the leader's log.
    fn copied_offset(&self) -> Option<Offset>;

    /// Returns the lowest local log start offset among a leader's in-sync followers, and the node that has it.
    fn earliest_follower_start(&self) -> Option<(Offset, crate::types::NodeId)>;
}
