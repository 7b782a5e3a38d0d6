//! Interrupts a blocked poll from another thread.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::util::sync::{self, Signal};

/// A handle that interrupts a blocked poll from any thread.
///
/// The interrupted poll returns an empty result. If no poll is blocked, the wake-up applies to the next poll that would
/// block. A poll that finds records returns them, and leaves the wake-up for a later poll.
///
/// Create one with [`Reader::waker`](crate::Reader::waker) or [`Consumer::waker`](crate::Consumer::waker). Clones share
/// their state. Unlike Kafka's `wakeup`, it does not make the poll fail.
///
/// ```
/// use std::sync::atomic::{AtomicBool, Ordering};
/// use std::time::Duration;
/// use taffrail::{Log, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path().join("data"))?;
/// # log.ensure_topic("orders", TopicConfig::new())?;
/// let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
/// let waker = consumer.waker();
/// let shutdown = AtomicBool::new(false);
/// std::thread::scope(|scope| {
///     let worker = scope.spawn(|| {
///         while !shutdown.load(Ordering::Acquire) {
///             let records = consumer.poll(Duration::MAX)?;
///             assert!(records.is_empty());
///         }
///         consumer.close()
///     });
///     shutdown.store(true, Ordering::Release);
///     waker.wake();
///     worker.join().expect("worker panicked")
/// })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[doc(alias = "wakeup")]
pub struct PollWaker {
    signal: sync::Arc<Signal>,
    is_woken: Arc<AtomicBool>,
}

impl PollWaker {
    pub(super) fn new() -> Self {
        Self { signal: sync::Arc::new(Signal::default()), is_woken: Arc::default() }
    }

    /// Interrupts one poll without blocking. Repeated calls before that poll returns count as one.
    pub fn wake(&self) {
        self.is_woken.store(true, Ordering::Release);
        self.signal.raise();
    }

    /// Returns the signal that a blocked poll waits on.
    pub(super) fn signal(&self) -> &sync::Arc<Signal> {
        &self.signal
    }

    /// Clears the pending wake-up and returns whether there was one.
    pub(super) fn take_wakeup(&self) -> bool {
        self.is_woken.swap(false, Ordering::AcqRel)
    }
}

impl fmt::Debug for PollWaker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PollWaker").field("is_woken", &self.is_woken).finish_non_exhaustive()
    }
}
