//! The result of an import.

use std::sync::Arc;

use crate::config::TopicConfig;
use crate::partition::RecoveryReport;
use crate::types::{TopicId, TopicPartition};

/// The result of a [`KafkaImport`](super::KafkaImport).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ImportReport {
    /// The topics of the new log, including internal ones, sorted by name.
    pub topics: Vec<ImportedTopic>,
    /// The total size of the copied files, in bytes.
    pub copied_bytes: u64,
    /// Whether the broker was shut down cleanly. If not, the copy was recovered as after a crash.
    pub clean_shutdown: bool,
    /// The partitions that the source does not have, usually because other brokers store them. They are empty in the
    /// new log. For an internal topic, this means that some committed offsets or transactions may be missing.
    pub absent_partitions: Vec<TopicPartition>,
    /// The copied partitions for which the broker had left the ISR, so that other brokers may have newer records.
    pub out_of_sync_partitions: Vec<TopicPartition>,
    /// The partition directories that were not copied, because the broker's metadata has no partition with their name
    /// and topic id.
    pub skipped_directories: Vec<String>,
    /// The topic settings that could not be carried over.
    pub skipped_settings: Vec<SkippedSetting>,
    /// The copied partitions that have corrupt or missing data.
    pub recovery_problems: Vec<(TopicPartition, Arc<RecoveryReport>)>,
}

impl ImportReport {
    /// Returns `true` if no partition is absent, out of sync, skipped or corrupt.
    #[must_use]
    pub const fn has_all_records(&self) -> bool {
        self.absent_partitions.is_empty()
            && self.out_of_sync_partitions.is_empty()
            && self.skipped_directories.is_empty()
            && self.recovery_problems.is_empty()
    }
}

/// A topic that an import created.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImportedTopic {
    /// The topic's name.
    pub name: String,
    /// The topic id, which is the same as on the broker.
    pub id: TopicId,
    /// The partition count and the settings in the new log.
    pub config: TopicConfig,
}

/// A topic setting that an import or an export could not carry over.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SkippedSetting {
    /// The topic's name.
    pub topic: String,
    /// The name of the setting, such as `retention.ms`.
    pub name: String,
    /// The original value, or `None` if the broker's directory does not record it.
    pub value: Option<String>,
    /// Why the setting was skipped.
    pub reason: String,
}
