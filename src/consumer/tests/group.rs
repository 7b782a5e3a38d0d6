//! Tests a consumer against real coordinators: unstable offsets, transactional offsets and large commits.

use std::sync::Arc;
use std::time::Duration;

use super::append;
use crate::clock::ManualClock;
use crate::config::{Durability, TopicConfig};
use crate::consumer::{Consumer, ConsumerBuilder, ListenerResult, RebalanceContext, RebalanceListener, StartOffset};
use crate::error::Error;
use crate::group::state_machine::{
    Command as GroupCommand, HeartbeatIntent, HeartbeatRequest, MemberDetails, MemberReport, OffsetAndMetadata, Reply,
};
use crate::metadata::state_machine::Command as ControllerCommand;
use crate::node::Node;
use crate::record::control::TransactionResult;
use crate::state_machine::ProducerIdentity;
use crate::storage::MemoryStorage;
use crate::types::{LeaderEpoch, Offset, Timestamp, TopicPartition};
use crate::util::collections::SortedSet;
use crate::util::sync::Mutex;

/// A node with topic `t`, which has two partitions of ten records each.
pub(super) struct GroupFixture {
    pub(super) node: Arc<Node>,
    pub(super) clock: Arc<ManualClock>,
}

impl GroupFixture {
    pub(super) fn new() -> Self {
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        let fixture = Self { node: Node::with_storage(&MemoryStorage::new(1), Arc::clone(&clock) as _), clock };
        fixture.create_topic("t", 2);
        for partition in 0..2 {
            append(fixture.node.local_topics().get("t").unwrap().partition(partition).unwrap(), 10);
        }
        fixture
    }

    pub(super) fn create_topic(&self, name: &str, partitions: u32) {
        let config = TopicConfig::new().partitions(partitions).durability(Durability::Os);
        let id = self.node.env().new_topic_id();
        self.node
            .admin()
            .execute(
                name,
                ControllerCommand::CreateTopic { name: name.to_owned(), id, config, assignments: Vec::new() },
            )
            .unwrap();
    }

    pub(super) fn consumer(&self) -> ConsumerBuilder {
        ConsumerBuilder::new(Arc::clone(&self.node), "g".to_owned()).subscribe(["t"])
    }

    /// Begins a transaction with a pending offset commit for `t-0`.
    fn begin_offset_transaction(&self, offset: u64) -> ProducerIdentity {
        let producer = self.node.txn_client().init_producer_id("x", Duration::from_secs(60)).unwrap();
        let partition = self.node.groups().offsets_partition_for("g").unwrap();
        self.node.txn_client().add_partitions("x", producer, &[partition]).unwrap();
        self.commit(offset, Some(producer));
        producer
    }

    fn commit(&self, offset: u64, producer: Option<ProducerIdentity>) {
        let position = OffsetAndMetadata {
            offset: Offset(offset),
            leader_epoch: Some(LeaderEpoch(0)),
            metadata: String::new(),
            negative_offset: None,
            known_reset: None,
        };
        self.node.groups().commit_offsets("g", None, (vec![(("t", 0).into(), position)], &[]), producer).unwrap();
    }

    /// Removes a member from the group without notifying its consumer.
    pub(super) fn remove_member(&self, member_id: String) {
        let group = "g".to_owned();
        let intent = HeartbeatIntent::Leave;
        let leave = HeartbeatRequest {
            group,
            member_id,
            intent,
            details: MemberDetails::default(),
            report: MemberReport::default(),
        };
        self.node.groups().execute(GroupCommand::Heartbeat(Box::new(leave))).unwrap();
    }

    pub(super) fn describe_group(&self) -> Reply {
        self.node.groups().execute(GroupCommand::Describe { group: "g".to_owned() }).unwrap()
    }

    fn end_transaction(&self, producer: ProducerIdentity, outcome: TransactionResult) {
        self.node.txn_client().end_transaction("x", producer, outcome).unwrap();
        self.node.txn_client().wait_for_markers("x").unwrap();
    }
}

