//! Tests of the `serde` feature.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod support;

use std::time::Duration;

use serde_json::{from_str, from_value, json, to_value};
use taffrail::config::{CleanupPolicy, Ratio, Retention, Settings};
use taffrail::consumer::Position;
use taffrail::types::{LeaderEpoch, TopicId};
use taffrail::{Acks, Offset, TopicConfig, TopicPartition};

use crate::support::settings::{pairs_of_changes, sorted_text};

#[test]
fn topic_config_round_trips() {
    // Nested maps must be accepted, because TOML parses a dotted key such as `retention.ms` into them.
    let file = json!({
        "num.partitions": 4,
        "replication": { "factor": 3 },
        "retention": { "ms": -1, "bytes": "1024" },
        "cleanup.policy": ["delete", "compact"],
        "min.cleanable": { "dirty": { "ratio": 0.25 } },
        "unclean.leader.election.enable": true,
        "taffrail.hold": { "groups": ["a,b", "c"], "bytes.max": 9 },
    });
    let expected = (TopicConfig::new().partitions(4).replication_factor(3))
        .retention(Retention::forever().bytes(1024).hold_for_groups(["a,b", "c"], 9))
        .cleanup_policy(CleanupPolicy::CompactAndDelete)
        .min_cleanable_dirty_ratio(Ratio::new(0.25))
        .unclean_leader_election(true);
    assert_eq!(from_value::<TopicConfig>(file).unwrap(), expected);
    assert_eq!(from_value::<TopicConfig>(to_value(&expected).unwrap()).unwrap(), expected);
    assert!(to_value(expected.flush_interval(Duration::from_micros(1))).is_err());
}

#[test]
fn invalid_file_is_explained() {
    let cases = [
        (r#"{"retention": {"msec": 1}}"#, r#""retention.msec"; the closest valid key is retention.ms"#),
        (r#"{"retention.ms": 1, "retention": {"ms": 2}}"#, "duplicate setting retention.ms"),
        (r#"{"retention.ms": null}"#, "expected a string, number, boolean or list of strings for retention.ms"),
        (r#"{"retention.ms": 1.5}"#, "invalid setting retention.ms: expected a number of milliseconds"),
        (r#"{"taffrail.commits": "manual"}"#, "unknown topic setting"),
        ("7", "expected a map of settings"),
    ];
    for (file, expected) in cases {
        let message = from_str::<TopicConfig>(file).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn settings_are_flattened_to_text() {
    let mut settings: Settings = from_value(json!({ "acks": 1, "linger": { "ms": 5 } })).unwrap();
    assert_eq!(settings, Settings::from_iter([("acks", "1"), ("linger.ms", "5")]));
    settings.extend([("acks", "all")]);
    assert_eq!(to_value(&settings).unwrap(), json!({ "acks": "all", "linger.ms": "5" }));
}

#[test]
fn value_types_round_trip() {
    let position = Position::from(Offset(7)).leader_epoch(Some(LeaderEpoch(2)));
    let values = (TopicPartition::from(("orders", 1)), position, TopicId([0; 16]), Acks::All);
    let expected = json!([
        { "topic": "orders", "partition": 1 },
        { "offset": 7, "leader_epoch": 2, "topic_id": null },
        "AAAAAAAAAAAAAAAAAAAAAA",
        "all",
    ]);
    assert_eq!(to_value(&values).unwrap(), expected);
    assert_eq!(from_value::<(TopicPartition, Position, TopicId, Acks)>(expected).unwrap(), values);
}

#[test]
fn round_trip_names_the_same_settings() {
    let configs = [
        TopicConfig::new(),
        TopicConfig::new().partitions(1),
        TopicConfig::new().unclean_leader_election(false),
        TopicConfig::new().retention(Retention::forever().without_hold()),
    ];
    for config in configs {
        assert_eq!(from_value::<TopicConfig>(to_value(&config).unwrap()).unwrap(), config);
    }
}

#[test]
fn every_pair_of_settings_round_trips() {
    for pair in pairs_of_changes() {
        let config = TopicConfig::new().set_all(pair).unwrap();
        let parsed: TopicConfig = from_value(to_value(&config).unwrap()).unwrap();
        assert_eq!(sorted_text(parsed.settings()), sorted_text(pair));
    }
}
