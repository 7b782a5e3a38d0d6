//! Moves bytes between one client's socket and its connection.

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use mio::net::TcpStream;
use mio::unix::SourceFd;
use mio::{Events, Interest, Token};
use taffrail::wire::{Connection, Output};

use super::security::{Stream, Tls};
use crate::Result;

const SOCKET: Token = Token(0);
const WAKER: Token = Token(1);

/// A client's socket, which another thread can shut down.
pub(super) struct Socket(Arc<TcpStream>);

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.as_ref().read(buffer)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.as_ref().write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.as_ref().write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_ref().flush()
    }
}

/// Serves a client on the calling thread until either side ends the connection.
pub(super) fn serve(socket: Arc<TcpStream>, mut connection: Connection, tls: Option<&Tls>) -> Result<()> {
    socket.set_nodelay(true)?;
    let (mut poll, mut events) = (mio::Poll::new()?, Events::with_capacity(2));
    poll.registry().register(&mut SourceFd(&socket.as_raw_fd()), SOCKET, Interest::READABLE | Interest::WRITABLE)?;
    let waker = Waker::from(Arc::new(PollWaker(mio::Waker::new(poll.registry(), WAKER)?)));
    let context = &mut Context::from_waker(&waker);
    let mut stream: Box<dyn Stream> = match tls {
        Some(tls) => tls.wrap(Socket(socket))?,
        None => Box::new(Socket(socket)),
    };
    let (mut unsent, mut is_readable, mut is_half_closed) = (None::<Output>, true, false);
    loop {
        // Read everything that has arrived before asking for responses, so that produce requests share an fsync.
        while let Poll::Ready(buffer) = connection.poll_input(context)?
            && is_readable
        {
            match unless_blocked(stream.read(buffer))? {
                Some(0) => (is_readable, is_half_closed) = (false, true),
                Some(count) => connection.advance_input(count),
                None => is_readable = false,
            }
        }
        let was_writing = unsent.is_some();
        if !was_writing {
            match connection.poll_output(context)? {
                Poll::Ready(Some(output)) => unsent = Some(output),
                // The client has left. Its requests have taken effect, so do not wait for a delayed response.
                _ if is_half_closed => return Ok(()),
                _ => {}
            }
        }
        if let Some(output) = &mut unsent {
            if unless_blocked(output.write_to(&mut stream).and_then(|()| stream.flush()))?.is_some() {
                unsent = None;
            }
            // A new output lets the next request start. Starting it only after the wait would renew the idle timeout.
            if unsent.is_none() || !was_writing {
                continue;
            }
        }
        wait(&mut poll, &mut events, connection.timeout())?;
        is_readable |= events.iter().any(|event| event.token() == SOCKET);
    }
}

/// Waits for events. A signal can end the wait early.
pub(super) fn wait(poll: &mut mio::Poll, events: &mut Events, timeout: Duration) -> io::Result<()> {
    match poll.poll(events, Some(timeout)) {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
        result => result,
    }
}

fn unless_blocked<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

struct PollWaker(mio::Waker);

impl Wake for PollWaker {
    fn wake(self: Arc<Self>) {
        // After a failure, the connection still continues at its next event or timeout.
        drop(self.0.wake());
    }
}
