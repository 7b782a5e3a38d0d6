//! Tests that a partition has one owner while the speed of a handler changes.

use std::sync::Arc;
use std::time::Duration;

use taffrail::{Consumer, ConsumerRecords, Error, Offset, Record};

use super::concurrent_handlers::{member, send};
use super::processing::committed;
use crate::support::clients::{ClientFixture, Mode, local_and_remote};

local_and_remote!(
    member_has_as_much_time_for_each_record_of_a_large_poll,
    removed_member_yields_no_further_record,
    processed_records_stay_readable,
    records_before_an_explicit_commit_are_not_withheld,
);

const SECOND: Duration = Duration::from_secs(1);

/// Lets time pass in steps that are too short to count as a pause of the process.
fn work_for(fixture: &ClientFixture, duration: Duration) {
    for _ in 0..duration.as_millis() / 500 {
        fixture.advance(SECOND / 2);
    }
}

/// Runs the README's loop with a handler that takes no time, and returns its first poll of at least `size` records.
fn grow_polls(fixture: &ClientFixture, consumer: &mut Consumer, size: usize) -> ConsumerRecords {
    if !fixture.is_remote() {
        // Polls grow only if their commits take time.
        let clock = Arc::clone(&fixture.clock);
        fixture.storage.fail_when(move |operation| {
            if operation.path.to_string_lossy().contains("__consumer_offsets") {
                clock.advance(Duration::from_millis(1));
            }
            None
        });
    }
    loop {
        let records = consumer.poll(10 * SECOND).unwrap();
        assert!(!records.is_empty(), "no poll had {size} records");
        if records.len() >= size {
            return records;
        }
        consumer.commit().unwrap();
    }
}

