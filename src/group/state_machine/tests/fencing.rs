//! Tests heartbeat validation: epochs, delayed and duplicate requests, names and limits.

use super::*;
use crate::error::OtherError;

const ORDERS: &[(&str, u32)] = &[("orders", 4)];

fn is_fenced(result: &Result<HeartbeatResponse>) -> bool {
    matches!(result, Err(Error::FencedMemberEpoch { .. }))
}

#[test]
fn member_joins_heartbeats_and_leaves() {
    let mut harness = Harness::new(ORDERS);
    let mut member = TestMember::join(&mut harness, "a", details(&["orders"]));
    assert_eq!((member.epoch, &member.assigned), (Epoch(1), &partition_set("orders", 0..4)));
    member.owned = member.assigned.clone();
    let response = member.heartbeat(&mut harness).unwrap();
    assert_eq!(
        (response.assignment, response.revocation_timeout),
        (None, None),
        "an unchanged assignment should be omitted"
    );
    assert_eq!((response.heartbeat_interval, response.session_timeout), (5 * SECOND, SESSION_TIMEOUT));
    assert_eq!(harness.describe().state, GroupState::Stable);
    let request = member.build_request(HeartbeatIntent::KeepAlive(member.epoch));
    assert_eq!(
        harness.run_counting_records(Command::Heartbeat(Box::new(request))),
        0,
        "an unchanged heartbeat should write no records"
    );
    member.leave(&mut harness, HeartbeatIntent::Leave);
    assert_eq!((harness.describe().state, harness.describe().members.len()), (GroupState::Empty, 0));
    assert!(matches!(member.heartbeat(&mut harness), Err(Error::UnknownMemberId { .. })));
    member.leave(&mut harness, HeartbeatIntent::Leave);
}

#[test]
fn accepts_only_current_or_previous_epoch() {
    let mut harness = Harness::new(ORDERS);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    let mut b = TestMember::join(&mut harness, "b", details(&["orders"]));
    reconcile_all(&mut harness, &mut [&mut a, &mut b]);
    assert_eq!((a.epoch, b.epoch), (Epoch(2), Epoch(2)));
    assert!(is_fenced(&a.clone().send(&mut harness, HeartbeatIntent::KeepAlive(Epoch(3)))));
    assert!(is_fenced(&a.clone().send(&mut harness, HeartbeatIntent::KeepAlive(Epoch(0)))));
    // Member b went from epoch 0 to 2, whereas a went from 1 to 2. Epoch 1 is therefore valid only for a.
    assert!(is_fenced(&b.clone().send(&mut harness, HeartbeatIntent::KeepAlive(Epoch(1)))));
    let mut lagging = a.clone();
    let response = lagging.send(&mut harness, HeartbeatIntent::KeepAlive(Epoch(1))).unwrap();
    assert_eq!(response.epoch, Epoch(2), "the previous epoch is valid after a lost response");
    let mut lagging = a.clone();
    lagging.sequence += 5;
    lagging.owned = partition_set("orders", 0..4);
    assert!(
        is_fenced(&lagging.send(&mut harness, HeartbeatIntent::KeepAlive(Epoch(1)))),
        "the member reports partitions not assigned to it"
    );
    a.sequence += 9;
    a.heartbeat(&mut harness).unwrap();
}

/// If reconciliation did not wait, two consecutive lost responses would leave the member two epochs behind.
#[test]
fn reconciliation_waits_for_epoch_acknowledgement() {
    let mut harness = Harness::new(&[("orders", 4), ("bills", 2)]);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    harness.set_topics(&[("orders", 5), ("bills", 2)]);
    let lost_response = a.clone().heartbeat(&mut harness).unwrap();
    assert_eq!(lost_response.epoch, Epoch(2));
    a.sequence += 1;
    harness.set_topics(&[("orders", 6), ("bills", 2)]);
    let retry_response = a.clone().heartbeat(&mut harness).unwrap();
    assert_eq!((retry_response.epoch, retry_response.assignment), (Epoch(2), Some(partition_set("orders", 0..5))));
    a.sequence += 1;
    a.heartbeat(&mut harness).unwrap();
    assert_eq!(a.epoch, Epoch(2));
    a.heartbeat(&mut harness).unwrap();
    assert_eq!((a.epoch, &a.assigned), (Epoch(3), &partition_set("orders", 0..6)));
}

