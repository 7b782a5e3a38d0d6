//! Authenticates a client with SASL/PLAIN or SASL/SCRAM (KIP-43, KIP-84 and KIP-152). A connection has one attempt.

pub(crate) mod accounts;
pub(crate) mod credential;
pub(crate) mod mechanism;
pub(crate) mod scram;
pub(crate) mod users;

use std::mem;

use self::accounts::{Accounts, Login};
use self::mechanism::SaslMechanism;
use self::scram::ScramServer;
use super::codes;
use crate::protocol::{SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse};

/// The progress of a connection's authentication.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SaslState {
    ExpectHandshake,
    ExpectToken {
        step: Step,
        /// After version 0 of the handshake, tokens are sent in frames without headers.
        is_headerless: bool,
    },
    /// The client has authenticated, or does not need to.
    Complete,
    /// The connection closes after the error response.
    Failed,
}

impl SaslState {
    pub(crate) const fn new(accounts: &Accounts<'_>) -> Self {
        if accounts.mechanisms().is_empty() { Self::Complete } else { Self::ExpectHandshake }
    }

    pub(crate) fn handshake(
        &mut self,
        accounts: &Accounts<'_>,
        request: &SaslHandshakeRequest,
        version: i16,
    ) -> SaslHandshakeResponse {
        if *self == Self::Complete {
            return SaslHandshakeResponse { error: Some(codes::ILLEGAL_SASL_STATE), mechanisms: Vec::new() };
        }
        let enabled = accounts.mechanisms();
        let mechanisms = enabled.iter().map(ToString::to_string).collect();
        let previous = mem::replace(self, Self::Failed);
        if previous != Self::ExpectHandshake {
            return SaslHandshakeResponse { error: Some(codes::ILLEGAL_SASL_STATE), mechanisms };
        }
        let Some(&mechanism) = enabled.iter().find(|mechanism| mechanism.name() == request.mechanism) else {
            return SaslHandshakeResponse { error: Some(codes::UNSUPPORTED_SASL_MECHANISM), mechanisms };
        };
        *self = Self::ExpectToken { step: Step::First(mechanism), is_headerless: version == 0 };
        SaslHandshakeResponse { error: None, mechanisms }
    }

    /// Handles the client's next token. Returns the login if that completes the authentication.
    pub(crate) fn authenticate(
        &mut self,
        accounts: &Accounts<'_>,
        token: &[u8],
    ) -> (Option<Login>, SaslAuthenticateResponse) {
        let mut response = SaslAuthenticateResponse::default();
        let Self::ExpectToken { step, .. } = self else {
            if *self != Self::Complete {
                *self = Self::Failed;
            }
            response.error = Some(codes::ILLEGAL_SASL_STATE);
            return (None, response);
        };
        match step.evaluate(accounts, token) {
            Some(Progress::Challenge { next, reply }) => {
                *step = next;
                response.auth_bytes = reply.into();
                (None, response)
            }
            Some(Progress::Authenticated { login, reply }) => {
                *self = Self::Complete;
                response.auth_bytes = reply.into();
                (Some(login), response)
            }
            None => {
                *self = Self::Failed;
                response.error = Some(codes::SASL_AUTHENTICATION_FAILED);
                response.error_message = Some("authentication failed: invalid user name or password".to_owned());
                (None, response)
            }
        }
    }
}

/// The token that the client must send next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    First(SaslMechanism),
    ScramProof(ScramServer),
}

/// The result of a valid token.
enum Progress {
    Challenge { next: Step, reply: String },
    Authenticated { login: Login, reply: String },
}

impl Step {
    /// Returns `None` if the token is malformed or wrong.
    fn evaluate(&self, accounts: &Accounts<'_>, token: &[u8]) -> Option<Progress> {
        let token = str::from_utf8(token).ok()?;
        match self {
            Self::First(mechanism) => {
                let Some(hash) = mechanism.scram_hash() else { return evaluate_plain(accounts, token) };
                let scram = ScramServer::new(hash, token)?;
                let credential = accounts.credential_or_mock(&scram.user, hash)?;
                Some(Progress::Challenge { reply: scram.first_message(&credential), next: Self::ScramProof(scram) })
            }
            Self::ScramProof(scram) => {
                let credential = accounts.credential_or_mock(&scram.user, scram.hash)?;
                let reply = scram.verify(&credential, token)?;
                Some(Progress::Authenticated { login: accounts.login_of(&scram.user), reply })
            }
        }
    }
}

/// Checks a token of the form `[identity] NUL user NUL password`. Rejects one that asks to act as another user.
fn evaluate_plain(accounts: &Accounts<'_>, token: &str) -> Option<Progress> {
    let (identity, rest) = token.split_once('\0')?;
    let (user, password) = rest.split_once('\0')?;
    let is_valid = !user.is_empty() && !password.is_empty() && !password.contains('\0');
    let is_own_identity = identity.is_empty() || identity == user;
    if !is_valid || !is_own_identity {
        return None;
    }
    let login = accounts.check_password(user, password)?;
    Some(Progress::Authenticated { login, reply: String::new() })
}
