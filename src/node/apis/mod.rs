//! Handlers for requests from other nodes.

pub(super) mod replica_fetch;
