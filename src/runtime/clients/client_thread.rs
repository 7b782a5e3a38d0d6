//! A thread that runs one client's blocking calls and callbacks, in the order in which they were submitted.
//!
//! Each client that needs such a thread has its own, so a slow callback or an unreachable coordinator cannot delay
//! other clients or heartbeats. The node treats the thread like an application thread: the thread is allowed to block
//! on the disk and on other nodes, and closing the log does not wait for it.
//!
//! The module `futures` lets an asynchronous client await the result of a job on this thread, or of a task on the
//! node's executor. Dropping such a future does not stop the work at once. To keep that work from overtaking a later
//! call, a call can take a [`Turn`]: a place in the order of the calls on one subject, such as a transactional id.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::thread::ThreadId;
use std::time::Duration;

use crossbeam_channel::{Sender, unbounded};

use super::turn::Turn;
use crate::config::invalid_setting;
use crate::error::{Error, Result};
use crate::runtime::environment::Environment;
use crate::runtime::scheduler::Scheduler;
use crate::runtime::thread_wait::ThreadWait;
use crate::util::sync::{self, ProcessLocal, Signal};

#[cfg(feature = "async")]
pub(crate) use futures::Reply;

type Job<T> = Box<dyn FnOnce(&mut T) + Send>;

/// A handle to a thread that owns a `T`. Once all handles are dropped, the thread finishes its jobs, drops the `T` and
/// exits.
pub(crate) struct ClientThread<T> {
    env: Arc<Environment>,
    jobs: ProcessLocal<Sender<Job<T>>>,
    id: ThreadId,
    /// The turn from `block_later_calls`, which makes later calls wait until it is dropped. The thread holds a clone of
    /// this `Arc`, and drops it only after the `T`.
    last_turn: Arc<OnceLock<Turn>>,
}

impl<T: 'static> ClientThread<T> {
    /// Starts a thread that creates its state with `init`. The thread exits immediately if `init` returns `None`.
    pub(crate) fn start(
        scheduler: &Scheduler,
        name: &str,
        init: impl FnOnce() -> Option<T> + Send + 'static,
    ) -> Result<Self> {
        let env = Arc::clone(scheduler.env());
        env.check_open()?;
        check_background_threads(scheduler)?;
        let (jobs, receiver) = unbounded::<Job<T>>();
        let last_turn = Arc::new(OnceLock::new());
        let shared_turn = Arc::clone(&last_turn);
        let spawned = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _dropped_after_state = shared_turn;
            let Some(mut state) = init() else { return };
            for job in receiver {
                // Ignore a panic, which the panic hook has already reported.
                let _ = catch_unwind(AssertUnwindSafe(|| job(&mut state)));
            }
        });
        let handle = spawned.map_err(|error| Error::io("start a thread for", env.directory(), error))?;
        let id = handle.thread().id();
        Ok(Self { env, jobs: ProcessLocal::new(jobs), id, last_turn })
    }

    /// Fails in a forked child process, where the thread does not exist.
    pub(crate) fn check_running(&self) -> Result<()> {
        self.env.check_not_forked()
    }

    /// Queues `job` without blocking. A panic ends only that job.
    pub(crate) fn submit(&self, job: impl FnOnce(&mut T) + Send + 'static) {
        // The send cannot fail, because the thread keeps receiving while any handle exists.
        let _ = self.jobs.send(Box::new(job));
    }

    /// Records that the caller waits for this thread. Returns `None` if that would deadlock.
    pub(crate) fn begin_wait(&self) -> Option<ThreadWait> {
        ThreadWait::begin(self.id)
    }

    /// Blocks until the jobs submitted so far have run. Returns immediately if that would deadlock, because the caller
    /// is one of the jobs, or one of them waits for the caller.
    pub(crate) fn wait_for_jobs(&self) {
        self.wait_for_jobs_timeout(Duration::MAX);
    }

    /// Like [`Self::wait_for_jobs`], but waits at most `timeout`. Returns `true` if the wait timed out.
    pub(crate) fn wait_for_jobs_timeout(&self, timeout: Duration) -> bool {
        if self.check_running().is_err() {
            return false;
        }
        let Some(_wait) = self.begin_wait() else { return false };
        let signal = sync::Arc::new(Signal::default());
        let guard = RaiseOnDrop(sync::Arc::clone(&signal));
        self.submit(move |_| drop(guard));
        let was_raised = signal.wait(timeout);
        !was_raised
    }
}

fn check_background_threads(scheduler: &Scheduler) -> Result<()> {
    if scheduler.has_background_threads() {
        return Ok(());
    }
    Err(invalid_setting("background_threads", "must be enabled to use futures or delivery callbacks"))
}

impl<T> ClientThread<T> {
    /// Returns whether this is a forked child process, in which a destructor must do nothing.
    pub(crate) fn is_inherited(&self) -> bool {
        self.jobs.is_inherited()
    }

    /// Makes the calls after `turn` wait until all handles are dropped, and the thread has dropped its state.
    #[cfg(feature = "async")]
    pub(crate) fn block_later_calls(&self, turn: Turn) {
        turn.block_later_calls_except_on(self.id);
        self.last_turn.get_or_init(|| turn);
    }
}

impl<T> Clone for ClientThread<T> {
    fn clone(&self) -> Self {
        Self {
            env: Arc::clone(&self.env),
            jobs: self.jobs.clone(),
            id: self.id,
            last_turn: Arc::clone(&self.last_turn),
        }
    }
}

impl<T> fmt::Debug for ClientThread<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientThread").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Raises a signal when its job has run, or was discarded because the thread has exited.
struct RaiseOnDrop(sync::Arc<Signal>);

