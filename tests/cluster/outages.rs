//! The loops of the guide outlast an outage of two of three nodes. Each runs on the remaining node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use taffrail::clock::{Clock as _, MonotonicTime};
use taffrail::consumer::{ConsumerBuilder, ConsumerRecord, PendingRecord};
use taffrail::{Consumer, Error, Log, Offset, Record, Result, TopicConfig, TransactionalProducer};

use crate::support::cluster::TestCluster;

const SECOND: Duration = Duration::from_secs(1);
const PARTITIONS: u32 = 3;
const ORDERS: usize = 30;

/// One turn of a loop. It returns the orders that it has processed.
type Turn = Box<dyn FnMut() -> Result<Vec<String>>>;

fn start_cluster() -> Arc<TestCluster> {
    let cluster = TestCluster::builder(3).voters([1, 2, 3]).start();
    for topic in ["orders", "invoices"] {
        cluster.create_topic(topic, TopicConfig::new().partitions(PARTITIONS).replication_factor(3));
    }
    Arc::new(cluster)
}

/// Cuts off all nodes but `survivor` for `duration`. The outage ends by itself, even during a blocking call.
fn begin_outage(cluster: &Arc<TestCluster>, survivor: u32, duration: Duration) -> MonotonicTime {
    for node in (1..=3).filter(|node| *node != survivor) {
        cluster.isolate(node);
    }
    let end = cluster.now().after(duration);
    let clock = cluster.clock();
    let weak = Arc::downgrade(cluster);
    let has_ended = AtomicBool::new(false);
    cluster.on_step(move || {
        if clock.monotonic() < end {
            return end;
        }
        if !has_ended.swap(true, Ordering::Relaxed) {
            weak.upgrade().unwrap().heal();
        }
        MonotonicTime(u64::MAX)
    });
    end
}

fn send_orders(log: &Log, orders: std::ops::Range<usize>) {
    let producer = log.producer().open().unwrap();
    for (order, partition) in orders.zip((0..PARTITIONS).cycle()) {
        let _ = producer.send("orders", Record::new(&order.to_string()).partition(partition)).unwrap();
    }
    producer.close().unwrap();
}

/// Runs a loop through outages that begin at different turns, and checks that it processes every order.
fn check_loop(open: fn(&Log) -> Turn) {
    for (survivor, turns_before, seconds) in [(1, 0, 65), (2, 1, 80), (3, 3, 65), (1, 4, 20)] {
        let case = format!("node {survivor} is alone for {seconds} s after {turns_before} turns");
        let cluster = start_cluster();
        let log = cluster.log(survivor);
        send_orders(&log, 0..ORDERS);
        let mut turn = open(&log);
        let mut processed = BTreeSet::new();
        let mut run_turn = || {
            processed.extend(turn().unwrap_or_else(|error| panic!("{case}: {error}")));
            processed.len()
        };
        for _ in 0..turns_before {
            run_turn();
        }
        let end = begin_outage(&cluster, survivor, seconds * SECOND);
        while cluster.now() < end {
            run_turn();
        }
        send_orders(&log, ORDERS..2 * ORDERS);
        while run_turn() < 2 * ORDERS {
            assert!(cluster.now() < end.after(90 * SECOND), "{case}: the loop has not recovered");
        }
        // The result of a commit from before the outage can arrive late.
        for _ in 0..5 {
            run_turn();
        }
    }
}

fn billing(log: &Log) -> ConsumerBuilder {
    log.consumer("billing").subscribe(["orders"]).max_poll_records(4)
}

fn value(record: &ConsumerRecord) -> String {
    record.value_str().unwrap().to_owned()
}

fn poll_loop(builder: ConsumerBuilder) -> Turn {
    let mut consumer = builder.open().unwrap();
    Box::new(move || Ok(consumer.poll(SECOND)?.into_iter().map(|record| value(&record)).collect()))
}

#[test]
fn member_with_automatic_commits_continues() {
    check_loop(|log| poll_loop(billing(log).auto_commit(SECOND)));
}

#[test]
fn static_member_continues() {
    check_loop(|log| poll_loop(billing(log).auto_commit(SECOND).instance_id("billing-1")));
}

#[test]
fn consumer_with_a_manual_assignment_continues() {
    check_loop(|log| {
        let partitions = (0..PARTITIONS).map(|partition| ("orders", partition));
        poll_loop(log.consumer("billing").assign(partitions).max_poll_records(4).auto_commit(SECOND))
    });
}

#[test]
fn concurrent_handlers_continue() {
    check_loop(|log| {
        let mut consumer = billing(log).auto_commit(SECOND).open().unwrap();
        Box::new(move || {
            let orders = consumer.poll_pending(SECOND)?;
            let values = orders.iter().map(|order| value(order)).collect();
            orders.into_iter().for_each(PendingRecord::done);
            Ok(values)
        })
    });
}

#[test]
fn reader_continues() {
    check_loop(|log| {
        let mut reader = log.reader().topics(["orders"]).open().unwrap();
        Box::new(move || Ok(reader.poll(SECOND)?.into_iter().map(|record| value(&record)).collect()))
    });
}

