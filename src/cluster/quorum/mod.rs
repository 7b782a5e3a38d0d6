//! The implementation of `MetadataQuorum` for several voters.

mod raft_quorum;

pub use self::raft_quorum::RaftQuorum;
pub(crate) use self::raft_quorum::is_state_request;
