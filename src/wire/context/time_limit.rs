//! Limits how long a request takes, and how long it keeps its thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::runtime::executor::{Executor, yield_now};

/// The timeout of a request that has none of its own. It is below the 30 s after which clients give up by default.
pub(in crate::wire) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(25);
const _: () = assert!(DEFAULT_TIMEOUT.as_secs() < 30, "clients would give up before the response");
/// The longest timeout that a client can choose.
pub(super) const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// The time after which a request lets others use its thread.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// The deadline of a request, and the end of its current time slice.
pub(super) struct TimeLimit {
    pub(super) deadline: MonotonicTime,
    slice_end: AtomicU64,
}

impl TimeLimit {
    pub(super) fn new(started_at: MonotonicTime, timeout: Duration) -> Self {
        Self { deadline: started_at.after(timeout), slice_end: AtomicU64::new(started_at.after(TIME_SLICE).0) }
    }

    pub(super) fn check(&self, now: MonotonicTime) -> Result<()> {
        if now < self.deadline { Ok(()) } else { Err(Error::timed_out()) }
    }

    pub(super) async fn yield_if_due(&self, executor: &Executor) {
        if executor.now().0 >= self.slice_end.load(Ordering::Relaxed) {
            yield_now().await;
            self.slice_end.store(executor.now().after(TIME_SLICE).0, Ordering::Relaxed);
        }
    }
}
