//! A node's access to the controller, which changes the metadata, and the controller of a standalone log.

pub(crate) mod client;
pub(crate) mod producer_ids;
pub(crate) mod standalone;
pub(crate) mod stored_defaults;
