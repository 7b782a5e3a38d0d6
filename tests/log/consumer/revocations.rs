//! Tests that the commits before a revocation concern only the partitions that are leaving.

use std::time::Duration;

use taffrail::{Consumer, Offset, Record};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::{assigned_names, committed_offset};

local_and_remote!(
    revocation_finishes_while_other_partitions_are_committed,
    other_partitions_continue_during_revocation
);

/// Returns a consumer that has read one of the ten records of each of the topics `leaving` and `staying`. The group has
/// asked it to give up `leaving`, but it has not polled since.
fn begin_revocation(mode: Mode) -> (ClientFixture, Consumer) {
    let fixture = ClientFixture::new(mode);
    let builder = fixture.log.consumer("g").subscribe(["leaving", "staying"]).max_poll_records(1);
    let mut consumer = builder.auto_commit(Duration::from_secs(3600)).open().unwrap();
    let mut producer = fixture.log.producer().open().unwrap();
    for topic in ["leaving", "staying"] {
        fixture.create_topic(topic, 1);
    }
    fixture.poll_for(&mut [&mut consumer], 5);
    for topic in ["leaving", "staying"] {
        for _ in 0..10 {
            let _ = producer.send(topic, Record::new("v")).unwrap();
        }
        producer.flush().unwrap();
        assert_eq!(fixture.poll(&mut consumer).unwrap().iter().count(), 1);
        consumer.pause(topic).unwrap();
    }
    consumer.subscribe(["staying"]).unwrap();
    fixture.poll_for(&mut [], 5);
    (fixture, consumer)
}

fn revocation_finishes_while_other_partitions_are_committed(mode: Mode) {
    let (fixture, mut consumer) = begin_revocation(mode);
    for round in 0..5_000 {
        // Two commits keep the queue from running empty.
        for offset in [2 * round, 2 * round + 1] {
            consumer.seek(("staying", 0), Offset(offset)).unwrap();
            consumer.commit_with_callback(Result::unwrap);
        }
        consumer.try_poll().unwrap();
        if consumer.assignment().len() == 1 {
            break;
        }
        fixture.advance(Duration::from_millis(1));
    }
    assert_eq!(assigned_names(&consumer), ["staying-0"]);
    assert_eq!(committed_offset(&consumer, "leaving", 0), Some(1));
}

fn other_partitions_continue_during_revocation(mode: Mode) {
    let (fixture, mut consumer) = begin_revocation(mode);
    consumer.resume("leaving").unwrap();
    consumer.resume("staying").unwrap();
    // No time passes, so in a cluster the final commit stays in flight. Both topics have records in memory.
    for offset in 1..10 {
        let records = consumer.try_poll().unwrap();
        let received: Vec<_> = records.iter().map(|record| (record.topic().to_owned(), record.offset())).collect();
        assert_eq!(received, [("staying".to_owned(), Offset(offset))]);
    }
    assert_eq!(consumer.assignment().len(), if fixture.is_remote() { 2 } else { 1 });

    fixture.poll_for(&mut [&mut consumer], 5);
    assert_eq!(assigned_names(&consumer), ["staying-0"]);
    assert_eq!(committed_offset(&consumer, "leaving", 0), Some(1));
}