/// Polls until idle and returns the first offset of each partition in each poll, sorted.
fn first_offsets(consumer: &mut Consumer) -> Vec<(u32, u64)> {
    let mut offsets = Vec::new();
    let mut records = consumer.poll(Duration::ZERO).unwrap();
    while !records.is_empty() {
        for partition in records.partitions() {
            let first = partition.iter().next().unwrap().offset().0;
            offsets.push((partition.partition(), first));
        }
        records = consumer.try_poll().unwrap();
    }
    offsets.sort_unstable();
    offsets
}

/// A partition with a pending transactional commit is not read until the transaction ends. It does not block other
/// partitions.
#[test]
fn waits_for_unstable_offset() {
    for (outcome, first) in [(TransactionResult::Committed, 6), (TransactionResult::Aborted, 4)] {
        let fixture = GroupFixture::new();
        fixture.commit(4, None);
        let producer = fixture.begin_offset_transaction(6);
        let mut consumer = fixture.consumer().start_offset(StartOffset::Earliest).open().unwrap();
        assert_eq!(first_offsets(&mut consumer), [(1, 0)]);
        assert_eq!(consumer.assignment().len(), 2);
        let error = consumer.position(("t", 0)).unwrap_err();
        assert!(
            matches!(
                &error,
                Error::UnstableOffsetCommit { partition, .. } if partition.partition == 0
            ),
            "{error}"
        );
        // An uninitialized position is never committed.
        let partitions: Vec<_> = consumer
            .core
            .transaction_offsets()
            .unwrap()
            .offsets
            .into_iter()
            .map(|(partition, _)| partition.partition)
            .collect();
        assert_eq!(partitions, [1]);
        fixture.end_transaction(producer, outcome);
        assert_eq!(first_offsets(&mut consumer), [], "the lookup is retried only after the backoff");
        fixture.clock.advance(Duration::from_millis(100));
        assert_eq!(first_offsets(&mut consumer), [(0, first)]);
    }
}

#[test]
fn seek_overrides_unstable_offset() {
    let fixture = GroupFixture::new();
    let producer = fixture.begin_offset_transaction(6);
    let mut consumer = fixture.consumer().open().unwrap();
    assert_eq!(first_offsets(&mut consumer), [(1, 0)]);
    consumer.seek(("t", 0), Offset(2)).unwrap();
    assert_eq!(first_offsets(&mut consumer), [(0, 2)]);
    fixture.end_transaction(producer, TransactionResult::Committed);
    fixture.clock.advance(Duration::from_secs(1));
    assert_eq!(first_offsets(&mut consumer), []);
}

#[test]
fn transaction_offsets_carry_member_and_positions() {
    let fixture = GroupFixture::new();
    let mut consumer = fixture.consumer().open().unwrap();
    let commit_error = |offsets: crate::group::state_machine::TransactionOffsets| {
        fixture
            .node
            .groups()
            .commit_offsets(&offsets.group, offsets.member, (offsets.offsets, &offsets.topic_ids), None)
            .err()
    };
    // A consumer that has not joined is rejected, even if the group is empty.
    let before_join = commit_error(consumer.core.transaction_offsets().unwrap());
    assert!(matches!(before_join, Some(Error::UnknownMemberId { .. })), "{before_join:?}");
    assert_eq!(first_offsets(&mut consumer).len(), 2);
    let offsets = consumer.core.transaction_offsets().unwrap();
    assert_eq!(offsets.member.as_ref().map(|identity| identity.member_id.clone()), consumer.member_id());
    let positions: Vec<_> = offsets
        .offsets
        .iter()
        .map(|(partition, committed)| (partition.partition, committed.offset, committed.leader_epoch))
        .collect();
    assert_eq!(positions, [(0, Offset(10), Some(LeaderEpoch(0))), (1, Offset(10), Some(LeaderEpoch(0)))]);
    assert!(commit_error(offsets).is_none());
    let before_close = consumer.core.transaction_offsets().unwrap();
    consumer.close().unwrap();
    assert!(matches!(commit_error(before_close), Some(Error::UnknownMemberId { .. })));
}

