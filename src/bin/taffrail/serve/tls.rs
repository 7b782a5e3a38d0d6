//! The server's side of TLS 1.2 and 1.3.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, InvalidMessage, RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use taffrail::wire::{Connection, Disconnect};
use x509_cert::Certificate;
use x509_cert::der::Decode as _;

use crate::Result;

/// Limits how long a client without a valid certificate can occupy a connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Tls(Arc<ServerConfig>);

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
        let config = builder.with_client_cert_verifier(verifier).with_single_cert(chain, key);
        let config = config.map_err(|error| format!("cannot use --tls-cert with --tls-key: {error}"))?;
        Ok(Self(config.into()))
    }

    /// Completes the handshake on a non-blocking socket, and makes the subject of the client's certificate the principal
    /// of `connection`. `wait` must wait for the socket or the waker, for at most the given time.
    pub(super) fn accept<S: Read + Write>(
        &self,
        mut socket: S,
        connection: &mut Connection,
        context: &mut Context<'_>,
        mut wait: impl FnMut(Duration) -> io::Result<()>,
    ) -> Result<StreamOwned<ServerConnection, S>> {
        let started_at = Instant::now();
        let mut session = ServerConnection::new(Arc::clone(&self.0))?;
        while session.is_handshaking() {
            // Stop if the log is closed, or at the idle timeout.
            if let Poll::Ready(Err(reason)) = connection.poll_input(context) {
                return Err(reason.into());
            }
            let remaining = HANDSHAKE_TIMEOUT.checked_sub(started_at.elapsed()).ok_or(Disconnect::TimedOut)?;
            let has_progressed = match session.complete_io(&mut socket) {
                Ok((read, written)) => read + written > 0,
                Err(error) if error.kind() == ErrorKind::WouldBlock => false,
                Err(error) => return Err(explain(error).into()),
            };
            if !has_progressed {
                wait(remaining.min(connection.timeout()))?;
            }
        }
        if let Some([certificate, ..]) = session.peer_certificates() {
            let certificate = Certificate::from_der(certificate)
                .map_err(|error| format!("cannot read the client's certificate: {error}"))?;
            connection.set_principal(certificate.tbs_certificate().subject().to_string());
        }
        Ok(StreamOwned::new(session, socket))
    }
}

fn client_verifier(authorities: &[u8], provider: Arc<CryptoProvider>) -> Result<Arc<dyn ClientCertVerifier>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(authorities) {
        roots.add(certificate?)?;
    }
    Ok(WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build()?)
}

/// Rewords the usual errors of a handshake for operators.
fn explain(error: io::Error) -> io::Error {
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
