//! Directories and files written by a Kafka broker.

mod import;
mod partition;
