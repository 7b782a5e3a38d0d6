//! Mutual TLS, with the node id in the certificate.

use std::fmt;
use std::io::{self, BufReader, ErrorKind, IoSlice, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use rustls::client::{Resumption, verify_server_name};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, ClientConnection, InvalidMessage, RootCertStore, ServerConfig, ServerConnection};

use super::certificate_advice::{SUPPORTED_KEYS, advice_for, parse_certificates};
use super::socket::Socket;
use crate::clock::{Clock as _, MonotonicTime, SystemClock};
use crate::types::NodeId;
use crate::util::sync::Mutex;

/// The most encrypted bytes that one system call reads or writes.
const SOCKET_BUFFER_BYTES: usize = 128 << 10;
/// How long a connection relies on a verification of the peer's certificate.
const VERIFICATION_INTERVAL: Duration = Duration::from_secs(1);

/// The certificates and private key of one node, for [`TcpTransportBuilder::tls`](super::TcpTransportBuilder::tls).
///
/// Connections use TLS 1.3. The certificate of node 7 must have the DNS name `taffrail-node-7` as a subject alternative
/// name, and be valid for both server and client authentication. Both ends of a connection check this name. The name is
/// never looked up in DNS, and the peers' host names are not checked, so a node can move without a new certificate.
///
/// Use a separate certificate authority (CA) for each cluster. The [deployment guide](crate::guide::deployment#tls)
/// shows how to create the files.
///
/// # Examples
///
/// ```no_run
/// use std::fs::read;
/// use taffrail::cluster::transport::TlsConfig;
/// use taffrail::{NodeId, TcpTransport};
///
/// let tls = TlsConfig::from_pem(read("ca.pem")?, read("node-1.pem")?, read("node-1.key")?)?;
/// let transport = TcpTransport::builder(NodeId(1)).tls(tls).peer(NodeId(2), "10.0.0.2:7400").bind("10.0.0.1:7400")?;
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone)]
pub struct TlsConfig {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
    chain: Vec<CertificateDer<'static>>,
}

