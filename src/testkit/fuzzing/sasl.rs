//! Fuzzes both sides of a SASL exchange, as an attacker between them.

use std::sync::LazyLock;

use crate::metadata::state_machine::MetadataImage;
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
    let steps = [Step::ClientFirst, Step::ServerFirst, Step::ClientFinal, Step::ServerFinal];
    let target = steps[usize::from(target) % steps.len()];
    let mut attacker = Attacker { target, position, length, replacement, has_changed: false };
    let accounts =
        Accounts { authenticator: None, users: Some(USERS.clone().into()), image: Arc::new(MetadataImage::default()) };
    let mut server = SaslState::new(&accounts);
    server.handshake(&accounts, &SaslHandshakeRequest { mechanism: mechanism.to_string() }, 1);

    let Some(hash) = mechanism.scram_hash() else {
        let credentials = format!("\0{USER}\0{PASSWORD}");
        let token = attacker.forward(Step::ClientFirst, credentials.as_bytes());
        let (user, _) = server.authenticate(&accounts, &token);
        assert!(user.is_none() || token.ends_with(credentials.as_bytes()));
        return user.is_some();
    };
    let client = ScramClient::new(hash, USER);
    let client_first = attacker.forward(Step::ClientFirst, client.first_message().as_bytes());
    let (user, response) = server.authenticate(&accounts, &client_first);
    assert!(user.is_none());
    let server_first = attacker.forward(Step::ServerFirst, &response.auth_bytes);
    let Some(proof) = client.prove(PASSWORD, &server_first) else {
        assert!(attacker.has_changed);
        return false;
    };
    let client_final = attacker.forward(Step::ClientFinal, proof.message.as_bytes());
    let (user, response) = server.authenticate(&accounts, &client_final);
    assert_eq!(user.is_none(), attacker.has_changed);
    let server_final = attacker.forward(Step::ServerFinal, &response.auth_bytes);
    let is_verified = proof.verify(&server_final);
    assert_ne!(is_verified, attacker.has_changed);
    is_verified
}

/// The messages of SCRAM. PLAIN has only the first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    ClientFirst,
    ServerFirst,
    ClientFinal,
    ServerFinal,
}

struct Attacker<'a> {
    /// The message to change.
    target: Step,
    position: u8,
    length: u8,
    replacement: &'a [u8],
    has_changed: bool,
}

impl Attacker<'_> {
    fn forward(&mut self, step: Step, message: &[u8]) -> Vec<u8> {
        if step != self.target {
            return message.to_vec();
        }
        let start = message.len().min(self.position.into());
        let end = message.len().min(start + usize::from(self.length));
        self.has_changed = message[start..end] != *self.replacement;
        [&message[..start], self.replacement, &message[end..]].concat()
    }
}
