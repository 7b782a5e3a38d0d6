//! The `Log` lifecycle, and administration of topics and groups.

mod add_partitions;
mod close;
mod concurrent_deletions;
mod groups;
mod invalid_input;
mod late_commits;
mod metadata_model;
mod recreated_topics;
mod stats;
mod topic_deletion;
mod topic_names;
mod topic_settings;
mod topics;
