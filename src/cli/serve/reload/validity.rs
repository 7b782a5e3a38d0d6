//! The validity periods of the server's own certificates and of its authorities.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use humantime::format_rfc3339_seconds;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_cert::Certificate;
use x509_cert::der::Decode as _;

use crate::Result;
use crate::arguments::text::read_pem;

/// A certificate is reported for this long before it expires.
const WARNING_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// The validity of the certificates in some files, starting with the server's own.
#[derive(Default)]
pub(in crate::serve) struct Validities(Vec<Validity>);

impl Validities {
    /// Adds the certificates of a PEM file, and returns its contents.
    pub(in crate::serve) fn read(&mut self, path: &Path) -> Result<String> {
        let contents = read_pem(path)?;
        // The caller's TLS configuration decides which certificates are malformed.
        for encoded in CertificateDer::pem_slice_iter(contents.as_bytes()).map_while(Result::ok) {
            let Ok(certificate) = Certificate::from_der(&encoded) else { continue };
            let fields = certificate.tbs_certificate();
            self.0.push(Validity {
                name: format!("the certificate {} in {}", fields.subject(), path.display()),
                start: UNIX_EPOCH + fields.validity().not_before.to_unix_duration(),
                end: UNIX_EPOCH + fields.validity().not_after.to_unix_duration(),
            });
        }
        Ok(contents)
    }

    /// Fails if the server's own certificate is not valid now.
    pub(in crate::serve) fn check_own(&self) -> Result<()> {
        self.0.first().map_or(Ok(()), Validity::check)
    }

    /// Logs the certificates that are not valid now, or expire soon.
    pub(super) fn report(&self) {
        for validity in &self.0 {
            if let Err(error) = validity.check() {
                tracing::error!("{error}; replace it");
            } else if validity.end < SystemTime::now() + WARNING_PERIOD {
                tracing::warn!("{} expires at {}; renew it", validity.name, format_rfc3339_seconds(validity.end));
            }
        }
    }
}

struct Validity {
    name: String,
    start: SystemTime,
    end: SystemTime,
}

impl Validity {
    fn check(&self) -> Result<()> {
        let now = SystemTime::now();
        if now < self.start {
            return Err(format!(
                "{} is not valid before {}; check the clock",
                self.name,
                format_rfc3339_seconds(self.start)
            )
            .into());
        }
        if now > self.end {
            return Err(format!("{} expired at {}; renew it", self.name, format_rfc3339_seconds(self.end)).into());
        }
        Ok(())
    }
}
