//! Tests rebalance listener callbacks, their order, and the consumer state that survives a rebalance.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.
//! `fixture.send(topic, partition, count)` writes `count` records. `fixture.poll_for(consumers, seconds)` polls for
//! that much virtual time and returns the records of each consumer.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock, MonotonicTime};
use taffrail::consumer::{ListenerResult, RebalanceContext, RebalanceListener};
use taffrail::storage::{MemoryStorage, OperationKind};
use taffrail::{Consumer, Error, Log, Offset, Record, Result, Timestamp, TopicConfig, TopicPartition};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::{OnePartition as _, RecordingListener, assigned_names, committed_offset};
use crate::support::wait_until;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    listener_receives_incremental_changes,
    listener_can_commit_on_revocation,
    auto_commit_runs_before_revocation,
    commit_retries_with_new_member_epoch,
    listener_can_seek_pause_and_commit,
    listener_error_is_returned_and_rebalance_completes,
    retained_partitions_keep_their_state,
    lost_partitions_are_unassigned_if_listener_panics,
    revoked_partition_is_not_also_reported_lost
);

/// Joins two consumers, of which the first uses `listener` and reads all records. The rebalance is still pending on
/// return.
fn join_two_members(fixture: &ClientFixture, listener: &RecordingListener) -> (Consumer, Consumer) {
    let mut first = fixture.member("orders").rebalance_listener(listener.clone()).open().unwrap();
    fixture.join_and_drain(&mut first);
    let mut second = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut second);
    (first, second)
}

fn listener_receives_incremental_changes(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    let listener = RecordingListener::default();
    let (mut first, mut second) = join_two_members(&fixture, &listener);
    assert_eq!(listener.take_events(), ["assigned orders-0 orders-1"]);
    fixture.poll_for(&mut [&mut first, &mut second], 15);
    let moved = assigned_names(&second);
    assert_eq!(listener.take_events(), [format!("revoked {}", moved[0])], "retained partitions should not be reported");
    second.close().unwrap();
    fixture.poll_for(&mut [&mut first], 10);
    assert_eq!(listener.take_events(), [format!("assigned {}", moved[0])]);
    // Closing notifies the listener, but dropping does not.
    first.close().unwrap();
    assert_eq!(listener.take_events(), ["revoked orders-0 orders-1"]);
    let mut dropped = fixture.member("orders").rebalance_listener(listener.clone()).open().unwrap();
    fixture.join_and_drain(&mut dropped);
    drop(dropped);
    assert_eq!(listener.take_events(), ["assigned orders-0 orders-1"]);
}

/// The next owner starts from the offsets committed during revocation.
fn listener_can_commit_on_revocation(mode: Mode) {
    for should_commit in [false, true] {
        let fixture = ClientFixture::with_topic(mode, "orders", 2);
        (0..2).for_each(|partition| fixture.send("orders", partition, 3));
        let (mut first, mut second) =
            join_two_members(&fixture, &RecordingListener { should_commit, ..RecordingListener::default() });
        let consumed = fixture.poll_for(&mut [&mut first, &mut second], 15);
        assert_eq!((assigned_names(&second).len(), consumed[1].len()), (1, if should_commit { 0 } else { 3 }));
    }
}

fn auto_commit_runs_before_revocation(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    let listener = RecordingListener::default();
    let builder = fixture.member("orders").auto_commit(Duration::from_secs(3600)).rebalance_listener(listener.clone());
    let mut first = builder.open().unwrap();
    fixture.join_and_drain(&mut first);
    (0..2).for_each(|partition| fixture.send("orders", partition, 3));
    assert_eq!(fixture.drain(&mut first).len(), 6);
    let mut second = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut second);
    let consumed = fixture.poll_for(&mut [&mut first, &mut second], 15);
    assert_eq!((assigned_names(&second).len(), consumed[1].len()), (1, 0));
}

