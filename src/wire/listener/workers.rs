//! The threads that run clients.
//!
//! A worker takes a client from a queue, and runs it in *steps*, each of which does a bounded amount of work. If the
//! client must wait, the worker *parks* it in its [`Task`], which queues it again when it is woken. If other clients
//! need the worker, the client goes to the back of the queue.
//!
//! A *busy* client is one that has had two outputs within [`BUSY_INTERVAL`]. The worker does not park it, but waits for
//! it on a [`Poller`], so that its requests do not pass from one thread to another. There are at most half as many
//! pollers as workers.

use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::task::{Context, Waker};

use super::client::{BUSY_INTERVAL, Client, Identity, Load, Step};
use super::dispatcher::Dispatcher;
use super::failure::Failure;
use super::poller::Poller;
use super::queue::Queue;
use super::task::{Job, ParkOutcome, Queues, Task};
use super::threads::Spawner;

pub(super) fn start(dispatcher: &Arc<Dispatcher>, spawner: &Spawner) -> io::Result<()> {
    let workers = Arc::new(Workers { dispatcher: Arc::clone(dispatcher), spawner: spawner.clone() });
    workers.add("taffrail-login", |queues| &queues.logins)?;
    workers.add("taffrail-client", |queues| &queues.requests)
}

struct Workers {
    dispatcher: Arc<Dispatcher>,
    spawner: Spawner,
}

impl Workers {
    /// Starts a thread that works for one of the queues.
    fn add(self: &Arc<Self>, name: &'static str, queue: fn(&Queues) -> &Queue<Job>) -> io::Result<()> {
        let workers = Arc::clone(self);
        let work = move || queue(&workers.dispatcher.queues).work(|| workers.add(name, queue), |job| workers.run(job));
        self.spawner.spawn(name, work)
    }

    /// Runs a client until it is queued again, parked or disconnected.
    fn run(&self, Job { task, mut client }: Job) {
        let waker = Waker::from(Arc::clone(&task));
        let context = &mut Context::from_waker(&waker);
        loop {
            let last_step = match client.identity() {
                Identity::Unauthenticated { .. } => self.take_step(&mut client, Load::Normal, context),
                Identity::User(_) => self.serve_user(&task, &mut client, context),
            };
            client = match last_step {
                Ok(Step::Continue) => return task.schedule(client),
                Ok(Step::Wait) => match task.park(client) {
                    ParkOutcome::Parked => return,
                    ParkOutcome::AlreadyWoken(client) => client,
                },
                Ok(Step::Close) => return self.disconnect(&task, client, None),
                Err(failure) => return self.disconnect(&task, client, Some(failure)),
            };
            let may_keep_worker = matches!(client.identity(), Identity::User(_)) && self.load() == Load::Normal;
            if !may_keep_worker {
                return task.schedule(client);
            }
        }
    }

    /// Takes steps for as long as the client may keep this worker, and returns the last one.
    fn serve_user(&self, task: &Task, client: &mut Client, context: &mut Context<'_>) -> Result<Step, Failure> {
        let mut borrowed_poller = None;
        let last_step = self.take_steps(task, client, context, &mut borrowed_poller);
        let returned = match borrowed_poller {
            Some(poller) => self.return_poller(task, poller),
            None => Ok(()),
        };
        let last_step = last_step?;
        returned?;
        Ok(last_step)
    }

    fn take_steps(
        &self,
        task: &Task,
        client: &mut Client,
        context: &mut Context<'_>,
        borrowed_poller: &mut Option<Poller>,
    ) -> Result<Step, Failure> {
        loop {
            let step = self.take_step(client, self.load(), context)?;
            match (step, self.load()) {
                (Step::Continue, Load::Normal) => continue,
                (Step::Wait, Load::Normal) if client.is_busy() => {}
                _ => return Ok(step),
            }
            // The next request should arrive soon, so wait for it on this thread.
            if let Some(poller) = borrowed_poller {
                poller.wait(task, BUSY_INTERVAL)?;
            } else {
                *borrowed_poller = self.dispatcher.pollers.borrow();
                let Some(poller) = borrowed_poller else { return Ok(Step::Wait) };
                // The client may have been woken before this call, so it takes another step before it waits.
                poller.attach(task, &self.dispatcher.registry)?;
            }
        }
    }

    fn return_poller(&self, task: &Task, poller: Poller) -> io::Result<()> {
        let result = poller.detach(task, &self.dispatcher.registry);
        self.dispatcher.pollers.give_back(poller);
        result
    }

    fn disconnect(&self, task: &Task, client: Box<Client>, failure: Option<Failure>) {
        if let Some(failure) = failure {
            self.dispatcher.failures.report(client.peer(), &failure);
        }
        // Drop the connection before closing the socket. The client may reconnect at once, and its old connection must
        // then no longer count towards `max_connections`.
        drop(client);
        self.dispatcher.remove(task);
    }

    fn load(&self) -> Load {
        if self.dispatcher.queues.requests.has_backlog() { Load::Backlog } else { Load::Normal }
    }

    /// A panic ends only the client's connection, and not the worker.
    fn take_step(&self, client: &mut Client, load: Load, context: &mut Context<'_>) -> Result<Step, Failure> {
        if self.dispatcher.is_stopping() {
            return Ok(Step::Close);
        }
        let result = panic::catch_unwind(AssertUnwindSafe(|| client.step(load, context)));
        result.unwrap_or(Err(Failure::Panic))
    }
}
