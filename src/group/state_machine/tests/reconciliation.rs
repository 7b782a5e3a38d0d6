//! Tests that members converge on their target assignments while ownership stays exclusive.

use super::*;

#[test]
fn partition_is_reassigned_only_after_revocation() {
    let mut harness = Harness::new(&[("orders", 4)]);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    let mut b = TestMember::join(&mut harness, "b", details(&["orders"]));
    assert_eq!((b.epoch, b.assigned.count()), (Epoch(2), 0));
    assert_eq!(harness.member("b").unwrap().phase, ReconciliationPhase::Unreleased);
    a.heartbeat(&mut harness).unwrap();
    assert_eq!((a.epoch, a.assigned.count()), (Epoch(1), 2), "the epoch should advance only after revocation");
    let description = harness.member("a").unwrap();
    assert_eq!((description.phase, description.revoking.count()), (ReconciliationPhase::Unrevoked, 2));
    for _ in 0..3 {
        a.heartbeat(&mut harness).unwrap();
        b.heartbeat(&mut harness).unwrap();
        assert_eq!(b.assigned.count(), 0);
    }
    a.owned = a.assigned.clone();
    a.heartbeat(&mut harness).unwrap();
    assert_eq!(a.epoch, Epoch(2));
    b.heartbeat(&mut harness).unwrap();
    assert_eq!((b.epoch, b.assigned.count()), (Epoch(2), 2));
    b.owned = b.assigned.clone();
    b.heartbeat(&mut harness).unwrap();
    assert_eq!(harness.describe().state, GroupState::Stable);
}

#[test]
fn free_partitions_are_assigned_immediately() {
    let mut harness = Harness::new(&[("orders", 2), ("bills", 2)]);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    let mut b = TestMember::join(&mut harness, "b", details(&["orders", "bills"]));
    assert_eq!(
        (b.assigned.clone(), harness.member("b").unwrap().phase),
        (partition_set("bills", 0..2), ReconciliationPhase::Stable)
    );
    harness.set_topics(&[("orders", 4), ("bills", 2)]);
    harness.set_topics(&[("orders", 4), ("bills", 0)]);
    b.reconcile(&mut harness);
    let description = harness.member("b").unwrap();
    assert_eq!(
        (description.assigned.clone(), description.phase),
        (partition_set("orders", 2..4), ReconciliationPhase::Stable)
    );
    a.reconcile(&mut harness);
    assert_eq!(a.owned, partition_set("orders", 0..2), "partitions moved unnecessarily");
}

#[test]
fn unowned_partitions_are_revoked_immediately() {
    let mut harness = Harness::new(&[("orders", 4)]);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    let mut b = TestMember::join(&mut harness, "b", details(&["orders"]));
    a.heartbeat(&mut harness).unwrap();
    assert_eq!((a.epoch, a.assigned.count()), (Epoch(2), 2), "the member owns nothing, so it need not revoke");
    b.heartbeat(&mut harness).unwrap();
    assert_eq!(b.assigned.count(), 2);
}

#[test]
fn group_epoch_bumps_only_when_target_may_change() {
    let mut harness = Harness::new(&[("orders", 2), ("bills", 1)]);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders", "soon"]));
    a.reconcile(&mut harness);
    let mut epoch = harness.describe().epoch;
    let mut assert_epoch_bump = |harness: &mut Harness, expected: u32| {
        let before = std::mem::replace(&mut epoch, harness.describe().epoch);
        assert_eq!(epoch.0 - before.0, expected);
    };
    harness.set_topics(&[("orders", 2), ("bills", 3)]);
    assert_epoch_bump(&mut harness, 0);
    harness.set_topics(&[("orders", 3), ("bills", 3)]);
    assert_epoch_bump(&mut harness, 1);
    harness.set_topics(&[("orders", 4), ("bills", 3)]);
    assert_epoch_bump(&mut harness, 0);
    a.reconcile(&mut harness);
    assert_eq!(a.owned.count(), 4, "one target should cover both topic changes");
    harness.set_topics(&[("orders", 4), ("soon", 1)]);
    assert_epoch_bump(&mut harness, 1);
    a.reconcile(&mut harness);
    harness.restart();
    assert_epoch_bump(&mut harness, 0);
    a.details.client_id = "other".to_owned();
    a.reconcile(&mut harness);
    assert_epoch_bump(&mut harness, 0);
    a.details.assignor = Some(Assignor::Range);
    a.reconcile(&mut harness);
    assert_epoch_bump(&mut harness, 1);
    a.details.subscription = subscription_to(&["soon"]);
    a.reconcile(&mut harness);
    assert_epoch_bump(&mut harness, 1);
    assert_eq!(a.owned, partition_set("soon", [0]));
    // Topic changes do not bump the epoch of an empty group.
    a.leave(&mut harness, HeartbeatIntent::Leave);
    assert_epoch_bump(&mut harness, 1);
    harness.set_topics(&[("soon", 9)]);
    assert_epoch_bump(&mut harness, 0);
}

