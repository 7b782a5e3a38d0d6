//! Writes today's defaults into the configuration of topics that an earlier release has created.
//!
//! Some defaults were different up to release `c2674e2a`. For example, `retention.ms` was seven days, and now there is
//! no age limit. That release applies its own default to a topic that stores no value, so after a rollback it would
//! delete records that this release keeps. A stored value means the same to both releases.
//!
//! A log stores the defaults as soon as it opens, because a release that crashes early is the one that gets rolled
//! back.
//!
//! The earlier release did not store a value that equalled its default, even if the application had set it. A topic
//! whose retention was set to seven days therefore looks like one without a setting, and loses its age limit. To undo
//! that, the log remembers each topic's former configuration while it runs. If the application passes the same value to
//! `Log::ensure_topic`, the topic gets it back.

use super::client::ControllerClient;
use crate::clock::MonotonicTime;
use crate::config::{BucketAccess, TopicConfig};
use crate::error::Result;
use crate::metadata::internal_topics::internal_topic_config;
use crate::metadata::state_machine::{Command, MetadataImage, TopicImage, is_internal};
use crate::types::TopicId;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;
use crate::util::trace;

/// Returns the topics that do not store their defaults yet.
pub(crate) fn outdated_topics(image: &MetadataImage) -> impl Iterator<Item = &TopicImage> {
    // A read replica (a log that only reads another log's bucket) takes its settings from the bucket. An imported topic
    // already stores that it has no limits.
    let is_read_replica = image.bucket().is_some_and(|identity| identity.access == BucketAccess::ReadReplica);
    image.topics().filter(move |topic| topic.config.has_unstored_defaults() && !topic.imported && !is_read_replica)
}

/// Stores the defaults of all outdated topics. After a failure it tries the other topics, and returns the first error.
pub(crate) async fn store_all(
    controller: &ControllerClient,
    image: &MetadataImage,
    deadline: MonotonicTime,
) -> Result<()> {
    let mut result = Ok(());
    for topic in outdated_topics(image) {
        result = result.and(store(controller, topic, deadline).await);
    }
    result
}

async fn store(controller: &ControllerClient, topic: &TopicImage, deadline: MonotonicTime) -> Result<()> {
    let requested = if is_internal(&topic.name) {
        internal_topic_config(&topic.name, controller.env().cluster())
    } else {
        TopicConfig::new()
    };
    let config = topic.config.with_stored_defaults(&requested)?;
    controller.execute_for_topic(&topic.name, update_command(topic, config), deadline).await?;
    let had_age_limit = topic.config.former_defaults().any(|(key, _)| key == "retention.ms");
    if had_age_limit && topic.config.get_cleanup_policy().deletes() {
        trace::warn!(
            controller.env(),
            topic = &topic.name,
            "the topic no longer has a default age limit of seven days; to limit its records' age, name a retention"
        );
    }
    Ok(())
}

/// Returns the command that gives `topic` the `config`, unless its configuration has changed meanwhile.
fn update_command(topic: &TopicImage, config: TopicConfig) -> Command {
    Command::UpdateTopicConfig { name: topic.name.clone(), fingerprint: topic.config.fingerprint(), config }
}

/// The configurations that topics had before they stored their defaults.
#[derive(Debug)]
pub(crate) struct FormerConfigs(Mutex<SortedMap<TopicId, TopicConfig>>);

impl FormerConfigs {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(SortedMap::new()))
    }

    pub(crate) fn remember(&self, image: &MetadataImage) {
        let mut configs = self.0.lock();
        for topic in outdated_topics(image) {
            configs.insert(topic.id, topic.config.clone());
        }
    }

    /// Returns the command that restores those former defaults of the topic `name` that `requested` sets explicitly. If
    /// there is nothing left to restore, or the application has changed the topic since, forgets the topic and returns
    /// `None`.
    pub(crate) fn next_update(
        &self,
        image: &MetadataImage,
        name: &str,
        requested: &TopicConfig,
    ) -> Result<Option<Command>> {
        // Maintenance may not have seen the topic yet. This adds only topics that do not store their defaults, so it
        // does not bring back a topic that was updated and then forgotten below.
        self.remember(image);
        let Some(topic) = image.topic(name) else { return Ok(None) };
        let mut configs = self.0.lock();
        let Some(former) = configs.get(&topic.id) else { return Ok(None) };
        let restored = former.with_stored_defaults(requested)?;
        // `in_effect` gives the values that this release applies, whether or not they are stored. This release already
        // applies today's defaults to `former`, so storing them makes no difference here. Only a later change does.
        let is_unchanged = former.in_effect() == topic.config.in_effect();
        // A configuration also lists which setters were called. `restored` has no such list, and `to_description` drops
        // it, so that only the settings are compared.
        let needs_update = restored != topic.config.to_description();
        if is_unchanged && needs_update {
            return Ok(Some(update_command(topic, restored)));
        }
        configs.remove(&topic.id);
        Ok(None)
    }
}
