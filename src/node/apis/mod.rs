//! Handlers for requests from other nodes.

pub(super) mod controller;
pub(super) mod fetch;
pub(super) mod groups;
pub(super) mod produce;
pub(super) mod replica_fetch;
pub(super) mod transactions;