#[test]
fn assignor_is_chosen_by_majority() {
    let mut harness = Harness::new(&[("orders", 4)]);
    let preferring = |assignor| MemberDetails { assignor, ..details(&["orders"]) };
    TestMember::join(&mut harness, "a", preferring(None));
    assert_eq!(harness.describe().assignor, Assignor::Uniform);
    TestMember::join(&mut harness, "b", preferring(Some(Assignor::Range)));
    assert_eq!(harness.describe().assignor, Assignor::Range);
    TestMember::join(&mut harness, "c", preferring(Some(Assignor::Uniform)));
    assert_eq!(harness.describe().assignor, Assignor::Uniform);
}

/// A member with a missing record holds its partitions until its session expires.
#[test]
fn group_recovers_from_missing_member_records() {
    let mut harness = Harness::new(&[("orders", 4)]);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    // The key types of the member metadata (5), target assignment (7) and current assignment (8) records.
    for lost_key_type in [5, 7, 8] {
        let log: Vec<_> = harness.log.clone();
        let surviving =
            log.iter().filter(|entry| !matches!(entry, LogEntry::Record(record, _) if record.key[1] == lost_key_type));
        let surviving: Vec<_> = surviving.cloned().collect();
        let mut reloaded = Harness { coordinator: replay(&surviving), now: harness.now, log: surviving };
        reloaded.coordinator.on_loaded(reloaded.now);
        reloaded.set_topics(&[("orders", 4)]);
        let mut b = TestMember::join(&mut reloaded, "b", details(&["orders"]));
        for _ in 0..50 {
            reloaded.run_for(SECOND);
            let _ = a.clone().heartbeat(&mut reloaded);
            b.reconcile(&mut reloaded);
        }
        assert!(
            reloaded
                .describe()
                .members
                .iter()
                .all(|member| member.details.is_some() && member.epoch.is_some() || lost_key_type == 7)
        );
        let owned = reloaded
            .describe()
            .members
            .iter()
            .map(|member| member.assigned.count() + member.revoking.count())
            .sum::<usize>();
        assert_eq!(owned, 4);
    }
}

/// Creates a stable group of two members, appends an inconsistent record, and reloads the coordinator.
fn corrupt_group(event: impl FnOnce(&TestMember, &TestMember) -> Event) -> (Harness, TestMember, TestMember) {
    let mut harness = Harness::new(&[("orders", 4)]);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    let mut b = TestMember::join(&mut harness, "b", details(&["orders"]));
    reconcile_all(&mut harness, &mut [&mut a, &mut b]);
    let context = EventContext { offset: Offset(harness.log.len() as u64), timestamp: None, producer: None };
    harness.log.push(LogEntry::Record(GroupCoordinatorShard::encode(&event(&a, &b)), context));
    harness.coordinator = replay(&harness.log);
    harness.coordinator.on_loaded(harness.now);
    (harness, a, b)
}

/// Guards against a partition staying with two members because both are already at the target epoch.
#[test]
fn duplicate_ownership_from_corrupt_record_is_repaired() {
    let (mut harness, a, mut b) = corrupt_group(|a, b| {
        let assigned = b.owned.union(&a.owned);
        let current = CurrentAssignment { assigned, ..CurrentAssignment::initial(PartitionSet::default()) };
        let current = Some(CurrentAssignment { presence: Presence::Active(b.epoch), ..current });
        Event::CurrentAssignment { group: GROUP.to_owned(), member_id: b.id.to_owned(), current }
    });
    let topics = Arc::new(TopicsSnapshot([("orders".to_owned(), topic("orders", 4))].into()));
    harness.run_unchecked(Command::UpdateTopics(topics)).unwrap();
    let before = b.owned.clone();
    for _ in 0..3 {
        let request = b.build_request(HeartbeatIntent::KeepAlive(b.epoch));
        let Ok(Reply::Heartbeat(response)) = harness.run_unchecked(Command::Heartbeat(Box::new(request))) else {
            panic!()
        };
        b.epoch = response.epoch;
        b.last_incarnation = Some(response.incarnation);
        b.owned = response.assignment.unwrap_or(b.owned);
    }
    assert_exclusive_ownership(&harness.coordinator);
    assert_eq!((harness.member("b").unwrap().assigned, harness.member("a").unwrap().assigned), (before, a.owned));
}

