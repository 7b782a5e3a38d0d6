//! Tests rejected sends, and how a failed append is reported.
//!
//! `Fixture::unsynced(mode, n)` creates the topic `orders` with `n` partitions and `Durability::Os`.

use std::time::Duration;

use taffrail::config::CleanupPolicy;
use taffrail::producer::Delivery;
use taffrail::storage::Fault;
use taffrail::{Acks, Error, ErrorKind, Producer, Record, Timestamp};

use super::fixture::{DELIVERY_TIMEOUT, Fixture, HOUR, batch_size, unsynced_config};
use crate::support::clients::{Mode, local_and_remote};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    send_enforces_exact_topic_limits,
    failed_append_of_a_full_batch_does_not_fail_the_next_send,
    acks_none_reports_failure_only_to_delivery,
    every_clone_learns_of_its_own_failure,
    clone_that_only_flushes_reports_the_failure_of_its_original,
    clone_that_only_flushes_names_the_remedy_for_an_old_failure,
    each_thread_learns_of_its_failure_however_it_shares_the_producer,
    flush_from_another_thread_fails_until_the_handle_sends_again,
    later_send_through_another_handle_does_not_hide_a_failure,
    reported_failure_does_not_fail_later_records
);

fn send(producer: &Producer, value: &str) -> Delivery {
    producer.send("orders", Record::new(value)).unwrap()
}

fn send_enforces_exact_topic_limits(mode: Mode) {
    let value = "v".repeat(500);
    let record = || Record::new(&value).key("k");
    let config = unsynced_config()
        .cleanup_policy(CleanupPolicy::Compact)
        .max_timestamp_after(Some(Duration::from_secs(60)))
        .max_message_bytes(batch_size(&record(), 1).try_into().unwrap());
    let fixture = Fixture::new(mode, 1, config);
    let mut producer = fixture.lingering_producer();
    let latest = fixture.now().0 + 60_000;
    let error = |record| producer.send("orders", record).unwrap_err();
    assert!(matches!(error(record().timestamp(Timestamp(latest + 1))), Error::InvalidTimestamp { .. }));
    assert!(matches!(error(record().key("kk")), Error::BatchTooLarge { .. }));
    assert!(matches!(error(Record::new("a")), Error::NullKey { .. }));
    let _ = producer.send("orders", record().timestamp(Timestamp(latest))).unwrap();
    producer.flush().unwrap();
    assert_eq!(fixture.record_counts(), [1]);
}

fn failed_append_of_a_full_batch_does_not_fail_the_next_send(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let producer = fixture.builder().batch_size(200).linger(HOUR).open().unwrap();
    let value = "v".repeat(100);
    let storages = fixture.replica_storages("orders", 0);
    for storage in &storages {
        storage.fail_from(storage.operation_count(), Fault::NoSpace);
    }
    let failed = send(&producer, &value);
    let next = send(&producer, &value);
    if fixture.is_remote() {
        fixture.settle();
        fixture.advance(DELIVERY_TIMEOUT);
    }
    fixture.assert_disk_full(&failed.try_wait().unwrap().unwrap_err());
    for storage in &storages {
        storage.clear_faults();
    }
    assert_eq!(next.wait().unwrap().offset.0, 0);
}

fn acks_none_reports_failure_only_to_delivery(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let mut producer = fixture.builder().acks(Acks::None).linger(HOUR).open().unwrap();
    let delivery = send(&producer, "a");
    for storage in fixture.replica_storages("orders", 0) {
        storage.set_disk_full();
    }
    producer.flush().unwrap();
    fixture.assert_disk_full(&delivery.wait().expect_err("the delivery should report the failure"));
    producer.close().unwrap();
}

/// Calls `write` while the disks of the topic's only partition are full.
fn with_full_disks(fixture: &Fixture, write: impl FnOnce()) {
    let storages = fixture.replica_storages("orders", 0);
    for storage in &storages {
        storage.fail_from(storage.operation_count(), Fault::NoSpace);
    }
    write();
    for storage in &storages {
        storage.clear_faults();
    }
}

fn every_clone_learns_of_its_own_failure(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let mut first = fixture.lingering_producer();
    let [mut flushed, mut timed, closed] = [(); 3].map(|()| first.clone());
    with_full_disks(&fixture, || {
        let _deliveries = [&first, &flushed, &timed, &closed].map(|producer| send(producer, "lost"));
        first.flush().unwrap_err();
    });
    // A later success does not hide the failure.
    send(&flushed, "stored").wait().unwrap();
    flushed.flush().unwrap_err();
    timed.flush_timeout(HOUR).unwrap().unwrap_err();
    closed.close().unwrap_err();
    for mut producer in [first, flushed, timed] {
        producer.flush().expect_err("the records are still lost");
        let _delivery = send(&producer, "stored");
        producer.flush().unwrap();
        producer.flush().unwrap();
    }
}

