//! A client's non-blocking socket, which another thread can shut down.

use std::io::{self, IoSlice, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use mio::event::Event;
use mio::net::TcpStream;

/// Clones refer to the same socket.
#[derive(Clone)]
pub(super) struct Socket {
    stream: Arc<TcpStream>,
    reads: Arc<Direction>,
    writes: Arc<Direction>,
}

impl Socket {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { stream: Arc::new(stream), reads: Arc::default(), writes: Arc::default() }
    }

    pub(super) fn downgrade(&self) -> Weak<TcpStream> {
        Arc::downgrade(&self.stream)
    }

    /// Must be called for every event of the socket.
    pub(super) fn on_event(&self, event: &Event) {
        let has_ended = event.is_error() || event.is_write_closed();
        if has_ended || event.is_readable() || event.is_read_closed() {
            self.reads.unblock();
        }
        if has_ended || event.is_writable() {
            self.writes.unblock();
        }
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reads.attempt(|| self.stream.as_ref().read(buffer))
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.writes.attempt(|| self.stream.as_ref().write(bytes))
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.writes.attempt(|| self.stream.as_ref().write_vectored(slices))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.as_ref().flush()
    }
}

/// Skips the reads, or the writes, that are known to block.
///
/// On Windows, each call that would block repeats the event of the opposite direction. Trying both directions after
/// every event would therefore be a busy loop.
#[derive(Default)]
struct Direction {
    is_blocked: AtomicBool,
}

impl Direction {
    fn attempt(&self, operation: impl FnOnce() -> io::Result<usize>) -> io::Result<usize> {
        if self.is_blocked.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let result = operation();
        if matches!(&result, Err(error) if error.kind() == io::ErrorKind::WouldBlock) {
            self.is_blocked.store(true, Ordering::Relaxed);
        }
        result
    }

    fn unblock(&self) {
        self.is_blocked.store(false, Ordering::Relaxed);
    }
}
