//! Streams, rebalances and panics.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::time::Duration;

use futures_core::Stream;
use taffrail::admin::OffsetResetTarget;
use taffrail::consumer::{ListenerResult, PendingRecord, RebalanceContext, RebalanceListener};
use taffrail::{Error, Offset, Record, TopicPartition};

use super::executor::{IS_EXECUTOR, block_on, on_executor, poll_once};
use super::fixture::Fixture;
use crate::support::{WATCHDOG, wait_until};

in_every_setup!(
    stream_waits_for_records_and_ends_when_the_log_closes,
    poll_and_seek_continue_after_the_last_returned_record,
    seek_discards_the_error_of_an_abandoned_poll,
    dropping_an_idle_consumer_leaves_the_group,
    rebalance_commits_only_returned_records,
    abandoned_poll_of_many_partitions_is_neither_committed_nor_lost,
    slow_receiver_starves_no_partition,
    poll_to_end_advances_although_each_future_is_polled_only_once,
    close_commits_only_records_after_which_another_was_requested,
    commits_stop_at_the_first_unfinished_pending_record,
    pending_records_keep_their_order_through_a_retry_and_a_graceful_stop,
    pending_record_that_no_future_has_returned_holds_up_no_stop,
    poll_to_end_finishes_at_the_ends_of_the_start,
    slow_receiver_commits_before_its_fetch_is_used_up,
    receiver_continues_at_a_reset_that_has_failed_its_commit,
);

fn next<S: Stream + Send + Unpin>(stream: &mut S) -> impl Future<Output = Option<S::Item>> + Send {
    poll_fn(|context| Pin::new(&mut *stream).poll_next(context))
}

fn stream_waits_for_records_and_ends_when_the_log_closes(fixture: &Fixture) {
    let log = &fixture.log;
    let topic = fixture.create_topic(2);
    let mut reader = block_on(log.reader().topics([&topic]).open_async()).unwrap();
    assert!(poll_once(next(&mut reader)).is_none());
    log.producer().open().unwrap().send(&topic, Record::new("a").partition(1)).unwrap().wait().unwrap();
    let record = block_on(next(&mut reader)).unwrap().unwrap();
    assert_eq!((record.topic(), record.partition(), record.value_str()), (&*topic, 1, Some("a")));

    assert!(poll_once(next(&mut reader)).is_none());
    log.clone().close().unwrap();
    assert!(matches!(block_on(next(&mut reader)), Some(Err(Error::Closed { .. }))));
    assert!(block_on(next(&mut reader)).is_none());
    assert_eq!(record.value_str(), Some("a"));
}

fn poll_and_seek_continue_after_the_last_returned_record(fixture: &Fixture) {
    let topic = fixture.topic_with_records(5);
    block_on(async {
        let mut reader = fixture.log.reader().topics([&topic]).open_async().await.unwrap();
        assert_eq!(reader.recv().await.unwrap().offset(), Offset(0));
        assert_eq!(reader.poll().await.unwrap().iter().next().unwrap().offset(), Offset(1));
        let name = topic.clone();
        reader.call(move |reader| reader.seek((&name, 0), Offset(2))).await.unwrap();
        assert_eq!(reader.recv().await.unwrap().offset(), Offset(2));
        let position = reader.call(move |reader| reader.position((&topic, 0))).await.unwrap();
        assert!(position.offset == Offset(3) && position.leader_epoch.is_some(), "{position:?}");
        assert_eq!(reader.recv().await.unwrap().offset(), Offset(3));
    });
}

fn seek_discards_the_error_of_an_abandoned_poll(fixture: &Fixture) {
    let topic = fixture.topic_with_records(5);
    let mut reader = block_on(fixture.log.reader().topics([&topic]).open_async()).unwrap();
    for _ in 0..20 {
        let beyond = topic.clone();
        let within = topic.clone();
        block_on(reader.call(move |reader| reader.seek((&beyond, 0), Offset(99)))).unwrap();
        // Start a poll at the out-of-range offset, and drop its future. The poll continues in the background, so its
        // error usually arrives after the drop. The next seek must discard that error.
        assert!(!matches!(poll_once(reader.recv()), Some(Ok(_))));
        block_on(reader.call(move |reader| reader.seek((&within, 0), Offset(2)))).unwrap();
        assert_eq!(block_on(reader.recv()).unwrap().offset(), Offset(2));
    }
}

