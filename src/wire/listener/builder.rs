//! The methods of [`ServerBuilder`] that open a port.

use std::io::{self, ErrorKind};
use std::mem;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};

use super::capacity::{self, Capacity};
use super::handle::Listener;
use super::protection::Protection;
use super::tls::ServerTls;
use crate::wire::server::ServerBuilder;

impl ServerBuilder {
    /// Requires the clients of the [`Listener`] to use TLS. Default: plaintext.
    ///
    /// [`build`](Self::build) rejects this setting, because the application then supplies the connections.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: ServerTls) -> Self {
        self.listener.tls = Some(tls);
        self
    }

    /// Sets whether the [`Listener`] may use an address other than loopback although it lacks TLS or authentication.
    /// Without authentication, whoever reaches the port can read and delete every topic. Default: `false`.
    pub const fn allow_insecure(mut self, allowed: bool) -> Self {
        self.listener.allow_insecure = allowed;
        self
    }

    /// Creates the server, and serves its clients on `address` until the [`Listener`] is dropped or the log is closed.
    /// Kafka: `listeners`.
    ///
    /// Clients are told to connect to the log's [advertised address](crate::LogBuilder::advertised_address), so that
    /// must lead to this port.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] for an address other than loopback, unless the server has both TLS and
    /// authentication, or [`allow_insecure`](Self::allow_insecure) is set. Authentication is [`users`](Self::users), an
    /// [`authenticator`](Self::authenticator), or client certificates.
    ///
    /// Also fails if the address cannot be bound, if the log is closed, and for the errors of [`build`](Self::build).
    #[doc(alias = "listeners")]
    #[doc(alias = "bind")]
    pub fn listen(self, address: impl ToSocketAddrs) -> io::Result<Listener> {
        let addresses = address.to_socket_addrs();
        let addresses: Vec<_> = addresses.map_err(|error| cannot_listen("the address", &error))?.collect();
        for &address in &addresses {
            self.check_exposure(address)?;
        }
        let socket = TcpListener::bind(&addresses[..]).map_err(|error| {
            let names: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
            cannot_listen(&names.join(" or "), &error)
        })?;
        self.listen_on(socket)
    }

    /// Like [`listen`](Self::listen), for a socket that is already bound. To use any free port, bind port 0, open the
    /// log with the resulting address, and call this.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`listen`](Self::listen).
    pub fn listen_on(mut self, socket: TcpListener) -> io::Result<Listener> {
        self.check_exposure(socket.local_addr()?)?;
        let connections = *self.max_connections.get_or_insert_with(capacity::default_connections);
        let settings = mem::take(&mut self.listener);
        Listener::start(socket, self.build()?, settings.tls, &Capacity::new(connections))
    }

    fn check_exposure(&self, address: SocketAddr) -> io::Result<()> {
        let tls = self.listener.tls.as_ref();
        let has_authentication = self.requires_login() || tls.is_some_and(ServerTls::requires_client_certificates);
        let protection = Protection::default().tls(tls.is_some()).authentication(has_authentication);
        if self.listener.allow_insecure || protection.is_enough_for(address) {
            return Ok(());
        }
        let message = format!(
            "{address} is not a loopback address; set the server's `tls` (Cargo feature `tls`) and require either \
             `users` or client certificates, or set `allow_insecure`"
        );
        Err(io::Error::new(ErrorKind::InvalidInput, message))
    }
}

fn cannot_listen(address: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot listen for clients on {address}: {error}; choose another address"))
}
