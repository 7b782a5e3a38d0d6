//! Administration of a cluster.

pub(crate) mod description;
pub(crate) mod handle;
pub(crate) mod quorum;
pub(crate) mod reassignment;
