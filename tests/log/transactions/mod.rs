//! Transactions and transactional offset commits.

mod atomicity;
mod closing;
mod concurrency;
mod empty;
mod input;
mod leases;
mod lost_markers;
mod offset_tracking;
mod offsets;
mod rebuilt_state;
mod single_partition;
