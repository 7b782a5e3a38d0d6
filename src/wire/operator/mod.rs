//! Remote administration with taffrail's own requests, which are not advertised to Kafka clients.

pub(super) mod client;
pub(super) mod data;
pub(super) mod handlers;
pub(crate) mod messages;
pub(super) mod status;
