//! Requests between nodes.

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
