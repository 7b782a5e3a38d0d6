//! The server's side of TLS 1.2 and 1.3.

use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, InvalidMessage, RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use x509_cert::Certificate;
use x509_cert::der::Decode as _;

use super::socket::{Socket, Stream};
use crate::cluster::transport::tcp::certificate_advice::{SUPPORTED_KEYS, advice_for, parse_certificates};
use crate::util::sync::RwLock;

/// The certificate of a [`Listener`](crate::wire::Listener), and the authorities of its clients' certificates.
///
/// Clients need TLS 1.2 or 1.3. Sessions are not resumed.
///
/// # Examples
///
/// ```no_run
/// use std::fs::read;
/// use taffrail::Log;
/// use taffrail::wire::{Server, ServerTls};
///
/// let log = Log::builder("data").advertised_address("log.example.com", 9093).open()?;
/// let tls = ServerTls::from_pem(read("chain.pem")?, read("key.pem")?)?.client_authorities(read("ca.pem")?)?;
/// let _listener = Server::builder(&log).tls(tls).listen("0.0.0.0:9093")?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct ServerTls {
    config: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
    authorities_name: Arc<str>,
}

impl ServerTls {
    /// Parses the contents of two PEM files:
    ///
    /// - `chain`: the server's certificate, then any intermediate ones (Kafka: `ssl.keystore.certificate.chain`).
    /// - `key`: its private key, unencrypted (Kafka: `ssl.keystore.key`).
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if an argument cannot be parsed, or if the key does not match the
    /// certificate.
    pub fn from_pem(chain: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> io::Result<Self> {
        let chain = parse_certificates(chain.as_ref());
        let chain = chain.map_err(|error| invalid(format!("invalid PEM for the certificate: {error}")))?;
        // Replace the parser's error, because it can quote the private key.
        let key = PrivateKeyDer::from_pem_slice(key.as_ref());
        let key = key.map_err(|_| invalid("the private key must be an unencrypted key in PEM format"))?;
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds much faster than AWS-LC")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let certificate = CertifiedKey::from_der(chain, key, &provider);
        let certificate = certificate.map_err(|error| match advice_for(&error) {
            Some(advice) => invalid(format!("the certificate {advice}")),
            None => invalid(format!("the certificate does not work with the key: {error}")),
        })?;
        let verifier = WebPkiClientVerifier::no_client_auth();
        let config = server_config(provider, Arc::new(SingleCertAndKey::from(certificate)), Arc::clone(&verifier))?;
        Ok(Self { config, verifier, authorities_name: "`ServerTls::client_authorities`".into() })
    }

    /// Requires each client to have a certificate from one of the authorities in this PEM file. Kafka:
    /// `ssl.truststore.certificates`, with `ssl.client.auth=required`.
    ///
    /// The certificate's subject, such as `CN=ann,O=Example`, is the client's
    /// [principal](crate::wire::Access::principal), unless the server requires a login too. A connection works only
    /// while its certificate is valid. Revocation is not checked.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `authorities` has no certificate, or an invalid one.
    #[doc(alias = "ssl.client.auth")]
    pub fn client_authorities(self, authorities: impl AsRef<[u8]>) -> io::Result<Self> {
        let provider = Arc::clone(self.config.crypto_provider());
        let verifier = client_verifier(authorities.as_ref(), Arc::clone(&provider));
        let verifier = verifier.ok_or_else(|| invalid("the authorities must be valid certificates in PEM format"))?;
        let config = server_config(provider, Arc::clone(&self.config.cert_resolver), Arc::clone(&verifier))?;
        Ok(Self { config, verifier, ..self })
    }

    /// Sets what the warning about an untrusted client calls the [authorities](Self::client_authorities), such as the
    /// name of their file. Default: the name of that method.
    #[must_use]
    pub fn authorities_name(self, name: &str) -> Self {
        Self { authorities_name: name.into(), ..self }
    }

    pub(super) fn requires_client_certificates(&self) -> bool {
        self.verifier.client_auth_mandatory()
    }
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTls").finish_non_exhaustive()
    }
}

/// The current [`ServerTls`] of a listener. Clones share it.
#[derive(Clone)]
pub(super) struct SharedTls(Arc<RwLock<ServerTls>>);

impl SharedTls {
    pub(super) fn new(tls: ServerTls) -> Self {
        Self(Arc::new(RwLock::new(tls)))
    }

    /// Fails if `new` differs in whether it requires client certificates. They may be the only authentication, and a
    /// client that has connected without one would keep its access.
    pub(super) fn replace(&self, new: ServerTls) -> io::Result<()> {
        let mut current = self.0.write();
        if new.requires_client_certificates() != current.requires_client_certificates() {
            return Err(invalid(
                "a running listener cannot start or stop requiring client certificates; open a new one",
            ));
        }
        *current = new;
        Ok(())
    }