fn dropping_an_idle_consumer_leaves_the_group(fixture: &Fixture) {
    let topic = fixture.topic_with_records(1);
    let mut consumer = block_on(fixture.log.consumer("g").subscribe([topic]).open_async()).unwrap();
    block_on(consumer.poll()).unwrap();
    assert!(poll_once(consumer.poll()).is_none());
    on_executor(|| drop(consumer));
    wait_until("the member leaves", || !fixture.has_members("g"));
}

fn slow_receiver_commits_before_its_fetch_is_used_up(fixture: &Fixture) {
    let topic = fixture.topic_with_records(100);
    let builder = fixture.log.consumer("g").subscribe([&topic]).auto_commit(Duration::ZERO);
    let mut consumer = block_on(builder.open_async()).unwrap();
    for offset in 0..3 {
        assert_eq!(block_on(consumer.recv()).unwrap().offset(), Offset(offset));
        std::thread::sleep(Duration::from_millis(100));
    }
    wait_until("an automatic commit", || fixture.committed("g", &topic) > 0);
    assert!(fixture.committed("g", &topic) <= 2);
}

/// Creates a topic with two records in each of three partitions.
fn three_partitions(fixture: &Fixture) -> String {
    let topic = fixture.create_topic(3);
    let producer = fixture.log.producer().open().unwrap();
    for partition in [0, 1, 2, 0, 1, 2] {
        producer.send(&topic, Record::new("a").partition(partition)).unwrap().wait().unwrap();
    }
    topic
}

fn abandoned_poll_of_many_partitions_is_neither_committed_nor_lost(fixture: &Fixture) {
    let topic = three_partitions(fixture);
    let partitions = [0, 1, 2].map(|partition| TopicPartition::from((&topic, partition)));
    for returned_first in 0..6 {
        let builder = fixture.log.consumer(format!("g{returned_first}")).assign(&partitions);
        let mut consumer = block_on(builder.open_async()).unwrap();
        let mut returned = Vec::new();
        if let Some(records) = poll_once(consumer.poll()) {
            returned.extend(records.unwrap());
        }
        while returned.len() < returned_first {
            returned.push(block_on(consumer.recv()).unwrap());
        }
        block_on(consumer.commit()).unwrap();
        let partitions = partitions.clone();
        let committed = block_on(consumer.call(move |consumer| consumer.committed(partitions))).unwrap();
        assert_eq!(committed.iter().map(|(_, committed)| committed.offset.0).sum::<u64>(), returned.len() as u64);

        while returned.len() < 6 {
            returned.extend(block_on(consumer.poll()).unwrap());
        }
        let mut returned: Vec<_> = returned.iter().map(|record| (record.partition(), record.offset().0)).collect();
        returned.sort_by_key(|(partition, _)| *partition);
        assert_eq!(returned, [(0, 0), (0, 1), (1, 0), (1, 1), (2, 0), (2, 1)]);
    }
}

fn slow_receiver_starves_no_partition(fixture: &Fixture) {
    let topic = three_partitions(fixture);
    let producer = fixture.log.producer().open().unwrap();
    let mut consumer = block_on(fixture.log.consumer("g").subscribe([&topic]).open_async()).unwrap();
    let mut served = BTreeSet::new();
    for _ in 0..50 {
        let partition = block_on(consumer.recv()).unwrap().partition();
        served.insert(partition);
        if served.len() == 3 {
            return;
        }
        // The partition stays busy, and the other records of its poll become too old to be returned.
        producer.send(&topic, Record::new("a").partition(partition)).unwrap().wait().unwrap();
        std::thread::sleep(Duration::from_millis(100));
    }
    panic!("only the partitions {served:?} were read");
}

struct CommitOnRevoke;

impl RebalanceListener for CommitOnRevoke {
    fn on_partitions_revoked(&mut self, context: &mut RebalanceContext<'_>, _: &[TopicPartition]) -> ListenerResult {
        assert!(!IS_EXECUTOR.get());
        context.commit()?;
        Ok(())
    }
}

