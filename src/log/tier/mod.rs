//! The part of a node that works with the object store.

pub(crate) mod api;
mod attach;
pub(crate) mod catalog;
mod catalog_check;
pub(crate) mod catalog_gate;
mod inspection;
pub(crate) mod manager;
pub(crate) mod node_tier;
mod object_verifier;
pub(crate) mod reader;
pub(crate) mod remote;
pub(crate) mod restart;
pub(crate) mod restore;
mod shared_request;
mod startup;
mod trigger;
mod trust;
pub(crate) mod upload;
