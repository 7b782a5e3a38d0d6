//! Sends one producer's batches for one partition of a cluster. The [`SendWindow`] holds the unfinished batches and
//! decides when to send or retry each one. This module locks and polls it.
//!
//! The thread that closes a batch sends it immediately if the window allows it. A background task handles responses,
//! retries and queued batches. The task starts with the first batch, and ends when the sender is dropped. Unfinished
//! batches keep the sender alive, even after the producer is dropped.

use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use super::send_window::{SendContext, SendWindow};
use crate::clock::MonotonicTime;
use crate::error::Error;
use crate::node::produce::{BatchSender, ClosedBatch, NetworkLoad, PartitionSender, Readiness};
use crate::runtime::executor::{LazyTimer, Task, current_waker};
use crate::types::{TopicId, TopicPartition};
use crate::util::sync::{Mutex, Notify};

struct BackgroundSender {
    context: Arc<SendContext>,
    state: Mutex<State>,
    progressed: Notify,
}

struct State {
    window: SendWindow,
    task: Option<Task<()>>,
    /// Wakes the background task. It is a no-op waker until that task is first polled.
    task_waker: Waker,
    /// The time at which the timer of that task expires, if it is running.
    timer_deadline: Option<MonotonicTime>,
}

impl BatchSender for SendContext {
    fn for_partition(self: Arc<Self>, topic_id: TopicId, partition: TopicPartition) -> Arc<dyn PartitionSender> {
        let window = SendWindow::new(&self, topic_id, partition);
        let state = Mutex::new(State { window, task: None, task_waker: Waker::noop().clone(), timer_deadline: None });
        Arc::new(BackgroundSender { context: self, state, progressed: Notify::default() })
    }

    fn send_together(&self, send: &mut dyn FnMut()) {
        let _hold = self.client.hold_requests();
        send();
    }
}

impl PartitionSender for BackgroundSender {
    fn send(self: Arc<Self>, batch: Box<dyn ClosedBatch>, deadline: MonotonicTime) -> NetworkLoad {
        let mut state = self.state.lock();
        let State { window, task, task_waker, timer_deadline } = &mut *state;
        window.push(batch, deadline);
        self.poll_window(window, task_waker);
        if task.is_none() {
            let run = Self::run(Arc::downgrade(&self), Arc::clone(&self.context));
            *task = Some(self.context.executor.spawn(run));
        } else if let Some(next_poll) = window.deadline()
            && timer_deadline.is_none_or(|timer| next_poll < timer)
        {
            // The task must reset its timer.
            task_waker.wake_by_ref();
        }
        window.network_load()
    }

    fn fail_all(&self, error: &Error) {
        let mut state = self.state.lock();
        state.window.fail_all(error);
        self.progressed.notify();
    }

    fn pending_records(&self) -> usize {
        self.state.lock().window.pending_records()
    }

    fn is_overloaded(&self) -> bool {
        self.state.lock().window.is_overloaded()
    }

    fn readiness(&self) -> Readiness {
        self.state.lock().window.readiness()
    }

    fn progressed(&self) -> &Notify {
        &self.progressed
    }
}

impl BackgroundSender {
    /// The background task.
    async fn run(sender: Weak<Self>, context: Arc<SendContext>) {
        // Wake this task whenever the metadata changes, because the partition may have a new leader.
        let _subscription = context.topics.changed().subscribe(current_waker().await);
        let mut timer = LazyTimer::new(&context.executor);
        poll_fn(|cx| {
            let Some(sender) = sender.upgrade() else { return Poll::Ready(()) };
            let mut state = sender.state.lock();
            state.task_waker.clone_from(cx.waker());
            sender.poll_window(&mut state.window, cx.waker());
            if let Some(deadline) = state.window.deadline() {
                timer.wake_by(deadline, cx);
            }
            state.timer_deadline = timer.deadline();
            Poll::Pending
        })
        .await;
    }

    fn poll_window(&self, window: &mut SendWindow, waker: &Waker) {
        let completed_before = window.completed_count();
        let readiness_before = window.readiness();
        window.poll(&mut Context::from_waker(waker));
        if window.completed_count() != completed_before || window.readiness() != readiness_before {
            self.progressed.notify();
        }
    }
}
