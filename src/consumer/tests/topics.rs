//! Tests reading from topics that are expanded, deleted or recreated.

use super::{Fixture, drain, offsets, poll_once};
use crate::consumer::{PartitionSelector, Reader, StartOffset};
use crate::error::Error;
use crate::types::Offset;

fn assignment(reader: &Reader) -> Vec<String> {
    reader.assignment().iter().map(ToString::to_string).collect()
}

#[test]
fn added_partitions_are_read_from_beginning() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 1);
    fixture.ensure_topic("a", 2, 1);
    let mut reader = fixture.reader().topics(["t"]).start_offset(StartOffset::Latest).open().unwrap();
    let mut partition_reader = fixture.reader().partitions([("t", 0)]).open().unwrap();
    fixture.ensure_topic("t", 1, 3);
    fixture.append("t", 0, 1);
    fixture.append("t", 2, 2);
    assert_eq!(offsets(&drain(&mut reader), "t", 2), [0, 1]);
    assert_eq!(assignment(&reader), ["t-0", "t-1", "t-2"]);
    assert_eq!(drain(&mut partition_reader), [("t".to_owned(), 0, 0)]);
    assert_eq!(assignment(&partition_reader), ["t-0"]);
    reader.seek("t", 2, Offset(1)).unwrap();
    fixture.ensure_topic("t", 1, 4);
    reader.pause(("t", 3)).unwrap();
}

#[test]
fn adding_partition_preserves_fetch_order() {
    let fixture = Fixture::new();
    fixture.ensure_topic("a", 1, 1);
    fixture.ensure_topic("b", 2, 2);
    for (topic, partition) in [("a", 0), ("b", 0), ("b", 1)] {
        (0..3).for_each(|_| fixture.append(topic, partition, 1));
    }
    let mut reader = fixture.reader().topics(["a", "b"]).max_bytes(1).open().unwrap();
    poll_once(&mut reader).unwrap();
    poll_once(&mut reader).unwrap();
    fixture.ensure_topic("a", 1, 2);
    let next = poll_once(&mut reader).unwrap().unwrap();
    assert_eq!((next.0.as_str(), next.1), ("b", 1));
}

#[test]
fn duplicate_assignment_is_read_once() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 2);
    fixture.append("t", 1, 1);
    let mut reader = fixture.reader().topics(["t", "t"]).partitions([("t", 1)]).open().unwrap();
    assert_eq!(drain(&mut reader), [("t".to_owned(), 1, 0)]);
    assert_eq!(assignment(&reader), ["t-0", "t-1"]);
}

#[test]
fn deleted_topic_fails_without_blocking_others() {
    let fixture = Fixture::new();
    fixture.ensure_topic("gone", 1, 1);
    fixture.ensure_topic("t", 2, 1);
    fixture.append("t", 0, 1);
    let mut reader = fixture.reader().topics(["gone", "t"]).open().unwrap();
    fixture.partition("gone", 0).close().unwrap();
    fixture.delete_topic("gone");
    assert!(matches!(poll_once(&mut reader), Err(Error::UnknownTopic { name }) if name == "gone"));
    assert_eq!(poll_once(&mut reader).unwrap(), Some(("t".to_owned(), 0, vec![0])));
    assert!(matches!(poll_once(&mut reader), Err(Error::UnknownTopic { .. })));
    reader.seek_to_beginning(PartitionSelector::All).unwrap();
    assert!(matches!(reader.seek_to_beginning("gone"), Err(Error::UnknownTopic { .. })));
    reader.pause("gone").unwrap();
    assert_eq!(drain(&mut reader), [("t".to_owned(), 0, 0)]);
}

