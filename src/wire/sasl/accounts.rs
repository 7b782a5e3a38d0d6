//! Looks up the credentials that a login is checked against.
//!
//! The application supplies an [`Authenticator`], the *configured* [`Users`], or both. Clients can create further users
//! with `AlterUserScramCredentials`, and those are *stored* in the metadata.

use super::credential::Credential;
use super::mechanism::{SaslMechanism, ScramHash};
use super::users::Users;
use crate::metadata::state_machine::{MetadataImage, SettingName};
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

    /// Checks a password that was sent with PLAIN. Returns `None` if it is wrong.
    pub(super) fn check_password(&self, user: &str, password: &str) -> Option<Login> {
        if let Some(authenticator) = self.authenticator {
            let is_correct = authenticator.authenticate(user, password);
            return is_correct.then(|| Login { user: user.to_owned(), source: Source::Authenticator });
        }
        let mut credentials = ScramHash::ALL.into_iter().filter_map(|hash| self.credential_or_mock(user, hash));
        let is_correct = credentials.any(|credential| credential.matches_password(password));
        is_correct.then(|| self.login_of(user))
    }

    /// Returns the login of a client that has matched one of the user's [credentials](Self::credentials).
    pub(super) fn login_of(&self, user: &str) -> Login {
        let source = match self.configured_credentials(user) {
            Some(credentials) => Source::Configured(credentials.to_vec()),
            None => Source::Stored,
        };
        Login { user: user.to_owned(), source }
    }

    /// Returns the credential for a login, or `None` if SCRAM is disabled. An unknown user gets a mock one, and so fails
    /// at the same step as a wrong password, after the same amount of hashing.
    pub(super) fn credential_or_mock(&self, user: &str, hash: ScramHash) -> Option<Credential> {
        let mock = self.users.as_ref()?.mock_credential(user, hash);
        let real = self.credentials(user).into_iter().find(|credential| credential.hash == hash);
        Some(real.unwrap_or(mock))
    }

    /// Returns whether a client may still send requests after `login`, or without having logged in.
    pub(crate) fn admits(&self, login: Option<&Login>) -> bool {
        let Some(Login { user, source }) = login else { return self.mechanisms().is_empty() };
        let configured = self.configured_credentials(user);
        match source {
            Source::Authenticator => true,
            Source::Configured(credentials) => configured == Some(credentials.as_slice()),
            Source::Stored => {
                let is_stored = |hash| self.image.settings().get(setting_name(hash), user).is_some();
                configured.is_none() && ScramHash::ALL.into_iter().any(is_stored)
            }
        }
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

/// A successful authentication.
pub(crate) struct Login {
    pub(crate) user: String,
    source: Source,
}

/// What a login was checked against.
enum Source {
    /// The application's authenticator. It cannot be asked again without the password, so the login stays valid.
    Authenticator,
    /// The user's entry in [`Users`]. The login is valid while that is unchanged.
    Configured(Vec<Credential>),
    /// A user in the metadata. As in Kafka, the login outlasts a change of the password.
    Stored,
}

/// Returns the setting in which the metadata stores a user's credential.
pub(crate) const fn setting_name(hash: ScramHash) -> SettingName {
    SettingName(hash.mechanism_name())
}
