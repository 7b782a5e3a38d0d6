//! Tests of settings that are given as text under Kafka's property names.

use std::collections::HashMap;
use std::fmt::{Debug, Display};
use std::str::FromStr;
use std::time::Duration;

use taffrail::config::{CleanupPolicy, Durability, HighWatermarkMode, Retention, TimestampType};
use taffrail::consumer::{Assignor, OffsetResetPolicy, StartOffset};
use taffrail::producer::BufferFullPolicy;
use taffrail::storage::MemoryStorage;
use taffrail::types::{Compression, IsolationLevel, ParseError};
use taffrail::{Acks, Error, Log, Result, Timestamp, TopicConfig};

use crate::support::sample;
use crate::support::settings::{pairs_of_changes, reset_all, sorted_text};

/// The public properties in Kafka 4.4.0's `LogConfig`, with their defaults.
const KAFKA_TOPIC_DEFAULTS: &str = "
    cleanup.policy=delete compression.gzip.level=-1 compression.lz4.level=9 compression.type=producer
    compression.zstd.level=3 delete.retention.ms=86400000 errors.deadletterqueue.group.enable=false
    file.delete.delay.ms=60000 flush.messages=9223372036854775807 flush.ms=9223372036854775807
    follower.replication.throttled.replicas= index.interval.bytes=4096 leader.replication.throttled.replicas=
    local.retention.bytes=-2 local.retention.ms=-2 max.compaction.lag.ms=9223372036854775807
    max.decompressed.message.bytes=2147483639 max.message.bytes=1048588 message.timestamp.after.max.ms=3600000
    message.timestamp.before.max.ms=9223372036854775807 message.timestamp.type=CreateTime min.cleanable.dirty.ratio=0.5
    min.compaction.lag.ms=0 min.insync.replicas=1 preallocate=false remote.copy.lag.bytes=-1 remote.copy.lag.ms=0
    remote.log.copy.disable=false remote.log.delete.on.disable=false remote.storage.enable=false retention.bytes=-1
    retention.ms=604800000 segment.bytes=1073741824 segment.index.bytes=10485760 segment.jitter.ms=0
    segment.ms=604800000 unclean.leader.election.enable=false";

/// The properties that Kafka 4.4.0's `ProducerConfig` and `ConsumerConfig` share. Of the many `ssl.*` and `sasl.*`
/// properties, only one of each is listed.
const KAFKA_CLIENT_KEYS: &str = "
    bootstrap.resolve.timeout.ms bootstrap.servers client.dns.lookup client.id client.rack config.providers
    connections.max.idle.ms enable.metrics.push interceptor.classes metadata.cluster.check.enable metadata.max.age.ms
    metadata.recovery.rebootstrap.trigger.ms metadata.recovery.strategy metric.reporters metrics.num.samples
    metrics.recording.level metrics.sample.window.ms receive.buffer.bytes reconnect.backoff.max.ms reconnect.backoff.ms
    request.timeout.ms retry.backoff.max.ms retry.backoff.ms sasl.mechanism security.protocol security.providers
    send.buffer.bytes socket.connection.setup.timeout.max.ms socket.connection.setup.timeout.ms ssl.key.password";

const KAFKA_PRODUCER_KEYS: &str = "
    acks batch.size buffer.memory compression.gzip.level compression.lz4.level compression.type compression.zstd.level
    delivery.timeout.ms enable.idempotence key.serializer linger.ms max.block.ms max.in.flight.requests.per.connection
    max.request.size metadata.max.idle.ms partitioner.adaptive.partitioning.enable partitioner.availability.timeout.ms
    partitioner.class partitioner.ignore.keys partitioner.rack.aware retries transaction.timeout.ms
    transaction.two.phase.commit.enable transactional.id value.serializer";

