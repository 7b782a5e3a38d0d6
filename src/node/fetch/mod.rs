//! Fetches, offset lookups and statistics, from a client to the leader of a partition.

pub(crate) mod partition_client;
pub(crate) mod position;
pub(crate) mod prefetcher;
pub(crate) mod read_service;
