//! Moves bytes between one client's non-blocking socket and its [`Connection`], which handles the requests.
//!
//! Each client has a thread that repeats these steps:
//!
//! 1. Pass the bytes that have arrived to the connection.
//! 2. Take the next responses from the connection, unless earlier ones are still unsent.
//! 3. Write as much of the responses as the socket accepts.
//! 4. If there is nothing more to do, wait for the socket, for a delayed response, or for the connection's timeout.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Events, Interest, Token};
use taffrail::wire::{Connection, Output};

use super::security::Stream;
use super::socket::Socket;
use super::tls::Tls;
use crate::Result;

const SOCKET: Token = Token(0);
const WAKER: Token = Token(1);

/// A client's socket, and the poller that waits for it.
pub(super) struct Client {
    pub(super) socket: Socket,
    poll: mio::Poll,
}

impl Client {
    pub(super) fn new(mut stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let poll = mio::Poll::new()?;
        poll.registry().register(&mut stream, SOCKET, Interest::READABLE | Interest::WRITABLE)?;
        Ok(Self { socket: Socket::new(stream), poll })
    }
}

/// Serves a client on the calling thread until either side ends the connection.
pub(super) fn serve(client: Client, mut connection: Connection, tls: Option<&Tls>) -> Result<()> {
    let Client { socket, mut poll } = client;
    let mut events = Events::with_capacity(2);
    let poll_waker = PollWaker(mio::Waker::new(poll.registry(), WAKER)?);
    let waker = Waker::from(Arc::new(poll_waker));
    let context = &mut Context::from_waker(&waker);
    let (mut stream, mut certificate): (Box<dyn Stream>, _) = match tls {
        Some(tls) => {
            let wait = |timeout| wait_for_socket(&socket, &mut poll, &mut events, timeout).map(|_| ());
            let (stream, certificate) = tls.accept(socket.clone(), &mut connection, context, wait)?;
            (Box::new(stream), certificate)
        }
        None => (Box::new(socket.clone()), None),
    };
    let mut unsent: Option<Output> = None;
    // Whether a read may return bytes. It is set again by each event of the socket.
    let mut is_readable = true;
    // Whether the client has closed its sending side.
    let mut is_half_closed = false;
    loop {
        if let Some(certificate) = &mut certificate {
            certificate.check()?;
        }
        // Read everything that has arrived before asking for responses, so that produce requests share an fsync.
        while let Poll::Ready(buffer) = connection.poll_input(context)?
            && is_readable
        {
            match unless_blocked(stream.read(buffer))? {
                Some(0) => {
                    is_readable = false;
                    is_half_closed = true;
                }
                Some(count) => connection.advance_input(count),
                None => is_readable = false,
            }
        }
        let mut has_new_output = false;
        if unsent.is_none() {
            if let Poll::Ready(Some(output)) = connection.poll_output(context)? {
                unsent = Some(output);
                has_new_output = true;
            } else if is_half_closed {
                // The client has left. Its requests have taken effect, so do not wait for a delayed response.
                return Ok(());
            }
        }
        if let Some(output) = &mut unsent {
            let is_sent = unless_blocked(write_and_flush(output, &mut stream))?.is_some();
            if is_sent {
                unsent = None;
            }
            // Taking an output from the connection allows its next request to start, so return to step 1 even if the
            // socket is full. If that request started only after the wait, it would renew the idle timeout of a client
            // that is not reading its responses.
            if is_sent || has_new_output {
                continue;
            }
        }
        let has_event = wait_for_socket(&socket, &mut poll, &mut events, connection.timeout())?;
        if has_event {
            is_readable = true;
        }
    }
}

/// Waits for events, and passes on those of `socket`. Returns `true` if it had any.
fn wait_for_socket(socket: &Socket, poll: &mut mio::Poll, events: &mut Events, timeout: Duration) -> io::Result<bool> {
    wait(poll, events, timeout)?;
    let mut has_event = false;
    for event in events.iter().filter(|event| event.token() == SOCKET) {
        socket.on_event(event);
        has_event = true;
    }
    Ok(has_event)
}

fn write_and_flush(output: &mut Output, stream: &mut impl Write) -> io::Result<()> {
    output.write_to(&mut *stream)?;
    stream.flush()
}

/// Waits for events. A signal can end the wait early.
pub(super) fn wait(poll: &mut mio::Poll, events: &mut Events, timeout: Duration) -> io::Result<()> {
    match poll.poll(events, Some(timeout)) {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
        result => result,
    }
}

/// Returns `None` if the operation would have blocked.
fn unless_blocked<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}

/// Ends the thread's [`wait`] when the connection can make progress.
struct PollWaker(mio::Waker);

impl Wake for PollWaker {
    fn wake(self: Arc<Self>) {
        // After a failure, the connection still continues at its next event or timeout.
        let _ = self.0.wake();
    }
}
