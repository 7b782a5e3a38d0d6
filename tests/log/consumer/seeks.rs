//! A commit stores the result of every seek, or fails.

use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::consumer::PartitionSelector::All;
use taffrail::{Consumer, Error, Offset, Result, StartOffset, Timestamp};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::committed_offset;

local_and_remote!(
    every_commit_stores_every_seek,
    seek_before_first_poll_moves_the_group,
    pause_before_first_poll_takes_effect,
    pause_of_all_partitions_covers_those_assigned_later,
    seek_without_partitions_fails,
    seek_of_a_removed_member_fails,
    offset_of_an_earlier_topic_is_not_committed,
    group_does_not_start_beyond_the_end,
    reset_without_offsets_fails,
    reset_of_all_partitions_covers_added_partitions,
    seek_is_committed_after_another_client_has_moved_the_group,
    close_reports_that_a_removed_member_cannot_auto_commit,
);

const PARTITION: (&str, u32) = ("t", 0);
const HOUR: Duration = Duration::from_secs(3600);

type Seek = fn(&mut Consumer) -> Result<()>;

/// Each seek, and the offset that it leads to.
const SEEKS: [(Seek, u64); 5] = [
    (|consumer| consumer.seek_to_beginning(All), 1),
    (|consumer| consumer.seek_to_end(All), 5),
    (|consumer| consumer.seek_to_beginning("t"), 1),
    (|consumer| consumer.seek(PARTITION, Offset(2)), 2),
    (|consumer| consumer.seek_to_time(All, Timestamp(0)), 1),
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Commit {
    Blocking,
    Background,
    Automatic,
    Transactional,
}

/// Creates a partition with the offsets 1 to 4, in which the group has committed 3.
fn setup(mode: Mode) -> ClientFixture {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.send("t", 0, 5);
    fixture.log.delete_records(PARTITION, Offset(1)).unwrap();
    assigned(&fixture).commit_offsets([(PARTITION, Offset(3))]).unwrap();
    fixture
}

fn assigned(fixture: &ClientFixture) -> Consumer {
    fixture.log.consumer("g").assign([PARTITION]).open().unwrap()
}

fn committed(fixture: &ClientFixture) -> Option<u64> {
    fixture.tick();
    committed_offset(&assigned(fixture), "t", 0)
}

fn every_commit_stores_every_seek(mode: Mode) {
    for commit in [Commit::Blocking, Commit::Background, Commit::Automatic, Commit::Transactional] {
        let fixture = setup(mode);
        for (seek, expected) in SEEKS {
            let builder = fixture.member("t");
            let builder = if commit == Commit::Automatic { builder.auto_commit(HOUR) } else { builder };
            let mut consumer = builder.open().unwrap();
            fixture.join_and_drain(&mut consumer);
            seek(&mut consumer).unwrap();
            match commit {
                Commit::Blocking => consumer.commit().unwrap(),
                Commit::Background => consumer.commit_with_callback(Result::unwrap),
                Commit::Automatic => {}
                Commit::Transactional => {
                    let mut producer = fixture.log.transactional_producer("p").open().unwrap();
                    consumer.begin_transaction(&mut producer).unwrap().commit().unwrap();
                }
            }
            consumer.close().unwrap();
            assert_eq!(committed(&fixture), Some(expected), "{commit:?}");
        }
    }
}

fn seek_before_first_poll_moves_the_group(mode: Mode) {
    for subscribes in [true, false] {
        let fixture = setup(mode);
        for (seek, expected) in SEEKS {
            let mut consumer = if subscribes { fixture.member("t").open().unwrap() } else { assigned(&fixture) };
            seek(&mut consumer).unwrap();
            consumer.commit().unwrap();
            consumer.close().unwrap();
            assert_eq!(committed(&fixture), Some(expected), "subscribes: {subscribes}");
        }
    }
}

fn pause_before_first_poll_takes_effect(mode: Mode) {
    let fixture = setup(mode);
    let mut consumer = fixture.member("t").open().unwrap();
    consumer.pause(All).unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer), []);
}

fn pause_of_all_partitions_covers_those_assigned_later(mode: Mode) {
    let fixture = setup(mode);
    let mut owner = fixture.member("t").open().unwrap();
    fixture.join_and_drain(&mut owner);
    let mut spare = fixture.member("t").open().unwrap();
    spare.pause(All).unwrap();
    owner.commit().unwrap();
    owner.close().unwrap();
    fixture.send("t", 0, 2);
    fixture.advance(Duration::from_secs(6));
    assert_eq!(fixture.join_and_drain(&mut spare), []);
    assert_eq!(spare.paused(), [PARTITION.into()]);
    spare.resume(All).unwrap();
    assert_eq!(fixture.drain(&mut spare).len(), 2);
}

