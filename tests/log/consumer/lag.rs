//! Tests lag queries, lag alerts and retention holds. A hold (`Retention::hold_for_groups`) keeps expired records until
//! the named groups have consumed them, up to a size limit.

use std::sync::mpsc;
use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::config::Retention;
use taffrail::lag::{LagAlert, RetentionMargin};
use taffrail::storage::MemoryStorage;
use taffrail::{Log, Offset, Record, Timestamp, TopicConfig};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::wait_until;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    stopped_group_reports_lag_and_keeps_held_records,
    time_lag_is_known_after_any_amount_of_aborted_records
);

const DAY: Duration = Duration::from_secs(86_400);
/// Any record of a topic that keeps one day is within this margin.
const ALWAYS_NEAR: RetentionMargin = RetentionMargin::Duration(Duration::from_hours(48));

fn produce(log: &Log, count: u64, timestamp: Timestamp) {
    let producer = log.producer().open().unwrap();
    for index in 0..count {
        let value = index.to_string();
        let delivery = producer.send("orders", Record::new(&value).timestamp(timestamp)).unwrap();
        delivery.wait().unwrap();
    }
    producer.close().unwrap();
}

/// Consumes `count` records one at a time as a member of `group`, then commits.
fn consume(log: &Log, group: &str, count: usize) {
    let mut consumer = log.consumer(group).subscribe(["orders"]).max_bytes(1).open().unwrap();
    for _ in 0..count {
        let records = consumer.poll(Duration::from_secs(10)).unwrap();
        assert_eq!(records.iter().count(), 1);
    }
    consumer.commit().unwrap();
    consumer.close().unwrap();
}

fn stopped_group_reports_lag_and_keeps_held_records(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = fixture.log.clone();
    let retention = Retention::forever().age(DAY).hold_for_groups(["billing"], 1 << 20);
    log.create_topic("orders", TopicConfig::new().segment_bytes(100).retention(retention)).unwrap();
    produce(&log, 10, fixture.now());
    consume(&log, "billing", 4);
    consume(&log, "audit", 6);
    let lag = log.lag("billing").unwrap();
    let [orders] = &lag.partitions[..] else { panic!("{lag:?}") };
    assert_eq!((orders.committed, orders.last_stable_offset, orders.records), (Some(Offset(4)), Offset(10), 6));
    assert_eq!(log.lag("audit").unwrap().total.records, 4);
    // A node counts only the groups that it coordinates. In a cluster, the client's node coordinates none.
    assert_eq!(log.stats().unwrap().groups, Some(if fixture.is_remote() { 0 } else { 2 }));

    let (alert_tx, alerts) = mpsc::channel();
    let monitor = log.lag_monitor().margin(RetentionMargin::Duration(DAY / 2)).on_alert(move |alert| {
        // The test may have dropped the receiver.
        let _ = alert_tx.send(alert.clone());
    });
    let monitor = monitor.start().unwrap();
    fixture.clock.advance(3 * DAY);
    for _ in 0..3 {
        fixture.advance(Duration::from_secs(1));
    }
    assert_eq!(
        fixture.partition("orders", 0).log_start_offset(),
        Offset(4),
        "records read by billing should be deleted"
    );
    assert_eq!(
        log.lag("billing").unwrap().total.time_to_deletion,
        None,
        "without new records, the size limit of the retention hold is never reached"
    );
    let loss_alerts: Vec<_> =
        alerts.try_iter().filter(|alert| !matches!(alert, LagAlert::NearRetentionLimit { .. })).collect();
    assert_eq!(loss_alerts, [], "audit had already read the deleted records");
    drop(monitor);
    consume(&log, "billing", 6);
    assert_eq!(log.lag("billing").unwrap().total.records, 0);
    log.close().unwrap();
}

/// Uses background threads and the system clock.
#[test]
fn monitor_runs_in_background() {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::open(directory.path().join("data")).unwrap();
    log.create_topic("orders", TopicConfig::new().retention(Retention::forever().age(DAY))).unwrap();
    let now = taffrail::clock::SystemClock.wall();
    produce(&log, 5, now);
    consume(&log, "billing", 2);
    let (alert_tx, alerts) = mpsc::channel();
    let monitor = log.lag_monitor().margin(ALWAYS_NEAR).interval(Duration::from_millis(20)).on_alert(move |alert| {
        // The test may have dropped the receiver.
        let _ = alert_tx.send(alert.clone());
    });
    let monitor = monitor.start().unwrap();
    let alert = alerts.recv_timeout(Duration::from_secs(30)).unwrap();
    let LagAlert::NearRetentionLimit { group, lag, time_to_deletion, .. } = &alert else { panic!("{alert:?}") };
    assert_eq!((group.as_str(), lag.committed, lag.records), ("billing", Some(Offset(2)), 3));
    assert!((DAY * 23 / 24..=DAY).contains(time_to_deletion), "{time_to_deletion:?}");
    let mut consume_rate = None;
    wait_until("the monitor has enough samples for a rate", || {
        consume_rate = log.lag("billing").unwrap().partitions.remove(0).consume_rate;
        consume_rate.is_some()
    });
    assert!(consume_rate.is_some_and(|rate| rate.records < 0.1), "{consume_rate:?}");
    drop(monitor);
    assert!(alerts.recv().is_err(), "the callback should be dropped without further alerts");
    log.close().unwrap();
}

