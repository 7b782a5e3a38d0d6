//! Tests that commits cover only the records that the application has shown to be processed.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.

use std::time::Duration;

use taffrail::consumer::{ListenerResult, PendingRecord, RebalanceContext, RebalanceListener};
use taffrail::{Consumer, ConsumerRecords, Error, Offset, Record, Result, TopicPartition};

use crate::support::clients::{ClientFixture, Mode, Poll, local_and_remote};
use crate::support::consumers::RecordingListener;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    every_kind_of_commit_stops_at_the_first_unfinished_record,
    explicit_offset_cannot_pass_an_unfinished_record,
    dropped_record_stops_only_its_partition,
    record_that_is_never_finished_stops_its_partition_and_is_reported,
    records_from_before_a_seek_do_not_count,
    records_of_a_revoked_partition_do_not_count,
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
fn drain_pending(fixture: &ClientFixture, consumer: &mut Consumer) -> Result<Vec<PendingRecord>> {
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

fn committed(fixture: &ClientFixture) -> Vec<u64> {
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
    consumer.commit_async(Result::unwrap);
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

fn dropped_record_stops_only_its_partition(mode: Mode) {
    let fixture = setup(mode, 2);
    let mut consumer = fixture.member("t").open().unwrap();
    let mut records = drain_pending(&fixture, &mut consumer).unwrap();
    records.split_off(5).into_iter().for_each(PendingRecord::done);
    drop(records.remove(2));
    (0..2).for_each(|partition| fixture.send("t", partition, 1));

    // A seek to the dropped record would skip the earlier ones, so the error waits until they are done.
    let others = drain_pending(&fixture, &mut consumer).unwrap();
    assert_eq!(others.iter().map(|record| record.partition()).collect::<Vec<_>>(), [1]);
    records.into_iter().chain(others).for_each(PendingRecord::done);
    let error = consumer.poll_pending(Duration::ZERO).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the record at offset 2 of t-0 is unfinished: it was dropped without a call of `done`, which has stopped the \
         partition; `seek` to that offset to receive it again, or to the next one to skip it"
    );
    consumer.commit().unwrap();
    assert_eq!(committed(&fixture), [2, 6]);
    consumer.seek(("t", 0), Offset(2)).unwrap();
    assert_eq!(drain_pending(&fixture, &mut consumer).unwrap().len(), 4);
}

fn record_that_is_never_finished_stops_its_partition_and_is_reported(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let mut producer = fixture.log.producer().open().unwrap();
    for _ in 0..11_000 {
        let _ = producer.send("t", Record::new("")).unwrap();
    }
    producer.flush().unwrap();
    let mut consumer = fixture.member("t").max_poll_interval(Duration::from_secs(60)).open().unwrap();
    let records = drain_pending(&fixture, &mut consumer).unwrap();
    let returned = records.len();
    assert!((10_000..=10_500).contains(&returned), "{returned}");
    let stuck = finish_all_but(records, 7);
    let error = (0..130).find_map(|_| {
        fixture.advance(Duration::from_millis(500));
        consumer.poll_pending(Duration::ZERO).map(|records| assert!(records.is_empty())).err()
    });
    let message = error.unwrap().to_string();
    assert!(message.contains("offset 7 of t-0") && message.contains("max_poll_interval"), "{message}");
    stuck.done();
    assert_eq!(drain_pending(&fixture, &mut consumer).unwrap().len(), 11_000 - returned);
}

fn records_from_before_a_seek_do_not_count(mode: Mode) {
    let fixture = setup(mode, 1);
    let mut consumer = fixture.member("t").open().unwrap();
    let mut old = drain_pending(&fixture, &mut consumer).unwrap();
    consumer.seek(("t", 0), Offset(1)).unwrap();
    let _unfinished = finish_all_but(drain_pending(&fixture, &mut consumer).unwrap(), 3);
    old.remove(3).done();
    drop(old);
    consumer.poll_pending(Duration::ZERO).unwrap();
    consumer.commit().unwrap();
    assert_eq!(committed(&fixture), [3]);
}

fn records_of_a_revoked_partition_do_not_count(mode: Mode) {
    let fixture = setup(mode, 2);
    let mut first = fixture.member("t").auto_commit(HOUR).open().unwrap();
    let mut records = drain_pending(&fixture, &mut first).unwrap();
    let unfinished = [finish_all_but(records.split_off(5), 2), finish_all_but(records, 2)];
    let mut second = fixture.member("t").open().unwrap();
    let received = fixture.poll_for(&mut [&mut first, &mut second], 15);
    assert_eq!(received[1].iter().map(|(_, offset)| *offset).collect::<Vec<_>>(), [2, 3, 4]);
    unfinished.into_iter().for_each(PendingRecord::done);
    first.commit().unwrap();
    let mut expected = [5, 5];
    expected[second.assignment()[0].partition as usize] = 2;
    assert_eq!(committed(&fixture), expected);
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

#[test]
fn dropping_a_record_on_another_thread_wakes_the_poll() {
    let log = taffrail::Log::builder("data").storage(taffrail::storage::MemoryStorage::new(1).shared()).open().unwrap();
    log.create_topic("t", taffrail::TopicConfig::new()).unwrap();
    log.producer().open().unwrap().send("t", Record::new("v")).unwrap().wait().unwrap();
    let mut consumer = log.consumer("g").subscribe(["t"]).max_poll_interval(HOUR).open().unwrap();
    let records = consumer.poll_pending(HOUR).unwrap();
    let handler = std::thread::spawn(move || drop(records));
    assert!(matches!(consumer.poll_pending(HOUR), Err(Error::UnfinishedRecord { .. })));
    handler.join().unwrap();
}
