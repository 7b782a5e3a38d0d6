//! The calls of `Log` that need no client: administration of topics and consumer groups, fetches and statistics.

pub(crate) mod fetch;
pub(crate) mod groups;
pub(crate) mod records;
pub(crate) mod stats;
pub(crate) mod topic_changes;
pub(crate) mod topics;