/// `close` normally joins the background threads, but here it is called from one of them.
#[test]
fn alert_callback_can_close_log() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    let log = Log::open(&path).unwrap();
    log.create_topic("orders", TopicConfig::new().retention(Retention::forever().age(DAY))).unwrap();
    produce(&log, 5, taffrail::clock::SystemClock.wall());
    consume(&log, "billing", 2);
    let (closed_tx, closed_rx) = mpsc::channel();
    let mut handle = Some(log.clone());
    let monitor = log.lag_monitor().margin(ALWAYS_NEAR).interval(Duration::from_millis(20)).on_alert(move |_| {
        if let Some(log) = handle.take() {
            closed_tx.send(log.close()).unwrap();
        }
    });
    let monitor = monitor.start().unwrap();
    closed_rx.recv_timeout(Duration::from_secs(60)).unwrap().unwrap();
    drop(monitor);
    assert!(matches!(log.close(), Ok(())));
    // The shutdown was clean and released the directory lock.
    let log = Log::open(&path).unwrap();
    assert_eq!(log.lag("billing").unwrap().total.records, 3);
    log.close().unwrap();
}

/// The callback calls `close` while another thread's `close` is waiting for the callback's thread. The two calls must
/// not deadlock.
#[test]
fn alert_callback_can_close_log_during_concurrent_close() {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::open(directory.path().join("data")).unwrap();
    log.create_topic("orders", TopicConfig::new().retention(Retention::forever().age(DAY))).unwrap();
    produce(&log, 5, taffrail::clock::SystemClock.wall());
    consume(&log, "billing", 2);
    let (alerted_tx, alerted_rx) = mpsc::channel();
    let (closed_tx, closed_rx) = mpsc::channel();
    let mut handle = Some(log.clone());
    let monitor = log.lag_monitor().margin(ALWAYS_NEAR).interval(Duration::from_millis(20)).on_alert(move |_| {
        if let Some(log) = handle.take() {
            alerted_tx.send(()).unwrap();
            while log.describe_topic("orders").is_ok() {
                std::thread::yield_now();
            }
            closed_tx.send(log.close()).unwrap();
        }
    });
    let monitor = monitor.start().unwrap();
    alerted_rx.recv_timeout(Duration::from_secs(60)).unwrap();
    let closer = std::thread::spawn(move || log.close());
    closed_rx.recv_timeout(Duration::from_secs(60)).unwrap().unwrap();
    closer.join().unwrap().unwrap();
    drop(monitor);
}

#[test]
fn blocked_alert_callback_does_not_delay_lingering_batches() {
    let log = Log::builder("data").storage(MemoryStorage::new(1).shared()).open().unwrap();
    log.create_topic("orders", TopicConfig::new().retention(Retention::forever().age(DAY))).unwrap();
    produce(&log, 5, taffrail::clock::SystemClock.wall());
    consume(&log, "billing", 2);
    let (alerted_tx, alerted_rx) = mpsc::channel();
    let (release_tx, release_rx) = mpsc::channel::<()>();
    let monitor = log.lag_monitor().margin(ALWAYS_NEAR).on_alert(move |_| {
        alerted_tx.send(std::thread::current().name().map(str::to_owned)).unwrap();
        let _ = release_rx.recv();
    });
    let _monitor = monitor.start().unwrap();
    assert_eq!(alerted_rx.recv_timeout(Duration::from_secs(60)).unwrap().as_deref(), Some("taffrail-lag"));
    let producer = log.producer().linger(Duration::from_millis(5)).open().unwrap();
    let _delivery = producer.send("orders", Record::new("lingering")).unwrap();
    wait_until("the batch is appended", || log.partition(("orders", 0)).unwrap().log_end_offset() == Offset(6));
    drop(release_tx);
}

fn time_lag_is_known_after_any_amount_of_aborted_records(mode: Mode) {
    // The time lag is the age of the first unread record that is not aborted, but the search for that record stops
    // after 16 MiB. With the larger record size, the aborted records exceed that limit, so the time lag is the age of
    // an aborted record instead.
    for (size, expected_ms) in [(10, 3_000), (900_000, 4_000)] {
        let fixture = ClientFixture::new(mode);
        let log = &fixture.log;
        let start = fixture.now().0;
        log.create_topic("orders", TopicConfig::new().segment_bytes(1 << 20)).unwrap();
        let mut producer = log.transactional_producer("id").open().unwrap();
        let transaction = producer.begin().unwrap();
        for _ in 0..22 {
            transaction
                .send("orders", Record::new(&"x".repeat(size)).timestamp(Timestamp(start - 4_000)))
                .unwrap()
                .wait()
                .unwrap();
        }
        transaction.abort().unwrap();
        produce(log, 1, Timestamp(start - 3_000));
        fixture.settle();
        log.reset_group_offsets("billing", "orders", taffrail::admin::OffsetResetTarget::Earliest).unwrap();
        let expected = || Duration::from_millis(expected_ms + fixture.now().0.abs_diff(start));
        let minimum = expected();
        let time = log.lag("billing").unwrap().total.time.unwrap();
        assert!((minimum..=expected()).contains(&time), "{time:?}");
    }
}
