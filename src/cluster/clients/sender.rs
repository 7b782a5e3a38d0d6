//! Drives the [`SendWindow`] of one partition of a cluster.
//!
//! The thread that closes a batch sends it immediately if the window allows it. A background task handles responses,
//! retries and queued batches. The task exists only while there are batches, and continues after the producer is
//! dropped.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::send_window::{SendContext, SendWindow};
use crate::clock::MonotonicTime;
use crate::error::Error;
use crate::log::produce::{BatchSender, ClosedBatch, PartitionSender};
use crate::log::runtime::executor::{BoxFuture, current_waker};
use crate::types::{TopicId, TopicPartition};
use crate::util::sync::{Mutex, Notify};

struct ClusterSender {
    context: Arc<SendContext>,
    state: Mutex<State>,
    progressed: Notify,
}

struct State {
    window: SendWindow,
    /// The waker of the background task, or `None` if there is no task. Until the task is first polled, this holds a
    /// no-op waker.
    task_waker: Option<Waker>,
}

impl BatchSender for SendContext {
    fn for_partition(self: Arc<Self>, topic_id: TopicId, partition: TopicPartition) -> Arc<dyn PartitionSender> {
        let window = SendWindow::new(&self, topic_id, partition);
        let state = Mutex::new(State { window, task_waker: None });
        Arc::new(ClusterSender { context: self, state, progressed: Notify::default() })
    }
}

impl PartitionSender for ClusterSender {
    fn send(self: Arc<Self>, batch: Box<dyn ClosedBatch>, deadline: MonotonicTime) {
        let mut state = self.state.lock();
        let State { window, task_waker } = &mut *state;
        let previous_deadline = window.deadline();
        window.push(batch, deadline);
        self.poll_window(window, task_waker.as_ref().unwrap_or(Waker::noop()));
        if let Some(waker) = task_waker {
            // The task must reset its timer.
            if window.deadline() != previous_deadline {
                waker.wake_by_ref();
            }
        } else if window.deadline().is_some() {
            *task_waker = Some(Waker::noop().clone());
            let task = Arc::clone(&self).run();
            self.context.executor.spawn(task).detach();
        }
    }

    fn fail_all(&self, error: &Error) {
        let mut state = self.state.lock();
        state.window.fail_all(error);
        if let Some(waker) = &state.task_waker {
            waker.wake_by_ref();
        }
        self.progressed.notify();
    }

    fn is_idle(&self) -> bool {
        self.state.lock().window.deadline().is_none()
    }

    fn has_backlog(&self) -> bool {
        self.state.lock().window.has_backlog()
    }

    fn completion(self: Arc<Self>) -> BoxFuture<'static, ()> {
        let pushed_count = self.state.lock().window.pushed_count();
        Box::pin(async move { self.progressed.until_true(|| self.completed_count() >= pushed_count).await })
    }

    fn progressed(&self) -> &Notify {
        &self.progressed
    }
}

impl ClusterSender {
    fn completed_count(&self) -> u64 {
        self.state.lock().window.completed_count()
    }

    /// The background task. Polls the window until it has no batches left.
    async fn run(self: Arc<Self>) {
        let waker = current_waker().await;
        let _subscription = self.context.topics.changed().subscribe(waker.clone());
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
            let sleep = timer.insert(self.context.executor.sleep_until(deadline));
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
