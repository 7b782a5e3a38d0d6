//! Receives `SIGHUP`.

use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// A socket to which the signal's handler writes a byte.
pub(super) struct Hangup(UnixStream);

impl Hangup {
    pub(super) fn register() -> io::Result<Self> {
        let (reader, writer) = UnixStream::pair()?;
        signal_hook::low_level::pipe::register(signal_hook::consts::SIGHUP, writer)?;
        Ok(Self(reader))
    }

    /// Waits for the next signal. Returns `false` after `timeout`.
    pub(super) fn wait(&mut self, timeout: Duration) -> bool {
        self.0.set_read_timeout(Some(timeout)).expect("the socket is open and the timeout is positive");
        self.0.read_exact(&mut [0]).is_ok()
    }
}
