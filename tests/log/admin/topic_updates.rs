//! An update that names a value either takes effect or fails, whatever the setter and the value.
//!
//! Each setter and key gets the edge values of its type, such as zero, none, empty and the default. It gets them in
//! both directions, so that each value also has to replace another one.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use taffrail::config::{Ratio, TimestampType};
use taffrail::{CleanupPolicy, Compression, Durability, Log, Retention, TopicConfig};

use crate::support::clients::{ClientFixture, Mode};

const WEEK: Duration = Duration::from_secs(7 * 86_400);

#[test]
fn every_setter_takes_effect_or_fails() {
    let fixture = ClientFixture::new(Mode::Local);
    let mut setters = Setters { log: &fixture.log, checked: BTreeSet::new() };
    check_topic_setters(&mut setters);
    check_partition_setters(&mut setters);
    check_retention_setters(&mut setters);
    #[cfg(feature = "tiering")]
    check_tiering_setters(&mut setters);

    let mut unchecked = public_setters();
    unchecked.retain(|name| !setters.checked.contains(name));
    if cfg!(not(feature = "tiering")) {
        let tiering = ["remote_storage", "local_retention_age", "local_retention_bytes", "upload_interval"];
        unchecked.retain(|name| !tiering.contains(name));
    }
    assert!(unchecked.is_empty(), "add these setters to this test: {unchecked:?}");
}

#[test]
fn every_key_takes_effect_or_fails() {
    let fixture = ClientFixture::new(Mode::Local);
    let numbers = ["", "0", "-1", "-2", "1", "4096", "9223372036854775807"];
    let words = ["false", "true", "auto", "sync", "producer", "uncompressed", "delete", "compact"];
    let texts = [&numbers[..], &words, &["CreateTime", "LogAppendTime"]].concat();
    let keys = documented_keys();
    assert!(keys.len() > 30, "{keys:?}");
    for key in keys {
        let topic = Topic::create(&fixture.log, key);
        for text in there_and_back(&texts) {
            let Ok(update) = TopicConfig::new().set(key, text) else { continue };
            let Some(updated) = topic.update(update.clone()) else { continue };
            assert_eq!(value_of(&updated, key), value_of(&update, key), "set({key:?}, {text:?}) returned Ok");
        }
        if let Some(updated) = topic.update(TopicConfig::new().reset(key).unwrap()) {
            assert_eq!(value_of(&updated, key), None, "reset({key:?}) returned Ok");
        }
    }
}

fn check_topic_setters(setters: &mut Setters<'_>) {
    setters.check("partitions", TopicConfig::partitions, TopicConfig::get_partitions);
    setters.check("replication_factor", TopicConfig::replication_factor, |config| {
        config.get_replication_factor().unwrap_or(1)
    });
    setters.check("min_insync_replicas", TopicConfig::min_insync_replicas, |config| {
        config.get_min_insync_replicas().unwrap()
    });
    setters.check(
        "unclean_leader_election",
        TopicConfig::unclean_leader_election,
        TopicConfig::get_unclean_leader_election,
    );
    setters.check("compression", TopicConfig::compression, |config| config.get_compression().unwrap());
}

fn check_partition_setters(setters: &mut Setters<'_>) {
    macro_rules! check {
        ($($setter:ident $getter:ident,)*) => {$(
            setters.check(stringify!($setter), TopicConfig::$setter, |config| config.partition_config().$getter());
        )*};
    }
    check! {
        checkpoint_interval get_checkpoint_interval,
        cleanup_policy get_cleanup_policy,
        delete_retention get_delete_retention,
        durability get_durability,
        flush_interval get_flush_interval,
        index_idle_timeout get_index_idle_timeout,
        index_interval_bytes get_index_interval_bytes,
        max_compaction_lag get_max_compaction_lag,
        max_decompressed_bytes get_max_decompressed_bytes,
        max_message_bytes get_max_message_bytes,
        max_segment_age get_max_segment_age,
        max_timestamp_after get_max_timestamp_after,
        max_timestamp_before get_max_timestamp_before,
        min_cleanable_dirty_ratio get_min_cleanable_dirty_ratio,
        min_compaction_lag get_min_compaction_lag,
        producer_id_expiration get_producer_id_expiration,
        segment_bytes get_segment_bytes,
        segment_index_bytes get_segment_index_bytes,
        timestamp_type get_timestamp_type,
    }
}

fn check_retention_setters(setters: &mut Setters<'_>) {
    setters.check(
        "retention",
        |config, (age, bytes): (Option<Duration>, Option<u64>)| {
            let retention = age.into_iter().fold(Retention::forever(), Retention::age);
            config.retention(bytes.into_iter().fold(retention, Retention::bytes))
        },
        |config| (config.get_retention().get_age(), config.get_retention().get_bytes()),
    );
    setters.check(
        "age",
        |config, age| config.retention(Retention::forever().age(age)),
        |config| config.get_retention().get_age().unwrap(),
    );
    setters.check(
        "bytes",
        |config, bytes| config.retention(Retention::forever().bytes(bytes)),
        |config| config.get_retention().get_bytes().unwrap(),
    );
    setters.check(
        "without_hold",
        |config, ()| config.retention(Retention::forever().without_hold()),
        |config| assert!(config.get_retention().get_held_groups().is_empty()),
    );
    setters.check(
        "hold_for_groups",
        |config, (groups, max_bytes)| config.retention(Retention::forever().hold_for_groups(groups, max_bytes)),
        |config| (config.get_retention().get_held_groups().to_vec(), config.get_retention().get_max_held_bytes()),
    );
}

