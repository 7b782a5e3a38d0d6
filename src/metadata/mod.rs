//! The metadata of topics and nodes: the controller that decides it, the log that stores it, and its cache.

pub(crate) mod cache;
pub(crate) mod feed;
pub(crate) mod format_check;
pub(crate) mod internal_topics;
pub(crate) mod metadata_log;
pub(crate) mod quorum;
pub(crate) mod quorum_controller;
pub(crate) mod state_machine;
