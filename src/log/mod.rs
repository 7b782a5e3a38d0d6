//! A log: the topics, coordinators and background work of one directory.
//!
//! [`log`] has the public entry point. [`node`] creates the components, and lists them with their lock order.

pub(crate) mod admin;
pub(crate) mod close_timer;
pub(crate) mod coordinator;
pub(crate) mod fetch;
pub(crate) mod group;
pub(crate) mod leader;
#[expect(clippy::module_inception, reason = "the file is named after its type")]
pub(crate) mod log;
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
