//! The commands that move a log from or to Kafka.

pub(crate) mod export;
pub(crate) mod import;
