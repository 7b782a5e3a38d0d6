//! Blocks threads until a condition on atomically published state holds.
//!
//! A *waiter* blocks on one [`Event`]. A thread that waits for several events instead blocks on its own [`Signal`], and
//! registers that signal with each event. Such a registration is a *listener*.

use std::time::Duration;

use super::atomic::{AtomicUsize, Ordering};
use super::signal::{Listener, PendingHandshake, Signal, back_off};
use super::{Arc, Condvar, Mutex, wait_for};

/// A condition variable for state that is published through atomics.
///
/// | Step | Publisher | Waiter |
/// |---|---|---|
/// | 1 | changes the state | increments `waiters` |
/// | 2 | increments `sequence` | increments `sequence` |
/// | 3 | wakes the waiters, if there are any | checks the state |
///
/// Whichever thread takes step 2 later sees step 1 of the other, so no wake-up is lost. A memory fence would have the
/// same effect, but costs more.
///
/// # Handshakes
///
/// A publisher that holds a lock anyway can save step 2: it calls [`Self::has_waiters`] under that lock, and notifies
/// only if there are any. The lock then orders the two threads, provided that the waiter acquires it once before
/// step 3. This is the handshake. It polls with `try_lock`, so that the waiter can time out while the publisher holds
/// the lock during slow I/O.
#[derive(Debug)]
pub(crate) struct Event {
    /// The number of waiters and listeners.
    waiters: AtomicUsize,
    /// Incremented only to order the memory accesses of waiters and publishers. Its value is never used.
    sequence: AtomicUsize,
    /// This is also the mutex for `changed`.
    listeners: Mutex<Vec<Listener>>,
    changed: Condvar,
}

impl Event {
    pub(crate) fn new() -> Self {
        Self {
            waiters: AtomicUsize::new(0),
            sequence: AtomicUsize::new(0),
            listeners: Mutex::new(Vec::new()),
            changed: Condvar::new(),
        }
    }

    /// Wakes all waiters and listeners. Call this after publishing a change, without holding any lock that a `ready`
    /// callback takes.
    pub(crate) fn notify(&self) {
        self.sequence.fetch_add(1, Ordering::AcqRel);
        if self.waiters.load(Ordering::Relaxed) > 0 {
            for listener in &*self.listeners.lock() {
                listener.fire();
            }
            self.changed.notify_all();
        }
    }

