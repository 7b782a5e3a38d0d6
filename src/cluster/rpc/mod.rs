//! Requests between nodes.
//!
//! `router` carries each request and its response over the transport, and `handlers` has the functions that serve the
//! requests. The other modules do the work of those handlers, or convert between this crate's types and the messages.
//! The listener for Kafka clients shares the code for appends and fetch sessions.

pub(crate) mod admin_messages;
pub(crate) mod appender;
pub(crate) mod conditions;
pub(crate) mod consumer_sessions;
pub(crate) mod fetch_service;
pub(crate) mod group_messages;
pub(crate) mod handlers;
pub(crate) mod kafka_append;
pub(crate) mod router;
pub(crate) mod session_reads;
mod stats_messages;
pub(crate) mod transport_monitor;
