//! Tests session timeouts, rebalance timeouts and process suspension.

use super::*;
use crate::ids::NodeEpoch;
use crate::types::NodeId;
use crate::util::random::Random;

const ORDERS: &[(&str, u32)] = &[("orders", 4)];

#[test]
fn removes_member_after_session_timeout() {
    let mut harness = Harness::new(ORDERS);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    let short = MemberDetails { session_timeout: Some(10 * SECOND), ..details(&["orders"]) };
    let mut b = TestMember::join(&mut harness, "b", short);
    let long = MemberDetails { session_timeout: Some(100 * SECOND), ..details(&["orders"]) };
    let mut c = TestMember::join(&mut harness, "c", long);
    assert_eq!(
        c.heartbeat(&mut harness).unwrap().session_timeout,
        SESSION_TIMEOUT,
        "the session timeout should be capped"
    );
    assert_eq!(
        b.heartbeat(&mut harness).unwrap().heartbeat_interval,
        10 * SECOND / 3,
        "the interval should be a third of the session timeout"
    );
    let members = |harness: &mut Harness| {
        harness.describe().members.into_iter().map(|member| member.member_id).collect::<Vec<_>>()
    };
    harness.run_for(9 * SECOND);
    assert_eq!(members(&mut harness), ["a", "b", "c"]);
    let epoch = harness.describe().epoch;
    harness.run_for(2 * SECOND);
    assert_eq!((members(&mut harness), harness.describe().epoch), (vec!["a".to_owned(), "c".to_owned()], epoch.next()));
    harness.run_for(30 * SECOND);
    a.heartbeat(&mut harness).unwrap();
    harness.run_for(5 * SECOND);
    assert_eq!(members(&mut harness), ["a"], "the last heartbeat of c was 46 s ago");
    // A reloaded coordinator restarts all sessions.
    harness.restart();
    harness.run_for(44 * SECOND);
    assert_eq!(members(&mut harness), ["a"]);
    harness.run_for(2 * SECOND);
    assert_eq!(members(&mut harness), Vec::<String>::new());
}

/// Returns the details of a member that runs on a node of a cluster, with a session of 10 s.
fn details_in_cluster() -> MemberDetails {
    let process = NodeProcess { node: NodeId(1), epoch: NodeEpoch(1), lock_id: None };
    MemberDetails { session_timeout: Some(10 * SECOND), process: Some(process), ..details(&["orders"]) }
}

#[test]
fn new_coordinators_continue_the_session_of_a_silent_member() {
    let mut harness = Harness::new(ORDERS);
    TestMember::join(&mut harness, "a", details_in_cluster());
    for _ in 0..3 {
        harness.run_for(3 * SECOND);
        harness.restart();
        assert!(harness.member("a").is_some());
    }
    harness.run_for(5 * SECOND);
    assert!(harness.member("a").is_none());
}

/// Covers a current epoch, a lost response and a repeated join, each before or after a change of the coordinator.
#[test]
fn new_coordinator_honours_the_lease_of_a_member_that_was_silent() {
    for seed in 0..30 {
        let mut random = Random::seeded(seed);
        let mut harness = Harness::new(ORDERS);
        let mut a = TestMember::join(&mut harness, "a", details_in_cluster());
        let mut intent = HeartbeatIntent::Join;
        if seed % 3 > 0 {
            intent = HeartbeatIntent::KeepAlive(a.epoch);
        }
        if seed % 3 == 2 {
            harness.set_topics(&[("orders", 5)]);
            a.heartbeat(&mut harness).unwrap();
            assert_ne!(intent, HeartbeatIntent::KeepAlive(a.epoch));
        }
        harness.run_for(7 * SECOND);
        if random.below(2) == 0 {
            harness.restart();
        }
        a.send(&mut harness, intent).unwrap();
        for _ in 0..9 {
            if random.below(3) == 0 {
                harness.restart();
            }
            harness.run_for(SECOND);
            assert!(harness.member("a").is_some(), "seed {seed}");
        }
    }
}

#[test]
fn heartbeats_of_a_running_member_write_nothing() {
    let mut harness = Harness::new(ORDERS);
    let mut a = TestMember::join(&mut harness, "a", details_in_cluster());
    a.reconcile(&mut harness);
    let records = harness.log.len();
    for _ in 0..20 {
        harness.run_for(SECOND);
        a.heartbeat(&mut harness).unwrap();
    }
    assert_eq!(harness.log.len(), records);
}

