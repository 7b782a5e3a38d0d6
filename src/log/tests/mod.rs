//! Unit tests that need a whole node and its clients.

#[cfg(not(loom))]
mod group_coordinator;
