//! Authenticates a client with SASL/PLAIN (RFC 4616, KIP-43 and KIP-152).

use super::codes;
use super::security::Authenticator;
use crate::protocol::{SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse};

const MECHANISM: &str = "PLAIN";

/// The progress of a connection's authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SaslState {
    ExpectHandshake,
    ExpectAuthenticate,
    /// After version 0 of the handshake, the credentials arrive in a frame without a request header.
    ExpectToken,
    /// The client has authenticated, or does not need to.
    Complete,
    /// The connection closes after the error response.
    Failed,
}

impl SaslState {
    pub(super) fn handshake(&mut self, request: &SaslHandshakeRequest, version: i16) -> SaslHandshakeResponse {
        if *self == Self::Complete {
            return SaslHandshakeResponse { error: Some(codes::ILLEGAL_SASL_STATE), mechanisms: Vec::new() };
        }
        let error = if *self != Self::ExpectHandshake {
            Some(codes::ILLEGAL_SASL_STATE)
        } else if request.mechanism != MECHANISM {
            Some(codes::UNSUPPORTED_SASL_MECHANISM)
        } else {
            None
        };
        *self = if error.is_some() {
            Self::Failed
        } else if version == 0 {
            Self::ExpectToken
        } else {
            Self::ExpectAuthenticate
        };
        SaslHandshakeResponse { error, mechanisms: vec![MECHANISM.to_owned()] }
    }

    /// Checks a token of the form `[identity] NUL user NUL password`. Returns the user name if it is valid.
    pub(super) fn authenticate<'a>(
        &mut self,
        authenticator: Option<&dyn Authenticator>,
        token: &'a [u8],
    ) -> (Option<&'a str>, SaslAuthenticateResponse) {
        let mut response = SaslAuthenticateResponse::default();
        let (Self::ExpectAuthenticate | Self::ExpectToken, Some(authenticator)) = (*self, authenticator) else {
            if *self != Self::Complete {
                *self = Self::Failed;
            }
            response.error = Some(codes::ILLEGAL_SASL_STATE);
            return (None, response);
        };
        if let Some((user, password)) = parse_token(token)
            && authenticator.authenticate(user, password)
        {
            *self = Self::Complete;
            return (Some(user), response);
        }
        *self = Self::Failed;
        response.error = Some(codes::SASL_AUTHENTICATION_FAILED);
        response.error_message = Some("authentication failed: invalid user name or password".to_owned());
        (None, response)
    }
}

/// Returns the user name and password. Rejects a token that asks to act as another user.
fn parse_token(token: &[u8]) -> Option<(&str, &str)> {
    let token = str::from_utf8(token).ok()?;
    let (identity, rest) = token.split_once('\0')?;
    let (user, password) = rest.split_once('\0')?;
    let is_valid = !user.is_empty() && !password.is_empty() && !password.contains('\0');
    let is_own_identity = identity.is_empty() || identity == user;
    if is_valid && is_own_identity { Some((user, password)) } else { None }
}