#[test]
fn duplicate_join_is_idempotent() {
    let mut harness = Harness::new(ORDERS);
    let mut a = TestMember::new("a", details(&["orders"]));
    let request = a.build_request(HeartbeatIntent::Join);
    let first = harness.run(Command::Heartbeat(Box::new(request.clone()))).unwrap();
    assert_eq!(harness.run_counting_records(Command::Heartbeat(Box::new(request.clone()))), 0);
    assert_eq!(harness.run(Command::Heartbeat(Box::new(request.clone()))).unwrap(), first);
    // A retry after a lost response.
    a.send(&mut harness, HeartbeatIntent::Join).unwrap();
    a.reconcile(&mut harness);
    assert!(is_fenced(&a.clone().send(&mut harness, HeartbeatIntent::Join)), "a join must not report owned partitions");
    a.leave(&mut harness, HeartbeatIntent::Leave);
    let delayed = harness.run(Command::Heartbeat(Box::new(request)));
    assert!(matches!(delayed, Err(Error::UnknownMemberId { .. })), "{delayed:?}");
}

/// A heartbeat sent before the member owned anything must not release partitions acquired since.
#[test]
fn stale_heartbeat_releases_no_partitions() {
    for has_restarted in [false, true] {
        let mut harness = Harness::new(ORDERS);
        let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
        let delayed = a.build_request(HeartbeatIntent::KeepAlive(a.epoch));
        a.reconcile(&mut harness);
        let mut b = TestMember::join(&mut harness, "b", details(&["orders"]));
        a.heartbeat(&mut harness).unwrap();
        assert_eq!(a.assigned.count(), 2);
        if has_restarted {
            harness.restart();
        }
        harness.run(Command::Heartbeat(Box::new(delayed))).unwrap();
        b.heartbeat(&mut harness).unwrap();
        assert_eq!(b.assigned.count(), 0, "member a has not revoked its partitions");
        assert_eq!(harness.member("a").unwrap().phase, ReconciliationPhase::Unrevoked);
        // After a restart, the first heartbeat releases nothing, because the member has had no response from the
        // reloaded coordinator yet.
        a.heartbeat(&mut harness).unwrap();
        a.owned = a.assigned.clone();
        a.heartbeat(&mut harness).unwrap();
        b.heartbeat(&mut harness).unwrap();
        assert_eq!(b.assigned.count(), 2);
    }
}

#[test]
fn rejects_heartbeats_without_topic_metadata() {
    let mut harness = Harness::new(ORDERS);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    let mut coordinator = replay(&harness.log);
    coordinator.on_loaded(harness.now);
    std::mem::swap(&mut harness.coordinator, &mut coordinator);
    for intent in [HeartbeatIntent::KeepAlive(a.epoch), HeartbeatIntent::Join] {
        let mut other = TestMember { id: if intent == HeartbeatIntent::Join { "b" } else { "a" }, ..a.clone() };
        let result = other.send(&mut harness, intent);
        assert!(matches!(result, Err(Error::Other(OtherError::CoordinatorLoading { .. }))), "{result:?}");
    }
    a.leave(&mut harness, HeartbeatIntent::Leave);
}

#[test]
fn enforces_max_group_size() {
    let mut harness = Harness::new(ORDERS);
    harness.run(Command::Configure(GroupConfig::new().max_members(2))).unwrap();
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    TestMember::join(&mut harness, "b", details(&["orders"]));
    let mut c = TestMember::new("c", details(&["orders"]));
    assert!(matches!(c.send(&mut harness, HeartbeatIntent::Join), Err(Error::GroupMaxSizeReached { limit: 2, .. })));
    a.leave(&mut harness, HeartbeatIntent::Leave);
    c.send(&mut harness, HeartbeatIntent::Join).unwrap();
}

#[test]
fn validates_heartbeat_fields() {
    let mut harness = Harness::new(ORDERS);
    let mut join_error =
        |details: MemberDetails| TestMember::new("a", details).send(&mut harness, HeartbeatIntent::Join).unwrap_err();
    let valid = details(&["orders"]);
    let pattern = |text: &str| MemberDetails {
        subscription: Subscription { pattern: Some(text.to_owned()), ..Subscription::default() },
        ..valid.clone()
    };
    for text in ["a(", "a)|(b", "[z-a]"] {
        assert!(matches!(
            join_error(pattern(text)),
            Error::InvalidPattern { pattern, .. } if pattern == text
        ));
    }
    assert!(matches!(join_error(details(&["a/b"])), Error::InvalidName { .. }));
    assert!(matches!(
        join_error(MemberDetails { instance_id: Some(String::new()), ..valid.clone() }),
        Error::InvalidName { .. }
    ));
    assert!(matches!(
        join_error(MemberDetails { rack: Some("r".repeat(32_768)), ..valid.clone() }),
        Error::InvalidName { .. }
    ));
    let zero_rebalance_timeout = MemberDetails { rebalance_timeout: Duration::ZERO, ..valid.clone() };
    assert!(matches!(join_error(zero_rebalance_timeout), Error::InvalidConfig { setting: "max_poll_interval", .. }));
    let zero_session_timeout = MemberDetails { session_timeout: Some(Duration::ZERO), ..valid.clone() };
    assert!(matches!(join_error(zero_session_timeout), Error::InvalidConfig { setting: "session_timeout", .. }));
    assert!(matches!(join_error(pattern(&"a".repeat(300_000))), Error::InvalidConfig { setting: "subscription", .. }));

    let mut request = TestMember::new("a", valid).build_request(HeartbeatIntent::Join);
    for group in [String::new(), "g".repeat(32_768)] {
        request.group = group;
        let result = harness.run(Command::Heartbeat(Box::new(request.clone())));
        assert!(matches!(result, Err(Error::InvalidName { .. })));
    }
    request.group = "g".repeat(32_767);
    harness.run(Command::Heartbeat(Box::new(request.clone()))).unwrap();
    request.member_id = String::new();
    assert!(matches!(harness.run(Command::Heartbeat(Box::new(request))), Err(Error::InvalidName { .. })));
    assert!(matches!(harness.run(Command::Describe { group: "no".to_owned() }), Err(Error::UnknownGroup { .. })));
}

