//! The table of all clients, and the thread that wakes them when their sockets are ready.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Wake as _;
use std::time::Instant;
use std::{io, thread};

use mio::{Events, Poll, Registry, Token};
use parking_lot::Mutex;

use super::capacity::Capacity;
use super::client::Client;
use super::poller;
use super::queue::Queue;
use super::task::{Queues, Task};
use crate::interrupt::CHECK_INTERVAL;

pub(super) struct Dispatcher {
    pub(super) registry: Registry,
    pub(super) queues: Arc<Queues>,
    next_token: AtomicUsize,
    tasks: Mutex<BTreeMap<Token, Arc<Task>>>,
}

impl Dispatcher {
    pub(super) fn start(capacity: &Capacity) -> io::Result<Arc<Self>> {
        let poll = Poll::new()?;
        let registry = poll.registry().try_clone()?;
        let queues =
            Queues { logins: Queue::new(capacity.login_workers), requests: Queue::new(capacity.request_workers) };
        let dispatcher =
            Arc::new(Self { registry, queues: Arc::new(queues), next_token: 0.into(), tasks: Mutex::default() });
        let shared = Arc::clone(&dispatcher);
        thread::Builder::new().name("taffrail-poll".to_owned()).spawn(move || shared.run(poll))?;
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

    pub(super) fn wake_timed_out(&self) {
        let now = Instant::now();
        for task in self.tasks.lock().values().filter(|task| task.has_timed_out(now)) {
            task.wake_by_ref();
        }
    }

    /// Disconnects the clients without the help of the workers, which may be blocked on the disk.
    pub(super) fn disconnect_all(&self) {
        for task in self.tasks.lock().values() {
            task.socket.shut_down();
        }
    }

    fn run(&self, mut poll: Poll) {
        let mut events = Events::with_capacity(256);
        loop {
            if let Err(error) = poller::wait(&mut poll, &mut events, None) {
                tracing::warn!("cannot wait for the clients: {error}");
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
