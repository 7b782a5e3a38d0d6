//! Wakes futures that wait for something that happens only once.

use std::future::poll_fn;
use std::mem;
use std::task::{Poll, Waker};

use super::Mutex;
use crate::util::collections::SortedMap;

/// Blocks futures until it is opened. Unlike a [`Notify`](super::Notify), it holds no lock while it wakes them, so
/// hundreds of threads can wait without then contending with the thread that opens it.
#[derive(Debug, Default)]
pub(crate) struct Latch {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    is_open: bool,
    next_key: u64,
    wakers: SortedMap<u64, Waker>,
}

impl Latch {
    pub(crate) fn open(&self) {
        let mut state = self.state.lock();
        state.is_open = true;
        let wakers = mem::take(&mut state.wakers);
        drop(state);
        for waker in wakers.values() {
            waker.wake_by_ref();
        }
    }

    pub(crate) async fn wait(&self) {
        let waiter = Waiter::new(self);
        poll_fn(|context| waiter.poll(context.waker())).await;
    }
}

/// Removes its waker when the wait is cancelled.
struct Waiter<'a> {
    latch: &'a Latch,
    key: u64,
}

impl<'a> Waiter<'a> {
    fn new(latch: &'a Latch) -> Self {
        let mut state = latch.state.lock();
        state.next_key += 1;
        Self { latch, key: state.next_key }
    }

    fn poll(&self, waker: &Waker) -> Poll<()> {
        let mut state = self.latch.state.lock();
        if state.is_open {
            return Poll::Ready(());
        }
        state.wakers.insert(self.key, waker.clone());
        Poll::Pending
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let _dropped_after_unlock = self.latch.state.lock().wakers.remove(&self.key);
    }
}
