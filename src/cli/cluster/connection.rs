//! Connects to a node and logs in, and explains the failures of connections.

use std::cell::OnceCell;
use std::env;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::PathBuf;
use std::time::Duration;

use rustls::{AlertDescription, CertificateError};
use taffrail::NodeId;
use taffrail::wire::{AdminClient, AdminError, SaslMechanism, ServerStatus};

use super::tls::{self, TlsArguments};
use super::topology;
use crate::Result;
use crate::arguments::address::Address;
use crate::arguments::text::read_text;
use crate::output::{escape, format_duration};
use crate::serve::parse_timeout;

/// The heading of these options in the help text.
pub(crate) const HELP_HEADING: &str = "Connection";
/// Kafka's error code.
const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;

// The options for logging in and for TLS, which all commands with `--server` share.
#[derive(Debug, clap::Args)]
pub(crate) struct ConnectionArguments {
    #[arg(long, global = true, value_name = "NAME")]
    #[arg(help = "Log in as this user, with the password in --password-file or $TAFFRAIL_PASSWORD")]
    user: Option<String>,
    /// The file whose first line is the password, without the spaces around it
    #[arg(long, global = true, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// The way to log in: PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512
    #[arg(long, global = true, value_name = "NAME", default_value = "PLAIN", value_parser = parse_mechanism)]
    sasl_mechanism: SaslMechanism,
    /// Allow logging in to another machine without TLS
    #[arg(long, global = true)]
    insecure: bool,
    /// The time to wait for a connection, a response or a repair
    #[arg(long, global = true, value_name = "TIME", default_value = "30s", value_parser = parse_timeout)]
    timeout: Duration,
    #[command(flatten)]
    tls: TlsArguments,
    /// The password is read only once, because its file may be a pipe.
    #[arg(skip)]
    password: OnceCell<String>,
}

impl ConnectionArguments {
    pub(crate) fn connect(&self, address: &str) -> Result<Connection<'_>> {
        if address.contains(',') {
            return Err(format!("cannot connect to {address}: give the address of only one node").into());
        }
        let address = address.parse().map_err(|error| format!("cannot connect to {address}: {error}"))?;
        self.connect_to(&address)
    }

    fn connect_to(&self, address: &Address) -> Result<Connection<'_>> {
        let tls_session = self.tls.session(&address.host)?;
        let socket = open_socket(address, self.timeout)
            .map_err(|error| format!("cannot connect to {address}: {error}; start that node, or check --server"))?;
        let is_private = tls_session.is_some() || socket.peer_addr()?.ip().to_canonical().is_loopback();
        if self.user.is_some() && !is_private && !self.insecure {
            return Err(format!("the login would reach {address} unencrypted; add --tls-ca, or --insecure").into());
        }
        let stream: Box<dyn Stream> = match tls_session {
            Some(session) => Box::new(rustls::StreamOwned::new(session, socket.try_clone()?)),
            None => Box::new(socket.try_clone()?),
        };
        let mut client =
            AdminClient::connect(stream).map_err(|error| self.explain(address, &error, self.tls.advice()))?;
        if let Some(user) = &self.user {
            let result = client.authenticate(self.sasl_mechanism, user, self.password()?);
            result.map_err(|error| format!("cannot log in to {address} as {user}: {error}"))?;
        }
        Ok(Connection {
            arguments: self,
            address: address.clone(),
            socket,
            client,
            may_need_login: self.user.is_none(),
        })
    }

    fn password(&self) -> Result<&str> {
        if let Some(password) = self.password.get() {
            return Ok(password);
        }
        let password = match &self.password_file {
            Some(path) => {
                let text = read_text(path)?;
                let line = text.trim_start().lines().next();
                line.ok_or_else(|| format!("{} has no password", path.display()))?.to_owned()
            }
            None => env::var("TAFFRAIL_PASSWORD").map_err(|_| "--user needs --password-file or TAFFRAIL_PASSWORD")?,
        };
        Ok(self.password.get_or_init(|| password))
    }

    /// Describes an error. `advice` is added if the server ended the connection without giving a reason.
    fn explain(&self, address: &Address, error: &AdminError, advice: &str) -> String {
        let error = match error {
            AdminError::Io(error) => error,
            AdminError::Rejected { message, .. } => return escape(message.as_bytes()),
            _ => return format!("{address} sent a malformed response; {advice}"),
        };
        if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) {
            return format!(
                "{address} did not respond within {}; check the node, or raise --timeout",
                format_duration(self.timeout)
            );
        }
        match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                format!("the certificate of {address} is not signed by an authority in --tls-ca")
            }
            Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. })) => {
                format!(
                    "the certificate of {address} is for another name; connect to that name, or add --tls-server-name"
                )
            }
            Some(cause @ rustls::Error::InvalidCertificate(_)) => {
                format!("the certificate of {address} is invalid: {}", tls::describe(cause))
            }
            Some(rustls::Error::AlertReceived(
                AlertDescription::BadCertificate
                | AlertDescription::CertificateUnknown
                | AlertDescription::DecryptError
                | AlertDescription::UnsupportedCertificate,
            )) => format!("{address} has refused --tls-cert; {}", tls::REQUIREMENTS),
            // A server sends this if the client does not support its key.
            Some(rustls::Error::AlertReceived(AlertDescription::HandshakeFailure)) => {
                format!(
                    "{address} has refused the handshake, perhaps because of its certificate; {}",
                    tls::REQUIREMENTS
                )
            }
            Some(rustls::Error::AlertReceived(AlertDescription::CertificateRequired)) => {
                format!("{address} requires a client certificate; add --tls-cert and --tls-key")
            }
            Some(rustls::Error::AlertReceived(AlertDescription::UnknownCA)) => {
                format!("{address} does not trust the authority that signed --tls-cert")
            }
            Some(rustls::Error::AlertReceived(AlertDescription::CertificateExpired)) => {
                format!("{address} reports that --tls-cert has expired or is not valid yet")
            }
            _ => format!("{address} closed the connection; {advice}"),
        }
    }
}

