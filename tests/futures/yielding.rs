//! A loop over futures that are always ready still returns to its executor, and loses nothing by that.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_core::Stream;
use taffrail::{Offset, ReadOptions, Record};

use crate::executor::{block_on, poll_once};
use crate::fixture::Fixture;

/// Far more operations than may complete without a yield.
const OPERATIONS: u64 = 450;
const MAX_OPERATIONS_PER_POLL: u64 = 300;

/// Runs `operation` in a loop, and asserts that no single poll of that loop completes too many operations.
#[track_caller]
fn assert_yields(name: &str, mut operation: impl AsyncFnMut()) {
    let count = std::cell::Cell::new(0);
    let mut run = pin!(async {
        while count.get() < OPERATIONS {
            operation().await;
            count.set(count.get() + 1);
        }
    });
    crate::executor::Task::new().block_on(poll_fn(|context| {
        let before = count.get();
        let result = run.as_mut().poll(context);
        assert!(count.get() - before <= MAX_OPERATIONS_PER_POLL, "{name} does not yield");
        result
    }));
}

async fn next<S: Stream + Unpin>(stream: &mut S) -> Option<S::Item> {
    poll_fn(|context| Pin::new(&mut *stream).poll_next(context)).await
}

#[test]
fn sends_and_deliveries_yield() {
    let fixture = Fixture::standalone();
    let topic = fixture.create_topic(1);
    let mut producer = block_on(fixture.log.producer().open_async()).unwrap();
    let mut deliveries = Vec::new();
    assert_yields("send", async || deliveries.push(producer.send(&topic, Record::new("v")).await.unwrap()));
    block_on(producer.flush()).unwrap();
    assert_yields("a delivery", async || _ = deliveries.pop().unwrap().await.unwrap());
    assert_yields("a failed send", async || _ = producer.send("unknown", Record::new("v")).await.unwrap_err());

    let mut appender = block_on(fixture.log.appender((&topic, 0)).open_async()).unwrap();
    assert_yields("append", async || drop(appender.append(&[Record::new("v")]).await.unwrap()));

    let mut producer = block_on(fixture.log.transactional_producer("id").open_async()).unwrap();
    let transaction = block_on(producer.begin()).unwrap();
    assert_yields("a transaction", async || _ = transaction.send(&topic, Record::new("v")).await.unwrap());
    assert_yields("a failed transaction", async || {
        transaction.send("unknown", Record::new("v")).await.unwrap_err();
    });
}

#[test]
fn receiving_a_backlog_yields() {
    let fixture = Fixture::standalone();
    let topic = fixture.topic_with_records(OPERATIONS);
    let consumer = || block_on(fixture.log.consumer(&fixture.new_name()).subscribe([&topic]).open_async()).unwrap();
    let reader = || block_on(fixture.log.reader().topics([&topic]).open_async()).unwrap();

    let mut client = consumer();
    assert_yields("recv", async || _ = client.recv().await.unwrap());
    let mut client = consumer();
    assert_yields("a consumer's stream", async || _ = next(&mut client).await.unwrap().unwrap());
    let mut client = consumer();
    assert_yields("recv_pending", async || client.recv_pending().await.unwrap().done());
    let mut client = consumer();
    assert_yields("pending_records", async || next(&mut client.pending_records()).await.unwrap().unwrap().done());
    let mut client = reader();
    assert_yields("a reader's recv", async || _ = client.recv().await.unwrap());
    let mut client = reader();
    assert_yields("a reader's stream", async || _ = next(&mut client).await.unwrap().unwrap());
}

