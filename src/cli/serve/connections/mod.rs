//! Serves any number of clients with a bounded number of threads.
//!
//! ```text
//! main thread ──► Dispatcher ──► Queue ────► worker ─────► Client ───────► Connection
//! accepts         polls          by user     may block     moves bytes     handles requests
//! ```
//!
//! A client needs a worker only while it can make progress, and not while it waits for its socket, for records or for
//! other clients. Clients that have yet to authenticate have their own few workers, because anyone can make the server
//! compute signatures and password hashes.

mod capacity;
mod client;
mod dispatcher;
mod poller;
mod queue;
mod socket;
mod task;
mod workers;

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use taffrail::Log;
use taffrail::wire::Server;

pub(super) use self::capacity::Capacity;
use self::client::Client;
use self::dispatcher::Dispatcher;
use super::tls::Tls;
use super::{logging, memory};
use crate::Result;
use crate::interrupt::{CHECK_INTERVAL, Interrupt};

/// The interval between checks for a failed log, a stalled disk and clients that have timed out.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which free memory is released. Memory that is needed again causes page faults.
const RELEASE_INTERVAL: Duration = Duration::from_secs(20);
/// The pause that lets the workers close the sockets of evicted connections.
const EVICTION_BACKOFF: Duration = Duration::from_millis(2);

/// The listener and the connections of Kafka clients.
pub(super) struct Connections {
    listener: mio::net::TcpListener,
    server: Server,
    tls: Option<Tls>,
    dispatcher: Arc<Dispatcher>,
    max_sockets: usize,
}

impl Connections {
    /// Starts the threads. They run until the process ends, so clients are still served while the log is closing.
    pub(super) fn start(listener: TcpListener, server: Server, tls: Option<Tls>, capacity: &Capacity) -> Result<Self> {
        listener.set_nonblocking(true)?;
        let listener = mio::net::TcpListener::from_std(listener);
        let dispatcher = Dispatcher::start(capacity, server.clone())?;
        workers::start(&dispatcher, capacity)?;
        Ok(Self { listener, server, tls, dispatcher, max_sockets: capacity.sockets })
    }

    /// Accepts clients until the process is interrupted or the log fails.
    pub(super) fn accept(mut self, log: &Log, interrupt: &Interrupt) -> Result<()> {
        let mut poll = Poll::new()?;
        poll.registry().register(&mut self.listener, Token(0), Interest::READABLE)?;
        let mut events = Events::with_capacity(1);
        let mut checked_at = Instant::now();
        let mut released_at = checked_at;
        while !interrupt.is_requested() {
            if checked_at.elapsed() >= MAINTENANCE_INTERVAL {
                // Stop serving if a fatal error has stopped the log.
                log.check_open()?;
                checked_at = Instant::now();
            }
            if released_at.elapsed() >= RELEASE_INTERVAL {
                memory::release_free_pages();
                released_at = Instant::now();
            }
            if self.dispatcher.socket_count() >= self.max_sockets {
                thread::sleep(EVICTION_BACKOFF);
                continue;
            }
            match self.listener.accept() {
                Ok((stream, peer)) => {
                    if let Err(error) = self.add(stream, peer) {
                        logging::connection_ended(peer, Err(error));
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    poller::wait(&mut poll, &mut events, Some(CHECK_INTERVAL))?;
                }
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                // The process may have run out of file descriptors.
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    thread::sleep(CHECK_INTERVAL);
                }
            }
        }
        Ok(())
    }

    fn add(&self, stream: TcpStream, peer: SocketAddr) -> Result<()> {
        let connection = self.server.accept(peer.ip().to_string())?;
        let client = Client::new(stream, peer, connection, self.tls.as_ref())?;
        Ok(self.dispatcher.add(client)?)
    }
}
