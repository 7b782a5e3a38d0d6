//! Transactions and transactional offset commits.

mod atomicity;
mod concurrency;
mod empty;
mod offset_tracking;
mod offsets;
mod rebuilt_state;
mod revoked_offsets;
mod single_partition;
