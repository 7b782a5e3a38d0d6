//! Tests that the topics of earlier releases store their defaults.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::ManualClock;
use crate::config::{Durability, Retention, StoredTopicConfig, TopicConfig};
use crate::log::Log;
use crate::storage::MemoryStorage;

const WEEK: Duration = Duration::from_hours(7 * 24);

fn open(storage: &MemoryStorage) -> Log {
    let builder = Log::builder("data").storage(storage.shared()).clock(Arc::new(ManualClock::default()));
    builder.background_threads(false).open().unwrap()
}

fn stored_config(log: &Log) -> StoredTopicConfig {
    log.node().metadata().image().topic("t").unwrap().config.to_stored()
}

/// Returns a disk whose topic `t` is stored as an earlier release would have stored it.
fn disk_with_outdated_topic() -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let log = open(&storage);
    let stored = StoredTopicConfig { partitions: 1, ..StoredTopicConfig::default() };
    log.create_topic("t", TopicConfig::from_stored(stored.clone()).unwrap()).unwrap();
    assert_eq!(stored_config(&log), stored);
    storage.crash(1)
}

#[test]
fn outdated_topic_stores_the_new_defaults_when_the_log_opens() {
    let log = open(&disk_with_outdated_topic());
    let config = log.describe_topic("t").unwrap().config;
    assert_eq!((config.get_retention().get_age(), config.get_durability()), (None, Durability::Sync));
    assert_eq!(stored_config(&log).defaults.len(), 3);
}

#[test]
fn first_ensure_topic_restores_a_named_value_that_was_the_default() {
    let log = open(&disk_with_outdated_topic());
    let named = TopicConfig::new().retention(Retention::forever().age(WEEK)).durability(Durability::Auto);
    assert_eq!(log.ensure_topic("t", named.clone()).unwrap().differences, []);
    assert_eq!(log.describe_topic("t").unwrap().config, named.to_description());

    let defaults = TopicConfig::new().retention(Retention::forever()).durability(Durability::Sync);
    log.set_topic_config("t", defaults).unwrap();
    log.ensure_topic("t", named).unwrap();
    assert_eq!(log.describe_topic("t").unwrap().config.get_retention().get_age(), None);
}
