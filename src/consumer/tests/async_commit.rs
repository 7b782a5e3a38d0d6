//! Tests asynchronous commits that race with member epoch changes and revocations.

use std::sync::Arc;
use std::time::Duration;

use super::group::GroupFixture;
use crate::consumer::{Consumer, ListenerResult, RebalanceContext, RebalanceListener};
use crate::error::{Error, Result};
use crate::group::state_machine::REQUIRES_CURRENT_EPOCH;
use crate::metadata::state_machine::Command as ControllerCommand;
use crate::types::{Offset, TopicPartition};
use crate::util::sync::Mutex;

/// An ordered log of commit results and rebalance callbacks.
#[derive(Clone, Default)]
struct Events(Arc<Mutex<Vec<String>>>);

impl Events {
    fn push(&self, event: impl Into<String>) {
        self.0.lock().push(event.into());
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock())
    }
}

impl RebalanceListener for Events {
    fn on_partitions_revoked(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> ListenerResult {
        self.push(format!("{} revoked", partitions.len()));
        Ok(())
    }

    fn on_partitions_lost(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> ListenerResult {
        self.push(format!("{} lost", partitions.len()));
        Ok(())
    }
}

/// Returns a fixture and a consumer that owns both partitions.
fn setup(events: &Events) -> (GroupFixture, Consumer) {
    let fixture = GroupFixture::new();
    let mut consumer = fixture.consumer().rebalance_listener(events.clone()).open().unwrap();
    consumer.poll(Duration::ZERO).unwrap();
    assert_eq!(consumer.assignment().len(), 2);
    (fixture, consumer)
}

fn seek_all(consumer: &mut Consumer, offset: u64) {
    for partition in 0..2 {
        consumer.seek(("t", partition), Offset(offset)).unwrap();
    }
}

fn commit_at(consumer: &mut Consumer, offset: u64, events: &Events) {
    seek_all(consumer, offset);
    consumer.commit_with_callback(record_result(offset, events));
}

/// Returns a commit callback that records its result in `events`.
fn record_result(offset: u64, events: &Events) -> impl FnOnce(Result<()>) + Send + 'static {
    let events = events.clone();
    move |result| {
        let describe_error = |error: Error| match error {
            Error::UnknownMemberId { .. } => format!("{offset} rejected: unknown member"),
            other => format!("{offset}: {other}"),
        };
        events.push(result.map_or_else(describe_error, |()| format!("{offset} committed")));
    }
}

/// Advances the clock by 10 s, exchanging heartbeats without polling.
fn run_heartbeats(fixture: &GroupFixture) {
    for _ in 0..20 {
        fixture.clock.advance(Duration::from_millis(500));
        fixture.node.scheduler().tick();
    }
}

/// Makes the coordinator bump the member epoch without the member learning of it yet. Returns the second consumer,
/// which caused the bump by joining the group. The coordinator then rejects commits at the earlier epoch.
fn bump_member_epoch(fixture: &GroupFixture) -> Consumer {
    REQUIRES_CURRENT_EPOCH.set(true);
    fixture.create_topic("other", 1);
    let mut other = fixture.consumer().subscribe(["other"]).open().unwrap();
    other.poll(Duration::ZERO).unwrap();
    // The member sends a heartbeat, whose response is delayed until the new epoch is durable.
    fixture.clock.advance(Duration::from_secs(5));
    fixture.node.scheduler().tick();
    other
}

#[test]
fn pending_commits_complete_before_revocation() {
    let events = Events::default();
    let (fixture, mut consumer) = setup(&events);
    let mut other = fixture.consumer().open().unwrap();
    // The poll only has to make `other` join the group, so its result does not matter.
    let _ = other.try_poll();
    // Let the member learn that one partition is being revoked.
    run_heartbeats(&fixture);
    commit_at(&mut consumer, 5, &events);
    assert_eq!(events.take(), [""; 0]);
    // Simulate a response that arrives after the poll has checked its pending commits.
    consumer.rebalancer.rebalance(&mut consumer.core).unwrap();
    assert_eq!(events.take(), ["5 committed", "1 revoked"]);
}

/// Returns the group's committed offsets in the topic `t`.
fn committed_offsets(fixture: &GroupFixture) -> Vec<Offset> {
    let committed = fixture.node.groups().committed_offsets("g", fixture.node.env().api_deadline()).unwrap();
    committed.into_iter().filter(|(partition, _)| partition.topic == "t").map(|(_, offset)| offset).collect()
}

#[test]
fn commit_for_lost_partitions_is_not_retried() {
    let events = Events::default();
    let (fixture, mut consumer) = setup(&events);
    consumer.commit_offsets([(("t", 0), Offset(1)), (("t", 1), Offset(1))]).unwrap();
    let _other = bump_member_epoch(&fixture);
    let member = consumer.member_id().unwrap();
    commit_at(&mut consumer, 5, &events);
    fixture.remove_member(member);
    run_heartbeats(&fixture);
    // Rebalance without checking pending commits first. The member has rejoined, but must not retry a commit for the
    // partitions that it lost.
    consumer.rebalancer.rebalance(&mut consumer.core).unwrap();
    assert!(consumer.member_id().is_some());
    for _ in 0..3 {
        consumer.poll(Duration::ZERO).unwrap();
        run_heartbeats(&fixture);
    }
    let recorded = events.take();
    assert_eq!(recorded, ["2 lost", "5 rejected: unknown member"]);
    let committed = committed_offsets(&fixture);
    assert_eq!(committed, [Offset(1); 2]);
}

/// The first commit uses the stale epoch and the second uses the new one.
#[test]
fn retry_does_not_overwrite_later_commit() {
    let events = Events::default();
    let (fixture, mut consumer) = setup(&events);
    let _other = bump_member_epoch(&fixture);
    commit_at(&mut consumer, 5, &events);
    seek_all(&mut consumer, 6);
    // Let the member learn its new epoch, but do not let the scheduler retry the first commit.
    consumer.core.session.membership().unwrap().wait_for_responses();
    consumer.commit_with_callback(record_result(6, &events));
    consumer.poll(Duration::ZERO).unwrap();
    consumer.close().unwrap();
    assert_eq!(events.take(), ["5 committed", "6 committed", "2 revoked"]);
    let committed = committed_offsets(&fixture);
    assert_eq!(committed, [Offset(6); 2]);
}

#[test]
fn retry_fails_after_topic_recreation() {
    let events = Events::default();
    let (fixture, mut consumer) = setup(&events);
    let _other = bump_member_epoch(&fixture);
    commit_at(&mut consumer, 5, &events);
    fixture.node.admin().execute("t", ControllerCommand::DeleteTopic { name: "t".to_owned() }).unwrap();
    fixture.create_topic("t", 2);
    consumer.close().unwrap();
    assert_eq!(events.take().first().map(String::as_str), Some("5: unknown topic \"t\""));
    assert_eq!(committed_offsets(&fixture).len(), 0);
}

/// A retried commit must not overwrite the transaction's offsets.
#[test]
fn transaction_offsets_waits_for_pending_commits() {
    let events = Events::default();
    let (fixture, mut consumer) = setup(&events);
    let _other = bump_member_epoch(&fixture);
    commit_at(&mut consumer, 5, &events);
    seek_all(&mut consumer, 6);
    let offsets = consumer.core.transaction_offsets().unwrap();
    assert_eq!(events.take(), ["5 committed"]);
    assert_eq!(offsets.offsets.len(), 2);
}

#[test]
fn closing_the_log_retries_a_commit_with_the_new_epoch() {
    let events = Events::default();
    let (fixture, mut consumer) = setup(&events);
    let _other = bump_member_epoch(&fixture);
    commit_at(&mut consumer, 5, &events);
    fixture.node.close().unwrap();
    consumer.core.wait_for_pending_commits();
    assert_eq!(events.take(), ["5 committed"]);
}
