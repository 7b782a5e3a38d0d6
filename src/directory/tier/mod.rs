//! Connects the partitions of a node to its object store, and decides whether the bucket can be trusted.
//!
//! | Term | Meaning |
//! |---|---|
//! | bucket | The log's part of the object store. |
//! | catalog | The one object that lists the log's topics, and names the log that owns the bucket. |
//! | manifest | The object that lists one partition's uploaded data objects. |
//! | chunk | Consecutive batches of a data object that are downloaded together. |
//! | tier id | The random id under which a topic's objects are stored. A *tier* is all objects with one such id. |
//! | owner epoch | A counter that increases whenever a restored log or a recovered cluster takes over the bucket. |

pub(crate) mod catalog_check;
pub(crate) mod catalog_gate;
pub(crate) mod node_tier;
mod object_verifier;
pub(crate) mod reader;
pub(crate) mod remote;
mod shared_request;
pub(crate) mod trigger;
pub(crate) mod trust;
