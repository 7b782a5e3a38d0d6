//! Both sides of a SCRAM exchange (RFC 5802), without channel binding, which Kafka does not support.
//!
//! ```text
//! client-first   n,,n=USER,r=CLIENT_NONCE
//! server-first   r=NONCE,s=SALT,i=ITERATIONS
//! client-final   c=biws,r=NONCE,p=PROOF
//! server-final   v=SIGNATURE
//! ```
//!
//! The `rsasl` crate is not used, because it rejects the nonces of older librdkafka clients, does not unescape user
//! names, and reveals which users exist.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use subtle::ConstantTimeEq as _;

use super::credential::{Credential, parse_iterations};
use super::mechanism::ScramHash;
use crate::util::random::secure_bytes;

/// The header of a client that neither uses channel binding nor acts as another user.
const GS2_HEADER: &str = "n,,";

/// The server's side of an exchange. It holds no secrets.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ScramServer {
    pub(super) hash: ScramHash,
    pub(super) user: String,
    gs2_header: String,
    client_first_bare: String,
    nonce: String,
}

impl ScramServer {
    /// Starts an exchange. Returns `None` if the message is malformed, or asks to act as another user.
    pub(super) fn new(hash: ScramHash, client_first: &str) -> Option<Self> {
        let (channel_binding, rest) = client_first.split_once(',')?;
        let (identity, bare) = rest.split_once(',')?;
        let [user, client_nonce] = parse_attributes(bare, ["n=", "r="])?;
        let is_own_identity = identity.is_empty() || identity.strip_prefix("a=") == Some(user);
        if !matches!(channel_binding, "n" | "y") || !is_own_identity {
            return None;
        }
        Some(Self {
            hash,
            user: unescape(user)?,
            gs2_header: format!("{channel_binding},{identity},"),
            client_first_bare: bare.to_owned(),
            nonce: format!("{client_nonce}{}", new_nonce()),
        })
    }

    pub(super) fn first_message(&self, credential: &Credential) -> String {
        format!("r={},s={},i={}", self.nonce, BASE64_STANDARD.encode(&credential.salt), credential.iterations)
    }

    /// Returns the server's final message if the client's proof is correct.
    pub(super) fn verify(&self, credential: &Credential, client_final: &str) -> Option<String> {
        let (without_proof, proof) = client_final.rsplit_once(",p=")?;
        let [header, nonce] = parse_attributes(without_proof, ["c=", "r="])?;
        let proof = BASE64_STANDARD.decode(proof).ok()?;
        // Before version 2.6.1, librdkafka repeats its own nonce in front. Kafka accepts that too.
        let is_same_exchange = header == BASE64_STANDARD.encode(&self.gs2_header) && nonce.ends_with(&self.nonce);
        if !is_same_exchange || proof.len() != self.hash.output_bytes() {
            return None;
        }
        let auth_message = format!("{},{},{without_proof}", self.client_first_bare, self.first_message(credential));
        let client_key = xor(&proof, &credential.client_signature(&auth_message));
        if !credential.matches_client_key(&client_key) {
            return None;
        }
        Some(server_final(credential, &auth_message))
    }
}

/// The client's side of an exchange.
pub(crate) struct ScramClient {
    hash: ScramHash,
    client_first_bare: String,
    nonce: String,
}

impl ScramClient {
    pub(crate) fn new(hash: ScramHash, user: &str) -> Self {
        let nonce = new_nonce();
        let user = user.replace('=', "=3D").replace(',', "=2C");
        Self { hash, client_first_bare: format!("n={user},r={nonce}"), nonce }
    }

    pub(crate) fn first_message(&self) -> String {
        format!("{GS2_HEADER}{}", self.client_first_bare)
    }

    /// Answers the server's challenge. Returns `None` if that is malformed, or has too few or too many iterations.
    pub(crate) fn prove(&self, password: &str, server_first: &[u8]) -> Option<ClientFinal> {
        let server_first = str::from_utf8(server_first).ok()?;
        let [nonce, salt, iterations] = parse_attributes(server_first, ["r=", "s=", "i="])?;
        if !nonce.starts_with(&self.nonce) {
            return None;
        }
        let salt = BASE64_STANDARD.decode(salt).ok()?;
        let iterations = parse_iterations(iterations)?;
        let salted_password = self.hash.salt_password(password, &salt, iterations);
        let credential = Credential::new(self.hash, iterations, salt, &salted_password);

        let without_proof = format!("c={},r={nonce}", BASE64_STANDARD.encode(GS2_HEADER));
        let auth_message = format!("{},{server_first},{without_proof}", self.client_first_bare);
        let proof = xor(&self.hash.client_key(&salted_password), &credential.client_signature(&auth_message));
        Some(ClientFinal {
            message: format!("{without_proof},p={}", BASE64_STANDARD.encode(proof)),
            expected_response: server_final(&credential, &auth_message),
        })
    }
}

/// The client's final message.
pub(crate) struct ClientFinal {
    pub(crate) message: String,
    expected_response: String,
}

impl ClientFinal {
    /// Returns `true` if the response proves that the server has the user's credential.
    pub(crate) fn verify(&self, server_final: &[u8]) -> bool {
        server_final.ct_eq(self.expected_response.as_bytes()).into()
    }
}

fn server_final(credential: &Credential, auth_message: &str) -> String {
    format!("v={}", BASE64_STANDARD.encode(credential.server_signature(auth_message)))
}

fn new_nonce() -> String {
    BASE64_STANDARD.encode(secure_bytes())
}

/// Returns the non-empty values of the attributes that `message` must start with. Any others are extensions.
fn parse_attributes<'a, const N: usize>(message: &'a str, prefixes: [&str; N]) -> Option<[&'a str; N]> {
    let mut attributes = message.split(',');
    let mut values = [""; N];
    for (value, prefix) in values.iter_mut().zip(prefixes) {
        *value = attributes.next()?.strip_prefix(prefix)?;
    }
    if values.contains(&"") { None } else { Some(values) }
}

fn unescape(user: &str) -> Option<String> {
    let mut parts = user.split('=');
    let mut name = parts.next()?.to_owned();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        match code {
            "2C" => name.push(','),
            "3D" => name.push('='),
            _ => return None,
        }
        name.push_str(rest);
    }
    Some(name)
}

fn xor(left: &[u8], right: &[u8]) -> Vec<u8> {
    left.iter().zip(right).map(|(left, right)| left ^ right).collect()
}
