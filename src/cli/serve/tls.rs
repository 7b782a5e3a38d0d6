//! The server's side of TLS 1.2 and 1.3.

use std::io;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{CertificateError, InvalidMessage, RootCertStore, ServerConfig, ServerConnection};
use x509_cert::Certificate;
use x509_cert::der::Decode as _;

use crate::Result;

/// The server's current certificate and trusted authorities. Clones share them.
#[derive(Clone)]
pub(super) struct Tls(Arc<RwLock<Settings>>);

#[derive(Clone)]
struct Settings {
    config: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Tls {
    /// Parses the contents of PEM files. With `client_authorities`, clients need a certificate from one of them.
    pub(super) fn new(chain: &[u8], key: &[u8], client_authorities: Option<&[u8]>) -> Result<Self> {
        let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>();
        let chain = chain.map_err(|error| format!("invalid PEM in --tls-cert: {error}"))?;
        // Replace the parser's error, because it can quote the private key.
        let key =
            PrivateKeyDer::from_pem_slice(key).map_err(|_| "--tls-key must be an unencrypted key in PEM format")?;
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds much faster than AWS-LC")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = match client_authorities {
            Some(authorities) => client_verifier(authorities, Arc::clone(&provider))
                .map_err(|_| "--tls-client-ca must have valid certificates in PEM format")?,
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = builder.with_client_cert_verifier(Arc::clone(&verifier)).with_single_cert(chain, key);
        let mut config = config.map_err(|error| format!("cannot use --tls-cert with --tls-key: {error}"))?;
        // Disable session resumption, because it skips the verification of the client's certificate.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        let settings = Settings { config: Arc::new(config), verifier };
        Ok(Self(Arc::new(RwLock::new(settings))))
    }

    /// Makes this and its clones use the certificates of `new`.
    pub(super) fn replace(&self, new: &Self) {
        let settings = new.0.read().clone();
        *self.0.write() = settings;
    }

    /// Starts the session of a new client.
    pub(super) fn session(&self) -> Result<ServerConnection> {
        let config = Arc::clone(&self.0.read().config);
        Ok(ServerConnection::new(config)?)
    }

    /// Returns the certificate of a client that has completed its handshake, if it has sent one.
    pub(super) fn client_certificate(&self, session: &ServerConnection) -> Result<Option<ClientCertificate>> {
        let Some([own, intermediates @ ..]) = session.peer_certificates() else { return Ok(None) };
        let mut certificate = ClientCertificate {
            tls: self.clone(),
            subject: parse(own)?.tbs_certificate().subject().to_string(),
            own: own.clone(),
            intermediates: intermediates.to_vec(),
            verification: None,
        };
        certificate.check()?;
        Ok(Some(certificate))
    }
}

/// The certificate of a connected client, which must stay valid for as long as the connection is used.
pub(super) struct ClientCertificate {
    tls: Tls,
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
    pub(super) fn check(&mut self) -> Result<()> {
        let now = UnixTime::now();
        let verifier = Arc::clone(&self.tls.0.read().verifier);
        if let Some(previous) = &self.verification
            && Arc::ptr_eq(&previous.verifier, &verifier)
            && now <= previous.valid_until
        {
            return Ok(());
        }
        let result = verifier.verify_client_cert(&self.own, &self.intermediates, now);
        result.map_err(|error| explain(io::Error::other(error)))?;
        let mut valid_until = expiry(&self.own)?;
        for intermediate in &self.intermediates {
            let expires_at = expiry(intermediate)?;
            // The verification cannot have relied on one that has already expired.
            if expires_at >= now {
                valid_until = valid_until.min(expires_at);
            }
        }
        self.verification = Some(Verification { verifier, valid_until });
        Ok(())
    }
}

fn parse(certificate: &CertificateDer<'_>) -> Result<Certificate> {
    Ok(Certificate::from_der(certificate).map_err(|error| format!("cannot read the client's certificate: {error}"))?)
}

fn expiry(certificate: &CertificateDer<'_>) -> Result<UnixTime> {
    let not_after = parse(certificate)?.tbs_certificate().validity().not_after;
    Ok(UnixTime::since_unix_epoch(not_after.to_unix_duration()))
}

fn client_verifier(authorities: &[u8], provider: Arc<CryptoProvider>) -> Result<Arc<dyn ClientCertVerifier>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(authorities) {
        roots.add(certificate?)?;
    }
    Ok(WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build()?)
}

/// Rewords the usual errors of a handshake for operators.
pub(super) fn explain(error: io::Error) -> io::Error {
    let message = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => "the client does not use TLS",
        Some(rustls::Error::NoCertificatesPresented) => "the client sent no certificate",
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "the client's certificate is not signed by an authority in --tls-client-ca"
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => {
            "the client's certificate has expired"
        }
        _ => return error,
    };
    io::Error::other(message)
}