/// The number of lost partitions and the resulting error, for each commit attempt.
type CommitAttempts = Vec<(usize, Option<Error>)>;

/// A listener that tries to commit when partitions are lost.
#[derive(Clone, Default)]
struct CommitOnLost(Arc<Mutex<CommitAttempts>>);

impl RebalanceListener for CommitOnLost {
    fn on_partitions_lost(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        let results = [context.commit(), context.commit_offsets([(("t", 0), Offset(1))])];
        self.0.lock().extend(results.map(|result| (partitions.len(), result.err())));
        Ok(())
    }
}

/// The member is removed and rejoins in the background before it polls again. It no longer owns its old partitions.
#[test]
fn rejoined_member_cannot_commit_lost_partitions() {
    let fixture = GroupFixture::new();
    let listener = CommitOnLost::default();
    let mut consumer = fixture.consumer().max_bytes(1).rebalance_listener(listener.clone()).open().unwrap();
    assert!(!consumer.poll(Duration::ZERO).unwrap().is_empty());
    let member = consumer.member_id().unwrap();
    fixture.remove_member(member);
    for _ in 0..20 {
        fixture.clock.advance(Duration::from_millis(500));
        fixture.node.scheduler().tick();
    }
    let Reply::Description(description) = fixture.describe_group() else { panic!("expected a group description") };
    assert_eq!(description.members.len(), 1, "the member should have rejoined in the background");
    let error = consumer.commit().unwrap_err();
    assert!(matches!(error, Error::UnknownMemberId { .. }), "{error}");
    let offsets = consumer.core.transaction_offsets().unwrap();
    consumer.core.commits.end_transaction();
    let result = fixture.node.groups().commit_offsets("g", offsets.member, (offsets.offsets, &offsets.topic_ids), None);
    assert!(matches!(result, Err(Error::UnknownMemberId { .. })), "{result:?}");
    let first = consumer.try_poll().unwrap();
    let attempts = std::mem::take(&mut *listener.0.lock());
    assert_eq!(attempts.iter().map(|(count, _)| *count).collect::<Vec<_>>(), [2, 2]);
    assert!(attempts.iter().all(|(_, error)| matches!(error, Some(Error::UnknownMemberId { .. }))), "{attempts:?}");
    assert_eq!(first.iter().next().map(|record| record.offset()), Some(Offset(0)), "nothing was committed");
    consumer.commit().unwrap();
    // `close` returns only after the member has left.
    consumer.close().unwrap();
    let Reply::Description(description) = fixture.describe_group() else { panic!("expected a group description") };
    assert_eq!(description.members.len(), 0);
}

/// The commit exceeds the coordinator's request size limit.
#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn oversized_commit_stores_all_offsets() {
    let fixture = GroupFixture::new();
    let name = "n".repeat(249);
    fixture.create_topic(&name, 1_000);
    let builder = ConsumerBuilder::new(Arc::clone(&fixture.node), "g".repeat(2_000)).subscribe([&name]);
    let mut consumer = builder.open().unwrap();
    consumer.poll(Duration::ZERO).unwrap();
    let partitions: SortedSet<u32> = (0..1_000).collect();
    let to_entry = |partition: &u32| ((name.as_str(), *partition), Offset(u64::from(*partition)));
    consumer.commit_offsets(partitions.iter().map(to_entry)).unwrap();
    let offsets = consumer.committed(partitions.iter().map(|partition| (name.as_str(), *partition))).unwrap();
    assert_eq!(offsets.len(), 1_000);
    assert!(offsets.iter().all(|(partition, committed)| committed.offset == Offset(u64::from(partition.partition))));
}
