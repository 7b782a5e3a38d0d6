//! Tests round-robin fetching, per-partition errors and isolation levels.
//!
//! `append(fixture, topic, partition, count)` writes one batch of `count` records. `poll_once` returns the topic,
//! partition and record offsets of one poll.
//!
//! `fixture.drain(reader)` polls until no records are left, and returns the partition name and offset of each record.

use taffrail::consumer::{OffsetResetPolicy, PartitionSelector};
use taffrail::types::IsolationLevel;
use taffrail::{Acks, Error, Log, Offset, Record, Timestamp, TopicConfig};

use super::{append, begin_with_records, create_topic, offsets, poll_once};
use crate::support::WATCHDOG;
use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::OnePartition as _;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    busy_partition_does_not_starve_others,
    fetches_in_round_robin_order,
    partition_error_repeats_without_blocking_others,
    applies_offset_reset_policy,
    corrupt_batch_fails_until_skipped_by_seek,
    paused_partitions_are_not_fetched,
    skips_aborted_records_within_one_poll,
    poll_fetches_after_an_offset_reset_even_if_its_timeout_has_expired,
    read_committed_stops_at_open_transaction
);

fn is_out_of_range(error: &Error, requested: u64, start: u64, end: u64) -> bool {
    let expected = (Offset(requested), Offset(start), Offset(end));
    matches!(error, Error::OffsetOutOfRange { requested, log_start_offset, log_end_offset, .. }
        if (*requested, *log_start_offset, *log_end_offset) == expected)
}

/// Returns the topic and partition index from a result of `poll_once`.
fn partition_of(records: Option<(String, u32, Vec<u64>)>) -> (String, u32) {
    let (topic, partition, _) = records.unwrap();
    (topic, partition)
}

fn busy_partition_does_not_starve_others(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "busy", 1);
    create_topic(&fixture, "quiet", 1);
    let mut reader = fixture.log.reader().topics(["busy", "quiet"]).max_bytes(1).open().unwrap();
    append(&fixture, "busy", 0, 1);
    append(&fixture, "busy", 0, 1);
    append(&fixture, "quiet", 0, 1);
    let mut order = Vec::new();
    for _ in 0..4 {
        order.push(partition_of(poll_once(&fixture, &mut reader).unwrap()).0);
        append(&fixture, "busy", 0, 1);
    }
    assert_eq!(order, ["busy", "quiet", "busy", "busy"]);
}

fn fetches_in_round_robin_order(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 3);
    for partition in 0..3 {
        (0..3).for_each(|_| append(&fixture, "t", partition, 2));
    }
    let mut reader = fixture.log.reader().topics(["t"]).max_bytes(1).open().unwrap();
    let order: Vec<_> = (0..9).map(|_| partition_of(poll_once(&fixture, &mut reader).unwrap()).1).collect();
    assert_eq!(order, [0, 1, 2, 0, 1, 2, 0, 1, 2]);
}

fn partition_error_repeats_without_blocking_others(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 3);
    for partition in 0..3 {
        (0..3).for_each(|_| append(&fixture, "t", partition, 1));
    }
    let mut reader = fixture.log.reader().topics(["t"]).max_bytes(1).open().unwrap();
    reader.seek(("t", 1), Offset(40)).unwrap();
    for _ in 0..2 {
        assert_eq!(partition_of(poll_once(&fixture, &mut reader).unwrap()).1, 0);
        assert!(is_out_of_range(&poll_once(&fixture, &mut reader).unwrap_err(), 40, 0, 3));
        assert_eq!(partition_of(poll_once(&fixture, &mut reader).unwrap()).1, 2);
    }
    reader.seek(("t", 1), Offset(2)).unwrap();
    assert_eq!(offsets(&fixture.drain(&mut reader), "t-1"), [2]);
}

fn applies_offset_reset_policy(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 1);
    (0..20).for_each(|_| append(&fixture, "t", 0, 1));
    fixture.partition("t", 0).delete_records(Offset(10)).unwrap();
    for (policy, expected) in
        [(OffsetResetPolicy::Earliest, (10..20).collect()), (OffsetResetPolicy::Latest, Vec::new())]
    {
        let mut reader = fixture.log.reader().topics(["t"]).offset_reset_policy(policy).open().unwrap();
        reader.seek(("t", 0), Offset(4)).unwrap();
        assert_eq!(offsets(&fixture.drain(&mut reader), "t-0"), expected, "{policy:?}");
        assert_eq!(reader.position(("t", 0)).unwrap().offset, Offset(20));
    }
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    reader.seek(("t", 0), Offset(4)).unwrap();
    for _ in 0..2 {
        assert!(is_out_of_range(&poll_once(&fixture, &mut reader).unwrap_err(), 4, 10, 20));
    }
}

