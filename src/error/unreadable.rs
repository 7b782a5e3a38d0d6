//! Tells a corrupt stored value from one that another release or another build can read.

use std::path::Path;

use super::{Error, TierProblem};

/// The reason why this build cannot read a stored value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unreadable {
    /// No release writes such a value.
    #[error("{0}")]
    Invalid(String),
    #[error("unsupported version {found}: this release supports version {supported}")]
    Version { found: i64, supported: i64 },
    /// The value has a kind, a tag or a setting that a newer release has added.
    #[error("{0}")]
    Unknown(String),
    /// The value may be valid, but only a build with the feature `tiering` can use it.
    #[error("the log uses tiered storage, but this build lacks the feature `tiering`")]
    NeedsTiering,
}

impl Unreadable {
    /// Returns the error for a value that was read from `path`. For [`Self::Invalid`], `corrupt` creates the error from
    /// the reason.
    pub(crate) fn into_error(self, path: &Path, corrupt: impl FnOnce(String) -> Error) -> Error {
        match self {
            Self::Invalid(reason) => corrupt(reason),
            Self::Version { found, supported } => Error::unsupported_version(path, found, supported),
            Self::Unknown(description) => Error::unknown_content(path, &description),
            Self::NeedsTiering => Error::local_tier(path, TierProblem::FeatureDisabled, "the log uses tiered storage"),
        }
    }

    /// Like [`Self::into_error`], with [`Error::CorruptFile`] for an invalid value.
    pub(crate) fn in_file(self, path: &Path) -> Error {
        self.into_error(path, |reason| Error::malformed_file(path, reason))
    }
}

impl From<String> for Unreadable {
    fn from(reason: String) -> Self {
        Self::Invalid(reason)
    }
}

impl From<&str> for Unreadable {
    fn from(reason: &str) -> Self {
        Self::Invalid(reason.to_owned())
    }
}

impl From<Unreadable> for String {
    fn from(reason: Unreadable) -> Self {
        reason.to_string()
    }
}
