//! Fuzzes both sides of a SASL exchange, as an attacker between them.

use std::sync::LazyLock;

use crate::log::metadata::state_machine::MetadataImage;
use crate::protocol::SaslHandshakeRequest;
use crate::util::sync::Arc;
use crate::wire::sasl::SaslState;
use crate::wire::sasl::accounts::Accounts;
use crate::wire::sasl::scram::ScramClient;
use crate::wire::{SaslMechanism, Users};

const USER: &str = "a,b=c";
const PASSWORD: &str = "secret";

static USERS: LazyLock<Users> = LazyLock::new(|| {
    let mut users = Users::new();
    users.set_password(USER, PASSWORD).expect("the user should be valid");
    users
});

/// Logs in with the right password, but replaces a part of one message. Checks that SCRAM detects every change, and
/// returns whether the login succeeded.
///
/// The first four bytes select the mechanism, the message, and the position and length of the part. The rest replaces it.
pub fn sasl(bytes: &[u8]) -> bool {
    let Some((&[mechanism, target, position, length], replacement)) = bytes.split_first_chunk() else { return false };
    let mechanisms = [SaslMechanism::Plain, SaslMechanism::ScramSha256, SaslMechanism::ScramSha512];
    let mechanism = mechanisms[usize::from(mechanism) % mechanisms.len()];
    let mut attacker = Attacker { target: target % 4, position, length, replacement, has_changed: false };
    let accounts =
        Accounts { authenticator: None, users: Some(USERS.clone().into()), image: Arc::new(MetadataImage::default()) };
    let mut server = SaslState::new(&accounts);
    server.handshake(&accounts, &SaslHandshakeRequest { mechanism: mechanism.to_string() }, 1);

    let Some(hash) = mechanism.scram_hash() else {
        let credentials = format!("\0{USER}\0{PASSWORD}");
        let token = attacker.forward(0, credentials.as_bytes());
        let (user, _) = server.authenticate(&accounts, &token);
        assert!(user.is_none() || token.ends_with(credentials.as_bytes()));
        return user.is_some();
    };
    let client = ScramClient::new(hash, USER);
    let client_first = attacker.forward(0, client.first_message().as_bytes());
    let (user, response) = server.authenticate(&accounts, &client_first);
    assert!(user.is_none());
    let server_first = attacker.forward(1, &response.auth_bytes);
    let Some(proof) = client.prove(PASSWORD, &server_first) else {
        assert!(attacker.has_changed);
        return false;
    };
    let client_final = attacker.forward(2, proof.message.as_bytes());
    let (user, response) = server.authenticate(&accounts, &client_final);
    assert_eq!(user.is_none(), attacker.has_changed);
    let server_final = attacker.forward(3, &response.auth_bytes);
    let is_verified = proof.verify(&server_final);
    assert_ne!(is_verified, attacker.has_changed);
    is_verified
}

struct Attacker<'a> {
    /// The index of the message to change.
    target: u8,
    position: u8,
    length: u8,
    replacement: &'a [u8],
    has_changed: bool,
}

impl Attacker<'_> {
    fn forward(&mut self, index: u8, message: &[u8]) -> Vec<u8> {
        if index != self.target {
            return message.to_vec();
        }
        let start = message.len().min(self.position.into());
        let end = message.len().min(start + usize::from(self.length));
        self.has_changed = message[start..end] != *self.replacement;
        [&message[..start], self.replacement, &message[end..]].concat()
    }
}
