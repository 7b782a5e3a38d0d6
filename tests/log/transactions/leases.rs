//! A transaction lasts as long as its process, and gets as much time as a poll's handler.
//!
//! `tests/cluster_sim/leases.rs` has the failures of a cluster's nodes.

use std::time::Duration;

use taffrail::consumer::ConsumerBuilder;
use taffrail::{Error, Record, Result, TransactionalProducer};

#[cfg(feature = "slow-tests")]
use crate::support::clients::local_and_remote;
use crate::support::clients::{ClientFixture, Mode};

#[cfg(feature = "slow-tests")]
local_and_remote!(slow_loop_with_a_backlog_advances, transactional_ids_expire_although_the_log_keeps_restarting,);

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

fn setup(mode: Mode, inputs: usize) -> ClientFixture {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.create_topic("invoices", 1);
    let producer = fixture.log.producer().open().unwrap();
    for _ in 0..inputs {
        let _ = producer.send("orders", Record::new("placed")).unwrap();
    }
    producer.close().unwrap();
    fixture
}

fn open_producer(fixture: &ClientFixture) -> TransactionalProducer {
    fixture.log.transactional_producer("billing").open().unwrap()
}

/// Lets time pass in steps that nobody takes for a pause.
fn run_for(fixture: &ClientFixture, duration: Duration) {
    for _ in 0..duration.as_millis() / 200 {
        fixture.advance(SECOND / 5);
    }
}

fn visible_invoices(fixture: &ClientFixture) -> Vec<String> {
    fixture.tick();
    let mut reader = fixture.log.reader().topics(["invoices"]).open().unwrap();
    fixture.drain_values(&mut reader)
}

fn send_outside_transaction(fixture: &ClientFixture) {
    fixture.log.producer().open().unwrap().send("invoices", Record::new("later")).unwrap().wait().unwrap();
}

/// Runs one turn of the exactly-once loop, whose handler takes `time` for each record after it has written its output.
fn process(
    fixture: &ClientFixture,
    consumer: ConsumerBuilder,
    producer: &mut TransactionalProducer,
    time: Duration,
) -> Result<()> {
    let mut consumer = consumer.open()?;
    let mut transaction = consumer.begin_transaction(producer)?;
    for order in &fixture.poll(&mut transaction)? {
        transaction.send("invoices", Record::from(order))?.wait()?;
        run_for(fixture, time);
    }
    transaction.commit()?;
    run_for(fixture, SECOND);
    Ok(())
}

#[cfg(feature = "slow-tests")]
fn slow_loop_with_a_backlog_advances(mode: Mode) {
    let fixture = setup(mode, 500);
    process(&fixture, fixture.member("orders"), &mut open_producer(&fixture), SECOND / 5).unwrap();
    assert_eq!(visible_invoices(&fixture).len(), 500);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn transaction_gets_a_raised_poll_interval() {
    let fixture = setup(Mode::Local, 1);
    let mut producer = open_producer(&fixture);
    // The interval exceeds the 15 minutes to which `transaction_timeout` is limited.
    let consumer = || fixture.member("orders").max_poll_interval(20 * MINUTE);
    let mut stuck = consumer().open().unwrap();
    let transaction = stuck.begin_transaction(&mut producer).unwrap();
    transaction.send("invoices", Record::new("stuck")).unwrap().wait().unwrap();
    fixture.advance(20 * MINUTE);
    let error = transaction.commit().unwrap_err();
    assert!(matches!(error, Error::TransactionTimedOut { timeout, .. } if timeout == 20 * MINUTE), "{error}");
    stuck.close().unwrap();

    process(&fixture, consumer(), &mut producer, 19 * MINUTE).unwrap();
    assert_eq!(visible_invoices(&fixture), ["placed"]);
}

#[test]
fn unlimited_poll_interval_of_a_manual_consumer_is_accepted() {
    let fixture = setup(Mode::Local, 1);
    let consumer = fixture.log.consumer("g").assign([("orders", 0)]).max_poll_interval(Duration::MAX);
    process(&fixture, consumer, &mut open_producer(&fixture), 6 * MINUTE).unwrap();
}

#[test]
fn configured_timeout_overrides_the_poll_interval() {
    let fixture = setup(Mode::Local, 1);
    let mut producer = fixture.log.transactional_producer("billing").transaction_timeout(SECOND).open().unwrap();
    let consumer = fixture.member("orders").max_poll_interval(20 * MINUTE);
    let error = process(&fixture, consumer, &mut producer, 2 * SECOND).unwrap_err();
    assert!(matches!(error, Error::TransactionTimedOut { timeout: SECOND, .. }), "{error}");
}

#[test]
fn forgotten_transaction_ends_after_five_minutes() {
    let fixture = setup(Mode::Local, 0);
    let mut producer = open_producer(&fixture);
    let transaction = producer.begin().unwrap();
    transaction.send("invoices", Record::new("forgotten")).unwrap().wait().unwrap();
    std::mem::forget(transaction);
    send_outside_transaction(&fixture);
    // The lease holds although the log has not run in the meantime.
    fixture.advance(290 * SECOND);
    run_for(&fixture, 9 * SECOND);
    assert_eq!(visible_invoices(&fixture), [""; 0]);
    run_for(&fixture, 3 * SECOND);
    assert_eq!(visible_invoices(&fixture), ["later"]);
}

#[test]
fn transaction_of_a_killed_process_ends_when_the_log_is_reopened() {
    let fixture = setup(Mode::Local, 0);
    let mut producer = open_producer(&fixture);
    let transaction = producer.begin().unwrap();
    transaction.send("invoices", Record::new("lost")).unwrap().wait().unwrap();
    send_outside_transaction(&fixture);
    let fixture = fixture.kill_and_reopen();
    run_for(&fixture, SECOND);
    assert_eq!(visible_invoices(&fixture), ["later"]);
}

#[test]
fn leaked_transaction_ends_soon_after_its_producer() {
    let fixture = setup(Mode::Local, 0);
    let mut producer = open_producer(&fixture);
    let transaction = producer.begin().unwrap();
    transaction.send("invoices", Record::new("leaked")).unwrap().wait().unwrap();
    std::mem::forget(transaction);
    send_outside_transaction(&fixture);
    drop(producer);
    run_for(&fixture, 12 * SECOND);
    assert_eq!(visible_invoices(&fixture), ["later"]);
}

/// Each deploy has a new transactional id. An id that has expired gets another producer id when it is used again.
#[cfg(feature = "slow-tests")]
fn transactional_ids_expire_although_the_log_keeps_restarting(mode: Mode) {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let mut fixture = ClientFixture::new(mode);
    let (deploys, uptime) = if fixture.is_remote() { (12, 20 * MINUTE) } else { (360, SECOND) };
    let acquire = |fixture: &ClientFixture, day: usize| {
        fixture.log.transactional_producer(format!("billing-{day}")).open().unwrap().producer_id()
    };
    let mut producer_ids = Vec::new();
    for day in 0..deploys {
        fixture.clock.advance(DAY.saturating_sub(uptime));
        fixture = fixture.kill_and_reopen();
        producer_ids.push(acquire(&fixture, day));
        fixture.settle();
        fixture.advance(uptime);
    }
    let remaining: Vec<_> = (0..deploys).filter(|day| acquire(&fixture, *day) == producer_ids[*day]).collect();
    assert!((deploys - 7..deploys).all(|day| remaining.contains(&day)), "{remaining:?} remain");
    // A downtime counts only from the next run, and a coordinator can look for expired ids before it knows the time.
    assert!(remaining[0] >= deploys - 10, "{remaining:?} remain");
}
