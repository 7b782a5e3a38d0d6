//! Moves bytes between one client's non-blocking socket and its [`Connection`], which handles the requests.
//!
//! After the TLS handshake, each step does the following:
//!
//! 1. Pass the bytes that have arrived to the connection.
//! 2. Take the next responses from the connection, unless earlier ones are still unsent.
//! 3. Write as much of the responses as the socket accepts.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mio::net::TcpStream;

use super::failure::Failure;
use super::socket::{Socket, Stream};
use super::tls::{ClientCertificate, Session, SharedTls};
use crate::clock::{Clock as _, MonotonicTime, SystemClock};
use crate::wire::connection::{Connection, Output};
use crate::wire::disconnect::Disconnect;

/// A client is *busy* if its last two outputs are at most this old. Its next request is then expected soon, so its
/// worker waits for it.
pub(super) const BUSY_INTERVAL: Duration = Duration::from_millis(50);
/// Limits how long a client without a valid certificate can occupy a connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// The name whose share of the worker threads a client uses. Unauthenticated clients have a separate pool of workers.
#[derive(Clone)]
pub(super) enum Identity {
    Unauthenticated { host: Arc<str> },
    User(Arc<str>),
}

/// What to do after a step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Take another step, now or after other clients.
    Continue,
    /// Wait for the socket, the waker or the timeout.
    Wait,
    /// The client has left, or the listener is stopping.
    Close,
}

/// Whether other clients wait for a worker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    Normal,
    Backlog,
}

pub(super) struct Client {
    peer: SocketAddr,
    identity: Identity,
    connection: Connection,
    socket: Socket,
    /// The socket, which is wrapped in TLS after the handshake.
    stream: Box<dyn Stream>,
    handshake: Option<Box<Handshake>>,
    certificate: Option<ClientCertificate>,
    /// The responses that the socket has not yet accepted in full.
    unsent: Option<Output>,
    /// Whether the previous step ended without asking for responses.
    has_deferred_output: bool,
    /// Whether the client has closed its sending side.
    is_half_closed: bool,
    /// The times of the last two outputs, oldest first.
    output_times: [Option<MonotonicTime>; 2],
}

struct Handshake {
    session: Session,
    deadline: MonotonicTime,
}

