//! Directories and files written by a Kafka broker.

mod broker_import;
mod import;
mod partition;