    /// Returns `true` if there are waiters or listeners. The caller must hold the publisher's lock. A waiter that this
    /// call misses acquires that lock later in its handshake, and so sees the change.
    pub(crate) fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0
    }

    /// Raises `signal` on every notification until [`Self::unlisten`]. Check the state after this call, because earlier
    /// changes are not signalled.
    pub(crate) fn listen(&self, signal: &Arc<Signal>) {
        self.add_waiter();
        self.listeners.lock().push(Listener { signal: Arc::clone(signal), listener_id: None });
    }

    /// Like [`Self::listen`], for a publisher that uses [`Self::has_waiters`]. Also reports `listener_id` to the
    /// signal.
    ///
    /// `try_handshake` returns `true` if it acquired the publisher's lock. Until it does, [`Signal::wait`] retries it
    /// and blocks only briefly.
    pub(crate) fn listen_with_handshake(
        &self,
        signal: &Arc<Signal>,
        listener_id: usize,
        try_handshake: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        self.add_waiter();
        self.listeners.lock().push(Listener { signal: Arc::clone(signal), listener_id: Some(listener_id) });
        let handshake_done = try_handshake();
        if !handshake_done {
            signal.add_handshake(PendingHandshake { try_handshake: Box::new(try_handshake), listener_id });
        }
    }

    /// Takes steps 1 and 2 of a waiter.
    fn add_waiter(&self) {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        self.sequence.fetch_add(1, Ordering::AcqRel);
    }

    /// Removes the oldest registration of `signal`.
    pub(crate) fn unlisten(&self, signal: &Arc<Signal>) {
        let mut listeners = self.listeners.lock();
        if let Some(index) = listeners.iter().position(|listener| Arc::ptr_eq(&listener.signal, signal)) {
            listeners.remove(index);
            self.waiters.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Blocks until `ready` returns `true` or `remaining` returns `None`. Returns the last result of `ready`, which is
    /// called at least once.
    ///
    /// `remaining` supplies the timeout before each wait. Both callbacks run under the mutex that [`Self::notify`]
    /// takes, so they must not take a lock that is held during `notify`.
    ///
    /// `try_handshake` returns `true` if it acquired the publisher's lock, and is retried until it does.
    pub(crate) fn wait_until(
        &self,
        try_handshake: impl Fn() -> bool,
        mut ready: impl FnMut() -> bool,
        mut remaining: impl FnMut() -> Option<Duration>,
    ) -> bool {
        if ready() {
            return true;
        }
        self.add_waiter();
        let _waiter = WaiterGuard(&self.waiters);
        let mut handshake_done = false;
        let mut guard = self.listeners.lock();
        loop {
            if !handshake_done {
                handshake_done = try_handshake();
            }
            if ready() {
                return true;
            }
            let Some(timeout) = remaining() else { return false };
            if handshake_done {
                wait_for(&self.changed, &mut guard, timeout);
            } else {
                back_off(&self.changed, &mut guard, timeout);
            }
        }
    }
}

/// Removes a waiter when dropped, so that the count stays correct if a callback panics.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    //! In each test, `shared` holds the events, the published state and, if needed, the publisher's lock.

    use std::time::Duration;

    use super::super::atomic::{AtomicU64, Ordering};
    use super::super::{Arc, Mutex};
    use super::{Event, Signal};

    /// The publisher notifies only if it sees a waiter while holding its lock.
    #[test]
    fn loom_waiter_handshake_prevents_lost_wakeup() {
        loom::model(|| {
            let shared = Arc::new((Event::new(), AtomicU64::new(0), Mutex::new(())));
            let publisher = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                let lock = publisher.2.lock();
                publisher.1.store(1, Ordering::Release);
                let has_waiters = publisher.0.has_waiters();
                drop(lock);
                if has_waiters {
                    publisher.0.notify();
                }
            });
            let ready = || shared.1.load(Ordering::Acquire) == 1;
            assert!(shared.0.wait_until(|| shared.2.try_lock().is_some(), ready, || Some(Duration::MAX)));
            thread.join().unwrap();
        });
    }

    /// Covers a listener whose first handshake attempt fails.
    #[test]
    fn loom_listener_handshake_prevents_lost_wakeup() {
        loom::model(|| {
            let shared = Arc::new((Event::new(), AtomicU64::new(0), Mutex::new(())));
            let publisher = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                let lock = publisher.2.lock();
                publisher.1.store(1, Ordering::Release);
                let has_waiters = publisher.0.has_waiters();
                drop(lock);
                if has_waiters {
                    publisher.0.notify();
                }
            });
            let signal = Arc::new(Signal::default());
            let listener = Arc::clone(&shared);
            shared.0.listen_with_handshake(&signal, 0, move || listener.2.try_lock().is_some());
            while shared.1.load(Ordering::Acquire) == 0 {
                signal.wait(Duration::MAX);
            }
            shared.0.unlisten(&signal);
            thread.join().unwrap();
        });
    }

    #[test]
    fn loom_listener_on_two_events_is_woken() {
        loom::model(|| {
            let shared = Arc::new((Event::new(), Event::new(), AtomicU64::new(0)));
            let publisher = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                publisher.2.store(1, Ordering::Release);
                publisher.1.notify();
            });
            let signal = Arc::new(Signal::default());
            shared.0.listen(&signal);
            shared.1.listen(&signal);
            while shared.2.load(Ordering::Acquire) == 0 {
                signal.wait(Duration::MAX);
            }
            shared.0.unlisten(&signal);
            shared.1.unlisten(&signal);
            thread.join().unwrap();
            assert_eq!(shared.1.waiters.load(Ordering::SeqCst), 0);
        });
    }

    /// A waiter that checked the state just before the change is still woken.
    #[test]
    fn loom_no_wakeup_is_lost() {
        loom::model(|| {
            let shared = Arc::new((Event::new(), AtomicU64::new(0)));
            let publisher = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                publisher.1.store(1, Ordering::Release);
                publisher.0.notify();
            });
            let is_ready =
                shared.0.wait_until(|| true, || shared.1.load(Ordering::Acquire) == 1, || Some(Duration::MAX));
            assert!(is_ready);
            thread.join().unwrap();
            assert_eq!(shared.0.waiters.load(Ordering::SeqCst), 0);
        });
    }

    #[test]
    fn loom_every_waiter_is_woken() {
        loom::model(|| {
            let shared = Arc::new((Event::new(), AtomicU64::new(0)));
            let wait = |shared: &(Event, AtomicU64)| {
                shared.0.wait_until(|| true, || shared.1.load(Ordering::Acquire) == 1, || Some(Duration::MAX))
            };
            let other = Arc::clone(&shared);
            let publisher = Arc::clone(&shared);
            let waiter = loom::thread::spawn(move || wait(&other));
            let thread = loom::thread::spawn(move || {
                publisher.1.store(1, Ordering::Release);
                publisher.0.notify();
            });
            assert!(wait(&shared));
            assert!(waiter.join().unwrap());
            thread.join().unwrap();
        });
    }

    /// The waiter's condition is still false after the first notification.
    #[test]
    fn loom_second_notification_wakes_waiter() {
        loom::model(|| {
            let shared = Arc::new((Event::new(), AtomicU64::new(0)));
            let publisher = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                for change in 1..=2 {
                    publisher.1.store(change, Ordering::Release);
                    publisher.0.notify();
                }
            });
            assert!(shared.0.wait_until(|| true, || shared.1.load(Ordering::Acquire) == 2, || Some(Duration::MAX)));
            thread.join().unwrap();
        });
    }

    /// A wait that times out also returns the last result of `ready`.
    #[test]
    fn loom_timed_out_waiter_is_unregistered() {
        loom::model(|| {
            let shared = Arc::new((Event::new(), AtomicU64::new(0)));
            let publisher = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                publisher.1.store(1, Ordering::Release);
                publisher.0.notify();
            });
            let mut last = false;
            let ready = || {
                last = shared.1.load(Ordering::Acquire) == 1;
                last
            };
            assert_eq!(shared.0.wait_until(|| true, ready, || None), last);
            thread.join().unwrap();
            assert_eq!(shared.0.waiters.load(Ordering::SeqCst), 0);
        });
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::Event;
    use crate::util::sync::atomic::Ordering;

    #[test]
    fn panicking_waiter_is_unregistered() {
        let event = Event::new();
        let panics = || event.wait_until(|| true, || false, || panic!("injected panic"));
        assert!(catch_unwind(AssertUnwindSafe(panics)).is_err());
        assert_eq!(event.waiters.load(Ordering::SeqCst), 0);
        event.notify();
    }
}