    /// Starts the session of a new client.
    pub(super) fn session(&self) -> io::Result<Session> {
        let config = Arc::clone(&self.0.read().config);
        Ok(Session { tls: self.clone(), connection: ServerConnection::new(config).map_err(io::Error::other)? })
    }

    /// Rewords the usual errors of a handshake for operators.
    fn explain(&self, error: io::Error) -> io::Error {
        let message = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => "the client does not use TLS",
            // A client withholds a certificate whose key the server does not support.
            Some(rustls::Error::NoCertificatesPresented) => {
                &format!("the client sent no certificate; if it has one, its key must be {SUPPORTED_KEYS}")
            }
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                &format!("the client's certificate is not signed by an authority in {}", self.0.read().authorities_name)
            }
            Some(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => {
                "the client's certificate has expired"
            }
            Some(cause) if let Some(advice) = advice_for(cause) => &format!("the client's certificate {advice}"),
            _ => return error,
        };
        io::Error::other(message)
    }
}

/// The session of a client, until its handshake is complete.
pub(super) struct Session {
    tls: SharedTls,
    connection: ServerConnection,
}

impl Session {
    /// Continues the handshake, and returns the number of bytes that were read or written.
    pub(super) fn transfer(&mut self, socket: &mut Socket) -> io::Result<usize> {
        let (read, written) = self.connection.complete_io(socket).map_err(|error| self.tls.explain(error))?;
        Ok(read + written)
    }

    pub(super) fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// Returns the certificate of a client that has completed its handshake, if it has sent one.
    pub(super) fn client_certificate(&self) -> io::Result<Option<ClientCertificate>> {
        let Some([own, intermediates @ ..]) = self.connection.peer_certificates() else { return Ok(None) };
        let mut certificate = ClientCertificate {
            tls: self.tls.clone(),
            subject: parse(own)?.tbs_certificate().subject().to_string(),
            own: own.clone(),
            intermediates: intermediates.to_vec(),
            verification: None,
        };
        certificate.check()?;
        Ok(Some(certificate))
    }

    pub(super) fn into_stream(self, socket: Socket) -> Box<dyn Stream> {
        Box::new(StreamOwned::new(self.connection, socket))
    }
}

/// The certificate of a connected client, which must stay valid for as long as the connection is used.
pub(super) struct ClientCertificate {
    tls: SharedTls,
    subject: String,
    own: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
    verification: Option<Verification>,
}

/// A successful verification. It holds until the verifier is replaced, or a certificate of the chain expires.
struct Verification {
    verifier: Arc<dyn ClientCertVerifier>,
    valid_until: UnixTime,
}

impl ClientCertificate {
    pub(super) fn subject(&self) -> &str {
        &self.subject
    }

    /// Fails if a new handshake would reject the certificate. This is cheap enough to call for each request.
    pub(super) fn check(&mut self) -> io::Result<()> {
        let now = UnixTime::now();
        let verifier = Arc::clone(&self.tls.0.read().verifier);
        if let Some(previous) = &self.verification
            && Arc::ptr_eq(&previous.verifier, &verifier)
            && now <= previous.valid_until
        {
            return Ok(());
        }
        let result = verifier.verify_client_cert(&self.own, &self.intermediates, now);
        result.map_err(|error| self.tls.explain(io::Error::other(error)))?;
        let mut valid_until = expiry(&self.own)?;
        for intermediate in &self.intermediates {
            let expires_at = expiry(intermediate)?;
            // Ignore an intermediate certificate that has already expired. The verification cannot have relied on it.
            if expires_at >= now {
                valid_until = valid_until.min(expires_at);
            }
        }
        self.verification = Some(Verification { verifier, valid_until });
        Ok(())
    }
}

fn parse(certificate: &CertificateDer<'_>) -> io::Result<Certificate> {
    let parsed = Certificate::from_der(certificate);
    parsed.map_err(|error| io::Error::other(format!("cannot read the client's certificate: {error}")))
}

fn expiry(certificate: &CertificateDer<'_>) -> io::Result<UnixTime> {
    let not_after = parse(certificate)?.tbs_certificate().validity().not_after;
    Ok(UnixTime::since_unix_epoch(not_after.to_unix_duration()))
}

fn server_config(
    provider: Arc<CryptoProvider>,
    certificate: Arc<dyn ResolvesServerCert>,
    verifier: Arc<dyn ClientCertVerifier>,
) -> io::Result<Arc<ServerConfig>> {
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let mut config =
        builder.map_err(io::Error::other)?.with_client_cert_verifier(verifier).with_cert_resolver(certificate);
    // Disable session resumption, because it skips the verification of the client's certificate.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Returns `None` if `authorities` has no certificate, or an invalid one.
fn client_verifier(authorities: &[u8], provider: Arc<CryptoProvider>) -> Option<Arc<dyn ClientCertVerifier>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(authorities) {
        roots.add(certificate.ok()?).ok()?;
    }
    WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build().ok()
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, message.into())
}
