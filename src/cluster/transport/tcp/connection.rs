//! Framing, timeouts and keep-alive messages on one socket.
//!
//! After the handshake, the connecting node sends frames, each preceded by its length as a big-endian `u32`. A length
//! of zero is a keep-alive message. The accepting node sends only keep-alive messages, which are single zero bytes.
//!
//! A socket operation blocks for at most one keep-alive interval. The thread that sends or receives the frames can
//! therefore also handle the keep-alive messages that travel in the opposite direction.

use std::io::{self, BufReader, ErrorKind, IoSlice, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use super::settings::{MIN_CONNECTION_TIMEOUT, Settings};
use super::socket::Socket;
use crate::clock::{Clock, MonotonicTime, SteppedClock, SystemClock};
use crate::cluster::transport::{Frame, MAX_FRAME_BYTES};
use crate::types::NodeId;

/// The number of keep-alive intervals in one connection timeout.
const KEEP_ALIVES_PER_TIMEOUT: u32 = 5;
const READ_BUFFER_BYTES: usize = 64 << 10;
/// The most memory that is allocated for a frame before any of its bytes have arrived.
const MAX_INITIAL_FRAME_CAPACITY: usize = 2 << 20;
/// `IOV_MAX` on Linux and macOS.
const MAX_SLICES_PER_WRITE: usize = 1024;

/// A socket with optional TLS.
pub(super) struct Connection {
    socket: Arc<Socket>,
    #[cfg(feature = "tls")]
    tls: Option<super::tls::TlsStream>,
    phase: Phase,
    timeout: Duration,
    /// The time since the peer last sent bytes, without the pauses of this process. During the handshake, it is the
    /// time since the handshake began. The connection fails when this reaches `timeout`.
    silence: SteppedClock,
    keep_alive_interval: Duration,
    next_keep_alive: MonotonicTime,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Handshake,
    Sending,
    Receiving,
}

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

impl Connection {
    /// Wraps a socket. `destination` is the peer of an outgoing connection, or `None` for an accepted connection.
    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "only TLS verifies the destination"))]
    pub(super) fn new(socket: Arc<TcpStream>, settings: &Settings, destination: Option<NodeId>) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        #[cfg(windows)]
        let socket = Arc::new(Socket::new(socket)?);
        let now = SystemClock.monotonic();
        let timeout = settings.connection_timeout;
        #[cfg(feature = "tls")]
        let tls = match &settings.tls {
            Some(config) => Some(config.wrap(Arc::clone(&socket), destination)?),
            None => None,
        };
        let mut connection = Self {
            #[cfg(feature = "tls")]
            tls,
            socket,
            phase: Phase::Handshake,
            timeout,
            silence: SteppedClock::new(now),
            keep_alive_interval: timeout,
            next_keep_alive: now,
        };
        connection.enter_phase(Phase::Handshake, timeout)?;
        Ok(connection)
    }

    /// Checks that the peer's certificate names `node`, if the connection uses TLS.
    #[cfg(feature = "tls")]
    pub(super) fn authenticate(&self, node: NodeId) -> io::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        tls.check_peer_certificate(node)
    }

    pub(super) fn into_writer(mut self, peer_timeout: Duration) -> io::Result<FrameWriter> {
        self.enter_phase(Phase::Sending, peer_timeout)?;
        Ok(FrameWriter(self))
    }

    pub(super) fn into_reader(mut self, peer_timeout: Duration) -> io::Result<FrameReader> {
        self.enter_phase(Phase::Receiving, peer_timeout)?;
        Ok(FrameReader(BufReader::with_capacity(READ_BUFFER_BYTES, self)))
    }

    /// Writes `frames` after the peer has rejected this node for belonging to another cluster. The write counts as part
    /// of the handshake, so it has the same time limit and no keep-alive messages.
    pub(super) fn write_last_frames(self, frames: &[Frame]) -> io::Result<()> {
        FrameWriter(self).write(frames)
    }

    /// Returns a reader for the peer's [`Self::write_last_frames`].
    pub(super) fn into_last_frames(self) -> FrameReader {
        FrameReader(BufReader::new(self))
    }

    pub(super) fn read_bytes<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    /// Writes and flushes all of `slices`. The first slice must not be empty.
    pub(super) fn write_slices(&mut self, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        while !slices.is_empty() {
            let count = slices.len().min(MAX_SLICES_PER_WRITE);
            let written = self.retry(|stream| stream.write_vectored(&slices[..count]))?;
            if written == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
            IoSlice::advance_slices(&mut slices, written);
        }
        self.retry(|stream| stream.flush())
    }

    fn enter_phase(&mut self, phase: Phase, peer_timeout: Duration) -> io::Result<()> {
        self.phase = phase;
        let shorter_timeout = self.timeout.min(peer_timeout).max(MIN_CONNECTION_TIMEOUT);
        self.keep_alive_interval = shorter_timeout / KEEP_ALIVES_PER_TIMEOUT;
        self.reset_silence();
        self.socket.set_read_timeout(Some(self.keep_alive_interval))?;
        self.socket.set_write_timeout(Some(self.keep_alive_interval))
    }

    fn reset_silence(&mut self) {
        self.silence = SteppedClock::new(SystemClock.monotonic()).with_interval(self.keep_alive_interval);
    }

    /// Repeats `operation` until it finishes or `silence` reaches the timeout, and exchanges keep-alive messages
    /// meanwhile.
    fn retry<T>(&mut self, mut operation: impl FnMut(&mut dyn Stream) -> io::Result<T>) -> io::Result<T> {
        loop {
            let now = SystemClock.monotonic();
            if now >= self.next_keep_alive && self.phase != Phase::Handshake {
                self.next_keep_alive = now.after(self.keep_alive_interval);
                self.exchange_keep_alive()?;
            }
            self.silence.step(now);
            if self.silence.elapsed() >= self.timeout {
                let problem = match self.phase {
                    Phase::Handshake => "the handshake did not finish within",
                    Phase::Sending | Phase::Receiving => "the peer was silent for",
                };
                return Err(io::Error::new(ErrorKind::TimedOut, format!("{problem} {:?}", self.timeout)));
            }
            match self.with_stream(&mut operation) {
                Err(error) if is_temporary(&error) => {}
                result => return result,
            }
        }
    }

    /// Sends or receives the keep-alive messages that travel in the opposite direction to the frames.
    fn exchange_keep_alive(&mut self) -> io::Result<()> {
        self.socket.set_nonblocking(true)?;
        if self.phase == Phase::Receiving {
            // Ignore write errors. A later read reports the broken connection, after returning the frames that have
            // already arrived.
            let _ = self.with_stream(|stream| {
                stream.write_all(&[0])?;
                stream.flush()
            });
        } else {
            match self.with_stream(|stream| stream.read(&mut [0; 256])) {
                Ok(0) => return Err(closed_by_peer()),
                Ok(_) => self.reset_silence(),
                Err(error) if is_temporary(&error) => {}
                Err(error) => return Err(error),
            }
        }
        self.socket.set_nonblocking(false)
    }

    fn with_stream<T>(&mut self, operation: impl FnOnce(&mut dyn Stream) -> T) -> T {
        #[cfg(feature = "tls")]
        if let Some(tls) = &mut self.tls {
            return operation(tls);
        }
        operation(&mut &*self.socket)
    }
}