/// Releasing a partition bumps the member epoch. A commit must succeed while the heartbeat response with the new epoch
/// is still in flight.
fn commit_retries_with_new_member_epoch(mode: Mode) {
    for synchronous in [true, false] {
        let fixture = ClientFixture::with_topic(mode, "orders", 2);
        let listener = RecordingListener::default();
        (0..2).for_each(|partition| fixture.send("orders", partition, 3));
        let (mut first, mut second) = join_two_members(&fixture, &listener);
        listener.take_events();
        while listener.events.lock().unwrap().is_empty() {
            fixture.advance(Duration::from_millis(500));
            first.try_poll().unwrap();
        }
        let commit_result: Arc<Mutex<Option<Result<()>>>> = Arc::default();
        if synchronous {
            first.commit().unwrap();
        } else {
            let callback_result = Arc::clone(&commit_result);
            first.commit_with_callback(move |result| *callback_result.lock().unwrap() = Some(result));
            fixture.poll_for(&mut [&mut first], 3);
            assert!(matches!(*commit_result.lock().unwrap(), Some(Ok(()))), "{commit_result:?}");
        }
        let retained = first.assignment()[0].partition;
        assert_eq!(committed_offset(&first, "orders", retained), Some(3));
        let consumed = fixture.poll_for(&mut [&mut first, &mut second], 15);
        assert_eq!(
            (assigned_names(&second).len(), consumed[1].len()),
            (1, 3),
            "the revoked partition was not committed"
        );
    }
}

/// On assignment, this listener checks each position, seeks to offset 1 and pauses partition 1. On revocation, it
/// commits offset 2.
struct SeekingListener;

impl RebalanceListener for SeekingListener {
    fn on_partitions_assigned(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        for TopicPartition { topic, partition } in partitions {
            assert_eq!(context.position((topic, *partition))?.offset, Offset(3), "expected the committed offset");
            context.seek((topic, *partition), Offset(1))?;
        }
        context.pause(("orders", 1))?;
        Ok(())
    }

    fn on_partitions_revoked(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        let TopicPartition { topic, partition } = &partitions[0];
        context.commit_offsets([((topic.as_str(), *partition), Offset(2))])?;
        Ok(())
    }
}

fn listener_can_seek_pause_and_commit(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    (0..2).for_each(|partition| fixture.send("orders", partition, 3));
    let mut first = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut first);
    first.commit().unwrap();
    first.close().unwrap();
    let mut consumer = fixture.member("orders").rebalance_listener(SeekingListener).open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer), [("orders-0".to_owned(), 1), ("orders-0".to_owned(), 2)]);
    consumer.resume("orders").unwrap();
    assert_eq!(fixture.drain(&mut consumer), [("orders-1".to_owned(), 1), ("orders-1".to_owned(), 2)]);
    consumer.close().unwrap();
    let other = fixture.member("orders").open().unwrap();
    assert_eq!((committed_offset(&other, "orders", 0), committed_offset(&other, "orders", 1)), (Some(2), Some(3)));
}

struct FailingListener;

impl RebalanceListener for FailingListener {
    fn on_partitions_assigned(&mut self, _: &mut RebalanceContext<'_>, _: &[TopicPartition]) -> ListenerResult {
        Err(Error::invalid_record("injected listener failure").into())
    }
}

#[test]
fn listener_can_return_an_error_of_the_application() {
    struct ParsesStoredOffset;
    impl RebalanceListener for ParsesStoredOffset {
        fn on_partitions_assigned(
            &mut self,
            context: &mut RebalanceContext<'_>,
            _: &[TopicPartition],
        ) -> ListenerResult {
            context.seek(("orders", 0), Offset("no number".parse()?))?;
            Ok(())
        }
    }
    let fixture = ClientFixture::with_topic(Mode::Local, "orders", 1);
    let mut consumer = fixture.member("orders").rebalance_listener(ParsesStoredOffset).open().unwrap();
    let error = fixture.poll(&mut consumer).unwrap_err();
    assert_eq!(error.to_string(), "the rebalance listener failed: invalid digit found in string");
    assert!(matches!(error, Error::RebalanceListener { cause, .. } if cause.is::<std::num::ParseIntError>()));
}

fn listener_error_is_returned_and_rebalance_completes(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 2);
    let mut consumer = fixture.member("orders").rebalance_listener(FailingListener).open().unwrap();
    assert!(matches!(fixture.poll(&mut consumer), Err(Error::InvalidRecord { .. })));
    assert_eq!((assigned_names(&consumer).len(), consumer.last_error_partition()), (1, None));
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 2);
}

