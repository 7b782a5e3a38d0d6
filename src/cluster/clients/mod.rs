//! Sends the requests of this node's producers, consumers and group members to other nodes.

mod fetch_session;
mod fetch_size;
pub(crate) mod flow_control;
pub(crate) mod group_route;
mod groups;
pub(crate) mod partitions;
mod prefetcher;
pub(crate) mod previous_members;
pub(crate) mod produce;
mod reachability;
pub(crate) mod reads;
pub(crate) mod retention_holds;
pub(crate) mod send_window;
mod sender;
#[cfg(all(test, not(loom)))]
mod tests;
