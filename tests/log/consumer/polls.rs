//! Tests which records and errors one poll returns, when several partitions have some.

use std::time::Duration;

use taffrail::clock::Clock as _;
use taffrail::consumer::ConsumerRecords;
use taffrail::{Consumer, Error, Offset, Record};

use crate::support::clients::{ClientFixture, Mode, Poll, local_and_remote};
use crate::support::consumers::committed_offset;

local_and_remote!(
    poll_returns_all_ready_partitions,
    partitions_take_further_turns_until_the_record_limit,
    byte_limit_covers_all_partitions,
    error_loses_no_record_of_the_partitions_before_it,
    error_is_reported_while_other_partitions_stay_busy,
    group_with_many_slow_jobs_advances,
    repeated_error_is_paced_while_other_partitions_continue,
);

const LONG: Duration = Duration::from_secs(10);

/// Sends `count` records of `bytes` each, in as few batches as the producer's defaults allow.
fn send_many(fixture: &ClientFixture, partition: u32, count: usize, bytes: usize) {
    let producer = fixture.log.producer().linger(Duration::from_secs(60)).open().unwrap();
    for _ in 0..count {
        let _ = producer.send("t", Record::new(vec![0; bytes]).partition(partition)).unwrap();
    }
    producer.close().unwrap();
}

/// Returns the offsets of each partition, sorted by partition.
fn by_partition(records: &ConsumerRecords) -> Vec<(u32, Vec<u64>)> {
    let mut partitions = Vec::new();
    for partition in records.partitions() {
        let offsets: Vec<_> = partition.iter().map(|record| record.offset().0).collect();
        assert_eq!(Some(partition.next_offset().0 - 1), offsets.last().copied());
        partitions.push((partition.partition(), offsets));
    }
    partitions.sort();
    partitions
}

fn poll_returns_all_ready_partitions(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 6);
    for partition in [0, 2, 3, 5] {
        send_many(&fixture, partition, 2, 1);
    }
    let mut consumer = fixture.log.consumer("g").assign((0..6).map(|partition| ("t", partition))).open().unwrap();
    for partition in 0..6 {
        consumer.seek(("t", partition), Offset(0)).unwrap();
    }
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    for client in [&mut consumer as &mut dyn Poll, &mut reader] {
        let records = fixture.poll_in_order(client).unwrap();
        assert_eq!(by_partition(&records), [0, 2, 3, 5].map(|partition| (partition, vec![0, 1])));
        assert_eq!(records.len(), 8);
    }
}

fn partitions_take_further_turns_until_the_record_limit(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 3);
    for (partition, count) in [(0, 9), (1, 1), (2, 9)] {
        fixture.send("t", partition, count);
    }
    // Each turn reads one batch, which has one record.
    let builder = fixture.member("t").set("max.partition.fetch.bytes", "1").unwrap();
    let mut consumer = builder.max_poll_records(7).open().unwrap();
    let records = fixture.poll(&mut consumer).unwrap();
    if mode == Mode::Local {
        assert_eq!(by_partition(&records), [(0, vec![0, 1, 2]), (1, vec![0]), (2, vec![0, 1, 2])]);
    }
    assert!(records.len() <= 7);
    assert_eq!(records.len() + fixture.drain(&mut consumer).len(), 19);
}

fn byte_limit_covers_all_partitions(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 5);
    for partition in 0..5 {
        send_many(&fixture, partition, 1, 1_000);
    }
    let mut reader = fixture.log.reader().topics(["t"]).max_bytes(2_500).open().unwrap();
    for expected in [vec![0, 1], vec![2, 3], vec![4]] {
        let records = fixture.poll_in_order(&mut reader).unwrap();
        assert_eq!(records.iter().map(|record| record.partition()).collect::<Vec<_>>(), expected);
    }
}

