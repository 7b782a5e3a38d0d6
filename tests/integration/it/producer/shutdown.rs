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
        producer.send("orders", Record::new("a").partition(partition)).unwrap();
    }
    producer.close().unwrap();
    assert!(partitions.iter().all(|partition| partition.synced_offset().0 == 1));
}

fn close_reports_failure(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let producer = fixture.lingering_producer();
    producer.send("orders", Record::new("a")).unwrap();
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
