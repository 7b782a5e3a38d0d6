//! Connects the transaction coordinator to the other nodes of a cluster.
//!
//! `routing` carries each request to its coordinator, and `marker_channel` carries a transaction's markers to the
//! partitions' leaders in the background. After an unclean election, `hanging` replaces the markers that were lost.
//! `renewals` tells the coordinators that this node's transactions are alive.

mod hanging;
pub(crate) mod marker_channel;
mod renewals;
pub(crate) mod routing;
