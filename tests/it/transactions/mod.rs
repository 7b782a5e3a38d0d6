//! Transactions and transactional offset commits.

mod atomicity;
mod offset_tracking;
mod offsets;
mod revoked_offsets;
mod single_partition;
