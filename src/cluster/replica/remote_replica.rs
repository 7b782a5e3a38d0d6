//! [`RemoteReplica`], what a partition's leader knows about one follower, and what it has sent to that follower.
//!
//! A follower's node fetches all partitions of one leader node in a single fetch session (KIP-227). The partitions of
//! the session share a [`SessionLink`], and each has a [`SessionEntry`] of its own.

use std::sync::Arc;
use std::time::Duration;

use super::replicated_log::PartitionFetch;
use super::tier::LeaderTier;
use super::work_queue::WorkQueue;
use crate::clock::MonotonicTime;
use crate::cluster::replication::FetchDecision;
use crate::config::ClusterConfig;
use crate::ids::NodeEpoch;
use crate::types::{Fault, NodeId, Offset};
use crate::util::sync::Mutex;

/// The time without a fetch after which a follower counts as having stopped fetching.
const MAX_FETCH_GAP: Duration = Duration::from_secs(5);
const _: () = assert!(
    MAX_FETCH_GAP.as_millis() > ClusterConfig::DEFAULT_MAX_FETCH_WAIT.as_millis(),
    "a follower would be absent during its long poll"
);

/// The leader's knowledge of one follower.
#[derive(Debug, Default)]
pub(super) struct RemoteReplica {
    /// The offset of the latest fetch, or zero if the follower's log does not match the leader's.
    pub(super) fetch_offset: Offset,
    pub(super) log_start: Offset,
    /// The offset below which the follower has synced all records. It is zero while the follower's log is corrupt, is
    /// being scrubbed for a reassignment, or does not match the leader's.
    pub(super) intact_offset: Offset,
    /// When the follower last reported its position.
    pub(super) fetched_at: Option<MonotonicTime>,
    /// The tombstone horizon in the latest response: the offset below which compaction may have removed tombstones.
    pub(super) sent_horizon: Offset,
    /// The missing or invalid object in the object store, if any, that the follower reported in its latest fetch.
    pub(super) tier_fault: Option<Fault>,
    /// The value of [`Self::followed_at`] when the partition's entry was last replaced or removed.
    pub(super) followed_at_before_entry: Option<MonotonicTime>,
    /// `None` while the partition is not in the follower's fetch session.
    pub(super) entry: Option<SessionEntry>,
}

impl RemoteReplica {
    /// Returns `true` if the follower has not fetched within [`MAX_FETCH_GAP`], or never in this leader epoch. A fetch
    /// lists only the partitions that changed, so a fetch of the session counts even if it omits this partition.
    pub(super) fn has_stopped_fetching(&self, now: MonotonicTime) -> bool {
        self.fetched_at.max(self.followed_at()).is_none_or(|time| now.since(time) >= MAX_FETCH_GAP)
    }

    /// Returns the latest time at which the node is known to have followed this leader.
    pub(super) fn followed_at(&self) -> Option<MonotonicTime> {
        let Some(entry) = &self.entry else { return self.followed_at_before_entry };
        entry.session.followed_at().max(self.followed_at_before_entry)
    }
}

/// The part of a fetch session that its partitions share.
#[derive(Debug)]
pub(crate) struct SessionLink {
    pub(crate) follower: NodeId,
    pub(crate) node_epoch: NodeEpoch,
    /// The partitions that may have records, an error or another response that cannot wait.
    pub(crate) changed: WorkQueue,
    /// The partitions that may have only new offsets to send, such as a high watermark.
    pub(crate) offset_updates: WorkQueue,
    /// The latest time at which the node is known to have followed all partitions in the session.
    followed_at: Mutex<Option<MonotonicTime>>,
}

impl SessionLink {
    pub(crate) fn new(follower: NodeId, node_epoch: NodeEpoch) -> Arc<Self> {
        Arc::new(Self {
            follower,
            node_epoch,
            changed: WorkQueue::default(),
            offset_updates: WorkQueue::default(),
            followed_at: Mutex::new(None),
        })
    }

    pub(crate) fn followed_at(&self) -> Option<MonotonicTime> {
        *self.followed_at.lock()
    }

    /// Records that the node still followed all partitions in the session at `time`.
    pub(crate) fn record_following(&self, time: MonotonicTime) {
        *self.followed_at.lock() = Some(time);
    }
}

/// The offsets whose changes must reach a follower even if there are no new records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Announcement {
    pub(super) log_start: Offset,
    pub(super) high_watermark: Offset,
    /// Every replica that keeps its log has synced the records below this offset.
    pub(super) fully_replicated: Offset,
    pub(super) tier: Option<LeaderTier>,
}

/// The partition's state in one fetch session.
#[derive(Debug)]
pub(super) struct SessionEntry {
    pub(super) session: Arc<SessionLink>,
    pub(super) fetch: PartitionFetch,
    pub(super) state: FetchState,
}

#[derive(Debug)]
pub(super) enum FetchState {
    /// The follower is still at the position of its fetch.
    Open {
        decision: FetchDecision,
        /// The offsets in the latest response to the fetch, if there was one.
        announced: Option<Announcement>,
    },
    /// A response has changed the follower's position, and it has not reported the new one yet.
    Served,
}

impl SessionEntry {
    pub(super) fn needs_response(&self, log_end: Offset, announcement: Announcement) -> bool {
        let FetchState::Open { announced, .. } = self.state else { return false };
        self.changes_position(log_end) || announced != Some(announcement)
    }

    /// Returns `true` if the next response makes the follower change its log.
    pub(super) fn changes_position(&self, log_end: Offset) -> bool {
        let FetchState::Open { decision, .. } = self.state else { return false };
        decision != FetchDecision::Serve || self.fetch.position.offset < log_end
    }
}
