//! The `Log` lifecycle, and administration of topics and groups.

mod add_partitions;
mod close;
mod groups;
mod grown_topics;
mod invalid_input;
mod late_commits;
mod operator_changes;
mod stats;
mod stored_positions;
mod topic_deletion;
mod topic_names;
mod topic_settings;
mod topic_updates;
mod topics;

#[cfg(feature = "slow-tests")]
mod concurrent_deletions;
#[cfg(feature = "slow-tests")]
mod metadata_model;
#[cfg(feature = "slow-tests")]
mod recreated_topics;
