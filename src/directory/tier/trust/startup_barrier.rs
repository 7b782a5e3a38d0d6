//! Holds back a node's first change to the bucket until the whole log has been compared with it.
//!
//! An old copy of a log, such as a restored backup, must not write to the bucket if the original has uploaded more
//! records since. Checking one partition is not enough, because a partition that has been idle still matches its
//! uploads. The *barrier* therefore opens only after the leaders of all tiered partitions have compared their logs with
//! their manifests, the objects that list their uploads.

use std::time::Duration;

use crate::directory::tier::trigger::Trigger;
use crate::error::Error;
use crate::util::sync::Mutex;

/// How long a node waits in total for the leaders to be elected and to compare their logs with their manifests. Without
/// a limit, one partition that has no leader would block all uploads, and the deletion of its topic.
pub(crate) const COMPARISON_BUDGET: Duration = Duration::from_secs(20);

/// The outcome of the comparison that follows a start. Once open, the barrier stays open.
#[derive(Default)]
pub(crate) struct StartupBarrier {
    state: Mutex<BarrierState>,
    /// Fires when the comparison may have made progress on this node.
    pub(crate) progress: Trigger,
}

#[derive(Clone, Default)]
pub(crate) enum BarrierState {
    /// Writes to the bucket wait.
    #[default]
    Comparing,
    /// The bucket contradicts the log. Writes fail with this error until a later attempt opens the barrier.
    Failed(Error),
    Open,
}

impl StartupBarrier {
    pub(crate) fn state(&self) -> BarrierState {
        self.state.lock().clone()
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(self.state(), BarrierState::Open)
    }

    pub(crate) fn set_state(&self, state: BarrierState) {
        *self.state.lock() = state;
    }
}
