//! Handlers for requests from other nodes.

pub(crate) mod controller;
pub(crate) mod fetch;
pub(crate) mod groups;
pub(crate) mod log_start;
pub(crate) mod produce;
pub(crate) mod replica_fetch;
pub(crate) mod transactions;
