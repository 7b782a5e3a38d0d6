//! The committed offsets in the bucket do not run ahead of the records that were produced before them.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::tiering::{RestoreMode, RestoreReport, StoreFault};
use taffrail::{Log, Offset, Record, TopicConfig};

use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};
use crate::restore::manifest_key;
use crate::support::cluster::TestCluster;

const HOUR: Duration = Duration::from_secs(3600);

fn topic(interval_seconds: u64) -> TopicConfig {
    tiered_topic().local_retention_bytes(None).upload_interval(Duration::from_secs(interval_seconds))
}

/// Creates the input of a pipeline whose output is [`TOPIC`].
fn create_input(log: &Log, config: TopicConfig) {
    log.create_topic("input", config).unwrap();
    let producer = log.producer().open().unwrap();
    for _ in 0..40 {
        producer.send("input", Record::new("")).unwrap().wait().unwrap();
    }
    commit(log, 0);
}

fn start(output: TopicConfig) -> (Fixture, Log) {
    let fixture = Fixture::new();
    let log = fixture.open(output);
    create_input(&log, topic(10));
    log.upload(HOUR).unwrap();
    (fixture, log)
}

fn commit(log: &Log, offset: u64) {
    log.reset_group_offsets("group", "input", OffsetResetTarget::Offset(Offset(offset))).unwrap();
}

fn process(log: &Log, number: u64) {
    append(log, number..number + 1);
    commit(log, number + 1);
}

/// The state of the pipeline after a restore.
#[derive(Debug, PartialEq, Eq)]
struct Restored {
    committed: u64,
    output: u64,
    may_skip_input: bool,
}

impl Restored {
    fn new((log, report): (Log, RestoreReport)) -> Self {
        let committed = log.describe_group("group").unwrap().offsets[0].committed.offset.0;
        Self { committed, output: read_all(&log).len() as u64, may_skip_input: report.may_skip_input }
    }

    fn rehearse(fixture: &Fixture) -> Self {
        let builder = Fixture::new().builder("/new").object_store(Arc::new(fixture.store.connect()));
        Self::new(builder.restore_from_store(RestoreMode::Rehearsal).unwrap())
    }

    const fn exactly(count: u64) -> Self {
        Self { committed: count, output: count, may_skip_input: false }
    }

    #[track_caller]
    fn assert_skips_nothing(&self) {
        assert!(self.committed <= self.output && !self.may_skip_input, "{self:?}");
    }
}

#[test]
fn restore_skips_no_input_whenever_the_timers_fire() {
    for output_interval in [10, 3600] {
        let (fixture, log) = start(topic(output_interval));
        commit(&log, 0);
        for number in 0..8 {
            fixture.run(&log, 4);
            process(&log, number);
            Restored::rehearse(&fixture).assert_skips_nothing();
        }
        fixture.run(&log, 35);
        assert_eq!(Restored::rehearse(&fixture), Restored::exactly(8));
    }
}

#[test]
fn offsets_wait_for_output_behind_an_open_transaction() {
    let (fixture, log) = start(topic(10));
    let mut producer = log.transactional_producer("other").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(TOPIC, Record::new("99")).unwrap().wait().unwrap();
    process(&log, 0);
    log.upload(Duration::ZERO).unwrap_err();
    fixture.run(&log, 20);
    assert_eq!(Restored::rehearse(&fixture), Restored::exactly(0));
    transaction.abort().unwrap();
    fixture.run(&log, 1);
    log.upload(HOUR).unwrap();
    assert_eq!(Restored::rehearse(&fixture), Restored::exactly(1));
}

fn block_output(fixture: &Fixture) {
    let prefix = manifest_key(fixture).replace("manifest", "");
    let busy = StoreFault::Fail(ErrorKind::ResourceBusy);
    fixture.store.intercept(move |request| request.key.starts_with(&prefix).then_some(busy));
}

#[test]
fn restore_warns_for_as_long_as_stuck_output_is_behind() {
    let (fixture, log) = start(topic(10));
    block_output(&fixture);
    process(&log, 0);
    fixture.run(&log, 35);
    assert_eq!(Restored::rehearse(&fixture), Restored::exactly(0));
    fixture.run(&log, 10);
    log.close().unwrap();
    let log = fixture.open(topic(10));
    fixture.run(&log, 5);
    assert_eq!(Restored::rehearse(&fixture), Restored { committed: 1, output: 0, may_skip_input: true });
    fixture.store.intercept(|_| None);
    fixture.run(&log, 10);
    assert_eq!(Restored::rehearse(&fixture), Restored::exactly(1));
}

