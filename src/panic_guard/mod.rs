//! Turns a panic in the application's code into a failure of the log or partition that has called it.
//!
//! A panic that unwound through a write would leave the state in memory half changed, and the waiters of that write
//! asleep. The wrappers here therefore catch it at once, on whichever thread it happens. The default storage and the
//! default clock are not wrapped.

mod clock;
mod storage;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::clock::Clock;
use crate::error::Error;
use crate::storage::Storage;
use crate::util::sync::Mutex;

pub(crate) const PANICKED: &str = "the application's storage, object store, clock, transport or replication has \
                                   panicked; close the log or partition, and open it again";

type Listener = Box<dyn FnOnce(Error) + Send>;

/// Records whether the application's code has panicked in a call from one log, or from one partition that is opened
/// without a log.
#[derive(Default)]
pub(crate) struct PanicGuard {
    has_panicked: AtomicBool,
    listener: Mutex<Option<Listener>>,
}

impl PanicGuard {
    /// Returns a storage that reports a panic of `inner` as an error, and changes no file after any panic.
    pub(crate) fn wrap_storage(self: &Arc<Self>, inner: Arc<dyn Storage>) -> Arc<dyn Storage> {
        Arc::new(storage::GuardedStorage::new(inner, Arc::clone(self)))
    }

    /// Returns a clock that keeps running after a panic of `inner`.
    pub(crate) fn wrap_clock(self: &Arc<Self>, inner: Arc<dyn Clock>) -> Arc<dyn Clock> {
        Arc::new(clock::GuardedClock::new(inner, Arc::clone(self)))
    }

    /// Calls `listener` after the first panic, or at once if there has been one. Replaces any earlier listener.
    ///
    /// The listener runs on the thread that has panicked. It must acquire no lock that is ever held during a call to
    /// the application's code.
    pub(crate) fn on_panic(&self, listener: impl FnOnce(Error) + Send + 'static) {
        *self.listener.lock() = Some(Box::new(listener));
        if self.has_panicked() {
            self.call_listener();
        }
    }

    /// Calls the application's code. A panic is recorded, and then continues to unwind. This is for calls that have no
    /// way to fail, and that never interrupt a change of the files.
    #[inline]
    pub(crate) fn watch<T>(&self, call: impl FnOnce() -> T) -> T {
        self.catch(call).unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Calls the application's code. A panic is recorded and returned.
    #[inline]
    pub(crate) fn catch<T>(&self, call: impl FnOnce() -> T) -> thread::Result<T> {
        let result = catch_unwind(AssertUnwindSafe(call));
        if result.is_err() {
            self.has_panicked.store(true, Ordering::Release);
            self.call_listener();
        }
        result
    }

    #[inline]
    pub(crate) fn has_panicked(&self) -> bool {
        self.has_panicked.load(Ordering::Acquire)
    }

    #[cold]
    fn call_listener(&self) {
        let listener = self.listener.lock().take();
        if let Some(listener) = listener {
            listener(Error::Internal { reason: PANICKED });
        }
    }
}

impl fmt::Debug for PanicGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PanicGuard").field("has_panicked", &self.has_panicked()).finish_non_exhaustive()
    }
}
