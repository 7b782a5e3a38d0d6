//! Tests that commits cover only the records that the application has shown to be processed.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.

use std::time::Duration;

use taffrail::consumer::{ListenerResult, PendingRecord, RebalanceContext, RebalanceListener};
use taffrail::{Consumer, ConsumerRecords, Error, Offset, Result, TopicPartition};

use crate::support::clients::{ClientFixture, Mode, Poll, local_and_remote};
use crate::support::consumers::RecordingListener;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    every_kind_of_commit_stops_at_the_first_unfinished_record,
    explicit_offset_cannot_pass_an_unfinished_record,
    records_that_a_seek_fetches_again_do_not_count,
    close_does_not_commit_the_last_poll,
    close_keeps_what_was_committed_of_the_last_poll,
    slow_consumer_is_told_that_its_automatic_commit_came_too_late,
    new_group_is_told_when_retention_passes_it,
    stored_start_does_not_replace_a_later_commit,
);

const HOUR: Duration = Duration::from_secs(3600);

/// Lets the fixture's helpers poll for pending records, and collects them.
struct Handlers<'a> {
    consumer: &'a mut Consumer,
    records: Vec<PendingRecord>,
}

impl Poll for Handlers<'_> {
    fn poll(&mut self, timeout: Duration) -> Result<ConsumerRecords> {
        self.records.extend(self.consumer.poll_pending(timeout)?);
        Ok(ConsumerRecords::default())
    }

    fn try_poll(&mut self) -> Result<ConsumerRecords> {
        self.poll(Duration::ZERO)
    }

    fn has_joined(&self) -> bool {
        self.consumer.has_joined()
    }
}

/// Polls until no records are left, and returns them sorted by partition and offset.
pub(super) fn drain_pending(fixture: &ClientFixture, consumer: &mut Consumer) -> Result<Vec<PendingRecord>> {
    let mut handlers = Handlers { consumer, records: Vec::new() };
    loop {
        let count = handlers.records.len();
        fixture.poll(&mut handlers)?;
        if handlers.records.len() == count {
            handlers.records.sort_by_key(|record| (record.partition(), record.offset()));
            return Ok(handlers.records);
        }
    }
}

/// Marks all records as done except the one at `offset`, and returns that one.
fn finish_all_but(records: Vec<PendingRecord>, offset: u64) -> PendingRecord {
    let (mut kept, finished): (Vec<_>, Vec<_>) = records.into_iter().partition(|record| record.offset().0 == offset);
    finished.into_iter().rev().for_each(PendingRecord::done);
    kept.remove(0)
}

fn setup(mode: Mode, partitions: u32) -> ClientFixture {
    let fixture = ClientFixture::with_topic(mode, "t", partitions);
    (0..partitions).for_each(|partition| fixture.send("t", partition, 5));
    fixture
}

pub(super) fn committed(fixture: &ClientFixture) -> Vec<u64> {
    fixture.settle();
    fixture.log.describe_group("g").unwrap().offsets.iter().map(|entry| entry.committed.offset.0).collect()
}

/// Commits the positions that the listener's context reports.
struct CommitPositions;

impl RebalanceListener for CommitPositions {
    fn on_partitions_revoked(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        for partition in partitions {
            let position = context.position(partition)?;
            context.commit_offsets([(partition, position)])?;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug)]
enum CommitAtClose {
    Automatic,
    Listener,
    ListenerWithPositions,
}

impl CommitAtClose {
    const ALL: [Self; 3] = [Self::Automatic, Self::Listener, Self::ListenerWithPositions];

