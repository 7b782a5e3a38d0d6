//! A global allocator that measures heap usage, per thread and for the whole process.
//!
//! Prefer the per-thread count, which is exact. The process count includes the test harness, which allocates at
//! unpredictable times: its result channel takes almost 10 KB when the first test finishes.
//!
//! Measure in an isolated process in both cases, because other tests affect the size of global tables.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering};

static PROCESS_BYTES: AtomicIsize = AtomicIsize::new(0);

/// Counting by thread slows down every allocation, so only a process that measures a thread does it.
static COUNTS_BY_THREAD: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Bytes allocated minus bytes freed by this thread since the last reset.
    static THREAD_BYTES: Cell<isize> = const { Cell::new(0) };
    static THREAD_PEAK_BYTES: Cell<isize> = const { Cell::new(0) };
    static THREAD_ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

/// Returns the number of bytes in use by all threads.
pub(crate) fn process_bytes() -> usize {
    PROCESS_BYTES.load(Ordering::Relaxed).try_into().unwrap()
}

/// Starts a new measurement on this thread.
pub(crate) fn reset_thread() {
    COUNTS_BY_THREAD.store(true, Ordering::Relaxed);
    THREAD_BYTES.set(0);
    THREAD_PEAK_BYTES.set(0);
    THREAD_ALLOCATIONS.set(0);
}

/// Returns the growth of this thread's heap usage since [`reset_thread`].
pub(crate) fn thread_bytes() -> usize {
    assert!(COUNTS_BY_THREAD.load(Ordering::Relaxed), "no measurement was started");
    THREAD_BYTES.get().try_into().expect("the thread freed more than it allocated")
}

/// Returns the highest value of [`thread_bytes`] since [`reset_thread`].
pub(crate) fn thread_peak_bytes() -> usize {
    assert!(COUNTS_BY_THREAD.load(Ordering::Relaxed), "no measurement was started");
    THREAD_PEAK_BYTES.get().try_into().unwrap()
}

/// Returns the number of allocations that this thread has made since [`reset_thread`].
pub(crate) fn thread_allocations() -> usize {
    assert!(COUNTS_BY_THREAD.load(Ordering::Relaxed), "no measurement was started");
    THREAD_ALLOCATIONS.get()
}

fn count(change: isize) {
    PROCESS_BYTES.fetch_add(change, Ordering::Relaxed);
    if !COUNTS_BY_THREAD.load(Ordering::Relaxed) {
        return;
    }
    if change > 0 {
        THREAD_ALLOCATIONS.set(THREAD_ALLOCATIONS.get() + 1);
    }
    let bytes = THREAD_BYTES.get().wrapping_add(change);
    THREAD_BYTES.set(bytes);
    THREAD_PEAK_BYTES.set(THREAD_PEAK_BYTES.get().max(bytes));
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

#[expect(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]
// SAFETY: Every call is forwarded unchanged to the system allocator. Counting neither allocates nor panics.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: The caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    // Overridden because the default implementation writes the zeros, which would make unused pages resident.
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: The caller upholds the same contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        // SAFETY: The caller upholds the same contract.
        unsafe { System.dealloc(pointer, layout) }
    }
}
