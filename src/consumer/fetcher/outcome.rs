//! The results of a fetch, and of one partition's turn in it.

use crate::consumer::consumer_records::{ConsumerRecords, PartitionRecords};

/// Result of one fetch attempt.
pub(in crate::consumer) enum FetchOutcome<R = ConsumerRecords> {
    Records(R),
    /// There are no records, but the position or the metadata changed. Fetch again without waiting.
    Retry,
    /// There is nothing to fetch.
    Idle,
    /// All positions are known to be valid, and at or after the end of the poll's [`FetchBound`](super::FetchBound).
    BoundReached,
}

/// The result of one partition's turn.
#[allow(clippy::large_enum_variant, reason = "boxing the records would allocate in every turn")]
pub(super) enum TurnOutcome {
    Records(PartitionRecords),
    /// There are no records, but the position or the metadata changed.
    Retry,
    /// The partition has records, but they exceed the bytes that the poll has left.
    NoRoom,
    Idle,
}
