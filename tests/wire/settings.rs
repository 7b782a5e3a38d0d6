//! Tests that a topic setting changes only when a request names it, and is read back as it was stored.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::{Durability, Record, Retention, Timestamp, TopicConfig};

use super::client::{Client, Request};
use super::{Broker, Cluster, NOW, batch, create_topic_request, produce, topic_error};
use crate::support::settings::{pairs_of_changes, reset_all, sorted_text};
use crate::support::wait_until;

const DAY_MS: i64 = 86_400_000;
const YEAR_MS: &str = "31536000000";

// The sources of a value.
const TOPIC: u8 = 1;
const SERVER: u8 = 4;
const DEFAULT: u8 = 5;

fn with_settings(request: Request, settings: &[(&str, &str)]) -> Request {
    let mut request = request.i32(settings.len().try_into().unwrap());
    for (key, value) in settings {
        request = request.string(key).string(value);
    }
    request
}

/// Sends `CreateTopics` for the topic `t`.
fn create(client: &mut Client, settings: &[(&str, &str)]) {
    let topic = Request::new(19, 2).i32(1).string("t").i32(1).i16(-1).i32(0);
    assert_eq!(topic_error(client.call(&with_settings(topic, settings).i32(30_000).i8(0))), 0);
}

/// Sends `AlterConfigs`, which replaces all settings.
fn replace(client: &mut Client, settings: &[(&str, &str)]) {
    let resource = Request::new(33, 0).i32(1).i8(2).string("t");
    assert_eq!(client.call(&with_settings(resource, settings).i8(0)).skip(8).i16(), 0);
}

/// Sends `IncrementalAlterConfigs`. A value of `None` deletes the setting.
fn change(client: &mut Client, key: &str, value: Option<&str>) {
    assert_eq!(alter(client, key, value.is_none().into(), value), 0, "{key}={value:?}");
}

/// Sends `IncrementalAlterConfigs`, and returns the error code.
fn alter(client: &mut Client, key: &str, operation: i8, value: Option<&str>) -> i16 {
    let request = Request::new(44, 0).i32(1).i8(2).string("t").i32(1).string(key).i8(operation).nullable(value).i8(0);
    client.call(&request).skip(8).i16()
}

#[derive(Debug, PartialEq)]
struct Described {
    value: String,
    is_read_only: bool,
    source: u8,
}

/// Sends `DescribeConfigs`.
fn describe(client: &mut Client) -> BTreeMap<String, Described> {
    let mut response = client.call(&Request::new(32, 1).i32(1).i8(2).string("t").i32(-1).i8(0));
    assert_eq!(response.skip(8).i16(), 0);
    response.string();
    response.skip(1).string();
    let entries = response.array(|entry| {
        let key = entry.string();
        let value = entry.string();
        let [read_only, source] = entry.i16().to_be_bytes();
        entry.skip(5);
        (key, Described { value, is_read_only: read_only == 1, source })
    });
    entries.into_iter().collect()
}

/// Returns the settings that are set on the topic, as `key=value`.
fn set_on_topic(client: &mut Client) -> Vec<String> {
    let mut entries = describe(client);
    entries.retain(|_, entry| entry.source == TOPIC);
    sorted_text(entries.into_iter().map(|(key, entry)| (key, entry.value)))
}

#[test]
fn enabling_deletion_keeps_the_retention_of_a_compacted_topic() {
    let broker = Broker::new();
    let mut client = broker.connect();
    create(&mut client, &[("cleanup.policy", "compact"), ("retention.ms", YEAR_MS)]);
    let producer = broker.log.producer().open().unwrap();
    for key in 0..100 {
        let key = key.to_string();
        let _ = producer.send("t", Record::new("v").key(&key).timestamp(Timestamp(NOW.0 - 30 * DAY_MS))).unwrap();
    }
    producer.close().unwrap();

    change(&mut client, "cleanup.policy", Some("compact,delete"));
    broker.clock.advance(Duration::from_secs(5));
    broker.log.tick();
    let partition = broker.log.partition(("t", 0)).unwrap();
    assert_eq!(partition.log_start_offset().0..partition.log_end_offset().0, 0..100);
    assert_eq!(set_on_topic(&mut client), ["cleanup.policy=compact,delete", "retention.ms=31536000000"]);
}

