//! Directories and files written by or for a Kafka broker.

mod broker_export;
mod broker_import;
mod import;
mod merged_segments;
mod partition;
