//! Remembers how well each topic has kept and protected its records before its configuration changed.
//!
//! `Log::ensure_topic` fails only if the application asks for more than the topic has ever had. Suppose that a service
//! creates a topic with a retention of 7 days, and that an operator shortens it to 1 day. The service must still start.
//! A version that asks for 30 days must not, because nobody has decided that the topic should keep less than that.
//!
//! The former levels are [settings](super::settings), which every release stores without interpreting them. An image
//! derives them while it applies a change, so they have no events of their own. It therefore also learns of the changes
//! that a controller of release `d1b7c0bc` has made, unless a snapshot of that release has replaced their events.

use std::sync::Arc;

use super::settings::SettingName;
use super::{MetadataImage, TopicImage};
use crate::config::{ConfigDifference, Protection, TopicConfig};
use crate::metadata::state_machine::SettingChange;
use crate::types::TopicId;

/// The highest level that a topic has lost in an aspect of its [`Protection`]. The entity is `<topic id>/<aspect>`.
const FORMER_LEVEL: SettingName = SettingName("former.protection");
/// Takes the place of an aspect, to say that the topic's earlier configurations are not known.
const UNKNOWN: &str = "unknown";

fn entity(id: TopicId, aspect: &str) -> String {
    format!("{id}/{aspect}")
}

/// Returns the change for a topic that is restored from a bucket, which has only the latest configuration. An operator
/// may have chosen any of its values.
pub(in crate::metadata::state_machine) fn mark_as_unknown(id: TopicId) -> SettingChange {
    SettingChange::new(FORMER_LEVEL, &entity(id, UNKNOWN), Some(String::new()))
}

impl MetadataImage {
    /// Returns a setting in which `requested` asks for more than `topic` has ever had. `current` stands for the topic's
    /// configuration.
    pub(in crate::metadata::state_machine) fn unmet_request(
        &self,
        topic: &TopicImage,
        current: &TopicConfig,
        requested: &TopicConfig,
    ) -> Option<ConfigDifference> {
        let mut best = Protection::of(current);
        for (aspect, level) in self.former_levels(topic.id) {
            if aspect == UNKNOWN {
                return None;
            }
            best.raise(aspect, level.parse().unwrap_or(0));
        }
        current.weaker_settings(requested, &best).into_iter().next()
    }

    /// Remembers the levels that the topic `id` is about to lose by changing to `config`.
    pub(super) fn remember_protection(&mut self, id: TopicId, config: &TopicConfig) {
        let Some(topic) = self.topic_by_id(id) else { return };
        let before = Protection::of(&topic.config);
        let after = Protection::of(config);
        for (aspect, level) in before.levels().filter(|(aspect, level)| after.level(aspect) < *level) {
            let entity = entity(id, aspect);
            let remembered = self.settings.get(FORMER_LEVEL, &entity).and_then(|text| text.parse().ok());
            if remembered < Some(level) {
                let change = SettingChange::new(FORMER_LEVEL, &entity, Some(level.to_string()));
                Arc::make_mut(&mut self.settings).apply(&change);
            }
        }
    }

    /// Forgets the former levels of a topic that is being deleted.
    pub(super) fn forget_protection(&mut self, id: TopicId) {
        let entities: Vec<_> = self.former_levels(id).map(|(aspect, _)| entity(id, aspect)).collect();
        for entity in entities {
            Arc::make_mut(&mut self.settings).apply(&SettingChange::new(FORMER_LEVEL, &entity, None));
        }
    }

    fn former_levels(&self, id: TopicId) -> impl Iterator<Item = (&str, &str)> {
        self.settings.entities_below(FORMER_LEVEL, &entity(id, ""))
    }
}