const KAFKA_CONSUMER_KEYS: &str = "
    allow.auto.create.topics auto.commit.interval.ms auto.offset.reset check.crcs default.api.timeout.ms
    enable.auto.commit exclude.internal.topics fetch.max.bytes fetch.max.wait.ms fetch.min.bytes group.id
    group.instance.id group.protocol group.remote.assignor heartbeat.interval.ms isolation.level key.deserializer
    max.partition.fetch.bytes max.poll.interval.ms max.poll.records partition.assignment.strategy session.timeout.ms
    share.acknowledgement.mode share.acquire.mode value.deserializer";

const SECOND: Duration = Duration::from_secs(1);

/// Splits whitespace-separated `key=value` pairs.
fn pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.split_whitespace().map(|pair| pair.split_once('=').unwrap())
}

fn topic(settings: &str) -> TopicConfig {
    TopicConfig::new().set_all(pairs(settings)).unwrap()
}

fn memory_log() -> Log {
    Log::builder("data").storage(MemoryStorage::new(1).shared()).background_threads(false).open().unwrap()
}

fn message<T: Debug>(result: Result<T>) -> String {
    result.unwrap_err().to_string()
}

#[track_caller]
fn assert_same_builder(from_text: Result<impl Debug>, typed: impl Debug) {
    assert_eq!(format!("{:?}", from_text.unwrap()), format!("{typed:?}"));
}

#[test]
fn every_kafka_topic_property_is_accepted_at_its_default() {
    assert_eq!(pairs(KAFKA_TOPIC_DEFAULTS).count(), 37);
    let config = topic(KAFKA_TOPIC_DEFAULTS);
    let differing = topic("min.insync.replicas=1 retention.ms=604800000 delete.retention.ms=86400000");
    assert_eq!(config.to_description(), differing.to_description());
    let log = memory_log();
    log.create_topic("plain", config.clone()).unwrap();
    log.create_topic("compacted", config.clone().set("cleanup.policy", "compact").unwrap()).unwrap();
    log.create_topic("stamped", config.set("message.timestamp.type", "LogAppendTime").unwrap()).unwrap();
}

/// Most built-in defaults are not stored, so changing one would change existing topics. The test above pins Kafka's.
#[test]
fn defaults_of_own_topic_settings_never_change() {
    let defaults = "
        taffrail.durability=sync taffrail.hold.groups= taffrail.hold.bytes.max=0 taffrail.flush.interval.ms=5
        taffrail.checkpoint.interval.ms=5000 taffrail.idle.after.ms=10000 taffrail.decompressed.bytes.max=67108864
        producer.id.expiration.ms=86400000 remote.upload.interval.ms=600000";
    assert_eq!(topic(defaults).to_description(), TopicConfig::new());
}

#[test]
fn no_topic_property_is_silently_ignored() {
    for (key, _) in pairs(KAFKA_TOPIC_DEFAULTS) {
        match TopicConfig::new().set(key, "7") {
            Ok(config) => assert_eq!(config.settings(), [(key, "7".to_owned())]),
            Err(error) => assert!(matches!(error, Error::InvalidConfig { setting, .. } if setting == key), "{error}"),
        }
    }
}

#[test]
fn every_kafka_client_property_is_known() {
    let log = memory_log();
    let assert_known = |keys: &str, set: &dyn Fn(&str) -> Option<Error>| {
        for key in keys.split_whitespace().chain(KAFKA_CLIENT_KEYS.split_whitespace()) {
            assert!(matches!(set(key), None | Some(Error::InvalidConfig { .. })), "{key}");
        }
    };
    assert_known(KAFKA_PRODUCER_KEYS, &|key| log.producer().set(key, "7").err());
    assert_known(KAFKA_PRODUCER_KEYS, &|key| log.transactional_producer("id").set(key, "7").err());
    assert_known(KAFKA_CONSUMER_KEYS, &|key| log.consumer("group").set(key, "7").err());
    assert_known(KAFKA_CONSUMER_KEYS, &|key| log.reader().set(key, "7").err());
}

#[test]
fn topic_rejects_a_manual_high_watermark() {
    for value in ["manual", "by-host"] {
        assert!(message(TopicConfig::new().set("taffrail.commits", value)).starts_with("unknown topic setting"));
    }
}