/// The target duplicates one partition and omits another, so counting alone would not detect the corruption.
#[test]
fn corrupt_target_is_recomputed() {
    let (mut harness, mut a, mut b) = corrupt_group(|a, b| {
        let last = b.owned.iter().last();
        let partitions =
            b.owned.iter().filter(|partition| Some(*partition) != last).chain(a.owned.iter().take(1)).collect();
        Event::TargetAssignment { group: GROUP.to_owned(), member_id: b.id.to_owned(), partitions: Some(partitions) }
    });
    let epoch = a.epoch;
    harness.set_topics(&[("orders", 4)]);
    assert_eq!(harness.describe().epoch, epoch.next());
    reconcile_all(&mut harness, &mut [&mut a, &mut b]);
    assert_eq!((a.owned.count(), b.owned.count()), (2, 2));
}

/// Corruption can destroy any run of a group's records, and leave the later ones.
#[test]
fn new_member_gets_a_target_after_any_records_are_lost() {
    let topics = [("orders", 6)];
    let mut original = Harness::new(&topics);
    let mut a = TestMember::join(&mut original, "a", details(&["orders"]));
    let mut b = TestMember::join(&mut original, "b", details(&["orders"]));
    a.leave(&mut original, HeartbeatIntent::Leave);
    b.leave(&mut original, HeartbeatIntent::Leave);
    for log_end in 1..=original.log.len() {
        for lost_end in 1..=log_end {
            for lost_start in 0..lost_end {
                let mut harness = Harness::new(&topics);
                let survivors = [&original.log[..lost_start], &original.log[lost_end..log_end]].concat();
                harness.coordinator = replay(&survivors);
                harness.log = survivors;
                harness.coordinator.on_loaded(harness.now);
                harness.set_topics(&topics);
                TestMember::join(&mut harness, "c", details(&["orders"]));
                let target = harness.member("c").unwrap().target;
                assert!(target.count() >= 2, "lost records {lost_start}..{lost_end} of {log_end}: {target:?}");
            }
        }
    }
}

/// The members still have the epochs and partitions that the lost records gave them. Each partition must end up with
/// exactly one owner. The shares can be unequal, because an older target that is still valid stays until a rebalance.
#[test]
fn surviving_members_converge_after_any_records_are_lost() {
    let mut original = Harness::new(&[("orders", 6)]);
    let mut a = TestMember::join(&mut original, "a", details(&["orders"]));
    let mut b = TestMember::join(&mut original, "b", details(&["orders"]));
    let mut c = TestMember::join(&mut original, "c", details(&["orders"]));
    reconcile_all(&mut original, &mut [&mut a, &mut b, &mut c]);
    let topics = original.coordinator.transient.resolver.as_ref().unwrap().topics();
    for lost_end in 1..=original.log.len() {
        for lost_start in 0..lost_end {
            let log = [&original.log[..lost_start], &original.log[lost_end..]].concat();
            let mut harness = Harness { coordinator: replay(&log), now: original.now, log };
            harness.advance_clock(SECOND);
            harness.coordinator.on_loaded(harness.now);
            harness.run_unchecked(Command::UpdateTopics(Arc::clone(topics))).unwrap();
            let mut members = [a.clone(), b.clone(), c.clone()];
            for _ in 0..6 {
                for member in &mut members {
                    heartbeat_or_rejoin(&mut harness, member);
                }
            }
            let owned = members.map(|member| member.owned);
            let context = format!("lost records {lost_start}..{lost_end}: {owned:?}");
            assert_eq!(owned.iter().map(PartitionSet::count).sum::<usize>(), 6, "{context}");
            assert_eq!(owned[0].union(&owned[1]).union(&owned[2]), partition_set("orders", 0..6), "{context}");
        }
    }
}

/// Sends a heartbeat, and adopts the assignment in its response. If the coordinator rejects the heartbeat, the member
/// leaves and joins under a new id, as a consumer does. Outdated assignments can overlap, so ownership is not checked.
fn heartbeat_or_rejoin(harness: &mut Harness, member: &mut TestMember) {
    let request = member.build_request(HeartbeatIntent::KeepAlive(member.epoch));
    let mut reply = harness.run_unchecked(Command::Heartbeat(Box::new(request)));
    if reply.is_err() {
        let request = member.build_request(HeartbeatIntent::Leave);
        harness.run_unchecked(Command::Heartbeat(Box::new(request))).unwrap();
        let new_id = format!("{}-rejoined", member.id).leak();
        *member = TestMember::new(new_id, member.details.clone());
        let request = member.build_request(HeartbeatIntent::Join);
        reply = harness.run_unchecked(Command::Heartbeat(Box::new(request)));
    }
    let Ok(Reply::Heartbeat(response)) = reply else { panic!("{reply:?}") };
    member.epoch = response.epoch;
    member.last_incarnation = Some(response.incarnation);
    if let Some(assignment) = response.assignment {
        member.owned = assignment;
    }
}