#[test]
fn every_pair_of_settings_is_read_back() {
    let broker = Broker::new();
    let mut client = broker.connect();
    create(&mut client, &[]);
    for pair in pairs_of_changes() {
        let [first, second] = pair;
        replace(&mut client, &pair);
        assert_eq!(set_on_topic(&mut client), sorted_text(pair));
        change(&mut client, second.0, None);
        assert_eq!(set_on_topic(&mut client), sorted_text([first]));
        change(&mut client, second.0, Some(second.1));
        assert_eq!(set_on_topic(&mut client), sorted_text(pair));
        broker.log.set_topic_config("t", reset_all()).unwrap();
    }
}

#[test]
fn replacing_the_settings_with_their_description_changes_nothing() {
    let defaults = TopicConfig::new().set("retention.ms", "1000").unwrap();
    let broker = Broker::with(|server| server.topic_defaults(defaults));
    let mut client = broker.connect();
    create(&mut client, &[("retention.ms", "604800000")]);
    assert_eq!(set_on_topic(&mut client), ["retention.ms=604800000"]);

    let described = describe(&mut client);
    let all: Vec<_> = described.iter().map(|(key, entry)| (key.as_str(), entry.value.as_str())).collect();
    replace(&mut client, &all);
    assert!(describe(&mut client).iter().all(|(key, entry)| entry.value == described[key].value));
}

#[test]
fn settings_without_a_field_are_read_back() {
    let broker = Broker::new();
    let mut client = broker.connect();
    create(&mut client, &[("preallocate", "false"), ("compression.zstd.level", "3")]);
    let described = describe(&mut client);
    assert_eq!(described["preallocate"].value, "false");
    assert_eq!(described["compression.zstd.level"].value, "3");
}

#[test]
fn deleting_min_insync_replicas_restores_its_default() {
    let cluster = Cluster::start(1);
    let mut client = cluster.connect(0);
    create(&mut client, &[("min.insync.replicas", "3")]);
    change(&mut client, "retention.ms", Some(YEAR_MS));
    assert_eq!(describe(&mut client)["min.insync.replicas"].value, "3");
    change(&mut client, "min.insync.replicas", None);
    assert_eq!(describe(&mut client)["min.insync.replicas"].value, "2");
}

/// The lowest and highest values that Kafka accepts.
const RANGES: &[(&str, i128, i128)] = &[
    ("compression.gzip.level", 1, 9),
    ("compression.lz4.level", 1, 17),
    ("compression.zstd.level", -131_072, 22),
    ("delete.retention.ms", 0, LONG),
    ("file.delete.delay.ms", 0, LONG),
    ("flush.messages", 1, LONG),
    ("flush.ms", 0, LONG),
    ("index.interval.bytes", 0, INT),
    ("local.retention.bytes", -2, LONG),
    ("local.retention.ms", -2, LONG),
    ("max.compaction.lag.ms", 1, LONG),
    ("max.message.bytes", 0, INT),
    ("message.timestamp.after.max.ms", 0, LONG),
    ("message.timestamp.before.max.ms", 0, LONG),
    ("min.compaction.lag.ms", 0, LONG),
    ("min.insync.replicas", 1, INT),
    ("retention.bytes", -LONG - 1, LONG),
    ("retention.ms", -1, LONG),
    ("segment.bytes", 1 << 20, INT),
    ("segment.index.bytes", 4, INT),
    ("segment.jitter.ms", 0, LONG),
    ("segment.ms", 1, LONG),
];
const INT: i128 = i32::MAX as i128;
const LONG: i128 = i64::MAX as i128;

