//! Tests start offsets, seeks and position validation.
//!
//! `append(fixture, topic, partition, count)` writes one batch of `count` records. `poll_once` returns the topic,
//! partition and record offsets of one poll.
//!
//! `fixture.drain(reader)` polls until no records are left, and returns the partition name and offset of each record.

use taffrail::consumer::{PartitionSelector, Position, StartOffset};
use taffrail::types::{IsolationLevel, LeaderEpoch};
use taffrail::{Error, Offset, Record, Timestamp};

use super::{append, begin_with_records, create_topic, offsets, poll_once};
use crate::support::clients::{ClientFixture, Mode, local_and_remote};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    clients_start_at_an_offset,
    starts_at_configured_offset,
    latest_reads_only_new_records,
    unmatched_timestamp_does_not_skip_open_transaction,
    seeks_to_offset_time_and_beginning,
    earliest_is_resolved_by_first_fetch,
    position_carries_epoch_of_last_record,
    unknown_epoch_is_reported_as_truncation,
    rejects_unknown_and_unassigned_partitions
);

fn position_at(offset: u64, leader_epoch: i32) -> Position {
    Position::from(Offset(offset)).leader_epoch(Some(LeaderEpoch(leader_epoch)))
}

/// Creates one partition with 20 single-record batches, with timestamps 100, 101 and so on.
fn fixture_with_20_records(mode: Mode) -> ClientFixture {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 1);
    let producer = fixture.log.producer().open().unwrap();
    for time in 100..120 {
        producer.send("t", Record::new("value").key("key").timestamp(Timestamp(time))).unwrap().wait().unwrap();
    }
    fixture.evict();
    fixture
}

fn starts_at_configured_offset(mode: Mode) {
    let fixture = fixture_with_20_records(mode);
    fixture.partition("t", 0).delete_records(Offset(3)).unwrap();
    let starts = [
        (StartOffset::Earliest, 3),
        (StartOffset::Latest, 20),
        (StartOffset::Time(Timestamp(0)), 3),
        (StartOffset::Time(Timestamp(112)), 12),
        (StartOffset::Time(Timestamp(500)), 20),
    ];
    for (start, first) in starts {
        let mut reader = fixture.log.reader().topics(["t"]).start_offset(start).open().unwrap();
        assert_eq!(reader.position(("t", 0)).unwrap().offset, Offset(first), "{start:?}");
        assert_eq!(offsets(&fixture.drain(&mut reader), "t-0"), (first..20).collect::<Vec<_>>(), "{start:?}");
    }
}

fn latest_reads_only_new_records(mode: Mode) {
    let fixture = fixture_with_20_records(mode);
    let mut reader = fixture.log.reader().partitions([("t", 0)]).start_offset(StartOffset::Latest).open().unwrap();
    append(&fixture, "t", 0, 2);
    assert_eq!(offsets(&fixture.drain(&mut reader), "t-0"), [20, 21]);
    reader.seek_to_beginning(PartitionSelector::All).unwrap();
    reader.seek_to_end("t").unwrap();
    append(&fixture, "t", 0, 1);
    assert_eq!(offsets(&fixture.drain(&mut reader), "t-0"), [22]);
}

/// With `ReadCommitted`, the timestamp search stops at an open transaction and finds no match. The reader must then
/// start at that transaction. Starting at the log end offset would skip the transaction's records.
fn unmatched_timestamp_does_not_skip_open_transaction(mode: Mode) {
    let fixture = fixture_with_20_records(mode);
    let mut producer = fixture.log.transactional_producer("p").open().unwrap();
    let transaction = begin_with_records(&mut producer, 1, Timestamp(900));
    let start = StartOffset::Time(Timestamp(900));
    let builder =
        fixture.log.reader().topics(["t"]).isolation_level(IsolationLevel::ReadUncommitted).start_offset(start);
    assert_eq!(offsets(&fixture.drain(&mut builder.open().unwrap()), "t-0"), [20]);
    let mut reader = fixture.log.reader().topics(["t"]).start_offset(start).open().unwrap();
    assert_eq!(poll_once(&fixture, &mut reader).unwrap(), None);
    transaction.commit().unwrap();
    assert_eq!(offsets(&fixture.drain(&mut reader), "t-0"), [20]);
}

fn seeks_to_offset_time_and_beginning(mode: Mode) {
    let fixture = fixture_with_20_records(mode);
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    reader.seek(("t", 0), Offset(18)).unwrap();
    assert_eq!(offsets(&fixture.drain(&mut reader), "t-0"), [18, 19]);
    reader.seek_to_time(("t", 0), Timestamp(117)).unwrap();
    assert_eq!(offsets(&fixture.drain(&mut reader), "t-0"), [17, 18, 19]);
    reader.seek_to_beginning("t").unwrap();
    assert_eq!(fixture.drain(&mut reader).len(), 20);
}

