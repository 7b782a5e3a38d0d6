//! A log: the topics, coordinators and background work of one directory.
//!
//! [`handle`] has the public entry point. [`node`] creates the components, and lists them with their lock order.

pub(crate) mod admin;
pub(crate) mod coordinator;
pub(crate) mod fetch;
pub(crate) mod group;
pub(crate) mod handle;
pub(crate) mod leader;
pub(crate) mod manager;
pub(crate) mod metadata;
pub(crate) mod node;
pub(crate) mod peers;
pub(crate) mod produce;
pub(crate) mod replica;
pub(crate) mod runtime;
pub(crate) mod startup;
pub(crate) mod state_machine;
#[cfg_attr(not(feature = "tiering"), path = "tier/disabled.rs")]
pub(crate) mod tier;
pub(crate) mod transaction;
