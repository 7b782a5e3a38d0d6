//! Looks up the credentials that a login is checked against.

use super::credential::Credential;
use super::mechanism::{SaslMechanism, ScramHash};
use super::users::Users;
use crate::log::metadata::state_machine::{MetadataImage, SettingName};
use crate::util::collections::SortedSet;
use crate::util::sync::Arc;
use crate::wire::security::Authenticator;

/// All of a server's sources of users.
pub(crate) struct Accounts<'a> {
    pub(crate) authenticator: Option<&'a dyn Authenticator>,
    pub(crate) users: Option<std::sync::Arc<Users>>,
    /// Has the users that clients have created.
    pub(crate) image: Arc<MetadataImage>,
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
        let mock = self.users.as_ref()?.mock_credential(user, hash);
        let real = self.credentials(user).into_iter().find(|credential| credential.hash == hash);
        Some(real.unwrap_or(mock))
    }

    /// Returns whether a user who has logged in no longer exists. That cannot be known with an authenticator.
    pub(crate) fn is_removed(&self, user: &str) -> bool {
        let (Some(users), None) = (&self.users, self.authenticator) else { return false };
        let is_stored = |hash| self.image.settings().get(setting_name(hash), user).is_some();
        users.get(user).is_none() && !ScramHash::ALL.into_iter().any(is_stored)
    }

    /// Returns a user's credentials. A configured user hides one with the same name in the metadata.
    pub(crate) fn credentials(&self, user: &str) -> Vec<Credential> {
        if let Some(credentials) = self.configured_credentials(user) {
            return credentials.to_vec();
        }
        let stored = ScramHash::ALL.into_iter().filter_map(|hash| self.image.settings().get(setting_name(hash), user));
        stored.filter_map(Credential::parse).collect()
    }

    pub(crate) fn configured_credentials(&self, user: &str) -> Option<&[Credential]> {
        self.users.as_ref()?.get(user)
    }

    /// Returns the names of all users who have credentials.
    pub(crate) fn names(&self) -> SortedSet<&str> {
        let mut names: SortedSet<_> = self.users.as_deref().into_iter().flat_map(Users::names).collect();
        for hash in ScramHash::ALL {
            names.extend(self.image.settings().entities(setting_name(hash)).map(|(name, _)| name));
        }
        names
    }
}

/// Returns the setting in which the metadata stores a user's credential.
pub(crate) const fn setting_name(hash: ScramHash) -> SettingName {
    SettingName(hash.mechanism_name())
}
