//! Wakes futures that wait for a condition.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Wake, Waker};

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

    /// Calls `check` now and after every notification, until it returns `Some`.
    pub(crate) async fn until<T>(&self, mut check: impl FnMut() -> Option<T>) -> T {
        if let Some(value) = check() {
            return value;
        }
        let mut subscription: Option<Subscription> = None;
        poll_fn(|context| {
            let waker = context.waker();
            let is_subscribed = subscription.as_ref().is_some_and(|current| current.waker.will_wake(waker));
            if !is_subscribed {
                subscription = Some(Subscription { waker: waker.clone(), _guard: self.subscribe(waker.clone()) });
            }
            match check() {
                Some(value) => Poll::Ready(value),
                None => Poll::Pending,
            }
        })
        .await
    }
}

/// The waker that a pending [`Notify::until`] has subscribed.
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
    Waker::from(Arc::new(SignalWaker(super::Arc::clone(signal))))
}

struct SignalWaker(super::Arc<Signal>);

impl Wake for SignalWaker {
    fn wake(self: Arc<Self>) {
        self.0.raise();
    }
}