impl Drop for RaiseOnDrop {
    fn drop(&mut self) {
        self.0.raise();
    }
}

/// Passes results to the application's futures. Their wakers are never called under a lock.
#[cfg(feature = "async")]
mod futures {
    use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
    use std::pin::Pin;
    use std::sync::Arc;
    use std::task::{Context, Poll, ready};

    use super::{ClientThread, Scheduler};
    use crate::error::{CloseReason, Result};
    use crate::runtime::clients::call_order::Subject;
    use crate::runtime::clients::turn::Turn;
    use crate::runtime::clients::yield_point::{YieldPoint, yield_if_due};
    use crate::runtime::completion::Completion;
    use crate::runtime::executor::Task;
    use crate::util::sync::ProcessLocal;

    /// A future for the result of a job. If the job panicked, polling resumes that panic. Dropping the future does not
    /// cancel the job.
    pub(crate) struct Reply<R> {
        output: Arc<Completion<std::thread::Result<Result<R>>>>,
        yield_point: YieldPoint,
    }

    impl<R> Reply<R> {
        /// Returns a reply, and a second handle on which to call [`Self::complete_with`].
        pub(crate) fn pair() -> (Self, Self) {
            let output = Arc::new(Completion::new());
            let handle = || Self { output: Arc::clone(&output), yield_point: YieldPoint::default() };
            (handle(), handle())
        }

        pub(crate) fn complete_with(self, job: impl FnOnce() -> Result<R>) {
            self.output.complete(catch_unwind(AssertUnwindSafe(job)));
        }
    }

    impl<R> Future for Reply<R> {
        type Output = Result<R>;

        fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<R>> {
            // A loop over replies that are always ready would never let the application's other tasks run. The yield
            // point therefore returns `Pending` now and then.
            if self.output.is_complete() {
                ready!(self.yield_point.poll(context));
            }
            match self.output.poll(context) {
                Poll::Ready(Ok(result)) => Poll::Ready(result),
                Poll::Ready(Err(panic)) => resume_unwind(panic),
                Poll::Pending => Poll::Pending,
            }
        }
    }

    impl<T: 'static> ClientThread<T> {
        /// Starts a thread that creates its state with `open`, and waits for the result.
        pub(crate) async fn open(
            scheduler: &Scheduler,
            name: &str,
            open: impl FnOnce() -> Result<T> + Send + 'static,
        ) -> Result<Self> {
            let (reply, responder) = Reply::pair();
            let thread = Self::start(scheduler, name, move || {
                let mut state = None;
                responder.complete_with(|| {
                    state = Some(open()?);
                    Ok(())
                });
                state
            })?;
            reply.await?;
            Ok(thread)
        }

        /// Queues `job`, and returns a future for its result.
        pub(crate) fn call<R: Send + 'static>(
            &self,
            job: impl FnOnce(&mut T) -> Result<R> + Send + 'static,
        ) -> Reply<R> {
            let (reply, responder) = Reply::pair();
            match self.check_running() {
                Ok(()) => self.submit(move |state| responder.complete_with(|| job(state))),
                Err(error) => responder.complete_with(|| Err(error)),
            }
            reply
        }
    }

    impl Scheduler {
        /// Runs `future` on the node's executor, and waits for it without blocking. This is the counterpart of
        /// [`Self::block_on`], and also fails if the node closes first. Dropping the returned future cancels `future`.
        pub(crate) async fn run_for_client<R: Send + 'static>(
            &self,
            future: impl Future<Output = R> + Send + 'static,
        ) -> Result<R> {
            let result = match self.spawn_for_client(future) {
                Ok((task, output)) => {
                    // Dropping the handle cancels the task. `ProcessLocal` skips that in a forked child process.
                    let _task = ProcessLocal::new(task);
                    output.await
                }
                Err(error) => Err(error),
            };
            // Yield after the call, not before it. Otherwise a call that was first polled later could start earlier.
            yield_if_due().await;
            result
        }

        /// Like [`Self::run_for_client`], for a call that changes `subject`. If the returned future is dropped, the
        /// call takes effect before any later one, or not at all.
        pub(crate) async fn run_in_order<R: Send + 'static>(
            self: &Arc<Self>,
            subject: Subject,
            call: impl Future<Output = Result<R>> + Send + 'static,
        ) -> Result<R> {
            let run = async {
                let turn = Turn::take(self, subject)?;
                let _cancel = turn.cancel_on_drop();
                let (task, output) = self.spawn_for_client(async move {
                    turn.wait_async().await?;
                    turn.run(call).await
                })?;
                task.detach();
                output.await?
            };
            let result = run.await;
            yield_if_due().await;
            result
        }

        /// Returns the task that runs `future`, and a future for its output that fails if the node closes first.
        fn spawn_for_client<R: Send + 'static>(
            &self,
            future: impl Future<Output = R> + Send + 'static,
        ) -> Result<(Task<()>, impl Future<Output = Result<R>>)> {
            /// Delivers the result when the task ends, even if the executor drops it at shutdown.
            struct Guard<R> {
                output: Arc<Completion<Option<R>>>,
                result: Option<R>,
            }

            impl<R> Drop for Guard<R> {
                fn drop(&mut self) {
                    self.output.complete(self.result.take());
                }
            }

            self.env().check_open()?;
            super::check_background_threads(self)?;
            let output = Arc::new(Completion::new());
            let guard = Guard { output: Arc::clone(&output), result: None };
            let task = self.executor().spawn(async move {
                let mut guard = guard;
                guard.result = Some(future.await);
                drop(guard);
            });
            let result = async move {
                let result = output.wait_async().await;
                result.ok_or_else(|| self.env().client_closed_error(CloseReason::LogClosed))
            };
            Ok((task, result))
        }
    }
}
