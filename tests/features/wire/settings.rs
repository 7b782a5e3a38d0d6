//! Tests that a topic setting changes only when a request names it, and is read back as it was stored.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::{Record, Timestamp, TopicConfig};

use super::client::{Client, Request};
use super::{Broker, Cluster, NOW, topic_error};
use crate::support::settings::{pairs_of_changes, sorted_text};

const DAY_MS: i64 = 86_400_000;
const YEAR_MS: &str = "31536000000";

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
    let operation = i8::from(value.is_none());
    let request = Request::new(44, 0).i32(1).i8(2).string("t").i32(1).string(key).i8(operation).nullable(value).i8(0);
    assert_eq!(client.call(&request).skip(8).i16(), 0);
}

/// Sends `DescribeConfigs`. Returns the value of each setting, and whether it is set on the topic.
fn describe(client: &mut Client) -> BTreeMap<String, (String, bool)> {
    let mut response = client.call(&Request::new(32, 1).i32(1).i8(2).string("t").i32(-1).i8(0));
    assert_eq!(response.skip(8).i16(), 0);
    response.string();
    response.skip(1).string();
    let entries = response.array(|entry| {
        let key = entry.string();
        let value = entry.string();
        // The read-only flag is followed by the source, which is 1 for the topic.
        let is_set = entry.i16() == 1;
        entry.skip(5);
        (key, (value, is_set))
    });
    entries.into_iter().collect()
}

/// Returns the settings that are set on the topic, as `key=value`.
fn set_on_topic(client: &mut Client) -> Vec<String> {
    let mut entries = describe(client);
    entries.retain(|_, (_, is_set)| *is_set);
    sorted_text(entries.into_iter().map(|(key, (value, _))| (key, value)))
}

#[test]
fn enabling_deletion_keeps_the_retention_of_a_compacted_topic() {
    let broker = Broker::new();
    let mut client = broker.connect();
    create(&mut client, &[("cleanup.policy", "compact"), ("retention.ms", YEAR_MS)]);
    let producer = broker.log.producer().open().unwrap();
    for key in 0..100 {
        let key = key.to_string();
        producer.send("t", Record::new("v").key(&key).timestamp(Timestamp(NOW.0 - 30 * DAY_MS))).unwrap();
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
    let all: Vec<_> = described.iter().map(|(key, (value, _))| (key.as_str(), value.as_str())).collect();
    replace(&mut client, &all);
    assert!(describe(&mut client).iter().all(|(key, (value, _))| *value == described[key].0));
}

#[test]
fn settings_with_only_one_supported_value_are_read_back() {
    let broker = Broker::new();
    let mut client = broker.connect();
    create(&mut client, &[("preallocate", "false"), ("compression.zstd.level", "3")]);
    let described = describe(&mut client);
    assert_eq!(described["preallocate"].0, "false");
    assert_eq!(described["compression.zstd.level"].0, "3");
}

#[test]
fn deleting_min_insync_replicas_restores_its_default() {
    let cluster = Cluster::start(1);
    let mut client = cluster.connect(0);
    create(&mut client, &[("min.insync.replicas", "3")]);
    change(&mut client, "retention.ms", Some(YEAR_MS));
    assert_eq!(describe(&mut client)["min.insync.replicas"].0, "3");
    change(&mut client, "min.insync.replicas", None);
    assert_eq!(describe(&mut client)["min.insync.replicas"].0, "2");
}
