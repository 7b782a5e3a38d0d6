//! Tests truncation detection and closed partitions.

use std::sync::Arc;

use super::{Fixture, append, append_at, drain, insert_topic, offsets, poll_once};
use crate::consumer::{OffsetResetPolicy, Position};
use crate::directory::local_topics::Topics;
use crate::error::Error;
use crate::partition::{Partition, TruncateMode};
use crate::record::builder::{BatchBuilder, Record};
use crate::types::{LeaderEpoch, Offset, Timestamp};

fn position_at(offset: u64, epoch: i32) -> Position {
    Position::new(Offset(offset), Some(LeaderEpoch(epoch)))
}

/// Appends one record as a follower. The record is large enough to fill a segment.
fn append_as_follower(partition: &Partition, offset: u64, epoch: i32) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(&[0_u8; 500]).timestamp(Timestamp(1))).unwrap();
    batch.set_base_offset(Offset(offset));
    batch.set_leader_epoch(LeaderEpoch(epoch));
    let bytes = batch.encode().unwrap();
    let _ = partition.append_as_follower(bytes, LeaderEpoch(epoch)).unwrap();
}

/// Creates one partition with 20 single-record batches, with timestamps 100, 101 and so on.
fn fixture_with_20_records() -> Fixture {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 1);
    (0..20).for_each(|index| append_at(&fixture.partition("t", 0), 1, Timestamp(100 + index)));
    fixture
}

/// Power is lost after the reader has seen unsynced records. The recovered log is shorter, starts a new epoch and then
/// grows past the reader's position.
#[test]
fn detects_consumed_records_lost_in_crash() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 1);
    fixture.append("t", 0, 3);
    fixture.partition("t", 0).sync().unwrap();
    let mut reader = fixture.reader().topics(["t"]).offset_reset_policy(OffsetResetPolicy::Earliest).open().unwrap();
    for _ in 0..4 {
        fixture.append("t", 0, 2);
    }
    assert_eq!(drain(&mut reader).len(), 11);

    let (end, recovered) = (0..50)
        .map(|seed| fixture.open_partition(&fixture.storage.crash(seed), 1, "t", 0))
        .map(|partition| (partition.log_end_offset().0, partition))
        .find(|(end, _)| *end < 11)
        .expect("at least one crash seed should lose records");
    let mut topics = Topics::clone(&fixture.node.local_topics().snapshot());
    insert_topic(&mut topics, "t", 1, vec![recovered.clone()]);
    fixture.node.local_topics().publish(topics);

    for append_count in [0, 20] {
        for _ in 0..append_count {
            append(&recovered, 1);
        }
        let error = poll_once(&mut reader).unwrap_err();
        match error {
            Error::LogTruncation { epoch, position, divergent_offset: reported_end, .. } => {
                assert_eq!((epoch, position, reported_end), (LeaderEpoch(0), Offset(11), Offset(end)));
            }
            other => panic!("{other}"),
        }
    }
    reader.seek(("t", 0), Offset(end)).unwrap();
    assert_eq!(offsets(&drain(&mut reader), "t", 0), (end..end + 20).collect::<Vec<_>>());
    assert_eq!(Position { topic_id: None, ..reader.position(("t", 0)).unwrap() }, position_at(end + 20, 1));
}

/// Epoch 0 ends at offset 20, epoch 2 ends at offset 22, and epoch 5 follows.
#[test]
fn validates_position_against_epoch_history() {
    let fixture = fixture_with_20_records();
    let partition = fixture.partition("t", 0);
    for epoch in [2, 5] {
        partition.begin_leader_epoch(LeaderEpoch(epoch)).unwrap();
        for _ in 0..2 {
            append(&partition, 1);
        }
    }
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    for valid in [
        position_at(20, 0),
        position_at(5, 0),
        position_at(21, 2),
        position_at(22, 2),
        position_at(23, 5),
        position_at(24, 5),
    ] {
        reader.seek(("t", 0), valid).unwrap();
        let expected: Vec<_> = (valid.offset.0..24).collect();
        assert_eq!(offsets(&drain(&mut reader), "t", 0), expected, "{valid:?}");
    }
    for (invalid, end) in [
        (position_at(21, 0), 20),
        (position_at(23, 2), 22),
        (position_at(21, 1), 20),
        (position_at(22, 3), 22),
        (position_at(25, 5), 24),
    ] {
        reader.seek(("t", 0), invalid).unwrap();
        let detected = matches!(poll_once(&mut reader), Err(Error::LogTruncation { divergent_offset: reported_end, .. })
            if reported_end == Offset(end));
        assert!(detected, "{invalid:?}");
    }
    partition.delete_records(Offset(22)).unwrap();
    reader.seek(("t", 0), position_at(22, 2)).unwrap();
    assert_eq!(offsets(&drain(&mut reader), "t", 0), [22, 23]);
}

/// Offset 0 is in epoch 0. Epoch 3 starts in the following gap, and epoch 5 starts a new segment at offset 10.
#[test]
fn epoch_in_offset_gap_is_not_truncation() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 1);
    let partition = fixture.partition("t", 0);
    append_as_follower(&partition, 0, 0);
    partition.begin_leader_epoch(LeaderEpoch(3)).unwrap();
    append_as_follower(&partition, 10, 5);
    assert_eq!(partition.stats().segments, 2);
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    assert_eq!(poll_once(&mut reader).unwrap(), Some(("t".to_owned(), 0, vec![0])));
    assert_eq!(Position { topic_id: None, ..reader.position(("t", 0)).unwrap() }, position_at(10, 3));
    assert_eq!(poll_once(&mut reader).unwrap(), Some(("t".to_owned(), 0, vec![10])));
    assert_eq!(Position { topic_id: None, ..reader.position(("t", 0)).unwrap() }, position_at(11, 5));
}

#[test]
fn detects_truncation_below_position() {
    let fixture = fixture_with_20_records();
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    drain(&mut reader);
    fixture.partition("t", 0).truncate_to(Offset(12), TruncateMode::Force).unwrap();
    assert!(matches!(
        poll_once(&mut reader),
        Err(Error::LogTruncation { position: Offset(20), divergent_offset: Offset(12), .. })
    ));
}

#[test]
fn operations_fail_after_close() {
    let fixture = fixture_with_20_records();
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    fixture.partition("t", 0).close().unwrap();
    assert!(matches!(poll_once(&mut reader), Err(Error::Closed { .. })));
    fixture.node.mark_closed();
    assert!(matches!(poll_once(&mut reader), Err(Error::Closed { .. })));
    assert!(matches!(reader.seek(("t", 0), Offset(0)), Err(Error::Closed { .. })));
    assert!(matches!(fixture.reader().topics(["t"]).open(), Err(Error::Closed { .. })));
}

#[test]
fn reader_is_send() {
    fn assert_send<T: Send>(_: &T) {}
    let fixture = fixture_with_20_records();
    assert_send(&fixture.reader().topics(["t"]).open().unwrap());
    assert_eq!(Arc::strong_count(&fixture.node), 1);
}