#[test]
fn loop_that_commits_each_poll_continues() {
    check_loop(|log| {
        let mut consumer = billing(log).open().unwrap();
        Box::new(move || {
            let values = consumer.poll(SECOND)?.into_iter().map(|record| value(&record)).collect();
            if let Err(error) = consumer.commit() {
                eprintln!("cannot commit: {error}");
            }
            Ok(values)
        })
    });
}

fn bill(consumer: &mut Consumer, producer: &mut TransactionalProducer) -> Result<()> {
    let mut transaction = consumer.begin_transaction(producer)?;
    for order in &transaction.poll(SECOND)? {
        transaction.send("invoices", Record::new(order.value().unwrap()))?;
    }
    transaction.commit()
}

#[test]
fn exactly_once_loop_continues_without_duplicates() {
    check_loop(|log| {
        let mut consumer = billing(log).open().unwrap();
        let mut producer = log.transactional_producer("billing-1").open().unwrap();
        let mut invoices = log.reader().topics(["invoices"]).open().unwrap();
        let mut billed = BTreeSet::new();
        Box::new(move || {
            match bill(&mut consumer, &mut producer) {
                Ok(()) => {}
                Err(error @ (Error::ProducerFenced { .. } | Error::Closed { .. })) => return Err(error),
                Err(error) => eprintln!("cannot bill: {error}"),
            }
            for invoice in invoices.poll(SECOND / 10)? {
                assert!(billed.insert(value(&invoice)), "{} is billed twice", value(&invoice));
            }
            Ok(billed.iter().cloned().collect())
        })
    });
}

#[test]
fn polls_to_the_end_wait_for_as_long_as_their_timeout() {
    type PollToEnd = Box<dyn FnMut(Duration) -> Result<Option<taffrail::consumer::ConsumerRecords>>>;
    let opens: [fn(&Log) -> PollToEnd; 2] = [
        |log| {
            let mut reader = log.reader().topics(["orders"]).open().unwrap();
            Box::new(move |timeout| reader.poll_to_end(timeout))
        },
        |log| {
            let mut consumer = billing(log).open().unwrap();
            Box::new(move |timeout| consumer.poll_to_end(timeout))
        },
    ];
    for open in opens {
        let cluster = start_cluster();
        send_orders(&cluster.log(1), 0..ORDERS);
        let mut poll_to_end = open(&cluster.log(1));
        begin_outage(&cluster, 1, 70 * SECOND);
        let mut count = 0;
        while let Some(records) = poll_to_end(300 * SECOND).unwrap() {
            count += records.len();
        }
        assert_eq!(count, ORDERS);
    }
}

#[test]
fn waiting_poll_reports_the_outage_for_as_long_as_it_lasts() {
    let cluster = start_cluster();
    let log = cluster.log(1);
    let mut consumer = billing(&log).open().unwrap();
    consumer.poll(10 * SECOND).unwrap();
    let is_reported = || log.background_errors().iter().any(|error| error.to_string().contains("\"billing\""));

    let end = begin_outage(&cluster, 1, 90 * SECOND);
    consumer.poll(25 * SECOND).unwrap();
    while cluster.now() < end {
        assert!(is_reported(), "{:?} before the end: {:?}", end.since(cluster.now()), log.background_errors());
        consumer.poll(19 * SECOND).unwrap();
    }
    consumer.poll(60 * SECOND).unwrap();
    assert!(!is_reported());
}

#[test]
fn sends_continue_whether_or_not_they_wait_for_their_deliveries() {
    for (survivor, waits) in [(1, true), (2, false), (3, false)] {
        let cluster = start_cluster();
        let log = cluster.log(survivor);
        let mut producer = log.producer().buffer_memory(64 << 10).open().unwrap();
        let end = begin_outage(&cluster, survivor, 65 * SECOND);
        let mut count = 0;
        while cluster.now() < end {
            let delivery = producer.send("orders", Record::new(&[0; 1000]).partition(0)).unwrap();
            if waits {
                delivery.wait().unwrap();
            }
            count += 1;
        }
        producer.flush().unwrap();
        assert_eq!(log.high_watermark(("orders", 0)).unwrap(), Offset(count));
    }
}

#[test]
fn commit_without_a_majority_names_the_cause_first() {
    for survivor in 1..=3 {
        let cluster = start_cluster();
        let log = cluster.log(survivor);
        log.commit_offset("billing", ("orders", 0), Offset(0)).unwrap();
        let mut producer = log.transactional_producer("billing").open().unwrap();
        let transaction = producer.begin().unwrap();
        transaction.send("invoices", Record::new("invoice")).unwrap().wait().unwrap();
        begin_outage(&cluster, survivor, 600 * SECOND);

        let error = log.commit_offset("billing", ("orders", 0), Offset(0)).unwrap_err();
        assert!(error.to_string().starts_with("timed out without an active controller"), "node {survivor}: {error}");
        let error = transaction.commit().unwrap_err();
        assert!(error.to_string().contains("timed out without an active controller"), "node {survivor}: {error}");
    }
}
