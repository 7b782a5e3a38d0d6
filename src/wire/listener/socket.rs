//! A client's non-blocking socket, which one thread reads and writes while others poll it or shut it down.

use std::io::{self, IoSlice, Read, Write};
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mio::event::Event;
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};

use crate::util::sync::RwLock;

/// A [`Socket`], which may be wrapped in TLS.
pub(super) trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

/// Clones refer to the same socket.
#[derive(Clone)]
pub(super) struct Socket(Arc<Shared>);

struct Shared {
    /// `None` once the socket is closed.
    stream: RwLock<Option<TcpStream>>,
    reads: Direction,
    writes: Direction,
}

/// The state of either the reads or the writes. Once a call would have blocked, further calls in that direction are
/// skipped until the socket reports an event for it.
///
/// On Windows, each call that would block repeats the event of the opposite direction. Trying both directions after
/// every event would therefore be a busy loop.
#[derive(Default)]
struct Direction {
    is_blocked: AtomicBool,
}

impl Direction {
    fn unblock(&self) {
        self.is_blocked.store(false, Ordering::SeqCst);
    }
}

impl Socket {
    pub(super) fn new(stream: TcpStream) -> Self {
        let stream = RwLock::new(Some(stream));
        Self(Arc::new(Shared { stream, reads: Direction::default(), writes: Direction::default() }))
    }

    /// Starts to report events to `registry`, beginning with the socket's current readiness.
    pub(super) fn register(&self, registry: &Registry, token: Token) -> io::Result<()> {
        let mut stream = self.0.stream.write();
        let stream = stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        registry.register(stream, token, Interest::READABLE | Interest::WRITABLE)
    }

    pub(super) fn deregister(&self, registry: &Registry) -> io::Result<()> {
        let mut stream = self.0.stream.write();
        registry.deregister(stream.as_mut().ok_or(io::ErrorKind::NotConnected)?)
    }

    /// Must be called for every event of the socket.
    pub(super) fn on_event(&self, event: &Event) {
        let has_ended = event.is_error() || event.is_write_closed();
        if has_ended || event.is_readable() || event.is_read_closed() {
            self.0.reads.unblock();
        }
        if has_ended || event.is_writable() {
            self.0.writes.unblock();
        }
    }

    /// Disconnects the client, even while another thread uses the socket.
    pub(super) fn shut_down(&self) {
        if let Some(stream) = &*self.0.stream.read() {
            // This fails only if the client has already left.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    pub(super) fn close(&self) {
        *self.0.stream.write() = None;
    }

    fn attempt(
        &self,
        direction: &Direction,
        operation: impl FnOnce(&TcpStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        // Set the flag first, so that an event during the operation is not lost.
        let was_blocked = direction.is_blocked.swap(true, Ordering::SeqCst);
        if was_blocked {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let stream = self.0.stream.read();
        let result = operation(stream.as_ref().ok_or(io::ErrorKind::NotConnected)?);
        if !matches!(&result, Err(error) if error.kind() == io::ErrorKind::WouldBlock) {
            direction.unblock();
        }
        result
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.attempt(&self.0.reads, |mut stream| stream.read(buffer))
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.attempt(&self.0.writes, |mut stream| stream.write(bytes))
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.attempt(&self.0.writes, |mut stream| stream.write_vectored(slices))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