#[test]
fn ranges_match_kafka_and_their_limits_work() {
    for &(key, min, max) in RANGES {
        for (accepted, rejected) in [(min, min - 1), (max, max + 1)] {
            let broker = Broker::new();
            let mut client = broker.connect();
            let accepted = accepted.to_string();
            let settings = [("cleanup.policy", "delete,compact"), (key, &accepted)];
            create(&mut client, &settings);
            assert_eq!(alter(&mut client, key, 0, Some(&rejected.to_string())), 40, "{key}={rejected}");

            let producer = broker.log.producer().open().unwrap();
            for _ in 0..3 {
                producer.send("t", Record::tombstone("k")).unwrap().wait().unwrap();
            }
            broker.log.partition(("t", 0)).unwrap().roll().unwrap();
            broker.log.compact(("t", 0)).unwrap();
            broker.clock.advance(Duration::from_secs(600));
            broker.log.tick();
            assert_eq!(set_on_topic(&mut broker.crash().connect()), sorted_text(settings));
        }
    }
}

#[test]
fn values_are_parsed_and_described_as_in_kafka() {
    const THROTTLED: &str = "leader.replication.throttled.replicas";
    let broker = Broker::new();
    let mut client = broker.connect();
    create(&mut client, &[]);
    for (key, given, described) in [
        ("cleanup.policy", " delete , compact,delete", Some("delete,compact")),
        ("cleanup.policy", "delete", Some("delete")),
        ("cleanup.policy", "delete,", None),
        ("cleanup.policy", "Delete", None),
        ("compression.gzip.level", "-1", Some("-1")),
        ("compression.type", " producer ", Some("producer")),
        ("compression.type", "GZIP", None),
        ("internal.segment.bytes", "3000", Some("3000")),
        ("min.cleanable.dirty.ratio", "1", Some("1.0")),
        ("min.cleanable.dirty.ratio", ".5f", Some("0.5")),
        ("min.cleanable.dirty.ratio", "0.00001", Some("1.0E-5")),
        ("min.cleanable.dirty.ratio", "NaN", Some("NaN")),
        ("min.cleanable.dirty.ratio", "1.1", None),
        ("preallocate", "TRUE", Some("true")),
        ("preallocate", "1", None),
        ("retention.ms", "\t+05 ", Some("5")),
        ("retention.ms", "", None),
        (THROTTLED, "*", Some("*")),
        (THROTTLED, "0:1, ,2:3", Some("0:1,,2:3")),
        (THROTTLED, "*,0:1", None),
    ] {
        let expected_code = if described.is_some() { 0 } else { 40 };
        assert_eq!(alter(&mut client, key, 0, Some(given)), expected_code, "{key}={given}");
        assert_eq!(set_on_topic(&mut client), sorted_text(described.map(|value| (key, value))));
        change(&mut client, key, None);
    }
    assert_eq!(alter(&mut client, THROTTLED, 2, Some("1:1,0:1,2:1")), 0);
    assert_eq!(alter(&mut client, THROTTLED, 3, Some("2:1")), 0);
    assert_eq!(describe(&mut client)[THROTTLED].value, "1:1,0:1");
}

#[test]
fn empty_cleanup_policy_suspends_retention() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let retention = || broker.log.partition(("t", 0)).unwrap().config().get_retention().clone();
    create(&mut client, &[("cleanup.policy", ""), ("retention.ms", "1000")]);
    assert_eq!(set_on_topic(&mut client), ["cleanup.policy=", "retention.ms=1000"]);
    assert_eq!(retention(), Retention::forever());
    change(&mut client, "cleanup.policy", None);
    assert_eq!(retention(), Retention::forever().age(Duration::from_secs(1)));
}

#[test]
fn change_by_the_application_replaces_an_override() {
    let broker = Broker::new();
    let mut client = broker.connect();
    create(&mut client, &[("cleanup.policy", ""), ("retention.ms", "1000"), ("internal.segment.bytes", "3000")]);
    let config = broker.log.describe_topic("t").unwrap().config;
    let config = config.retention(Retention::forever().bytes(7)).segment_bytes(4000);
    broker.log.set_topic_config("t", config.clone()).unwrap();
    change(&mut client, "preallocate", Some("true"));
    assert_eq!(broker.log.describe_topic("t").unwrap().config.settings(), config.settings());
    let expected = ["preallocate=true", "retention.bytes=7", "segment.bytes=4000"];
    assert_eq!(set_on_topic(&mut client), expected);
}

