//! Decides when a follower skips the uploaded records instead of copying them, and adopts the leader's tiered offset.
//!
//! A follower *must* restart from the tier if the leader has evicted records that it lacks. An empty follower *may* do
//! so to save time (KIP-1023), and copies from the leader while the store is slow.
//!
//! # Terms
//!
//! - The *tiered offset* is the offset below which the records are uploaded to the object store's bucket. The
//!   *manifest* is the object that lists them.
//! - To *evict* records is to remove them from the disk, because the bucket has them. The *evictable end* is the
//!   offset below which the leader permits that.
//! - To *restart from the tier* is to empty the log, and continue at the end of the manifest. For that, the follower
//!   downloads a *restart point*: the manifest, and the producer state at its end.
//!
//! Suppose that a partition starts at offset 0, that its tiered offset is 800, and that the leader has evicted the
//! records below 500. A follower whose log ends at 300 must restart, and continues at 800. A follower whose log ends at
//! 600 copies from the leader as usual.
//!
//! Now suppose that a follower has 700..900 on its disk, and that its log differs from the leader's from offset 650 on.
//! Truncating its local records cannot reach that offset, so the follower is *reset*: it continues with an empty log at
//! offset 0. Its next fetch shows that it lacks evicted records, and it restarts from the tier.
//!
//! The leader has two start offsets. `LeaderTier::log_start` (0 above) includes the evicted records. The
//! `log_start_offset` of its response (500 above) is that of the first record on its disk.

use std::sync::Arc;

use super::replicated_log::DetachedLog;
use super::tier::LeaderTier;
use super::tier_announcements::receive_fault;
use super::work_queue::WorkQueue;
use crate::cluster::replication::{FetchResponse, FollowerAction};
use crate::error::Result;
use crate::node::tier::restart;
use crate::partition::{Destruction, LogState, Partition};
use crate::runtime::executor::Task;
use crate::tiering::bucket::RestartPoint;
use crate::tiering::format::PartitionPrefix;
use crate::types::{Fault, LeaderEpoch, Offset};

/// A follower's state about the tier within one leader epoch.
#[derive(Debug, Default)]
pub(super) struct TierFollower {
    /// The leader's tier state from its latest response. `None` unless that response showed that this log is a prefix
    /// of the leader's.
    matching_leader: Option<LeaderTier>,
    /// Identifies the missing or invalid object, if any, that the leader reported in its latest response.
    leader_fault: Option<Fault>,
    download: Option<Box<Download>>,
    /// Whether a restart point has arrived in this epoch. A restart leaves the log empty, and the leader may have
    /// uploaded more meanwhile. Without this flag, the empty follower would keep restarting instead of copying.
    has_downloaded: bool,
}

/// The download of a restart point. Dropping it cancels the requests.
#[derive(Debug)]
struct Download {
    prefix: PartitionPrefix,
    task: Task<RestartPoint>,
    point: Option<RestartPoint>,
}

/// What the follower of a tiered partition does with an action of the replication protocol.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TierStep {
    ApplyAction,
    /// Keeps the log, because a restart could lose the last copy of some records.
    Wait,
    /// Continues with an empty log at the leader's log start offset.
    ResetToLogStart {
        /// The offset from which this log may differ from the leader's (650 in the module's example).
        matching_end: Offset,
    },
    /// Continues at the end of the uploaded records, because the leader has evicted some that this log lacks.
    MustRestartFromTier,
    /// Like `MustRestartFromTier`, but only to save time. Copies from the leader while the restart point is not ready.
    MayRestartFromTier,
}

/// The result of [`TierFollower::prepare_restart`].
pub(super) enum RestartPointStatus {
    /// A download has just begun. It wakes the fetcher when it ends.
    Requested,
    NotReady,
    Ready(RestartPoint),
}

impl TierFollower {
    pub(super) const fn set_matching_leader(&mut self, leader: Option<LeaderTier>) {
        self.matching_leader = leader;
    }

