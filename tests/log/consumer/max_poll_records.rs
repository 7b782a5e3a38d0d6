//! Tests that positions and commits cover only the records that a poll limited by `max_poll_records` has returned.
//!
//! *Unreturned* records have been fetched, but no poll has returned them yet.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use taffrail::consumer::ConsumerRecords;
use taffrail::types::Compression;
use taffrail::{Consumer, Error, Offset, Record};

use crate::support::clients::{ClientFixture, Mode, Poll, local_and_remote};
use crate::support::consumers::{OnePartition as _, RecordingListener, committed_offset};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    polls_split_and_span_batches,
    batch_is_decompressed_once,
    partitions_with_small_records_take_turns,
    new_record_does_not_wait_for_the_backlogs_of_other_partitions,
    commit_covers_only_returned_records,
    auto_commit_covers_only_returned_records,
    transaction_covers_only_returned_records,
    seek_discards_unreturned_records,
    seeking_after_every_poll_starves_no_partition,
    pause_withholds_unreturned_records,
    new_owner_continues_inside_the_batch,
    removed_member_returns_no_unreturned_records,
    recreated_topic_discards_unreturned_records,
    zero_is_rejected
);

/// Sends one batch of `count` records, each of which has its index as its value.
fn send_batch(fixture: &ClientFixture, partition: u32, count: u64, compression: Compression) {
    let producer = fixture.log.producer().linger(Duration::from_secs(60)).compression(compression).open().unwrap();
    for index in 0..count {
        let _ = producer.send("t", Record::new(&format!("{index:03}")).partition(partition)).unwrap();
    }
    producer.close().unwrap();
}

/// Creates the topic `t` with one batch of ten records in each partition.
fn setup(mode: Mode, partitions: u32) -> ClientFixture {
    let fixture = ClientFixture::with_topic(mode, "t", partitions);
    (0..partitions).for_each(|partition| send_batch(&fixture, partition, 10, Compression::None));
    fixture
}

fn member(fixture: &ClientFixture) -> Consumer {
    fixture.member("t").max_poll_records(3).open().unwrap()
}

/// Polls once, and asserts that the records have exactly the offsets in `expected`.
#[track_caller]
fn expect_poll(fixture: &ClientFixture, client: &mut dyn Poll, expected: Range<u64>) -> ConsumerRecords {
    let records = fixture.poll(client).unwrap();
    let expected: Vec<_> = expected.map(Offset).collect();
    assert_eq!(records.iter().map(|record| record.offset()).collect::<Vec<_>>(), expected);
    assert_eq!(records.clone().into_iter().map(|record| record.offset()).collect::<Vec<_>>(), expected);
    records
}

fn polls_split_and_span_batches(mode: Mode) {
    let fixture = setup(mode, 1);
    send_batch(&fixture, 0, 1, Compression::None);
    send_batch(&fixture, 0, 4, Compression::None);
    let mut reader = fixture.log.reader().topics(["t"]).max_poll_records(4).open().unwrap();
    for expected in [0..4, 4..8, 8..12, 12..15] {
        let records = expect_poll(&fixture, &mut reader, expected.clone());
        let position = reader.position(("t", 0)).unwrap();
        assert_eq!(
            (records.one_partition().next_offset(), position.offset),
            (Offset(expected.end), Offset(expected.end))
        );
        assert!(position.leader_epoch.is_some());
    }
    expect_poll(&fixture, &mut reader, 0..0);
    send_batch(&fixture, 0, 4, Compression::None);
    expect_poll(&fixture, &mut reader, 15..19);
}

/// If the batch is decompressed only once, the values of consecutive records are a few bytes apart in memory. The test
/// keeps the result of every poll alive, so that a second decompression could not reuse the same addresses.
fn batch_is_decompressed_once(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    send_batch(&fixture, 0, 60, if cfg!(feature = "lz4") { Compression::Lz4 } else { Compression::None });
    let mut reader = fixture.log.reader().topics(["t"]).max_poll_records(1).open().unwrap();
    let poll = |offset| {
        let records = expect_poll(&fixture, &mut reader, offset..offset + 1);
        reader.pause("t").unwrap();
        reader.resume("t").unwrap();
        records
    };
    let polls: Vec<_> = (0..60).map(poll).collect();
    let values: Vec<_> = polls.iter().flatten().map(|record| record.value_str().unwrap()).collect();
    assert_eq!((values[0], values[59]), ("000", "059"));
    for pair in values.windows(2) {
        assert!((3..20).contains(&pair[1].as_ptr().addr().wrapping_sub(pair[0].as_ptr().addr())), "{pair:?}");
    }
}

/// Polls `count` times, and returns the partitions from which there were records.
fn polled_partitions(fixture: &ClientFixture, client: &mut dyn Poll, count: usize) -> BTreeSet<u32> {
    let mut partitions = BTreeSet::new();
    for _ in 0..count {
        fixture.settle();
        partitions.extend(fixture.poll(client).unwrap().iter().map(|record| record.partition()));
    }
    partitions
}

/// One fetch has the records of a hundred polls.
fn partitions_with_small_records_take_turns(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 12);
    (0..12).for_each(|partition| send_batch(&fixture, partition, 300, Compression::None));
    assert_eq!(polled_partitions(&fixture, &mut member(&fixture), 14).len(), 12);
}

fn new_record_does_not_wait_for_the_backlogs_of_other_partitions(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode.without_tier(), "t", 6);
    (0..5).for_each(|partition| send_batch(&fixture, partition, 300, Compression::None));
    let mut consumer = member(&fixture);
    polled_partitions(&fixture, &mut consumer, 8);
    fixture.send("t", 5, 1);
    assert!(polled_partitions(&fixture, &mut consumer, 8).contains(&5));
}

