//! Keeps each key of a compacted topic in one partition.
//!
//! Growing a topic moves keys to other partitions, where new records and tombstones do not replace the old values. A
//! compacted topic therefore cannot grow, and a topic that has grown cannot become compacted. The growth is remembered
//! in a [setting](super::settings), which every release stores without interpreting it.

use super::settings::SettingName;
use super::{MetadataImage, TopicImage};
use crate::config::{TopicConfig, invalid_setting};
use crate::error::Result;
use crate::metadata::state_machine::{Event, SettingChange};

/// The partition count that a topic had before it last grew, by the topic's id.
const GROWN_FROM: SettingName = SettingName("grown.from");

const REMEDY: &str = "copy the records to it by key, without their partition numbers";

impl MetadataImage {
    /// Returns the event that records a growth of `topic` to `total` partitions, or fails if the topic is compacted.
    pub(in crate::metadata::state_machine) fn record_growth(topic: &TopicImage, total: u32) -> Result<Event> {
        if topic.config.partition.cleanup_policy.compacts() {
            let reason = format!(
                "topic {:?} is compacted, and cannot grow: keys would move to other partitions, where new records and \
                 tombstones do not replace their old values; create a new topic with {total} partitions, and {REMEDY}",
                topic.name
            );
            return Err(invalid_setting("partitions", reason));
        }
        let previous_count = topic.config.partitions.to_string();
        Ok(Event::SettingChanged(SettingChange::new(GROWN_FROM, &topic.id.to_string(), Some(previous_count))))
    }

    /// Returns the partition count that `topic` had before it last grew, or `None` if it has never grown.
    pub(crate) fn grown_from(&self, topic: &TopicImage) -> Option<u32> {
        self.settings.get(GROWN_FROM, &topic.id.to_string())?.parse().ok()
    }

    /// Returns the event that forgets the growth of a topic that is being deleted, if it has grown.
    pub(in crate::metadata::state_machine) fn forget_growth(&self, topic: &TopicImage) -> Option<Event> {
        let change = SettingChange::new(GROWN_FROM, &topic.id.to_string(), None);
        if self.settings.reflects(&change) { None } else { Some(Event::SettingChanged(change)) }
    }

    /// Fails if `config` turns compaction on for a topic that has grown.
    pub(in crate::metadata::state_machine) fn check_compaction_after_growth(
        &self,
        topic: &TopicImage,
        config: &TopicConfig,
    ) -> Result<()> {
        if topic.config.partition.cleanup_policy.compacts() || !config.partition.cleanup_policy.compacts() {
            return Ok(());
        }
        let Some(previous_count) = self.settings.get(GROWN_FROM, &topic.id.to_string()) else { return Ok(()) };
        let reason = format!(
            "topic {:?} has grown from {previous_count} to {} partitions, and cannot be compacted: a key may be in two \
             partitions, so that its tombstone would not remove its old value; create a new compacted topic, and \
             {REMEDY}",
            topic.name, topic.config.partitions
        );
        Err(invalid_setting("cleanup.policy", reason))
    }
}
