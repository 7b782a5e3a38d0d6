//! The heartbeats of Kafka's KIP-848 clients.

use super::*;
use crate::group::state_machine::protocol::PatternScope;

fn heartbeat(intent: HeartbeatIntent) -> ClientHeartbeat {
    let is_join = intent == HeartbeatIntent::Join;
    ClientHeartbeat {
        group: GROUP.to_owned(),
        member_id: "client".to_owned(),
        intent,
        client_id: "java".to_owned(),
        client_host: "/127.0.0.1".to_owned(),
        instance_id: None,
        rack: None,
        rebalance_timeout: is_join.then_some(POLL_TIMEOUT),
        topics: is_join.then(|| subscription_to(&["orders"]).topics),
        pattern: None,
        pattern_scope: PatternScope::NonInternal,
        assignor: None,
        owned: is_join.then(PartitionSet::default),
    }
}

/// Returns the member epoch and the size of the assignment in the response.
fn send(harness: &mut Harness, request: ClientHeartbeat) -> Result<(u32, Option<usize>)> {
    Ok(match harness.run(Command::ClientHeartbeat(Box::new(request)))? {
        Reply::Heartbeat(response) => (response.epoch.0, response.assignment.map(|assigned| assigned.count())),
        _ => (0, None),
    })
}

#[test]
fn omitted_fields_are_unchanged_and_release_nothing() {
    let mut harness = Harness::new(&[("orders", 4)]);
    let keep_alive = heartbeat(HeartbeatIntent::KeepAlive(Epoch(1)));
    assert_eq!(send(&mut harness, heartbeat(HeartbeatIntent::Join)).unwrap(), (1, Some(4)));
    assert_eq!(send(&mut harness, keep_alive.clone()).unwrap(), (1, None));
    let mut embedded = TestMember::join(&mut harness, "embedded", details(&["orders"]));
    for _ in 0..2 {
        assert_eq!(send(&mut harness, keep_alive.clone()).unwrap(), (1, Some(2)));
        embedded.reconcile(&mut harness);
        assert!(embedded.assigned.is_empty());
    }
    let owned = Some(harness.member("client").unwrap().assigned);
    assert_eq!(send(&mut harness, ClientHeartbeat { owned, ..keep_alive }).unwrap(), (2, Some(2)));
    embedded.reconcile(&mut harness);
    assert_eq!((embedded.assigned.count(), harness.describe().state), (2, GroupState::Stable));
}

#[test]
fn partition_returns_to_a_client_only_after_it_has_seen_the_reset() {
    let mut harness = Harness::new(&[("orders", 1)]);
    send(&mut harness, heartbeat(HeartbeatIntent::Join)).unwrap();
    running_resets::reset(&mut harness, 3).unwrap();
    let keep_alive = |epoch| heartbeat(HeartbeatIntent::KeepAlive(Epoch(epoch)));
    assert_eq!(send(&mut harness, keep_alive(1)).unwrap(), (1, Some(0)));
    let owned = Some(PartitionSet::default());
    assert_eq!(send(&mut harness, ClientHeartbeat { owned, ..keep_alive(1) }).unwrap(), (2, Some(0)));
    assert_eq!(send(&mut harness, keep_alive(2)).unwrap(), (2, Some(1)));
}

#[test]
fn a_client_joins_again_with_the_same_id() {
    for instance_id in [None, Some("i".to_owned())] {
        let mut harness = Harness::new(&[("orders", 4)]);
        let request = |intent| ClientHeartbeat { instance_id: instance_id.clone(), ..heartbeat(intent) };
        for intent in [HeartbeatIntent::Join, HeartbeatIntent::LeaveTemporarily, HeartbeatIntent::Leave] {
            send(&mut harness, request(HeartbeatIntent::Join)).unwrap();
            send(&mut harness, request(intent)).unwrap();
            assert_eq!(send(&mut harness, request(HeartbeatIntent::Join)).unwrap().1, Some(4));
            harness.restart();
            assert_eq!((harness.describe().state, harness.describe().members.len()), (GroupState::Stable, 1));
        }
    }
}

#[test]
fn a_join_gets_an_assignment_even_if_it_is_empty() {
    assert_eq!(send(&mut Harness::new(&[]), heartbeat(HeartbeatIntent::Join)).unwrap(), (1, Some(0)));
}

#[test]
fn an_instance_id_is_taken_over_only_after_its_member_left() {
    let mut harness = Harness::new(&[("orders", 4)]);
    let request = |member_id: &str, intent| ClientHeartbeat {
        member_id: member_id.to_owned(),
        instance_id: Some("i".to_owned()),
        ..heartbeat(intent)
    };
    send(&mut harness, request("a", HeartbeatIntent::Join)).unwrap();
    assert!(matches!(send(&mut harness, request("b", HeartbeatIntent::Join)), Err(Error::FencedInstanceId { .. })));
    send(&mut harness, request("a", HeartbeatIntent::LeaveTemporarily)).unwrap();
    assert_eq!(send(&mut harness, request("b", HeartbeatIntent::Join)).unwrap(), (1, Some(4)));
}

#[test]
fn the_scope_of_a_pattern_survives_a_restart() {
    let authorized = PatternScope::Authorized([id("orders")].into());
    for scope in [PatternScope::NonInternal, PatternScope::Authorized(SortedSet::new()), authorized] {
        let mut harness = Harness::new(&[("orders", 4)]);
        let pattern = Some(".*".to_owned());
        let join = ClientHeartbeat { pattern, pattern_scope: scope.clone(), ..heartbeat(HeartbeatIntent::Join) };
        send(&mut harness, join).unwrap();
        harness.restart();
        assert_eq!(harness.member("client").unwrap().details.unwrap().subscription.pattern_scope, scope);
    }
}

fn pattern_heartbeat(harness: &mut Harness, member_id: &str, matches: &[&str]) -> usize {
    let member = if harness.coordinator.group(GROUP).is_some() { harness.member(member_id) } else { None };
    let intent =
        member.as_ref().map_or(HeartbeatIntent::Join, |member| HeartbeatIntent::KeepAlive(member.epoch.unwrap()));
    let request = ClientHeartbeat {
        member_id: member_id.to_owned(),
        topics: None,
        pattern: Some(".*".to_owned()),
        pattern_scope: PatternScope::Authorized(matches.iter().map(|name| id(name)).collect()),
        owned: Some(member.map_or_default(|member| member.assigned)),
        ..heartbeat(intent)
    };
    send(harness, request).unwrap();
    harness.member(member_id).unwrap().assigned.count()
}

#[test]
fn newly_matching_topic_is_divided_at_once_among_those_who_may_describe_it() {
    for (seen_by_b, expected) in [(&["orders"][..], [2, 2]), (&[], [4, 0])] {
        let mut harness = Harness::new(&[("orders", 4)]);
        pattern_heartbeat(&mut harness, "a", &[]);
        pattern_heartbeat(&mut harness, "b", &[]);
        assert_eq!(pattern_heartbeat(&mut harness, "a", &["orders"]), 2);
        for _ in 0..3 {
            let of_b = pattern_heartbeat(&mut harness, "b", seen_by_b);
            let of_a = pattern_heartbeat(&mut harness, "a", &["orders"]);
            assert_eq!([of_a, of_b], expected);
        }
    }
}
