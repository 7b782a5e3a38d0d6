//! Remembers, for each thread, since when it has sent records that it has not flushed.
//!
//! A handle reports a failure to only one flush. That is not enough if threads share the handle through a mutex, or if
//! a caller sends through one temporary clone and flushes another. A blocking caller stays on its thread, so its flush
//! also reports the failures since that thread's first send. This only ever adds failures to a flush.

use std::cell::RefCell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

thread_local! {
    /// Has at most one entry for each producer.
    static UNFLUSHED: RefCell<Vec<UnflushedSends>> = const { RefCell::new(Vec::new()) };
}

/// A position is a value of the producer's failure count.
struct UnflushedSends {
    producer: Weak<AtomicU64>,
    /// The position at the thread's first send.
    first_position: u64,
    /// The handle of the thread's latest send.
    handle: u64,
    /// The position at which the thread began to send through that handle.
    handle_position: u64,
}

/// The part of a blocking handle that identifies it to the threads.
#[derive(Default)]
pub(super) struct ThreadSends {
    /// The number of clones so far. Its address identifies the producer.
    producer: Arc<AtomicU64>,
    handle: u64,
}

impl ThreadSends {
    pub(super) fn for_clone(&self) -> Self {
        let handle = self.producer.fetch_add(1, Ordering::Relaxed) + 1;
        Self { producer: Arc::clone(&self.producer), handle }
    }

    /// Records that this thread sends a record at `position`.
    #[inline]
    pub(super) fn record_send(&self, position: u64) {
        with_unflushed(|unflushed| match unflushed.iter_mut().find(|sends| self.owns(sends)) {
            Some(sends) if sends.handle == self.handle => {}
            Some(sends) => {
                sends.handle = self.handle;
                sends.handle_position = position;
            }
            None => {
                unflushed.retain(|sends| sends.producer.strong_count() > 0);
                unflushed.push(UnflushedSends {
                    producer: Arc::downgrade(&self.producer),
                    first_position: position,
                    handle: self.handle,
                    handle_position: position,
                });
            }
        });
    }

    /// Returns the position of this thread's first send through this handle.
    pub(super) fn first_through_handle(&self) -> Option<u64> {
        self.read(|sends| (sends.handle == self.handle).then_some(sends.handle_position))
    }

    /// Returns the position of this thread's first send through any handle of the producer.
    pub(super) fn first_through_any_handle(&self) -> Option<u64> {
        self.read(|sends| Some(sends.first_position))
    }

    /// Records that this thread has flushed the producer.
    pub(super) fn clear(&self) {
        with_unflushed(|unflushed| unflushed.retain(|sends| !self.owns(sends)));
    }

    fn read(&self, position: impl FnOnce(&UnflushedSends) -> Option<u64>) -> Option<u64> {
        with_unflushed(|unflushed| unflushed.iter().find(|sends| self.owns(sends)).and_then(position))
    }

    fn owns(&self, sends: &UnflushedSends) -> bool {
        sends.producer.as_ptr() == Arc::as_ptr(&self.producer)
    }
}

/// Returns the default if the thread is exiting, and has already dropped its list.
#[inline]
fn with_unflushed<T: Default>(access: impl FnOnce(&mut Vec<UnflushedSends>) -> T) -> T {
    UNFLUSHED.try_with(|unflushed| access(&mut unflushed.borrow_mut())).unwrap_or_default()
}
