//! The application's handle to an open port.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;
use std::{fmt, io};

use mio::Poll;

use super::acceptor::Acceptor;
use super::capacity::Capacity;
use super::dispatcher::Dispatcher;
use super::port::Port;
use super::threads::{Spawner, Threads};
use super::tls::{ServerTls, SharedTls};
use super::workers;
use crate::util::sync::{NotifyGuard, ProcessLocal};
use crate::util::trace;
use crate::wire::server::Server;

/// How long a drop waits for threads that are blocked, for example on the disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A TCP port on which a [`Server`] serves Kafka clients and the `taffrail` command.
///
/// ```no_run
/// use taffrail::Log;
/// use taffrail::wire::Server;
///
/// let log = Log::builder("data").advertised_address("127.0.0.1", 9092).open()?;
/// let _listener = Server::builder(&log).listen("127.0.0.1:9092")?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// **Keep the listener in a variable with a name,** because `let _ = ...` drops it at once. The compiler warns about a
/// listener that is not kept at all:
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # let log = taffrail::Log::builder("data").advertised_address("127.0.0.1", 9092).open()?;
/// taffrail::wire::Server::builder(&log).listen("127.0.0.1:9092")?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Stopping
///
/// Dropping the listener closes the port and the connections, and ends its threads. So does closing the log, or a fatal
/// error of the log. The address can be bound again as soon as the drop or the close has returned. A drop waits for the
/// threads, but for at most a second: a thread that is blocked in a request ends after that request.
///
/// # Resources
///
/// An idle listener has three threads and at most five file descriptors. Each client takes one more descriptor, and no
/// thread. Threads start as requests need them, up to a [limit](crate::guide::limits#memory-threads-and-files), and
/// exit when they are idle. See also [`max_connections`](crate::wire::ServerBuilder::max_connections).
///
/// A panic in an [`Authorizer`](crate::wire::Authorizer) or an [`Authenticator`](crate::wire::Authenticator) closes
/// only the connection that has caused it.
#[must_use = "dropping a listener closes its port; keep it with `let _listener = ...`"]
pub struct Listener {
    address: SocketAddr,
    server: Server,
    #[cfg(feature = "tls")]
    tls: Option<SharedTls>,
    _running: ProcessLocal<Running>,
}

impl Listener {
    pub(super) fn start(
        socket: TcpListener,
        server: Server,
        tls: Option<ServerTls>,
        capacity: &Capacity,
    ) -> io::Result<Self> {
        let address = socket.local_addr()?;
        let poll = Poll::new()?;
        let port = Arc::new(Port::new(socket, poll.registry())?);
        let subscription = server.env().stopped().subscribe(Waker::from(Arc::clone(&port)));
        server.env().check_open()?;

        let dispatcher = Arc::new(Dispatcher::new(poll.registry().try_clone()?, capacity, server.clone()));
        let tls = tls.map(SharedTls::new);
        let acceptor = Acceptor {
            port: Arc::clone(&port),
            server: server.clone(),
            tls: tls.clone(),
            dispatcher: Arc::clone(&dispatcher),
            max_sockets: capacity.sockets,
        };
        let (spawner, threads) = Spawner::new();
        let started = workers::start(&dispatcher, &spawner);
        let started = started.and_then(|()| spawner.spawn("taffrail-listen", move || acceptor.run(poll)));
        if let Err(error) = started {
            dispatcher.stop();
            return Err(io::Error::new(error.kind(), format!("cannot start the threads of the listener: {error}")));
        }
        let running = Running { server: server.clone(), port, threads, _subscription: subscription };
        Ok(Self {
            address,
            server,
            #[cfg(feature = "tls")]
            tls,
            _running: ProcessLocal::new(running),
        })
    }

    /// Returns the address to which the port is bound.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns the server, for example to [replace its users](Server::set_users).
    #[must_use]
    pub const fn server(&self) -> &Server {
        &self.server
    }

    /// Replaces the certificate and the authorities. A connected client whose certificate is no longer trusted is
    /// disconnected at its next request.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::InvalidInput`] if the listener does not use TLS, or if only one of the old and the new
    /// settings requires client certificates. Open a new listener for such a change.
    #[cfg(feature = "tls")]
    pub fn set_tls(&self, tls: ServerTls) -> io::Result<()> {
        let Some(current) = &self.tls else {
            let message = "the listener does not use TLS; open a new one with `ServerBuilder::tls`";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        };
        current.replace(tls)
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Stops the listener when it is dropped.
struct Running {
    server: Server,
    port: Arc<Port>,
    threads: Threads,
    /// Lets the log close the port.
    _subscription: NotifyGuard,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.port.close();
        let have_ended = self.threads.wait(STOP_TIMEOUT);
        if !have_ended {
            trace::warn!(self.server.env(), "the listener is closed, but a client's request is still blocked");
        }
    }
}
