//! Tests reading from topics that are expanded, deleted or recreated.
//!
//! `append(fixture, topic, partition, count)` writes one batch of `count` records. `poll_once` returns the topic,
//! partition and record offsets of one poll.
//!
//! `fixture.drain(reader)` polls until no records are left, and returns the partition name and offset of each record.

use taffrail::consumer::{PartitionSelector, StartOffset};
use taffrail::{Error, Offset, Reader};

use super::{append, create_topic, offsets, poll_once};
use crate::support::clients::{ClientFixture, Mode, local_and_remote};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    added_partitions_are_read_from_beginning,
    adding_partition_preserves_fetch_order,
    duplicate_assignment_is_read_once,
    deleted_topic_fails_without_blocking_others,
    recreated_topic_is_read_from_beginning,
    recreated_smaller_topic_drops_surplus_partitions,
    removing_partition_preserves_fetch_order,
    explicitly_assigned_partition_fails_until_recreated
);

fn assignment(reader: &Reader) -> Vec<String> {
    reader.assignment().iter().map(ToString::to_string).collect()
}

fn added_partitions_are_read_from_beginning(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 1);
    create_topic(&fixture, "a", 1);
    let mut reader = fixture.log.reader().topics(["t"]).start_offset(StartOffset::Latest).open().unwrap();
    let mut partition_reader = fixture.log.reader().partitions([("t", 0)]).open().unwrap();
    fixture.log.increase_partitions_to("t", 3).unwrap();
    append(&fixture, "t", 0, 1);
    append(&fixture, "t", 2, 2);
    assert_eq!(offsets(&fixture.drain(&mut reader), "t-2"), [0, 1]);
    assert_eq!(assignment(&reader), ["t-0", "t-1", "t-2"]);
    assert_eq!(fixture.drain(&mut partition_reader), [("t-0".to_owned(), 0)]);
    assert_eq!(assignment(&partition_reader), ["t-0"]);
    reader.seek(("t", 2), Offset(1)).unwrap();
    fixture.log.increase_partitions_to("t", 4).unwrap();
    reader.pause(("t", 3)).unwrap();
}

fn adding_partition_preserves_fetch_order(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "a", 1);
    create_topic(&fixture, "b", 2);
    for (topic, partition) in [("a", 0), ("b", 0), ("b", 1)] {
        (0..3).for_each(|_| append(&fixture, topic, partition, 1));
    }
    let mut reader = fixture.log.reader().topics(["a", "b"]).max_bytes(1).open().unwrap();
    poll_once(&fixture, &mut reader).unwrap();
    poll_once(&fixture, &mut reader).unwrap();
    fixture.log.increase_partitions_to("a", 2).unwrap();
    let next = poll_once(&fixture, &mut reader).unwrap().unwrap();
    assert_eq!((next.0.as_str(), next.1), ("b", 1));
}

fn duplicate_assignment_is_read_once(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 2);
    append(&fixture, "t", 1, 1);
    let mut reader = fixture.log.reader().topics(["t", "t"]).partitions([("t", 1)]).open().unwrap();
    assert_eq!(fixture.drain(&mut reader), [("t-1".to_owned(), 0)]);
    assert_eq!(assignment(&reader), ["t-0", "t-1"]);
}

fn deleted_topic_fails_without_blocking_others(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "gone", 1);
    create_topic(&fixture, "t", 1);
    append(&fixture, "t", 0, 1);
    let mut reader = fixture.log.reader().topics(["gone", "t"]).open().unwrap();
    fixture.log.delete_topic("gone").unwrap();
    assert!(matches!(poll_once(&fixture, &mut reader), Err(Error::UnknownTopic { name, .. }) if name == "gone"));
    assert_eq!(poll_once(&fixture, &mut reader).unwrap(), Some(("t".to_owned(), 0, vec![0])));
    assert!(matches!(poll_once(&fixture, &mut reader), Err(Error::UnknownTopic { .. })));
    reader.seek_to_beginning(PartitionSelector::All).unwrap();
    assert!(matches!(reader.seek_to_beginning("gone"), Err(Error::UnknownTopic { .. })));
    reader.pause("gone").unwrap();
    assert_eq!(fixture.drain(&mut reader), [("t-0".to_owned(), 0)]);
}