/// Retained partitions keep their position and pause state. Reassigned partitions lose both.
fn retained_partitions_keep_their_state(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 4);
    (0..4).for_each(|partition| fixture.send("orders", partition, 4));
    let mut first = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut first);
    first.commit().unwrap();
    for partition in 0..4 {
        first.seek(("orders", partition), Offset(2)).unwrap();
    }
    first.pause("orders").unwrap();
    let mut second = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut second);
    let consumed = fixture.poll_for(&mut [&mut first, &mut second], 15);
    assert_eq!((assigned_names(&first).len(), assigned_names(&second).len()), (2, 2));
    assert_eq!((consumed[0].len(), consumed[1].len()), (0, 0), "moved partitions should start at the committed offset");
    second.close().unwrap();
    let consumed = fixture.poll_for(&mut [&mut first], 10);
    assert_eq!((assigned_names(&first).len(), consumed[0].len()), (4, 0));
    fixture.send("orders", 0, 1);
    fixture.send("orders", 1, 1);
    fixture.send("orders", 2, 1);
    fixture.send("orders", 3, 1);
    let consumed = fixture.poll_for(&mut [&mut first], 1);
    assert_eq!(consumed[0].len(), 2, "reassigned partitions should not be paused");
    first.resume("orders").unwrap();
    let consumed = fixture.poll_for(&mut [&mut first], 1);
    // A poll of remote records ends with their object, so the partitions take turns earlier.
    let expected = if mode.is_tiered() { [2, 3, 2, 3, 4, 4] } else { [2, 3, 4, 2, 3, 4] };
    assert_eq!(consumed[0].iter().map(|(_, offset)| *offset).collect::<Vec<_>>(), expected);
}

#[test]
fn blocked_poll_takes_part_in_rebalance() {
    let directory = tempfile::tempdir().unwrap();
    let groups = taffrail::config::GroupConfig::new().heartbeat_interval(Duration::from_millis(50));
    let log = Log::builder(directory.path().join("data")).groups(groups).open().unwrap();
    log.create_topic("orders", TopicConfig::new().partitions(2)).unwrap();
    let mut first = log.consumer("g").subscribe(["orders"]).open().unwrap();
    first.poll(Duration::ZERO).unwrap();
    assert_eq!(assigned_names(&first).len(), 2);
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let poller = scope.spawn(|| {
            let records = first.poll(Duration::MAX).unwrap();
            sender.send(records.one_partition().partition()).unwrap();
        });
        let mut second = log.consumer("g").subscribe(["orders"]).open().unwrap();
        let start = std::time::Instant::now();
        while assigned_names(&second).is_empty() {
            second.poll(Duration::from_millis(200)).unwrap();
            assert!(start.elapsed() < Duration::from_secs(60), "the blocked poll never released a partition");
        }
        let retained = 1 - second.assignment()[0].partition;
        let producer = log.producer().open().unwrap();
        producer.send("orders", Record::new("v").partition(retained)).unwrap().wait().unwrap();
        assert_eq!(receiver.recv_timeout(Duration::from_secs(60)), Ok(retained));
        poller.join().unwrap();
    });
}

/// A clock that advances only when it is read. A blocked poll sees the same times however slow the machine is.
#[derive(Debug, Default)]
struct AutoAdvancingClock(ManualClock);

impl Clock for AutoAdvancingClock {
    fn wall(&self) -> Timestamp {
        self.0.wall()
    }

    fn monotonic(&self) -> MonotonicTime {
        self.0.advance(Duration::from_micros(50));
        self.0.monotonic()
    }
}

fn open_with_auto_advancing_clock(storage: &MemoryStorage) -> (Log, Arc<AutoAdvancingClock>) {
    let clock = Arc::new(AutoAdvancingClock::default());
    let builder = Log::builder("data").storage(storage.shared()).clock(Arc::clone(&clock) as _);
    let log = builder.background_threads(false).seed(1).open().unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    (log, clock)
}

/// The consumer must stay in the group although its poll blocks for longer than the maximum poll interval.
#[test]
fn blocked_poll_keeps_membership_alive() {
    let (log, _) = open_with_auto_advancing_clock(&MemoryStorage::new(1));
    let listener = RecordingListener::default();
    let interval = Duration::from_millis(20);
    let builder = log.consumer("g").subscribe(["orders"]).max_poll_interval(interval);
    let mut consumer = builder.rebalance_listener(listener.clone()).open().unwrap();
    consumer.poll(4 * interval).unwrap();
    assert_eq!(listener.take_events(), ["assigned orders-0"]);
}

