//! Makes a client's call wait for earlier calls that could otherwise take effect after it.
//!
//! Dropping a future does not stop the call behind it. For example, a cancelled open of a transactional producer could
//! finish after the next open, and fence the new producer. Each call therefore gets a number and a [`Subject`]. An
//! unfinished call can be marked as *blocking*, usually because it was cancelled. Later calls on the same subject then
//! wait until it has finished. Clients use this through a `Turn`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};

use crate::types::TopicPartition;
use crate::util::collections::SortedMap;
use crate::util::sync::{Latch, Mutex};

/// What a call changes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// The producer that owns a transactional id.
    TransactionalId(String),
    /// The appender that owns a partition.
    Partition(TopicPartition),
    /// A group's offsets and static members.
    Group(String),
}

#[derive(Default)]
pub(crate) struct CallOrder(Mutex<State>);

#[derive(Default)]
struct State {
    next_number: u64,
    /// The unfinished calls that later ones must wait for, by subject and number.
    blocking: SortedMap<(Subject, u64), Arc<Call>>,
}

pub(super) struct Call {
    subject: Subject,
    number: u64,
    /// Changes only under the lock of the [`CallOrder`].
    is_finished: AtomicBool,
    finished: Latch,
    pub(super) is_cancelled: AtomicBool,
    pub(super) cancelled: Latch,
    /// Set if the call ends only with a client's thread. That thread's own calls must not wait for it.
    pub(super) thread: OnceLock<ThreadId>,
}

impl Call {
    fn key(&self) -> (Subject, u64) {
        (self.subject.clone(), self.number)
    }
}

impl CallOrder {
    /// Returns a new call, which comes after all calls so far.
    pub(super) fn begin(&self, subject: Subject) -> Arc<Call> {
        let mut state = self.0.lock();
        state.next_number += 1;
        Arc::new(Call {
            subject,
            number: state.next_number,
            is_finished: AtomicBool::new(false),
            finished: Latch::default(),
            is_cancelled: AtomicBool::new(false),
            cancelled: Latch::default(),
            thread: OnceLock::new(),
        })
    }

    pub(super) fn block_later_calls(&self, call: &Arc<Call>) {
        let mut state = self.0.lock();
        if !call.is_finished.load(Ordering::Relaxed) {
            state.blocking.insert(call.key(), Arc::clone(call));
        }
    }

    /// Waits until no earlier call blocks `call`.
    pub(super) async fn until_unblocked(&self, call: &Call) {
        while let Some(blocker) = self.blocker_of(call) {
            blocker.finished.wait().await;
        }
    }

    /// Returns the newest call that blocks `call`. It usually finishes last, so a waiter need not wake for the others.
    /// Skips a call that ends only when the current thread exits, because waiting for it would deadlock.
    fn blocker_of(&self, call: &Call) -> Option<Arc<Call>> {
        let state = self.0.lock();
        let mut earlier = state.blocking.range((call.subject.clone(), 0)..call.key());
        let (_, blocker) = earlier.rfind(|(_, blocker)| blocker.thread.get() != Some(&thread::current().id()))?;
        Some(Arc::clone(blocker))
    }

    pub(super) fn finish(&self, call: &Call) {
        let mut state = self.0.lock();
        call.is_finished.store(true, Ordering::Relaxed);
        state.blocking.remove(&call.key());
        drop(state);
        call.finished.open();
    }
}
