//! Interleaves the members of the service on one thread, in virtual time.
//!
//! A member is a future that waits only for the [`Timer`]. It can therefore hold a poll's iterator or a transaction
//! while its handler takes time. A blocking call of the library delays all members until it returns.

use std::cell::Cell;
use std::future::poll_fn;
use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use taffrail::clock::MonotonicTime;

use super::Host;

/// Passes the time at which the running task continues to [`Tasks`].
#[derive(Default)]
pub(super) struct Timer {
    wake_at: Cell<Option<MonotonicTime>>,
}

impl Timer {
    pub(super) async fn sleep_until(&self, time: MonotonicTime) {
        self.wake_at.set(Some(time));
        poll_fn(|_| if self.wake_at.get().is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
    }
}

struct Task<'a> {
    wake_at: MonotonicTime,
    /// Leaked if the run panics, because dropping a client could panic again.
    future: ManuallyDrop<Pin<Box<dyn Future<Output = ()> + 'a>>>,
}

pub(super) struct Tasks<'a> {
    host: &'a dyn Host,
    timer: &'a Timer,
    running: Vec<Task<'a>>,
}

impl<'a> Tasks<'a> {
    pub(super) const fn new(host: &'a dyn Host, timer: &'a Timer) -> Self {
        Self { host, timer, running: Vec::new() }
    }

    /// Returns the number of tasks that have not ended.
    pub(super) const fn len(&self) -> usize {
        self.running.len()
    }

    pub(super) fn spawn(&mut self, future: impl Future<Output = ()> + 'a) {
        self.running.push(Task { wake_at: self.host.now(), future: ManuallyDrop::new(Box::pin(future)) });
    }

    /// Runs the host for at least `duration`, and each task whenever it is due.
    pub(super) fn run_for(&mut self, duration: Duration) {
        let deadline = self.host.now().after(duration);
        while let Some(index) = self.first_due(deadline) {
            self.run_host_until(self.running[index].wake_at);
            let task = &mut self.running[index];
            let progress = task.future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            match progress {
                Poll::Pending => task.wake_at = self.timer.wake_at.take().expect("a task waits only for the timer"),
                Poll::Ready(()) => drop(ManuallyDrop::into_inner(self.running.remove(index).future)),
            }
        }
        self.run_host_until(deadline);
    }

    /// Returns the index of the task that continues first, unless that is after `deadline`.
    fn first_due(&self, deadline: MonotonicTime) -> Option<usize> {
        let (index, task) = self.running.iter().enumerate().min_by_key(|(_, task)| task.wake_at)?;
        (task.wake_at <= deadline).then_some(index)
    }

    fn run_host_until(&self, time: MonotonicTime) {
        let duration = time.since(self.host.now());
        if !duration.is_zero() {
            self.host.run_for(duration);
        }
    }
}