#[test]
fn defaults_of_the_server_are_not_overrides() {
    let defaults = TopicConfig::new().durability(Durability::Os).retention(Retention::forever().bytes(7));
    let broker = Broker::with(|server| server.topic_defaults(defaults));
    let mut client = broker.connect();
    create(&mut client, &[("retention.bytes", "7"), ("flush.messages", "1")]);
    let described = describe(&mut client);
    let keys = ["retention.bytes", "retention.ms", "taffrail.durability", "segment.ms"];
    assert_eq!(keys.map(|key| described[key].source), [TOPIC, DEFAULT, SERVER, DEFAULT]);

    let durability = || broker.log.partition(("t", 0)).unwrap().config().get_durability();
    assert_eq!(durability(), Durability::Sync);
    change(&mut client, "flush.messages", None);
    assert_eq!(durability(), Durability::Os);
}

#[test]
fn settings_that_kafka_lacks_are_neither_mirrored_nor_reset() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let retention = Retention::forever().hold_for_groups(["a=b", "c"], 9);
    broker.log.create_topic("t", TopicConfig::new().retention(retention)).unwrap();
    change(&mut client, "taffrail.durability", Some("sync"));
    replace(&mut client, &[]);

    let broker = broker.crash();
    let mut client = broker.connect();
    let expected = ["taffrail.durability=sync", "taffrail.hold.bytes.max=9", "taffrail.hold.groups=a=b,c"];
    assert_eq!(set_on_topic(&mut client), expected);
    for (key, entry) in describe(&mut client) {
        let is_own = ["taffrail.", "producer.id.", "remote.upload."].iter().any(|prefix| key.starts_with(prefix));
        assert_eq!(entry.is_read_only, is_own, "{key}");
    }
}

#[test]
fn min_insync_replicas_is_limited_to_the_replication_factor() {
    let broker = Broker::new();
    create(&mut broker.connect(), &[("min.insync.replicas", "2")]);
    assert_eq!(produce(&mut broker.connect(), "t", &batch("a")), Ok(0));

    let cluster = Cluster::start(1);
    let log = &cluster.logs[1];
    let mut client = cluster.connect(1);
    log.create_topic("t", TopicConfig::new().replication_factor(1)).unwrap();
    assert_eq!(alter(&mut client, "max.message.bytes", 0, Some("67108865")), 40);
    let settings = [("min.insync.replicas", "4"), ("max.message.bytes", "67108864")];
    replace(&mut client, &settings);
    let config = || log.describe_topic("t").unwrap().config;
    assert_eq!(config().get_min_insync_replicas(), Some(1));

    log.cluster().unwrap().set_replication_factor("t", 3).unwrap();
    wait_until("the replicas are added", || config().get_replication_factor() == Some(3));
    assert_eq!(config().get_min_insync_replicas(), Some(3));
    assert_eq!(set_on_topic(&mut cluster.connect(2)), sorted_text(settings));
}

#[test]
fn explicit_min_insync_replicas_is_kept_when_replicas_are_added() {
    let cluster = Cluster::start(1);
    let log = &cluster.logs[1];
    log.create_topic("t", TopicConfig::new().replication_factor(1).min_insync_replicas(1)).unwrap();
    log.set_topic_config("t", TopicConfig::new().reset("retention.ms").unwrap()).unwrap();
    log.cluster().unwrap().set_replication_factor("t", 3).unwrap();
    let config = || log.describe_topic("t").unwrap().config;
    wait_until("the replicas are added", || config().get_replication_factor() == Some(3));
    assert_eq!(config().get_min_insync_replicas(), Some(1));
    assert_eq!(set_on_topic(&mut cluster.connect(1)), ["min.insync.replicas=1"]);
}

#[test]
fn topic_keeps_the_defaults_with_which_it_was_created() {
    let defaults = TopicConfig::new().retention(Retention::forever().age(std::time::Duration::from_secs(9)));
    let broker = Broker::with(|server| server.topic_defaults(defaults));
    create(&mut broker.connect(), &[("retention.ms", YEAR_MS)]);

    let restarted_without_defaults = broker.crash();
    let mut client = restarted_without_defaults.connect();
    replace(&mut client, &[]);
    let expected = Described { value: "9000".to_owned(), is_read_only: false, source: SERVER };
    assert_eq!(describe(&mut client)["retention.ms"], expected);
    let config = restarted_without_defaults.log.describe_topic("t").unwrap().config;
    assert_eq!(config.get_retention(), &Retention::forever().age(std::time::Duration::from_secs(9)));
}

