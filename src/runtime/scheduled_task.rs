//! The interface between the scheduler and the components that have deadlines.

use super::executor::BoxFuture;
use crate::clock::{ClockReading, MonotonicTime};
use crate::error::Error;

/// A task that the scheduler runs at its deadline.
pub(crate) trait ScheduledTask: Send + Sync {
    /// Returns the next time to run, or `None` if idle. The task must call `Scheduler::wake` whenever this
    /// becomes earlier.
    fn deadline(&self) -> Option<MonotonicTime>;

    /// Returns whether the task calls `Scheduler::activate` instead of `Scheduler::wake`, so that the scheduler can
    /// ignore it while it is idle. Such a task is also activated whenever the topics change, and its [`Self::deadline`]
    /// must take no locks.
    fn activates_itself(&self) -> bool {
        false
    }

    /// Runs the task. It must not block on other nodes or on readers.
    fn run(&self, now: ClockReading);

    /// Finishes a client's commits of transactions or offsets, and aborts a transaction that is still open. This is the
    /// first step of a close, while everything else still works. The future must end by itself.
    fn finish_commits(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Finishes work that needs other nodes. Called only in a cluster, before the node is marked as closed. The future
    /// of a coordinator is dropped after the shutdown timeout. That of a client must end by itself.
    fn drain(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Flushes pending work at shutdown. Later client calls must return [`Error::Closed`].
    fn close(&self) {}

    /// Makes everything that waits for this task return `error`. Called after a panic, when the task may never run
    /// again.
    fn fail(&self, _error: &Error) {}
}