fn open_socket(address: &Address, timeout: Duration) -> io::Result<TcpStream> {
    let mut result = Err(io::Error::other("the host has no address"));
    for candidate in address.to_socket_addrs()? {
        result = TcpStream::connect_timeout(&candidate, timeout);
        if result.is_ok() {
            break;
        }
    }
    let socket = result?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    Ok(socket)
}

fn parse_mechanism(text: &str) -> Result<SaslMechanism> {
    let mechanisms = [SaslMechanism::Plain, SaslMechanism::ScramSha256, SaslMechanism::ScramSha512];
    let found = mechanisms.into_iter().find(|mechanism| mechanism.to_string().eq_ignore_ascii_case(text.trim()));
    Ok(found.ok_or("expected PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512")?)
}

/// A socket, with or without TLS.
pub(crate) trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

pub(crate) type Client = AdminClient<Box<dyn Stream>>;

/// A connection to one node.
pub(crate) struct Connection<'a> {
    arguments: &'a ConnectionArguments,
    address: Address,
    /// The socket of `client`, for changing its timeout.
    socket: TcpStream,
    client: Client,
    /// Whether a missing `--user` could explain a disconnection. A server that requires a login disconnects on the
    /// first request, so this is set only until that request has ended.
    may_need_login: bool,
}

impl Connection<'_> {
    pub(super) const fn timeout(&self) -> Duration {
        self.arguments.timeout
    }

    /// Opens a connection to `node`. `status` must come from this connection.
    pub(super) fn connect_to_node(&self, status: &ServerStatus, node: NodeId) -> Result<Self> {
        // The address that the user gave also works through a tunnel.
        if node == status.node {
            return self.arguments.connect_to(&self.address);
        }
        // Do not use the address of a fenced node. If this cluster was started from copies of another cluster's
        // directories, a node that has not started yet still has its old address, which leads to the other cluster.
        let nodes = &topology::cluster(status)?.nodes;
        if nodes.iter().any(|other| other.id == node && !other.is_active) {
            return Err(format!("node {node} is fenced; start it, or pass its address as --server").into());
        }
        let address =
            topology::address(status, node).ok_or_else(|| format!("node {node} has no address for clients"))?;
        self.arguments.connect_to(&address)
    }

    /// Returns whether the client address of `node` refuses a connection, or does not accept one quickly.
    pub(super) fn is_unreachable(&self, status: &ServerStatus, node: NodeId) -> bool {
        const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
        let timeout = PROBE_TIMEOUT.min(self.timeout());
        let fails = |address| open_socket(&address, timeout).is_err();
        node != status.node && topology::address(status, node).is_some_and(fails)
    }

    pub(super) fn status(&mut self) -> Result<ServerStatus> {
        self.call(AdminClient::status)
    }

    /// Sends a request, and explains its error.
    pub(super) fn call<T>(&mut self, request: impl FnOnce(&mut Client) -> Result<T, AdminError>) -> Result<T> {
        let result = request(&mut self.client).map_err(|error| {
            let message = self.explain(&error);
            match error {
                AdminError::Rejected { code: CLUSTER_AUTHORIZATION_FAILED, .. } => PermissionDenied(message).into(),
                _ => message.into(),
            }
        });
        self.may_need_login = false;
        result
    }

    /// Like [`Self::call`], but leaves the error to the caller.
    pub(crate) fn try_call<T>(
        &mut self,
        request: impl FnOnce(&mut Client) -> Result<T, AdminError>,
    ) -> Result<T, AdminError> {
        let result = request(&mut self.client);
        // Even a rejection shows that the server responds without a login. After another error, keep the flag, because
        // the caller has yet to call `explain`.
        if matches!(result, Ok(_) | Err(AdminError::Rejected { .. })) {
            self.may_need_login = false;
        }
        result
    }

    pub(crate) fn explain(&self, error: &AdminError) -> String {
        let advice = if self.may_need_login {
            "add --user if it requires a password"
        } else {
            "run the command again, on another node if this one is down"
        };
        self.arguments.explain(&self.address, error, advice)
    }

    /// Like [`Self::call`], for a request whose duration depends on the size of a replica.
    pub(super) fn call_without_timeout<T>(
        &mut self,
        request: impl FnOnce(&mut Client) -> Result<T, AdminError>,
    ) -> Result<T> {
        self.socket.set_read_timeout(None)?;
        let result = self.call(request);
        self.socket.set_read_timeout(Some(self.timeout()))?;
        result
    }
}

/// The error for a request that the user may not make.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct PermissionDenied(String);
