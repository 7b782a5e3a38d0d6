//! The table of all clients, and the thread that wakes them when their sockets are ready.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Wake as _;
use std::time::Instant;
use std::{io, thread};

use mio::{Events, Poll, Registry, Token};
use parking_lot::Mutex;
use taffrail::wire::Server;

use super::capacity::Capacity;
use super::client::Client;
use super::queue::Queue;
use super::task::{Queues, Task};
use super::{MAINTENANCE_INTERVAL, poller};
use crate::interrupt::CHECK_INTERVAL;

pub(super) struct Dispatcher {
    pub(super) registry: Registry,
    pub(super) queues: Arc<Queues>,
    next_token: AtomicUsize,
    tasks: Mutex<BTreeMap<Token, Arc<Task>>>,
}

impl Dispatcher {
    pub(super) fn start(capacity: &Capacity, server: Server) -> io::Result<Arc<Self>> {
        let poll = Poll::new()?;
        let registry = poll.registry().try_clone()?;
        let queues =
            Queues { logins: Queue::new(capacity.login_workers), requests: Queue::new(capacity.request_workers) };
        let dispatcher =
            Arc::new(Self { registry, queues: Arc::new(queues), next_token: 0.into(), tasks: Mutex::default() });
        let shared = Arc::clone(&dispatcher);
        thread::Builder::new().name("taffrail-poll".to_owned()).spawn(move || shared.run(poll, &server))?;
        Ok(dispatcher)
    }

    pub(super) fn add(&self, client: Client) -> io::Result<()> {
        let token = Token(self.next_token.fetch_add(1, Ordering::Relaxed));
        let task = Arc::new(Task::new(token, client.socket().clone(), Arc::clone(&self.queues)));
        task.socket.register(&self.registry, token)?;
        self.tasks.lock().insert(token, Arc::clone(&task));
        task.schedule(Box::new(client));
        Ok(())
    }

    /// Closes a task's socket. The task itself lives for as long as the library has its waker.
    pub(super) fn remove(&self, task: &Task) {
        task.socket.close();
        self.tasks.lock().remove(&task.token);
    }

    pub(super) fn socket_count(&self) -> usize {
        self.tasks.lock().len()
    }

    /// The main thread cannot do this, because clients are still served while it closes the log.
    fn check_clients(&self, server: &Server) {
        // If this node's disk does not respond, make the clients move to other nodes. That needs no worker, because
        // the workers may be blocked.
        let must_disconnect = server.is_stalled();
        let now = Instant::now();
        for task in self.tasks.lock().values() {
            if must_disconnect {
                task.socket.shut_down();
            }
            if task.has_timed_out(now) {
                task.wake_by_ref();
            }
        }
    }

    fn run(&self, mut poll: Poll, server: &Server) {
        let mut events = Events::with_capacity(256);
        let mut checked_at = Instant::now();
        loop {
            if checked_at.elapsed() >= MAINTENANCE_INTERVAL {
                self.check_clients(server);
                checked_at = Instant::now();
            }
            let timeout = MAINTENANCE_INTERVAL.saturating_sub(checked_at.elapsed());
            if let Err(error) = poller::wait(&mut poll, &mut events, Some(timeout)) {
                tracing::warn!(%error, "cannot wait for the clients");
                thread::sleep(CHECK_INTERVAL);
            }
            for event in &events {
                let Some(task) = self.tasks.lock().get(&event.token()).cloned() else { continue };
                task.socket.on_event(event);
                task.wake();
            }
        }
    }
}
