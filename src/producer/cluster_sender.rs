//! Drives the [`SendWindow`] of one partition of a cluster.
//!
//! The thread that closes a batch sends it immediately if the window allows it. A background task handles responses,
//! retries and queued batches. The task exists only while there are batches, and continues after the producer is
//! dropped.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::buffer_pool::Buffer;
use super::context::ProducerContext;
use super::send_window::{Callback, SendWindow};
use crate::clock::MonotonicTime;
use crate::error::Error;
use crate::log::runtime::executor::current_waker;
use crate::types::{TopicId, TopicPartition};
use crate::util::sync::{Mutex, Notify};

pub(super) struct ClusterSender {
    context: Arc<ProducerContext>,
    state: Mutex<State>,
    /// Fires when a batch completes, or when the backlog is cleared, meaning that no batch is waiting to be sent.
    progressed: Notify,
}

struct State {
    window: SendWindow,
    /// The waker of the background task, or `None` if there is no task. Until the task is first polled, this holds a
    /// no-op waker.
    task_waker: Option<Waker>,
}

impl ClusterSender {
    pub(super) fn new(context: &Arc<ProducerContext>, topic_id: TopicId, partition: TopicPartition) -> Arc<Self> {
        let state = Mutex::new(State { window: SendWindow::new(context, topic_id, partition), task_waker: None });
        Arc::new(Self { context: Arc::clone(context), state, progressed: Notify::default() })
    }

    /// Sends a batch after all earlier ones, and retries until `deadline`. Never waits for another node.
    pub(super) fn send(self: &Arc<Self>, buffer: Buffer, deadline: MonotonicTime, on_complete: Callback) {
        let mut state = self.state.lock();
        let State { window, task_waker } = &mut *state;
        let previous_deadline = window.deadline();
        window.push(buffer, deadline, on_complete);
        self.poll_window(window, task_waker.as_ref().unwrap_or(Waker::noop()));
        if let Some(waker) = task_waker {
            // The task must reset its timer.
            if window.deadline() != previous_deadline {
                waker.wake_by_ref();
            }
        } else if window.deadline().is_some() {
            *task_waker = Some(Waker::noop().clone());
            let task = Arc::clone(self).run();
            self.context.node.scheduler().executor().spawn(task).detach();
        }
    }

    /// Stops sending, and fails the batches that are not acknowledged.
    pub(super) fn fail_all(&self, error: &Error) {
        let mut state = self.state.lock();
        state.window.fail_all(error);
        if let Some(waker) = &state.task_waker {
            waker.wake_by_ref();
        }
        self.progressed.notify();
    }

    pub(super) fn is_idle(&self) -> bool {
        self.state.lock().window.deadline().is_none()
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.state.lock().window.has_backlog()
    }

    /// Waits until `condition` holds. It is checked whenever a batch completes or the backlog is cleared.
    pub(super) async fn until(&self, condition: impl Fn() -> bool) {
        self.progressed.until(|| condition().then_some(())).await;
    }

    /// Returns a future that waits until the batches sent before this call are complete.
    pub(super) fn completion(self: &Arc<Self>) -> impl Future<Output = ()> + use<> {
        let sender = Arc::clone(self);
        let pushed_count = self.state.lock().window.pushed_count();
        async move { sender.until(|| sender.completed_count() >= pushed_count).await }
    }

    fn completed_count(&self) -> u64 {
        self.state.lock().window.completed_count()
    }

    /// The background task. Polls the window until it has no batches left.
    async fn run(self: Arc<Self>) {
        let node = &self.context.node;
        let waker = current_waker().await;
        let _subscription = node.local_topics().changed().subscribe(waker.clone());
        self.state.lock().task_waker = Some(waker);
        let mut timer = None;
        poll_fn(|cx| {
            let mut state = self.state.lock();
            self.poll_window(&mut state.window, cx.waker());
            let Some(deadline) = state.window.deadline() else {
                state.task_waker = None;
                return Poll::Ready(());
            };
            // The timer is stored outside the closure, because it must outlive this poll to wake the task.
            let sleep = timer.insert(node.scheduler().executor().sleep_until(deadline));
            let is_deadline_reached = Pin::new(sleep).poll(cx).is_ready();
            if is_deadline_reached {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await;
    }

    fn poll_window(&self, window: &mut SendWindow, waker: &Waker) {
        let completed_before = window.completed_count();
        let had_backlog = window.has_backlog();
        window.poll(&mut Context::from_waker(waker));
        if window.completed_count() != completed_before || window.has_backlog() != had_backlog {
            self.progressed.notify();
        }
    }
}
