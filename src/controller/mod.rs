//! A node's access to the controller, which changes the metadata, and the controller of a standalone log. The folder
//! also has two users of the controller: one allocates producer ids, and the other stores the default settings of old
//! topics.

pub(crate) mod client;
pub(crate) mod producer_ids;
pub(crate) mod standalone;
pub(crate) mod stored_defaults;
