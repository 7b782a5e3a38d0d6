//! Blocks threads until a condition on atomically published state holds.
//!
//! A *publisher* is a thread that changes the state, and a *waiter* is one that blocks on it. Without waiters, a
//! notification costs one read-modify-write and one load.
//!
//! # Why no wake-up is lost
//!
//! A waiter increments `waiters`, increments `sequence`, and then checks the state. A publisher changes the state,
//! increments `sequence`, and then checks `waiters`. The two increments of `sequence` are ordered, so the later thread
//! sees the earlier thread's write and no wake-up is lost. Incrementing `sequence` is cheaper than a full memory fence,
//! which would have the same effect.
//!
//! # Skipping notifications
//!
//! A publisher that changes the state under a lock can call [`Event::has_waiters`] under that lock, and skip the
//! notification if there are no waiters. A waiter must then perform a *handshake*: after incrementing `waiters`, it
//! acquires the publisher's lock once, and then checks the state. Either the publisher takes the lock later and sees
//! the waiter, or it took the lock earlier and the waiter sees the change. The handshake uses `try_lock` with a short
//! backoff, so the waiter's timeout is honoured even if the publisher holds the lock during slow I/O.
//!
//! # Waiting for several events
//!
//! To wait for several events, register one [`Signal`] with each, check the state, and wait on the signal. Each such
//! registration is a *listener*, and costs the publisher as much as a waiter. A listener can have a *token*: a number
//! that tells the owner of the signal which of the events fired.

use std::fmt;
use std::time::Duration;

use super::atomic::{AtomicUsize, Ordering};
use super::{Arc, Condvar, Mutex, MutexGuard, wait_for};
use crate::util::collections::SortedSet;

/// The delay between attempts to acquire the publisher's lock.
const HANDSHAKE_BACKOFF: Duration = Duration::from_millis(1);

/// Tries to acquire the publisher's lock without blocking, and returns `true` if it succeeded.
type Handshake = Box<dyn Fn() -> bool + Send + Sync>;

/// A handshake that has not succeeded yet, and the token of its listener.
struct PendingHandshake {
    try_handshake: Handshake,
    token: Option<usize>,
}

/// The result of [`Signal::retry_handshakes`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum HandshakeProgress {
    /// There was no handshake to retry.
    NonePending,
    /// The last pending handshakes have just succeeded.
    JustCompleted,
    /// At least one handshake has failed again.
    StillPending,
}

/// An auto-resetting flag that one thread waits on and any thread can raise.
pub(crate) struct Signal {
    raised: Mutex<bool>,
    /// The handshakes from [`Event::listen`] that have not succeeded yet.
    pending_handshakes: Mutex<Vec<PendingHandshake>>,
    /// The tokens of the listeners whose events may have fired since the last [`Self::take_tokens`].
    tokens: Mutex<SortedSet<usize>>,
    changed: Condvar,
}

impl fmt::Debug for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signal").finish_non_exhaustive()
    }
}

impl Signal {
    pub(crate) fn new() -> Self {
        Self {
            raised: Mutex::new(false),
            pending_handshakes: Mutex::new(Vec::new()),
            tokens: Mutex::new(SortedSet::new()),
            changed: Condvar::new(),
        }
    }

    /// Wakes the waiting thread, or makes its next wait return immediately.
    pub(crate) fn raise(&self) {
        *self.raised.lock() = true;
        self.changed.notify_all();
    }

    /// Blocks until the signal is raised or `timeout` passes, and resets it. Returns `true` if the signal was raised.
    /// It may also return `true` spuriously.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let handshakes = self.retry_handshakes();
        let mut raised = self.raised.lock();
        let may_block = !*raised && !timeout.is_zero();
        // During a handshake a notification can be missed, so do not sleep for the whole timeout. Return at once if the
        // handshakes have just completed, and otherwise after a short pause.
        if handshakes != HandshakeProgress::NonePending {
            if may_block && handshakes == HandshakeProgress::StillPending {
                back_off(&self.changed, &mut raised, timeout.min(HANDSHAKE_BACKOFF));
            }
            *raised = false;
            return true; // The caller must check the state again after a handshake attempt.
        }
        if may_block {
            wait_for(&self.changed, &mut raised, timeout);
        }
        std::mem::take(&mut *raised)
    }

    /// Returns the tokens of the events whose state must be checked again, and forgets them.
    pub(crate) fn take_tokens(&self) -> SortedSet<usize> {
        self.retry_handshakes();
        std::mem::take(&mut self.tokens.lock())
    }

    pub(super) fn add_token(&self, token: Option<usize>) {
        if let Some(token) = token {
            self.tokens.lock().insert(token);
        }
    }

    /// Retries the pending handshakes, and removes those that succeed. Also adds the tokens of all their events.
    fn retry_handshakes(&self) -> HandshakeProgress {
        let mut handshakes = self.pending_handshakes.lock();
        if handshakes.is_empty() {
            return HandshakeProgress::NonePending;
        }
        handshakes.retain(|handshake| {
            // Until its handshake has succeeded, a listener can miss a change, so report its event as possibly fired.
            self.add_token(handshake.token);
            let succeeded = (handshake.try_handshake)();
            !succeeded
        });
        if handshakes.is_empty() { HandshakeProgress::JustCompleted } else { HandshakeProgress::StillPending }
    }
}

