//! Starts the threads of a listener, and waits for their end.

use std::convert::Infallible;
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, Sender};

/// Starts threads. The threads keep clones, so the last clone is dropped when the last thread ends.
#[derive(Clone)]
pub(super) struct Spawner {
    _running: Sender<Infallible>,
}

/// Waits for the threads of a [`Spawner`].
pub(super) struct Threads(Receiver<Infallible>);

impl Spawner {
    pub(super) fn new() -> (Self, Threads) {
        let (running, ended) = crossbeam_channel::bounded(0);
        (Self { _running: running }, Threads(ended))
    }

    pub(super) fn spawn(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let running = self.clone();
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            work();
            drop(running);
        })?;
        Ok(())
    }
}

impl Threads {
    /// Returns `false` if a thread is still running after `timeout`.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        self.0.recv_timeout(timeout).is_err_and(|error| error.is_disconnected())
    }
}