#[test]
fn calls_on_a_closed_log_yield() {
    let fixture = Fixture::standalone();
    let log = &fixture.log;
    let topic = fixture.create_topic(1);
    let partition = (&topic, 0);
    let mut producer = block_on(log.producer().open_async()).unwrap();
    let mut appender = block_on(log.appender(partition).open_async()).unwrap();
    let mut reader = block_on(log.reader().topics([&topic]).open_async()).unwrap();
    log.clone().close().unwrap();

    assert_yields("send", async || _ = producer.send(&topic, Record::new("v")).await);
    assert_yields("flush", async || _ = producer.flush().await);
    assert_yields("append", async || _ = appender.append(&[Record::new("v")]).await);
    assert_yields("an ended stream", async || _ = next(&mut reader).await);
    assert_yields("a producer's open", async || _ = log.producer().open_async().await);
    assert_yields("an appender's open", async || _ = log.appender(partition).open_async().await);
    assert_yields("a transactional open", async || _ = log.transactional_producer("id").open_async().await);
    assert_yields("a reader's open", async || _ = log.reader().topics([&topic]).open_async().await);
    assert_yields("a consumer's open", async || _ = log.consumer("g").subscribe([&topic]).open_async().await);
    assert_yields("fetch", async || _ = log.fetch_async(partition, Offset(0), ReadOptions::new()).await);
    assert_yields("high_watermark", async || _ = log.high_watermark_async(partition).await);
    assert_yields("delete_records", async || _ = log.delete_records_async(partition, Offset(0)).await);
    assert_yields("commit_offset", async || _ = log.commit_offset_async("g", partition, Offset(0)).await);
    assert_yields("committed_offset", async || _ = log.committed_offset_async("g", partition).await);
}

#[test]
fn select_between_ready_futures_yields() {
    let fixture = Fixture::standalone();
    let topic = fixture.topic_with_records(OPERATIONS);
    let producer = block_on(fixture.log.producer().open_async()).unwrap();
    let [mut first, mut second] =
        [(); 2].map(|()| block_on(fixture.log.reader().topics([&topic]).open_async()).unwrap());
    assert_yields("select!", async || {
        tokio::select! {
            biased;
            _ = first.recv() => {}
            _ = next(&mut second) => {}
            _ = producer.send(&topic, Record::new("v")) => {}
        }
    });
}

#[test]
fn futures_that_are_polled_only_once_lose_and_repeat_nothing() {
    let fixture = Fixture::standalone();
    let topic = fixture.create_topic(1);
    let producer = block_on(fixture.log.producer().open_async()).unwrap();
    let values: Vec<_> = (0..OPERATIONS).map(|index| index.to_string()).collect();
    for value in &values {
        let send = || poll_once(producer.send(&topic, Record::new(value)));
        drop(send().or_else(send).expect("two sends in a row have yielded").unwrap());
    }
    block_on(producer.close()).unwrap();

    let mut consumer = block_on(fixture.log.consumer("g").subscribe([&topic]).open_async()).unwrap();
    let mut received = Vec::new();
    while received.len() < values.len() {
        let record = poll_once(consumer.recv()).unwrap_or_else(|| block_on(consumer.recv())).unwrap();
        received.push(record.value_str().unwrap().to_owned());
    }
    assert_eq!(received, values);
    assert_eq!(fixture.values(&topic), values);
}

/// Another task runs between the polls of the sends, as it can in a `FuturesUnordered`.
#[test]
fn joined_sends_keep_their_order() {
    let fixture = Fixture::standalone();
    let topic = fixture.create_topic(1);
    let other_topic = fixture.create_topic(1);
    let producer = block_on(fixture.log.producer().open_async()).unwrap();
    let other_task = producer.clone();
    let values: Vec<_> = (0..OPERATIONS).map(|index| index.to_string()).collect();
    let mut sends: std::collections::VecDeque<_> =
        values.iter().map(|value| Box::pin(producer.send(&topic, Record::new(value)))).collect();
    while let Some(mut send) = sends.pop_front() {
        match send.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(delivery) => drop(delivery.unwrap()),
            Poll::Pending => {
                sends.push_back(send);
                drop(block_on(other_task.send(&other_topic, Record::new("v"))).unwrap());
            }
        }
    }
    block_on(other_task.close()).unwrap();
    assert_eq!(fixture.values(&topic), values);
}

#[test]
fn timeout_ends_a_loop_of_sends_on_tokio() {
    let fixture = Fixture::standalone();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async {
        let producer = fixture.log.producer().open_async().await.unwrap();
        let other_task = tokio::spawn(async {});
        // A send to an unknown topic never waits, not even for memory.
        let sends = async {
            for _ in 0..2_000_000 {
                producer.send("unknown", Record::new("v")).await.unwrap_err();
            }
        };
        assert!(tokio::time::timeout(Duration::from_millis(10), sends).await.is_err());
        assert!(other_task.is_finished());
    });
}
