//! The implementation of `MetadataQuorum` for several voters.

mod raft_quorum;

pub use self::raft_quorum::RaftQuorum;