/// Reports the end of the stream as an error instead of returning 0.
impl Read for Connection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.retry(|stream| stream.read(buffer))?;
        if self.phase != Phase::Handshake {
            self.reset_silence();
        }
        if len == 0 { Err(closed_by_peer()) } else { Ok(len) }
    }
}

/// The sending end of an established connection.
pub(super) struct FrameWriter(Connection);

impl FrameWriter {
    /// Returns the longest allowed time between calls to [`Self::write`].
    pub(super) const fn keep_alive_interval(&self) -> Duration {
        self.0.keep_alive_interval
    }

    /// Writes `frames` without copying them, or a keep-alive message if there are none.
    pub(super) fn write(&mut self, frames: &[Frame]) -> io::Result<()> {
        if frames.is_empty() {
            return self.0.write_slices(&mut [IoSlice::new(&[0; 4])]);
        }
        let mut headers = Vec::with_capacity(frames.len());
        for frame in frames {
            let len = u32::try_from(frame.len()).map_err(io::Error::other)?;
            headers.push(len.to_be_bytes());
        }
        let mut slices = Vec::new();
        for (header, frame) in headers.iter().zip(frames) {
            slices.push(IoSlice::new(header));
            slices.extend(frame.chunks().iter().map(|chunk| IoSlice::new(chunk)));
        }
        self.0.write_slices(&mut slices)
    }
}

/// The receiving end of an established connection.
pub(super) struct FrameReader(BufReader<Connection>);

impl FrameReader {
    /// Waits for the next frame.
    pub(super) fn read(&mut self) -> io::Result<Frame> {
        let mut header = [0; 4];
        // Skip keep-alive messages, which have a length of zero.
        while header == [0; 4] {
            self.0.read_exact(&mut header)?;
        }
        let len = u32::from_be_bytes(header) as usize;
        if len > MAX_FRAME_BYTES {
            return Err(io::Error::other(format!("a frame of {len} bytes exceeds the limit of {MAX_FRAME_BYTES}")));
        }
        // The buffer grows with the bytes that arrive, not with the length that the peer claims. For a frame of
        // 10 MiB, the steps are 2, 2, 4 and 2 MiB.
        let mut bytes = Vec::new();
        while bytes.len() < len {
            let missing = len - bytes.len();
            let max_step = bytes.len().max(MAX_INITIAL_FRAME_CAPACITY);
            let step = missing.min(max_step);
            bytes.try_reserve_exact(step)?;
            self.0.by_ref().take(step as u64).read_to_end(&mut bytes)?;
        }
        Ok(bytes.into())
    }
}

/// Returns `true` if the operation should be retried. An expired socket timeout is reported as `WouldBlock`.
fn is_temporary(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

fn closed_by_peer() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "the peer closed the connection")
}