#[cfg(feature = "tiering")]
fn check_tiering_setters(setters: &mut Setters<'_>) {
    setters.check("remote_storage", TopicConfig::remote_storage, TopicConfig::get_remote_storage);
    setters.check("local_retention_age", TopicConfig::local_retention_age, TopicConfig::get_local_retention_age);
    setters.check("local_retention_bytes", TopicConfig::local_retention_bytes, TopicConfig::get_local_retention_bytes);
    setters.check("upload_interval", TopicConfig::upload_interval, TopicConfig::get_upload_interval);
}

struct Setters<'a> {
    log: &'a Log,
    checked: BTreeSet<&'static str>,
}

impl Setters<'_> {
    /// Checks that `get` returns the argument of `set` after every update that succeeds.
    fn check<T: Edges>(
        &mut self,
        name: &'static str,
        set: fn(TopicConfig, T) -> TopicConfig,
        get: fn(&TopicConfig) -> T,
    ) {
        let topic = Topic::create(self.log, name);
        let mut accepted = 0;
        for value in there_and_back(&T::edges()) {
            let Some(updated) = topic.update(set(TopicConfig::new(), value.clone())) else { continue };
            assert_eq!(get(&updated), value, "{name}({value:?}) returned Ok");
            accepted += 1;
        }
        assert!(accepted > 0, "{name} accepted none of its values");
        self.checked.insert(name);
    }
}

struct Topic<'a> {
    log: &'a Log,
    name: &'a str,
}

impl<'a> Topic<'a> {
    /// The topic has a hold, because neither of a hold's two keys can create one alone.
    fn create(log: &'a Log, name: &'a str) -> Self {
        let retention = Retention::forever().age(WEEK).hold_for_groups(["billing"], 1000);
        log.create_topic(name, TopicConfig::new().retention(retention)).unwrap();
        Self { log, name }
    }

    /// Returns the new configuration, or `None` if the update was rejected, which must change nothing.
    fn update(&self, update: TopicConfig) -> Option<TopicConfig> {
        let before = self.log.describe_topic(self.name).unwrap().config;
        let result = self.log.set_topic_config(self.name, update);
        let after = self.log.describe_topic(self.name).unwrap().config;
        if let Err(error) = result {
            assert_eq!(after, before, "{error}");
            return None;
        }
        Some(after)
    }
}

fn there_and_back<T: Clone>(values: &[T]) -> Vec<T> {
    values.iter().chain(values.iter().rev()).cloned().collect()
}

/// Returns `None` for the default.
fn value_of(config: &TopicConfig, key: &str) -> Option<String> {
    let (_, value) = config.settings().into_iter().find(|(other, _)| *other == key)?;
    Some(value)
}

/// Returns the methods of `TopicConfig` and `Retention` that take `self` and return `Self`.
fn public_setters() -> BTreeSet<&'static str> {
    let mut names = BTreeSet::new();
    for line in include_str!("../../api/snapshot.txt").lines() {
        let Some((_, method)) = line.split_once("fn TopicConfig::").or(line.split_once("fn Retention::")) else {
            continue;
        };
        if method.contains("(self") && method.ends_with("-> Self") {
            names.extend(method.split(['(', '<']).next());
        }
    }
    assert!(names.len() > 30, "{names:?}");
    names
}

/// Returns the keys of topic settings that the guide mentions.
fn documented_keys() -> BTreeSet<&'static str> {
    let words = include_str!("../../../src/guide/configuration.md").split('`');
    words.filter(|word| word.len() < 100 && TopicConfig::new().reset(word).is_ok()).collect()
}

/// A type of argument, with the values that are most likely to be mistaken for "not set".
trait Edges: Clone + Debug + PartialEq {
    fn edges() -> Vec<Self>;
}

macro_rules! edges {
    ($($type:ty: $values:expr;)*) => {$(
        impl Edges for $type {
            fn edges() -> Vec<Self> {
                $values.into()
            }
        }
    )*};
}

edges! {
    (): [()];
    bool: [false, true];
    u32: [0, 1, 4096, 1_048_588, 10 << 20, 1 << 30, u32::MAX];
    u64: [0, 1, 1 << 30, u64::MAX];
    usize: [0, 1, 64 << 20, usize::MAX];
    Duration: [Duration::ZERO, Duration::from_nanos(1), Duration::from_millis(5), WEEK, Duration::MAX];
    Ratio: [0.0, 0.5, 1.0].map(Ratio::new);
    Vec<String>: [vec![], vec![String::new()], vec!["audit".to_owned()]];
    CleanupPolicy: [CleanupPolicy::Delete, CleanupPolicy::Compact, CleanupPolicy::CompactAndDelete];
    Compression: [Compression::None, Compression::Lz4];
    Durability: [Durability::Auto, Durability::Os, Durability::Sync];
    TimestampType: [TimestampType::CreateTime, TimestampType::LogAppendTime];
}

impl<T: Edges> Edges for Option<T> {
    fn edges() -> Vec<Self> {
        let mut values = vec![None];
        values.extend(T::edges().into_iter().map(Some));
        values
    }
}

impl<A: Edges, B: Edges> Edges for (A, B) {
    fn edges() -> Vec<Self> {
        let mut pairs = Vec::new();
        for first in A::edges() {
            pairs.extend(B::edges().into_iter().map(|second| (first.clone(), second)));
        }
        pairs
    }
}
