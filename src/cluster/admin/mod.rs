//! Administration of a cluster.

pub(crate) mod description;
pub(crate) mod handle;
pub(crate) mod operations;
pub(crate) mod quorum;
pub(crate) mod reassignment;
#[cfg(feature = "tools")]
pub(crate) mod recovery;
#[cfg(all(feature = "tools", feature = "tiering"))]
mod takeover;
