//! Finds the places where a thread that serves many partitions can wait for the disk: it calls the disk itself, or it
//! acquires a mutex that is held during such a call elsewhere.
//!
//! As in Linux's lockdep, the wait need not happen to be found. A single-threaded test is therefore enough. Only debug
//! builds with the feature `internals` have this module, and it records nothing outside [`find_disk_waits`].

use std::any::type_name;
use std::backtrace::Backtrace;
use std::cell::{Cell, RefCell};
use std::mem;
use std::ops::{Deref, DerefMut};
use std::panic::Location;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::util::collections::SortedMap;

/// A set of mutexes that are treated as one. If any of them is held during a disk call, a wait for any of them counts
/// as a wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LockClass {
    /// The mutexes that guard the type with this name.
    GuardedType(&'static str),
    /// The mutexes that this source file locks, among those that guard a small type. Unrelated mutexes often guard the
    /// same small type, such as `()`.
    LockingFile(&'static str),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Mutex(LockClass),
    DiskCall,
}

/// The number of threads in [`find_disk_waits`]. It is checked before `IS_RECORDING`, because in an unoptimized build
/// it is much cheaper to read than a thread-local variable.
static RECORDING_THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static IS_RECORDING: Cell<bool> = const { Cell::new(false) };
    static RECORDING: RefCell<Recording> = RefCell::default();
}

#[derive(Default)]
struct Recording {
    thread: Thread,
    held_during_disk_calls: SortedMap<LockClass, Backtrace>,
    /// The first backtrace of each kind of wait.
    waits: SortedMap<Cause, Backtrace>,
}

/// The thread that would run the current code in production.
#[derive(Default)]
struct Thread {
    /// Whether the thread serves many partitions, and so must not wait for the disk.
    is_shared: bool,
    /// The mutexes that the thread holds now.
    held: Vec<LockClass>,
}

impl Recording {
    fn on_wait(&mut self, cause: Cause) {
        // Whoever waits for a mutex that this thread holds now waits for the disk too. That is transitive: if mutex A
        // is held during a disk call, and mutex B is held while locking A, then a wait for B also counts.
        for &class in &self.thread.held {
            self.held_during_disk_calls.entry(class).or_insert_with(Backtrace::force_capture);
        }
        if self.thread.is_shared {
            self.waits.entry(cause).or_insert_with(Backtrace::force_capture);
        }
    }
}

fn is_recording() -> bool {
    RECORDING_THREADS.load(Ordering::Relaxed) > 0 && IS_RECORDING.get()
}

/// Applies `change` to this thread's recording. Returns `None` outside [`find_disk_waits`].
fn record<T>(change: impl FnOnce(&mut Recording) -> T) -> Option<T> {
    if is_recording() { Some(RECORDING.with_borrow_mut(change)) } else { None }
}

/// Describes the waits that `workload` could cause in production. It must run its nodes on the calling thread, which
/// stands in for their background threads. It runs twice: the first run shows which mutexes are held during disk calls.
pub fn find_disk_waits(workload: impl Fn()) -> Vec<String> {
    RECORDING_THREADS.fetch_add(1, Ordering::Relaxed);
    IS_RECORDING.set(true);
    workload();
    workload();
    IS_RECORDING.set(false);
    RECORDING_THREADS.fetch_sub(1, Ordering::Relaxed);
    let Recording { waits, held_during_disk_calls, .. } = RECORDING.take();
    let describe = |(cause, wait): (Cause, Backtrace)| match cause {
        Cause::DiskCall => format!("a wait for the disk:\n{wait}"),
        Cause::Mutex(class) => {
            let (LockClass::GuardedType(name) | LockClass::LockingFile(name)) = class;
            format!("a wait for {name}:\n{wait}which is held here:\n{}", held_during_disk_calls[&class])
        }
    };
    waits.into_iter().map(describe).collect()
}

/// Runs work of a thread that serves many partitions. Its waits for the disk are reported.
pub(crate) fn forbid<T>(work: impl FnOnce() -> T) -> T {
    if is_recording() { run_as(Thread { is_shared: true, held: Vec::new() }, work) } else { work() }
}

/// Runs work that has a thread to itself in production, and so may wait for the disk.
pub(crate) fn allow<T>(work: impl FnOnce() -> T) -> T {
    if is_recording() { run_as(Thread::default(), work) } else { work() }
}

fn run_as<T>(thread: Thread, work: impl FnOnce() -> T) -> T {
    let previous = replace_thread(thread);
    let output = work();
    replace_thread(previous);
    output
}

fn replace_thread(thread: Thread) -> Thread {
    RECORDING.with_borrow_mut(|recording| mem::replace(&mut recording.thread, thread))
}

pub(crate) fn on_disk_call() {
    record(|recording| recording.on_wait(Cause::DiskCall));
}

#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(parking_lot::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }

    #[track_caller]
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        let inner = self.0.lock();
        let held = if is_recording() { Held::after_wait(Self::class()) } else { None };
        MutexGuard { inner, _held: held }
    }

    #[track_caller]
    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        Some(MutexGuard { inner: self.0.try_lock()?, _held: Held::new(Self::class()) })
    }

    #[track_caller]
    fn class() -> LockClass {
        let is_small_type = size_of::<T>() <= 16;
        if is_small_type {
            LockClass::LockingFile(Location::caller().file())
        } else {
            LockClass::GuardedType(type_name::<T>())
        }
    }
}

pub(crate) struct MutexGuard<'a, T> {
    inner: parking_lot::MutexGuard<'a, T>,
    _held: Option<Held>,
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.inner
    }
}

/// Lists a mutex as held until it is dropped.
struct Held(LockClass);

impl Held {
    fn new(class: LockClass) -> Option<Self> {
        record(|recording| recording.thread.held.push(class))?;
        Some(Self(class))
    }

    /// Like [`Self::new`], for a call that can block. Also records a wait if the mutex is ever held during a disk call.
    fn after_wait(class: LockClass) -> Option<Self> {
        let can_wait_for_disk = record(|recording| recording.held_during_disk_calls.contains_key(&class))?;
        if can_wait_for_disk {
            record(|recording| recording.on_wait(Cause::Mutex(class)));
        }
        Self::new(class)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        record(|recording| {
            if let Some(index) = recording.thread.held.iter().rposition(|class| *class == self.0) {
                recording.thread.held.remove(index);
            }
        });
    }
}

#[derive(Debug, Default)]
pub(crate) struct Condvar(parking_lot::Condvar);

impl Condvar {
    pub(crate) const fn new() -> Self {
        Self(parking_lot::Condvar::new())
    }

    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.0.wait(&mut guard.inner);
    }

    pub(super) fn wait_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        timeout: Duration,
    ) -> parking_lot::WaitTimeoutResult {
        self.0.wait_for(&mut guard.inner, timeout)
    }

    pub(crate) fn notify_one(&self) -> bool {
        self.0.notify_one()
    }

    pub(crate) fn notify_all(&self) {
        self.0.notify_all();
    }
}
