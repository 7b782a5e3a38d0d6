//! Consumer groups: their state machine, the coordinator that runs it, and the client that reaches the coordinator.

pub(crate) mod client;
pub(crate) mod commit_slots;
pub(crate) mod coordinator;
pub(crate) mod local_route;
pub(crate) mod state_machine;
