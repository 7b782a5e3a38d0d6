//! The listening socket, which any thread can close.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Wake;

use mio::net::{TcpListener, TcpStream};
use mio::{Interest, Registry, Token};

use crate::util::sync::Mutex;

/// The token of the socket's events, and of its closing. No client has it.
pub(super) const PORT: Token = Token(usize::MAX);

pub(super) struct Port {
    /// `None` once the port is closed.
    socket: Mutex<Option<TcpListener>>,
    registry: Registry,
    closed: mio::Waker,
}

impl Port {
    /// Reports new clients, and the closing of the port, to `registry`.
    pub(super) fn new(socket: std::net::TcpListener, registry: &Registry) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let mut socket = TcpListener::from_std(socket);
        registry.register(&mut socket, PORT, Interest::READABLE)?;
        let closed = mio::Waker::new(registry, PORT)?;
        Ok(Self { socket: Mutex::new(Some(socket)), registry: registry.try_clone()?, closed })
    }

    /// Returns the next client without blocking. A closed port has none.
    pub(super) fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        self.socket.lock().as_ref().ok_or(io::ErrorKind::WouldBlock)?.accept()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.socket.lock().is_none()
    }

    /// Frees the address before it returns, and waits for no more than a system call of another thread.
    pub(super) fn close(&self) {
        let mut socket = self.socket.lock();
        if let Some(mut socket) = socket.take() {
            // A thread that is polling the socket could keep it bound for a moment. Closing it has the same effect
            // otherwise, so an error does not matter.
            let _ = self.registry.deregister(&mut socket);
        }
        // This fails only if the poller is gone.
        let _ = self.closed.wake();
    }
}

/// The log wakes the port when it is closed or has failed.
impl Wake for Port {
    fn wake(self: Arc<Self>) {
        self.close();
    }
}
