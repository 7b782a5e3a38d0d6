//! Drops each future after every possible number of polls.

use std::time::Duration;

use taffrail::consumer::{AsyncConsumer, ConsumerRecords};
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::{Log, Offset, Record, TopicConfig};

use super::executor::{DropPoint, block_on, for_each_drop_point, on_executor, run_until};
use super::fixture::Fixture;
use crate::support::wait_until;

const HOUR: Duration = Duration::from_secs(3600);
const RECORDS: u64 = 6;

in_every_setup!(
    dropped_producer_futures_lose_no_accepted_record,
    dropped_consumer_futures_lose_no_record_and_commit_no_unread_offset,
    dropped_close_commits_no_unread_offset,
    dropped_transaction_futures_keep_transactions_atomic,
    dropped_open_leaves_the_log_usable,
);

fn dropped_producer_futures_lose_no_accepted_record(fixture: &Fixture) {
    for_each_drop_point(|point| {
        // There is memory for only one batch, so a send to the other partition has to wait.
        let builder = fixture.log.producer().linger(HOUR).batch_size(200).buffer_memory(200);
        let topic = fixture.create_topic(2);
        let producer = block_on(builder.open_async()).unwrap();
        let send = |value, partition| block_on(producer.send(&topic, Record::new(value).partition(partition))).unwrap();

        drop(send("other partition", 1));
        let accepted = run_until(point, producer.send(&topic, Record::new("send").partition(0))).map(Result::unwrap);
        let delivered = run_until(point, send("delivery", 0)).map(Result::unwrap);
        drop(send("flush", 0));
        let flushed = run_until(point, producer.clone().flush()).map(Result::unwrap);
        drop(send("close", 0));
        let closed = run_until(point, producer.close()).map(Result::unwrap);

        let expected = &["send", "delivery", "flush", "close"][usize::from(accepted.is_none())..];
        wait_until("the last record is written", || fixture.values(&topic).last().is_some_and(|last| last == "close"));
        assert_eq!(fixture.values(&topic), expected, "{point:?}");
        accepted.is_some() && delivered.is_some() && flushed.is_some() && closed.is_some()
    });
}

#[test]
fn dropped_flush_loses_no_failure() {
    for_each_drop_point(|point| {
        let storage = MemoryStorage::new(1);
        let log = Log::builder("/log").storage(storage.shared()).open().unwrap();
        log.create_topic("t", TopicConfig::new()).unwrap();
        let mut producer = block_on(log.producer().idempotent(false).open_async()).unwrap();
        block_on(producer.try_send("t", Record::new("durable")).unwrap()).unwrap();
        storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
        drop(producer.try_send("t", Record::new("lost")).unwrap());
        let result = run_until(point, producer.flush());
        let has_completed = result.is_some();
        assert!(result.unwrap_or_else(|| block_on(producer.flush())).is_err(), "{point:?}");
        has_completed
    });
}

/// A consumer that commits at every opportunity, and the offsets that it has returned.
struct Session {
    consumer: AsyncConsumer,
    group: String,
    read: Vec<u64>,
}

/// The records that a consumer has fetched when the future under test starts.
#[derive(Clone, Copy, Debug)]
enum Start {
    Nothing,
    /// The future of an earlier poll was dropped.
    AbandonedPoll,
    /// One of several fetched records was returned.
    PartlyRead,
}

const STARTS: [Start; 3] = [Start::Nothing, Start::AbandonedPoll, Start::PartlyRead];

impl Session {
    fn new(fixture: &Fixture, topic: &str, start: Start) -> Self {
        let group = fixture.new_name();
        let builder = fixture.log.consumer(&group).subscribe([topic]).auto_commit(Duration::ZERO);
        let mut session = Self { consumer: block_on(builder.open_async()).unwrap(), group, read: Vec::new() };
        match start {
            Start::Nothing => {}
            Start::AbandonedPoll => {
                let records = run_until(DropPoint { polls: 1, after_wakeup: true }, session.consumer.poll());
                session.read.extend(records.iter().flatten().flat_map(offsets));
            }
            Start::PartlyRead => session.receive(),
        }
        session
    }

    fn receive(&mut self) {
        self.read.push(block_on(self.consumer.recv()).unwrap().offset().0);
    }

    fn read_count(&self) -> u64 {
        self.read.len() as u64
    }
}

fn offsets(records: &ConsumerRecords) -> impl Iterator<Item = u64> {
    records.iter().map(|record| record.offset().0)
}

