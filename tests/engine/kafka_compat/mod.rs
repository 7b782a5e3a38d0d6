//! Directories and files written by or for a Kafka broker.

mod merged_segments;
mod partition;

#[cfg(feature = "slow-tests")]
mod broker_export;
#[cfg(feature = "slow-tests")]
mod broker_import;
#[cfg(feature = "slow-tests")]
mod import;
