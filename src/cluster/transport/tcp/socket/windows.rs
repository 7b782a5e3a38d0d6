//! Socket timeouts for Windows.
//!
//! When one of Windows' own timeouts expires, an unknown part of the data has been transferred, so the connection
//! cannot be used again. This socket is therefore always non-blocking, and waits with `WSAPoll`.

use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;
use std::os::windows::io::AsRawSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::time::Duration;

use windows_sys::Win32::Networking::WinSock::{POLLRDNORM, POLLWRNORM, SOCKET_ERROR, WSAPOLLFD, WSAPoll};

/// Limits each wait, because a shutdown by another thread does not end it.
const MAX_WAIT_MILLIS: i32 = 100;

/// Behaves like a `TcpStream` on Unix, except that a timeout may expire early.
pub(crate) struct Socket {
    stream: Arc<TcpStream>,
    is_nonblocking: AtomicBool,
    read_millis: AtomicI32,
    write_millis: AtomicI32,
}

#[expect(clippy::unnecessary_wraps, reason = "the methods match those of `TcpStream`")]
impl Socket {
    pub(crate) fn new(stream: Arc<TcpStream>) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream,
            is_nonblocking: AtomicBool::new(false),
            read_millis: AtomicI32::new(MAX_WAIT_MILLIS),
            write_millis: AtomicI32::new(MAX_WAIT_MILLIS),
        })
    }

    pub(crate) fn set_nonblocking(&self, is_nonblocking: bool) -> io::Result<()> {
        self.is_nonblocking.store(is_nonblocking, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.read_millis.store(wait_millis(timeout), Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.write_millis.store(wait_millis(timeout), Ordering::Relaxed);
        Ok(())
    }

    /// Runs `operation`. If it would block, waits for `events` and runs it once more.
    fn transfer(
        &self,
        events: i16,
        millis: &AtomicI32,
        mut operation: impl FnMut(&TcpStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let may_wait = !self.is_nonblocking.load(Ordering::Relaxed);
        match operation(&self.stream) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && may_wait => {}
            result => return result,
        }
        self.wait(events, millis.load(Ordering::Relaxed))?;
        operation(&self.stream)
    }

    #[expect(unsafe_code, reason = "the standard library cannot wait for a socket")]
    fn wait(&self, events: i16, millis: i32) -> io::Result<()> {
        let fd = usize::try_from(self.stream.as_raw_socket()).map_err(io::Error::other)?;
        let mut request = WSAPOLLFD { fd, events, revents: 0 };
        // SAFETY: the pointer is valid for one element, and `self` keeps the socket open.
        let result = unsafe { WSAPoll(&raw mut request, 1, millis) };
        if result == SOCKET_ERROR { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

impl Read for &Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.transfer(POLLRDNORM, &self.read_millis, |mut stream| stream.read(buffer))
    }
}

impl Write for &Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.transfer(POLLWRNORM, &self.write_millis, |mut stream| stream.write_vectored(slices))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn wait_millis(timeout: Option<Duration>) -> i32 {
    let millis = timeout.unwrap_or(Duration::MAX).as_millis();
    i32::try_from(millis).unwrap_or(i32::MAX).min(MAX_WAIT_MILLIS)
}