fn clone_that_only_flushes_reports_the_failure_of_its_original(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let shared = fixture.lingering_producer();
    with_full_disks(&fixture, || {
        let _delivery = send(&shared, "lost");
        shared.clone().flush().unwrap_err();
    });
    shared.clone().flush().unwrap_err();
    let passed_on = shared.clone();
    passed_on.clone().flush().unwrap_err();
}

fn clone_that_only_flushes_names_the_remedy_for_an_old_failure(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let shared = fixture.lingering_producer();
    with_full_disks(&fixture, || {
        let _delivery = send(&shared, "lost");
        let error = shared.clone().flush().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    });
    let _delivery = send(&shared, "stored");
    let errors = [shared.clone().flush(), shared.clone().flush_timeout(HOUR).unwrap(), shared.clone().close()];
    for error in errors.map(Result::unwrap_err) {
        assert_eq!(error.kind(), ErrorKind::NonRetriable, "{error}");
        assert!(error.to_string().contains("send through the clone"), "{error}");
    }
    let mut own = shared.clone();
    let _delivery = send(&own, "stored");
    own.flush().unwrap();
}

fn each_thread_learns_of_its_failure_however_it_shares_the_producer(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let mut locked = fixture.lingering_producer();
    let cloned = fixture.lingering_producer();
    with_full_disks(&fixture, || {
        let _deliveries = [send(&locked, "lost"), send(&cloned.clone(), "lost")];
        std::thread::scope(|scope| {
            scope.spawn(|| [locked.flush().unwrap_err(), cloned.clone().flush().unwrap_err()]);
        });
    });
    locked.flush().unwrap_err();
    cloned.clone().flush().unwrap_err();

    let _deliveries = [send(&locked, "stored"), send(&cloned.clone(), "stored")];
    locked.flush().unwrap();
    cloned.clone().flush().unwrap();
}

fn flush_on_another_thread(producer: &mut Producer) -> taffrail::Result<()> {
    std::thread::scope(|scope| scope.spawn(|| producer.flush()).join().unwrap())
}

fn flush_from_another_thread_fails_until_the_handle_sends_again(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let mut locked = fixture.lingering_producer();
    with_full_disks(&fixture, || {
        let _deliveries = [(); 3].map(|()| send(&locked, "lost"));
        flush_on_another_thread(&mut locked).unwrap_err();
    });
    for _ in 0..2 {
        locked.send("orders", Record::new(&vec![0; 2 << 20])).expect_err("the record is too large");
        let error = flush_on_another_thread(&mut locked).unwrap_err();
        assert!(error.is_disk_full(), "{error}");
        assert_eq!(error.kind(), ErrorKind::NonRetriable, "{error}");
        assert!(error.to_string().contains("send the records again"), "{error}");
    }
    let _delivery = send(&locked, "stored");
    flush_on_another_thread(&mut locked).unwrap();
}

fn later_send_through_another_handle_does_not_hide_a_failure(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let mut locked = fixture.lingering_producer();
    let mut parent = fixture.lingering_producer();
    with_full_disks(&fixture, || {
        let _deliveries = [send(&locked, "lost"), send(&parent.clone(), "lost")];
        flush_on_another_thread(&mut locked).unwrap_err();
        flush_on_another_thread(&mut parent.clone()).unwrap_err();
    });
    let _deliveries = [send(&locked.clone(), "stored"), send(&locked, "stored"), send(&parent, "stored")];
    locked.flush().unwrap_err();
    parent.flush().unwrap_err();
}

fn reported_failure_does_not_fail_later_records(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let shared = fixture.lingering_producer();
    let idle = shared.clone();
    with_full_disks(&fixture, || {
        let _delivery = send(&shared, "lost");
        shared.clone().flush().unwrap_err();
    });
    for mut producer in [idle, shared.clone()] {
        let _delivery = send(&producer, "stored");
        producer.flush().unwrap();
    }
}

/// This test fails to compile if a statement that looks finished gets no warning, or one in a transaction gets one.
#[test]
#[deny(unused_must_use, unfulfilled_lint_expectations)]
fn ignored_delivery_is_a_warning_except_in_a_transaction() -> taffrail::Result<()> {
    let fixture = Fixture::unsynced(Mode::Local, 1);
    let mut appender = fixture.log.appender(("orders", 0)).open()?;
    let producer = fixture.lingering_producer();
    #[expect(unused_must_use)]
    appender.append(&[Record::new("a")])?;
    #[expect(unused_must_use)]
    producer.send("orders", Record::new("b"))?;
    #[expect(unused_must_use)]
    producer.try_send("orders", Record::new("c"))?;

    let mut transactional = fixture.log.transactional_producer("id").open()?;
    let transaction = transactional.begin()?;
    transaction.send("orders", Record::new("d"))?;
    transaction.commit()
}
