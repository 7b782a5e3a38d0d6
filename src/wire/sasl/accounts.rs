//! Looks up the credentials that a login is checked against.

use super::credential::Credential;
use super::mechanism::{SaslMechanism, ScramHash};
use super::users::Users;
use crate::wire::security::Authenticator;

/// All of a server's sources of users.
pub(in crate::wire) struct Accounts<'a> {
    pub(in crate::wire) authenticator: Option<&'a dyn Authenticator>,
    pub(in crate::wire) users: Option<&'a Users>,
}

impl Accounts<'_> {
    /// Returns the enabled mechanisms. There are none if clients need not log in.
    pub(super) const fn mechanisms(&self) -> &'static [SaslMechanism] {
        if self.users.is_some() {
            &[SaslMechanism::Plain, SaslMechanism::ScramSha256, SaslMechanism::ScramSha512]
        } else if self.authenticator.is_some() {
            &[SaslMechanism::Plain]
        } else {
            &[]
        }
    }

    /// Checks a password that was sent with PLAIN.
    pub(super) fn check_password(&self, user: &str, password: &str) -> bool {
        if let Some(authenticator) = self.authenticator {
            return authenticator.authenticate(user, password);
        }
        let mut credentials = ScramHash::ALL.into_iter().filter_map(|hash| self.credential_or_mock(user, hash));
        credentials.any(|credential| credential.matches_password(password))
    }

    /// Returns the credential for a login, or `None` if SCRAM is disabled. An unknown user gets a mock one, and so fails
    /// at the same step as a wrong password, after the same amount of hashing.
    pub(super) fn credential_or_mock(&self, user: &str, hash: ScramHash) -> Option<Credential> {
        let mock = self.users?.mock_credential(user, hash);
        let real = self.credentials(user).into_iter().find(|credential| credential.hash == hash);
        Some(real.unwrap_or(mock))
    }

    fn credentials(&self, user: &str) -> Vec<Credential> {
        self.users.and_then(|users| users.get(user)).unwrap_or_default().to_vec()
    }
}
