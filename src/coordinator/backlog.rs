//! Bounds the requests that wait for a shard's commits in a cluster.
//!
//! Callers that time out leave their requests behind, so a leader that is cut off would accumulate them. If a large
//! backlog sees no commit for a long time, the shard is therefore unloaded, which fails all of its requests. A large
//! backlog that makes progress is left alone: its requests are appended already, and failing them would only make their
//! callers send them again.

use std::time::Duration;

use crate::clock::{Clock, MonotonicTime};
use crate::config::ClusterConfig;
use crate::types::Offset;

/// A smaller backlog may wait for any time.
const MAX_WAITING_REQUESTS: usize = 10_000;
/// The time for which a larger backlog may wait without a commit. It outlasts a failover of a follower.
const MAX_STALL: Duration = Duration::from_secs(30);
const _: () = assert!(
    MAX_STALL.as_millis() > 2 * ClusterConfig::DEFAULT_SESSION_TIMEOUT.as_millis(),
    "the removal of a silent follower can take longer than a session"
);

#[derive(Debug, Default)]
pub(super) struct BacklogWatch {
    /// While the backlog is large: the end of the committed events, and the time when it was first seen.
    last_progress: Option<(Offset, MonotonicTime)>,
    /// The time for which the backlog had been large without a commit, at the latest observation.
    stall: Duration,
}

impl BacklogWatch {
    pub(super) fn observe(&mut self, waiting_requests: usize, committed_end: Offset, clock: &dyn Clock) {
        if waiting_requests <= MAX_WAITING_REQUESTS {
            *self = Self::default();
            return;
        }
        let now = clock.monotonic();
        self.last_progress.take_if(|(end, _)| *end != committed_end);
        let (_, since) = *self.last_progress.get_or_insert((committed_end, now));
        self.stall = now.since(since);
    }

    pub(super) fn is_stuck(&self) -> bool {
        self.stall >= MAX_STALL
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock::ManualClock;

    #[test]
    fn only_a_large_backlog_without_commits_is_stuck() {
        let clock = ManualClock::default();
        let mut watch = BacklogWatch::default();
        let mut is_stuck_after_a_stall = |waiting_requests, committed_end| {
            clock.advance(MAX_STALL);
            watch.observe(waiting_requests, Offset(committed_end), &clock);
            watch.is_stuck()
        };
        assert!(!is_stuck_after_a_stall(10_000, 1));
        assert!(!is_stuck_after_a_stall(10_000, 1));
        assert!(!is_stuck_after_a_stall(60_000, 1));
        assert!(!is_stuck_after_a_stall(60_000, 2));
        assert!(is_stuck_after_a_stall(60_000, 2));
    }
}