/// `StartOffset::Earliest` follows the log start offset only until the first fetch, even if that fetch finds an empty
/// log. After that, deletion of unread records is an error.
fn earliest_is_resolved_by_first_fetch(mode: Mode) {
    let fixture = fixture_with_20_records(mode);
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    fixture.partition("t", 0).delete_records(Offset(15)).unwrap();
    assert_eq!(offsets(&fixture.drain(&mut reader), "t-0"), [15, 16, 17, 18, 19]);

    create_topic(&fixture, "empty", 1);
    let mut reader = fixture.log.reader().topics(["empty"]).open().unwrap();
    assert_eq!(poll_once(&fixture, &mut reader).unwrap(), None);
    // Pause the reader, because a remote reader would otherwise prefetch the first record before it is deleted.
    reader.pause("empty").unwrap();
    fixture.drain(&mut reader);
    append(&fixture, "empty", 0, 1);
    append(&fixture, "empty", 0, 1);
    fixture.partition("empty", 0).delete_records(Offset(1)).unwrap();
    reader.resume("empty").unwrap();
    assert!(matches!(poll_once(&fixture, &mut reader), Err(Error::OffsetOutOfRange { .. })));
}

fn position_carries_epoch_of_last_record(mode: Mode) {
    let fixture = fixture_with_20_records(mode);
    let mut reader = fixture.log.reader().topics(["t"]).max_bytes(1).open().unwrap();
    assert_eq!(reader.position(("t", 0)).unwrap().topic_id(None), Offset(0).into());
    poll_once(&fixture, &mut reader).unwrap();
    assert_eq!(reader.position(("t", 0)).unwrap().topic_id(None), position_at(1, 0));
    fixture.drain(&mut reader);
    assert_eq!(reader.position(("t", 0)).unwrap().topic_id(None), position_at(20, 0));
    let mut resumed = fixture.log.reader().topics(["t"]).open().unwrap();
    resumed.seek(("t", 0), position_at(20, 0)).unwrap();
    append(&fixture, "t", 0, 1);
    assert_eq!(offsets(&fixture.drain(&mut resumed), "t-0"), [20]);
}

fn unknown_epoch_is_reported_as_truncation(mode: Mode) {
    let fixture = fixture_with_20_records(mode);
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    reader.seek(("t", 0), position_at(7, 4)).unwrap();
    assert!(matches!(
        poll_once(&fixture, &mut reader),
        Err(Error::LogTruncation { position: Offset(7), divergent_offset: Offset(7), .. })
    ));
    reader.seek(("t", 0), position_at(30, 4)).unwrap();
    assert!(matches!(
        poll_once(&fixture, &mut reader),
        Err(Error::LogTruncation { position: Offset(30), divergent_offset: Offset(20), .. })
    ));
}

fn rejects_unknown_and_unassigned_partitions(mode: Mode) {
    let fixture = fixture_with_20_records(mode);
    create_topic(&fixture, "other", 1);
    let result = fixture.log.reader().topics(["t", "nothing"]).open();
    assert!(matches!(result, Err(Error::UnknownTopic { name, .. }) if name == "nothing"));
    let result = fixture.log.reader().partitions([("t", 1)]).open();
    assert!(matches!(result, Err(Error::UnknownPartition { partition: 1, partitions: 1, .. })));
    assert!(matches!(fixture.log.reader().open(), Err(Error::InvalidConfig { setting: "topics", .. })));

    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    let result = reader.seek(("other", 0), Offset(0));
    assert!(matches!(
        result,
        Err(Error::NotAssigned { topic, partition: Some(0), .. }) if topic == "other"
    ));
    assert!(matches!(reader.seek(("nothing", 0), Offset(0)), Err(Error::UnknownTopic { .. })));
    assert!(matches!(reader.position(("t", 3)), Err(Error::UnknownPartition { partition: 3, .. })));
    assert!(matches!(reader.pause("other"), Err(Error::NotAssigned { partition: None, .. })));
    assert!(matches!(reader.seek_to_end("nothing"), Err(Error::UnknownTopic { .. })));
}

fn clients_start_at_an_offset(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.send("t", 0, 3);
    let at = |offset| StartOffset::Offset(Offset(offset));
    let open = |offset| fixture.log.reader().topics(["t"]).start_offset(at(offset)).open();
    let last = [("t-0".to_owned(), 2)];
    assert_eq!(fixture.drain(&mut open(2).unwrap()), last);
    assert_eq!(fixture.join_and_drain(&mut fixture.member("t").start_offset(at(2)).open().unwrap()), last);
    assert!(matches!(fixture.try_poll(&mut open(4).unwrap()), Err(Error::OffsetOutOfRange { .. })));
    assert!(matches!(open(u64::MAX), Err(Error::InvalidConfig { .. })));
    assert_eq!(at(2).to_string().parse::<StartOffset>().unwrap(), at(2));
}
