//! An outgoing connection: its queue, and the thread that connects and writes.
//!
//! The thread reconnects after every failure. It stops when the link is dropped, or when this process has given up as a
//! *duplicate*: a peer has rejected it for long enough, because another process is connected with the same node id.

use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use super::connection::{Connection, FrameWriter};
use super::duplicates::DuplicateDetector;
use super::handshake::{self, Rejection, RejectionKind, Response};
use super::priority::Priority;
use super::settings::Settings;
use crate::clock::{Clock, MonotonicTime, SteppedClock, SystemClock};
use crate::cluster::transport::queue::FrameQueue;
use crate::cluster::transport::{ClusterIdentity, Frame};
use crate::types::NodeId;
use crate::util::backoff::Backoff;
use crate::util::random::Random;
use crate::util::sync::{Condvar, Mutex, MutexGuard, wait_for};
use crate::util::trace;

/// Queued frames are combined into one write until they reach this size.
const WRITE_BYTES: usize = 256 << 10;
/// The number of writes with which a link tests whether the peer has closed the connection. One is not enough, because
/// writes begin to fail only after a round trip.
const CHECK_WRITES: u32 = 10;
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The time between warnings about a peer that stays unreachable. It is longer than a restart takes.
const OUTAGE_WARNING_INTERVAL: Duration = Duration::from_secs(300);

/// Sends the frames of one [`Priority`] to one peer. Dropping it closes the connection.
pub(super) struct Link(Arc<Shared>);

struct Shared {
    settings: Arc<Settings>,
    cluster: Option<ClusterIdentity>,
    to: NodeId,
    /// The addresses to try, in order.
    addresses: Vec<String>,
    duplicates: Arc<DuplicateDetector>,
    priority: Priority,
    has_thread: AtomicBool,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    queue: FrameQueue,
    /// Lets another thread interrupt a handshake or a write.
    socket: Option<Arc<TcpStream>>,
    /// The reason why the link is not connected, or `None` while it is.
    error: Option<String>,
    /// Set while the peer rejects every attempt in favour of another process with this node's id.
    duplicate_rejections: Option<DuplicateRejections>,
    /// Why the latest attempt to open a socket failed, if it did.
    connect_error: Option<io::ErrorKind>,
    /// How many of the [`CHECK_WRITES`] remain.
    pending_checks: u32,
    is_writing: bool,
    should_skip_backoff: bool,
    is_closed: bool,
}

/// An unbroken series of rejections as a duplicate.
struct DuplicateRejections {
    first_at: MonotonicTime,
    /// Measures the time since `first_at`, without the pauses of this process.
    clock: SteppedClock,
}

impl State {
    fn is_connected(&self) -> bool {
        self.error.is_none()
    }

    fn has_unwritten_frames(&self) -> bool {
        !self.queue.is_empty() || self.is_writing
    }

    /// Removes frames until their total size reaches [`WRITE_BYTES`] or the queue is empty.
    fn take_next_write(&mut self) -> Vec<Frame> {
        let remaining = self.queue.bytes().saturating_sub(WRITE_BYTES);
        let mut frames = Vec::new();
        while self.queue.bytes() > remaining {
            let Some((_, frame)) = self.queue.pop() else { break };
            frames.push(frame);
        }
        frames
    }
}

impl Link {
    pub(super) fn start(
        settings: Arc<Settings>,
        cluster: Option<ClusterIdentity>,
        to: NodeId,
        addresses: Vec<String>,
        priority: Priority,
        duplicates: Arc<DuplicateDetector>,
    ) -> Self {
        let state = Mutex::new(State { error: Some("still connecting".to_owned()), ..State::default() });
        let has_thread = AtomicBool::new(false);
        let changed = Condvar::new();
        let link = Self(Arc::new(Shared {
            settings,
            cluster,
            to,
            addresses,
            duplicates,
            priority,
            has_thread,
            state,
            changed,
        }));
        link.ensure_thread();
        link
    }