    /// Adopts the leader's evictable end, and its report of a missing or invalid object. Both describe the bucket, so
    /// they hold whether or not the two logs match.
    pub(super) fn follow_bucket_state(&mut self, partition: &Partition, leader: LeaderTier) {
        partition.tiered_log().follow_evictable_end(leader.id, leader.evictable_end);
        receive_fault(partition, self.leader_fault, leader.fault);
        self.leader_fault = leader.fault;
    }

    /// Advances the tiered offset towards the leader's, as far as the local high watermark allows. This is a separate
    /// step, because the high watermark and the tier id can both arrive after the leader's response. Also adopts
    /// the evictable end again, which the partition ignores until it has the leader's tier id.
    pub(super) fn follow_tiered_offset(&self, partition: &Partition, offsets: &LogState) {
        let Some(leader) = self.matching_leader else { return };
        let Some(current) = partition.tiered_offset() else { return };
        partition.tiered_log().follow_evictable_end(leader.id, leader.evictable_end);
        if current < leader.tiered_offset.min(offsets.high_watermark) {
            partition.tiered_log().follow_tiered_offset(leader.id, leader.tiered_offset);
        }
    }

    /// Decides how to carry out `action`, which the replication protocol has chosen for the response `summary`. The
    /// protocol knows nothing of the tier: its `Restart` means to empty the log and continue at `offset`.
    pub(super) fn plan(
        &self,
        log: &DetachedLog,
        action: FollowerAction,
        leader: LeaderTier,
        summary: &FetchResponse,
    ) -> TierStep {
        match action {
            FollowerAction::Restart { .. } if endangers_last_copy(&log.partition, leader, summary) => TierStep::Wait,
            // The partition has records below `offset`. An ordinary restart would move the log start offset past them,
            // and so delete them if this replica were elected. An offset beyond the leader's log is invalid, and is
            // left for `ApplyAction` to reject.
            FollowerAction::Restart { offset } if leader.log_start < offset && offset <= summary.log_end_offset => {
                // The protocol restarts below the end of this log only to remove records that the leader lacks.
                let has_diverged = offset < log.partition.log_end_offset();
                // The tier only fills a gap between this log and the leader's local one. A divergent log is emptied
                // first, and the next fetch shows whether that leaves a gap. There is no gap either if the leader has
                // evicted nothing, although a protocol that the application supplies may still ask for a restart.
                if has_diverged || !has_evicted(leader, summary) {
                    TierStep::ResetToLogStart { matching_end: offset }
                } else {
                    TierStep::MustRestartFromTier
                }
            }
            FollowerAction::Append { .. } if self.prefers_restart(log, leader) => TierStep::MayRestartFromTier,
            _ => TierStep::ApplyAction,
        }
    }

    /// Returns `true` if the follower should restart although the leader can still serve it.
    fn prefers_restart(&self, log: &DetachedLog, leader: LeaderTier) -> bool {
        let offsets = log.partition.log_state();
        let is_behind_tier = offsets.log_end < leader.tiered_offset;
        let has_object_store = log.tier.gate.is_some();
        if !is_behind_tier || !has_object_store || !may_rely_on_bucket(&log.partition, leader) {
            return false;
        }
        let is_empty = offsets.local_log_start == offsets.log_end;
        // A restart that has begun continues, although the follower copies records while it waits for the download.
        let is_restarting = self.download.is_some();
        is_restarting || (is_empty && !self.has_downloaded)
    }

    pub(super) fn cancel_restart(&mut self) {
        self.download = None;
    }

    /// Returns `true` if the download has ended since the previous call.
    pub(super) fn poll_download(&mut self) -> bool {
        let Some(download) = &mut self.download else { return false };
        let Some(point) = download.task.try_take() else { return false };
        download.point = Some(point);
        true
    }