/// The handler takes nine tenths of the interval for every 500 records, while another member asks for a partition.
fn member_has_as_much_time_for_each_record_of_a_large_poll(mode: Mode) {
    const INTERVAL: Duration = Duration::from_secs(10);
    for copies_its_poll in [false, true] {
        let fixture = ClientFixture::with_topic(mode.without_tier(), "t", 2);
        (0..2).for_each(|partition| send(&fixture, partition, &"-".repeat(4_000)));
        let mut first = fixture.member("t").max_poll_interval(INTERVAL).open().unwrap();
        let records = grow_polls(&fixture, &mut first, 2_000);
        let member_id = first.member_id();
        let mut second = member(&fixture);
        let mut processed = 0;
        let mut handle = |_| {
            if processed % 500 == 0 {
                assert!(fixture.poll(&mut second).unwrap().is_empty(), "the partition has two owners");
                work_for(&fixture, INTERVAL * 8 / 10);
            }
            processed += 1;
        };
        if copies_its_poll {
            records.iter().map(|record| record.offset()).collect::<Vec<_>>().into_iter().for_each(&mut handle);
        } else {
            records.iter().map(|record| record.offset()).for_each(&mut handle);
        }
        assert_eq!(processed, records.len());
        first.commit().unwrap();
        fixture.poll_for(&mut [&mut first, &mut second], 3);
        assert_eq!((first.member_id(), second.assignment().len()), (member_id, 1));
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn hung_handler_loses_its_partitions_within_an_hour() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    send(&fixture, 0, &"-".repeat(40_000));
    let mut hung = member(&fixture);
    let largest = grow_polls(&fixture, &mut hung, 5_000).len();
    work_for(&fixture, SECOND * u32::try_from(largest / 500 * 300 - 5).unwrap());
    assert!(hung.member_id().is_some(), "a poll of {largest} records had too little time");
    assert!(largest < 6_000, "{largest}");
    work_for(&fixture, 10 * SECOND);
    assert_eq!(hung.member_id(), None);
}

fn removed_member_yields_no_further_record(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    send(&fixture, 0, "abcd");
    let mut slow = fixture.member("t").max_poll_interval(5 * SECOND).open().unwrap();
    let records = fixture.poll(&mut slow).unwrap();
    let mut borrowed = records.iter();
    let mut owned = records.clone().into_iter();
    assert!(borrowed.next().is_some() && owned.next().is_some());
    let mut visited = 0;
    records.iter().for_each(|_| {
        visited += 1;
        work_for(&fixture, 6 * SECOND);
    });
    assert_eq!(visited, 1);
    assert!(borrowed.next().is_none() && owned.next().is_none());
    // An application that stores this offset with its output must not skip the records that it never saw.
    assert_eq!(records.partitions()[0].next_offset(), Offset(1));
    assert!(matches!(slow.commit(), Err(Error::UnknownMemberId { .. })));

    assert_eq!(fixture.poll_for(&mut [&mut slow], 5)[0].len(), 4);
    assert_eq!(records.iter().count(), 0, "the member has rejoined, but the records are from before");
}

fn processed_records_stay_readable(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let mut consumer = fixture.member("t").max_poll_interval(5 * SECOND).open().unwrap();
    send(&fixture, 0, "ab");
    let committed_poll = fixture.poll(&mut consumer).unwrap();
    consumer.commit().unwrap();
    work_for(&fixture, 6 * SECOND);
    assert_eq!(committed_poll.iter().count(), 2);

    fixture.poll_for(&mut [&mut consumer], 2);
    send(&fixture, 0, "abc");
    let last_poll = fixture.poll(&mut consumer).unwrap();
    consumer.close().unwrap();
    assert_eq!(last_poll.iter().count(), 3);
}

/// Nobody else would process these records.
fn records_before_an_explicit_commit_are_not_withheld(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    send(&fixture, 0, "abcde");
    let mut consumer = fixture.member("t").max_poll_interval(5 * SECOND).open().unwrap();
    let records = fixture.poll(&mut consumer).unwrap();
    consumer.commit_offsets([(("t", 0), Offset(3))]).unwrap();
    work_for(&fixture, 6 * SECOND);
    assert_eq!(records.iter().map(|record| record.offset().0).collect::<Vec<_>>(), [0, 1, 2]);
}

/// The process is paused for longer than its session, so it cannot know that it is still a member.
#[test]
fn records_that_an_expired_lease_has_withheld_are_returned_later() {
    let fixture = ClientFixture::with_topic(Mode::Remote { seed: 0 }, "t", 2);
    (0..2).for_each(|partition| send(&fixture, partition, "abc"));
    let mut consumer = member(&fixture);
    consumer.pause("t").unwrap();
    fixture.settle();
    consumer.resume("t").unwrap();
    let mut processed = Vec::new();
    for record in &fixture.poll_in_order(&mut consumer).unwrap() {
        processed.push((format!("t-{}", record.partition()), record.offset().0));
        fixture.clock.advance(60 * SECOND);
    }
    assert_eq!(processed.len(), 1);
    consumer.commit().unwrap();
    assert_eq!(committed(&fixture).iter().sum::<u64>(), 1);
    processed.extend(fixture.poll_for(&mut [&mut consumer], 3).remove(0));
    processed.sort();
    let expected: Vec<_> = (0..6).map(|number| (format!("t-{}", number / 3), number % 3)).collect();
    assert_eq!(processed, expected);
}

#[test]
fn transaction_whose_input_was_withheld_aborts() {
    let fixture = ClientFixture::with_topic(Mode::Remote { seed: 0 }, "t", 1);
    fixture.create_topic("output", 1);
    send(&fixture, 0, "abc");
    let mut consumer = member(&fixture);
    let mut producer = fixture.log.transactional_producer("p").open().unwrap();
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    for _ in &transaction.poll(10 * SECOND).unwrap() {
        transaction.send("output", Record::new("v")).unwrap();
        fixture.clock.advance(60 * SECOND);
    }
    assert!(matches!(transaction.commit(), Err(Error::UnknownMemberId { .. })));
    assert_eq!(fixture.poll_for(&mut [&mut consumer], 3)[0].len(), 3);
}
