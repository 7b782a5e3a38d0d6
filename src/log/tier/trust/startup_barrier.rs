//! Holds back a node's first change to the bucket until the whole log has been compared with it.

use std::time::Duration;

use crate::error::Result;
use crate::log::tier::trigger::Trigger;
use crate::util::sync::Mutex;

/// The time that the leaders get to be elected and to read their manifests. The other partitions must upload, and a
/// topic must be deletable, even if some never do.
pub(crate) const STARTUP_TIME: Duration = Duration::from_secs(20);

/// The outcome of the comparison that follows a start. Once open, the barrier stays open.
#[derive(Default)]
pub(crate) struct StartupBarrier {
    outcome: Mutex<Option<Result<()>>>,
    /// Fires when the comparison may have made progress on this node.
    pub(crate) progress: Trigger,
}

impl StartupBarrier {
    pub(crate) fn outcome(&self) -> Option<Result<()>> {
        self.outcome.lock().clone()
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(self.outcome(), Some(Ok(())))
    }

    pub(crate) fn set_outcome(&self, outcome: Result<()>) {
        *self.outcome.lock() = Some(outcome);
    }
}