    /// Returns a restart point from which the leader of `epoch` can serve this follower. If none has arrived, starts
    /// its download. Discards a point that does not fit the two logs, so that the next call downloads another.
    pub(super) fn prepare_restart(
        &mut self,
        log: &DetachedLog,
        fetcher: &Arc<WorkQueue>,
        epoch: LeaderEpoch,
        leader: LeaderTier,
        summary: &FetchResponse,
    ) -> Result<RestartPointStatus> {
        let Some(prefix) = shared_prefix(log, leader) else {
            self.download = None;
            return Ok(RestartPointStatus::NotReady);
        };
        let download = match &mut self.download {
            Some(download) if download.prefix == prefix => download,
            _ => {
                self.download = Some(Box::new(Download::start(log, fetcher, prefix, summary.log_start_offset)?));
                return Ok(RestartPointStatus::Requested);
            }
        };
        let Some(point) = download.point.take() else { return Ok(RestartPointStatus::NotReady) };
        self.download = None;
        self.has_downloaded = true;

        let end = point.manifest.end;
        // A later leader has written the manifest, or the manifest has records that this leader lacks.
        let is_leader_stale = point.manifest.writer.leader_epoch > epoch || end > summary.log_end_offset;
        // The manifest ends before the leader's local records begin, or before this log ends.
        let is_manifest_stale = end < summary.log_start_offset || end < log.partition.log_end_offset();
        if is_leader_stale || is_manifest_stale {
            Ok(RestartPointStatus::NotReady)
        } else {
            Ok(RestartPointStatus::Ready(point))
        }
    }
}

impl Download {
    fn start(
        log: &DetachedLog,
        fetcher: &Arc<WorkQueue>,
        prefix: PartitionPrefix,
        leader_local_start: Offset,
    ) -> Result<Self> {
        let gate = log.tier.gate(&log.partition)?;
        let executor = Arc::clone(gate.remote.executor());
        let fetcher = Arc::clone(fetcher);
        let id = log.id;
        let name = log.partition.name().clone();
        let local = log.partition.local_log_start_offset()..log.partition.log_end_offset();
        let task = executor.spawn(async move {
            let point = restart::load(&gate, &name, prefix, local, leader_local_start).await;
            fetcher.push(id);
            point
        });
        Ok(Self { prefix, task, point: None })
    }
}

/// Returns `true` if the leader's oldest records are only in the bucket.
fn has_evicted(leader: LeaderTier, summary: &FetchResponse) -> bool {
    let leader_local_start = summary.log_start_offset;
    leader.log_start < leader_local_start
}

/// Returns `true` if a restart could lose records because the bucket may be damaged. A restart drops the records on
/// this disk. It also skips the uploaded records that are still on the leader's disk, whose last copy would then be
/// lost with the leader's replica, for example at the end of a reassignment.
fn endangers_last_copy(partition: &Partition, leader: LeaderTier, summary: &FetchResponse) -> bool {
    let leader_local_start = summary.log_start_offset;
    let drops_records = leader.log_start.max(partition.local_log_start_offset()) < partition.log_end_offset();
    let skips_records = leader_local_start < leader.tiered_offset;
    has_evicted(leader, summary) && (drops_records || skips_records) && !may_rely_on_bucket(partition, leader)
}

/// Returns `true` if this replica may assume that the bucket has the records below the leader's tiered offset.
fn may_rely_on_bucket(partition: &Partition, leader: LeaderTier) -> bool {
    partition.tier().permitted_end(Destruction::Restart) >= leader.tiered_offset
}

/// Returns the partition's location in the bucket. Returns `None` if the partition is compacted, or if this node or the
/// leader's has yet to apply the current tier id.
fn shared_prefix(log: &DetachedLog, leader: LeaderTier) -> Option<PartitionPrefix> {
    if log.partition.config().cleanup_policy.compacts() {
        return None;
    }
    let prefix = PartitionPrefix { tier: log.tier.owned_tier?, partition: log.partition.name().partition };
    let configured = log.partition.tier().config()?;
    if prefix.tier == leader.id && configured.id == leader.id { Some(prefix) } else { None }
}