#[test]
fn topic_accepts_kafka_spellings() {
    let config = topic("num.partitions=4 replication.factor=3 unclean.leader.election.enable=TRUE");
    assert_eq!(config, TopicConfig::new().partitions(4).replication_factor(3).unclean_leader_election(true));
    assert_eq!(topic("compression.type=lz4 compression.type=producer").to_description(), TopicConfig::new());
    let both = TopicConfig::new().set("cleanup.policy", "delete, compact").unwrap();
    assert_eq!(both.settings(), [("cleanup.policy", "compact,delete".to_owned())]);
}

#[test]
fn flush_limits_never_weaken_durability() {
    let effective = |settings| {
        let config = topic(settings).partition_config();
        (config.get_durability(), config.get_flush_interval().as_millis())
    };
    assert_eq!(effective("taffrail.durability=auto flush.messages=1"), (Durability::Sync, 5));
    assert_eq!(effective("taffrail.durability=auto flush.ms=60000"), (Durability::Sync, 5));
    assert_eq!(effective("taffrail.durability=auto flush.ms=2 taffrail.flush.interval.ms=9"), (Durability::Sync, 2));
    assert_eq!(effective("taffrail.durability=sync flush.ms=9223372036854775807"), (Durability::Sync, 5));
    assert_eq!(effective("taffrail.durability=auto flush.ms=2 flush.ms=9223372036854775807"), (Durability::Auto, 5));

    let log = memory_log();
    for settings in ["flush.ms=1 taffrail.durability=os", "taffrail.durability=os flush.messages=1"] {
        assert!(message(log.create_topic("orders", topic(settings))).contains("conflicts with taffrail.durability=os"));
    }
}

#[test]
fn flush_limits_survive_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let config = topic("flush.ms=2 flush.messages=100");
    let log = Log::open(directory.path()).unwrap();
    log.create_topic("orders", config.clone()).unwrap();
    log.close().unwrap();
    let log = Log::open(directory.path()).unwrap();
    assert_eq!(log.describe_topic("orders").unwrap().config.settings(), config.settings());
    let applied = log.partition(("orders", 0)).unwrap().config();
    assert_eq!((applied.get_durability(), applied.get_flush_interval()), (Durability::Sync, Duration::from_millis(2)));
}

#[test]
fn producer_keys_match_the_typed_methods() {
    let log = memory_log();
    let shared = "delivery.timeout.ms=2000 batch.size=100 buffer.memory=200 max.block.ms=3000 compression.type=lz4";
    let typed = (log.producer().seed(1).acks(Acks::Leader).idempotent(false).linger(SECOND))
        .delivery_timeout(2 * SECOND)
        .batch_size(100)
        .buffer_memory(200)
        .buffer_full_policy(BufferFullPolicy::Block(3 * SECOND))
        .compression(Compression::Lz4);
    let settings = pairs("acks=1 enable.idempotence=false linger.ms=1000 retries=2147483647").chain(pairs(shared));
    assert_same_builder(log.producer().seed(1).set_all(settings), typed);

    let typed = log.transactional_producer("new").seed(1).transaction_timeout(SECOND).batch_size(100);
    let settings = "transactional.id=new transaction.timeout.ms=1000 batch.size=100 acks=-1 linger.ms=5";
    assert_same_builder(log.transactional_producer("old").seed(1).set_all(pairs(settings)), typed);
    for (key, value) in pairs("acks=1 enable.idempotence=false linger.ms=0") {
        assert!(matches!(log.transactional_producer("id").set(key, value), Err(Error::InvalidConfig { .. })), "{key}");
    }
}

