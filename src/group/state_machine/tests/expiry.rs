//! Tests the offset expiry rules.

use super::*;

const MINUTE: Duration = Duration::from_secs(60);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

/// Runs expiry regardless of its schedule and returns the number of tombstones.
fn expire(harness: &mut Harness) -> usize {
    let count = harness.run_counting_records(Command::Expire);
    let entries = harness.log.iter().rev().take(count);
    entries.filter(|entry| matches!(entry, LogEntry::Record(record, _) if record.value.is_none())).count()
}

fn keep_alive() -> Command {
    Command::FetchOffsets { group: GROUP.to_owned(), partitions: Some(Vec::new()), require_stable: false }
}

fn commit_partitions(harness: &mut Harness, count: u32) {
    let offsets = (0..count).map(|index| (TopicPartition::from(("orders", index)), offset_and_metadata(1))).collect();
    harness.run(Command::CommitOffsets { group: GROUP.to_owned(), member: None, offsets, producer: None }).unwrap();
}

#[test]
fn retention_starts_at_commit_time_if_group_never_had_members() {
    let mut harness = Harness::new(&[("orders", 4), ("bills", 1)]);
    harness.commit(None, "orders", 1).unwrap();
    harness.advance_clock(MINUTE);
    harness.commit(None, "bills", 1).unwrap();
    harness.advance_clock(WEEK.saturating_sub(MINUTE + SECOND));
    assert_eq!(expire(&mut harness), 0);
    harness.advance_clock(SECOND);
    assert_eq!(
        (expire(&mut harness), harness.committed_offset("orders"), harness.committed_offset("bills")),
        (1, None, Some(1))
    );
    harness.advance_clock(MINUTE);
    assert_eq!(expire(&mut harness), 1, "the group has no record besides its offset");
    assert_eq!(harness.run(Command::List).unwrap(), Reply::Groups(Vec::new()));
}

#[test]
fn retention_starts_when_group_becomes_empty() {
    let mut harness = Harness::new(&[("orders", 4), ("bills", 1)]);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    harness.commit(Some(a.identity()), "orders", 1).unwrap();
    harness.advance_clock(2 * WEEK);
    assert_eq!(expire(&mut harness), 0, "offsets of subscribed topics must not expire");
    a.leave(&mut harness, HeartbeatIntent::Leave);
    harness.advance_clock(WEEK.saturating_sub(SECOND));
    harness.commit(None, "bills", 1).unwrap();
    assert_eq!(expire(&mut harness), 0);
    harness.advance_clock(SECOND);
    assert_eq!(
        (expire(&mut harness), harness.committed_offset("orders"), harness.committed_offset("bills")),
        (1, None, Some(1))
    );
    harness.advance_clock(WEEK);
    expire(&mut harness);
    assert!(compact(&harness.log).is_empty());
}

#[test]
fn overdue_offset_expires_after_the_grace_period() {
    let mut harness = Harness::new(&[("orders", 4)]);
    harness.commit(None, "orders", 1).unwrap();
    harness.advance_clock(2 * WEEK);
    harness.restart();
    let records = harness.log.len();
    harness.run_for(MAX_GRACE_PERIOD.saturating_sub(SECOND));
    assert_eq!((harness.committed_offset("orders"), harness.log.len() - records), (Some(1), 5));
    harness.run_for(2 * SECOND);
    assert!(compact(&harness.log).is_empty());
}

#[test]
fn grace_period_continues_after_a_restart_unless_the_group_was_used() {
    let mut harness = Harness::new(&[("orders", 4)]);
    let expire_after_downtime = |harness: &mut Harness| {
        harness.advance_clock(2 * WEEK);
        harness.restart();
        harness.advance_clock(6 * MINUTE);
        expire(harness)
    };
    harness.commit(None, "orders", 1).unwrap();
    assert_eq!(expire_after_downtime(&mut harness), 0);
    harness.run(keep_alive()).unwrap();
    assert_eq!(expire_after_downtime(&mut harness), 0);
    TestMember::join(&mut harness, "a", details(&["orders"])).leave(&mut harness, HeartbeatIntent::Leave);
    assert_eq!(expire_after_downtime(&mut harness), 0);
    assert_eq!(expire_after_downtime(&mut harness), 4);
}

#[test]
fn keep_alive_renews_any_number_of_offsets_in_bounded_batches() {
    let mut harness = Harness::new(&[("orders", 2500)]);
    commit_partitions(&mut harness, 2500);
    assert_eq!(harness.run_counting_records(keep_alive()), 0, "recent offsets need no renewal");
    harness.advance_clock(WEEK);
    assert_eq!(harness.run_counting_records(keep_alive()), 1000);
    assert_eq!([(); 3].map(|()| harness.run_counting_records(Command::Expire)), [1000, 500, 0]);
    harness.restart();
    harness.advance_clock(WEEK.saturating_sub(SECOND));
    assert_eq!(expire(&mut harness), 0);
}

#[test]
fn keep_alive_does_not_supersede_a_pending_offset() {
    let mut harness = Harness::new(&[("orders", 4)]);
    harness.commit(None, "orders", 1).unwrap();
    harness.advance_clock(WEEK / 2);
    harness.run(commit_command(None, "orders", 7, Some(producer(1)))).unwrap();
    harness.run(keep_alive()).unwrap();
    harness.end_transaction(producer(1), TransactionResult::Committed);
    assert_eq!(harness.committed_offset("orders"), Some(7));
}

