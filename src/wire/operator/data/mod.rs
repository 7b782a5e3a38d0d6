//! Handles the requests that `AdminClient` sends for topics, records and groups.
//!
//! With Kafka's equivalent requests, the client must find the right leader or coordinator. The handlers here use the
//! node's own clients to find it, so any node can respond. Each handler asks for the permissions of its Kafka
//! equivalent, and applies the same limits.

mod fetch;
mod groups;
mod produce;
mod request;
mod topics;

pub(in crate::wire) use fetch::fetch;
pub(in crate::wire) use request::respond;
