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
//! [`SingleNodeQuorum`] is the implementation for one voter, and `RaftQuorum` (feature `raft`) for any number. The suites in
//! `tests/conformance/quorum` test both. [`InProcessVoters`] lets a test run several voters without that feature.

mod in_process;

pub use self::in_process::InProcessVoters;
#[cfg(feature = "raft")]
pub use crate::cluster::quorum::RaftQuorum;
pub use crate::ids::{DirectoryId, QuorumId};
pub use crate::metadata::quorum::record::RaftRecord;
pub use crate::metadata::quorum::{
    Entry, EntryId, HardState, InvalidMessage, MetadataQuorum, NotLeader, Output, Persist, PersistSeq, QuorumContext,
    QuorumFactory, QuorumStatus, RaftLog, RaftLogLoader, ReplicaKey, ReplicaStatus, Role, SingleNodeQuorum,
    VoterChange, VoterChangeError, VoterSet,
};
