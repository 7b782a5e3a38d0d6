//! Administration of a cluster.

pub(crate) mod description;
pub(crate) mod quorum;
pub(crate) mod reassignment;
