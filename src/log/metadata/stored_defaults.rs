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
    Ok(())
}

/// Returns the command that makes `topic` store its defaults, unless its configuration has changed meanwhile.
pub(crate) fn update_command(topic: &TopicImage, requested: &TopicConfig) -> Result<Command> {
    let config = topic.config.with_stored_defaults(requested)?;
    Ok(Command::UpdateTopicConfig { name: topic.name.clone(), fingerprint: topic.config.fingerprint(), config })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use crate::Log;
    use crate::clock::ManualClock;
    use crate::config::{Durability, Retention, StoredTopicConfig, TopicConfig};
    use crate::storage::MemoryStorage;

    const WEEK: Duration = Duration::from_hours(7 * 24);

    fn open(storage: &MemoryStorage, clock: &Arc<ManualClock>) -> Log {
        let builder = Log::builder("data").storage(storage.shared()).clock(clock.clone());
        builder.background_threads(false).open().unwrap()
    }

    fn stored_config(log: &Log) -> StoredTopicConfig {
        log.node().metadata().image().topic("t").unwrap().config.to_stored()
    }

    /// Returns a log whose topic `t` is stored as an earlier release would have stored it.
    fn log_with_outdated_topic(storage: &MemoryStorage, clock: &Arc<ManualClock>) -> Log {
        let log = open(storage, clock);
        let stored = StoredTopicConfig { partitions: 1, ..StoredTopicConfig::default() };
        log.create_topic("t", TopicConfig::from_stored(stored.clone()).unwrap()).unwrap();
        assert_eq!(stored_config(&log), stored);
        log
    }

    #[test]
    fn outdated_topic_gets_and_stores_the_new_defaults() {
        for closes in [false, true] {
            let (storage, clock) = (MemoryStorage::new(1), Arc::default());
            let mut log = log_with_outdated_topic(&storage, &clock);
            let config = log.describe_topic("t").unwrap().config;
            assert_eq!((config.get_retention().get_age(), config.get_durability()), (None, Durability::Sync));
            if closes {
                log.close().unwrap();
                log = open(&storage, &clock);
            } else {
                clock.advance(Duration::from_secs(61));
                log.tick();
            }
            assert_eq!(stored_config(&log).defaults.len(), 3);
        }
    }

    #[test]
    fn first_ensure_topic_restores_a_named_value_that_was_the_default() {
        let (storage, clock) = (MemoryStorage::new(1), Arc::default());
        let log = log_with_outdated_topic(&storage, &clock);
        let named = TopicConfig::new().retention(Retention::forever().age(WEEK)).durability(Durability::Auto);
        assert_eq!(log.ensure_topic("t", named.clone()).unwrap().differences, []);
        assert_eq!(log.describe_topic("t").unwrap().config, named.to_description());

        log.set_topic_config("t", TopicConfig::new().retention(Retention::forever())).unwrap();
        log.ensure_topic("t", named).unwrap();
        assert_eq!(log.describe_topic("t").unwrap().config.get_retention().get_age(), None);
    }
}