/// The deletion is reported once, whether or not the reader polls before the topic is recreated.
#[test]
fn recreated_topic_is_read_from_beginning() {
    for poll_while_deleted in [false, true] {
        let fixture = Fixture::new();
        fixture.ensure_topic("t", 1, 1);
        fixture.append("t", 0, 5);
        let mut reader = fixture.reader().topics(["t"]).open().unwrap();
        assert_eq!(drain(&mut reader).len(), 5);
        fixture.delete_topic("t");
        if poll_while_deleted {
            assert!(matches!(poll_once(&mut reader), Err(Error::UnknownTopic { .. })));
        }
        fixture.ensure_topic("t", 9, 2);
        fixture.append("t", 0, 8);
        if !poll_while_deleted {
            assert!(matches!(poll_once(&mut reader), Err(Error::UnknownTopic { .. })));
        }
        assert_eq!(offsets(&drain(&mut reader), "t", 0), (0..8).collect::<Vec<_>>());
    }
}

/// The reader reports the deletion, then unassigns the partitions that the new topic lacks. The others remain readable
/// and seekable.
#[test]
fn recreated_smaller_topic_drops_surplus_partitions() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 3);
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    fixture.delete_topic("t");
    fixture.ensure_topic("t", 9, 1);
    fixture.append("t", 0, 4);
    let mut error_count = 0;
    let mut consumed = Vec::new();
    for _ in 0..12 {
        match poll_once(&mut reader) {
            Ok(records) => consumed.extend(records),
            Err(Error::UnknownTopic { .. }) => error_count += 1,
            Err(error) => panic!("{error}"),
        }
    }
    assert_eq!((error_count, consumed), (3, vec![("t".to_owned(), 0, vec![0, 1, 2, 3])]));
    assert_eq!(assignment(&reader), ["t-0"]);
    reader.seek_to_beginning("t").unwrap();
    fixture.ensure_topic("t", 9, 2);
    fixture.append("t", 1, 1);
    assert_eq!(drain(&mut reader).len(), 5, "a partition added later should be read");
}

#[test]
fn removing_partition_preserves_fetch_order() {
    let fixture = Fixture::new();
    fixture.ensure_topic("a", 1, 2);
    fixture.ensure_topic("b", 2, 2);
    let mut reader = fixture.reader().topics(["a", "b"]).max_bytes(1).open().unwrap();
    fixture.delete_topic("a");
    fixture.ensure_topic("a", 9, 1);
    for _ in 0..3 {
        fixture.append("b", 0, 1);
        fixture.append("b", 1, 1);
    }
    assert!(poll_once(&mut reader).is_err() && poll_once(&mut reader).is_err());
    let next: Vec<_> = (0..2).map(|_| poll_once(&mut reader).unwrap().unwrap().1).collect();
    assert_eq!((assignment(&reader), next), (["a-0", "b-0", "b-1"].map(str::to_owned).to_vec(), vec![0, 1]));
}

#[test]
fn explicitly_assigned_partition_fails_until_recreated() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 2);
    let mut reader = fixture.reader().partitions([("t", 0), ("t", 1)]).open().unwrap();
    fixture.delete_topic("t");
    fixture.ensure_topic("t", 9, 1);
    fixture.append("t", 0, 2);
    for _ in 0..2 {
        assert!(matches!(poll_once(&mut reader), Err(Error::UnknownTopic { .. })));
    }
    for _ in 0..2 {
        let (mut consumed, mut missing) = (0, 0);
        for _ in 0..2 {
            match poll_once(&mut reader) {
                Ok(records) => consumed += records.map_or(0, |(_, _, offsets)| offsets.len()),
                Err(Error::UnknownPartition { partition: 1, partitions: 1, .. }) => missing += 1,
                Err(error) => panic!("{error}"),
            }
        }
        assert_eq!((consumed, missing), (2, 1));
        reader.seek_to_beginning("t").unwrap();
    }
    assert!(matches!(reader.seek_to_end(("t", 1)), Err(Error::UnknownPartition { .. })));
    fixture.ensure_topic("t", 9, 2);
    fixture.append("t", 1, 3);
    assert_eq!(offsets(&drain(&mut reader), "t", 1), [0, 1, 2]);
    fixture.delete_topic("t");
    assert!(matches!(poll_once(&mut reader), Err(Error::UnknownTopic { .. })));
}