#[test]
fn consumer_keys_match_the_typed_methods() {
    let log = memory_log();
    let shared = "auto.offset.reset=latest isolation.level=read_uncommitted fetch.max.bytes=100 max.poll.records=7";
    let typed = (log.consumer("new").instance_id("i").assignor(Assignor::Range).client_id("c").rack("r"))
        .session_timeout(SECOND)
        .max_poll_interval(2 * SECOND)
        .auto_commit(3 * SECOND)
        .start_offset(StartOffset::Latest)
        .offset_reset_policy(OffsetResetPolicy::Latest)
        .isolation_level(IsolationLevel::ReadUncommitted)
        .max_bytes(100)
        .max_poll_records(7);
    let settings = "group.id=new group.instance.id=i group.remote.assignor=range client.id=c client.rack=r
        session.timeout.ms=1000 max.poll.interval.ms=2000 auto.commit.interval.ms=3000 enable.auto.commit=true";
    assert_same_builder(log.consumer("old").set_all(pairs(settings).chain(pairs(shared))), typed);
    assert_same_builder(log.consumer("g").set("auto.commit.interval.ms", "1"), log.consumer("g"));
    assert_same_builder(log.consumer("g").set("enable.auto.commit", "true"), log.consumer("g").auto_commit(5 * SECOND));

    let typed = (log.reader().start_offset(StartOffset::Latest).offset_reset_policy(OffsetResetPolicy::Latest))
        .isolation_level(IsolationLevel::ReadUncommitted)
        .max_bytes(100)
        .max_poll_records(7);
    assert_same_builder(log.reader().set_all(pairs(shared)), typed);
}

#[test]
fn librdkafka_names_match_those_of_kafka() {
    let log = memory_log();
    let producer = |settings| log.producer().seed(1).set_all(pairs(settings));
    let librdkafka = "request.required.acks=1 queue.buffering.max.ms=7 queue.buffering.max.kbytes=3
        message.timeout.ms=5000 compression.codec=lz4";
    let kafka = "acks=1 linger.ms=7 buffer.memory=3072 delivery.timeout.ms=5000 compression.type=lz4";
    assert_same_builder(producer(librdkafka), producer(kafka).unwrap());

    let transactional = |key| log.transactional_producer("id").seed(1).set(key, "5000");
    assert_same_builder(transactional("message.timeout.ms"), transactional("delivery.timeout.ms").unwrap());
    assert!(message(transactional("queue.buffering.max.ms")).contains("stays open"));

    let librdkafka = "fetch.message.max.bytes=9 auto.offset.reset=largest";
    let kafka = "max.partition.fetch.bytes=9 auto.offset.reset=latest";
    let consumer = |settings| log.consumer("g").set_all(pairs(settings));
    assert_same_builder(consumer(librdkafka), consumer(kafka).unwrap());
    assert_same_builder(log.reader().set_all(pairs(librdkafka)), log.reader().set_all(pairs(kafka)).unwrap());
}

#[test]
fn suggested_key_is_one_that_can_be_set() {
    let log = memory_log();
    for key in ["socket.timeout.ms", "request.timeout", "retry.ms", "metadata.age.ms"] {
        let Err(Error::UnknownSetting { closest, .. }) = log.producer().set(key, "7") else {
            panic!("{key} is known");
        };
        let result = log.producer().set(closest, "7");
        assert!(result.is_ok(), "{key}: {result:?}");
    }
}

#[test]
fn unknown_key_names_the_closest_valid_key() {
    let log = memory_log();
    let assert_closest = |cases: &str, set: &dyn Fn(&str) -> Option<Error>| {
        for (key, expected) in pairs(cases) {
            let error = set(key).unwrap();
            assert!(matches!(error, Error::UnknownSetting { closest, .. } if closest == expected), "{error}");
        }
    };
    let topic_cases = "retension.ms=retention.ms RETENTION_BYTES=retention.bytes durability=taffrail.durability
        partitions=num.partitions log.segment.bytes=segment.bytes message.max.bytes=max.message.bytes";
    assert_closest(topic_cases, &|key| TopicConfig::new().set(key, "1").err());
    let producer_cases =
        "ack=acks akcs=acks linger=linger.ms idempotence=enable.idempotence compression=compression.type";
    assert_closest(producer_cases, &|key| log.producer().set(key, "1").err());
    let consumer_cases = "auto.commit.enable=enable.auto.commit groupid=group.id offset.reset=auto.offset.reset";
    assert_closest(consumer_cases, &|key| log.consumer("group").set(key, "1").err());
    assert_eq!(
        message(log.reader().set("isolation", "read_committed")),
        r#"unknown reader setting "isolation"; the closest valid key is isolation.level"#
    );
    for key in [String::new(), "é".repeat(100_000)] {
        assert!(message(TopicConfig::new().set(&key, "1")).len() < 1000);
    }
}

