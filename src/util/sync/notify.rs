//! Wakes futures that wait for a condition.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use super::signal::Listener;
use super::{Mutex, Signal};
use crate::util::collections::SortedMap;

/// A condition variable for futures. Clones share their waiters.
#[derive(Clone, Debug, Default)]
pub(crate) struct Notify {
    waiters: Arc<Mutex<Waiters>>,
}

#[derive(Debug, Default)]
struct Waiters {
    next_key: u64,
    wakers: SortedMap<u64, Waker>,
}

impl Notify {
    /// Wakes all waiters. Call this after publishing a change.
    pub(crate) fn notify(&self) {
        let waiters = self.waiters.lock();
        for waker in waiters.wakers.values() {
            waker.wake_by_ref();
        }
    }

    /// Wakes `waker` on every notification until the guard is dropped. Check the state after this call, because
    /// earlier changes are not signalled. The waker must not call back into this `Notify`.
    pub(crate) fn subscribe(&self, waker: Waker) -> NotifyGuard {
        let mut waiters = self.waiters.lock();
        let key = waiters.next_key;
        waiters.next_key += 1;
        waiters.wakers.insert(key, waker);
        NotifyGuard { notify: self.clone(), key }
    }

    /// Like [`Self::until`], for a condition without a value.
    pub(crate) fn until_true<F: FnMut() -> bool>(&self, condition: F) -> UntilTrue<'_, F> {
        UntilTrue { waiter: Waiter { notify: self, subscription: None }, condition }
    }

    /// Calls `check` when first polled and after every notification, until it returns `Some`.
    pub(crate) fn until<T, F: FnMut() -> Option<T>>(&self, check: F) -> Until<'_, F> {
        Until { waiter: Waiter { notify: self, subscription: None }, check }
    }
}

/// The future of [`Notify::until`]. It is written by hand, because an `async fn` would generate a state machine for
/// every caller.
#[must_use]
pub(crate) struct Until<'a, F> {
    waiter: Waiter<'a>,
    check: F,
}

impl<F> Unpin for Until<'_, F> {}

impl<T, F: FnMut() -> Option<T>> Future for Until<'_, F> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let this = self.get_mut();
        this.waiter.poll(context.waker(), &mut this.check)
    }
}

/// The future of [`Notify::until_true`].
#[must_use]
pub(crate) struct UntilTrue<'a, F> {
    waiter: Waiter<'a>,
    condition: F,
}

impl<F> Unpin for UntilTrue<'_, F> {}

impl<F: FnMut() -> bool> Future for UntilTrue<'_, F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        this.waiter.poll_condition(context.waker(), &mut this.condition)
    }
}

/// Subscribes to a [`Notify`] for as long as a check fails.
struct Waiter<'a> {
    notify: &'a Notify,
    subscription: Option<Subscription>,
}

impl Waiter<'_> {
    fn poll<T>(&mut self, waker: &Waker, check: &mut dyn FnMut() -> Option<T>) -> Poll<T> {
        // Most conditions hold at once, and need no subscription.
        if self.subscription.is_none()
            && let Some(value) = check()
        {
            return Poll::Ready(value);
        }
        self.subscribe(waker);
        // Check again, because a change from before the subscription wakes nobody.
        let Some(value) = check() else { return Poll::Pending };
        self.unsubscribe();
        Poll::Ready(value)
    }

    fn poll_condition(&mut self, waker: &Waker, condition: &mut dyn FnMut() -> bool) -> Poll<()> {
        self.poll(waker, &mut || if condition() { Some(()) } else { None })
    }

    /// Subscribes `waker` in place of any other.
    fn subscribe(&mut self, waker: &Waker) {
        let is_subscribed = self.subscription.as_ref().is_some_and(|current| current.waker.will_wake(waker));
        if !is_subscribed {
            let guard = self.notify.subscribe(waker.clone());
            self.subscription = Some(Subscription { waker: waker.clone(), _guard: guard });
        }
    }

    fn unsubscribe(&mut self) {
        self.subscription = None;
    }
}

/// The waker that a [`Waiter`] has subscribed.
struct Subscription {
    waker: Waker,
    _guard: NotifyGuard,
}

/// Ends a subscription to a [`Notify`] when dropped.
#[derive(Debug)]
pub(crate) struct NotifyGuard {
    notify: Notify,
    key: u64,
}

impl Drop for NotifyGuard {
    fn drop(&mut self) {
        let _dropped_after_unlock = self.notify.waiters.lock().wakers.remove(&self.key);
    }
}

/// Returns a waker that raises `signal`.
pub(crate) fn signal_waker(signal: &super::Arc<Signal>) -> Waker {
    Waker::from(Arc::new(Listener { signal: super::Arc::clone(signal), listener_id: None }))
}

/// Like [`signal_waker`], but the waker also reports `listener_id` to [`Signal::take_listener_ids`].
pub(crate) fn listener_waker(signal: &super::Arc<Signal>, listener_id: usize) -> Waker {
    Waker::from(Arc::new(Listener { signal: super::Arc::clone(signal), listener_id: Some(listener_id) }))
}

impl Wake for Listener {
    fn wake(self: Arc<Self>) {
        self.fire();
    }
}
