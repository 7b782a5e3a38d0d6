//! A call whose future was dropped takes effect before any later call, or not at all.

use std::task::{Context, Waker};
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::consumer::StartOffset;
use taffrail::{Offset, Record};

use crate::executor::{block_on, poll_once};
use crate::fixture::Fixture;
use crate::support::WATCHDOG;

in_every_setup!(
    cancelled_open_does_not_fence_a_later_transactional_producer,
    cancelled_open_does_not_end_a_later_appender,
    cancelled_open_does_not_move_the_start_of_a_later_consumer,
    dropped_static_member_does_not_replace_its_successor,
    cancelled_commit_does_not_overwrite_a_later_one,
    closure_of_a_dropped_consumer_does_not_wait_for_itself,
);

const ROUNDS: u64 = if cfg!(feature = "slow-tests") { 100 } else { 10 };

/// Each round cancels this many calls, so that their threads compete with the later call.
const CANCELLED_CALLS: usize = 4;

/// Gives the threads of the cancelled calls time to do harm.
fn let_other_threads_run() {
    std::thread::sleep(Duration::from_millis(2));
}

fn closure_of_a_dropped_consumer_does_not_wait_for_itself(fixture: &Fixture) {
    let topic = fixture.create_topic(1);
    let mut consumer = block_on(fixture.log.consumer(&topic).assign([(&topic, 0)]).open_async()).unwrap();
    let (events, received) = std::sync::mpsc::channel();
    let (keep_waiting, dropped) = std::sync::mpsc::channel::<()>();
    let log = fixture.log.clone();
    let mut call = Box::pin(consumer.call(move |_| {
        events.send("started").unwrap();
        dropped.recv().unwrap_err();
        log.commit_offset(&topic, (&topic, 0), Offset(0))?;
        events.send("committed").unwrap();
        Ok(())
    }));
    assert!(call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    assert_eq!(received.recv_timeout(WATCHDOG), Ok("started"));
    drop(call);
    drop(consumer);
    drop(keep_waiting);
    assert_eq!(received.recv_timeout(WATCHDOG), Ok("committed"));
}

fn cancelled_open_does_not_fence_a_later_transactional_producer(fixture: &Fixture) {
    let builder = || fixture.log.transactional_producer("id");
    for round in 0..ROUNDS {
        for _ in 0..CANCELLED_CALLS {
            drop(poll_once(builder().open_async()));
        }
        if round % 2 == 0 {
            let mut producer = block_on(builder().open_async()).unwrap();
            let_other_threads_run();
            block_on(block_on(producer.begin()).unwrap().commit()).unwrap();
        } else {
            let mut producer = builder().open().unwrap();
            let_other_threads_run();
            producer.begin().unwrap().commit().unwrap();
        }
    }
}

fn cancelled_open_does_not_end_a_later_appender(fixture: &Fixture) {
    let topic = fixture.create_topic(1);
    let builder = || fixture.log.appender((&topic, 0));
    for round in 0..ROUNDS {
        for _ in 0..CANCELLED_CALLS {
            drop(poll_once(builder().open_async()));
        }
        if round % 2 == 0 {
            let mut appender = block_on(builder().open_async()).unwrap();
            let_other_threads_run();
            block_on(block_on(appender.append(&[Record::new("v")])).unwrap()).unwrap();
        } else {
            let mut appender = builder().open().unwrap();
            let_other_threads_run();
            appender.append(&[Record::new("v")]).unwrap().wait().unwrap();
        }
    }
}

fn cancelled_open_does_not_move_the_start_of_a_later_consumer(fixture: &Fixture) {
    let topic = fixture.create_topic(1);
    let producer = fixture.log.producer().open().unwrap();
    for _ in 0..ROUNDS {
        let group = fixture.new_name();
        let builder = || fixture.log.consumer(&group).assign([(&topic, 0)]);
        for _ in 0..CANCELLED_CALLS {
            drop(poll_once(builder().start_offset(StartOffset::Latest).open_async()));
        }
        let mut consumer = builder().open().unwrap();
        let sent = producer.send(&topic, Record::new("v")).unwrap().wait().unwrap();
        let_other_threads_run();
        assert!(consumer.position((&topic, 0)).unwrap().offset <= sent.offset, "the group skips a later record");
    }
}

fn dropped_static_member_does_not_replace_its_successor(fixture: &Fixture) {
    let topic = fixture.topic_with_records(1);
    for _ in 0..ROUNDS {
        let group = fixture.new_name();
        let builder = || fixture.log.consumer(&group).subscribe([&topic]).instance_id("instance");
        let mut old = block_on(builder().open_async()).unwrap();
        // Keep the old consumer's thread busy, so that its first poll is still queued when it is dropped.
        poll_once(old.call(|_| {
            let_other_threads_run();
            Ok(())
        }));
        poll_once(old.recv());
        drop(old);

        let mut consumer = builder().open().unwrap();
        assert_eq!(consumer.poll(WATCHDOG).unwrap().len(), 1);
        let_other_threads_run();
        consumer.commit().unwrap();
    }
}

fn cancelled_commit_does_not_overwrite_a_later_one(fixture: &Fixture) {
    let log = &fixture.log;
    let topic = fixture.topic_with_records(2);
    let partition = (topic.as_str(), 0);
    let consumer = || log.consumer("g").assign([partition]);
    let cancelled_commits: [&dyn Fn(); 2] =
        [&|| drop(poll_once(log.commit_offset_async("g", partition, Offset(1)))), &|| {
            let mut old = block_on(consumer().open_async()).unwrap();
            poll_once(old.call(|_| {
                let_other_threads_run();
                Ok(())
            }));
            poll_once(old.commit_offsets([(partition, Offset(1))]));
        }];
    let later_commits: [&dyn Fn(); 4] = [
        &|| log.commit_offset("g", partition, Offset(2)).unwrap(),
        &|| block_on(log.commit_offset_async("g", partition, Offset(2))).unwrap(),
        &|| consumer().open().unwrap().commit_offsets([(partition, Offset(2))]).unwrap(),
        &|| drop(log.reset_group_offsets("g", partition, OffsetResetTarget::Latest).unwrap()),
    ];
    for _ in 0..ROUNDS / 4 {
        for cancelled_commit in cancelled_commits {
            for later_commit in later_commits {
                cancelled_commit();
                later_commit();
                let_other_threads_run();
                assert_eq!(log.committed_offset("g", partition).unwrap().unwrap().offset, Offset(2));
            }
        }
    }
}

#[test]
#[cfg(feature = "slow-tests")]
fn cancelled_calls_of_a_node_that_is_cut_off_do_not_overtake_those_of_another_node() {
    let network = taffrail::InProcessNetwork::new();
    let (cut_off, leader) = crate::fixture::client_and_leader(&network);
    let partition = ("t", 0);
    cut_off.create_topic("t", taffrail::TopicConfig::new()).unwrap();
    cut_off.transactional_producer("id").open().unwrap();
    cut_off.appender(partition).open().unwrap();
    cut_off.commit_offset("g", partition, Offset(0)).unwrap();

    network.disconnect(taffrail::NodeId(2));
    let cancelled = async {
        tokio::join!(
            cut_off.transactional_producer("id").open_async(),
            cut_off.appender(partition).open_async(),
            cut_off.commit_offset_async("g", partition, Offset(1)),
        )
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(Duration::from_millis(100), cancelled).await }).unwrap_err();
    let mut producer = leader.transactional_producer("id").open().unwrap();
    let mut appender = leader.appender(partition).open().unwrap();
    leader.commit_offset("g", partition, Offset(2)).unwrap();

    std::thread::sleep(Duration::from_secs(2));
    network.reconnect(taffrail::NodeId(2));
    // Longer than the timeout of the lost requests.
    std::thread::sleep(Duration::from_secs(4));
    producer.begin().unwrap().commit().unwrap();
    appender.append(&[Record::new("v")]).unwrap().wait().unwrap();
    assert_eq!(leader.committed_offset("g", partition).unwrap().unwrap().offset, Offset(2));
}
