//! Tests the names, labels and values of all published metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ::metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
    with_local_recorder,
};

use super::{BATCH_BYTES, Fixture, SECOND, retention_secs, topic_partition};
use crate::config::{CleanupPolicy, TopicConfig};
use crate::group::state_machine::Command as GroupCommand;
use crate::metadata::state_machine::Command;
use crate::record::builder::{BatchBuilder, Record};
use crate::util::collections::SortedMap;
use crate::util::metrics::{MetricKind, all};
use crate::util::sync::Mutex;

/// A counter value, or the bits of a gauge's `f64`.
#[derive(Debug, Default)]
struct Value(AtomicU64);

impl CounterFn for Value {
    fn increment(&self, value: u64) {
        self.0.fetch_add(value, Ordering::SeqCst);
    }

    fn absolute(&self, _: u64) {
        panic!("counters should only be incremented");
    }
}

impl GaugeFn for Value {
    fn increment(&self, _: f64) {
        panic!("gauges should only be set");
    }

    fn decrement(&self, _: f64) {
        panic!("gauges should only be set");
    }

    fn set(&self, value: f64) {
        self.0.store(value.to_bits(), Ordering::SeqCst);
    }
}

/// Records metrics by name and labels.
#[derive(Debug, Default)]
struct TestRecorder {
    values: Mutex<SortedMap<String, Arc<Value>>>,
    described: Mutex<SortedMap<String, MetricKind>>,
}

fn format_key(key: &Key) -> String {
    let labels: Vec<_> = key.labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
    format!("{}{{{}}}", key.name(), labels.join(","))
}

impl TestRecorder {
    fn value(&self, key: &Key) -> Arc<Value> {
        Arc::clone(self.values.lock().entry(format_key(key)).or_default())
    }

    fn counter(&self, key: &str) -> u64 {
        self.values.lock().get(key).unwrap_or_else(|| panic!("{key} not found in {self:#?}")).0.load(Ordering::SeqCst)
    }

    fn gauge(&self, key: &str) -> String {
        f64::from_bits(self.counter(key)).to_string()
    }
}

impl Recorder for TestRecorder {
    fn describe_counter(&self, key: KeyName, _: Option<Unit>, _: SharedString) {
        self.described.lock().insert(key.as_str().to_owned(), MetricKind::Counter);
    }

    fn describe_gauge(&self, key: KeyName, _: Option<Unit>, _: SharedString) {
        self.described.lock().insert(key.as_str().to_owned(), MetricKind::Gauge);
    }

    fn describe_histogram(&self, key: KeyName, _: Option<Unit>, _: SharedString) {
        self.described.lock().insert(key.as_str().to_owned(), MetricKind::Histogram);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.value(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.value(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        panic!("{key:?}");
    }
}

/// Runs a workload that emits every metric of a standalone log at least once.
fn run_workload() -> Fixture {
    let fixture = Fixture::new();
    fixture.create_topic("t", 2, retention_secs(100).hold_for_groups(["billing"], 3 * BATCH_BYTES));
    fixture.append("t", 1, 4);
    fixture.commit("billing", "t", 1, 1);
    fixture.create_topic_with("keys", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact));
    for _ in 0..2 {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("value").key("key")).unwrap();
        fixture.partition("keys", 0).append(&mut batch).unwrap().wait().unwrap();
    }
    fixture.partition("keys", 0).roll().unwrap();
    fixture.node.log_manager().cleaner().compact("keys", 0).unwrap();
    let fixture = fixture.reopen();
    let monitor = fixture.start_monitor();
    fixture.advance(20 * SECOND, SECOND);
    fixture.append("t", 1, 1);
    fixture.advance(90 * SECOND, SECOND);
    drop(monitor);
    fixture
}

#[test]
fn every_declared_metric_is_emitted() {
    let recorder = TestRecorder::default();
    with_local_recorder(&recorder, run_workload);
    // `tests/diagnostics` checks the metrics that need several nodes, an object store or clients.
    let prefixes = ["taffrail_cluster_", "taffrail_tier_", "taffrail_pending_", "taffrail_send_"];
    let is_checked_there = |name: &str| prefixes.iter().any(|prefix| name.starts_with(prefix));
    for metric in all().filter(|metric| !is_checked_there(metric.name)) {
        let values = recorder.values.lock();
        let mut keys = values.keys().filter(|key| key.starts_with(&format!("{}{{", metric.name))).peekable();
        assert!(keys.peek().is_some(), "{} was never emitted", metric.name);
        for key in keys {
            let labels = key.split_once('{').unwrap().1.trim_end_matches('}').split(',');
            let labels: Vec<_> = labels.filter_map(|label| label.split_once('=')).map(|(label, _)| label).collect();
            assert_eq!(labels, metric.labels, "{key}");
        }
        assert_eq!(recorder.described.lock().get(metric.name), Some(&metric.kind), "{}", metric.name);
    }
    let names: Vec<_> = all().map(|metric| metric.name).collect();
    for key in recorder.values.lock().keys() {
        assert!(names.contains(&key.split('{').next().unwrap()), "{key} is not a declared metric");
    }
}

