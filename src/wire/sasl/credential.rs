//! What a server stores instead of a password. The keys are named as in RFC 5802.

use std::ops::RangeInclusive;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use subtle::ConstantTimeEq as _;

use super::mechanism::ScramHash;
use crate::util::random::secure_bytes;

const DEFAULT_ITERATIONS: u32 = 4096;
/// Kafka's limits. The upper one bounds the work for a login.
pub(crate) const ITERATIONS: RangeInclusive<u32> = DEFAULT_ITERATIONS..=16_384;

/// A user's salted keys for one SCRAM mechanism. They are secret, so this type does not implement `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Credential {
    pub(crate) hash: ScramHash,
    pub(crate) iterations: u32,
    pub(super) salt: Vec<u8>,
    stored_key: Vec<u8>,
    server_key: Vec<u8>,
}

impl Credential {
    pub(crate) fn new(hash: ScramHash, iterations: u32, salt: Vec<u8>, salted_password: &[u8]) -> Self {
        let stored_key = hash.digest(&hash.client_key(salted_password));
        let server_key = hash.hmac(salted_password, "Server Key");
        Self { hash, iterations, salt, stored_key, server_key }
    }

    pub(super) fn from_password(hash: ScramHash, password: &str) -> Self {
        let salt = format_salt(&secure_bytes());
        let salted_password = hash.salt_password(password, &salt, DEFAULT_ITERATIONS);
        Self::new(hash, DEFAULT_ITERATIONS, salt, &salted_password)
    }

    /// Returns a credential for a user who does not exist. The same name always gets the same salt, as a real user
    /// does, so repeated logins do not reveal which users exist. The credential matches no password, because no input
    /// is known whose hash is all zeros.
    pub(super) fn mock(hash: ScramHash, secret: &[u8], user: &str) -> Self {
        let salt = format_salt(&hash.hmac(secret, user));
        let key = vec![0; hash.output_bytes()];
        Self { hash, iterations: DEFAULT_ITERATIONS, salt, stored_key: key.clone(), server_key: key }
    }

    /// Parses the output of [`Self::encode`].
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (name, rest) = text.split_once('$')?;
        let (iterations, rest) = rest.split_once(':')?;
        let (salt, rest) = rest.split_once('$')?;
        let (stored_key, server_key) = rest.split_once(':')?;
        let hash = ScramHash::ALL.into_iter().find(|hash| hash.mechanism_name() == name)?;
        let decode_key = |key: &str| BASE64_STANDARD.decode(key).ok().filter(|key| key.len() == hash.output_bytes());
        Some(Self {
            hash,
            iterations: parse_iterations(iterations)?,
            salt: BASE64_STANDARD.decode(salt).ok()?,
            stored_key: decode_key(stored_key)?,
            server_key: decode_key(server_key)?,
        })
    }

    /// Returns the credential in the format of RFC 5803.
    pub(crate) fn encode(&self) -> String {
        let salt = BASE64_STANDARD.encode(&self.salt);
        let stored_key = BASE64_STANDARD.encode(&self.stored_key);
        let server_key = BASE64_STANDARD.encode(&self.server_key);
        format!("{}${}:{salt}${stored_key}:{server_key}", self.hash.mechanism_name(), self.iterations)
    }

    pub(super) fn matches_password(&self, password: &str) -> bool {
        let salted_password = self.hash.salt_password(password, &self.salt, self.iterations);
        self.matches_client_key(&self.hash.client_key(&salted_password))
    }

    pub(super) fn matches_client_key(&self, client_key: &[u8]) -> bool {
        self.hash.digest(client_key).ct_eq(&self.stored_key).into()
    }

    pub(super) fn client_signature(&self, auth_message: &str) -> Vec<u8> {
        self.hash.hmac(&self.stored_key, auth_message)
    }

    pub(super) fn server_signature(&self, auth_message: &str) -> Vec<u8> {
        self.hash.hmac(&self.server_key, auth_message)
    }
}

pub(super) fn parse_iterations(text: &str) -> Option<u32> {
    text.parse().ok().filter(|count| ITERATIONS.contains(count))
}

/// Formats 130 bits of `random` in base 36. Kafka's tools create such salts, and a mock salt must look like theirs.
fn format_salt(random: &[u8]) -> Vec<u8> {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    // A big-endian number of 17 bytes, with only the low two bits of the first byte.
    let mut number: Vec<usize> = random[..17].iter().copied().map(usize::from).collect();
    number[0] &= 0b11;
    let mut salt = Vec::new();
    while number.iter().any(|byte| *byte != 0) {
        // Long division yields the last digit.
        let mut remainder = 0;
        for byte in &mut number {
            let dividend = remainder * 256 + *byte;
            *byte = dividend / DIGITS.len();
            remainder = dividend % DIGITS.len();
        }
        salt.push(DIGITS[remainder]);
    }
    salt.reverse();
    salt
}