#[test]
fn removes_member_after_rebalance_timeout() {
    for (timeout, removed_after) in [(60, 60), (5, 45)] {
        let mut harness = Harness::new(ORDERS);
        let slow = MemberDetails { rebalance_timeout: timeout * SECOND, ..details(&["orders"]) };
        let mut a = TestMember::join(&mut harness, "a", slow);
        a.reconcile(&mut harness);
        let mut b = TestMember::join(&mut harness, "b", details(&["orders"]));
        a.heartbeat(&mut harness).unwrap();
        // The deadline is never before the end of the session, since the member may have missed the revocation.
        assert_eq!(a.revocation_timeout, Some(removed_after * SECOND));
        for second in 0..removed_after {
            assert_eq!(a.revocation_timeout, Some((removed_after - second) * SECOND));
            harness.run_for(SECOND);
            if second < removed_after - 1 {
                a.heartbeat(&mut harness).unwrap();
                b.heartbeat(&mut harness).unwrap();
            }
        }
        harness.run_for(SECOND);
        assert!(matches!(a.heartbeat(&mut harness), Err(Error::UnknownMemberId { .. })));
        b.reconcile(&mut harness);
        assert_eq!(b.owned.count(), 4);
    }
}

#[test]
fn each_revocation_restarts_rebalance_timeout() {
    let mut harness = Harness::new(&[("orders", 6)]);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    let mut b = TestMember::join(&mut harness, "b", details(&["orders"]));
    a.heartbeat(&mut harness).unwrap();
    harness.run_for(30 * SECOND);
    b.heartbeat(&mut harness).unwrap();
    let mut c = TestMember::join(&mut harness, "c", details(&["orders"]));
    a.owned = a.assigned.clone();
    a.heartbeat(&mut harness).unwrap();
    assert_eq!((a.assigned.count(), a.revocation_timeout), (2, Some(POLL_TIMEOUT)));
    a.owned = a.assigned.clone();
    a.heartbeat(&mut harness).unwrap();
    assert_eq!(a.revocation_timeout, None);
    reconcile_all(&mut harness, &mut [&mut a, &mut b, &mut c]);
    assert_eq!((a.owned.count(), b.owned.count(), c.owned.count()), (2, 2, 2));
}

#[test]
fn process_suspension_counts_as_one_second() {
    let mut harness = Harness::new(ORDERS);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    for _ in 0..40 {
        harness.advance_clock(3600 * SECOND);
        harness.run_due_actions();
    }
    assert!(harness.member("a").is_some());
    a.heartbeat(&mut harness).unwrap();
    assert_eq!(a.epoch, Epoch(1));
}

/// The session deadline of member `a` passes, but its heartbeat is handled before the next tick. Only a tick expires
/// members, so `a` stays in the group.
#[test]
fn members_expire_only_on_tick() {
    let mut harness = Harness::new(ORDERS);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    harness.run_for(44 * SECOND + SECOND / 2);
    for _ in 0..9 {
        harness.advance_clock(SECOND);
        TestMember::join(&mut harness, "b", details(&["orders"])).leave(&mut harness, HeartbeatIntent::Leave);
        harness.coordinator.transient.departed.clear();
    }
    a.heartbeat(&mut harness).unwrap();
    harness.run_due_actions();
    assert!(harness.member("a").is_some());
}

#[test]
fn actions_become_due_exactly_at_deadline() {
    let mut harness = Harness::new(ORDERS);
    harness.run_due_actions();
    assert_eq!(harness.coordinator.deadline(), None, "a coordinator without groups has no deadline");
    TestMember::join(&mut harness, "a", details(&["orders"]));
    harness.run_due_actions();
    for _ in 0..200 {
        let deadline = harness.coordinator.deadline().unwrap();
        assert!(deadline > harness.now.monotonic && deadline.since(harness.now.monotonic) <= SECOND);
        harness.now.monotonic = MonotonicTime(deadline.0 - 1);
        assert_eq!(harness.coordinator.actions(harness.now), []);
        harness.now.monotonic = deadline;
        assert_ne!(harness.coordinator.actions(harness.now), []);
        harness.run_due_actions();
        if harness.describe().members.is_empty() {
            return;
        }
    }
    panic!("the member never expired");
}