fn dropped_consumer_futures_lose_no_record_and_commit_no_unread_offset(fixture: &Fixture) {
    /// Runs one future. Returns the offsets that it read, or `None` if it was dropped.
    type Operation = fn(&mut AsyncConsumer, &str, DropPoint) -> Option<Vec<u64>>;
    let operations: [Operation; 7] = [
        |consumer, _, point| Some(offsets(&run_until(point, consumer.poll())?.unwrap()).collect()),
        |consumer, _, point| Some(vec![run_until(point, consumer.recv())?.unwrap().offset().0]),
        |consumer, _, point| run_until(point, consumer.commit()).map(|_| Vec::new()),
        |consumer, topic, point| {
            run_until(point, consumer.commit_offsets([((topic, 0), Offset(0))])).map(|_| Vec::new())
        },
        |consumer, _, point| {
            let record = run_until(point, consumer.recv_pending())?.unwrap();
            let offset = record.offset().0;
            record.done();
            Some(vec![offset])
        },
        |consumer, _, point| {
            Some(run_until(point, consumer.poll_to_end())?.unwrap().iter().flat_map(offsets).collect())
        },
        |consumer, _, point| run_until(point, consumer.call(taffrail::Consumer::commit)).map(|_| Vec::new()),
    ];
    let topic = fixture.topic_with_records(RECORDS);
    for (index, operation) in operations.into_iter().enumerate() {
        for start in STARTS {
            for_each_drop_point(|point| {
                let context = format!("operation {index}, {start:?}, {point:?}");
                let mut session = Session::new(fixture, &topic, start);
                if session.read_count() == RECORDS {
                    return false; // The earlier poll completed before it could be dropped.
                }
                let read = operation(&mut session.consumer, &topic, point);
                session.read.extend(read.iter().flatten());
                assert!(fixture.committed(&session.group, &topic) <= session.read_count(), "{context}");
                block_on(session.consumer.commit()).unwrap();
                assert_eq!(fixture.committed(&session.group, &topic), session.read_count(), "{context}");
                while session.read.last() != Some(&(RECORDS - 1)) {
                    session.receive();
                }
                assert_eq!(session.read, (0..RECORDS).collect::<Vec<_>>(), "{context}");
                read.is_some()
            });
        }
    }
}

fn dropped_close_commits_no_unread_offset(fixture: &Fixture) {
    let topic = fixture.topic_with_records(RECORDS);
    for start in [Start::AbandonedPoll, Start::PartlyRead] {
        for_each_drop_point(|point| {
            let Session { consumer, group, read } = Session::new(fixture, &topic, start);
            let closed = run_until(point, consumer.close()).map(Result::unwrap);
            wait_until("the member leaves", || !fixture.has_members(&group));
            let committed = fixture.committed(&group, &topic);
            // Nothing has shown that the last record was processed.
            assert!(committed <= read.last().copied().unwrap_or(0), "{start:?}, {point:?}");
            closed.is_some()
        });
    }
}

fn dropped_transaction_futures_keep_transactions_atomic(fixture: &Fixture) {
    let input = fixture.topic_with_records(RECORDS);
    let mut producer = block_on(fixture.log.transactional_producer("id").open_async()).unwrap();
    for commits in [true, false] {
        for_each_drop_point(|point| {
            let outputs = [fixture.create_topic(1), fixture.create_topic(1)];
            let group = fixture.new_name();
            let builder = fixture.log.consumer(&group).subscribe([&input]).max_poll_records(1);
            let mut consumer = block_on(builder.open_async()).unwrap();

            let has_begun = on_executor(|| {
                run_until(point, consumer.begin_transaction(&mut producer)).map(Result::unwrap).is_some()
            });
            let mut transaction = block_on(consumer.begin_transaction(&mut producer)).unwrap();
            block_on(transaction.poll()).unwrap();
            for topic in &outputs {
                run_until(point, block_on(transaction.send(topic, Record::new("a"))).unwrap()).transpose().unwrap();
            }
            let has_polled_again = run_until(point, transaction.poll()).map(Result::unwrap).is_some();
            let ended =
                if commits { run_until(point, transaction.commit()) } else { run_until(point, transaction.abort()) };

            // A later transaction must not include any record or offset from the one whose futures were dropped.
            let next = block_on(producer.begin()).unwrap();
            block_on(next.send(&outputs[0], Record::new("next"))).unwrap();
            block_on(next.commit()).unwrap();
            // A commit whose future is dropped may still complete.
            let is_committed = !fixture.values(&outputs[1]).is_empty();
            assert!(if ended.is_some() { is_committed == commits } else { commits || !is_committed }, "{point:?}");
            assert_eq!(fixture.values(&outputs[0]), ["a", "next"][usize::from(!is_committed)..], "{point:?}");
            let next_offset = if is_committed { 1 + u64::from(has_polled_again) } else { 0 };
            assert_eq!(block_on(consumer.recv()).unwrap().offset().0, next_offset, "{point:?}");
            has_begun && has_polled_again && ended.map(Result::unwrap).is_some()
        });
    }
}

/// Drops the client that an open returned. Returns `false` if the open did not complete, and panics if it failed.
fn drop_client<T>(opened: Option<taffrail::Result<T>>) -> bool {
    let Some(result) = opened else { return false };
    let client = result.unwrap();
    drop(client);
    true
}

fn dropped_open_leaves_the_log_usable(fixture: &Fixture) {
    let log = &fixture.log;
    let topic = fixture.topic_with_records(1);
    for_each_drop_point(|point| {
        on_executor(|| {
            let producer_opened = drop_client(run_until(point, log.producer().open_async()));
            let transactional_opened =
                drop_client(run_until(point, log.transactional_producer(fixture.new_name()).open_async()));
            let consumer_opened = drop_client(run_until(point, log.consumer("g").subscribe([&topic]).open_async()));
            let reader_opened = drop_client(run_until(point, log.reader().topics([&topic]).open_async()));
            producer_opened && transactional_opened && consumer_opened && reader_opened
        })
    });
    assert_eq!(fixture.values(&topic), ["0"]);
}