#[test]
fn metric_values_match_log_state() {
    let recorder = TestRecorder::default();
    let fixture = with_local_recorder(&recorder, run_workload);
    let partition = fixture.partition("t", 1);
    assert_eq!(recorder.gauge("taffrail_partition_log_end_offset{topic=t,partition=1}"), "5");
    assert_eq!(recorder.gauge("taffrail_partition_high_watermark{topic=t,partition=1}"), "5");
    assert_eq!(recorder.gauge("taffrail_topic_bytes{topic=t}"), partition.stats().bytes.to_string());
    // No metrics were collected before the log was reopened.
    assert_eq!(recorder.counter("taffrail_records_in_total{topic=t}"), 1);
    assert_eq!(recorder.counter("taffrail_bytes_in_total{topic=t}"), BATCH_BYTES);
    assert_eq!(recorder.gauge("taffrail_group_lag_records{group=billing,topic=t,partition=1}"), "3");
    assert_eq!(
        recorder.gauge("taffrail_group_lag_bytes{group=billing,topic=t,partition=1}"),
        (3 * BATCH_BYTES).to_string()
    );
    assert_eq!(recorder.gauge("taffrail_group_lag_seconds{group=billing,topic=t,partition=1}"), "110");
    assert_eq!(recorder.gauge("taffrail_groups{}"), "1");
    assert_eq!(recorder.counter("taffrail_retention_segments_total{topic=t,reason=age}"), 1);
    assert_eq!(recorder.counter("taffrail_retention_segments_total{topic=t,reason=hold_exceeded}"), 1);
    assert_eq!(recorder.counter("taffrail_retention_bytes_total{topic=t,reason=hold_exceeded}"), BATCH_BYTES);
    assert_eq!(recorder.counter("taffrail_alerts_total{kind=hold_exceeded}"), 1);
    assert_eq!(recorder.counter("taffrail_compactions_total{topic=keys}"), 1);
    assert!(recorder.counter("taffrail_compaction_bytes_total{topic=keys}") > 0);
    assert!(recorder.counter("taffrail_recoveries_total{outcome=clean}") > 0);
    assert!(recorder.counter("taffrail_syncs_total{topic=t}") > 0);
}

fn delete_topic(fixture: &Fixture, topic: &str) {
    fixture.node.admin().execute(topic, Command::DeleteTopic { name: topic.to_owned() }).unwrap();
}

