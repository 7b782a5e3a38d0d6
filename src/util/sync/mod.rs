//! Synchronization primitives.
//!
//! Locks, `Arc` and atomics come from `parking_lot` and `std`, or from `loom` under `--cfg loom`. The following types
//! are built on those primitives and checked with loom:
//!
//! - [`Event`] waits for a condition on atomic state, and [`Signal`] waits for any of several events.
//! - [`GroupCommit`] shares one fsync among concurrent waiters.
//! - [`ArcCell`] publishes immutable snapshots.
//!
//! [`Notify`] is the counterpart of [`Event`] for futures, and [`Latch`] is for what happens only once.
//! [`ProcessLocal`] guards handles against `fork`.

mod arc_cell;
#[cfg(all(feature = "internals", debug_assertions, not(loom)))]
pub(crate) mod disk_waits;
mod event;
mod group_commit;
mod latch;
mod notify;
mod process_local;
mod signal;
#[cfg(feature = "log")]
pub(crate) mod slots;

pub(crate) use arc_cell::ArcCell;
pub(crate) use event::Event;
pub(crate) use group_commit::GroupCommit;
pub(crate) use latch::Latch;
pub(crate) use notify::{Notify, NotifyGuard, listener_waker, signal_waker};
pub(crate) use process_local::ProcessLocal;
pub(crate) use signal::Signal;

/// Stands in for the module that finds waits for the disk in tests.
#[cfg(not(all(feature = "internals", debug_assertions, not(loom))))]
pub(crate) mod disk_waits {
    #[cfg(not(loom))]
    pub(crate) use parking_lot::{Condvar, Mutex, MutexGuard};

    pub(crate) fn forbid<T>(work: impl FnOnce() -> T) -> T {
        work()
    }

    pub(crate) fn allow<T>(work: impl FnOnce() -> T) -> T {
        work()
    }

    pub(crate) const fn on_disk_call() {}
}

#[cfg(not(loom))]
mod primitives {
    pub(crate) use super::disk_waits::{Condvar, Mutex, MutexGuard};
    pub(crate) use parking_lot::{RecursiveRwLock, RwLock};
    pub(crate) use std::sync::Arc;
    pub(crate) use std::sync::atomic;

    /// Waits until notified or until `timeout` has passed. Returns `true` if notified.
    pub(crate) fn wait_for<T>(condvar: &Condvar, guard: &mut MutexGuard<'_, T>, timeout: std::time::Duration) -> bool {
        let result = condvar.wait_for(guard, timeout);
        !result.timed_out()
    }
}

#[cfg(loom)]
mod primitives {
    //! Wraps loom's types in the `parking_lot` API: no poisoning, and condition variables borrow the guard.

    use std::ops::{Deref, DerefMut};

    pub(crate) use loom::sync::Arc;
    pub(crate) use loom::sync::atomic;

    #[derive(Debug, Default)]
    pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

    pub(crate) struct MutexGuard<'a, T>(Option<loom::sync::MutexGuard<'a, T>>);

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(loom::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            MutexGuard(Some(self.0.lock().expect("loom mutexes are not poisoned")))
        }

        pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
            self.0.try_lock().ok().map(|guard| MutexGuard(Some(guard)))
        }
    }

    impl<T> Deref for MutexGuard<'_, T> {
        type Target = T;
        fn deref(&self) -> &T {
            self.0.as_ref().expect("the guard is only taken during a wait")
        }
    }

    impl<T> DerefMut for MutexGuard<'_, T> {
        fn deref_mut(&mut self) -> &mut T {
            self.0.as_mut().expect("the guard is only taken during a wait")
        }
    }

    #[derive(Debug, Default)]
    pub(crate) struct RwLock<T>(loom::sync::RwLock<T>);

    /// Loom's ordinary lock already allows recursive reads, because it never makes a reader queue behind a waiting
    /// writer.
    pub(crate) type RecursiveRwLock<T> = RwLock<T>;

    impl<T> RwLock<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(loom::sync::RwLock::new(value))
        }

        pub(crate) fn read(&self) -> loom::sync::RwLockReadGuard<'_, T> {
            self.0.read().expect("loom locks are not poisoned")
        }

        pub(crate) fn write(&self) -> loom::sync::RwLockWriteGuard<'_, T> {
            self.0.write().expect("loom locks are not poisoned")
        }

        pub(crate) fn try_write(&self) -> Option<loom::sync::RwLockWriteGuard<'_, T>> {
            self.0.try_write().ok()
        }
    }

    #[derive(Debug, Default)]
    pub(crate) struct Condvar(loom::sync::Condvar);

    impl Condvar {
        pub(crate) fn new() -> Self {
            Self(loom::sync::Condvar::new())
        }

        pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
            let inner = guard.0.take().expect("the guard is only taken during a wait");
            guard.0 = Some(self.0.wait(inner).expect("loom mutexes are not poisoned"));
        }

        pub(crate) fn notify_one(&self) {
            self.0.notify_one();
        }

        pub(crate) fn notify_all(&self) {
            self.0.notify_all();
        }
    }

    /// Waits until notified. The timeout is ignored because loom does not model time.
    pub(crate) fn wait_for<T>(condvar: &Condvar, guard: &mut MutexGuard<'_, T>, _timeout: std::time::Duration) -> bool {
        condvar.wait(guard);
        true
    }
}

/// A mutex that can be used in a `static`. Loom does not see it, so use it only to protect process-wide data such as
/// counters and caches, not to coordinate threads.
pub(crate) use parking_lot::Mutex as StaticMutex;
pub(crate) use primitives::{Arc, Condvar, Mutex, MutexGuard, RecursiveRwLock, RwLock, atomic, wait_for};