/// Guards against an existing member requesting a zero timeout and being removed on the next tick.
#[test]
fn validates_session_timeout_on_every_heartbeat() {
    let mut harness = Harness::new(ORDERS);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.details.session_timeout = Some(Duration::ZERO);
    for intent in [HeartbeatIntent::Join, HeartbeatIntent::KeepAlive(a.epoch)] {
        let result = a.send(&mut harness, intent);
        assert!(matches!(result, Err(Error::InvalidConfig { setting: "session_timeout", .. })), "{result:?}");
    }
    harness.run_for(SECOND);
    assert!(harness.member("a").is_some());
}

#[test]
fn pattern_cache_is_bounded() {
    let topics = TopicsSnapshot([("orders".to_owned(), topic("orders", 1))].into());
    let mut resolver = topics::TopicResolver::new(Arc::new(topics));
    for index in 0..5000 {
        let pattern = Some(format!("orders|{index}"));
        assert_eq!(resolver.resolve(&Subscription { pattern, ..Subscription::default() }), [id("orders")].into());
    }
    assert!(resolver.cached_pattern_count() <= 1000);
}

#[test]
fn pattern_must_match_the_whole_name_and_skips_internal_topics() {
    let topics = [("order", 1), ("orders", 1), ("reorder", 1), ("__order", 1)];
    let mut harness = Harness::new(&topics);
    let pattern = |text: &str| MemberDetails {
        subscription: Subscription { pattern: Some(text.to_owned()), ..subscription_to(&["reorder"]) },
        ..details(&[])
    };
    let mut a = TestMember::join(&mut harness, "a", pattern(".*order|x"));
    let expected = partition_set("order", [0]).union(&partition_set("reorder", [0]));
    assert_eq!(a.assigned, expected);
    a.reconcile(&mut harness);
    // A new matching topic is assigned automatically, and the subscription can be changed.
    harness.set_topics(&[&topics[..], &[("border", 1)]].concat());
    a.reconcile(&mut harness);
    assert_eq!(a.assigned, expected.union(&partition_set("border", [0])));
    a.details = details(&["orders"]);
    a.reconcile(&mut harness);
    a.reconcile(&mut harness);
    assert_eq!(a.owned, partition_set("orders", [0]));
}

/// Epochs restart when a group is deleted, and a delayed join can add a removed member id to the recreated group. The
/// original client's epoch can then happen to be valid again, although some of the partitions that it reports now
/// belong to another member. The coordinator must still fence that client.
#[test]
fn fences_member_reporting_unassigned_partitions() {
    let mut harness = Harness::new(ORDERS);
    let mut old = TestMember::new("old", details(&["orders"]));
    let delayed = old.build_request(HeartbeatIntent::Join);
    old.send(&mut harness, HeartbeatIntent::Join).unwrap();
    old.reconcile(&mut harness);
    harness.run_for(46 * SECOND);
    harness.run(Command::Expire).unwrap();
    harness.restart();
    harness.run(Command::Heartbeat(Box::new(delayed))).unwrap();
    let mut new = TestMember::join(&mut harness, "new", details(&["orders"]));
    let mut revived = TestMember { owned: PartitionSet::default(), sequence: 1, ..old.clone() };
    revived.reconcile(&mut harness);
    new.reconcile(&mut harness);
    assert_eq!((revived.owned.count(), new.owned.count()), (2, 2));
    old.sequence += 90;
    old.epoch = revived.epoch;
    assert!(is_fenced(&old.heartbeat(&mut harness)));
}