    /// Starts the link's thread unless it has one. If the process lacks threads, the next frame makes another attempt.
    fn ensure_thread(&self) {
        let had_thread = self.0.has_thread.swap(true, Ordering::Relaxed);
        if had_thread {
            return;
        }
        let shared = Arc::clone(&self.0);
        // The thread is never joined, because resolving a name and connecting cannot be interrupted.
        let spawned = thread::Builder::new().name("taffrail-send".to_owned()).spawn(move || shared.run());
        if let Err(error) = spawned {
            self.0.set_error(Some(&Rejection::other(format!("cannot start a thread: {error}"))));
            self.0.has_thread.store(false, Ordering::Relaxed);
        }
    }

    /// Returns `false` if the queue is full.
    pub(super) fn send(&self, frame: Frame) -> bool {
        self.ensure_thread();
        self.0.update(|state| state.queue.push(self.0.to, frame, self.0.settings.max_queued_bytes))
    }

    /// Shortens the current reconnect backoff, because the peer is known to be running.
    pub(super) fn skip_backoff(&self) {
        self.0.update(|state| state.should_skip_backoff = true);
    }

    /// Finds out soon whether the peer has closed the connection, even if there is nothing to send.
    pub(super) fn check_connection(&self) {
        self.0.update(|state| state.pending_checks = CHECK_WRITES);
    }

    pub(super) fn was_refused(&self) -> bool {
        self.0.state.lock().connect_error == Some(io::ErrorKind::ConnectionRefused)
    }

    /// Waits until the queued frames are written, if the connection is established.
    pub(super) fn flush(&self, deadline: MonotonicTime) {
        let timeout = deadline.since(SystemClock.monotonic());
        self.0.wait(timeout, |state| !state.is_connected() || !state.has_unwritten_frames());
    }