fn seek_without_partitions_fails(mode: Mode) {
    let fixture = setup(mode);
    let mut owner = fixture.member("t").open().unwrap();
    fixture.join_and_drain(&mut owner);
    let mut spare = fixture.member("t").open().unwrap();
    owner.commit().unwrap();
    for (seek, _) in SEEKS {
        seek(&mut spare).unwrap_err();
    }
    assert!(matches!(spare.seek_to_end("t"), Err(Error::NotAssigned { .. })));
}

fn seek_is_committed_after_another_client_has_moved_the_group(mode: Mode) {
    let fixture = setup(mode);
    let mut consumer = assigned(&fixture);
    assert_eq!(consumer.position(PARTITION).unwrap().offset, Offset(3));
    assigned(&fixture).commit_offsets([(PARTITION, Offset(5))]).unwrap();
    consumer.seek(PARTITION, Offset(3)).unwrap();
    consumer.commit().unwrap();
    assert_eq!(committed(&fixture), Some(3));
}

fn close_reports_that_a_removed_member_cannot_auto_commit(mode: Mode) {
    let fixture = setup(mode);
    let builder = fixture.member("t").auto_commit(HOUR).max_poll_interval(Duration::from_secs(3));
    let mut consumer = builder.open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 2);
    fixture.poll_for(&mut [], 6);
    let result = consumer.close();
    assert!(matches!(result, Err(Error::UnknownMemberId { .. })), "{result:?}");
}

fn seek_of_a_removed_member_fails(mode: Mode) {
    let fixture = setup(mode);
    let mut consumer = fixture.member("t").max_poll_interval(Duration::from_secs(3)).open().unwrap();
    fixture.join_and_drain(&mut consumer);
    fixture.poll_for(&mut [], 6);
    for (seek, _) in SEEKS {
        let result = seek(&mut consumer);
        assert!(matches!(result, Err(Error::UnknownMemberId { .. })), "{result:?}");
    }
}

fn offset_of_an_earlier_topic_is_not_committed(mode: Mode) {
    let fixture = setup(mode);
    let mut consumer = assigned(&fixture);
    assert_eq!(fixture.drain(&mut consumer).len(), 2);
    let position = consumer.position(PARTITION).unwrap();
    fixture.log.delete_topic("t").unwrap();
    fixture.create_topic("t", 1);
    let plain = consumer.commit_offsets([(PARTITION, position.offset)]);
    let saved = assigned(&fixture).commit_offsets([(PARTITION, position)]);
    for result in [plain, saved] {
        assert!(matches!(result, Err(Error::TopicIdMismatch { .. })), "{result:?}");
    }
}

fn group_does_not_start_beyond_the_end(mode: Mode) {
    let fixture = setup(mode);
    let open = |offset| fixture.log.consumer("new").subscribe(["t"]).start_offset(StartOffset::Offset(offset)).open();
    assert!(matches!(open(Offset(8)), Err(Error::InvalidConfig { .. })));
    assert_eq!(fixture.join_and_drain(&mut open(Offset(2)).unwrap()).len(), 3);
}

fn reset_without_offsets_fails(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let mut consumer = fixture.member("missing").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    consumer.close().unwrap();
    let result = fixture.log.reset_group_offsets("g", All, OffsetResetTarget::Latest);
    assert!(matches!(result, Err(Error::InvalidConfig { .. })), "{result:?}");
}

fn reset_of_all_partitions_covers_added_partitions(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.log.reset_group_offsets("g", "t", OffsetResetTarget::Earliest).unwrap();
    fixture.log.increase_partitions_to("t", 2).unwrap();
    fixture.send("t", 1, 3);
    let reset = |target| fixture.log.reset_group_offsets("g", All, target).unwrap();
    assert_eq!(reset(OffsetResetTarget::Shift(1)), [(PARTITION.into(), Offset(0)), (("t", 1).into(), Offset(1))]);
    // A number means nothing in a partition without an offset.
    fixture.log.delete_group_offsets("g", [("t", 1)]).unwrap();
    assert_eq!(reset(OffsetResetTarget::Shift(1)), [(PARTITION.into(), Offset(0))]);
    assert_eq!(reset(OffsetResetTarget::Latest), [(PARTITION.into(), Offset(0)), (("t", 1).into(), Offset(3))]);
}
