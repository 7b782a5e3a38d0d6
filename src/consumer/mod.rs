//! Clients that read from many partitions through one handle.
//!
//! A [`Reader`] keeps its positions in memory. A [`Consumer`] adds group membership (`rebalance`) and committed offsets
//! (`commit_manager`, `position_initializer`, `txn_offset_tracker`). Both read through `fetcher` and block in
//! `poll_waiter`.
//!
//! Invariants:
//!
//! - Between seeks, a partition's records are returned in order, without gaps or duplicates. The position advances when
//!   a poll returns them.
//! - An out-of-range position, corruption or log truncation fails every fetch from that partition until the application
//!   seeks. Other partitions are unaffected.
//! - A consumer returns no records from a partition that another member may own, or whose position is not initialized
//!   yet.
//!
//! `poll` takes `&mut self`, so only one thread uses a client at a time. Appends from other threads wake it. The node's
//! timer thread sends a consumer's heartbeats, which report the partitions it owned at its last poll.

mod builder;
mod commit_manager;
mod committed_offset;
mod consumer_records;
mod core;
mod fetcher;
mod group_session;
mod handle;
mod membership;
mod poll_waiter;
mod position;
mod position_initializer;
mod reader;
mod rebalance;
mod subscription_state;
mod txn_offset_tracker;
mod waker;

#[cfg(all(test, not(loom)))]
mod tests;

pub use crate::group::{Assignor, TransactionOffsets};
pub use builder::ConsumerBuilder;
pub use committed_offset::CommittedOffset;
pub use consumer_records::ConsumerRecords;
pub use handle::Consumer;
#[cfg(all(test, not(loom)))]
pub(crate) use membership::MembershipManager;
pub use position::{OffsetResetPolicy, Position, StartOffset};
pub use reader::{Reader, ReaderBuilder};
pub use rebalance::{RebalanceContext, RebalanceListener};
pub use subscription_state::PartitionSelector;
pub use waker::PollWaker;
