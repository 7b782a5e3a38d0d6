//! Certificates that expire during a test. They are edited copies of those in `tests/data/tls`.

use std::thread;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustls::SignatureScheme;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::support::repository;

pub(crate) fn file(name: &str) -> Vec<u8> {
    std::fs::read(repository().join("tests/data/tls").join(name)).unwrap()
}

/// Returns an authority that has the key of node 0. Nobody checks an authority's own signature.
pub(crate) fn second_authority() -> Vec<u8> {
    let public_key = |certificate: &[u8]| {
        let start = position(certificate, &[3, 66, 0, 4]);
        start..start + 68
    };
    let node = decode("node-0");
    let mut authority = decode("ca");
    let range = public_key(&authority);
    authority[range].copy_from_slice(&node[public_key(&node)]);
    encode(&authority)
}

pub(crate) fn both_authorities() -> Vec<u8> {
    [file("ca.pem"), second_authority()].concat()
}

/// Returns the certificate `name` with another end of its validity, signed by [`second_authority`].
pub(crate) fn reissue(name: &str, expires_at: SystemTime) -> Vec<u8> {
    let original = decode(name);
    let end = 8 + usize::from(u16::from_be_bytes([original[6], original[7]]));
    let algorithm = &original[end..end + 12];
    let mut signed = original[4..end].to_vec();
    let time = humantime::format_rfc3339_seconds(expires_at).to_string().replace(['-', 'T', ':'], "");
    let start = position(&signed, b"22000101000000Z");
    signed[start..start + time.len()].copy_from_slice(time.as_bytes());

    let key = PrivateKeyDer::from_pem_slice(&file("node-0.key")).unwrap();
    #[allow(deprecated, reason = "selects ring, as the library does")]
    let key = rustls::crypto::ring::sign::any_ecdsa_type(&key).unwrap();
    let signature = key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256]).unwrap().sign(&signed).unwrap();
    let body = [&signed, algorithm, &[3, u8::try_from(signature.len() + 1).unwrap(), 0], &signature].concat();
    encode(&[&[0x30, 0x82], &u16::try_from(body.len()).unwrap().to_be_bytes(), &body[..]].concat())
}

/// Calls `connect` with a short-lived certificate, and returns its result once the certificate has expired. If the
/// machine is too slow to connect in time, tries again with a longer life.
pub(crate) fn connect_and_let_expire<T>(name: &str, connect: impl Fn(&[u8]) -> Option<T>) -> T {
    for seconds in [2, 8, 32] {
        let expires_at = SystemTime::now() + Duration::from_secs(seconds);
        let Some(connected) = connect(&reissue(name, expires_at)) else { continue };
        // A certificate is valid throughout its last second.
        let invalid_at = expires_at + Duration::from_secs(1);
        thread::sleep(invalid_at.duration_since(SystemTime::now()).unwrap_or_default());
        return connected;
    }
    panic!("a valid certificate was refused");
}

fn position(bytes: &[u8], part: &[u8]) -> usize {
    bytes.windows(part.len()).position(|window| window == part).unwrap()
}

fn decode(name: &str) -> Vec<u8> {
    CertificateDer::from_pem_slice(&file(&format!("{name}.pem"))).unwrap().to_vec()
}

fn encode(certificate: &[u8]) -> Vec<u8> {
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", BASE64_STANDARD.encode(certificate)).into()
}
