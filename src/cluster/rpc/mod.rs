//! Requests between nodes.

pub(crate) mod handlers;
pub(crate) mod router;
