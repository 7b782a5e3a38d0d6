//! Connects the partitions of a node to its object store, and decides whether the bucket can be trusted.

pub(crate) mod catalog_check;
pub(crate) mod catalog_gate;
pub(crate) mod node_tier;
mod object_verifier;
pub(crate) mod reader;
pub(crate) mod remote;
mod shared_request;
pub(crate) mod trigger;
pub(crate) mod trust;