/// The deletion is reported once, whether or not the reader polls before the topic is recreated.
fn recreated_topic_is_read_from_beginning(mode: Mode) {
    for poll_while_deleted in [false, true] {
        let fixture = ClientFixture::new(mode);
        create_topic(&fixture, "t", 1);
        append(&fixture, "t", 0, 5);
        let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
        assert_eq!(fixture.drain(&mut reader).len(), 5);
        fixture.log.delete_topic("t").unwrap();
        if poll_while_deleted {
            assert!(matches!(poll_once(&fixture, &mut reader), Err(Error::UnknownTopic { .. })));
        }
        create_topic(&fixture, "t", 2);
        append(&fixture, "t", 0, 8);
        if !poll_while_deleted {
            assert!(matches!(poll_once(&fixture, &mut reader), Err(Error::UnknownTopic { .. })));
        }
        assert_eq!(offsets(&fixture.drain(&mut reader), "t-0"), (0..8).collect::<Vec<_>>());
    }
}

/// The reader reports the deletion, then unassigns the partitions that the new topic lacks. The remaining partitions
/// can still be read, and seeking in them still works.
fn recreated_smaller_topic_drops_surplus_partitions(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 3);
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    fixture.log.delete_topic("t").unwrap();
    create_topic(&fixture, "t", 1);
    append(&fixture, "t", 0, 4);
    let mut error_count = 0;
    let mut consumed = Vec::new();
    for _ in 0..12 {
        match poll_once(&fixture, &mut reader) {
            Ok(records) => consumed.extend(records),
            Err(Error::UnknownTopic { .. }) => error_count += 1,
            Err(error) => panic!("{error}"),
        }
    }
    assert_eq!((error_count, consumed), (3, vec![("t".to_owned(), 0, vec![0, 1, 2, 3])]));
    assert_eq!(assignment(&reader), ["t-0"]);
    reader.seek_to_beginning("t").unwrap();
    fixture.log.increase_partitions_to("t", 2).unwrap();
    append(&fixture, "t", 1, 1);
    assert_eq!(fixture.drain(&mut reader).len(), 5, "a partition added later should be read");
}

fn removing_partition_preserves_fetch_order(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "a", 2);
    create_topic(&fixture, "b", 2);
    let mut reader = fixture.log.reader().topics(["a", "b"]).max_bytes(1).open().unwrap();
    fixture.log.delete_topic("a").unwrap();
    create_topic(&fixture, "a", 1);
    for _ in 0..3 {
        append(&fixture, "b", 0, 1);
        append(&fixture, "b", 1, 1);
    }
    assert!(poll_once(&fixture, &mut reader).is_err() && poll_once(&fixture, &mut reader).is_err());
    let next: Vec<_> = (0..2).map(|_| poll_once(&fixture, &mut reader).unwrap().unwrap().1).collect();
    assert_eq!((assignment(&reader), next), (["a-0", "b-0", "b-1"].map(str::to_owned).to_vec(), vec![0, 1]));
}

fn explicitly_assigned_partition_fails_until_recreated(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 2);
    let mut reader = fixture.log.reader().partitions([("t", 0), ("t", 1)]).open().unwrap();
    fixture.log.delete_topic("t").unwrap();
    create_topic(&fixture, "t", 1);
    append(&fixture, "t", 0, 2);
    for _ in 0..2 {
        assert!(matches!(poll_once(&fixture, &mut reader), Err(Error::UnknownTopic { .. })));
    }
    for _ in 0..2 {
        let mut consumed = 0;
        let mut missing = 0;
        for _ in 0..2 {
            match poll_once(&fixture, &mut reader) {
                Ok(records) => consumed += records.map_or(0, |(_, _, offsets)| offsets.len()),
                Err(Error::UnknownPartition { partition: 1, partitions: 1, .. }) => missing += 1,
                Err(error) => panic!("{error}"),
            }
        }
        assert_eq!((consumed, missing), (2, 1));
        reader.seek_to_beginning("t").unwrap();
    }
    assert!(matches!(reader.seek_to_end(("t", 1)), Err(Error::UnknownPartition { .. })));
    fixture.log.increase_partitions_to("t", 2).unwrap();
    append(&fixture, "t", 1, 3);
    assert_eq!(offsets(&fixture.drain(&mut reader), "t-1"), [0, 1, 2]);
    fixture.log.delete_topic("t").unwrap();
    assert!(matches!(poll_once(&fixture, &mut reader), Err(Error::UnknownTopic { .. })));
}
