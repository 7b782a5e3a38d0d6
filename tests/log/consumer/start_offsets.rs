//! The start offset applies once, when a group is new.

use std::time::Duration;

use taffrail::{Consumer, Error, Offset, StartOffset};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::OnePartition as _;

local_and_remote!(
    group_keeps_its_start_without_a_commit,
    closed_group_reads_added_partitions_and_recreated_topics,
    start_applies_to_the_partitions_of_other_consumers,
    commit_covers_partitions_that_no_poll_has_reached,
    group_keeps_its_offsets_for_months,
);

fn open(fixture: &ClientFixture, start: StartOffset) -> Consumer {
    fixture.member("t").start_offset(start).open().unwrap()
}

/// Reads and commits all records, and returns their number.
fn run_job(fixture: &ClientFixture, start: StartOffset) -> usize {
    let mut consumer = open(fixture, start);
    let count = fixture.join_and_drain(&mut consumer).len();
    consumer.commit().unwrap();
    consumer.close().unwrap();
    count
}

fn group_keeps_its_start_without_a_commit(mode: Mode) {
    for polls in [false, true] {
        let fixture = ClientFixture::with_topic(mode, "t", 2);
        fixture.send("t", 0, 3);
        let mut consumer = open(&fixture, StartOffset::Latest);
        if polls {
            assert_eq!(fixture.join_and_drain(&mut consumer), []);
        }
        consumer.close().unwrap();
        (0..2).for_each(|partition| fixture.send("t", partition, 1));
        assert_eq!(run_job(&fixture.reopen(), StartOffset::Latest), 2);
    }
}

fn closed_group_reads_added_partitions_and_recreated_topics(mode: Mode) {
    for start in [StartOffset::Latest, StartOffset::Offset(Offset(1))] {
        let fixture = ClientFixture::with_topic(mode, "t", 1);
        fixture.send("t", 0, 1);
        assert_eq!(run_job(&fixture, start), 0);
        fixture.log.increase_partitions_to("t", 2).unwrap();
        fixture.send("t", 1, 2);
        assert_eq!(run_job(&fixture, start), 2);

        fixture.log.delete_topic("t").unwrap();
        fixture.advance(Duration::from_secs(3600));
        fixture.create_topic("t", 1);
        fixture.send("t", 0, 3);
        assert_eq!(run_job(&fixture, start), 3);

        fixture.log.delete_group("g").unwrap();
        assert!(run_job(&fixture, start) < 3, "a deleted group is new again");
    }
}

fn start_applies_to_the_partitions_of_other_consumers(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 2);
    let open = |index| fixture.log.consumer("g").assign([("t", index)]).start_offset(StartOffset::Latest).open();
    fixture.send("t", 1, 2);
    open(0).unwrap();
    fixture.send("t", 1, 1);
    assert_eq!(fixture.drain(&mut open(1).unwrap()), [("t-1".to_owned(), 2)]);
}

fn commit_covers_partitions_that_no_poll_has_reached(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 2);
    (0..2).for_each(|partition| fixture.send("t", partition, 2));
    let mut consumer = fixture.member("t").max_poll_records(2).open().unwrap();
    let unread = ("t", 1 - fixture.poll(&mut consumer).unwrap().one_partition().partition());
    consumer.commit().unwrap();
    consumer.close().unwrap();

    fixture.log.delete_records(unread, Offset(1)).unwrap();
    let mut consumer = fixture.log.consumer("g").assign([unread]).open().unwrap();
    let result = fixture.poll(&mut consumer);
    assert!(matches!(result, Err(Error::OffsetOutOfRange { .. })), "{result:?}");
}

fn group_keeps_its_offsets_for_months(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    for _ in 0..2 {
        fixture.send("t", 0, 2);
        assert_eq!(run_job(&fixture, StartOffset::Earliest), 2);
        (0..4).for_each(|_| fixture.advance(Duration::from_secs(8 * 86_400)));
    }
}
