//! Makes the application's task return to its executor, even if every future that it awaits is ready at once.
//!
//! Each thread has a *budget* of operations. Once it is used up, every [`YieldPoint`] on the thread wakes its task and
//! returns `Pending`, so that all branches of a `select!` yield together. The budget is refilled when such a point is
//! polled again, which shows that the task has yielded, or is dropped, which shows that the task has moved on.
//!
//! A future can be dropped at its yield point. That point must therefore come before the future takes a record or
//! accepts one, and after it has started any work that must begin with the first poll.

use std::cell::Cell;
use std::future::poll_fn;
use std::mem;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

/// Every 127th operation yields. That number is prime, so the yield does not always fall on the same operation of a
/// loop, which could be one that is dropped instead of awaited.
const FULL_BUDGET: u8 = 126;

thread_local! {
    static BUDGET: Cell<u8> = const { Cell::new(FULL_BUDGET) };
}

/// The place at which an operation yields if the thread's budget is used up.
#[derive(Debug, Default)]
pub(crate) struct YieldPoint {
    has_yielded: bool,
}

impl YieldPoint {
    /// Counts one operation. After `Pending`, the next call is always ready.
    #[inline]
    pub(crate) fn poll(&mut self, context: &Context<'_>) -> Poll<()> {
        if !self.has_yielded && spend_budget() { Poll::Ready(()) } else { self.poll_yield(context) }
    }

    /// Yields once, whatever the budget.
    #[cold]
    fn poll_yield(&mut self, context: &Context<'_>) -> Poll<()> {
        let has_yielded = mem::take(&mut self.has_yielded);
        if has_yielded {
            BUDGET.set(FULL_BUDGET);
            return Poll::Ready(());
        }
        self.has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Drop for YieldPoint {
    #[inline]
    fn drop(&mut self) {
        if self.has_yielded {
            BUDGET.set(FULL_BUDGET);
        }
    }
}

/// Counts one operation, and yields if the budget is used up.
pub(crate) async fn yield_if_due() {
    let mut point = YieldPoint::default();
    poll_fn(|context| point.poll(context)).await;
}

/// Returns `false` if the budget is used up.
#[inline]
fn spend_budget() -> bool {
    let Some(rest) = BUDGET.get().checked_sub(1) else { return false };
    BUDGET.set(rest);
    true
}

/// The yield point of operations that should stay in order if the application awaits several at once, such as the sends
/// of one producer in a `join!`.
///
/// If the first send yielded and the second did not, the second would overtake it. While one operation has yielded,
/// each new one therefore yields too, and so goes behind it in the executor's queue. An operation never waits for an
/// earlier one to resume, because the application may have stopped polling the earlier one.
#[derive(Debug, Default)]
pub(crate) struct SharedYieldPoint {
    yielded_operations: AtomicUsize,
}

impl SharedYieldPoint {
    pub(crate) async fn yield_if_due(&self) {
        if self.yielded_operations.load(Ordering::Relaxed) == 0 && spend_budget() {
            return;
        }
        self.yielded_operations.fetch_add(1, Ordering::Relaxed);
        let _decrement = DecrementOnDrop(&self.yielded_operations);
        let mut point = YieldPoint::default();
        poll_fn(|context| point.poll_yield(context)).await;
    }
}

struct DecrementOnDrop<'a>(&'a AtomicUsize);

impl Drop for DecrementOnDrop<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
