//! Lets one thread wait for any of several events.
//!
//! The thread registers its [`Signal`] with each event, checks the state, and waits on the signal. A registration can
//! have an id, which is a number that tells the thread which of the events fired. A registration is called a
//! *listener*.
//!
//! Some publishers check for listeners under a lock of their own, and skip the notification if they see none. They are
//! certain to see a new listener only after its thread has acquired that lock once, which is called the *handshake*.
//! The lock may be held during slow I/O, so the thread only tries it. Until that succeeds, the listener can miss a
//! change, so [`Signal::wait`] returns after at most a millisecond, and the thread checks the state again.

use std::fmt;
use std::time::Duration;

use super::{Arc, Condvar, Mutex, MutexGuard, wait_for};
use crate::util::collections::SortedSet;

/// The delay between attempts at a handshake.
const HANDSHAKE_BACKOFF: Duration = Duration::from_millis(1);

/// An auto-resetting flag that one thread waits on and any thread can raise.
#[derive(Default)]
pub(crate) struct Signal {
    raised: Mutex<bool>,
    pending_handshakes: Mutex<Vec<PendingHandshake>>,
    /// The ids of the listeners whose events may have fired since the last [`Self::take_listener_ids`].
    listener_ids: Mutex<SortedSet<usize>>,
    changed: Condvar,
}

impl fmt::Debug for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signal").finish_non_exhaustive()
    }
}

impl Signal {
    /// Wakes the waiting thread, or makes its next wait return immediately.
    pub(crate) fn raise(&self) {
        *self.raised.lock() = true;
        self.changed.notify_all();
    }

    /// Blocks until the signal is raised or `timeout` passes, and resets it. Returns `true` if the signal was raised.
    /// It may also return `true` spuriously, but `false` always means that the timeout has passed.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let handshakes = self.retry_handshakes();
        let mut raised = self.raised.lock();
        // `raise` sets the flag, unlocks, and then notifies. The previous wait may have reset the flag in between, so
        // this wait can be notified and find no flag. It must then return `true`, because the timeout has not passed.
        let mut was_notified = false;
        if !*raised && !timeout.is_zero() {
            match handshakes {
                HandshakeProgress::NonePending => was_notified = wait_for(&self.changed, &mut raised, timeout),
                HandshakeProgress::StillPending => back_off(&self.changed, &mut raised, timeout),
                HandshakeProgress::JustCompleted => {}
            }
        }
        let was_raised = std::mem::take(&mut *raised);
        let may_have_missed_change = handshakes != HandshakeProgress::NonePending;
        was_raised || was_notified || may_have_missed_change
    }

    /// Returns the listener ids of the events whose state must be checked again, and forgets them.
    pub(crate) fn take_listener_ids(&self) -> SortedSet<usize> {
        self.retry_handshakes();
        std::mem::take(&mut self.listener_ids.lock())
    }

    pub(super) fn add_handshake(&self, handshake: PendingHandshake) {
        self.pending_handshakes.lock().push(handshake);
    }

    /// Retries the pending handshakes, and removes those that succeed. Also adds the listener ids of all their events.
    fn retry_handshakes(&self) -> HandshakeProgress {
        let mut handshakes = self.pending_handshakes.lock();
        if handshakes.is_empty() {
            return HandshakeProgress::NonePending;
        }
        handshakes.retain(|handshake| {
            // Until its handshake has succeeded, a listener can miss a change, so report its event as possibly fired.
            self.listener_ids.lock().insert(handshake.listener_id);
            let succeeded = (handshake.try_handshake)();
            !succeeded
        });
        if handshakes.is_empty() { HandshakeProgress::JustCompleted } else { HandshakeProgress::StillPending }
    }
}

/// The registration of a [`Signal`] with an event.
#[derive(Debug)]
pub(super) struct Listener {
    pub(super) signal: Arc<Signal>,
    pub(super) listener_id: Option<usize>,
}

impl Listener {
    pub(super) fn fire(&self) {
        if let Some(listener_id) = self.listener_id {
            self.signal.listener_ids.lock().insert(listener_id);
        }
        self.signal.raise();
    }
}

/// A listener that can miss notifications until `try_handshake` succeeds. See [`Event`](super::Event).
pub(super) struct PendingHandshake {
    pub(super) try_handshake: Box<dyn Fn() -> bool + Send + Sync>,
    pub(super) listener_id: usize,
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

/// Waits until the next attempt at a handshake is due, but for at most `timeout`.
pub(super) fn back_off<T>(changed: &Condvar, guard: &mut MutexGuard<'_, T>, timeout: Duration) {
    let duration = timeout.min(HANDSHAKE_BACKOFF);
    #[cfg(not(loom))]
    wait_for(changed, guard, duration);
    #[cfg(loom)] // Loom does not model time, so yield to the lock holder.
    {
        let _ = (changed, guard, duration);
        loom::thread::yield_now();
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use std::time::Duration;

    use super::super::Arc;
    use super::super::atomic::{AtomicU64, Ordering};
    use super::Signal;

    #[test]
    fn loom_wait_without_a_timeout_never_times_out() {
        const RAISES: u64 = 2;
        loom::model(|| {
            let shared = Arc::new((Signal::default(), AtomicU64::new(0)));
            let raiser = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                let (signal, count) = &*raiser;
                for _ in 0..RAISES {
                    count.fetch_add(1, Ordering::SeqCst);
                    signal.raise();
                }
            });
            let (signal, count) = &*shared;
            while count.load(Ordering::SeqCst) < RAISES {
                assert!(signal.wait(Duration::MAX));
            }
            thread.join().unwrap();
        });
    }
}
