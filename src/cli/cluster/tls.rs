//! The client's side of TLS.

use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig, ClientConnection, RootCertStore};

use crate::Result;
use crate::arguments::text::read_pem;

/// What rustls and *ring* require of a certificate.
pub(super) const REQUIREMENTS: &str = "issue it as version 3 of X.509 with basicConstraints=CA:FALSE, sign it with \
    SHA-256 or SHA-384, and give it and each CA a key that is RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519";

#[derive(Debug, clap::Args)]
pub(super) struct TlsArguments {
    /// Use TLS, and trust the certificate authorities in this PEM file
    #[arg(long = "tls-ca", global = true, value_name = "FILE")]
    authorities: Option<PathBuf>,
    /// The PEM file with the client's certificate chain
    #[arg(long = "tls-cert", global = true, value_name = "FILE")]
    chain: Option<PathBuf>,
    /// The PEM file with that certificate's private key
    #[arg(long = "tls-key", id = "tls_key", global = true, value_name = "FILE")]
    key: Option<PathBuf>,
    /// The name that the servers' certificates must have [default: the host of each address]
    #[arg(long = "tls-server-name", global = true, value_name = "NAME")]
    server_name: Option<String>,
}

impl TlsArguments {
    /// Returns a session for the server at `host`, or `None` if TLS is not used.
    pub(super) fn session(&self, host: &str) -> Result<Option<ClientConnection>> {
        let Some(path) = &self.authorities else {
            if self.chain.is_some() || self.key.is_some() || self.server_name.is_some() {
                return Err("the options for TLS need --tls-ca".into());
            }
            return Ok(None);
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(read_certificates(path)?);
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds much faster than AWS-LC")]
        let provider = rustls::crypto::ring::default_provider().into();
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let builder = builder.with_root_certificates(roots);
        let config = match (&self.chain, &self.key) {
            (Some(chain), Some(key)) => builder
                .with_client_auth_cert(read_certificates(chain)?, read_key(key)?)
                .map_err(|error| format!("cannot use --tls-cert with --tls-key: {}", describe(&error)))?,
            (None, None) => builder.with_no_client_auth(),
            _ => return Err("--tls-cert and --tls-key need each other".into()),
        };
        let name = self.server_name.as_deref().unwrap_or(host);
        let name = ServerName::try_from(name.to_owned()).map_err(|_| format!("{name} is not a valid name for TLS"))?;
        Ok(Some(ClientConnection::new(config.into(), name)?))
    }

    /// Returns the advice for a server that did not respond to the first request.
    pub(super) const fn advice(&self) -> &'static str {
        if self.authorities.is_none() {
            "check that this is its address for clients, and add --tls-ca if it uses TLS"
        } else if self.chain.is_none() {
            "check that it uses TLS, and add --tls-cert and --tls-key if it requires a client certificate"
        } else {
            "check that it uses TLS, and that it trusts --tls-cert"
        }
    }
}

/// Describes why a certificate was refused. The errors for what rustls does not support have only internal names.
pub(super) fn describe(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InvalidCertificate(
            CertificateError::Other(_)
            | CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        )
        | rustls::Error::General(_) => format!("the certificate is not supported; {REQUIREMENTS}"),
        rustls::Error::InvalidCertificate(reason) => reason.to_string(),
        _ => error.to_string(),
    }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let text = read_pem(path)?;
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(format!("{} has no certificates in PEM format", path.display()).into()),
    }
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>> {
    let text = read_pem(path)?;
    // Replace the parser's error, because it can quote the private key.
    Ok(PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|_| "--tls-key must be an unencrypted key in PEM format")?)
}
