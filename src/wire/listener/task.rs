//! Keeps a client while it waits, and queues it for a worker when it is woken.

use std::mem;
use std::sync::Arc;
use std::task::Wake;

use mio::Token;

use super::client::{Client, Identity};
use super::queue::Queue;
use super::socket::Socket;
use crate::clock::{Clock as _, MonotonicTime, SystemClock};
use crate::util::sync::Mutex;

pub(super) struct Queues {
    pub(super) logins: Queue<Job>,
    pub(super) requests: Queue<Job>,
}

/// A client that may be able to make progress.
pub(super) struct Job {
    pub(super) task: Arc<Task>,
    pub(super) client: Box<Client>,
}

/// The part of a client that every thread can reach. It is also the client's waker.
pub(super) struct Task {
    pub(super) token: Token,
    pub(super) socket: Socket,
    queues: Arc<Queues>,
    state: Mutex<State>,
}

enum State {
    /// The client waits for a wake-up or for `deadline`, and occupies no worker.
    Parked { client: Box<Client>, deadline: MonotonicTime },
    /// The client is in a queue, or a worker has it.
    Running,
    /// Like `Running`, but it must take another step before it is parked.
    Woken,
    /// A worker has the client, and waits for its socket itself. This waker ends the worker's wait.
    Attached(Arc<mio::Waker>),
}

pub(super) enum ParkOutcome {
    Parked,
    /// The task was woken while the client ran, so the client must take another step.
    AlreadyWoken(Box<Client>),
}

impl Task {
    pub(super) const fn new(token: Token, socket: Socket, queues: Arc<Queues>) -> Self {
        Self { token, socket, queues, state: Mutex::new(State::Running) }
    }

    /// Puts the client at the back of its queue.
    pub(super) fn schedule(self: &Arc<Self>, client: Box<Client>) {
        let (queue, name) = match client.identity().clone() {
            Identity::Unauthenticated { host } => (&self.queues.logins, host),
            Identity::User(name) => (&self.queues.requests, name),
        };
        queue.push(name, Job { task: Arc::clone(self), client });
    }

    /// Keeps the client until the task is woken.
    pub(super) fn park(&self, client: Box<Client>) -> ParkOutcome {
        let deadline = SystemClock.monotonic().after(client.timeout());
        let mut state = self.state.lock();
        if matches!(*state, State::Woken) {
            *state = State::Running;
            return ParkOutcome::AlreadyWoken(client);
        }
        *state = State::Parked { client, deadline };
        ParkOutcome::Parked
    }

    /// Passes later wake-ups to `waker`. The client must take a step before it waits for them.
    pub(super) fn attach(&self, waker: Arc<mio::Waker>) {
        *self.state.lock() = State::Attached(waker);
    }

    pub(super) fn detach(&self) {
        // A wake-up may have reached the poller after the worker's last wait. `Woken` makes the client take another
        // step, so that the wake-up is not lost.
        *self.state.lock() = State::Woken;
    }

    pub(super) fn has_timed_out(&self, now: MonotonicTime) -> bool {
        matches!(*self.state.lock(), State::Parked { deadline, .. } if deadline <= now)
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if let State::Attached(waker) = &*state {
            // If this fails, the client is only delayed, because the worker's wait has a timeout.
            let _ = waker.wake();
            return;
        }
        let previous = mem::replace(&mut *state, State::Woken);
        if let State::Parked { client, .. } = previous {
            *state = State::Running;
            drop(state);
            self.schedule(client);
        }
    }
}
