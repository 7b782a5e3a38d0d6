//! Lets a simulation without threads have slow file operations. They return at once, but the blocking job that made
//! them completes only when their time has passed.

use std::cell::Cell;
use std::time::Duration;

thread_local! {
    static SPENT: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Makes the current file operation take `duration` of virtual time.
pub fn spend_disk_time(duration: Duration) {
    SPENT.set(SPENT.get().saturating_add(duration));
}

/// Runs `job`, and returns the time that it has spent, if any.
pub(super) fn measure(job: impl FnOnce()) -> Option<Duration> {
    SPENT.take();
    job();
    let spent = SPENT.take();
    if spent.is_zero() { None } else { Some(spent) }
}