#[test]
fn idle_offset_outlasts_the_restart_of_its_only_subscriber() {
    let mut harness = Harness::new(&[("orders", 4), ("bills", 1)]);
    harness.commit(None, "bills", 1).unwrap();
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    let mut b = TestMember::join(&mut harness, "b", details(&["bills"]));
    reconcile_all(&mut harness, &mut [&mut a, &mut b]);
    harness.advance_clock(2 * WEEK);
    assert_eq!(expire(&mut harness), 0);
    b.leave(&mut harness, HeartbeatIntent::Leave);
    reconcile_all(&mut harness, &mut [&mut a]);
    assert_eq!(expire(&mut harness), 0);
    harness.advance_clock(WEEK);
    assert_eq!(expire(&mut harness), 1);
}

#[test]
fn stable_group_expires_only_unsubscribed_topics() {
    let mut harness = Harness::new(&[("orders", 4), ("bills", 1), ("parcels", 1)]);
    for topic in ["orders", "bills", "parcels"] {
        harness.commit(None, topic, 1).unwrap();
    }
    let pattern = Subscription { pattern: Some("b.*".to_owned()), ..subscription_to(&["orders"]) };
    let mut a = TestMember::join(&mut harness, "a", MemberDetails { subscription: pattern, ..details(&[]) });
    a.reconcile(&mut harness);
    harness.advance_clock(WEEK);
    assert_eq!(expire(&mut harness), 1);
    assert_eq!(
        (harness.committed_offset("orders"), harness.committed_offset("bills"), harness.committed_offset("parcels")),
        (Some(1), Some(1), None)
    );
}

#[test]
fn nothing_expires_during_rebalance_or_transaction() {
    let mut harness = Harness::new(&[("orders", 4), ("bills", 1)]);
    harness.commit(None, "bills", 1).unwrap();
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    let mut b = TestMember::join(&mut harness, "b", details(&["orders"]));
    harness.advance_clock(WEEK);
    assert_eq!((harness.describe().state, expire(&mut harness)), (GroupState::Reconciling, 0));
    reconcile_all(&mut harness, &mut [&mut a, &mut b]);
    harness.set_topics(&[("orders", 5), ("bills", 1)]);
    assert_eq!((harness.describe().state, expire(&mut harness)), (GroupState::Assigning, 0));
    reconcile_all(&mut harness, &mut [&mut a, &mut b]);
    harness.run(commit_command(Some(a.identity()), "orders", 7, Some(producer(1)))).unwrap();
    assert_eq!((harness.describe().state, expire(&mut harness)), (GroupState::Stable, 0));
    harness.end_transaction(producer(1), TransactionResult::Aborted);
    assert_eq!(expire(&mut harness), 1);
    // A group that has only pending transactional offsets is not deleted.
    let mut harness = Harness::new(&[]);
    harness.run(commit_command(None, "orders", 7, Some(producer(1)))).unwrap();
    harness.advance_clock(2 * WEEK);
    assert_eq!(expire(&mut harness), 0);
}

#[test]
fn expire_timestamp_overrides_retention() {
    let mut harness = Harness::new(&[]);
    harness.advance_clock(MAX_GRACE_PERIOD);
    let expire_timestamp = Some(Timestamp(harness.now.wall.0 + 60_000));
    let value = OffsetAndMetadata { leader_epoch: None, ..offset_and_metadata(1) };
    let committed = Some(OffsetCommit { expire_timestamp, ..OffsetCommit::new(value, harness.now.wall, None) });
    let event = Event::OffsetCommit { group: GROUP.to_owned(), partition: partition("orders"), committed };
    harness.coordinator.apply(EventContext { offset: Offset(0), timestamp: None, producer: None }, &event);
    harness.advance_clock(MINUTE.saturating_sub(SECOND));
    assert_eq!(expire(&mut harness), 0);
    harness.advance_clock(SECOND);
    assert_eq!(expire(&mut harness), 1);
}

#[test]
fn expiry_runs_periodically_in_bounded_batches() {
    let mut harness = Harness::new(&[]);
    harness.run(Command::Configure(GroupConfig::new().offsets_retention(MINUTE))).unwrap();
    harness.advance_clock(MINUTE);
    commit_partitions(&mut harness, 2500);
    harness.run_due_actions();
    assert_eq!(harness.coordinator.deadline(), Some(harness.now.monotonic.after(10 * MINUTE)));
    harness.advance_clock((10 * MINUTE).saturating_sub(SECOND));
    assert_eq!(harness.coordinator.actions(harness.now), []);
    harness.advance_clock(SECOND);
    let mut remaining = Vec::new();
    while let [Action::Expire] = harness.coordinator.actions(harness.now)[..] {
        harness.run_due_actions();
        remaining.push(harness.coordinator.committed_offsets().count());
    }
    assert_eq!(remaining, [1500, 500, 0]);
    assert_eq!(harness.coordinator.deadline(), None);
}

#[test]
fn empty_group_without_offsets_is_deleted() {
    let mut harness = Harness::new(&[]);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    assert_eq!(expire(&mut harness), 0);
    a.leave(&mut harness, HeartbeatIntent::Leave);
    // One tombstone each for the target epoch, the partition metadata and the group epoch.
    assert_eq!(expire(&mut harness), 3);
    assert_eq!(harness.run(Command::List).unwrap(), Reply::Groups(Vec::new()));
    assert!(compact(&harness.log).is_empty());
}