impl Client {
    pub(super) fn new(
        stream: TcpStream,
        peer: SocketAddr,
        connection: Connection,
        tls: Option<&SharedTls>,
    ) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let socket = Socket::new(stream);
        let deadline = SystemClock.monotonic().after(HANDSHAKE_TIMEOUT);
        let handshake = match tls {
            Some(tls) => Some(Box::new(Handshake { session: tls.session()?, deadline })),
            None => None,
        };
        Ok(Self {
            peer,
            identity: Identity::Unauthenticated { host: peer.ip().to_string().into() },
            connection,
            stream: Box::new(socket.clone()),
            socket,
            handshake,
            certificate: None,
            unsent: None,
            has_deferred_output: false,
            is_half_closed: false,
            output_times: [None; 2],
        })
    }

    pub(super) const fn peer(&self) -> SocketAddr {
        self.peer
    }

    pub(super) const fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(super) const fn socket(&self) -> &Socket {
        &self.socket
    }

    pub(super) fn is_busy(&self) -> bool {
        let [second_to_last, _] = self.output_times;
        second_to_last.is_some_and(|time| SystemClock.monotonic().since(time) < BUSY_INTERVAL)
    }

    /// Returns how long the client may wait for its next step.
    pub(super) fn timeout(&self) -> Duration {
        let timeout = self.connection.timeout();
        match &self.handshake {
            Some(handshake) => timeout.min(handshake.deadline.since(SystemClock.monotonic())),
            None => timeout,
        }
    }

    /// Does a bounded amount of work. This can block on the disk, but only if the identity is a user.
    pub(super) fn step(&mut self, load: Load, context: &mut Context<'_>) -> Result<Step, Failure> {
        if let Some(handshake) = self.handshake.take() {
            return self.continue_handshake(handshake, context);
        }
        if let Some(certificate) = &mut self.certificate {
            certificate.check()?;
        }
        if let Identity::Unauthenticated { .. } = self.identity
            && let Some(user) = self.connection.user()
        {
            // End the step, so that the client moves from the workers for logins to those that may block on the disk.
            self.identity = Identity::User(user.into());
            return Ok(Step::Continue);
        }
        let received_bytes = self.receive(context)?;
        // Asking for responses can start an fsync. If other clients wait for a worker, let them append first, so that
        // they share that fsync. Never defer twice in a row, or a client that keeps sending would get no responses.
        let should_defer = load == Load::Backlog && received_bytes > 0 && !self.has_deferred_output;
        self.has_deferred_output = should_defer;
        if should_defer {
            return Ok(Step::Continue);
        }
        self.respond(context)
    }

    /// At the end of the handshake, the subject of the client's certificate becomes the connection's principal.
    fn continue_handshake(
        &mut self,
        mut handshake: Box<Handshake>,
        context: &mut Context<'_>,
    ) -> Result<Step, Failure> {
        // Stop if the log is closed, or if the connection was evicted or has timed out.
        if let Poll::Ready(Err(reason)) = self.connection.poll_input(context) {
            return Err(reason.into());
        }
        if SystemClock.monotonic() >= handshake.deadline {
            return Err(Disconnect::TimedOut.into());
        }
        let transferred = unless_blocked(handshake.session.transfer(&mut self.socket))?;
        if handshake.session.is_handshaking() {
            self.handshake = Some(handshake);
            let has_progressed = transferred.is_some_and(|bytes| bytes > 0);
            return Ok(if has_progressed { Step::Continue } else { Step::Wait });
        }
        self.certificate = handshake.session.client_certificate()?;
        if let Some(certificate) = &self.certificate {
            self.connection.set_principal(certificate.subject());
        }
        self.stream = handshake.session.into_stream(self.socket.clone());
        Ok(Step::Continue)
    }

    /// Reads everything that the connection accepts, so that produce requests share an fsync. Returns the size.
    fn receive(&mut self, context: &mut Context<'_>) -> Result<usize, Failure> {
        let mut total = 0;
        // Poll even after the end of the input, because `poll_input` also starts requests and checks the timeout.
        while let Poll::Ready(buffer) = self.connection.poll_input(context)?
            && !self.is_half_closed
        {
            let Some(count) = unless_blocked(self.stream.read(buffer))? else { break };
            self.connection.advance_input(count);
            self.is_half_closed = count == 0;
            total += count;
        }
        Ok(total)
    }

    fn respond(&mut self, context: &mut Context<'_>) -> Result<Step, Failure> {
        if self.unsent.is_some() {
            self.send()?;
            return Ok(if self.unsent.is_some() { Step::Wait } else { Step::Continue });
        }
        let Poll::Ready(Some(output)) = self.connection.poll_output(context)? else {
            // If the client has left, its requests have taken effect, so do not wait for a delayed response.
            return Ok(if self.is_half_closed { Step::Close } else { Step::Wait });
        };
        self.unsent = Some(output);
        self.send()?;
        self.output_times = [self.output_times[1], Some(SystemClock.monotonic())];
        // Continue even if the socket is full, so that the next buffered request starts now. Starting a request renews
        // the idle timeout. If the client is not reading and this step waited, the request would start only when the
        // timeout ends the wait, and the client would get a second timeout instead of being disconnected.
        Ok(Step::Continue)
    }

    fn send(&mut self) -> io::Result<()> {
        let Some(output) = &mut self.unsent else { return Ok(()) };
        let is_sent = unless_blocked(write_and_flush(output, &mut self.stream))?.is_some();
        if is_sent {
            self.unsent = None;
        }
        Ok(())
    }
}

fn write_and_flush(output: &mut Output, stream: &mut impl Write) -> io::Result<()> {
    output.write_to(&mut *stream)?;
    stream.flush()
}

/// Returns `None` if the operation would have blocked.
fn unless_blocked<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}
