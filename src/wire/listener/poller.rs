//! Lets a worker wait for one client.
//!
//! The dispatcher's thread normally waits for all sockets, and hands each ready client to a worker. For a client that
//! sends requests in quick succession, the worker instead borrows a [`Poller`], and waits for that client's socket
//! itself. This saves a switch of threads for each request.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mio::{Events, Poll, Registry, Token, Waker};

use super::task::Task;
use crate::util::sync::Mutex;

const SOCKET: Token = Token(0);
const WAKER: Token = Token(1);

/// A limited number of pollers, which are opened on demand.
pub(super) struct Pollers {
    limit: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    unused: Vec<Poller>,
    borrowed: usize,
}

impl Pollers {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, state: Mutex::default() }
    }

    /// Returns `None` at the limit, or if the process is out of file descriptors. The client then waits in the
    /// dispatcher, which is only slower.
    pub(super) fn borrow(&self) -> Option<Poller> {
        let mut state = self.state.lock();
        if state.borrowed == self.limit {
            return None;
        }
        let poller = match state.unused.pop() {
            Some(poller) => poller,
            None => Poller::new().ok()?,
        };
        state.borrowed += 1;
        Some(poller)
    }

    pub(super) fn give_back(&self, poller: Poller) {
        let mut state = self.state.lock();
        state.borrowed -= 1;
        state.unused.push(poller);
    }

    pub(super) fn close_unused(&self) {
        self.state.lock().unused.clear();
    }
}

pub(super) struct Poller {
    poll: Poll,
    events: Events,
    waker: Arc<Waker>,
}

impl Poller {
    fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        Ok(Self { poll, events: Events::with_capacity(4), waker })
    }

    /// Takes over the events of `task` from the dispatcher.
    pub(super) fn attach(&self, task: &Task, dispatcher: &Registry) -> io::Result<()> {
        task.socket.deregister(dispatcher)?;
        task.socket.register(self.poll.registry(), SOCKET)?;
        task.attach(Arc::clone(&self.waker));
        Ok(())
    }

    /// Returns the events of `task` to the dispatcher.
    pub(super) fn detach(&self, task: &Task, dispatcher: &Registry) -> io::Result<()> {
        task.detach();
        task.socket.deregister(self.poll.registry())?;
        task.socket.register(dispatcher, task.token)
    }

    /// Waits for the socket or the waker of the attached task.
    pub(super) fn wait(&mut self, task: &Task, timeout: Duration) -> io::Result<()> {
        wait(&mut self.poll, &mut self.events, Some(timeout))?;
        for event in self.events.iter().filter(|event| event.token() == SOCKET) {
            task.socket.on_event(event);
        }
        Ok(())
    }
}

/// Waits for events. A signal can end the wait early.
pub(super) fn wait(poll: &mut Poll, events: &mut Events, timeout: Option<Duration>) -> io::Result<()> {
    match poll.poll(events, timeout) {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
        result => result,
    }
}
