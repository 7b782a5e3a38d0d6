//! Detects deadlocks between threads that run the application's callbacks.
//!
//! A flush waits for a producer's thread, and closing a log waits for its lag monitors' threads and for a concurrent
//! close. Callbacks run on those threads and may make the same calls, so the waits can form a cycle. Each wait is
//! therefore recorded, and the one that would complete a cycle is skipped. The record covers the whole process, because
//! a callback can use any log.

use std::thread::{self, ThreadId};

use crate::util::sync::StaticMutex;

/// The current waits. A thread is the waiter of at most one, and they never form a cycle.
static WAITS: StaticMutex<Vec<Wait>> = StaticMutex::new(Vec::new());

struct Wait {
    waiter: ThreadId,
    target: ThreadId,
}

/// Records that the current thread waits for another, until it is dropped.
pub(crate) struct ThreadWait {
    waiter: ThreadId,
}

impl ThreadWait {
    /// Starts a wait for `target`. Returns `None` if the caller must not wait, because `target` is the current thread
    /// or waits for it, directly or through other threads.
    pub(crate) fn begin(target: ThreadId) -> Option<Self> {
        let waiter = thread::current().id();
        let mut waits = WAITS.lock();
        // Follow the chain of waits that starts at `target`. If it ends at this thread, the new wait would close a
        // cycle.
        let mut last = target;
        while let Some(wait) = waits.iter().find(|wait| wait.waiter == last) {
            last = wait.target;
        }
        if last == waiter {
            return None;
        }
        waits.push(Wait { waiter, target });
        Some(Self { waiter })
    }
}

impl Drop for ThreadWait {
    fn drop(&mut self) {
        WAITS.lock().retain(|wait| wait.waiter != self.waiter);
    }
}
