//! Tests `poll_to_end`, which reads all partitions up to the ends that they had at the start.

use std::time::Duration;

use taffrail::storage::MemoryStorage;
use taffrail::{ConsumerRecords, Error, Log, Record, Result, TopicConfig};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    reader_stops_at_the_ends_although_records_keep_arriving,
    consumer_stops_at_the_ends_although_records_keep_arriving,
    ends_are_reached_past_markers_and_after_open_transactions,
    consumer_waits_for_partitions_that_another_member_still_holds,
    paused_partition_is_left_out,
);

const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates three partitions. The first is empty, and the others have three and five records.
fn setup(mode: Mode) -> ClientFixture {
    let fixture = ClientFixture::with_topic(mode, "t", 3);
    fixture.send("t", 1, 3);
    fixture.send("t", 2, 5);
    fixture
}

/// Runs one loop, and calls `after_poll` in each turn. Returns the number of records from each partition.
fn count(mut poll: impl FnMut() -> Result<Option<ConsumerRecords>>, after_poll: impl Fn()) -> [usize; 3] {
    let mut counts = [0; 3];
    while let Some(records) = poll().unwrap() {
        for record in &records {
            counts[record.partition() as usize] += 1;
        }
        after_poll();
    }
    counts
}

fn check_two_loops(fixture: &ClientFixture, mut poll: impl FnMut() -> Result<Option<ConsumerRecords>>) {
    let turns = std::cell::Cell::new(0);
    let send = || {
        (0..3).for_each(|partition| fixture.send("t", partition, 1));
        turns.set(turns.get() + 1);
    };
    assert_eq!(count(&mut poll, send), [0, 3, 5]);
    assert_eq!(count(&mut poll, || {}), [turns.get(); 3]);
    assert_eq!(count(&mut poll, || {}), [0; 3]);
}

fn reader_stops_at_the_ends_although_records_keep_arriving(mode: Mode) {
    let fixture = setup(mode);
    let mut reader = fixture.log.reader().topics(["t"]).max_poll_records(2).open().unwrap();
    check_two_loops(&fixture, || reader.poll_to_end(TIMEOUT));
}

fn consumer_stops_at_the_ends_although_records_keep_arriving(mode: Mode) {
    let fixture = setup(mode);
    let mut consumer = fixture.member("t").max_poll_records(2).open().unwrap();
    check_two_loops(&fixture, || consumer.poll_to_end(TIMEOUT));
}

fn ends_are_reached_past_markers_and_after_open_transactions(mode: Mode) {
    let fixture = setup(mode);
    let mut producer = fixture.log.transactional_producer("p").open().unwrap();
    let aborted = producer.begin().unwrap();
    aborted.send("t", Record::new("aborted").partition(1)).unwrap().wait().unwrap();
    aborted.abort().unwrap();
    let open = producer.begin().unwrap();
    open.send("t", Record::new("open").partition(2)).unwrap().wait().unwrap();
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    assert_eq!(fixture.drain(&mut reader).len(), 8);
    let result = reader.poll_to_end(Duration::ZERO);
    assert!(matches!(result, Err(Error::TimedOut { .. })), "{result:?}");
    open.commit().unwrap();
    fixture.advance(Duration::from_secs(1));
    assert_eq!(count(|| reader.poll_to_end(TIMEOUT), || {}), [0, 0, 1]);
}

fn consumer_waits_for_partitions_that_another_member_still_holds(mode: Mode) {
    let fixture = setup(mode);
    let mut holder = fixture.member("t").open().unwrap();
    fixture.join_and_drain(&mut holder);
    let mut consumer = fixture.member("t").open().unwrap();
    fixture.join(&mut consumer).unwrap();
    let result = consumer.poll_to_end(Duration::ZERO);
    assert!(matches!(result, Err(Error::TimedOut { .. })), "{result:?}");
    holder.close().unwrap();
    fixture.poll_for(&mut [], 6);
    assert_eq!(count(|| consumer.poll_to_end(TIMEOUT), || {}), [0, 3, 5]);
}

fn paused_partition_is_left_out(mode: Mode) {
    let fixture = setup(mode);
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    reader.pause(("t", 1)).unwrap();
    assert_eq!(count(|| reader.poll_to_end(TIMEOUT), || {}), [0, 0, 5]);
}

/// A commit returns before its markers are written.
#[test]
fn loop_includes_a_transaction_that_has_just_committed() {
    let log = Log::builder("data").storage(MemoryStorage::new(1).shared()).open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(3)).unwrap();
    let mut producer = log.transactional_producer("p").open().unwrap();
    let mut reader = log.reader().topics(["t"]).open().unwrap();
    for _ in 0..5 {
        let transaction = producer.begin().unwrap();
        for partition in 0..3 {
            transaction.send("t", Record::new("v").partition(partition)).unwrap();
        }
        transaction.commit().unwrap();
        assert_eq!(count(|| reader.poll_to_end(TIMEOUT), || {}), [1; 3]);
    }
}