fn error_loses_no_record_of_the_partitions_before_it(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 4);
    for partition in 0..4 {
        send_many(&fixture, partition, 2, 1);
    }
    fixture.log.delete_records(("t", 2), Offset(1)).unwrap();
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    reader.seek(("t", 2), Offset(0)).unwrap();

    assert_eq!(by_partition(&fixture.poll_in_order(&mut reader).unwrap()), [(0, vec![0, 1]), (1, vec![0, 1])]);
    assert_eq!(reader.last_error_partition(), None);
    assert!(matches!(reader.try_poll(), Err(Error::OffsetOutOfRange { .. })));
    assert_eq!(reader.last_error_partition(), Some(&("t", 2).into()));
    assert_eq!(by_partition(&fixture.poll_in_order(&mut reader).unwrap()), [(3, vec![0, 1])]);
}

fn error_is_reported_while_other_partitions_stay_busy(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 2);
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    reader.seek(("t", 1), Offset(99)).unwrap();
    let is_reported = (0..8).any(|_| {
        fixture.send("t", 0, 1);
        fixture.settle();
        reader.try_poll().is_err()
    });
    assert!(is_reported);
}

/// All of the jobs fit in one fetch, but they take longer than the five minutes that a group allows between polls.
fn group_with_many_slow_jobs_advances(mode: Mode) {
    const JOB_TIME: Duration = Duration::from_millis(100);
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    send_many(&fixture, 0, 3_100, 1);
    let mut consumer = fixture.member("t").open().unwrap();
    let records = fixture.poll(&mut consumer).unwrap();
    // Heartbeats continue while the jobs run.
    for _ in 0..records.len().div_ceil(100) {
        fixture.advance(100 * JOB_TIME);
    }
    consumer.commit().unwrap();
    assert_eq!(committed_offset(&consumer, "t", 0), Some(500));
}

/// Polls like a loop that only logs its errors. Returns the last error, and the whole seconds that the polls took.
fn ignore_errors(fixture: &ClientFixture, consumer: &mut Consumer, polls: usize) -> (Error, u64) {
    let started_at = fixture.clock.monotonic();
    let mut errors: Vec<_> = (0..polls).map(|_| consumer.poll(LONG).unwrap_err()).collect();
    (errors.pop().unwrap(), fixture.clock.monotonic().since(started_at).as_secs())
}

fn repeated_error_is_paced_while_other_partitions_continue(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode.without_tier(), "t", 3);
    let mut consumer = fixture.log.consumer("g").assign([("t", 0), ("t", 1), ("t", 2)]).open().unwrap();
    for partition in [0, 1] {
        fixture.send("t", partition, 2);
        fixture.log.delete_records(("t", partition), Offset(1)).unwrap();
        consumer.seek(("t", partition), Offset(0)).unwrap();
    }
    // Each of the two partitions reports its error at once, and then every second.
    let (error, seconds) = ignore_errors(&fixture, &mut consumer, 8);
    assert!((3..5).contains(&seconds), "{seconds}");
    assert!(error.to_string().contains("`seek`, or set `offset_reset_policy`"), "{error}");

    fixture.send("t", 2, 1);
    assert_eq!(by_partition(&consumer.poll(LONG).unwrap()), [(2, vec![0])]);
    // A poll that cannot wait must not look as if it had reached the end.
    fixture.settle();
    assert!(consumer.poll(Duration::ZERO).is_err());
    consumer.pause(("t", 1)).unwrap();
    consumer.seek(("t", 0), Offset(1)).unwrap();
    assert_eq!(by_partition(&consumer.poll(LONG / 20).unwrap()), [(0, vec![1])]);
}

#[test]
fn repeated_error_of_the_whole_consumer_is_paced() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    // The consumer's overdue timers must not shorten the waits.
    let mut consumer = fixture.member("t").auto_commit(Duration::ZERO).open().unwrap();
    fixture.join(&mut consumer).unwrap();
    consumer.seek_to_committed("t").unwrap();
    fixture.log.clone().close().unwrap();
    let (error, seconds) = ignore_errors(&fixture, &mut consumer, 31);
    assert!(matches!(error, Error::Closed { .. }), "{error}");
    assert_eq!(seconds, 3);
}
