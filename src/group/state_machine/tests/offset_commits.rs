//! Tests committing, fetching, resetting and deleting offsets, with and without transactions.

use super::*;
use crate::metadata::state_machine::OFFSETS_TOPIC;

fn fetch(harness: &mut Harness, topics: &[&str], require_stable: bool) -> Result<Vec<u64>> {
    let partitions = Some(topics.iter().map(|topic| partition(topic)).collect());
    match harness.run(Command::FetchOffsets { group: GROUP.to_owned(), partitions, require_stable })? {
        Reply::Offsets(fetched) => Ok(fetched.into_iter().map(|(_, commit)| commit.value.offset.0).collect()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn coordinator_partition_matches_kafka() {
    let partition = crate::state_machine::partition_for::partition_for(GROUP, 50);
    assert_eq!((OFFSETS_TOPIC, partition), ("__consumer_offsets", 9));
}

#[test]
fn committed_offset_survives_restart() {
    let mut harness = Harness::new(&[("orders", 4)]);
    assert_eq!(
        fetch(&mut harness, &["orders"], /* require_stable */ true).unwrap(),
        [0; 0],
        "an unknown group has no offsets"
    );
    harness.commit(None, "orders", 5).unwrap();
    harness.commit(None, "orders", 3).unwrap();
    harness.restart();
    assert_eq!(
        fetch(&mut harness, &["orders", "bills"], /* require_stable */ true).unwrap(),
        [3],
        "a commit may rewind the offset"
    );
    let fetch_all = Command::FetchOffsets { group: GROUP.to_owned(), partitions: None, require_stable: false };
    let committed = OffsetCommit::new(offset_and_metadata(3), harness.now.wall, None);
    let Ok(Reply::Offsets(fetched)) = harness.run(fetch_all) else { panic!() };
    assert_eq!(fetched[0].1.value, committed.value);
    let listed = harness.run(Command::List).unwrap();
    let billing = GroupSummary {
        group: GROUP.to_owned(),
        state: GroupState::Empty,
        protocol_type: String::new(),
        is_classic: true,
    };
    assert_eq!(listed, Reply::Groups(vec![billing]));
    assert_eq!(harness.coordinator.committed_offsets().count(), 1);
}

#[test]
fn commit_to_non_empty_group_requires_an_epoch_that_owned_the_partition() {
    let mut harness = Harness::new(&[("orders", 4)]);
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    a.reconcile(&mut harness);
    let first = a.identity();
    let stale = MemberIdentity { epoch: Epoch(a.epoch.0 - 1), ..a.identity() };
    assert!(matches!(
        harness.commit(None, "orders", 1),
        Err(Error::UnknownMemberId { member, .. }) if member.is_empty()
    ));
    let offsets = vec![(partition("orders"), offset_and_metadata(1))];
    let group = GROUP.to_owned();
    let member = Some(a.identity());
    harness.run(Command::CommitOffsets { group, member, offsets, producer: None }).unwrap();
    harness.set_topics(&[("orders", 5)]);
    a.reconcile(&mut harness);
    harness.restart();
    assert!(first.epoch < a.epoch);
    harness.commit(Some(first), "orders", 2).unwrap();
    let error = harness.commit(Some(stale.clone()), "orders", 3).unwrap_err();
    assert!(matches!(error, Error::StaleMemberEpoch { epoch: 0, .. }), "{error:?}");
    assert_eq!(error.kind(), crate::error::ErrorKind::Retriable);
    let ahead = MemberIdentity { epoch: a.epoch.next(), ..a.identity() };
    assert!(matches!(harness.commit(Some(ahead), "orders", 3), Err(Error::FencedMemberEpoch { .. })));
    let other = MemberIdentity { member_id: "b".to_owned(), ..a.identity() };
    assert!(matches!(harness.commit(Some(other), "orders", 3), Err(Error::UnknownMemberId { .. })));
    assert_eq!(harness.committed_offset("orders"), Some(2));
    // Transactional commits are validated in the same way.
    let result = harness.run(commit_command(Some(stale), "orders", 3, Some(producer(1))));
    assert!(matches!(result, Err(Error::StaleMemberEpoch { .. })));
    a.leave(&mut harness, HeartbeatIntent::Leave);
    assert!(matches!(harness.commit(Some(a.identity()), "orders", 3), Err(Error::UnknownMemberId { .. })));
    harness.commit(None, "orders", 4).unwrap();
    // While the only member has left temporarily, neither it nor a non-member can commit.
    let mut b = TestMember::join(
        &mut harness,
        "b",
        MemberDetails { instance_id: Some("i".to_owned()), ..details(&["orders"]) },
    );
    b.leave(&mut harness, HeartbeatIntent::LeaveTemporarily);
    assert!(matches!(harness.commit(Some(b.identity()), "orders", 5), Err(Error::UnknownMemberId { .. })));
    assert!(matches!(harness.commit(None, "orders", 5), Err(Error::UnknownMemberId { .. })));
}

#[test]
fn transactional_offset_is_pending_until_marker() {
    for (result, expected) in [(TransactionResult::Committed, 7), (TransactionResult::Aborted, 1)] {
        let mut harness = Harness::new(&[("orders", 4), ("bills", 1)]);
        harness.commit(None, "orders", 1).unwrap();
        harness.run(commit_command(None, "orders", 7, Some(producer(1)))).unwrap();
        assert_eq!(fetch(&mut harness, &["orders"], /* require_stable */ false).unwrap(), [1]);
        let unstable = fetch(&mut harness, &["orders"], /* require_stable */ true).unwrap_err();
        assert!(matches!(
            &unstable,
            Error::UnstableOffsetCommit { partition, .. } if partition.topic == "orders"
        ));
        assert_eq!(unstable.kind(), crate::error::ErrorKind::Retriable);
        assert_eq!(fetch(&mut harness, &["bills"], /* require_stable */ true).unwrap(), [0; 0]);
        harness.end_transaction(producer(2), TransactionResult::Committed);
        assert_eq!(
            fetch(&mut harness, &["orders"], /* require_stable */ false).unwrap(),
            [1],
            "another producer's marker should have no effect"
        );
        harness.restart();
        harness.end_transaction(producer(1), result);
        assert_eq!(fetch(&mut harness, &["orders"], /* require_stable */ true).unwrap(), [expected]);
        harness.restart();
        assert_eq!(fetch(&mut harness, &["orders"], /* require_stable */ true).unwrap(), [expected]);
    }
}

#[test]
fn latest_commit_in_log_order_wins() {
    let mut harness = Harness::new(&[("orders", 4)]);
    harness.run(commit_command(None, "orders", 7, Some(producer(1)))).unwrap();
    harness.commit(None, "orders", 1).unwrap();
    harness.run(commit_command(None, "orders", 8, Some(producer(2)))).unwrap();
    harness.end_transaction(producer(2), TransactionResult::Committed);
    harness.end_transaction(producer(1), TransactionResult::Committed);
    assert_eq!(harness.committed_offset("orders"), Some(8));
    // A marker ends only the commits at lower log offsets. Any other commit belongs to the next transaction, even if
    // the coordinator applies it before the marker.
    harness.run(commit_command(None, "orders", 9, Some(producer(1)))).unwrap();
    let marker_offset = Offset(harness.log.len() as u64 - 1);
    harness.coordinator.end_transaction(marker_offset, producer(1), TransactionResult::Committed);
    assert_eq!(harness.committed_offset("orders"), Some(8));
    harness.end_transaction(producer(1), TransactionResult::Committed);
    assert_eq!(harness.committed_offset("orders"), Some(9));
    // A group that had only aborted offsets is removed.
    let mut harness = Harness::new(&[]);
    harness.run(commit_command(None, "orders", 7, Some(producer(1)))).unwrap();
    harness.end_transaction(producer(1), TransactionResult::Aborted);
    assert_eq!(harness.run(Command::List).unwrap(), Reply::Groups(Vec::new()));
}

#[test]
fn invalid_offset_rejects_entire_commit() {
    let mut harness = Harness::new(&[("orders", 4)]);
    let mut commit_error = |change: &dyn Fn(&mut TopicPartition, &mut OffsetAndMetadata)| {
        let mut partition = partition("orders");
        let mut value = offset_and_metadata(1);
        change(&mut partition, &mut value);
        let offsets = vec![(super::partition("bills"), super::offset_and_metadata(1)), (partition, value)];
        let command = Command::CommitOffsets { group: GROUP.to_owned(), member: None, offsets, producer: None };
        harness.run(command).unwrap_err()
    };
    let too_long = commit_error(&|_, value| value.metadata = "m".repeat(4097));
    assert!(matches!(too_long, Error::OffsetMetadataTooLarge { size: 4097, limit: 4096, .. }));
    assert!(matches!(commit_error(&|partition, _| partition.topic = "a/b".to_owned()), Error::InvalidName { .. }));
    assert!(matches!(commit_error(&|_, value| value.offset = Offset(1 << 63)), Error::InvalidRecord { .. }));
    assert!(matches!(commit_error(&|partition, _| partition.partition = 1 << 31), Error::InvalidRecord { .. }));
    let offset_for = |partition| {
        let value = OffsetAndMetadata { metadata: "m".repeat(4096), ..offset_and_metadata(1) };
        (TopicPartition { topic: "orders".to_owned(), partition }, value)
    };
    let commit = |count| Command::CommitOffsets {
        group: GROUP.to_owned(),
        member: None,
        offsets: (0..count).map(offset_for).collect(),
        producer: None,
    };
    assert!(matches!(harness.run(commit(200)), Err(Error::RecordTooLarge { .. })));
    assert_eq!(harness.log.len(), 0);
    harness.run(commit(100)).unwrap();
    let empty_group_id =
        Command::CommitOffsets { group: String::new(), member: None, offsets: Vec::new(), producer: None };
    assert!(matches!(harness.run(empty_group_id), Err(Error::InvalidName { .. })));
}

#[test]
fn reset_and_delete_require_empty_group() {
    let mut harness = Harness::new(&[("orders", 4)]);
    let reset = || Command::ResetOffsets {
        group: GROUP.to_owned(),
        offsets: vec![(partition("orders"), offset_and_metadata(2))],
    };
    let delete = || Command::DeleteGroup { group: GROUP.to_owned() };
    assert!(matches!(harness.run(delete()), Err(Error::UnknownGroup { .. })));
    harness.run(reset()).unwrap();
    let mut a = TestMember::join(&mut harness, "a", details(&["orders"]));
    assert!(matches!(harness.run(reset()), Err(Error::GroupNotEmpty { .. })));
    assert!(matches!(harness.run(delete()), Err(Error::GroupNotEmpty { .. })));
    a.leave(&mut harness, HeartbeatIntent::Leave);
    harness.run(commit_command(None, "orders", 7, Some(producer(1)))).unwrap();
    assert!(matches!(harness.run(delete()), Err(Error::UnstableOffsetCommit { .. })));
    harness.end_transaction(producer(1), TransactionResult::Aborted);
    harness.run(delete()).unwrap();
    assert_eq!(harness.run(Command::List).unwrap(), Reply::Groups(Vec::new()));
    assert!(
        compact(&harness.log).iter().all(|entry| matches!(entry, LogEntry::Marker(..))),
        "compaction should remove all records of the group"
    );
    harness.restart();
    assert_eq!(harness.committed_offset("orders"), None);
}

#[test]
fn cannot_delete_offsets_of_subscribed_topics() {
    let mut harness = Harness::new(&[("orders", 4), ("bills", 1), ("parcels", 1)]);
    for topic in ["orders", "bills", "parcels"] {
        harness.commit(None, topic, 1).unwrap();
    }
    let delete = |topic: &str| Command::DeleteOffsets {
        group: GROUP.to_owned(),
        partitions: vec![partition(topic), partition("x")],
    };
    let pattern = Subscription { pattern: Some("b.*".to_owned()), ..subscription_to(&["orders"]) };
    TestMember::join(&mut harness, "a", MemberDetails { subscription: pattern, ..details(&[]) });
    for topic in ["orders", "bills"] {
        assert!(matches!(
            harness.run(delete(topic)),
            Err(Error::GroupSubscribedToTopic { topic: actual, .. }) if actual == topic
        ));
    }
    assert_eq!(harness.run_counting_records(delete("parcels")), 1);
    assert_eq!((harness.committed_offset("parcels"), harness.committed_offset("bills")), (None, Some(1)));
    let unknown = Command::DeleteOffsets { group: "no".to_owned(), partitions: Vec::new() };
    assert!(matches!(harness.run(unknown), Err(Error::UnknownGroup { .. })));
}

#[test]
fn deleting_topic_deletes_its_offsets() {
    let mut harness = Harness::new(&[("orders", 4), ("bills", 1)]);
    for topic in ["orders", "bills", "unheard-of"] {
        harness.commit(None, topic, 1).unwrap();
    }
    harness.run(commit_command(None, "orders", 2, Some(producer(1)))).unwrap();
    harness.set_topics(&[("bills", 1)]);
    assert_eq!((harness.committed_offset("orders"), harness.committed_offset("bills")), (None, Some(1)));
    assert_eq!(harness.committed_offset("unheard-of"), Some(1), "the topic's metadata may not have arrived yet");
    harness.end_transaction(producer(1), TransactionResult::Committed);
    assert_eq!(harness.committed_offset("orders"), None);
    // A recreated topic has a new id and loses its offsets.
    let mut other = topic("bills", 1);
    other.id = id("another");
    let topics = Arc::new(TopicsSnapshot([("bills".to_owned(), other)].into()));
    harness.run(Command::UpdateTopics(topics)).unwrap();
    assert_eq!(harness.committed_offset("bills"), None);
    // Topics deleted while the coordinator was unloaded are detected after loading.
    harness.commit(None, "bills", 1).unwrap();
    harness.coordinator = replay(&harness.log);
    harness.coordinator.on_loaded(harness.now);
    harness.set_topics(&[]);
    assert_eq!((harness.committed_offset("bills"), harness.committed_offset("unheard-of")), (None, None));
}

#[test]
fn deletes_topic_offsets_without_topic_metadata() {
    let mut harness = Harness::new(&[("orders", 4)]);
    harness.commit(None, "orders", 1).unwrap();
    harness.coordinator = replay(&harness.log);
    harness.coordinator.on_loaded(harness.now);
    assert_eq!(harness.run(Command::DeleteTopicOffsets { topic: "orders".to_owned() }).unwrap(), Reply::Done);
    assert_eq!(harness.committed_offset("orders"), None);
}

#[test]
fn unfinished_offset_deletion_keeps_offsets_of_recreated_topic() {
    // Deleting the offsets of `orders` takes three commands.
    let partitions = u32::try_from(2 * MAX_RECORDS_PER_COMMAND).unwrap();
    let mut harness = Harness::new(&[("bills", 1), ("orders", partitions)]);
    let entry = |index| (TopicPartition { partition: index, ..partition("orders") }, offset_and_metadata(1));
    let offsets = (0..partitions).map(entry).collect();
    harness.run(Command::ResetOffsets { group: GROUP.to_owned(), offsets }).unwrap();
    harness.commit(None, "bills", 1).unwrap();
    harness.set_topics(&[]);
    assert_eq!(harness.committed_offset("bills"), None);

    harness.set_topics(&[("bills", 1)]);
    harness.commit(None, "bills", 7).unwrap();
    assert!(harness.coordinator.transient.needs_sweep);
    harness.run_due_actions();
    assert_eq!((harness.committed_offset("bills"), harness.committed_offset("orders")), (Some(7), None));
}

#[test]
fn topic_id_is_tagged_field_zero_of_version_four() {
    let value = offset_and_metadata(5);
    let topic_id = Some(TopicId([9; 16]));
    let committed = Some(OffsetCommit::new(value, Timestamp(6), topic_id));
    let event = Event::OffsetCommit { group: GROUP.to_owned(), partition: partition("orders"), committed };
    let record = codec::encode(&event);
    let fields: [&[u8]; 7] =
        [&[0, 4], &5_i64.to_be_bytes(), &[0, 0, 0, 3], b"\x02m", &6_i64.to_be_bytes(), &[1, 0, 16], &[9; 16]];
    assert_eq!(record.value, Some(fields.concat()));
    assert_eq!(codec::decode(&record.key, record.value.as_deref()), Ok(Some(event)));
}

#[test]
fn unfinished_offset_deletion_distinguishes_offsets_by_topic_id() {
    let mut harness = Harness::new(&[("bills", 1000), ("orders", 1)]);
    harness.coordinator.configure_for_cluster();
    // Deleting these offsets uses up the record limit of one command, so the deletion does not reach "orders" yet.
    let offsets = (0..1000).map(|index| (("bills", index).into(), offset_and_metadata(1))).collect();
    harness.run(Command::ResetOffsets { group: GROUP.to_owned(), offsets }).unwrap();
    harness.commit(None, "orders", 7).unwrap();
    let recreated = AssignableTopic { id: id("another"), ..topic("orders", 1) };
    harness.run(Command::UpdateTopics(Arc::new(TopicsSnapshot([("orders".to_owned(), recreated)].into())))).unwrap();
    assert!(harness.coordinator.has_offsets_for_topic("orders"));
    assert_eq!(harness.committed_offset("orders"), None);
    harness.run(commit_command(None, "orders", 2, Some(producer(1)))).unwrap();
    harness.run_due_actions();
    harness.end_transaction(producer(1), TransactionResult::Committed);
    assert_eq!(harness.committed_offset("orders"), Some(2));
}

#[test]
fn offsets_without_a_partition_count_rely_on_the_latest_growth() {
    for (has_had_members, grown_from, expected) in [(true, Some(1), 2), (true, None, 1), (false, Some(1), 1)] {
        let mut harness = Harness::new(&[]);
        let orders = AssignableTopic { grown_from, ..topic("orders", 2) };
        harness.run(Command::UpdateTopics(Arc::new(TopicsSnapshot([("orders".to_owned(), orders)].into())))).unwrap();
        let committed = Some(OffsetCommit::new(offset_and_metadata(5), harness.now.wall, None));
        let mut events =
            vec![Event::OffsetCommit { group: GROUP.to_owned(), partition: partition("orders"), committed }];
        if has_had_members {
            events.push(Event::TargetEpoch { group: GROUP.to_owned(), epoch: Some(Epoch(1)) });
        }
        for event in &events {
            harness.coordinator.apply(EventContext { offset: Offset(0), timestamp: None, producer: None }, event);
        }
        // A new commit must not change the result.
        for _ in 0..2 {
            let fetch = Command::FetchOffsets { group: GROUP.to_owned(), partitions: None, require_stable: false };
            assert_eq!(harness.run_unchecked(fetch).unwrap().into_offsets().unwrap().len(), expected);
            harness.run_unchecked(commit_command(None, "orders", 6, None)).unwrap();
        }
    }
}
