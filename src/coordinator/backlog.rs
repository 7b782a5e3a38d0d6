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
/// The time for which a larger backlog may wait without a commit.
///
/// If a follower stops answering, nothing is committed until it has been removed from the ISR. That takes a little
/// longer than the session timeout, and must not unload the shard.
const MAX_STALL: Duration = Duration::from_secs(30);
const _: () = assert!(
    MAX_STALL.as_millis() > 2 * ClusterConfig::DEFAULT_SESSION_TIMEOUT.as_millis(),
    "removing a silent follower from the ISR can take longer than the session timeout"
);

#[derive(Debug, Default)]
pub(super) struct BacklogWatch {
    /// The end offset of the committed events, and the time since which the backlog has been large and that offset has
    /// not changed. `None` while the backlog is small.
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
        let stalled_since = match self.last_progress {
            Some((previous_end, since)) if previous_end == committed_end => since,
            // Either the backlog has just become large, or there has been a commit.
            _ => now,
        };
        self.last_progress = Some((committed_end, stalled_since));
        self.stall = now.since(stalled_since);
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
