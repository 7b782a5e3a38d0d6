//! The table of all clients, which wakes them when their sockets are ready.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Wake as _;

use mio::event::Event;
use mio::{Registry, Token};

use super::capacity::Capacity;
use super::client::Client;
use super::failure::FailureLog;
use super::poller::Pollers;
use super::queue::Queue;
use super::task::{Queues, Task};
use crate::clock::{Clock as _, SystemClock};
use crate::util::sync::Mutex;
use crate::wire::server::Server;

pub(super) struct Dispatcher {
    pub(super) registry: Registry,
    pub(super) queues: Arc<Queues>,
    pub(super) pollers: Pollers,
    pub(super) failures: FailureLog,
    is_stopping: AtomicBool,
    next_token: AtomicUsize,
    tasks: Mutex<BTreeMap<Token, Arc<Task>>>,
}

impl Dispatcher {
    pub(super) fn new(registry: Registry, capacity: &Capacity, server: Server) -> Self {
        let queues =
            Queues { logins: Queue::new(capacity.login_workers), requests: Queue::new(capacity.request_workers) };
        Self {
            registry,
            queues: Arc::new(queues),
            pollers: Pollers::new(capacity.pollers),
            failures: FailureLog::new(server),
            is_stopping: false.into(),
            next_token: 0.into(),
            tasks: Mutex::default(),
        }
    }

    pub(super) fn add(&self, client: Client) -> io::Result<()> {
        let token = Token(self.next_token.fetch_add(1, Ordering::Relaxed));
        let task = Arc::new(Task::new(token, client.socket().clone(), Arc::clone(&self.queues)));
        task.socket.register(&self.registry, token)?;
        self.tasks.lock().insert(token, Arc::clone(&task));
        task.schedule(Box::new(client));
        Ok(())
    }

    /// Forgets a task, and closes its socket. Dropping the task would not close the socket reliably, because the task
    /// is also a waker, which the log may still hold.
    pub(super) fn remove(&self, task: &Task) {
        task.socket.close();
        self.tasks.lock().remove(&task.token);
        self.end_workers_if_done();
    }

    pub(super) fn socket_count(&self) -> usize {
        self.tasks.lock().len()
    }

    /// Wakes the client whose socket has reported `event`.
    pub(super) fn dispatch(&self, event: &Event) {
        let Some(task) = self.tasks.lock().get(&event.token()).cloned() else { return };
        task.socket.on_event(event);
        task.wake();
    }

    /// Wakes the clients that have timed out, and closes the pollers that are not in use. Disconnects all clients if
    /// the node's disk has stalled.
    pub(super) fn maintain(&self, server: &Server) {
        self.pollers.close_unused();
        // If this node's disk does not respond, make the clients move to other nodes. That needs no worker, because
        // the workers may be blocked.
        let must_disconnect = server.is_stalled();
        let now = SystemClock.monotonic();
        for task in self.tasks.lock().values() {
            if must_disconnect {
                task.socket.shut_down();
            }
            if task.has_timed_out(now) {
                task.wake_by_ref();
            }
        }
    }

    /// Disconnects all clients, and makes the workers exit once they have dropped them. No client may be added later.
    pub(super) fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        for task in self.tasks.lock().values() {
            task.socket.shut_down();
            task.wake_by_ref();
        }
        self.end_workers_if_done();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    fn end_workers_if_done(&self) {
        if self.is_stopping() && self.socket_count() == 0 {
            self.queues.logins.close();
            self.queues.requests.close();
        }
    }
}