/// Hundreds of members expire at once, and their removal is spread over several ticks.
#[test]
fn records_per_tick_are_bounded() {
    let mut harness = Harness::new(&[]);
    for index in 0..400 {
        let id: &'static str = Box::leak(format!("m{index}").into_boxed_str());
        TestMember::join(&mut harness, id, details(&["orders"]));
    }
    harness.run_for(44 * SECOND);
    let mut ticks_with_removals = 0;
    for _ in 0..60 {
        harness.advance_clock(SECOND / 4);
        let before = harness.log.len();
        harness.run_due_actions();
        let records = harness.log.len() - before;
        assert!(records <= MAX_RECORDS_PER_COMMAND + 10, "{records}");
        ticks_with_removals += usize::from(records > 0);
    }
    assert_eq!((harness.describe().members.len(), ticks_with_removals), (0, 2));
}

/// Members and coordinator are suspended together, and resume without a rebalance.
#[test]
fn group_survives_process_suspension() {
    let mut harness = Harness::new(ORDERS);
    let mut members: Vec<_> = (0..3)
        .map(|seed| {
            let details = MemberDetails { subscription: subscription_to(&["orders"]), ..MemberDetails::default() };
            let config = MemberConfig { group: GROUP.to_owned(), details, max_poll_interval: POLL_TIMEOUT };
            MemberStateMachine::new(harness.now.monotonic, config, Random::seeded(seed))
        })
        .collect();
    let run = |harness: &mut Harness, members: &mut Vec<MemberStateMachine>| {
        let mut moved = 0;
        for member in &mut *members {
            let now = harness.now.monotonic;
            while let Some(request) = member.poll_heartbeat(now) {
                let sequence = request.report.sequence;
                match harness.run(Command::Heartbeat(Box::new(request))) {
                    Ok(Reply::Heartbeat(response)) => member.handle_response(now, sequence, Ok(response)),
                    Ok(_) => {}
                    Err(error) => member.handle_response(now, sequence, Err(error)),
                }
            }
            let changes = member.on_poll_all_prepared(now).unwrap();
            moved += changes.lost.count() + changes.revoked.count() + changes.assigned.count();
        }
        harness.run_due_actions();
        moved
    };
    for _ in 0..300 {
        run(&mut harness, &mut members);
        harness.advance_clock(SECOND / 10);
    }
    let owned = |harness: &Harness, members: &[MemberStateMachine]| {
        members.iter().map(|member| member.readable(harness.now.monotonic).cloned()).collect::<Vec<_>>()
    };
    let before = owned(&harness, &members);
    assert_eq!(before.iter().flatten().map(PartitionSet::count).sum::<usize>(), 4);
    harness.advance_clock(3600 * SECOND);
    assert!(
        owned(&harness, &members).iter().all(Option::is_none),
        "leases should stay expired until the next response"
    );
    let records = harness.log.len();
    for _ in 0..100 {
        assert_eq!(run(&mut harness, &mut members), 0);
        harness.advance_clock(SECOND / 10);
    }
    assert_eq!((harness.log.len(), owned(&harness, &members)), (records, before));
}

/// The member may still rely on the longer session that an earlier response granted. Removing the member early would
/// give its partitions two readers.
#[test]
fn shorter_session_timeout_does_not_shorten_a_session_already_granted() {
    let mut harness = Harness::new(ORDERS);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    let mut b = TestMember::join(&mut harness, "b", details(&["orders"]));
    harness.run_for(SECOND);
    a.details.session_timeout = Some(10 * SECOND);
    a.details.rebalance_timeout = 5 * SECOND;
    let response = a.heartbeat(&mut harness).unwrap();
    assert_eq!((response.session_timeout, response.revocation_timeout), (10 * SECOND, Some(44 * SECOND)));
    harness.run_for(43 * SECOND);
    b.heartbeat(&mut harness).unwrap();
    assert!(harness.member("a").is_some());
    harness.run_for(2 * SECOND);
    assert!(harness.member("a").is_none());
}
