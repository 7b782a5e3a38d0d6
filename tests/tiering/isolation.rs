//! Partitions whose requests fail or hang do not stop the uploads of the others.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use taffrail::tiering::StoreFault;
use taffrail::{Log, Offset, Record};

use crate::fixture::{Fixture, TOPIC, append, tiered_topic};
use crate::support::wait_until;

/// Creates [`TOPIC`] and the topic `faulty`. Returns the prefix of the latter.
fn create_topics(fixture: &Fixture, log: &Log, faulty_partitions: u32) -> String {
    log.create_topic(TOPIC, tiered_topic()).unwrap();
    log.create_topic("faulty", tiered_topic().partitions(faulty_partitions)).unwrap();
    log.upload(Duration::from_secs(60)).unwrap();
    let listed = fixture.listing().partitions.into_iter().find(|listed| listed.name.topic == "faulty").unwrap();
    listed.key.split_once('/').unwrap().0.to_owned()
}

/// Appends six objects' worth of records to each partition of `faulty`.
fn fill_faulty(log: &Log, partitions: u32) {
    let producer = log.producer().open().unwrap();
    for index in 0..partitions * 12 {
        producer.send("faulty", Record::new(&[0; 500]).partition(index % partitions)).unwrap().wait().unwrap();
    }
}

fn has_uploaded(log: &Log, topic: &str, partitions: u32, end: u64) -> bool {
    (0..partitions).all(|index| log.partition((topic, index)).unwrap().tiered_offset() == Some(Offset(end)))
}

#[test]
fn failing_prefixes_do_not_stop_other_uploads() {
    for (partitions, fault) in [(1, StoreFault::Fail(ErrorKind::ResourceBusy)), (9, StoreFault::LoseReply)] {
        let fixture = Fixture::new();
        let log = fixture.builder("/log").open().unwrap();
        let prefix = create_topics(&fixture, &log, partitions);
        fixture.store.intercept(move |request| request.key.starts_with(&prefix).then_some(fault));
        fill_faulty(&log, partitions);
        fixture.run(&log, 20);
        append(&log, 0..100);
        fixture.run(&log, 4);
        assert!(has_uploaded(&log, TOPIC, 1, 100));

        fixture.store.intercept(|_| None);
        fixture.run(&log, 15);
        assert!(has_uploaded(&log, "faulty", partitions, 12));
        assert_eq!(fixture.store.keys(), fixture.listing().keys);
    }
}

#[test]
fn hanging_prefixes_do_not_stop_other_uploads() {
    for (partitions, suffix) in [(1, "data"), (6, "data"), (6, "manifest")] {
        let fixture = Fixture::new();
        let log = fixture.builder("/log").background_threads(true).open().unwrap();
        let prefix = create_topics(&fixture, &log, partitions);
        let run_until = |description, condition: &dyn Fn() -> bool| {
            wait_until(description, || {
                fixture.clock.advance(Duration::from_millis(250));
                log.tick();
                condition()
            });
        };
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write();
        let shared_gate = Arc::clone(&gate);
        let (sender, hung) = crossbeam_channel::unbounded();
        fixture.store.intercept(move |request| {
            if request.key.starts_with(&prefix) && request.key.ends_with(suffix) {
                sender.send(()).ok()?;
                drop(shared_gate.read());
            }
            None
        });
        fill_faulty(&log, partitions);
        run_until("four requests hang", &|| hung.len() >= 4);
        append(&log, 0..100);
        run_until("the other topic is uploaded", &|| has_uploaded(&log, TOPIC, 1, 100));
        drop(closed);
        run_until("everything is uploaded", &|| has_uploaded(&log, "faulty", partitions, 12));
    }
}