fn commit_covers_only_returned_records(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut consumer = member(&fixture);
    expect_poll(&fixture, &mut consumer, 0..3);
    consumer.commit().unwrap();
    assert_eq!(committed_offset(&consumer, "t", 0), Some(3));
    expect_poll(&fixture, &mut consumer, 3..6);
    consumer.commit_with_callback(Result::unwrap);
    expect_poll(&fixture, &mut consumer, 6..9);
    consumer.close().unwrap();
    expect_poll(&fixture, &mut member(&fixture), 6..9);
}

fn auto_commit_covers_only_returned_records(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut consumer = fixture.member("t").max_poll_records(3).auto_commit(Duration::from_secs(1)).open().unwrap();
    expect_poll(&fixture, &mut consumer, 0..3);
    fixture.advance(Duration::from_secs(2));
    expect_poll(&fixture, &mut consumer, 3..6);
    fixture.settle();
    assert_eq!(committed_offset(&consumer, "t", 0), Some(3));
    expect_poll(&fixture, &mut consumer, 6..9);
    consumer.close().unwrap();
    expect_poll(&fixture, &mut member(&fixture), 6..9);
}

fn transaction_covers_only_returned_records(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut consumer = member(&fixture);
    let mut producer = fixture.log.transactional_producer("p").open().unwrap();
    for (expected, commits) in [(0..3, true), (3..6, false)] {
        let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
        expect_poll(&fixture, &mut transaction, expected);
        if commits { transaction.commit() } else { transaction.abort() }.unwrap();
        fixture.tick();
        assert_eq!(committed_offset(&consumer, "t", 0), Some(3));
    }
    expect_poll(&fixture, &mut consumer, 3..6);
}

fn seek_discards_unreturned_records(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut consumer = member(&fixture);
    expect_poll(&fixture, &mut consumer, 0..3);
    consumer.seek(("t", 0), Offset(5)).unwrap();
    expect_poll(&fixture, &mut consumer, 5..8);
    consumer.seek_to_beginning("t").unwrap();
    expect_poll(&fixture, &mut consumer, 0..3);
    consumer.seek_to_end("t").unwrap();
    expect_poll(&fixture, &mut consumer, 0..0);
}

fn seeking_after_every_poll_starves_no_partition(mode: Mode) {
    let fixture = setup(mode, 2);
    let mut consumer = member(&fixture);
    let first = expect_poll(&fixture, &mut consumer, 0..3).one_partition().partition();
    // Let the other partition's records arrive too.
    fixture.settle();
    consumer.seek(("t", first), Offset(1)).unwrap();
    assert_eq!(expect_poll(&fixture, &mut consumer, 0..3).one_partition().partition(), 1 - first);
}

fn pause_withholds_unreturned_records(mode: Mode) {
    let fixture = setup(mode, 2);
    let mut consumer = member(&fixture);
    let first = expect_poll(&fixture, &mut consumer, 0..3).one_partition().partition();
    consumer.pause(("t", first)).unwrap();
    let other = fixture.drain(&mut consumer);
    assert_eq!(other, (0..10).map(|offset| (format!("t-{}", 1 - first), offset)).collect::<Vec<_>>());
    assert_eq!(consumer.position(("t", first)).unwrap().offset, Offset(3));
    consumer.resume("t").unwrap();
    assert_eq!(expect_poll(&fixture, &mut consumer, 3..6).one_partition().partition(), first);
}

fn new_owner_continues_inside_the_batch(mode: Mode) {
    let fixture = setup(mode, 1);
    fixture.create_topic("other", 1);
    let listener = RecordingListener { should_commit: true, ..RecordingListener::default() };
    let mut first = fixture.member("t").max_poll_records(3).rebalance_listener(listener).open().unwrap();
    expect_poll(&fixture, &mut first, 0..3);
    first.subscribe(["other"]).unwrap();
    fixture.tick();
    fixture.advance(Duration::from_secs(1));
    let mut second = member(&fixture);
    let received = fixture.poll_for(&mut [&mut first, &mut second], 12);
    assert_eq!(received, [Vec::new(), (3..10).map(|offset| ("t-0".to_owned(), offset)).collect::<Vec<_>>()]);
}

fn removed_member_returns_no_unreturned_records(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut stalled = fixture.member("t").max_poll_records(3).max_poll_interval(Duration::from_secs(5)).open().unwrap();
    expect_poll(&fixture, &mut stalled, 0..3);
    let mut other = member(&fixture);
    assert_eq!(fixture.poll_for(&mut [&mut other], 20)[0].len(), 10);
    expect_poll(&fixture, &mut stalled, 0..0);
}

fn recreated_topic_discards_unreturned_records(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut reader = fixture.log.reader().topics(["t"]).max_poll_records(3).open().unwrap();
    expect_poll(&fixture, &mut reader, 0..3);
    fixture.log.delete_topic("t").unwrap();
    fixture.create_topic("t", 1);
    send_batch(&fixture, 0, 2, Compression::None);
    assert!(matches!(fixture.poll(&mut reader), Err(Error::UnknownTopic { .. })));
    expect_poll(&fixture, &mut reader, 0..2);
}

fn zero_is_rejected(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let consumer = fixture.member("t").max_poll_records(0).open().map(drop);
    for result in [consumer, fixture.log.reader().topics(["t"]).max_poll_records(0).open().map(drop)] {
        assert!(matches!(result, Err(Error::InvalidConfig { setting: "max_poll_records", .. })));
    }
}