    fn open(self, fixture: &ClientFixture) -> Consumer {
        let builder = fixture.member("t").max_poll_records(2);
        let builder = match self {
            Self::Automatic => builder.auto_commit(HOUR),
            Self::Listener => {
                builder.rebalance_listener(RecordingListener { should_commit: true, ..Default::default() })
            }
            Self::ListenerWithPositions => builder.rebalance_listener(CommitPositions),
        };
        builder.open().unwrap()
    }
}

fn every_kind_of_commit_stops_at_the_first_unfinished_record(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut consumer = fixture.member("t").auto_commit(Duration::from_secs(60)).open().unwrap();
    let mut records = drain_pending(&fixture, &mut consumer).unwrap();
    records.pop().unwrap().done();
    records.remove(0).done();
    consumer.commit().unwrap();
    assert_eq!(committed(&fixture), [1]);
    records.remove(0).done();
    consumer.commit_with_callback(Result::unwrap);
    assert_eq!(committed(&fixture), [2]);
    records.remove(0).done();
    fixture.poll_for(&mut [&mut consumer], 61);
    assert_eq!(committed(&fixture), [3]);
    records.remove(0).done();
    consumer.close().unwrap();
    assert_eq!(committed(&fixture), [5]);

    for commit in CommitAtClose::ALL {
        let fixture = setup(mode, 1);
        let mut consumer = commit.open(&fixture);
        drop(finish_all_but(drain_pending(&fixture, &mut consumer).unwrap(), 3));
        consumer.close().unwrap();
        assert_eq!(committed(&fixture), [3], "{commit:?}");
    }
}

fn explicit_offset_cannot_pass_an_unfinished_record(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut consumer = fixture.member("t").open().unwrap();
    let _unfinished = finish_all_but(drain_pending(&fixture, &mut consumer).unwrap(), 2);
    let result = consumer.commit_offsets([(("t", 0), Offset(3))]);
    assert!(matches!(result, Err(Error::UnfinishedRecord { offset: Offset(2), .. })), "{result:?}");
    consumer.commit_offsets([(("t", 0), Offset(2))]).unwrap();
}

fn records_that_a_seek_fetches_again_do_not_count(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut consumer = fixture.member("t").open().unwrap();
    let mut old = drain_pending(&fixture, &mut consumer).unwrap();
    old.remove(0).done();
    consumer.seek(("t", 0), Offset(1)).unwrap();
    assert!(old.iter().all(PendingRecord::is_lost));
    let _unfinished = finish_all_but(drain_pending(&fixture, &mut consumer).unwrap(), 3);
    old.remove(2).done();
    drop(old);
    consumer.poll_pending(Duration::ZERO).unwrap();
    consumer.commit().unwrap();
    assert_eq!(committed(&fixture), [3]);
}

fn close_does_not_commit_the_last_poll(mode: Mode) {
    for commit in CommitAtClose::ALL {
        let fixture = setup(mode, 1);
        let mut consumer = commit.open(&fixture);
        for _ in 0..2 {
            assert_eq!(fixture.poll(&mut consumer).unwrap().len(), 2);
        }
        consumer.close().unwrap();
        assert_eq!(committed(&fixture), [2], "{commit:?}");
    }
}

fn close_keeps_what_was_committed_of_the_last_poll(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut consumer = CommitAtClose::Automatic.open(&fixture);
    assert_eq!(fixture.poll(&mut consumer).unwrap().len(), 2);
    consumer.commit_offsets([(("t", 0), Offset(1))]).unwrap();
    consumer.close().unwrap();
    assert_eq!(committed(&fixture), [1]);

    let mut consumer = CommitAtClose::Automatic.open(&fixture);
    assert_eq!(fixture.poll(&mut consumer).unwrap().len(), 2);
    consumer.commit().unwrap();
    consumer.close().unwrap();
    assert_eq!(committed(&fixture), [3]);
}

fn slow_consumer_is_told_that_its_automatic_commit_came_too_late(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut consumer = fixture.member("t").auto_commit(HOUR).max_poll_interval(Duration::from_secs(3)).open().unwrap();
    assert!(!fixture.poll(&mut consumer).unwrap().is_empty());
    fixture.poll_for(&mut [], 5);
    let message = consumer.try_poll().unwrap_err().to_string();
    assert!(message.contains("max_poll_records"), "{message}");
}

fn new_group_is_told_when_retention_passes_it(mode: Mode) {
    let fixture = setup(mode, 1);
    let subscribed = || fixture.member("t").open().unwrap();
    let assigned = || fixture.log.consumer("manual").assign([("t", 0)]).open().unwrap();
    for mut consumer in [subscribed(), assigned()] {
        assert!(!fixture.poll(&mut consumer).unwrap().is_empty());
    }
    fixture.log.delete_records(("t", 0), Offset(3)).unwrap();
    for mut consumer in [subscribed(), assigned()] {
        let result = fixture.poll(&mut consumer);
        assert!(matches!(result, Err(Error::OffsetOutOfRange { requested: Offset(0), .. })), "{result:?}");
    }
}

fn stored_start_does_not_replace_a_later_commit(mode: Mode) {
    let fixture = setup(mode, 1);
    let open = || fixture.log.consumer("g").assign([("t", 0)]).open().unwrap();
    let mut late = open();
    assert_eq!(late.position(("t", 0)).unwrap().offset, Offset(0));
    open().commit_offsets([(("t", 0), Offset(4))]).unwrap();
    assert!(!fixture.poll(&mut late).unwrap().is_empty());
    assert_eq!(committed(&fixture), [4]);
}
