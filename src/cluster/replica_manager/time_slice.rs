//! Makes a task that reads or writes many partitions pause regularly, so that it does not delay the executor's other
//! tasks, such as heartbeats.

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::log::runtime::executor::Executor;

const SLICE: Duration = Duration::from_millis(10);
/// The sleep between two slices. Unlike a yield, a sleep lets the executor's thread receive frames and fire timers.
const PAUSE: Duration = Duration::from_micros(100);

/// The time for which a task may run without a pause.
pub(super) struct TimeSlice<'a> {
    executor: &'a Executor,
    end: MonotonicTime,
}

impl<'a> TimeSlice<'a> {
    pub(super) fn start(executor: &'a Executor) -> Self {
        Self { executor, end: executor.now().after(SLICE) }
    }

    pub(super) async fn pause_if_expired(&mut self) {
        if self.executor.now() >= self.end {
            self.executor.sleep(PAUSE).await;
            *self = Self::start(self.executor);
        }
    }
}
