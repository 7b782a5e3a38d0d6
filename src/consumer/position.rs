//! Fetch positions, start offsets and the offset reset policy.
//!
//! A position carries the leader epoch of the last record read. After a seek to a plain offset nothing has been read
//! yet, so there is no epoch to validate.

use std::fmt;
use std::str::FromStr;

use crate::error::Error;
pub use crate::node::fetch::position::Position;
use crate::node::fetch::read_service::OffsetSpec;
use crate::types::{Offset, ParseError, Timestamp, named_variants, serde_as_text};

/// The offset at which to start reading a partition that has no position yet. Kafka: `auto.offset.reset`.
///
/// ```
/// use taffrail::{StartOffset, Timestamp};
/// assert_eq!(StartOffset::default(), StartOffset::Earliest);
/// let since = StartOffset::Time(Timestamp(1_700_000_000_000));
/// # let _ = since;
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StartOffset {
    /// The log start offset at the time of the first poll. This is the default, whereas Kafka defaults to `latest`.
    #[default]
    Earliest,
    /// The offset after the last visible record, so that only new records are read.
    ///
    /// In a cluster, this offset does not decrease when the leader changes (KIP-207).
    Latest,
    /// The first offset whose timestamp is at or after this one (milliseconds since the Unix epoch).
    ///
    /// The search respects the isolation level: it stops at [`Latest`](Self::Latest), which is used if no record
    /// matches.
    Time(Timestamp),
    /// This offset, in each partition. As after a seek, the first fetch checks that it is in range.
    Offset(Offset),
}

/// Formats the value as `earliest`, `latest`, a timestamp in milliseconds, or an offset such as `offset:40`.
impl fmt::Display for StartOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Earliest => f.pad("earliest"),
            Self::Latest => f.pad("latest"),
            Self::Time(timestamp) => timestamp.fmt(f),
            Self::Offset(offset) => f.pad(&format!("offset:{offset}")),
        }
    }
}

impl FromStr for StartOffset {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let word = text.trim().to_ascii_lowercase();
        let parsed = match (word.as_str(), word.strip_prefix("offset:")) {
            ("earliest", _) => Ok(Self::Earliest),
            ("latest", _) => Ok(Self::Latest),
            (_, Some(number)) => number.parse().map(Offset).map(Self::Offset),
            (_, None) => word.parse().map(Timestamp).map(Self::Time),
        };
        parsed.map_err(|_| ParseError {
            input: text.to_owned(),
            reason: "expected earliest, latest, offset:N, or milliseconds since the Unix epoch",
        })
    }
}

serde_as_text!(StartOffset);

/// The action a poll takes when the fetch position is out of range. Kafka: `auto.offset.reset`.
///
/// ```
/// use taffrail::consumer::OffsetResetPolicy;
/// assert_eq!(OffsetResetPolicy::default(), OffsetResetPolicy::Error);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OffsetResetPolicy {
    /// Returns [`Error::OffsetOutOfRange`] with the valid range until the application
    /// seeks. This is the default, so records are never skipped silently.
    #[default]
    Error,
    /// Continues at the log start offset, skipping any unread records that were deleted.
    Earliest,
    /// Continues after the last visible record, skipping everything before it.
    Latest,
}

named_variants!(OffsetResetPolicy { Error = "none" | "error", Earliest = "earliest", Latest = "latest" });

/// A fetch position that may not be resolved to an offset yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FetchPosition {
    /// The committed offset has not been fetched yet, so the partition is not read.
    Uninitialized,
    /// The log start offset at the time of the next fetch.
    Earliest,
    /// The leader has been asked for the offset. Occurs only in a cluster, or for a tiered partition.
    AwaitingLookup(OffsetSpec),
    At(Position),
}

impl FetchPosition {
    /// Returns the lookup that turns this position into an offset, if it needs one.
    pub(super) const fn unresolved(self) -> Option<OffsetSpec> {
        match self {
            Self::Earliest => Some(OffsetSpec::Earliest),
            Self::AwaitingLookup(spec) => Some(spec),
            Self::Uninitialized | Self::At(_) => None,
        }
    }

    pub(super) const fn is_awaiting_lookup(self) -> bool {
        matches!(self, Self::AwaitingLookup(_))
    }
}

impl StartOffset {
    /// Returns the position before any lookup.
    pub(super) fn position(self) -> FetchPosition {
        match self {
            Self::Earliest => FetchPosition::Earliest,
            Self::Latest => FetchPosition::AwaitingLookup(OffsetSpec::Latest),
            Self::Time(timestamp) => FetchPosition::AwaitingLookup(OffsetSpec::Time(timestamp)),
            Self::Offset(offset) => FetchPosition::At(offset.into()),
        }
    }

    /// Rejects an offset that can be neither read nor committed.
    pub(super) fn validate(self) -> Result<(), Error> {
        if matches!(self, Self::Offset(offset) if offset > Offset::MAX) {
            return Err(Error::InvalidConfig { setting: "start_offset", reason: "must be below 2^63".to_owned() });
        }
        Ok(())
    }
}
