//! Decides when a process gives up because another one is connected with its node id.
//!
//! If two processes connect with the same node id, each peer keeps the one that announces the expected address, and
//! otherwise the one that it accepted first. A peer that restarts may accept the second process, so each process can be
//! rejected by some peer. One of them must stop even if most peers accept it, because a voter that runs twice can be
//! part of two majorities.
//!
//! A process therefore gives up once a single peer has rejected it for long enough. The longer it had been connected
//! before, the longer it waits. With a connection timeout of 5 s, a process that has just started gives up after about
//! 10 s. One that has been connected for an hour would wait for 30 s, and so outlasts the other.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::cluster::transport::ClusterIdentity;

/// The number of connection timeouts for which every process waits. If its predecessor lost power, the peers close the
/// old connections within one timeout, so a restarted process does not give up because of them.
const MIN_TIMEOUTS: u32 = 2;
/// The most connection timeouts that a process adds for the time that it has been connected.
const MAX_EXTRA_TIMEOUTS: u32 = 4;

/// Shared by all links of a transport.
#[derive(Default)]
pub(super) struct DuplicateDetector {
    first_accepted_at: OnceLock<MonotonicTime>,
    is_duplicate: AtomicBool,
}

impl DuplicateDetector {
    /// Returns `true` once this process has given up. All links then stop.
    pub(super) fn is_duplicate(&self) -> bool {
        self.is_duplicate.load(Ordering::Relaxed)
    }

    pub(super) fn record_acceptance(&self, now: MonotonicTime) {
        self.first_accepted_at.get_or_init(|| now);
    }

    /// Records that a peer has rejected every attempt from `first` to `latest` in favour of another process.
    pub(super) fn record_rejections(&self, first: MonotonicTime, latest: MonotonicTime, peer_timeout: Duration) {
        let connected_for = match self.first_accepted_at.get() {
            Some(&accepted_at) => first.since(accepted_at),
            None => Duration::ZERO,
        };
        let extra = connected_for.min(peer_timeout.saturating_mul(MAX_EXTRA_TIMEOUTS));
        let limit = peer_timeout.saturating_mul(MIN_TIMEOUTS).saturating_add(extra);
        if latest.since(first) > limit {
            self.is_duplicate.store(true, Ordering::Relaxed);
        }
    }
}

/// The outcome if two processes connect with the same id, and neither is known to belong to another cluster.
pub(super) enum Conflict {
    /// Both count as the same node of this cluster, so the second must give up unless the first disconnects.
    Duplicate,
    /// The processes may belong to different clusters, so the second must wait, but not give up.
    Undecided,
    /// Only the second process has shown that it belongs to this cluster.
    SecondIsMember,
}

impl Conflict {
    /// Compares the cluster identities of this node, the connected process (`first`) and the new one (`second`).
    pub(super) fn of(
        own: Option<&ClusterIdentity>,
        first: Option<&ClusterIdentity>,
        second: Option<&ClusterIdentity>,
    ) -> Self {
        let [own, first, second] = [own, first, second].map(Known::of);
        if own < first.max(second) {
            // This node knows too little to check what the processes claim.
            Self::Undecided
        } else if second > first {
            Self::SecondIsMember
        } else if second == Known::Nothing && own != Known::Nothing {
            // This node has joined a cluster, and the second process may be about to join another.
            Self::Undecided
        } else {
            Self::Duplicate
        }
    }
}

/// The part of its cluster's identity that a transport knows, and can therefore check in a peer. Each variant
/// includes the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Known {
    Nothing,
    ClusterId,
    LogId,
}

impl Known {
    const fn of(cluster: Option<&ClusterIdentity>) -> Self {
        match cluster {
            None => Self::Nothing,
            Some(ClusterIdentity { log_id: None, .. }) => Self::ClusterId,
            Some(_) => Self::LogId,
        }
    }
}
