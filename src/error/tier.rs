//! Errors about tiered storage.

use super::ErrorKind;

/// The reason for an [`Error::Tier`](super::Error::Tier).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TierProblem {
    /// The store is unreachable, slow or throttling requests.
    Unavailable,
    /// The store rejected the credentials.
    AccessDenied,
    /// The bucket, or an object that the log has written, does not exist.
    Missing,
    /// An object is truncated or corrupt.
    Corrupt,
    /// An object has the format of a later release, or of a build from before the first one.
    OtherFormat,
    /// The store does not behave as required. For example, it ignores the conditions of writes.
    Unsupported,
    /// The prefix belongs to another log.
    OtherLog,
    /// A restore, a newer leader or a copy of this log has taken over the objects.
    Fenced,
    /// The bucket contradicts the local files, because one of the two is an old or modified copy.
    Diverged,
    /// The log is a read replica or a rehearsed restore, which does not own the bucket.
    NotOwner,
    /// The log needs an object store, but has none.
    NoStore,
    /// The log is tiered, but this build lacks the Cargo feature `tiering`.
    FeatureDisabled,
    /// The settings of the store or its client prevent a request. For example, the endpoint is invalid, an encryption
    /// key is disabled, or an object is archived.
    Misconfigured,
}

impl TierProblem {
    pub(super) const fn kind(self) -> ErrorKind {
        match self {
            Self::Unavailable => ErrorKind::Retriable,
            Self::Missing | Self::Corrupt => ErrorKind::Corruption,
            _ => ErrorKind::NonRetriable,
        }
    }

    pub(crate) const fn remedy(self) -> &'static str {
        match self {
            Self::Unavailable => "check the store's address and health, and retry",
            Self::AccessDenied => "check that the credentials may read, write, list and delete under this prefix",
            Self::Missing => {
                "check the bucket and the prefix, recover the object from an earlier version, or attach the store if \
                 its log still exists"
            }
            Self::Corrupt => {
                "recover the object from an earlier version or a copy, or attach the store if its log still exists"
            }
            Self::OtherFormat => {
                "use the version of taffrail that wrote it; to leave an older one, restore the log with it, and write \
                 its records to a new log"
            }
            Self::Unsupported => "use a strongly consistent store that supports conditional writes",
            Self::OtherLog => "give each log its own prefix, or restore the other log into a new directory",
            Self::Fenced => "unless the partition has a new leader, stop this log and use the one that took over",
            Self::Diverged => "use the log's current directory and bucket, or restore it into a new directory",
            Self::NotOwner => "use the log that owns the bucket, or take the bucket over with a restore",
            Self::NoStore => "open the log with an object store",
            Self::FeatureDisabled => "enable the Cargo feature `tiering`",
            Self::Misconfigured => "correct the settings of the store",
        }
    }
}
