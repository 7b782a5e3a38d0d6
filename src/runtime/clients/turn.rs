//! Keeps a cancelled call from taking effect after a later one.
//!
//! Dropping a future does not stop the thread or the request behind it. Suppose that an application drops the open of
//! a transactional producer, and opens it again. If the first call's thread ran last, it would fence the new producer.
//!
//! Each such call therefore takes a [`Turn`] when it is made, and first waits for the earlier calls on the same
//! [`Subject`] that *block* it. A call blocks the later ones from the time when it is cancelled. A cancelled call that
//! has not begun does nothing. A cancelled call that has begun gets [`GRACE_PERIOD`] to finish, and is then dropped. It
//! must not keep retrying, because turns order only the calls of one node, and the application may make its next call
//! on another.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::call_order::{Call, Subject};
use crate::config::ClusterConfig;
use crate::error::{Error, Result};
use crate::runtime::executor::race;
use crate::runtime::scheduler::Scheduler;

/// Long enough for the response to a request that is in flight, and shorter than the timeout of one that is lost.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
const _: () = assert!(
    GRACE_PERIOD.as_millis() < ClusterConfig::DEFAULT_REQUEST_TIMEOUT.as_millis(),
    "a lost request would delay the next call until it times out"
);

/// The longest wait for earlier calls in a standalone log, which has no `api_timeout`. The wait needs a limit, because
/// an earlier call can run the application's code, which may hang.
const STANDALONE_TIMEOUT: Duration = ClusterConfig::DEFAULT_API_TIMEOUT;

/// A call's place among those on its subject. The call has finished when this is dropped.
pub(crate) struct Turn {
    scheduler: Arc<Scheduler>,
    call: Arc<Call>,
}

impl Turn {
    /// Takes the next turn on `subject`. Fails if the log is closed.
    pub(crate) fn take(scheduler: &Arc<Scheduler>, subject: Subject) -> Result<Self> {
        scheduler.env().check_open()?;
        Ok(Self { scheduler: Arc::clone(scheduler), call: scheduler.env().call_order().begin(subject) })
    }

    /// Makes later calls wait for this one even before it is cancelled. An executor may drop an aborted task only after
    /// the application has made its next call.
    #[cfg(feature = "async")]
    pub(crate) fn block_later_calls(&self) {
        self.scheduler.env().call_order().block_later_calls(&self.call);
    }

    /// Like [`Self::block_later_calls`], for a turn that is dropped when `thread` ends.
    #[cfg(feature = "async")]
    pub(super) fn block_later_calls_except_on(&self, thread: std::thread::ThreadId) {
        self.call.thread.get_or_init(|| thread);
        self.block_later_calls();
    }

    /// Returns a guard for the application's future, which cancels the call if it is dropped first.
    #[cfg(feature = "async")]
    pub(crate) fn cancel_on_drop(&self) -> CancelOnDrop {
        CancelOnDrop { scheduler: Arc::clone(&self.scheduler), call: Arc::clone(&self.call) }
    }

    /// Blocks until the call may begin. Fails if it was cancelled, or if an earlier call does not end.
    pub(crate) fn wait(&self) -> Result<()> {
        self.scheduler.block_on(self.wait_async())?
    }

    /// Like [`Self::wait`], but does not block the thread.
    pub(crate) async fn wait_async(&self) -> Result<()> {
        let (env, executor) = (self.scheduler.env(), self.scheduler.executor());
        let deadline = executor.now().after(env.cluster().map_or(STANDALONE_TIMEOUT, |cluster| cluster.api_timeout));
        if executor.timeout_at(deadline, env.call_order().until_unblocked(&self.call)).await.is_none() {
            let condition =
                "an earlier call that was cancelled; check whether a closure or listener of a dropped consumer hangs";
            return Err(Error::wait_timed_out(condition.to_owned()));
        }
        if self.call.is_cancelled.load(Ordering::Acquire) { Err(cancelled_error()) } else { Ok(()) }
    }

    /// Runs `work` until it has finished, or until the grace period after a cancellation has passed.
    pub(crate) async fn run<T>(&self, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        let abandoned = async {
            self.call.cancelled.wait().await;
            self.scheduler.executor().sleep(GRACE_PERIOD).await;
            Err(cancelled_error())
        };
        race(work, abandoned).await
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.scheduler.env().call_order().finish(&self.call);
    }
}

/// Cancels a call when it is dropped, unless the call has finished.
#[cfg(feature = "async")]
pub(crate) struct CancelOnDrop {
    scheduler: Arc<Scheduler>,
    call: Arc<Call>,
}

#[cfg(feature = "async")]
impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let env = self.scheduler.env();
        // The call does not run in a forked child process, and its locks may be held there.
        if env.check_not_forked().is_err() {
            return;
        }
        env.call_order().block_later_calls(&self.call);
        self.call.is_cancelled.store(true, Ordering::Release);
        self.call.cancelled.open();
    }
}

/// No caller is left to receive this error.
fn cancelled_error() -> Error {
    Error::wait_timed_out("a call that was cancelled".to_owned())
}
