//! A one-shot result that one thread completes and another thread or a task waits for.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::util::sync::{Mutex, Signal};

/// A value that is set once and taken once.
#[derive(Debug)]
pub(crate) struct Completion<T> {
    value: Mutex<Option<T>>,
    waiter: Waiter,
}

impl<T> Completion<T> {
    pub(crate) fn new() -> Self {
        Self { value: Mutex::new(None), waiter: Waiter::default() }
    }

    pub(crate) fn complete(&self, value: T) {
        *self.value.lock() = Some(value);
        self.waiter.complete();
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
            self.waiter.signal.wait(Duration::MAX);
        }
    }

    /// Blocks until the value has been set, and does not take it. Several threads may wait at once.
    pub(crate) fn wait_until_complete(&self) {
        while !self.is_complete() {
            self.waiter.signal.wait(Duration::MAX);
        }
        // The signal wakes only one thread, so raise it again for the next waiter.
        self.waiter.signal.raise();
    }

    /// Like [`Self::wait`], but does not block the thread.
    pub(crate) fn wait_async(&self) -> impl Future<Output = T> {
        poll_fn(|context| self.poll(context))
    }

    /// Takes the value, or wakes the task of `context` once it is available.
    pub(crate) fn poll(&self, context: &Context<'_>) -> Poll<T> {
        self.waiter.set_waker(context.waker());
        match self.try_take() {
            Some(value) => Poll::Ready(value),
            None => Poll::Pending,
        }
    }

    /// Wakes `waker` at least once when the value has been set, unless [`Self::poll`] replaces it first.
    pub(crate) fn wake_when_complete(&self, waker: &Waker) {
        self.waiter.set_waker(waker);
        if self.is_complete() {
            waker.wake_by_ref();
        }
    }

    /// Returns `true` if the value has been set, even if it was already taken.
    pub(crate) fn is_complete(&self) -> bool {
        self.waiter.completed.load(Ordering::Acquire)
    }
}

/// The thread or task that waits for a [`Completion`]. A waker may belong to the application, so it is never cloned,
/// woken or dropped under the lock.
#[derive(Debug, Default)]
struct Waiter {
    signal: Signal,
    waker: Mutex<Option<Waker>>,
    completed: AtomicBool,
}

impl Waiter {
    fn set_waker(&self, waker: &Waker) {
        let waker = waker.clone();
        let _dropped_after_unlock = self.waker.lock().replace(waker);
    }

    fn complete(&self) {
        self.completed.store(true, Ordering::Release);
        self.signal.raise();
        let waker = self.waker.lock().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
