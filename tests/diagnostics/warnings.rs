//! Tests of the warnings about calls that succeed, but are probably mistakes.

use std::fs;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::storage::MemoryStorage;
use taffrail::{Log, Offset, TopicConfig};
use tempfile::NamedTempFile;
use tracing::subscriber::{NoSubscriber, with_default};
use tracing::{Dispatch, Level};

/// Runs `action` on a log with two empty topics, and checks that it emits exactly the `expected` warnings.
fn assert_warnings(expected: &[&str], action: impl FnOnce(&Log)) {
    let log = Log::builder("data").storage(MemoryStorage::new(1).shared()).open().unwrap();
    for topic in ["orders", "payments"] {
        log.create_topic(topic, TopicConfig::new()).unwrap();
    }
    // With only one subscriber, `tracing` disables an event for all threads if another test emits it first.
    let _second_subscriber = Dispatch::new(NoSubscriber::default());
    let file = NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_max_level(Level::WARN).with_writer(file.reopen().unwrap());
    with_default(subscriber.finish(), || action(&log));

    let warnings = fs::read_to_string(file.path()).unwrap();
    assert_eq!(warnings.lines().count(), expected.len(), "{warnings}");
    assert!(expected.iter().all(|warning| warnings.contains(warning)), "{warnings}");
}

#[test]
fn subscription_warns_once_about_each_unknown_topic() {
    let expected = [
        r#"group "billing" waits for the unknown topic "ordres"; the closest name is "orders""#,
        r#"group "billing" waits for the unknown topic "payment"; the closest name is "payments""#,
    ];
    assert_warnings(&expected, |log| {
        let mut consumer = log.consumer("billing").subscribe(["ordres", "payments"]).open().unwrap();
        for _ in 0..3 {
            assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
        }
        consumer.subscribe(["orders", "payment"]).unwrap();
        assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
    });
}

#[test]
fn reset_warns_about_an_offset_outside_the_partition() {
    let expected = [
        r#"offset 1000 is outside orders-0, so the reset of group "billing" uses 0"#,
        r#"offset -1 is outside orders-0, so the reset of group "billing" uses 0"#,
    ];
    let targets = [OffsetResetTarget::Offset(Offset(1000)), OffsetResetTarget::Shift(-1), OffsetResetTarget::Latest];
    assert_warnings(&expected, |log| {
        for target in targets {
            assert_eq!(log.reset_group_offsets("billing", "orders", target).unwrap()[0].1, Offset(0));
        }
    });
}
