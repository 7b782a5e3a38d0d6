//! The syntax of every option that takes a network address.

use std::net::{SocketAddr, ToSocketAddrs};
use std::str::FromStr;
use std::{fmt, io, vec};

const DEFAULT_HOST: &str = "127.0.0.1";
const MAX_HOST_BYTES: usize = 255;

/// An address that is written as `[HOST:]PORT`. A port alone is on the loopback interface.
#[derive(Clone, Debug)]
pub(crate) struct Address {
    /// A name or an IP address, without the brackets of IPv6.
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected HOST:PORT or PORT, such as localhost:9092 or 9092";

        let text = text.trim();
        let (host, port) = text.rsplit_once(':').unwrap_or((DEFAULT_HOST, text));
        // A URL has slashes, and a list has commas or spaces.
        if host.contains(['/', ',', ' ']) {
            return Err(EXPECTED);
        }
        let host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(ipv6) => ipv6,
            // Without brackets, the last group of `fd00::1:2` would be taken for the port.
            None if host.contains(':') => return Err("expected HOST:PORT or PORT, with an IPv6 host in brackets"),
            None => host,
        };
        if host.is_empty() || host.len() > MAX_HOST_BYTES || host.contains(['[', ']']) {
            return Err(EXPECTED);
        }
        let port = port.parse().map_err(|_| EXPECTED)?;
        Ok(Self { host: host.to_owned(), port })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

impl ToSocketAddrs for Address {
    type Iter = vec::IntoIter<SocketAddr>;

    fn to_socket_addrs(&self) -> io::Result<Self::Iter> {
        (self.host.as_str(), self.port).to_socket_addrs()
    }
}
