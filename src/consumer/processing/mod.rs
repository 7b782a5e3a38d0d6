//! Tracks which of the returned records the application has processed.
//!
//! The fetch position says what was *fetched*. A commit must cover only what was *processed*, and the application shows
//! that in one of two ways:
//!
//! - The records of an ordinary poll are *unconfirmed* until the application polls again or commits. In a transaction,
//!   they are unconfirmed until the transaction commits. Each partition's [`ProcessingTracker`] knows them.
//! - The records for concurrent handlers are *unfinished* until the application marks them as done. The consumer's
//!   [`Dispatcher`] keeps them, and decides when each one is returned as a [`PendingRecord`].
//!
//! Invariant: no commit passes the first unfinished or unconfirmed record of a partition.

mod dispatcher;
mod gauges;
mod limits;
mod partition_queue;
mod pending_record;
mod retry_backoff;
mod tracker;

pub(super) use self::dispatcher::{Dispatcher, PendingOptions, QueueHandle, Ticket};
pub(super) use self::gauges::PendingGauges;
pub(super) use self::limits::Amount;
pub(super) use self::partition_queue::Gate;
pub use self::partition_queue::ProcessingOrder;
pub use self::pending_record::PendingRecord;
pub(super) use self::retry_backoff::RetryBackoff;
pub(super) use self::tracker::ProcessingTracker;
