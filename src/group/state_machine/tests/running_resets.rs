//! Resets of the offsets of a group that has members.

use super::*;

pub(super) fn reset(harness: &mut Harness, offset: u64) -> Result<Reply> {
    let offsets = vec![(partition("orders"), offset_and_metadata(offset))];
    harness.run(Command::ResetRunningGroup { group: GROUP.to_owned(), offsets })
}

fn sole_member(harness: &mut Harness) -> TestMember {
    let mut member = TestMember::join(harness, "a", details(&["orders"]));
    member.reconcile(harness);
    member
}

#[test]
fn next_coordinator_rejects_the_commits_of_the_previous_owner() {
    let mut harness = Harness::new(&[("orders", 2)]);
    let mut member = sole_member(&mut harness);
    reset(&mut harness, 3).unwrap();
    harness.restart();
    let response = member.heartbeat(&mut harness).unwrap();
    assert_eq!(response.reset, partition_set("orders", [0]));
    let result = harness.commit(Some(member.identity()), "orders", 9);
    assert!(matches!(result, Err(Error::OffsetsReset { .. })), "{result:?}");
    assert_eq!(harness.committed_offset("orders"), Some(3));
}

#[test]
fn delayed_commit_is_fenced_although_another_partition_is_still_stuck() {
    let mut harness = Harness::new(&[("orders", 2)]);
    let mut member = sole_member(&mut harness);
    TestMember::join(&mut harness, "b", details(&["orders"]));
    member.heartbeat(&mut harness).unwrap();
    let stuck = partition_set("orders", [1]);
    assert_eq!(harness.member("a").unwrap().revoking, stuck);

    for offset in 0..4 {
        reset(&mut harness, offset).unwrap();
        member.heartbeat(&mut harness).unwrap();
        let previous_owner = member.identity();
        member.owned = stuck.clone();
        member.heartbeat(&mut harness).unwrap();
        member.heartbeat(&mut harness).unwrap();
        assert_eq!(member.assigned, partition_set("orders", [0]));
        member.owned = partition_set("orders", 0..2);

        let result = harness.commit(Some(previous_owner), "orders", 9);
        assert!(matches!(result, Err(Error::StaleMemberEpoch { .. })), "{result:?}");
        assert_eq!(harness.committed_offset("orders"), Some(offset));
    }
    harness.commit(Some(member.identity()), "orders", 7).unwrap();
    assert_eq!(harness.committed_offset("orders"), Some(7));
}

#[test]
fn pending_transactional_offset_does_not_undo_a_reset() {
    let mut harness = Harness::new(&[("orders", 1)]);
    let member = sole_member(&mut harness);
    harness.run(commit_command(Some(member.identity()), "orders", 9, Some(producer(1)))).unwrap();
    reset(&mut harness, 3).unwrap();
    harness.end_transaction(producer(1), TransactionResult::Committed);
    assert_eq!(harness.committed_offset("orders"), Some(3));
}
