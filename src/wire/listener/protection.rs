//! The rule that keeps an unprotected port from being opened to other machines.

use std::net::SocketAddr;

/// What protects the clients of a [`Listener`](crate::wire::Listener). The default is nothing.
///
/// [`listen`](crate::wire::ServerBuilder::listen) applies this rule by itself. Use the type to validate a program's
/// configuration before you open the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Protection {
    has_tls: bool,
    has_authentication: bool,
}

impl Protection {
    /// Sets whether connections use TLS.
    pub const fn tls(mut self, enabled: bool) -> Self {
        self.has_tls = enabled;
        self
    }

    /// Sets whether clients need a password or a certificate.
    pub const fn authentication(mut self, enabled: bool) -> Self {
        self.has_authentication = enabled;
        self
    }

    /// Returns `false` if other machines could use a listener on `address` without authenticating, or read its traffic.
    #[must_use]
    pub const fn is_enough_for(self, address: SocketAddr) -> bool {
        address.ip().to_canonical().is_loopback() || (self.has_tls && self.has_authentication)
    }
}
