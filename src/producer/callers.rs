//! Remembers, for each thread or task, since when it has sent records that it has not flushed.
//!
//! A handle cannot tell whose records it holds if callers share it through a mutex, or if a caller sends through one
//! clone and flushes another. A flush therefore also reports the failures since its caller's first unflushed record.
//! This only ever adds failures to a flush.
//!
//! [`UnflushedCallers`] is a table behind a mutex, which most sends do not need to lock. Each thread remembers the
//! caller that it last inserted, with the table's *version* at that time. The version changes whenever a caller is
//! removed. If caller and version are the same at the next send, the caller is still in the table.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::util::sync::Mutex;

/// No two tables ever have the same version, so a version also identifies its producer.
static NEXT_VERSION: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The caller of this thread's latest send, and a version of the table that is known to contain that caller.
    static LAST_SEND: Cell<Option<(Caller, u64)>> = const { Cell::new(None) };
}

/// A thread or an async task, identified by an address that it occupies while it lives.
///
/// Later threads and tasks reuse these addresses. Callers that end without a flush therefore cannot make the table grow
/// without limit. In return, the first flush of such a successor may report a failure that only affected its
/// predecessor.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Caller(usize);

impl Caller {
    #[inline]
    pub(super) fn current_thread() -> Self {
        Self(LAST_SEND.with(|last_send| std::ptr::from_ref(last_send).addr()))
    }

    /// Returns the task that polls this future, which is ready at once.
    #[cfg(feature = "async")]
    pub(super) async fn current_task() -> Self {
        std::future::poll_fn(|context| std::task::Poll::Ready(Self(context.waker().data().addr()))).await
    }
}

/// The callers that have sent records through any handle of a producer since their last flush.
pub(super) struct UnflushedCallers {
    /// The producer's failure count before each caller's first unflushed record.
    positions: Mutex<BTreeMap<Caller, u64>>,
    /// Changes whenever a caller is removed.
    version: AtomicU64,
}

impl UnflushedCallers {
    pub(super) fn new() -> Self {
        Self { positions: Mutex::default(), version: AtomicU64::new(next_version()) }
    }

    /// Adds `caller` at `position`, unless it is in the table already. A series of sends takes the lock only once.
    #[inline]
    pub(super) fn insert(&self, caller: Caller, position: u64) {
        let send = Some((caller, self.version.load(Ordering::Relaxed)));
        if LAST_SEND.get() != send {
            self.positions.lock().entry(caller).or_insert(position);
            LAST_SEND.set(send);
        }
    }

    pub(super) fn position(&self, caller: Caller) -> Option<u64> {
        self.positions.lock().get(&caller).copied()
    }

    pub(super) fn remove(&self, caller: Caller) {
        self.positions.lock().remove(&caller);
        // Only the removed caller relies on seeing the new version, and its next send comes after this call.
        self.version.store(next_version(), Ordering::Relaxed);
    }
}

fn next_version() -> u64 {
    NEXT_VERSION.fetch_add(1, Ordering::Relaxed)
}
