//! A minimal executor that can also drop a future after a chosen number of polls.

use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Context, Poll, Wake, Waker};

use crate::support::WATCHDOG;

thread_local! {
    /// Whether this thread is running async code.
    pub(super) static IS_EXECUTOR: Cell<bool> = const { Cell::new(false) };
}

/// The point at which a future is dropped.
#[derive(Clone, Copy, Debug)]
pub(super) struct DropPoint {
    /// The number of times that the future is polled before it is dropped.
    pub(super) polls: usize,
    /// Whether the drop waits until the last poll's waker is called. The background work that this poll started has
    /// then finished.
    pub(super) after_wakeup: bool,
}

struct ChannelWaker(Sender<()>);

impl Wake for ChannelWaker {
    fn wake(self: Arc<Self>) {
        // The send fails if the future has been dropped.
        let _ = self.0.send(());
    }
}

/// Polls all of its futures with the same waker, as a task of a runtime does.
pub(super) struct Task {
    waker: Waker,
    wakeups: Receiver<()>,
}

impl Task {
    pub(super) fn new() -> Self {
        let (sender, wakeups) = channel();
        Self { waker: Waker::from(Arc::new(ChannelWaker(sender))), wakeups }
    }

    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&self.waker)) {
                return output;
            }
            self.wakeups.recv_timeout(WATCHDOG).expect("the future was never woken");
        }
    }
}

/// Runs `work` with `IS_EXECUTOR` set, as if it were part of an async task.
pub(super) fn on_executor<T>(work: impl FnOnce() -> T) -> T {
    let was_executor = IS_EXECUTOR.replace(true);
    let output = work();
    IS_EXECUTOR.set(was_executor);
    output
}

/// Polls `future` until it completes or reaches `point`. Each poll uses a new waker, and happens only after the
/// previous poll's waker was called. Returns `None` if the future was dropped.
pub(super) fn run_until<T>(point: DropPoint, future: impl Future<Output = T> + Send) -> Option<T> {
    on_executor(move || {
        let mut future = pin!(future);
        for poll in 1..=point.polls {
            let (sender, wakeups) = channel();
            let waker = Waker::from(Arc::new(ChannelWaker(sender)));
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Some(output);
            }
            if poll < point.polls || point.after_wakeup {
                wakeups.recv_timeout(WATCHDOG).expect("the future was never woken");
            }
        }
        None
    })
}

pub(super) fn block_on<T>(future: impl Future<Output = T> + Send) -> T {
    run_until(DropPoint { polls: usize::MAX, after_wakeup: true }, future).unwrap()
}

/// Polls `future` once, and drops it.
pub(super) fn poll_once<T>(future: impl Future<Output = T> + Send) -> Option<T> {
    run_until(DropPoint { polls: 1, after_wakeup: false }, future)
}

/// Calls `attempt` with later and later drop points. `attempt` returns `true` if its future completed before the drop
/// point, so that no later point needs testing.
pub(super) fn for_each_drop_point(mut attempt: impl FnMut(DropPoint) -> bool) {
    // If the client's background thread happens to be fast, a future completes in fewer polls than usual. Try at least
    // this many polls anyway, so that such a run does not skip the later drop points.
    const MIN_POLLS: usize = 4;
    for polls in 0.. {
        let has_completed = [false, true].map(|after_wakeup| attempt(DropPoint { polls, after_wakeup }));
        if polls >= MIN_POLLS && has_completed == [true; 2] {
            return;
        }
    }
}
