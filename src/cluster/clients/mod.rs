//! Sends the requests of this node's producers, consumers and group members to other nodes.

pub(crate) mod groups;
pub(crate) mod produce;
pub(crate) mod reads;
