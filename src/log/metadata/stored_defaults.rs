//! Makes the topics of earlier releases store their defaults, so that those releases apply them too.
//!
//! An earlier release did not store a named value that equalled its default, such as an age of seven days. The log
//! therefore gives `Log::ensure_topic` the first minute to name such a value again. After that minute, or when the log
//! closes, it updates the remaining topics by itself.

use super::controller_client::ControllerClient;
use super::internal_topics::internal_topic_config;
use super::state_machine::{Command, MetadataImage, TopicImage, is_internal};
use crate::clock::MonotonicTime;
use crate::config::{BucketAccess, TopicConfig};
use crate::error::Result;
use crate::util::trace;

/// Returns the topics that do not store their defaults yet.
pub(crate) fn outdated_topics(image: &MetadataImage) -> impl Iterator<Item = &TopicImage> {
    // A read replica takes its settings from the bucket. An imported topic already stores that it has no limits.
    let is_read_replica = image.bucket().is_some_and(|identity| identity.access == BucketAccess::ReadReplica);
    image.topics().filter(move |topic| topic.config.has_unstored_defaults() && !topic.imported && !is_read_replica)
}

/// Stores the defaults of all outdated topics.
pub(crate) async fn store_all(
    controller: &ControllerClient,
    image: &MetadataImage,
    deadline: MonotonicTime,
) -> Result<()> {
    for topic in outdated_topics(image) {
        let requested = if is_internal(&topic.name) {
            internal_topic_config(&topic.name, controller.env().cluster())
        } else {
            TopicConfig::new()
        };
        let command = update_command(topic, &requested)?;
        controller.execute_for_topic(&topic.name, command, deadline).await?;
        let had_age_limit = topic.config.former_defaults().any(|(key, _)| key == "retention.ms");
        if had_age_limit && topic.config.get_cleanup_policy().deletes() {
            trace::warn!(
                controller.env(),
                topic = &topic.name,
                "the topic no longer deletes records after seven days; to limit their age, set its retention"
            );
        }
    }
    Ok(())
}

/// Returns the command that makes `topic` store its defaults, unless its configuration has changed meanwhile.
pub(crate) fn update_command(topic: &TopicImage, requested: &TopicConfig) -> Result<Command> {
    let config = topic.config.with_stored_defaults(requested)?;
    Ok(Command::UpdateTopicConfig { name: topic.name.clone(), fingerprint: topic.config.fingerprint(), config })
}
