//! Incoming connections: the thread that accepts them, and the threads that read them.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::Duration;

use crossbeam_channel::Receiver;

use super::connection::Connection;
use super::handshake::{self, Rejection, RejectionKind, Request};
use super::inbox::Inbox;
use super::peers::Peers;
use super::settings::{Settings, with_context};
use crate::clock::{Clock, MonotonicTime, SystemClock};
use crate::cluster::transport::Frame;
use crate::util::sync::Mutex;
use crate::util::trace;

/// The limit on connections that have not completed the handshake. Each has a thread.
const MAX_HANDSHAKES: usize = 64;
/// The pause after running out of file descriptors or threads.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(20);
/// The longest time that `close` spends on each of its steps: waking the accepting thread, and waiting for it to stop.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum time between log messages about rejected connections.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Listener {
    address: SocketAddr,
    shared: Arc<Shared>,
    /// A channel that carries no messages. It disconnects when the port is free and the reading threads have finished.
    stopped: Receiver<Infallible>,
}

struct Shared {
    settings: Arc<Settings>,
    peers: Arc<Peers>,
    inbox: Arc<Inbox>,
    rejections: Mutex<Rejections>,
    is_closed: AtomicBool,
}

#[derive(Default)]
struct Rejections {
    count: u64,
    last: Option<String>,
    next_log_at: MonotonicTime,
}

/// A connection whose handshake may still be in progress.
struct Handshake<'scope> {
    source: IpAddr,
    socket: Weak<TcpStream>,
    /// Set by the connection's thread when the handshake ends, or by the accepting thread to abort it.
    has_ended: Arc<AtomicBool>,
    thread: ScopedJoinHandle<'scope, ()>,
}

impl Listener {
    pub(super) fn start(
        listener: TcpListener,
        settings: Arc<Settings>,
        peers: Arc<Peers>,
        inbox: Arc<Inbox>,
    ) -> io::Result<Self> {
        listener.set_nonblocking(false)?;
        let shared = Arc::new(Shared { settings, peers, inbox, rejections: Mutex::default(), is_closed: false.into() });
        let (running, stopped) = crossbeam_channel::bounded(0);
        let this = Self { address: listener.local_addr()?, shared: Arc::clone(&shared), stopped };
        let accept = move || {
            thread::scope(|scope| shared.accept_until_closed(&listener, scope));
            // Free the port before `close` learns that this thread has stopped.
            drop(listener);
            drop(running);
        };
        thread::Builder::new()
            .name("taffrail-accept".to_owned())
            .spawn(accept)
            .map_err(with_context("cannot start the thread that accepts connections"))?;
        Ok(this)
    }

    pub(super) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the number of rejected connections, and a description of the last one.
    pub(super) fn rejections(&self) -> (u64, Option<String>) {
        let rejections = self.shared.rejections.lock();
        (rejections.count, rejections.last.clone())
    }

    /// Stops the threads. Call [`Peers::close`] first, which closes the established connections.
    pub(super) fn close(&self) {
        let was_closed = self.shared.is_closed.swap(true, Ordering::AcqRel);
        // Connect to the listener, because that is the only portable way to interrupt `accept`. The connection stays
        // open during the wait.
        let _connection = if was_closed { None } else { self.connect_to_self().ok() };
        let _ = self.stopped.recv_timeout(CLOSE_TIMEOUT);
    }

    fn connect_to_self(&self) -> io::Result<TcpStream> {
        let mut address = self.address;
        if address.ip().is_unspecified() {
            let loopback = match address {
                SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
                SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
            };
            address.set_ip(loopback);
        }
        TcpStream::connect_timeout(&address, CLOSE_TIMEOUT)
    }
}

