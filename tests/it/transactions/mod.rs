//! Transactions and transactional offset commits.

mod atomicity;
mod concurrency;
mod empty;
mod offset_tracking;
mod offsets;
mod revoked_offsets;
mod single_partition;
