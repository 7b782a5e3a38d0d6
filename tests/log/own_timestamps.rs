//! A topic's limits on timestamps apply only to those that the application has chosen.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Delivery, Error, IsolationLevel, Log, Offset, Record, Timestamp, TopicConfig};

use crate::support::cluster::TestCluster;

const START: Timestamp = Timestamp(1_700_000_000_000);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR_MS: i64 = 3_600_000;
/// The last step goes back to before 1970.
const STEPS_MS: [i64; 3] = [-2 * HOUR_MS, 2 * HOUR_MS, -2 * START.0];

fn step(clock: &ManualClock, millis: i64) {
    clock.set_wall(Timestamp(clock.wall().0 + millis));
}

fn standalone() -> (Log, Arc<ManualClock>) {
    let clock = Arc::new(ManualClock::at(START));
    let builder = Log::builder("data").storage(MemoryStorage::new(1).shared()).clock(clock.clone());
    (builder.background_threads(false).open().unwrap(), clock)
}

fn strict() -> TopicConfig {
    TopicConfig::new().max_timestamp_before(Some(MINUTE)).max_timestamp_after(Some(MINUTE))
}

/// Writes in every way that a client can, and calls `between` after each call.
fn write_in_every_way(log: &Log, mut between: impl FnMut()) {
    for topic in ["input", "output", "wal"] {
        log.create_topic(topic, strict()).unwrap();
    }
    log.create_topic("copies", TopicConfig::new()).unwrap();
    let mut producer = log.producer().linger(MINUTE).open().unwrap();
    for value in ["a", "b"] {
        let _ = producer.send("input", Record::new(value)).unwrap();
        between();
    }
    producer.flush().unwrap();

    let mut appender = log.appender(("wal", 0)).at(Offset(0)).open().unwrap();
    let delivery = appender.append(&[Record::new("entry")]).unwrap();
    between();
    delivery.wait().unwrap();

    let mut consumer = log.consumer("totals").subscribe(["input"]).open().unwrap();
    let mut producer = log.transactional_producer("totals").open().unwrap();
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    between();
    let records = transaction.poll(MINUTE).unwrap();
    assert_eq!(records.len(), 2);
    for record in &records {
        between();
        transaction.send("output", Record::new("total")).unwrap();
        transaction.send("copies", Record::from(record)).unwrap();
    }
    between();
    transaction.commit().unwrap();
    between();
    log.commit_offset("audit", ("input", 0), Offset(1)).unwrap();

    for (group, offset) in [("totals", 2), ("audit", 1)] {
        assert_eq!(log.committed_offset(group, ("input", 0)).unwrap().unwrap().offset, Offset(offset));
    }
    for topic in ["output", "copies"] {
        let mut reader = log.reader().topics([topic]).isolation_level(IsolationLevel::ReadCommitted).open().unwrap();
        assert_eq!(reader.poll(MINUTE).unwrap().len(), 2, "{topic}");
    }
}

/// Returns a function that steps `clock` at its call with the number `moment`.
fn step_at(clock: Arc<ManualClock>, moment: usize, millis: i64) -> impl FnMut() {
    let mut calls = 0..;
    move || {
        if calls.next() == Some(moment) {
            println!("the clock steps by {millis} ms at moment {moment}");
            step(&clock, millis);
        }
    }
}

/// The number of times that [`write_in_every_way`] calls its function.
const MOMENTS: usize = 8;

#[test]
fn clock_can_step_at_any_moment() {
    for millis in STEPS_MS {
        for moment in 0..MOMENTS {
            let (log, clock) = standalone();
            write_in_every_way(&log, step_at(clock, moment, millis));
        }
    }
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn clock_of_one_node_can_step_at_any_moment() {
    // Node 0 has no replicas, and node 1 has all of them.
    for (client, stepping) in [(0, 0), (0, 1), (1, 1)] {
        for millis in STEPS_MS {
            for moment in 0..MOMENTS {
                let cluster = TestCluster::new(1);
                write_in_every_way(&cluster.log(client), step_at(cluster.clock_skew(stepping), moment, millis));
            }
        }
    }
}

#[test]
fn leader_checks_the_given_timestamps_of_a_batch_and_no_others() {
    for millis in [-2 * HOUR_MS, 2 * HOUR_MS] {
        let cluster = TestCluster::new(1);
        let limit = Some(90 * MINUTE);
        cluster.create_topic("t", TopicConfig::new().max_timestamp_before(limit).max_timestamp_after(limit));
        step(&cluster.clock_skew(0), millis);
        let send_batch = |timestamp| {
            let producer = cluster.log(0).producer().linger(MINUTE).open().unwrap();
            producer.send("t", Record::new("first")).unwrap().wait().unwrap();
            let _ = producer.send("t", Record::new("own")).unwrap();
            producer.send("t", Record::new("given").timestamp(timestamp)).and_then(Delivery::wait)
        };
        let now = cluster.clock().wall();
        // The producer checks a given timestamp too, against its own clock.
        send_batch(Timestamp(now.0 + millis / 2)).unwrap();
        let result = send_batch(Timestamp(now.0 + millis));
        assert!(matches!(result, Err(Error::InvalidTimestamp { timestamp, .. }) if timestamp.0 == now.0 + millis));
    }
}

#[test]
fn builder_with_the_system_clock_hides_no_given_timestamp() {
    let (log, _clock) = standalone();
    log.create_topic("t", strict()).unwrap();
    let append = |timestamp| {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("own")).unwrap();
        batch.push(&Record::new("given").timestamp(timestamp)).unwrap();
        log.raw_partition("t", 0).unwrap().append(&mut batch).map(drop)
    };
    append(START).unwrap();
    assert!(matches!(append(Timestamp(START.0 + HOUR_MS)), Err(Error::InvalidTimestamp { .. })));
}
