//! Tracks the transactional ids and groups that open clients use, so that their coordinators do not expire them.
//!
//! A coordinator cannot tell an idle client from one that has gone. The client's node therefore sends it a *keep-alive*
//! at intervals, for as long as the client is open.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::clock::{JUMP_CONFIRMATION, MonotonicTime};
use crate::runtime::next_deadline::NextDeadline;
use crate::runtime::scheduler::Scheduler;
use crate::util::collections::SortedSet;
use crate::util::sync::Mutex;

/// The usual time between keep-alives. It is well below the hour after which a jump of the wall clock expires state.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(600);
const _: () = assert!(
    KEEP_ALIVE_INTERVAL.as_millis() < JUMP_CONFIRMATION.as_millis(),
    "a jump of the clock would expire state that is in use"
);

/// Keeps a transactional id or a group from expiring until it is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct KeepAlive {
    _name: Arc<str>,
}

/// The names that need keep-alives, and the time of the next ones.
pub(crate) struct KeepAlives {
    interval: Duration,
    names: Mutex<Vec<Weak<str>>>,
    deadline: NextDeadline,
}

impl KeepAlives {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, names: Mutex::default(), deadline: NextDeadline::never() }
    }

    pub(crate) fn add(&self, name: &str, scheduler: &Scheduler) -> KeepAlive {
        let name = Arc::from(name);
        let mut names = self.names.lock();
        // Remove the dropped names only when the vector would have to grow, instead of on every call.
        if names.len() == names.capacity() {
            names.retain(|name| name.strong_count() > 0);
        }
        names.push(Arc::downgrade(&name));
        drop(names);
        let is_first = self.deadline.schedule(scheduler.executor().now().after(self.interval));
        if is_first {
            scheduler.wake();
        }
        KeepAlive { _name: name }
    }

    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        self.deadline.get()
    }

    /// Returns the names for which keep-alives must be sent now, and schedules the next ones.
    pub(crate) fn take_due(&self, now: MonotonicTime) -> SortedSet<String> {
        let is_due = self.deadline.clear_if_expired(now);
        if !is_due {
            return SortedSet::new();
        }
        let names: SortedSet<_> =
            self.names.lock().iter().filter_map(Weak::upgrade).map(|name| name.to_string()).collect();
        if !names.is_empty() {
            self.deadline.schedule(now.after(self.interval));
        }
        names
    }
}