fn rebalance_commits_only_returned_records(fixture: &Fixture) {
    let topic = fixture.topic_with_records(5);
    let other = fixture.create_topic(1);
    let builder = fixture.log.consumer("g").subscribe([&topic]).rebalance_listener(CommitOnRevoke);
    let mut consumer = block_on(builder.open_async()).unwrap();
    block_on(consumer.recv()).unwrap();
    let name = topic.clone();
    block_on(consumer.call(move |consumer| consumer.pause(name.as_str()).and(consumer.subscribe([other])))).unwrap();
    assert!(poll_once(consumer.recv()).is_none());
    wait_until("the listener commits", || fixture.committed("g", &topic) > 0);
    assert_eq!(fixture.committed("g", &topic), 1);
}

#[test]
fn fetched_records_are_withheld_once_another_member_owns_them() {
    let fixture = Fixture::standalone();
    let log = &fixture.log;
    let topic = fixture.topic_with_records(5);
    let slow = log.consumer("g").subscribe([&topic]).max_poll_interval(Duration::from_millis(500));
    let mut slow = block_on(slow.open_async()).unwrap();
    block_on(slow.recv()).unwrap();
    let mut successor = log.consumer("g").subscribe([&topic]).open().unwrap();
    while successor.position((&topic, 0)).map_or(true, |position| position.offset < Offset(5)) {
        assert!(!successor.poll(WATCHDOG).unwrap().is_empty());
    }
    successor.commit().unwrap();
    successor.close().unwrap();
    log.producer().open().unwrap().send(&topic, Record::new("new")).unwrap().wait().unwrap();
    assert_eq!(block_on(slow.recv()).unwrap().value_str(), Some("new"));
}

#[derive(Default)]
struct PanicOnFirstAssign {
    has_panicked: bool,
}

impl RebalanceListener for PanicOnFirstAssign {
    fn on_partitions_assigned(&mut self, _: &mut RebalanceContext<'_>, _: &[TopicPartition]) -> ListenerResult {
        if self.has_panicked {
            return Ok(());
        }
        self.has_panicked = true;
        panic!("a bug in the listener");
    }
}

#[test]
fn listener_panic_reaches_the_task_and_the_consumer_continues() {
    let fixture = Fixture::standalone();
    let builder = fixture.log.consumer("g").subscribe([fixture.topic_with_records(1)]);
    let mut consumer = block_on(builder.rebalance_listener(PanicOnFirstAssign::default()).open_async()).unwrap();
    let panic = on_executor(|| catch_unwind(AssertUnwindSafe(|| block_on(consumer.recv())))).unwrap_err();
    assert_eq!(panic.downcast_ref(), Some(&"a bug in the listener"));
    assert_eq!(block_on(consumer.recv()).unwrap().offset(), Offset(0));
}

fn close_commits_only_records_after_which_another_was_requested(fixture: &Fixture) {
    let topic = fixture.topic_with_records(20);
    for commits_in_between in [false, true] {
        let group = fixture.new_name();
        block_on(async {
            let builder = fixture.log.consumer(&group).subscribe([&topic]).auto_commit(WATCHDOG);
            let mut consumer = builder.open_async().await.unwrap();
            for _ in 0..9 {
                consumer.recv().await.unwrap();
            }
            if commits_in_between {
                consumer.commit().await.unwrap();
            }
            // The handler of this record fails.
            assert_eq!(consumer.recv().await.unwrap().offset(), Offset(9));
            consumer.close().await.unwrap();
        });
        assert_eq!(fixture.committed(&group, &topic), 9);
    }
}

fn commits_stop_at_the_first_unfinished_pending_record(fixture: &Fixture) {
    let topic = fixture.topic_with_records(20);
    let group = fixture.new_name();
    let builder = fixture.log.consumer(&group).subscribe([&topic]).auto_commit(WATCHDOG);
    let mut consumer = block_on(builder.open_async()).unwrap();
    let mut stream = consumer.pending_records();
    let mut records: Vec<_> = (0..6).map(|_| block_on(next(&mut stream)).unwrap().unwrap()).collect();
    drop(stream);
    let unfinished = records.remove(2);
    for record in records.into_iter().rev() {
        record.done();
    }
    block_on(consumer.commit()).unwrap();
    assert_eq!(fixture.committed(&group, &topic), 2);
    unfinished.done();
    block_on(consumer.recv_pending()).unwrap().done();
    block_on(consumer.close()).unwrap();
    assert_eq!(fixture.committed(&group, &topic), 7);
}