/// Records from earlier polls count as processed, so they are committed while the next poll blocks.
#[test]
fn blocked_poll_auto_commits() {
    let storage = MemoryStorage::new(1);
    let interval = Duration::from_millis(15);
    let (log, clock) = open_with_auto_advancing_clock(&storage);
    log.producer().open().unwrap().send("orders", Record::new("v")).unwrap().wait().unwrap();
    let mut consumer = log.consumer("g").subscribe(["orders"]).auto_commit(interval).open().unwrap();
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().iter().count(), 1);
    assert!(consumer.try_poll().unwrap().is_empty());
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(0));

    let committed_at = Arc::new(OnceLock::new());
    let hook_committed_at = Arc::clone(&committed_at);
    let hook_clock = Arc::clone(&clock);
    // This hook injects no fault. It only records when the commit is written.
    storage.fail_when(move |operation| {
        let is_segment_write = operation.kind == OperationKind::Write && operation.path.extension()? == "log";
        if is_segment_write {
            hook_committed_at.get_or_init(|| hook_clock.monotonic());
        }
        None
    });
    let start = clock.monotonic();
    assert!(consumer.poll(3 * interval).unwrap().is_empty());
    assert!(clock.monotonic().since(start) >= 3 * interval, "the commit should not end the poll");
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(1));
    let delay = committed_at.get().unwrap().since(start);
    assert!(delay < 2 * interval, "auto-commit should not wait for a heartbeat or the timeout: {delay:?}");
}

#[test]
fn blocked_poll_wakes_for_newly_assigned_partition() {
    let fixture = ClientFixture::standalone(MemoryStorage::new(1));
    let listener = RecordingListener::default();
    let mut consumer = fixture.member("orders").rebalance_listener(listener.clone()).open().unwrap();
    consumer.poll(Duration::ZERO).unwrap();
    let poller = std::thread::spawn(move || consumer.poll(Duration::MAX).unwrap().iter().count());
    // These pauses are not needed for the test to pass. They only make it likely that the poll is blocked at each step.
    let pause = || std::thread::sleep(Duration::from_millis(100));
    pause();
    fixture.create_topic("orders", 1);
    fixture.poll_for(&mut [], 10);
    wait_until("the partition is assigned", || !listener.take_events().is_empty());
    pause();
    // The clock no longer advances, so no heartbeat can wake the poll.
    fixture.send("orders", 0, 1);
    wait_until("the append wakes the poll", || poller.is_finished());
    assert_eq!(poller.join().unwrap(), 1);
}

/// Lost partitions have a new owner, so the consumer must stop reading them even if its listener panics.
fn lost_partitions_are_unassigned_if_listener_panics(mode: Mode) {
    struct PanickingListener;
    impl RebalanceListener for PanickingListener {
        fn on_partitions_lost(&mut self, _: &mut RebalanceContext<'_>, _: &[TopicPartition]) -> ListenerResult {
            panic!("intentional panic in rebalance listener");
        }
    }
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    let builder =
        fixture.member("orders").max_poll_interval(Duration::from_secs(10)).rebalance_listener(PanickingListener);
    let mut old = builder.open().unwrap();
    fixture.join_and_drain(&mut old);
    let mut new = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut new);
    fixture.poll_for(&mut [&mut new], 30);
    assert_eq!(assigned_names(&new).len(), 2);
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| fixture.try_poll(&mut old).map(drop)));
    assert!(result.is_err());
    assert_eq!(assigned_names(&old), [""; 0]);
    fixture.poll_for(&mut [&mut old, &mut new], 20);
}

/// A listener whose revocation callback exceeds the maximum poll interval.
struct SlowListener(RecordingListener, ClientFixture);

impl RebalanceListener for SlowListener {
    fn on_partitions_revoked(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        self.0.on_partitions_revoked(context, partitions)?;
        for _ in 0..20 {
            self.1.advance(Duration::from_millis(500));
        }
        Ok(())
    }

    fn on_partitions_lost(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        self.0.on_partitions_lost(context, partitions)
    }
}

fn revoked_partition_is_not_also_reported_lost(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    let recorder = RecordingListener::default();
    let listener = SlowListener(recorder.clone(), fixture.clone());
    let builder = fixture.member("orders").max_poll_interval(Duration::from_secs(5));
    let mut first = builder.rebalance_listener(listener).open().unwrap();
    fixture.join_and_drain(&mut first);
    let mut second = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut second);
    for _ in 0..10 {
        fixture.advance(Duration::from_millis(500));
        fixture.drain(&mut second);
        fixture.drain(&mut first);
        if !recorder.events.lock().unwrap().is_empty() {
            break;
        }
    }
    let events = recorder.take_events();
    let [revoked, lost] = &events[..] else { panic!("{events:?}") };
    let revoked = revoked.strip_prefix("revoked orders-").unwrap();
    let lost = lost.strip_prefix("lost orders-").unwrap();
    assert_eq!(BTreeSet::from([revoked, lost]), BTreeSet::from(["0", "1"]));
}
