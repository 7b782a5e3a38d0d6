//! Handles the requests for topics, records and groups.
//!
//! Kafka's requests for these must reach the right leader or coordinator. The handlers here use the node's own clients,
//! which find them, so any node can respond. Each handler asks for the permissions of its Kafka equivalent, and applies
//! the same limits.

mod fetch;
mod groups;
mod produce;
mod request;
mod topics;

pub(in crate::wire) use fetch::fetch;
pub(in crate::wire) use request::respond;