impl TlsConfig {
    /// Creates a configuration from the contents of three PEM files:
    ///
    /// - `authorities`: one or more trusted CA certificates (Kafka: `ssl.truststore.certificates`).
    /// - `chain`: this node's certificate, then any intermediate ones (Kafka: `ssl.keystore.certificate.chain`).
    /// - `key`: this node's private key, unencrypted (Kafka: `ssl.keystore.key`).
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::InvalidInput`] if an argument cannot be parsed, or if the key does not match the
    /// certificate.
    pub fn from_pem(authorities: impl AsRef<[u8]>, chain: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> io::Result<Self> {
        Self::parse(authorities.as_ref(), chain.as_ref(), key.as_ref())
    }

    fn parse(authorities: &[u8], chain: &[u8], key: &[u8]) -> io::Result<Self> {
        let mut roots = RootCertStore::empty();
        for authority in parse_certificates(authorities).map_err(invalid("invalid PEM for the CA certificates"))? {
            roots.add(authority).map_err(invalid("invalid CA certificate"))?;
        }
        let chain = parse_certificates(chain).map_err(invalid("invalid PEM for the node's certificate"))?;
        // Replace the parser's error, because it can quote the private key.
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|_| "expected an unencrypted PKCS #8, PKCS #1 or SEC 1 key")
            .map_err(invalid("invalid PEM for the private key"))?;

        let roots = Arc::new(roots);
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds much faster than AWS-LC")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let verifier = verifier.build().map_err(invalid("invalid CA certificate"))?;
        let unusable = explain_own("cannot use the node's certificate with this private key");
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(&unusable)?
            .with_client_cert_verifier(Arc::clone(&verifier))
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(&unusable)?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(&unusable)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain.clone(), key)
            .map_err(&unusable)?;
        // Disable session resumption, because a resumed session would not notice that a certificate has expired.
        server.send_tls13_tickets = 0;
        client.resumption = Resumption::disabled();
        Ok(Self { client: Arc::new(client), server: Arc::new(server), verifier, chain })
    }

    /// Checks that a node's certificate chain is trusted and valid now. Does not check its name.
    ///
    /// This verifies the chain as a client's, even if the node is the server of a connection. That works because every
    /// node's certificate must be valid for both client and server authentication.
    fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let (own, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        self.verifier.verify_client_cert(own, intermediates, UnixTime::now())?;
        Ok(())
    }
}

impl fmt::Debug for TlsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsConfig").finish_non_exhaustive()
    }
}

/// The current [`TlsConfig`] of a transport, which its connections share.
#[derive(Clone, Debug)]
pub(super) struct SharedTls(Arc<Mutex<TlsConfig>>);

impl SharedTls {
    pub(super) fn new(config: TlsConfig) -> Self {
        Self(Arc::new(Mutex::new(config)))
    }

    pub(super) fn current(&self) -> TlsConfig {
        self.0.lock().clone()
    }

    /// Replaces the CAs, the certificate and the key. New sessions use all three. Open sessions verify their peers
    /// against the new CAs when the next verification is due.
    ///
    /// Fails, and changes nothing, unless the new certificate names `node`, is from one of the new CAs, and is valid
    /// now for client authentication. Does not check that it is valid for server authentication, or that the peers
    /// trust its CA.
    pub(super) fn replace(&self, config: TlsConfig, node: NodeId) -> io::Result<()> {
        check_name(&config.chain, node)?;
        config.verify(&config.chain).map_err(explain_own("other nodes would reject the certificate"))?;
        *self.0.lock() = config;
        Ok(())
    }

    /// Checks only that this node's certificate names `node`, not that it is trusted or valid now.
    pub(super) fn check_own_certificate(&self, node: NodeId) -> io::Result<()> {
        check_name(&self.current().chain, node)
    }

    /// Starts a session as the client of `destination`, or as the server if that is `None`.
    pub(super) fn wrap(&self, socket: Arc<Socket>, destination: Option<NodeId>) -> io::Result<TlsStream> {
        let mut session = if let Some(node) = destination {
            let client = ClientConnection::new(self.current().client, name_of(node)?);
            rustls::Connection::Client(client.map_err(io::Error::other)?)
        } else {
            let server = ServerConnection::new(self.current().server);
            rustls::Connection::Server(server.map_err(io::Error::other)?)
        };
        session.set_buffer_limit(Some(SOCKET_BUFFER_BYTES));
        let input = BufReader::with_capacity(SOCKET_BUFFER_BYTES, SharedSocket(Arc::clone(&socket)));
        let next_verification = SystemClock.monotonic().after(VERIFICATION_INTERVAL);
        Ok(TlsStream { config: self.clone(), next_verification, session, socket, input })
    }
}

/// A TLS session on a socket. Reading also advances the TLS handshake.
///
/// Unlike `rustls::Stream`, a read succeeds even while writes are blocked. Each call to `read` also reads from the
/// socket at most once, which lets the caller enforce a deadline against a peer that sends one byte at a time.
pub(super) struct TlsStream {
    config: SharedTls,
    next_verification: MonotonicTime,
    session: rustls::Connection,
    socket: Arc<Socket>,
    /// Buffers the socket, because `session` reads only 4 KiB at a time, and each read would otherwise be a system
    /// call.
    input: BufReader<SharedSocket>,
}

struct SharedSocket(Arc<Socket>);

impl Read for SharedSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.as_ref().read(buffer)
    }
}

impl TlsStream {
    /// Checks that the peer's certificate names `node`. The session verifies the certificate chain before it returns
    /// any data.
    pub(super) fn check_peer_certificate(&self, node: NodeId) -> io::Result<()> {
        check_name(self.session.peer_certificates().unwrap_or_default(), node)
    }

    /// Fails if the peer's certificate has expired since the handshake, or if its CA is no longer trusted.
    fn verify_peer_if_due(&mut self) -> io::Result<()> {
        let now = SystemClock.monotonic();
        if now < self.next_verification || self.session.is_handshaking() {
            return Ok(());
        }
        let chain = self.session.peer_certificates().unwrap_or_default();
        self.config.current().verify(chain).map_err(|error| explain(&error))?;
        self.next_verification = now.after(VERIFICATION_INTERVAL);
        Ok(())
    }
}

impl Read for TlsStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.session.wants_read() {
            let received = self.session.read_tls(&mut self.input)?;
            if received == 0 {
                return Ok(0);
            }
            let result = self.session.process_new_packets();
            // Send pending handshake messages and alerts. Ignore a write error, because the next read may return the
            // peer's alert, which explains the failure better.
            let _ = self.flush();
            result.map_err(|error| explain(&error))?;
        } else if self.session.is_handshaking() {
            // The session wants no input until it has sent its pending handshake messages, such as a client's first
            // one. If they cannot be sent, no read follows that could report the failure, so return this error.
            self.flush()?;
        }
        self.verify_peer_if_due()?;
        self.session.reader().read(buffer)
    }
}

impl Write for TlsStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.flush()?;
        self.verify_peer_if_due()?;
        self.session.writer().write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.session.wants_write() {
            let written = self.session.write_tls(&mut &*self.socket)?;
            if written == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}

/// Returns the DNS name that a node's certificate must have. It has a single label, so no wildcard matches it.
fn name_of(node: NodeId) -> io::Result<ServerName<'static>> {
    ServerName::try_from(format!("taffrail-node-{node}")).map_err(io::Error::other)
}

fn check_name(chain: &[CertificateDer<'_>], node: NodeId) -> io::Result<()> {
    let name = name_of(node)?;
    if let Some(certificate) = chain.first()
        && let Ok(certificate) = ParsedCertificate::try_from(certificate)
        && verify_server_name(&certificate, &name).is_ok()
    {
        return Ok(());
    }
    let message = format!(
        "the certificate does not belong to node {node}: it lacks the subject alternative name DNS:{}",
        name.to_str()
    );
    Err(io::Error::new(ErrorKind::InvalidInput, message))
}

/// Converts a TLS error to a message for operators. Unlike some messages of rustls, it never contains the current time,
/// so a repeated failure has the same text and is logged only once.
fn explain(error: &rustls::Error) -> io::Error {
    use rustls::CertificateError::{BadSignature, ExpiredContext, NotValidYetContext, UnknownIssuer};
    use rustls::Error::{AlertReceived, InvalidCertificate};

    if let Some(advice) = advice_for(error) {
        return io::Error::other(format!("the peer's certificate {advice}"));
    }
    io::Error::other(match error {
        rustls::Error::NoCertificatesPresented => {
            format!("the peer sent no certificates; if it has one, its key must be {SUPPORTED_KEYS}")
        }
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => "the peer does not use TLS".to_owned(),
        InvalidCertificate(UnknownIssuer | BadSignature) => {
            "the peer's certificate is not from a trusted CA".to_owned()
        }
        InvalidCertificate(ExpiredContext { .. }) => "the peer's certificate has expired".to_owned(),
        InvalidCertificate(NotValidYetContext { .. }) => "the peer's certificate is not valid yet".to_owned(),
        AlertReceived(alert) => format!("the peer sent the TLS alert {alert:?}; check this node's certificate"),
        _ => format!("TLS failed: {error}"),
    })
}

/// Converts an error about this node's own certificate.
fn explain_own(context: &str) -> impl Fn(rustls::Error) -> io::Error {
    move |error| match advice_for(&error) {
        Some(advice) => invalid(context)(format!("the certificate {advice}")),
        None => invalid(context)(error.to_string()),
    }
}

fn invalid<E: fmt::Display>(context: &str) -> impl FnOnce(E) -> io::Error {
    move |error| io::Error::new(ErrorKind::InvalidInput, format!("{context}: {error}"))
}
