//! Says what to change in a certificate or a key that rustls does not support.

use rustls::{CertificateError, Error};

/// The keys that *ring* supports.
pub(crate) const SUPPORTED_KEYS: &str = "RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519";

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
        Error::General(message) if message.contains("private key") => {
            Some(format!("has an unsupported or invalid key; use {SUPPORTED_KEYS}"))
        }
        _ => None,
    }
}
