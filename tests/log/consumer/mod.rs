//! Consumer groups, committed offsets and lag.

mod background_commits;
mod backoffs;
mod commit_order;
mod commit_ownership;
mod committed_offsets;
mod concurrent_handlers;
mod failed_polls;
mod lag;
mod leases;
mod leaving;
mod max_poll_records;
mod membership;
mod panicking_callbacks;
mod polls;
mod processing;
mod rebalance_listeners;
mod revocations;
mod running_resets;
mod seeks;
mod slow_handlers;
mod start_offsets;
mod stuck_handovers;
mod subscriptions;

#[cfg(feature = "slow-tests")]
mod damaged_offsets;
#[cfg(feature = "slow-tests")]
mod stress;