/// Deletes one group, a topic read by a second group, and the only committed offset of a third.
#[test]
fn gauges_are_reset_once_after_deletion() {
    let recorder = TestRecorder::default();
    let labels_for = |group, topic| format!("{{group={group},topic={topic},partition=0}}");
    let deleted = [labels_for("audit", "t"), labels_for("billing", "u"), labels_for("mail", "t")];
    let names = ["records", "bytes", "seconds"].map(|name| format!("taffrail_group_lag_{name}"));
    let lag_gauges = |labels: &str| {
        let lag = names.each_ref().map(|name| recorder.gauge(&format!("{name}{labels}")));
        (lag, recorder.gauge(&format!("taffrail_group_time_to_deletion_seconds{labels}")))
    };
    let topic_gauges =
        |name| ["topic_bytes", "topic_segments"].map(|gauge| format!("taffrail_{gauge}{{topic={name}}}"));
    let offset_gauges =
        ["log_end_offset", "high_watermark"].map(|gauge| format!("taffrail_partition_{gauge}{{topic=u,partition=0}}"));
    with_local_recorder(&recorder, || {
        let fixture = Fixture::new();
        let _monitor = fixture.start_monitor();
        for topic in ["t", "u"] {
            fixture.create_topic(topic, 1, retention_secs(1_000));
            fixture.append(topic, 0, 3);
            fixture.commit("billing", topic, 0, 1);
        }
        fixture.commit("audit", "t", 0, 1);
        fixture.commit("mail", "t", 0, 1);
        fixture.advance(20 * SECOND, SECOND);
        let lagging = (["2".to_owned(), (2 * BATCH_BYTES).to_string(), "20".to_owned()], "980".to_owned());
        for labels in &deleted {
            assert_eq!(lag_gauges(labels), lagging, "{labels}");
        }
        assert_eq!(
            topic_gauges("u").map(|gauge| recorder.gauge(&gauge)),
            [(3 * BATCH_BYTES).to_string(), "3".to_owned()]
        );
        assert_eq!(offset_gauges.each_ref().map(|gauge| recorder.gauge(gauge)), ["3", "3"]);

        fixture.node.groups().execute(GroupCommand::DeleteGroup { group: "audit".to_owned() }).unwrap();
        let partitions = vec![topic_partition("t", 0)];
        let delete_offsets = GroupCommand::DeleteOffsets { group: "mail".to_owned(), partitions };
        fixture.node.groups().execute(delete_offsets).unwrap();
        delete_topic(&fixture, "u");
        fixture.advance(20 * SECOND, SECOND);
        let reset = (["0", "0", "0"].map(str::to_owned), "inf".to_owned());
        for labels in &deleted {
            assert_eq!(lag_gauges(labels), reset, "{labels}");
        }
        assert_eq!(topic_gauges("u").map(|gauge| recorder.gauge(&gauge)), ["0", "0"]);
        assert_eq!(offset_gauges.each_ref().map(|gauge| recorder.gauge(gauge)), ["0", "0"]);
        assert_eq!(
            lag_gauges(&labels_for("billing", "t")).0,
            ["2".to_owned(), (2 * BATCH_BYTES).to_string(), "40".to_owned()]
        );

        // The gauges are reset only once, so values set afterwards are kept.
        let overwritten =
            [format!("taffrail_group_lag_records{}", labels_for("audit", "t")), topic_gauges("u")[0].clone()];
        for gauge in &overwritten {
            recorder.values.lock()[gauge].set(7.0);
        }
        fixture.advance(20 * SECOND, SECOND);
        assert_eq!(overwritten.each_ref().map(|gauge| recorder.gauge(gauge)), ["7", "7"]);
    });
}

#[test]
fn gauges_of_unreadable_group_are_kept() {
    let recorder = TestRecorder::default();
    with_local_recorder(&recorder, || {
        let fixture = Fixture::new();
        let _monitor = fixture.start_monitor();
        fixture.create_topic("t", 1, retention_secs(1_000));
        fixture.append("t", 0, 3);
        fixture.commit("billing", "t", 0, 1);
        fixture.advance(2 * SECOND, SECOND);
        fixture.poison_coordinator("billing");
        fixture.advance(2 * SECOND, SECOND);
    });
    assert_eq!(recorder.gauge("taffrail_group_lag_records{group=billing,topic=t,partition=0}"), "2");
}

/// The first topic gets seven records, two of them after the last metrics update. The recreated topic gets three.
#[test]
fn counters_continue_after_topic_recreation() {
    let recorder = TestRecorder::default();
    let total = |name: &str| recorder.counter(&format!("taffrail_{name}_total{{topic=t}}"));
    with_local_recorder(&recorder, || {
        let fixture = Fixture::new();
        fixture.create_topic("t", 1, retention_secs(1_000));
        fixture.append("t", 0, 5);
        fixture.advance(20 * SECOND, SECOND);
        let syncs = total("syncs");
        assert_eq!((total("records_in"), total("bytes_in"), syncs > 0), (5, 5 * BATCH_BYTES, true));
        fixture.append("t", 0, 2);
        delete_topic(&fixture, "t");
        fixture.create_topic("t", 1, retention_secs(1_000));
        fixture.append("t", 0, 3);
        fixture.advance(20 * SECOND, SECOND);
        assert_eq!((total("records_in"), total("bytes_in")), (10, 10 * BATCH_BYTES));
        assert!(total("syncs") > syncs);
        assert_eq!(recorder.gauge("taffrail_topic_bytes{topic=t}"), (3 * BATCH_BYTES).to_string());
        assert_eq!(recorder.gauge("taffrail_partition_log_end_offset{topic=t,partition=0}"), "3");
    });
}

#[test]
fn stopped_group_has_gauges_for_an_added_partition() {
    let recorder = TestRecorder::default();
    with_local_recorder(&recorder, || {
        let fixture = Fixture::new();
        fixture.create_topic("t", 1, retention_secs(100));
        fixture.commit("billing", "t", 0, 0);
        let _monitor = fixture.start_monitor();
        fixture.advance(SECOND, SECOND);
        fixture.grow_topic("t", 2);
        fixture.append("t", 1, 3);
        fixture.advance(SECOND, SECOND);
    });
    assert_eq!(recorder.gauge("taffrail_group_lag_records{group=billing,topic=t,partition=1}"), "3");
}