/// A condition variable for state that is published through atomics.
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

/// The registration of a [`Signal`] with an [`Event`].
#[derive(Debug)]
struct Listener {
    signal: Arc<Signal>,
    token: Option<usize>,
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
                listener.signal.add_token(listener.token);
                listener.signal.raise();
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
    ///
    /// `try_handshake` returns `true` if it acquired the publisher's lock. Until it does, [`Signal::wait`] retries it
    /// and blocks only briefly.
    pub(crate) fn listen(&self, try_handshake: impl Fn() -> bool + Send + Sync + 'static, signal: &Arc<Signal>) {
        self.listen_with_token(try_handshake, signal, None);
    }

    /// Like [`Self::listen`], but also reports `token` to [`Signal::take_tokens`].
    pub(crate) fn listen_with_token(
        &self,
        try_handshake: impl Fn() -> bool + Send + Sync + 'static,
        signal: &Arc<Signal>,
        token: Option<usize>,
    ) {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        self.sequence.fetch_add(1, Ordering::AcqRel);
        self.listeners.lock().push(Listener { signal: Arc::clone(signal), token });
        let handshake_done = try_handshake();
        if !handshake_done {
            signal.pending_handshakes.lock().push(PendingHandshake { try_handshake: Box::new(try_handshake), token });
        }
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
    /// `try_handshake` tries, without blocking, to acquire the lock under which publishers call [`Self::has_waiters`].
    /// It is retried until it succeeds. Pass `|| Some(())` if no publisher uses that method.
    pub(crate) fn wait_until<G>(
        &self,
        mut try_handshake: impl FnMut() -> Option<G>,
        mut ready: impl FnMut() -> bool,
        mut remaining: impl FnMut() -> Option<Duration>,
    ) -> bool {
        if ready() {
            return true;
        }
        let _waiter = WaiterGuard::new(self);
        let mut handshake_done = false;
        let mut guard = self.listeners.lock();
        loop {
            if !handshake_done {
                // Acquiring the publisher's lock once is enough, so it is released immediately.
                handshake_done = try_handshake().is_some();
            }
            if ready() {
                return true;
            }
            let Some(timeout) = remaining() else { return false };
            if handshake_done {
                wait_for(&self.changed, &mut guard, timeout);
            } else {
                back_off(&self.changed, &mut guard, timeout.min(HANDSHAKE_BACKOFF));
            }
        }
    }
}

/// Waits for at most `duration`, even without a notification.
fn back_off<T>(changed: &Condvar, guard: &mut MutexGuard<'_, T>, duration: Duration) {
    #[cfg(not(loom))]
    wait_for(changed, guard, duration);
    #[cfg(loom)] // Loom does not model time, so yield to the lock holder.
    {
        let _ = (changed, guard, duration);
        loom::thread::yield_now();
    }
}

/// Counts a waiter until dropped, so that the count stays correct if a callback panics.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl<'a> WaiterGuard<'a> {
    fn new(event: &'a Event) -> Self {
        event.waiters.fetch_add(1, Ordering::Relaxed);
        event.sequence.fetch_add(1, Ordering::AcqRel);
        Self(&event.waiters)
    }
}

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
            assert!(shared.0.wait_until(|| shared.2.try_lock(), ready, || Some(Duration::MAX)));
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
            let signal = Arc::new(Signal::new());
            let listener = Arc::clone(&shared);
            shared.0.listen(move || listener.2.try_lock().is_some(), &signal);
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
            let signal = Arc::new(Signal::new());
            shared.0.listen(|| true, &signal);
            shared.1.listen(|| true, &signal);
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
                shared.0.wait_until(|| Some(()), || shared.1.load(Ordering::Acquire) == 1, || Some(Duration::MAX));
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
                shared.0.wait_until(|| Some(()), || shared.1.load(Ordering::Acquire) == 1, || Some(Duration::MAX))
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
            assert!(shared.0.wait_until(|| Some(()), || shared.1.load(Ordering::Acquire) == 2, || Some(Duration::MAX)));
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
            assert_eq!(shared.0.wait_until(|| Some(()), ready, || None), last);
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
        let panics = || event.wait_until(|| Some(()), || false, || panic!("injected panic"));
        assert!(catch_unwind(AssertUnwindSafe(panics)).is_err());
        assert_eq!(event.waiters.load(Ordering::SeqCst), 0);
        event.notify();
    }
}
