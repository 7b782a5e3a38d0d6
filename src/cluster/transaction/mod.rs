//! The transaction coordinator of a cluster, and the requests to it.
//!
//! The `coordinator` sends a transaction's markers to the partitions' leaders in the background, through
//! `marker_channel`. After an unclean election, `hanging` replaces the markers that were lost.

pub(crate) mod client;
pub(crate) mod coordinator;
mod hanging;
mod marker_channel;