/// Creates a topic with one partition, and a record for each character of `keys`.
fn topic_with_keys(fixture: &Fixture, keys: &str) -> String {
    let topic = fixture.create_topic(1);
    let producer = fixture.log.producer().linger(WATCHDOG).open().unwrap();
    for key in keys.as_bytes().chunks(1) {
        let _ = producer.send(&topic, Record::new("v").key(key)).unwrap();
    }
    producer.close().unwrap();
    topic
}

fn pending_records_keep_their_order_through_a_retry_and_a_graceful_stop(fixture: &Fixture) {
    let topic = topic_with_keys(fixture, "aaaba");
    let group = fixture.new_name();
    let mut consumer = block_on(fixture.log.consumer(&group).subscribe([&topic]).open_async()).unwrap();
    let first = block_on(consumer.recv_pending()).unwrap();
    let other_key = block_on(consumer.recv_pending()).unwrap();
    assert_eq!([first.offset(), other_key.offset()], [Offset(0), Offset(3)]);
    other_key.done();
    drop(first);
    let repeated = block_on(consumer.recv_pending()).unwrap();
    assert_eq!((repeated.offset(), repeated.attempt()), (Offset(0), 2));

    let mut dispatched = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(move || repeated.done());
        let dispatch = |record: PendingRecord| {
            dispatched.push(record.offset());
            scope.spawn(move || record.done());
        };
        block_on(consumer.close_gracefully(WATCHDOG, dispatch)).unwrap();
    });
    assert_eq!(dispatched, [Offset(1), Offset(2)]);
    assert_eq!(fixture.committed(&group, &topic), 4);
}

fn pending_record_that_no_future_has_returned_holds_up_no_stop(fixture: &Fixture) {
    let topic = topic_with_keys(fixture, "abc");
    let group = fixture.new_name();
    let mut consumer = block_on(fixture.log.consumer(&group).subscribe([&topic]).open_async()).unwrap();
    block_on(consumer.recv_pending()).unwrap().done();
    block_on(consumer.close_gracefully(WATCHDOG, |record| panic!("{record:?} was dispatched"))).unwrap();
    assert_eq!(fixture.committed(&group, &topic), 1);
}

fn poll_to_end_finishes_at_the_ends_of_the_start(fixture: &Fixture) {
    let topic = fixture.topic_with_records(5);
    let producer = fixture.log.producer().open().unwrap();
    let mut reader = block_on(fixture.log.reader().topics([&topic]).max_poll_records(2).open_async()).unwrap();
    let mut count = 0;
    while let Some(records) = block_on(reader.poll_to_end()).unwrap() {
        count += records.len();
        producer.send(&topic, Record::new("later")).unwrap().wait().unwrap();
    }
    assert_eq!(count, 5);
    assert_eq!(block_on(reader.recv()).unwrap().offset(), Offset(5));
}

fn poll_to_end_advances_although_each_future_is_polled_only_once(fixture: &Fixture) {
    let topic = fixture.topic_with_records(5);
    let mut reader = block_on(fixture.log.reader().topics([&topic]).max_poll_records(2).open_async()).unwrap();
    let mut count = 0;
    wait_until("the reader has reached the end", || match poll_once(reader.poll_to_end()).map(Result::unwrap) {
        Some(Some(records)) => {
            count += records.len();
            false
        }
        Some(None) => true,
        None => false,
    });
    assert_eq!(count, 5);
}

fn receiver_continues_at_a_reset_that_has_failed_its_commit(fixture: &Fixture) {
    let topic = fixture.topic_with_records(6);
    let group = fixture.new_name();
    let mut consumer = block_on(fixture.log.consumer(&group).subscribe([&topic]).open_async()).unwrap();
    assert_eq!(block_on(consumer.recv()).unwrap().offset(), Offset(0));
    fixture.log.reset_running_group(&group, topic.as_str(), OffsetResetTarget::Offset(Offset(4))).unwrap();
    assert!(matches!(block_on(consumer.commit()), Err(Error::OffsetsReset { .. })));
    assert_eq!(block_on(consumer.recv()).unwrap().offset(), Offset(4));
}
