//! Lets many tasks share one request and its result.

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::runtime::executor::Executor;
use crate::util::sync::{Mutex, Notify};

/// Runs one request at a time, and remembers the latest result.
pub(crate) struct SharedRequest<T> {
    state: Mutex<State<T>>,
    ended: Notify,
}

struct State<T> {
    is_running: bool,
    result_count: u64,
    latest: Option<(MonotonicTime, T)>,
}

impl<T: Clone> SharedRequest<T> {
    pub(crate) fn new() -> Self {
        Self { state: Mutex::new(State { is_running: false, result_count: 0, latest: None }), ended: Notify::default() }
    }

    /// Waits for the running request, if any. Later results are then from requests that began after this call.
    pub(crate) async fn wait_for_running(&self) {
        let initial_count = self.state.lock().result_count;
        self.wait_for_end(initial_count).await;
    }

    async fn wait_for_end(&self, initial_count: u64) {
        let has_ended = || {
            let state = self.state.lock();
            !state.is_running || state.result_count > initial_count
        };
        self.ended.until_true(has_ended).await;
    }

    /// Returns a result that is younger than `max_age`, or else the next one. Runs `request` only if no other caller is
    /// running one. If that caller is cancelled, another takes over.
    pub(crate) async fn get(&self, executor: &Executor, max_age: Duration, request: impl Future<Output = T>) -> T {
        let initial_count = self.state.lock().result_count;
        loop {
            {
                let mut state = self.state.lock();
                if let Some((time, result)) = &state.latest
                    && (state.result_count > initial_count || executor.now().since(*time) < max_age)
                {
                    return result.clone();
                }
                if !state.is_running {
                    state.is_running = true;
                    break;
                }
            }
            self.wait_for_end(initial_count).await;
        }
        let _running = Running(self);
        let result = request.await;
        let mut state = self.state.lock();
        state.latest = Some((executor.now(), result.clone()));
        state.result_count += 1;
        drop(state);
        result
    }
}

/// Wakes the other callers when a request finishes or is cancelled.
struct Running<'a, T>(&'a SharedRequest<T>);

impl<T> Drop for Running<'_, T> {
    fn drop(&mut self) {
        self.0.state.lock().is_running = false;
        self.0.ended.notify();
    }
}