    pub(super) fn error(&self) -> Option<String> {
        self.0.state.lock().error.clone()
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.0.state.lock().queue.bytes()
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        let previous = self.0.update(|state| std::mem::replace(state, State { is_closed: true, ..State::default() }));
        if let Some(socket) = previous.socket {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

impl Shared {
    fn run(&self) {
        let mut backoff = Backoff::between(self.settings.initial_backoff, self.settings.max_backoff);
        let mut random = Random::from_system();
        let mut warn_at = SystemClock.monotonic().after(OUTAGE_WARNING_INTERVAL);
        while !self.state.lock().is_closed && !self.duplicates.is_duplicate() {
            let failure = match self.connect() {
                Ok(writer) => {
                    backoff.reset();
                    self.set_error(None);
                    let Err(error) = self.write_until_closed(writer) else { return };
                    warn_at = SystemClock.monotonic().after(OUTAGE_WARNING_INTERVAL);
                    error.into()
                }
                Err(failure) => failure,
            };
            self.discard_socket_and_queue();
            self.set_error(Some(&failure));
            if SystemClock.monotonic() >= warn_at {
                warn_at = SystemClock.monotonic().after(OUTAGE_WARNING_INTERVAL);
                let Self { to, priority, .. } = self;
                trace::warn!(
                    self.settings.node,
                    error = &failure.reason,
                    "{priority:?} connection to node {to} stays down"
                );
            }
            self.wait_before_reconnecting(backoff.next_delay(), &mut random);
        }
    }

    /// Cleans up after a failed connection. The queued frames are discarded, because they could keep deleted segments
    /// memory-mapped while the peer is down. Nodes retransmit lost requests.
    fn discard_socket_and_queue(&self) {
        let mut state = self.state.lock();
        let socket = state.socket.take();
        let queue = std::mem::take(&mut state.queue);
        drop(state);
        self.changed.notify_all();
        // Closing the socket and freeing the frames can be slow, so do it without the lock.
        drop(socket);
        drop(queue);
    }

    fn wait_before_reconnecting(&self, backoff: Duration, random: &mut Random) {
        // Lengthen the backoff by 0 to 20% at random.
        let jitter_percent = u32::try_from(random.below(21)).unwrap_or(0);
        let jitter = backoff / 100 * jitter_percent;
        // Always wait for `initial_backoff`. `skip_backoff` cancels only the rest of the wait, so that a peer cannot
        // cause a busy loop.
        let initial_backoff = self.settings.initial_backoff;
        self.wait(initial_backoff, |_| false);
        let remaining = backoff.saturating_add(jitter).saturating_sub(initial_backoff);
        let mut state = self.wait_and_lock(remaining, |state| state.should_skip_backoff);
        state.should_skip_backoff = false;
    }

    /// Tries each address that the peer's host names resolve to. If all fail, the error lists the reason for each.
    fn connect(&self) -> Result<FrameWriter, Rejection> {
        let mut errors = Vec::new();
        let mut any_duplicate = false;
        // A failure is *transient* if a clean restart of the peer explains it, so that it needs no warning. That
        // includes a name that does not resolve, as happens while a Kubernetes pod is replaced.
        let mut all_transient = true;
        for name in &self.addresses {
            let resolved = match name.to_socket_addrs() {
                Ok(resolved) => resolved,
                Err(error) => {
                    errors.push(format!("cannot resolve the host name: {error}"));
                    continue;
                }
            };
            for address in resolved {
                match self.connect_to(address) {
                    Ok(writer) => return Ok(writer),
                    Err(rejection) if self.state.lock().is_closed => return Err(rejection),
                    Err(Rejection { kind, reason }) => {
                        any_duplicate |= kind == RejectionKind::Duplicate;
                        all_transient &= kind == RejectionKind::Transient;
                        errors.push(format!("connecting to {address} failed: {reason}"));
                    }
                }
            }
        }
        if !any_duplicate {
            self.state.lock().duplicate_rejections = None;
        }
        errors.sort();
        let reason = errors.join("; ");
        Err(if all_transient { Rejection::transient(reason) } else { Rejection::other(reason) })
    }

    /// Connects a socket, and stores it in the state, so that dropping the link can shut it down.
    fn open_socket(&self, address: SocketAddr) -> Result<Arc<TcpStream>, Rejection> {
        self.settings.check_security(address)?;
        let connected = TcpStream::connect_timeout(&address, self.settings.connection_timeout);
        self.state.lock().connect_error = connected.as_ref().err().map(io::Error::kind);
        let socket = match connected {
            Ok(socket) => Arc::new(socket),
            // Nothing answers at the address of a pod that is being replaced.
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                return Err(Rejection::transient(error.to_string()));
            }
            Err(error) => return Err(error.into()),
        };
        // If the peer's address is local and nothing listens on it, the system can pick the same port as the source
        // port. The socket is then connected to itself, which counts as a refused connection.
        let is_own_socket = socket.local_addr()? == address;
        let mut state = self.state.lock();
        if is_own_socket || state.is_closed {
            return Err(io::Error::from(io::ErrorKind::ConnectionRefused).into());
        }
        state.socket = Some(Arc::clone(&socket));
        drop(state);
        Ok(socket)
    }

    /// Opens a connection to `address`, and performs the handshake.
    fn connect_to(&self, address: SocketAddr) -> Result<FrameWriter, Rejection> {
        let socket = self.open_socket(address)?;
        let mut connection = Connection::new(socket, &self.settings, Some(self.to))?;
        let sent_at = SystemClock.monotonic();
        let Response { peer_timeout, rejection } =
            handshake::initiate(&mut connection, &self.settings, self.cluster.as_ref(), self.to, self.priority)?;
        let Some(Rejection { kind, reason }) = rejection else {
            self.state.lock().duplicate_rejections = None;
            self.duplicates.record_acceptance(sent_at);
            return Ok(connection.into_writer(peer_timeout)?);
        };
        match (kind, self.priority) {
            (RejectionKind::Duplicate, _) => self.record_duplicate_rejection(sent_at, peer_timeout),
            (RejectionKind::Foreign, Priority::Control) => {
                // The peer belongs to another cluster. Its answers to these frames tell this node's router so.
                let frames = self.state.lock().take_next_write();
                // The reason for the rejection matters more than lost frames.
                let _ = connection.write_last_frames(&frames);
            }
            _ => {}
        }
        Err(Rejection { kind, reason: format!("the peer rejected the connection: {reason}") })
    }

    /// Records that the peer has rejected the handshake of `sent_at` as a duplicate. The [`DuplicateDetector`] decides
    /// from the length of the series whether this process gives up.
    fn record_duplicate_rejection(&self, sent_at: MonotonicTime, peer_timeout: Duration) {
        let now = SystemClock.monotonic();
        let clock = SteppedClock::new(now).with_interval(self.settings.max_backoff);
        let mut state = self.state.lock();
        let series = state.duplicate_rejections.get_or_insert(DuplicateRejections { first_at: now, clock });
        series.clock.step(sent_at);
        let latest_at = series.first_at.after(series.clock.elapsed());
        self.duplicates.record_rejections(series.first_at, latest_at, peer_timeout);
    }

    fn write_until_closed(&self, mut writer: FrameWriter) -> io::Result<()> {
        loop {
            self.update(|state| state.is_writing = false);
            let mut state = self.wait_for_next_write(writer.keep_alive_interval());
            if state.is_closed {
                return Ok(());
            }
            if self.duplicates.is_duplicate() {
                return Err(io::Error::other(format!("another process is connected as node {}", self.settings.node)));
            }
            let frames = state.take_next_write();
            state.is_writing = true;
            drop(state);
            // If the wait timed out, `frames` is empty, and this writes a keep-alive message.
            writer.write(&frames)?;
        }
    }

    /// Waits until there are frames to write or a keep-alive message is due, and returns the locked state. While the
    /// link tests its connection, a keep-alive message is due after [`CHECK_INTERVAL`] at the latest.
    fn wait_for_next_write(&self, keep_alive_interval: Duration) -> MutexGuard<'_, State> {
        let mut state =
            self.wait_and_lock(keep_alive_interval, |state| !state.queue.is_empty() || state.pending_checks > 0);
        if state.pending_checks == 0 {
            return state;
        }
        state.pending_checks -= 1;
        drop(state);
        self.wait_and_lock(CHECK_INTERVAL.min(keep_alive_interval), |state| !state.queue.is_empty())
    }

    /// Records why the link is not connected, or `None` if it is, and logs any change.
    fn set_error(&self, failure: Option<&Rejection>) {
        let error = failure.map(|failure| failure.reason.as_str());
        let mut state = self.state.lock();
        let should_log = state.error.as_deref() != error && !state.is_closed;
        state.error = error.map(str::to_owned);
        drop(state);
        self.changed.notify_all();
        if should_log {
            let Self { to, addresses, priority, .. } = self;
            let node = self.settings.node;
            let addresses = addresses.join(" or ");
            let connection = format!("{priority:?} connection to node {to} at {addresses}");
            match failure {
                None => trace::info!(node, "{connection} established"),
                Some(Rejection { kind: RejectionKind::Transient, reason }) => {
                    trace::info!(node, error = reason, "{connection} is down");
                }
                Some(Rejection { reason, .. }) => trace::warn!(node, error = reason, "{connection} failed"),
            }
        }
    }

    /// Changes the state under the lock, and then wakes the waiting threads.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_all();
        result
    }

    /// Waits until `condition` holds, the link is closed, or `timeout` has passed.
    fn wait(&self, timeout: Duration, condition: fn(&State) -> bool) {
        let state = self.wait_and_lock(timeout, condition);
        drop(state);
    }

    /// Like [`Self::wait`], but returns the locked state.
    fn wait_and_lock(&self, timeout: Duration, condition: fn(&State) -> bool) -> MutexGuard<'_, State> {
        let deadline = SystemClock.monotonic().after(timeout);
        let mut state = self.state.lock();
        loop {
            let remaining = deadline.since(SystemClock.monotonic());
            if state.is_closed || condition(&state) || remaining.is_zero() {
                return state;
            }
            wait_for(&self.changed, &mut state, remaining);
        }
    }
}
