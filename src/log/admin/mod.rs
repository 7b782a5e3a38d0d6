//! Administration of topics and consumer groups, and statistics.

pub(crate) mod groups;
pub(crate) mod partition_handle;
pub(crate) mod records;
pub(crate) mod stats;
pub(crate) mod topic_changes;
pub(crate) mod topics;