#[test]
fn application_can_restore_the_default_of_a_setting_that_only_clients_set() {
    let broker = Broker::new();
    create(&mut broker.connect(), &[("segment.jitter.ms", "10")]);
    let config = broker.log.describe_topic("t").unwrap().config;
    assert_eq!(config.set("segment.jitter.ms", "0").unwrap().to_description(), TopicConfig::new());
}

#[test]
fn settings_that_would_not_be_honoured_are_rejected() {
    let broker = Broker::new();
    let mut client = broker.connect();
    create(&mut client, &[("flush.messages", "1")]);
    for (key, value) in [
        ("taffrail.commits", "manual"),
        ("taffrail.durability", "os"),
        ("errors.deadletterqueue.group.enable", "true"),
        ("max.decompressed.message.bytes", "1000"),
    ] {
        let settings = [("flush.messages", "1"), (key, value)];
        let creation = Request::new(19, 2).i32(1).string("new").i32(1).i16(-1).i32(0);
        assert_eq!(topic_error(client.call(&with_settings(creation, &settings).i32(30_000).i8(0))), 40, "{key}");
        let replacement = Request::new(33, 0).i32(1).i8(2).string("t");
        assert_eq!(client.call(&with_settings(replacement, &settings).i8(0)).skip(8).i16(), 40, "{key}");
        assert_eq!(alter(&mut client, key, 0, Some(value)), 40, "{key}");
    }
    assert_eq!(set_on_topic(&mut client), ["flush.messages=1"]);
}

#[test]
fn errors_use_the_names_of_kafka() {
    let defaults = TopicConfig::new().min_compaction_lag(Duration::from_secs(1));
    let broker = Broker::with(|server| server.topic_defaults(defaults));
    let mut response = broker.connect().call(&create_topic_request("t", 1, ("max.compaction.lag.ms", "1"), false));
    response.skip(8).string();
    assert_eq!(
        response.skip(2).string(),
        "invalid setting max.compaction.lag.ms: must be greater than zero and at least min.compaction.lag.ms"
    );
}

#[test]
fn jitter_shortens_each_segment_differently() {
    let roll_times = |jitter_ms, index| {
        let broker = Broker::new();
        broker.log.create_topic("t", TopicConfig::new().partitions(2)).unwrap();
        replace(&mut broker.connect(), &[("segment.ms", "20"), ("segment.jitter.ms", jitter_ms)]);
        let partition = broker.log.partition(("t", index)).unwrap();
        let mut producer = broker.log.producer().open().unwrap();
        let mut times = Vec::new();
        for time in 0..64 {
            let segments = partition.stats().segments;
            let _ = producer.send("t", Record::new("v").partition(index).timestamp(Timestamp(NOW.0 + time))).unwrap();
            producer.flush().unwrap();
            if partition.stats().segments > segments {
                times.push(time);
            }
        }
        times
    };
    assert_eq!(roll_times("0", 0), [21, 42, 63]);
    assert_eq!(roll_times("10", 0), [13, 29, 47, 61]);
    assert_eq!(roll_times("10", 1), [21, 40, 54]);
    // The jitter is limited to `segment.ms`.
    assert_eq!(roll_times(YEAR_MS, 0), [4, 12, 18, 28, 45, 47, 53, 63]);
}

#[test]
fn remote_storage_without_a_store_is_an_invalid_setting() {
    let broker = Broker::new();
    let cluster = Cluster::start(1);
    for mut client in [broker.connect(), cluster.connect(1)] {
        let topic = Request::new(19, 2).i32(1).string("t").i32(1).i16(-1).i32(0);
        let request = with_settings(topic, &[("remote.storage.enable", "true")]).i32(30_000).i8(0);
        assert_eq!(topic_error(client.call(&request)), 40);
        create(&mut client, &[]);
        assert_eq!(alter(&mut client, "remote.storage.enable", 0, Some("true")), 40);
    }
}
