//! Tests pending records when the producer is dropped, closed or killed.
//!
//! `Fixture::unsynced(mode, n)` creates the topic `orders` with `n` partitions and `Durability::Os`.

use taffrail::storage::{Fault, OperationKind};
use taffrail::{Acks, Record};

use super::fixture::{Fixture, synced_config};
use crate::support::clients::{ClientFixture, Mode, local_and_remote};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(dropping_delivery_does_not_cancel_send, close_waits_until_durable, close_reports_failure);

fn dropping_delivery_does_not_cancel_send(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let producer = fixture.lingering_producer();
    let delivery = producer.send("orders", Record::new("a")).unwrap();
    drop(delivery);
    drop(producer);
    assert_eq!(fixture.values(0), ["a"]);
}

fn close_waits_until_durable(mode: Mode) {
    let fixture = Fixture::new(mode, 3, synced_config());
    let partitions = fixture.partitions("orders");
    let producer = fixture.lingering_producer();
    for partition in 0..3 {
        let _ = producer.send("orders", Record::new("a").partition(partition)).unwrap();
    }
    producer.close().unwrap();
    assert!(partitions.iter().all(|partition| partition.synced_offset().0 == 1));
}

fn close_reports_failure(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let producer = fixture.lingering_producer();
    let _ = producer.send("orders", Record::new("a")).unwrap();
    for storage in fixture.replica_storages("orders", 0) {
        storage.fail_when(|operation| (operation.kind == OperationKind::Write).then_some(Fault::NoSpace));
    }
    let error = producer.close().unwrap_err();
    assert_eq!(error.kind(), taffrail::ErrorKind::OutcomeUnknown, "{error}");
    match &error {
        taffrail::Error::FlushIncomplete { cause, .. } => fixture.assert_disk_full(cause),
        // The batch itself is in doubt.
        _ => fixture.assert_disk_full(&error),
    }
}

#[test]
fn record_acknowledged_by_the_leader_survives_a_kill() {
    let fixture = ClientFixture::with_topic(Mode::Local, "orders", 1);
    let producer = fixture.log.producer().acks(Acks::Leader).open().unwrap();
    producer.send("orders", Record::new("a")).unwrap().wait().unwrap();
    let fixture = fixture.kill_and_reopen();
    let mut reader = fixture.log.reader().topics(["orders"]).open().unwrap();
    assert_eq!(fixture.drain_values(&mut reader), ["a"]);
}

#[test]
fn closing_the_log_reports_a_failure_that_nobody_has_seen() {
    for is_seen in [false, true] {
        let fixture = ClientFixture::with_topic(Mode::Local, "orders", 1);
        let mut appender = fixture.log.appender(("orders", 0)).open().unwrap();
        fixture.log.appender(("orders", 0)).open().unwrap();
        let delivery = appender.append(&[Record::new("a")]).unwrap();
        drop(appender);
        if is_seen {
            delivery.wait().unwrap_err();
        }
        assert_eq!(fixture.log.clone().close().is_ok(), is_seen);
    }
}

#[test]
fn closing_the_log_reports_a_batch_that_it_cannot_append() {
    let fixture = Fixture::unsynced(Mode::Local, 1);
    let producer = fixture.lingering_producer();
    let _ = producer.send("orders", Record::new(&"v".repeat(2000))).unwrap();
    let config = fixture.log.describe_topic("orders").unwrap().config;
    fixture.log.set_topic_config("orders", config.max_message_bytes(1024)).unwrap();
    // Every clone learns of the failure, not only the one that closes the log.
    for log in [fixture.log.clone(), fixture.log.clone()] {
        let error = log.close().unwrap_err();
        assert!(matches!(error, taffrail::Error::FlushIncomplete { .. }), "{error}");
    }
}
