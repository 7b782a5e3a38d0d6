//! Says what to change in a certificate or a key that rustls cannot use.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{CertificateError, Error, InconsistentKeys};

/// The keys that *ring* supports.
pub(crate) const SUPPORTED_KEYS: &str = "RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519";

/// Parses PEM. Replaces the parser's error, because it can quote a private key in the same file.
pub(crate) fn parse_certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    match CertificateDer::pem_slice_iter(bytes).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if certificates.is_empty() => Err("it has no certificate; check the file"),
        Ok(certificates) => Ok(certificates),
        Err(_) => Err("it is malformed; check that it is complete, and has kept its line breaks"),
    }
}

/// Returns the problem and its remedy, as a sentence without the subject "the certificate". Returns `None` if `error`
/// has another cause.
pub(crate) fn advice_for(error: &Error) -> Option<String> {
    match error {
        // rustls has no variants for these causes, and does not export their type.
        Error::InvalidCertificate(CertificateError::Other(cause)) => match cause.to_string().as_str() {
            "UnsupportedCertVersion" => Some(
                "is of X.509 version 1; issue it as version 3, by giving it an extension such as subjectAltName"
                    .to_owned(),
            ),
            "CaUsedAsEndEntity" => Some("is that of a CA; issue it with basicConstraints=CA:FALSE".to_owned()),
            _ => None,
        },
        Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => Some(format!(
            "has an unsupported signature; sign it with SHA-256 or SHA-384, and give each CA a key that is \
             {SUPPORTED_KEYS}"
        )),
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => Some(
            "does not match the key; check both files, and put this certificate before those of its authorities"
                .to_owned(),
        ),
        Error::General(message) if message.contains("private key") => {
            Some(format!("has an unsupported or invalid key; use {SUPPORTED_KEYS}"))
        }
        _ => None,
    }
}
