//! The threads that run clients.
//!
//! A worker keeps a client until that must wait, or until other clients need the worker. For a busy client, the worker
//! also does the waiting, on a [`Poller`], so that its requests do not pass from one thread to another. There are at
//! most half as many pollers as workers.

use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::{io, thread};

use parking_lot::Mutex;

use super::capacity::Capacity;
use super::client::{BUSY_INTERVAL, Client, Identity, Load, Step};
use super::dispatcher::Dispatcher;
use super::poller::Poller;
use super::task::{Job, Task};
use crate::Result;
use crate::serve::logging;

pub(super) fn start(dispatcher: &Arc<Dispatcher>, capacity: &Capacity) -> io::Result<()> {
    let pollers = (0..capacity.pollers).map(|_| Poller::new()).collect::<io::Result<_>>()?;
    let workers = Arc::new(Workers { dispatcher: Arc::clone(dispatcher), free_pollers: Mutex::new(pollers) });
    for _ in 0..capacity.login_workers {
        let workers = Arc::clone(&workers);
        let work = move || workers.dispatcher.queues.logins.work(|job| workers.run(job));
        thread::Builder::new().name("taffrail-login".to_owned()).spawn(work)?;
    }
    for _ in 0..capacity.request_workers {
        let workers = Arc::clone(&workers);
        let work = move || workers.dispatcher.queues.requests.work(|job| workers.run(job));
        thread::Builder::new().name("taffrail-client".to_owned()).spawn(work)?;
    }
    Ok(())
}

struct Workers {
    dispatcher: Arc<Dispatcher>,
    free_pollers: Mutex<Vec<Poller>>,
}

impl Workers {
    fn run(&self, Job { task, mut client }: Job) {
        let waker = Waker::from(Arc::clone(&task));
        let context = &mut Context::from_waker(&waker);
        let result = loop {
            let step = match client.identity() {
                Identity::Unauthenticated { .. } => take_step(&mut client, Load::Normal, context),
                Identity::User(_) => self.serve(&task, &mut client, context),
            };
            match step {
                Ok(Step::Continue) => return task.schedule(client),
                Ok(Step::Wait) => {}
                Ok(Step::Close) => break Ok(()),
                Err(error) => break Err(error),
            }
            let Some(woken) = task.park(client) else { return };
            client = woken;
            if matches!(client.identity(), Identity::Unauthenticated { .. }) || self.has_backlog() {
                return task.schedule(client);
            }
        };
        logging::connection_ended(client.peer(), result);
        // Free the connection's slot before the client learns that it should connect again.
        drop(client);
        self.dispatcher.remove(&task);
    }

    fn has_backlog(&self) -> bool {
        self.dispatcher.queues.requests.has_backlog()
    }

    /// Takes steps for as long as the client may keep this worker, and returns the last one.
    fn serve(&self, task: &Task, client: &mut Client, context: &mut Context<'_>) -> Result<Step> {
        let step = self.advance(client, context)?;
        if !self.should_wait(client, step) {
            return Ok(step);
        }
        let Some(mut poller) = self.free_pollers.lock().pop() else { return Ok(step) };
        let result = self.serve_busy(task, client, context, &mut poller);
        let detached = poller.detach(task, &self.dispatcher.registry);
        self.free_pollers.lock().push(poller);
        let step = result?;
        detached?;
        Ok(step)
    }

    fn serve_busy(
        &self,
        task: &Task,
        client: &mut Client,
        context: &mut Context<'_>,
        poller: &mut Poller,
    ) -> Result<Step> {
        poller.attach(task, &self.dispatcher.registry)?;
        loop {
            let step = self.advance(client, context)?;
            if !self.should_wait(client, step) {
                return Ok(step);
            }
            poller.wait(task, BUSY_INTERVAL)?;
        }
    }

    /// Takes steps until the client makes no more progress, or others need the worker.
    fn advance(&self, client: &mut Client, context: &mut Context<'_>) -> Result<Step> {
        loop {
            let load = if self.has_backlog() { Load::Backlog } else { Load::Normal };
            let step = take_step(client, load, context)?;
            if step != Step::Continue || self.has_backlog() {
                return Ok(step);
            }
        }
    }

    fn should_wait(&self, client: &Client, step: Step) -> bool {
        step == Step::Wait && client.is_busy() && !self.has_backlog()
    }
}

/// A panic ends only the client's connection, and not the worker.
fn take_step(client: &mut Client, load: Load, context: &mut Context<'_>) -> Result<Step> {
    let result = panic::catch_unwind(AssertUnwindSafe(|| client.step(load, context)));
    result.unwrap_or_else(|_| Err("a request caused a panic".into()))
}
