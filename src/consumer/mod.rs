//! Reading records from topics.
//!
//! - A [`Consumer`], created with [`Log::consumer`](crate::Log::consumer), shares partitions with the other members of
//!   its group and resumes from the group's committed offsets.
//! - A [`Reader`], created with [`Log::reader`](crate::Log::reader), has no group and keeps its positions in memory.
//!   Use it to replay a topic, or if the application stores positions itself.
//!
//! Each poll returns [`ConsumerRecords`] from all partitions that have some, up to its limits on records and bytes, and
//! advances the positions past them. Between seeks, a partition's records are returned in order and without duplicates.
//!
//! A consumer commits only records that the application has shown to be processed: by polling again, by committing, or
//! by marking a [`PendingRecord`] as done. A [`ConsumerTransaction`] commits its input together with its output.
//!
//! By default, records are never skipped silently. An out-of-range position, corruption or log truncation fails every
//! fetch from that partition until the application seeks. Other partitions are unaffected. [`OffsetResetPolicy`] can
//! reset out-of-range positions automatically.
//!
//! In a cluster, both clients work on any node and follow leader changes. A partition whose leader is on the same node
//! is read directly. The others are fetched in the background, at most about 8 MiB ahead per leader, so an empty poll
//! means only that no records have arrived yet.
//!
//! Both clients are used by one thread at a time. Another thread can interrupt a blocked poll with a [`PollWaker`].
//! With the `async` feature, both also have a [counterpart with futures][crate::guide::async_services].
#![cfg_attr(not(feature = "cluster"), doc = "", doc = "[crate::guide::async_services]: crate#cargo-features")]

// Both clients read through a `Fetcher` and block in `poll_waiter`. A consumer adds a `GroupSession`, a
// `CommitManager`, a `ProcessingManager`, a `PositionInitializer` and a `Rebalancer`. The consumer does not read a
// partition if the group could have reassigned it, or if its position is not initialized yet. The scheduler sends the
// consumer's commits, and its heartbeats, which report the partitions owned at the last poll.

#[cfg(feature = "async")]
mod asynchronous;
mod builder;
mod commit_manager;
mod committed_offset;
mod consumer_record;
mod consumer_records;
mod core;
mod fetcher;
mod group_session;
mod handle;
mod membership;
mod poll_waiter;
mod position;
mod position_initializer;
mod prefetch;
mod processing;
mod processing_manager;
mod reader;
mod rebalance;
mod settings;
mod subscription_state;
mod transaction;
mod waker;

#[cfg(all(test, not(loom)))]
mod tests;

pub use crate::group::state_machine::Assignor;
#[cfg(feature = "async")]
pub use asynchronous::{AsyncConsumer, AsyncConsumerTransaction, AsyncReader};
pub use builder::ConsumerBuilder;
pub use committed_offset::CommittedOffset;
pub(crate) use committed_offset::fetch_with_topic_ids;
pub use consumer_record::{ConsumerRecord, ConsumerRecordView};
pub use consumer_records::{ConsumerRecords, ConsumerRecordsIter, IntoConsumerRecords, PartitionRecords};
pub use handle::Consumer;
#[cfg(all(test, not(loom)))]
pub(crate) use membership::MembershipManager;
pub use position::{OffsetResetPolicy, Position, StartOffset};
pub use processing::{PendingRecord, ProcessingOrder};
pub use reader::{Reader, ReaderBuilder};
pub use rebalance::{ListenerResult, RebalanceContext, RebalanceListener};
pub use subscription_state::PartitionSelector;
pub use transaction::ConsumerTransaction;
pub use waker::PollWaker;
