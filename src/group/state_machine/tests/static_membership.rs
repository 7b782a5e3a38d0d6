//! Tests static membership, in which an assignment belongs to an instance id.

use super::*;

fn static_details(instance: &str) -> MemberDetails {
    MemberDetails { instance_id: Some(instance.to_owned()), ..details(&["orders"]) }
}

fn is_fenced<T: std::fmt::Debug>(result: &Result<T>) -> bool {
    matches!(result, Err(Error::FencedInstanceId { instance, .. }) if instance == "i")
}

/// Creates a stable group with one static and one dynamic member.
fn stable_group() -> (Harness, TestMember, TestMember) {
    let mut harness = Harness::new(&[("orders", 4)]);
    let mut a = TestMember::join(&mut harness, "a", static_details("i"));
    let mut b = TestMember::join(&mut harness, "b", details(&["orders"]));
    reconcile_all(&mut harness, &mut [&mut a, &mut b]);
    assert_eq!((a.owned.count(), b.owned.count()), (2, 2));
    (harness, a, b)
}

#[test]
fn rejoining_instance_recovers_its_partitions() {
    let (mut harness, mut a, mut b) = stable_group();
    a.leave(&mut harness, HeartbeatIntent::LeaveTemporarily);
    assert!(matches!(a.heartbeat(&mut harness), Err(Error::FencedMemberEpoch { .. })));
    harness.run_for(40 * SECOND);
    harness.restart();
    b.reconcile(&mut harness);
    assert_eq!(b.owned.count(), 2, "the static member's partitions should stay reserved");
    let epoch = harness.describe().epoch;
    let mut successor = TestMember::join(&mut harness, "c", static_details("i"));
    assert_eq!(
        (&successor.assigned, harness.describe().epoch),
        (&a.owned, epoch),
        "rejoining should not trigger a rebalance"
    );
    successor.reconcile(&mut harness);
    assert_eq!(harness.describe().state, GroupState::Stable);
    // The previous member is fenced.
    assert!(is_fenced(&a.heartbeat(&mut harness)));
    assert!(is_fenced(&harness.commit(Some(a.identity()), "orders", 1)));
    harness.commit(Some(successor.identity()), "orders", 1).unwrap();
}

#[test]
fn absent_instance_is_removed_after_session_timeout() {
    let (mut harness, mut a, mut b) = stable_group();
    harness.run_for(30 * SECOND);
    b.heartbeat(&mut harness).unwrap();
    a.leave(&mut harness, HeartbeatIntent::LeaveTemporarily);
    harness.run_for(44 * SECOND);
    assert!(harness.member("a").is_some_and(|member| member.epoch.is_none()), "leaving should restart the session");
    b.heartbeat(&mut harness).unwrap();
    harness.run_for(2 * SECOND);
    assert_eq!(harness.member("a"), None);
    b.reconcile(&mut harness);
    assert_eq!(b.owned.count(), 4);
    // A dynamic member's assignment is not reserved.
    b.leave(&mut harness, HeartbeatIntent::LeaveTemporarily);
    assert_eq!(harness.describe().state, GroupState::Empty);
}

#[test]
fn replaced_member_is_fenced_and_holds_partitions_until_it_leaves() {
    let (mut harness, mut a, mut b) = stable_group();
    let mut c = TestMember::join(&mut harness, "c", static_details("i"));
    assert_eq!(c.assigned.count(), 0, "member a may still be reading");
    assert!(harness.member("a").unwrap().is_replaced);
    reconcile_all(&mut harness, &mut [&mut b, &mut c]);
    assert_eq!((b.owned.count(), c.owned.count()), (2, 0), "the partitions should stay reserved for the instance");
    assert!(is_fenced(&a.heartbeat(&mut harness)));
    assert!(is_fenced(&a.clone().send(&mut harness, HeartbeatIntent::Join)));
    assert!(is_fenced(&harness.commit(Some(a.identity()), "orders", 1)));
    let epoch = harness.describe().epoch;
    a.leave(&mut harness, HeartbeatIntent::Leave);
    assert_eq!(harness.describe().epoch, epoch, "a replaced member has no target to reassign");
    reconcile_all(&mut harness, &mut [&mut b, &mut c]);
    assert_eq!((c.owned.clone(), harness.describe().state), (a.owned.clone(), GroupState::Stable));
    assert!(is_fenced(&a.heartbeat(&mut harness)), "the member should stay fenced after removal");
}

#[test]
fn replaced_member_is_removed_after_session_timeout() {
    let (mut harness, mut a, mut b) = stable_group();
    let mut c = TestMember::join(&mut harness, "c", static_details("i"));
    for _ in 0..9 {
        harness.run_for(5 * SECOND);
        assert!(is_fenced(&a.heartbeat(&mut harness)), "a replaced member cannot renew its session");
        reconcile_all(&mut harness, &mut [&mut b, &mut c]);
    }
    harness.run_for(SECOND);
    reconcile_all(&mut harness, &mut [&mut b, &mut c]);
    assert_eq!((b.owned.count(), c.owned.count()), (2, 2));
}

#[test]
fn replaced_member_without_partitions_is_removed_immediately() {
    let mut harness = Harness::new(&[]);
    TestMember::join(&mut harness, "a", static_details("i"));
    TestMember::join(&mut harness, "b", static_details("i"));
    let members: Vec<_> = harness.describe().members.into_iter().map(|member| member.member_id).collect();
    assert_eq!(members, ["b"]);
}

/// The owner of an instance id must not depend on records that compaction removes.
#[test]
fn instance_ownership_survives_compaction() {
    let mut harness = Harness::new(&[("orders", 4)]);
    let mut a = TestMember::join(&mut harness, "a", static_details("i"));
    a.reconcile(&mut harness);
    let mut b = TestMember::join(&mut harness, "b", static_details("i"));
    assert!(harness.member("a").unwrap().is_replaced);
    b.leave(&mut harness, HeartbeatIntent::Leave);
    assert!(!harness.member("a").unwrap().is_replaced, "no other member has the instance id");
    assert!(replay(&compact(&harness.log)).has_same_groups(&harness.coordinator));
    harness.restart();
    a.reconcile(&mut harness);
    assert_eq!(a.owned.count(), 4);
}

#[test]
fn latest_member_owns_instance_id() {
    let mut harness = Harness::new(&[("orders", 4)]);
    TestMember::join(&mut harness, "z", static_details("i")).reconcile(&mut harness);
    TestMember::join(&mut harness, "a", static_details("i"));
    harness.restart();
    let is_replaced = |harness: &mut Harness, member: &str| harness.member(member).unwrap().is_replaced;
    assert_eq!((is_replaced(&mut harness, "z"), is_replaced(&mut harness, "a")), (true, false));
}
