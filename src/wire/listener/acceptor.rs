//! The thread that accepts clients. In between, it passes the events of their sockets to the [`Dispatcher`], which
//! wakes the clients.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Events, Poll};

use super::client::Client;
use super::dispatcher::Dispatcher;
use super::failure::Failure;
use super::poller;
use super::port::{PORT, Port};
use super::tls::SharedTls;
use crate::clock::{Clock as _, MonotonicTime, SystemClock};
use crate::util::trace;
use crate::wire::server::Server;

/// The interval between checks for a stalled disk and for clients that have timed out.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause at the limit on sockets. On a full server, each new connection evicts one that has not logged in, but the
/// evicted socket stays open until a worker closes it.
const EVICTION_BACKOFF: Duration = Duration::from_millis(2);
/// The pause after a system call has failed.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);
/// The number of clients that are accepted before the connected ones get their turn.
const MAX_ACCEPTS_PER_TURN: usize = 16;

pub(super) struct Acceptor {
    pub(super) port: Arc<Port>,
    pub(super) server: Server,
    pub(super) tls: Option<SharedTls>,
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) max_sockets: usize,
}

impl Acceptor {
    /// Runs until the port is closed, and then disconnects the clients.
    pub(super) fn run(&self, mut poll: Poll) {
        let mut events = Events::with_capacity(256);
        // Each is `None` while there is nothing to do, so that a listener without clients never wakes up.
        let mut accept_at = None;
        let mut maintain_at = None;
        while !self.port.is_closed() {
            let deadline = [accept_at, maintain_at].into_iter().flatten().min();
            let timeout = deadline.map(|deadline: MonotonicTime| deadline.since(SystemClock.monotonic()));
            if let Err(error) = poller::wait(&mut poll, &mut events, timeout) {
                trace::warn!(self.dispatcher.failures, error = &error, "cannot wait for the clients");
                thread::sleep(ERROR_BACKOFF);
            }
            let now = SystemClock.monotonic();
            for event in &events {
                if event.token() == PORT {
                    accept_at.get_or_insert(now);
                } else {
                    self.dispatcher.dispatch(event);
                }
            }
            if accept_at.is_some_and(|time| time <= now) {
                let pause = self.accept_clients();
                accept_at = pause.map(|pause| now.after(pause));
                maintain_at.get_or_insert(now.after(MAINTENANCE_INTERVAL));
            }
            if maintain_at.is_some_and(|time| time <= now) {
                // Count first, so that `maintain` runs once more after the last client has left, and closes its poller.
                let has_clients = self.dispatcher.socket_count() > 0;
                self.dispatcher.maintain(&self.server);
                maintain_at = has_clients.then(|| now.after(MAINTENANCE_INTERVAL));
            }
        }
        self.dispatcher.stop();
    }

    /// Returns the pause before the next attempt, or `None` if no client is waiting.
    fn accept_clients(&self) -> Option<Duration> {
        for _ in 0..MAX_ACCEPTS_PER_TURN {
            if self.dispatcher.socket_count() >= self.max_sockets {
                return Some(EVICTION_BACKOFF);
            }
            match self.port.accept() {
                Ok((stream, peer)) => {
                    if let Err(failure) = self.add(stream, peer) {
                        self.dispatcher.failures.report(peer, &failure);
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                // The process may have run out of file descriptors.
                Err(error) => {
                    trace::warn!(self.dispatcher.failures, error = &error, "cannot accept a connection");
                    return Some(ERROR_BACKOFF);
                }
            }
        }
        Some(Duration::ZERO)
    }

    fn add(&self, stream: TcpStream, peer: SocketAddr) -> Result<(), Failure> {
        let connection = self.server.accept(peer.ip().to_string())?;
        let client = Client::new(stream, peer, connection, self.tls.as_ref())?;
        Ok(self.dispatcher.add(client)?)
    }
}