#[test]
fn offsets_wait_only_once_for_the_same_stuck_output() {
    let (fixture, log) = start(topic(10));
    block_output(&fixture);
    process(&log, 0);
    fixture.run(&log, 15);
    process(&log, 1);
    fixture.run(&log, 45);
    assert_eq!(Restored::rehearse(&fixture), Restored { committed: 2, output: 0, may_skip_input: true });
    fixture.store.intercept(|_| None);
    fixture.run(&log, 10);
    assert_eq!(Restored::rehearse(&fixture), Restored::exactly(2));
}

#[test]
fn offsets_stop_waiting_for_output_that_will_not_be_uploaded() {
    let changes: [fn(&Log); 3] = [
        |log| assert_eq!(log.delete_records((TOPIC, 0), Offset(1)).unwrap(), Offset(1)),
        |log| log.set_topic_config(TOPIC, topic(10).set("remote.log.copy.disable", "true").unwrap()).unwrap(),
        |log| {
            log.delete_topic(TOPIC).unwrap();
            log.create_topic(TOPIC, TopicConfig::new()).unwrap();
        },
    ];
    for change in changes {
        let (fixture, log) = start(topic(10));
        block_output(&fixture);
        process(&log, 0);
        fixture.run(&log, 15);
        change(&log);
        fixture.run(&log, 3);
        assert_eq!(Restored::rehearse(&fixture), Restored { committed: 1, output: 0, may_skip_input: false });
    }
}

#[test]
fn replacement_of_the_offsets_waits_for_the_output() {
    let (fixture, log) = start(topic(10));
    for _ in 0..30 {
        commit(&log, 0);
    }
    log.upload(HOUR).unwrap();
    let mut partitions = fixture.listing().partitions;
    partitions.retain(|listed| listed.name.topic == "__consumer_offsets" && !listed.objects.is_empty());
    let before = partitions.remove(0);
    log.partition(before.name.clone()).unwrap().roll().unwrap();
    log.compact(before.name.clone()).unwrap();
    process(&log, 0);
    fixture.run(&log, 5);
    Restored::rehearse(&fixture).assert_skips_nothing();
    fixture.run(&log, 10);
    assert_eq!(Restored::rehearse(&fixture), Restored::exactly(1));
    assert!(!fixture.store.keys().contains(&before.objects[0].key));
}

#[test]
fn rehearsal_of_a_running_log_skips_no_input() {
    let (fixture, log) = start(topic(10));
    let store = fixture.store.connect();
    let next = AtomicU64::new(0);
    // The name sorts before that of the committed offsets.
    log.create_topic("Output", topic(10)).unwrap();
    log.upload(HOUR).unwrap();
    store.intercept(move |request| {
        if request.key.ends_with("manifest") {
            log.producer().open().unwrap().send("Output", Record::new("")).unwrap().wait().unwrap();
            commit(&log, next.fetch_add(1, Ordering::Relaxed) + 1);
            log.upload(HOUR).unwrap();
        }
        None
    });
    let (log, _) =
        fixture.builder("/new").object_store(Arc::new(store)).restore_from_store(RestoreMode::Rehearsal).unwrap();
    let committed = log.describe_group("group").unwrap().offsets[0].committed.offset;
    assert!(committed <= log.partition(("Output", 0)).unwrap().high_watermark());
}

#[test]
fn upload_on_one_node_includes_the_output_on_the_others() {
    let fixture = Fixture::new();
    let store = Arc::clone(&fixture.store);
    let cluster = TestCluster::builder(3)
        .config(|config| config.offsets_topic_partitions(1))
        .customize(move |_, builder| builder.object_store(Arc::clone(&store) as _))
        .start();
    cluster.create_topic(TOPIC, topic(3600).replication_factor(3));
    create_input(&cluster.log(0), topic(3600).replication_factor(3));
    for node in 1..=3 {
        cluster.log(node).upload(Duration::from_secs(10)).unwrap();
    }
    let coordinator = cluster.leader("__consumer_offsets", 0);
    assert_ne!(coordinator, cluster.leader(TOPIC, 0));
    process(&cluster.log(0), 0);
    cluster.log(coordinator).upload(Duration::from_secs(10)).unwrap();
    assert_eq!(Restored::rehearse(&fixture), Restored::exactly(1));
}