fn corrupt_batch_fails_until_skipped_by_seek(mode: Mode) {
    let fixture = ClientFixture::new(mode.without_tier());
    create_topic(&fixture, "t", 2);
    (0..3).for_each(|_| append(&fixture, "t", 0, 2));
    append(&fixture, "t", 1, 1);
    let storage = fixture.leader_storage("t", 0);
    let path = format!("{}/t-0/00000000000000000000.log", fixture.directory());
    let size = storage.contents(&path).unwrap().len() as u64;
    fixture.corrupt_all_replicas("t", &path, size / 2, 3);
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    assert_eq!(poll_once(&fixture, &mut reader).unwrap(), Some(("t".to_owned(), 0, vec![0, 1])));
    assert_eq!(poll_once(&fixture, &mut reader).unwrap(), Some(("t".to_owned(), 1, vec![0])));
    for _ in 0..2 {
        match poll_once(&fixture, &mut reader) {
            Err(Error::Corrupt { offsets, .. }) => assert_eq!(offsets, Offset(2)..Offset(4)),
            other => panic!("{other:?}"),
        }
    }
    reader.seek(("t", 0), Offset(4)).unwrap();
    assert_eq!(poll_once(&fixture, &mut reader).unwrap(), Some(("t".to_owned(), 0, vec![4, 5])));
}

fn paused_partitions_are_not_fetched(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 2);
    append(&fixture, "t", 0, 1);
    append(&fixture, "t", 1, 1);
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    reader.pause(("t", 0)).unwrap();
    assert_eq!(fixture.drain(&mut reader), [("t-1".to_owned(), 0)]);
    reader.seek(("t", 1), Offset(9)).unwrap();
    reader.pause(PartitionSelector::All).unwrap();
    assert_eq!(fixture.drain(&mut reader), []);
    reader.resume(("t", 0)).unwrap();
    assert_eq!(fixture.drain(&mut reader), [("t-0".to_owned(), 0)]);
}

fn skips_aborted_records_within_one_poll(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 1);
    let mut producer = fixture.log.transactional_producer("p").open().unwrap();
    for _ in 0..20 {
        let transaction = begin_with_records(&mut producer, 2, Timestamp(1));
        transaction.abort().unwrap();
    }
    let transaction = begin_with_records(&mut producer, 2, Timestamp(1));
    transaction.commit().unwrap();
    let mut reader = fixture.log.reader().topics(["t"]).max_bytes(1).open().unwrap();
    assert_eq!(poll_once(&fixture, &mut reader).unwrap(), Some(("t".to_owned(), 0, vec![60, 61])));
    assert_eq!(poll_once(&fixture, &mut reader).unwrap(), None);
    assert_eq!(reader.position(("t", 0)).unwrap().offset, Offset(63));

    let uncommitted_reader = fixture.log.reader().topics(["t"]).isolation_level(IsolationLevel::ReadUncommitted).open();
    assert_eq!(fixture.drain(&mut uncommitted_reader.unwrap()).len(), 42);
}

fn poll_fetches_after_an_offset_reset_even_if_its_timeout_has_expired(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 1);
    append(&fixture, "t", 0, 1);
    let mut reader =
        fixture.log.reader().topics(["t"]).offset_reset_policy(OffsetResetPolicy::Earliest).open().unwrap();
    reader.seek(("t", 0), Offset(9)).unwrap();
    assert_eq!(fixture.poll(&mut reader).unwrap().one_partition().next_offset(), Offset(1));
}

fn read_committed_stops_at_open_transaction(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 1);
    let mut producer = fixture.log.transactional_producer("p").open().unwrap();
    append(&fixture, "t", 0, 1);
    let transaction = begin_with_records(&mut producer, 2, Timestamp(1));
    append(&fixture, "t", 0, 1);
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    assert_eq!(offsets(&fixture.drain(&mut reader), "t-0"), [0]);
    transaction.commit().unwrap();
    assert_eq!(offsets(&fixture.drain(&mut reader), "t-0"), [1, 2, 3]);
}

/// Checks the fixture itself, because the tiered tests would also pass if their records stayed on the disk.
#[cfg(feature = "slow-tests")]
#[test]
fn tiered_mode_downloads_every_record() {
    let fixture = ClientFixture::new(Mode::Tiered);
    create_topic(&fixture, "t", 1);
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    for round in 1..=3 {
        append(&fixture, "t", 0, 5);
        assert_eq!(fixture.drain(&mut reader).len(), 5);
        assert_eq!(fixture.partition("t", 0).stats().bytes, 0);
        // Each round adds an object, which takes one request for its index and one for its only chunk. Its
        // verification before the eviction takes the same two, and one for its producer snapshot.
        assert_eq!(fixture.tier.as_ref().unwrap().downloads(), 5 * round);
    }
}

#[test]
fn blocked_poll_does_not_wait_for_the_flush_interval() {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::open(&directory).unwrap();
    log.create_topic("t", TopicConfig::new().flush_interval(WATCHDOG * 10)).unwrap();
    let producer = log.producer().acks(Acks::Leader).open().unwrap();
    let send = || producer.send("t", Record::new("value")).unwrap().wait().unwrap();
    let mut reader = log.reader().topics(["t"]).open().unwrap();
    send();
    assert!(!reader.poll(WATCHDOG).unwrap().is_empty(), "the poll must sync an earlier append");
    // Some of these appends happen while the poll is already blocked.
    for _ in 0..20 {
        std::thread::scope(|scope| {
            scope.spawn(send);
            assert!(!reader.poll(WATCHDOG).unwrap().is_empty());
        });
    }
}