impl Shared {
    fn accept_until_closed<'scope>(&'scope self, listener: &TcpListener, scope: &'scope Scope<'scope, '_>) {
        let mut handshakes = Vec::new();
        for connection_id in 0..u64::MAX {
            let accepted = listener.accept();
            if self.is_closed.load(Ordering::Acquire) {
                break;
            }
            let started = match accepted {
                Ok((socket, source)) => {
                    limit_handshakes(&mut handshakes);
                    self.start_handshake(scope, connection_id, socket, source)
                }
                Err(error) => Err(error),
            };
            match started {
                Ok(handshake) => handshakes.push(handshake),
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    self.record_rejection(RejectionKind::Other, &format!("cannot accept a connection: {error}"));
                    thread::sleep(ACCEPT_BACKOFF);
                }
            }
        }
        for handshake in handshakes {
            handshake.abort();
        }
    }

    /// Starts the thread that serves a new connection.
    fn start_handshake<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        connection_id: u64,
        socket: TcpStream,
        source: SocketAddr,
    ) -> io::Result<Handshake<'scope>> {
        let socket = Arc::new(socket);
        let weak_socket = Arc::downgrade(&socket);
        let has_ended = Arc::new(AtomicBool::new(false));
        let serve = {
            let has_ended = Arc::clone(&has_ended);
            move || self.serve(connection_id, socket, source, &has_ended)
        };
        let thread = thread::Builder::new().name("taffrail-recv".to_owned()).spawn_scoped(scope, serve)?;
        Ok(Handshake { source: source.ip(), socket: weak_socket, has_ended, thread })
    }

    fn serve(&self, connection_id: u64, socket: Arc<TcpStream>, source: SocketAddr, has_handshake_ended: &AtomicBool) {
        let result = self.admit(connection_id, socket);
        // If the flag is already set, the accepting thread has aborted this handshake.
        let is_aborted = has_handshake_ended.swap(true, Ordering::AcqRel);
        match result {
            Ok((connection, request)) => {
                let Err(error) = self.read_frames(connection, &request);
                let Request { from, priority, .. } = request;
                let Rejection { kind, reason } = error.into();
                // A connection that this node has closed itself is no longer current, and its end is not logged.
                let was_current = self.peers.detach(from, priority, connection_id, &reason);
                if !was_current {
                    return;
                }
                let node = self.settings.node;
                if kind == RejectionKind::Transient {
                    trace::info!(node, error = &reason, "{priority:?} connection from node {from} at {source} ended");
                } else {
                    trace::warn!(node, error = &reason, "{priority:?} connection from node {from} at {source} failed");
                }
            }
            Err(_) if self.is_closed.load(Ordering::Acquire) => {}
            Err(_) if is_aborted => {
                self.record_rejection(RejectionKind::Other, &format!("{source}: too many handshakes are in progress"));
            }
            Err(Rejection { kind, reason }) => self.record_rejection(kind, &format!("{source}: {reason}")),
        }
    }

    /// Reads the handshake request, and either registers the connection or sends the reason for rejecting it.
    fn admit(&self, connection_id: u64, socket: Arc<TcpStream>) -> Result<(Connection, Request), Rejection> {
        let mut connection = Connection::new(Arc::clone(&socket), &self.settings, None)?;
        let request = match handshake::read_request(&mut connection, &self.settings) {
            Ok(request) => request,
            Err(error) => {
                let rejection = error.into();
                self.reject(&mut connection, &rejection);
                return Err(rejection);
            }
        };
        let attached = self.peers.attach(&request, connection_id, socket);
        let Err(rejection) = attached else { return Ok((connection, request)) };
        self.reject(&mut connection, &rejection);
        if rejection.kind == RejectionKind::Foreign {
            // The router answers these frames with rejections, which tell the sender that it is in another cluster.
            let mut reader = connection.into_last_frames();
            while let Ok(frame) = reader.read() {
                self.deliver(&request, frame);
            }
        }
        Err(rejection)
    }

    fn reject(&self, connection: &mut Connection, rejection: &Rejection) {
        // The reason for the rejection matters more than a failure to send it.
        let _ = handshake::respond(connection, &self.settings, Some(rejection));
    }

    fn read_frames(&self, mut connection: Connection, request: &Request) -> io::Result<Infallible> {
        handshake::respond(&mut connection, &self.settings, None)?;
        let mut reader = connection.into_reader(request.timeout)?;
        loop {
            let frame = reader.read()?;
            self.deliver(request, frame);
        }
    }

    fn deliver(&self, request: &Request, frame: Frame) {
        let is_queued = self.inbox.push(request.from, request.priority, frame);
        if !is_queued {
            self.peers.count_dropped_frame(request.from);
        }
    }

    fn record_rejection(&self, kind: RejectionKind, reason: &str) {
        let now = SystemClock.monotonic();
        let mut rejections = self.rejections.lock();
        rejections.count += 1;
        rejections.last = Some(reason.to_owned());
        if kind != RejectionKind::Transient && now >= rejections.next_log_at {
            rejections.next_log_at = now.after(REJECTION_LOG_INTERVAL);
            drop(rejections);
            trace::warn!(self.settings.node, error = &reason, "rejected an incoming connection");
        }
    }
}

impl Handshake<'_> {
    /// Closes the connection and waits for its thread, unless the handshake has ended.
    fn abort(self) {
        let had_ended = self.has_ended.swap(true, Ordering::AcqRel);
        if had_ended {
            return;
        }
        if let Some(socket) = self.socket.upgrade() {
            let _ = socket.shutdown(Shutdown::Both);
        }
        let _ = self.thread.join();
    }
}

/// Makes room for a new handshake if `MAX_HANDSHAKES` are in progress. It picks the IP address with the most
/// handshakes, and aborts that address's oldest one. Rejecting the new connection instead would let one host lock out
/// all peers.
fn limit_handshakes(handshakes: &mut Vec<Handshake<'_>>) {
    handshakes.retain(|handshake| !handshake.has_ended.load(Ordering::Acquire));
    if handshakes.len() < MAX_HANDSHAKES {
        return;
    }
    let count_from = |source| handshakes.iter().filter(|handshake| handshake.source == source).count();
    // `max_by_key` returns the last of several maximums, so search from the newest handshake to the oldest.
    let newest_first = (0..handshakes.len()).rev();
    if let Some(index) = newest_first.max_by_key(|index| count_from(handshakes[*index].source)) {
        handshakes.remove(index).abort();
    }
}