#[test]
fn unsupported_value_is_explained() {
    let log = memory_log();
    assert!(message(TopicConfig::new().set("remote.copy.lag.ms", "1")).contains("remote.upload.interval.ms"));
    assert!(message(log.producer().set("transactional.id", "a")).contains("use Log::transactional_producer"));
    assert!(message(log.reader().set("group.id", "a")).contains("use Log::consumer"));
    assert!(message(log.consumer("group").set("auto.offset.reset", "by_duration:PT1H")).contains("StartOffset::Time"));
    assert!(!message(log.producer().set("ssl.key.password", "secret")).contains("secret"));
}

#[test]
fn enums_use_kafka_spellings() {
    fn check<T: FromStr<Err = ParseError> + Display + Debug + PartialEq + Copy>(value: T, text: &str) {
        assert_eq!((value.to_string().as_str(), text.parse()), (text, Ok(value)));
    }
    check(Acks::None, "0");
    check(Acks::All, "all");
    check(Compression::None, "none");
    check(IsolationLevel::ReadUncommitted, "read_uncommitted");
    check(Durability::Os, "os");
    check(CleanupPolicy::CompactAndDelete, "compact,delete");
    check(TimestampType::LogAppendTime, "LogAppendTime");
    check(HighWatermarkMode::Manual, "manual");
    check(Assignor::Range, "range");
    check(OffsetResetPolicy::Error, "none");
    check(StartOffset::Latest, "latest");
    check(StartOffset::Time(Timestamp(17)), "17");
    assert_eq!("-1".parse(), Ok(Acks::All));
    assert_eq!(format!("{:>5}", Durability::Os), "   os");
    assert_eq!("2".parse::<Acks>().unwrap_err().to_string(), r#"cannot parse "2": expected one of "0" "1" "all""#);
}

#[test]
fn equal_configs_change_a_topic_alike() {
    let log = memory_log();
    let existing = topic("retention.ms=5 max.message.bytes=5000");
    log.create_topic("described", existing.clone()).unwrap();
    let described = log.describe_topic("described").unwrap().config;
    let mut configs = vec![TopicConfig::new(), existing.clone(), described];
    for config in configs.clone() {
        configs.push(config.clone().set("retention.ms", "604800000").unwrap());
        configs.push(config.clone().set("retention.ms", "5").unwrap());
        configs.push(config.clone().reset("retention.ms").unwrap());
        configs.push(config.partitions(1));
    }
    let mut effects = HashMap::new();
    for (index, config) in configs.into_iter().enumerate() {
        let name = format!("topic-{index}");
        log.create_topic(&name, existing.clone()).unwrap();
        let is_accepted = log.ensure_topic(&name, config.clone()).is_ok();
        let is_changed = log.set_topic_config(&name, config.clone()).is_ok();
        let effect = (is_accepted, is_changed, log.describe_topic(&name).unwrap().config.settings());
        let effect_of_equal = effects.entry(config.clone()).or_insert(effect.clone());
        assert_eq!(effect, *effect_of_equal, "{config:?}");
    }
}

#[test]
fn every_pair_of_settings_is_read_back() {
    let log = memory_log();
    log.create_topic("t", TopicConfig::new()).unwrap();
    for pair in sample(pairs_of_changes()) {
        log.set_topic_config("t", reset_all()).unwrap();
        for (key, value) in pair {
            let config = log.describe_topic("t").unwrap().config;
            log.set_topic_config("t", config.set(key, value).unwrap()).unwrap();
        }
        assert_eq!(sorted_text(log.describe_topic("t").unwrap().config.settings()), sorted_text(pair));
    }
}

#[test]
fn settings_without_an_effect_survive_a_restart_and_a_backup() {
    let storage = MemoryStorage::new(1);
    let builder = |directory| Log::builder(directory).storage(storage.shared()).background_threads(false);
    let config = topic(
        "cleanup.policy=compact retention.ms=1000 retention.bytes=1 taffrail.hold.groups=g taffrail.hold.bytes.max=1
         message.timestamp.type=LogAppendTime message.timestamp.before.max.ms=1 file.delete.delay.ms=1",
    );
    let log = builder("data").open().unwrap();
    log.create_topic("t", config.clone()).unwrap();
    log.backup("backup").unwrap();
    log.close().unwrap();
    for log in [builder("data").open().unwrap(), builder("backup").restore_backup_in_place().unwrap()] {
        assert_eq!(log.describe_topic("t").unwrap().config, config.to_description());
        let effective = log.partition(("t", 0)).unwrap().config();
        assert_eq!(effective.get_retention(), &Retention::forever().hold_for_groups(["g"], 1));
        assert_eq!(effective.get_max_timestamp_before(), None);
    }
}

#[test]
fn settings_without_an_effect_are_still_validated() {
    let result = topic("cleanup.policy=compact taffrail.hold.groups=g").validate();
    assert!(matches!(result, Err(Error::InvalidConfig { setting: "retention", .. })), "{result:?}");
}

#[test]
fn extreme_values_of_topic_settings_read_back_unchanged() {
    const EXTREMES: &str = "
        delete.retention.ms=0 delete.retention.ms=9223372036854775806 file.delete.delay.ms=0
        file.delete.delay.ms=9223372036854775807 flush.messages=1 flush.messages=9223372036854775806 flush.ms=0
        flush.ms=9223372036854775806 index.interval.bytes=0 index.interval.bytes=2147483647 max.compaction.lag.ms=1
        max.compaction.lag.ms=9223372036854775806 max.message.bytes=2147483647 message.timestamp.after.max.ms=0
        message.timestamp.after.max.ms=9223372036854775807 message.timestamp.before.max.ms=9223372036854775806
        min.cleanable.dirty.ratio=0 min.cleanable.dirty.ratio=0.123456789 min.cleanable.dirty.ratio=0.00000001
        min.cleanable.dirty.ratio=0.9999999999999999 min.cleanable.dirty.ratio=1
        min.compaction.lag.ms=9223372036854775807 retention.bytes=0 retention.bytes=9223372036854775807 retention.ms=0
        retention.ms=9223372036854775807 segment.bytes=2147483647 segment.index.bytes=2147483647 segment.ms=1
        segment.ms=9223372036854775807";
    let mut failures = Vec::new();
    for (key, value) in pairs(EXTREMES) {
        let result = store_and_reopen(key, value);
        if !result.as_ref().is_ok_and(|config| config.settings().contains(&(key, value.to_owned()))) {
            failures.push((key, value, result.map(|config| config.settings())));
        }
    }
    assert!(failures.is_empty(), "{failures:?}");
}

/// Creates and uses a topic with one setting. Returns its configuration after a restart.
fn store_and_reopen(key: &str, value: &str) -> Result<TopicConfig> {
    let storage = MemoryStorage::new(1);
    let open = || Log::builder("/log").storage(storage.shared()).background_threads(false).open();
    let log = open()?;
    log.create_topic("t", TopicConfig::new().cleanup_policy(CleanupPolicy::CompactAndDelete).set(key, value)?)?;
    log.producer().open()?.send("t", taffrail::Record::tombstone("k"))?.wait()?;
    log.partition(("t", 0))?.roll()?;
    log.compact(("t", 0))?;
    log.close()?;
    Ok(open()?.describe_topic("t")?.config)
}
