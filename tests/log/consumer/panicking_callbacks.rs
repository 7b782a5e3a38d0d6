//! A rebalance listener or a commit callback panics. The application catches the panic, and keeps using the consumer.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use taffrail::consumer::{ListenerResult, RebalanceContext, RebalanceListener};
use taffrail::{Consumer, Offset, Record, TopicConfig, TopicPartition};

use crate::support::clients::{ClientFixture, Mode, local_and_remote, run_remote};
use crate::support::cluster::TestCluster;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    assignment_callback_is_repeated_before_any_record_is_returned,
    unannounced_partition_is_not_reported_as_revoked,
    partition_that_is_assigned_with_a_loss_is_read
);

/// The position that the listener keeps outside the log.
const STORED_OFFSET: Offset = Offset(2);

/// Seeks to [`STORED_OFFSET`], and panics in the first call of one callback.
#[derive(Clone)]
struct Listener {
    panics_in: &'static str,
    calls: Arc<Mutex<Vec<&'static str>>>,
}

impl Listener {
    fn panicking_in(callback: &'static str) -> Self {
        Self { panics_in: callback, calls: Arc::default() }
    }

    fn calls(&self) -> Vec<&'static str> {
        self.calls.lock().unwrap().clone()
    }

    fn enter(&self, callback: &'static str) {
        let is_first_call = !self.calls().contains(&callback);
        self.calls.lock().unwrap().push(callback);
        if is_first_call && callback == self.panics_in {
            panic_quietly();
        }
    }
}

impl RebalanceListener for Listener {
    fn on_partitions_assigned(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        self.enter("assigned");
        for partition in partitions {
            context.seek(partition.clone(), STORED_OFFSET)?;
        }
        Ok(())
    }

    fn on_partitions_revoked(&mut self, _: &mut RebalanceContext<'_>, _: &[TopicPartition]) -> ListenerResult {
        self.enter("revoked");
        Ok(())
    }

    fn on_partitions_lost(&mut self, _: &mut RebalanceContext<'_>, _: &[TopicPartition]) -> ListenerResult {
        self.enter("lost");
        Ok(())
    }
}

fn panic_quietly() -> ! {
    resume_unwind(Box::new("deliberate failure"))
}

fn assert_panics<T>(call: impl FnOnce() -> T) {
    assert!(catch_unwind(AssertUnwindSafe(call)).is_err());
}

/// Opens a static member, whose only partition has one record after the stored offset.
fn setup(mode: Mode, listener: &Listener) -> (ClientFixture, Consumer) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.send("t", 0, 3);
    let consumer = fixture.member("t").instance_id("a").rebalance_listener(listener.clone()).open().unwrap();
    (fixture, consumer)
}

fn assignment_callback_is_repeated_before_any_record_is_returned(mode: Mode) {
    let listener = Listener::panicking_in("assigned");
    let (fixture, mut consumer) = setup(mode, &listener);
    assert_panics(|| fixture.join_and_drain(&mut consumer));
    assert_eq!(fixture.drain(&mut consumer), [("t-0".to_owned(), STORED_OFFSET.0)]);
    consumer.close().unwrap();
    assert_eq!(listener.calls(), ["assigned", "assigned", "revoked"]);
}

/// The listener would otherwise store a position that it has not set.
fn unannounced_partition_is_not_reported_as_revoked(mode: Mode) {
    let listener = Listener::panicking_in("assigned");
    let (fixture, mut consumer) = setup(mode, &listener);
    assert_panics(|| fixture.join_and_drain(&mut consumer));
    consumer.close().unwrap();
    assert_eq!(listener.calls(), ["assigned"]);
}

fn partition_that_is_assigned_with_a_loss_is_read(mode: Mode) {
    let listener = Listener::panicking_in("lost");
    let (fixture, mut consumer) = setup(mode, &listener);
    fixture.join_and_drain(&mut consumer);
    // The member rejoins in the background, so a single poll learns of both the loss and the new assignment.
    fixture.log.remove_static_member("g", "a").unwrap();
    fixture.poll_for(&mut [], 20);
    assert_panics(|| fixture.try_poll(&mut consumer));
    assert_eq!(fixture.poll_for(&mut [&mut consumer], 10), [[("t-0".to_owned(), STORED_OFFSET.0)]]);
    assert_eq!(listener.calls(), ["assigned", "lost", "assigned"]);
}

/// Only a close gives up on an outage after the `shutdown_timeout`.
#[test]
fn commit_outlasts_an_outage_after_a_panic_in_unsubscribe() {
    let cluster = TestCluster::builder(3).config(|config| config.shutdown_timeout(Duration::from_secs(1))).start();
    cluster.create_topic("t", TopicConfig::new());
    let log = cluster.log(0);
    let producer = log.producer().open().unwrap();
    for _ in 0..3 {
        producer.send("t", Record::new("a")).unwrap().wait().unwrap();
    }
    let listener = Listener::panicking_in("revoked");
    let mut consumer = log.consumer("g").subscribe(["t"]).rebalance_listener(listener).open().unwrap();
    assert_eq!(consumer.poll(Duration::from_secs(30)).unwrap().len(), 1);
    assert_panics(|| consumer.unsubscribe());

    for node in 1..=3 {
        cluster.clog(0, node, Duration::from_secs(7));
    }
    consumer.commit().unwrap();
}

#[test]
fn callbacks_of_merged_commits_run_although_one_panics() {
    run_remote(panic_in_the_second_of_three_commit_callbacks);
}

fn panic_in_the_second_of_three_commit_callbacks(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.send("t", 0, 3);
    let mut consumer = fixture.log.consumer("g").assign([("t", 0)]).open().unwrap();
    let (sender, calls) = mpsc::channel();
    // The second and third commit are merged while the first is in flight.
    for offset in 1..=3 {
        consumer.seek(("t", 0), Offset(offset)).unwrap();
        let sender = sender.clone();
        let callback = move |_| {
            sender.send(offset).unwrap();
            if offset == 2 {
                panic_quietly();
            }
        };
        consumer.commit_with_callback(callback);
    }
    assert_panics(|| consumer.commit());
    consumer.commit().unwrap();
    assert_eq!(calls.try_iter().collect::<Vec<_>>(), [1, 2, 3]);
}
