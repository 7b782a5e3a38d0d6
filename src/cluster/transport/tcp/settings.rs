//! The settings of a TCP transport, and their validation.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::types::NodeId;

pub(super) const MIN_CONNECTION_TIMEOUT: Duration = Duration::from_millis(50);

/// [`TcpTransportBuilder`](super::TcpTransportBuilder) documents the fields.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) node: NodeId,
    /// A random id that distinguishes this transport from others with the same node id. It is set when it starts.
    pub(super) incarnation: u64,
    pub(super) advertised_address: Option<String>,
    pub(super) allowed_nodes: Vec<RangeInclusive<NodeId>>,
    #[cfg(feature = "tls")]
    pub(super) tls: Option<super::tls::SharedTls>,
    pub(super) allow_plaintext: bool,
    pub(super) connection_timeout: Duration,
    pub(super) initial_backoff: Duration,
    pub(super) max_backoff: Duration,
    pub(super) max_queued_bytes: usize,
}

impl Settings {
    pub(super) const fn new(node: NodeId) -> Self {
        Self {
            node,
            incarnation: 0,
            advertised_address: None,
            allowed_nodes: Vec::new(),
            #[cfg(feature = "tls")]
            tls: None,
            allow_plaintext: false,
            connection_timeout: Duration::from_secs(5),
            initial_backoff: Duration::from_millis(20),
            max_backoff: Duration::from_millis(500),
            max_queued_bytes: 64 << 20,
        }
    }

    pub(super) fn validate(&self) -> io::Result<()> {
        if self.connection_timeout < MIN_CONNECTION_TIMEOUT {
            return Err(invalid_input(format!("connection_timeout must be at least {MIN_CONNECTION_TIMEOUT:?}")));
        }
        if self.initial_backoff.is_zero() || self.initial_backoff > self.max_backoff {
            return Err(invalid_input("the initial reconnect_backoff must be positive and not above the maximum"));
        }
        if self.max_queued_bytes == 0 {
            return Err(invalid_input("max_queued_bytes must be positive"));
        }
        if let Some(address) = &self.advertised_address {
            self.check_peer_address(self.node, address)?;
            if address.len() > u8::MAX.into() {
                return Err(invalid_input("the advertised address must be at most 255 bytes long"));
            }
        }
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            tls.check_own_certificate(self.node)?;
        }
        Ok(())
    }

    /// Checks a peer's address as far as possible without resolving it.
    pub(super) fn check_peer_address(&self, node: NodeId, address: &str) -> io::Result<()> {
        if let Ok(address) = address.parse() {
            return self.check_security(address);
        }
        match address.split_once(':') {
            Some((host, port))
                if !host.is_empty() && !host.contains(char::is_control) && port.parse::<u16>().is_ok() =>
            {
                Ok(())
            }
            _ => Err(invalid_input(format!("invalid address {address:?} for node {node}: expected host:port"))),
        }
    }

    /// Rejects plaintext on a non-loopback address, unless the application has allowed it.
    pub(super) fn check_security(&self, address: SocketAddr) -> io::Result<()> {
        #[cfg(feature = "tls")]
        if self.tls.is_some() {
            return Ok(());
        }
        if self.allow_plaintext || address.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        Err(invalid_input(format!(
            "cannot use plaintext with {address}, which is not a loopback address; \
             configure TLS, or set allow_plaintext if the network is trusted"
        )))
    }
}

fn invalid_input(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, message.into())
}

/// Returns a function that puts `context` in front of an error's message.
pub(super) fn with_context(context: impl Display) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{context}: {error}"))
}
