//! The consensus interface for cluster metadata, for tests that observe or replace it with
//! [`LogBuilder::quorum`](crate::LogBuilder::quorum).
//!
//! ```text
//!  controller ──────── propose ────────► quorum ─── Persist ───► the node writes and
//!             ◄─ Committed, Leadership ─        ◄── on_synced ── syncs the Raft log
//! ```
//!
//! A [`MetadataQuorum`] orders entries and reports when they are committed. It has no clock, threads, sockets or files:
//! the node calls it and acts on the outputs of [`poll`](MetadataQuorum::poll). Its state is stored in a [`RaftLog`],
//! whose format does not depend on the implementation.
//!
//! [`SingleNodeQuorum`] is the implementation for one voter, and `RaftQuorum` (feature `raft`) for any number. Other
//! implementations can be tested with `taffrail::testkit::quorum_suite` and `multi_voter_quorum_suite`:
//!
//! ```
//! use taffrail::testkit::quorum::SingleNodeQuorum;
//! use taffrail::{NodeId, testkit};
//!
//! testkit::quorum_suite(0..10, &|raft_log, _seed| {
//!     Box::new(SingleNodeQuorum::restore(NodeId(0), raft_log).expect("failed to restore the quorum"))
//! });
//! ```

#[cfg(feature = "raft")]
pub use crate::cluster::quorum::RaftQuorum;
pub use crate::ids::{DirectoryId, QuorumId};
pub use crate::log::metadata::quorum::{
    Entry, EntryId, HardState, InvalidMessage, MetadataQuorum, NotLeader, Output, Persist, PersistSeq, QuorumContext,
    QuorumFactory, QuorumStatus, RaftLog, ReplicaKey, ReplicaStatus, Role, SingleNodeQuorum, VoterChange,
    VoterChangeError, VoterSet,
};
