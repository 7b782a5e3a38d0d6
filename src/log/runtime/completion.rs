//! A one-shot result that one thread completes and another thread or a task waits for.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use crate::util::sync::{Mutex, Signal};

/// A value that is set once and taken once.
#[derive(Debug)]
pub(crate) struct Completion<T> {
    value: Mutex<Option<T>>,
    signal: Signal,
    waker: Mutex<Option<Waker>>,
    completed: AtomicBool,
    /// Set by `mark_awaited`.
    awaited: AtomicBool,
}

impl<T> Completion<T> {
    pub(crate) fn new() -> Self {
        Self {
            value: Mutex::new(None),
            signal: Signal::new(),
            waker: Mutex::new(None),
            completed: AtomicBool::new(false),
            awaited: AtomicBool::new(false),
        }
    }

    pub(crate) fn complete(&self, value: T) {
        *self.value.lock() = Some(value);
        self.completed.store(true, Ordering::Release);
        self.signal.raise();
        let waker = self.waker.lock().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Takes the value if it is available.
    pub(crate) fn try_take(&self) -> Option<T> {
        self.value.lock().take()
    }

    /// Blocks until the value is available, and takes it.
    pub(crate) fn wait(&self) -> T {
        loop {
            if let Some(value) = self.try_take() {
                return value;
            }
            self.park();
        }
    }

    /// Like [`Self::wait`], but does not block the thread.
    pub(crate) async fn wait_async(&self) -> T {
        poll_fn(|context| {
            *self.waker.lock() = Some(context.waker().clone());
            match self.try_take() {
                Some(value) => Poll::Ready(value),
                None => Poll::Pending,
            }
        })
        .await
    }

    /// Records that a thread is about to wait, which enables [`Self::wake`].
    pub(crate) fn mark_awaited(&self) {
        self.awaited.store(true, Ordering::Release);
    }

    /// Wakes the waiting thread without a value, so that it can do other work. Returns `false`, and does nothing,
    /// unless [`Self::mark_awaited`] has been called.
    pub(crate) fn wake(&self) -> bool {
        let is_awaited = self.awaited.load(Ordering::Acquire);
        if is_awaited {
            self.signal.raise();
        }
        is_awaited
    }

    /// Blocks until [`Self::complete`] or [`Self::wake`] is called. May return spuriously.
    pub(crate) fn park(&self) {
        self.signal.wait(Duration::MAX);
    }

    /// Returns `true` if the value has been set, even if it was already taken.
    pub(crate) fn is_complete(&self) -> bool {
        self.completed.load(Ordering::Acquire)
    }
}
