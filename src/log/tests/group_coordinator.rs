//! Tests for the group coordinator on a node: membership, offset commits, transactions and crashes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::{Clock, ClockReading, ManualClock, MonotonicTime};
use crate::config::{CorruptionPolicy, Durability, TopicConfig};
use crate::consumer::MembershipManager;
use crate::coordinator::shard_driver::Responder;
use crate::coordinator::sync_turns::SyncRole;
use crate::coordinator::txn_marker::{MarkerResponder, TxnMarkerEntry};
use crate::error::{Error, Result};
use crate::group::state_machine::{
    Command, MemberConfig, MemberDetails, OffsetAndMetadata, PartitionSet, Reply, Subscription,
};
use crate::ids::PartitionId;
use crate::metadata::internal_topics::STANDALONE_PARTITIONS;
use crate::metadata::state_machine::{Command as AdminCommand, OFFSETS_TOPIC};
use crate::node::Node;
use crate::node::close_timer::CloseTimer;
use crate::partition::{AppendOrigin, AppendPreconditions, Partition, TruncateMode};
use crate::record::builder::{BatchBuilder, Record};
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::runtime::scheduled_task::ScheduledTask;
use crate::state_machine::ProducerIdentity;
use crate::state_machine::partition_for::partition_for;
use crate::storage::{Fault, MemoryStorage, Operation, OperationKind};
use crate::transaction::client::expect_identity;
use crate::transaction::request::TxnRequest;
use crate::types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Timestamp, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::{self, Signal};

/// A byte position within a batch that is after its 61-byte header.
const BYTE_IN_FIRST_RECORD: u64 = 70;

struct Fixture {
    node: Arc<Node>,
    clock: Arc<ManualClock>,
    storage: MemoryStorage,
}

impl Fixture {
    fn new() -> Self {
        Self::open(MemoryStorage::new(1))
    }

    fn open(storage: MemoryStorage) -> Self {
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        Self { node: Node::with_policy(&storage, Arc::clone(&clock) as _, CorruptionPolicy::Tolerate), clock, storage }
    }

    fn create_topic(&self, name: &str, partitions: u32) {
        let config = TopicConfig::new().partitions(partitions);
        let id = self.node.env().new_topic_id();
        self.node
            .admin()
            .execute(name, AdminCommand::CreateTopic { name: name.to_owned(), id, config, assignments: Vec::new() })
            .unwrap();
    }

    fn join(&self, group: &str, topic: &str, instance: Option<&str>) -> Arc<MembershipManager> {
        let subscription = Subscription { topics: SortedSet::from([topic.to_owned()]), ..Subscription::default() };
        let instance_id = instance.map(str::to_owned);
        let details = MemberDetails { instance_id, subscription, ..MemberDetails::default() };
        let settings = MemberConfig::new(group.to_owned(), details);
        MembershipManager::join(&self.node, settings, &sync::Arc::new(Signal::default())).unwrap()
    }

    /// Advances the clock while polling all members, and checks that no partition has two owners.
    fn run_for(&self, members: &mut [TestMember], duration: Duration) {
        let step = Duration::from_millis(500);
        for _ in 0..duration.as_millis().div_ceil(step.as_millis()) {
            self.clock.advance(step);
            self.node.scheduler().tick();
            members.iter_mut().for_each(TestMember::poll);
            let owned = members.iter().map(|member| member.owned.len()).sum::<usize>();
            let distinct: SortedSet<_> = members.iter().flat_map(|member| &member.owned).collect();
            assert_eq!(distinct.len(), owned, "a partition has two owners");
        }
    }

    fn offsets_partition(&self, group: &str) -> Partition {
        let topic = self.node.local_topics().get(OFFSETS_TOPIC).unwrap();
        topic.partition(partition_for(group, STANDALONE_PARTITIONS)).unwrap().clone()
    }
}

struct TestMember {
    membership: Arc<MembershipManager>,
    owned: SortedSet<u32>,
}

impl TestMember {
    fn new(membership: Arc<MembershipManager>) -> Self {
        Self { membership, owned: SortedSet::new() }
    }

    fn poll(&mut self) {
        self.membership.wait_for_responses();
        let upcoming = self.membership.pending_changes();
        let changes = self.membership.on_poll(&upcoming.revoked).unwrap();
        for PartitionId { index, .. } in changes.lost.iter().chain(changes.revoked.iter()) {
            assert!(self.owned.remove(&index));
        }
        self.owned.extend(changes.assigned.iter().map(|id| id.index));
        self.membership.wait_for_responses();
    }
}

fn topic_partition(topic: &str, partition: u32) -> TopicPartition {
    TopicPartition { topic: topic.to_owned(), partition }
}

fn offset_entry(offset: u64) -> OffsetAndMetadata {
    OffsetAndMetadata {
        offset: Offset(offset),
        leader_epoch: Some(LeaderEpoch(0)),
        metadata: "here".to_owned(),
        negative_offset: None,
        known_reset: None,
    }
}

#[test]
fn partitions_are_rebalanced_as_members_change() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 6);
    let mut members = vec![TestMember::new(fixture.join("g", "orders", None))];
    members[0].poll();
    assert_eq!(members[0].owned.len(), 6, "the first poll should assign all partitions");
    members.push(TestMember::new(fixture.join("g", "orders", None)));
    fixture.run_for(&mut members, Duration::from_secs(15));
    assert_eq!([members[0].owned.len(), members[1].owned.len()], [3, 3]);
    // A dropped member leaves, and the other takes over with its next heartbeat.
    members.pop();
    fixture.run_for(&mut members, Duration::from_secs(6));
    assert_eq!(members[0].owned.len(), 6);
    // A member that stops polling is removed after the poll timeout, but not earlier.
    members.push(TestMember::new(fixture.join("g", "orders", None)));
    fixture.run_for(&mut members, Duration::from_secs(15));
    let stalled = members.pop().unwrap();
    fixture.run_for(&mut members, Duration::from_secs(270));
    assert_eq!(members[0].owned.len(), 3);
    fixture.run_for(&mut members, Duration::from_secs(40));
    assert_eq!(members[0].owned.len(), 6);
    drop(stalled);
    fixture.create_topic("more", 1);
    fixture
        .node
        .admin()
        .execute("orders", AdminCommand::AddPartitions { name: "orders".to_owned(), total: 9, assignments: Vec::new() })
        .unwrap();
    fixture.run_for(&mut members, Duration::from_secs(6));
    assert_eq!(members[0].owned.len(), 9);
}

#[test]
fn restart_evicts_previous_members() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 6);
    let mut members = vec![TestMember::new(fixture.join("g", "orders", None))];
    fixture.run_for(&mut members, Duration::from_secs(1));
    let fixture = Fixture::open(fixture.storage.crash(3));
    let mut member = TestMember::new(fixture.join("g", "orders", None));
    member.poll();
    assert_eq!(member.owned.len(), 6);
    // A static member's partitions stay reserved for it across a crash.
    let mut static_member = TestMember::new(fixture.join("h", "orders", Some("a")));
    let other = TestMember::new(fixture.join("h", "orders", None));
    static_member.poll();
    let mut both = [static_member, other];
    fixture.run_for(&mut both, Duration::from_secs(15));
    let static_partitions = both[0].owned.clone();
    assert_eq!(static_partitions.len(), 3);
    let fixture = Fixture::open(fixture.storage.crash(5));
    let mut other = TestMember::new(fixture.join("h", "orders", None));
    other.poll();
    assert!(!other.owned.iter().any(|partition| static_partitions.contains(partition)), "{:?}", other.owned);
    let mut static_member = TestMember::new(fixture.join("h", "orders", Some("a")));
    static_member.poll();
    assert_eq!(static_member.owned, static_partitions);
}

#[test]
fn close_removes_all_members() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 6);
    let mut member = TestMember::new(fixture.join("g", "orders", None));
    member.poll();
    fixture.node.close().unwrap();
    assert!(matches!(member.membership.on_poll(&PartitionSet::default()), Err(Error::Closed { .. })));
    let fixture = Fixture::open(fixture.storage.crash(1));
    let description = fixture.node.groups().execute(Command::Describe { group: "g".to_owned() }).unwrap();
    let Reply::Description(description) = description else { panic!() };
    assert_eq!(description.members, []);
}

#[test]
fn committed_offsets_survive_crash() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 2);
    for offset in 1..=20 {
        fixture
            .node
            .groups()
            .commit_offsets("g", None, (vec![(topic_partition("orders", 0), offset_entry(offset))], &[]), None)
            .unwrap();
    }
    fixture
        .node
        .groups()
        .commit_offsets("g", None, (vec![(topic_partition("orders", 1), offset_entry(5))], &[]), None)
        .unwrap();
    let pending = fixture
        .node
        .groups()
        .commit_offsets_async("g", None, (vec![(topic_partition("orders", 1), offset_entry(6))], &[]))
        .unwrap();
    assert!(pending.try_take().is_none(), "the commit must not complete before the sync");
    let fixture = Fixture::open(fixture.storage.crash(1));
    let offsets = fixture
        .node
        .groups()
        .fetch_offsets("g", None, /* require stable */ true, fixture.node.env().api_deadline())
        .unwrap();
    let offsets: Vec<_> =
        offsets.into_iter().map(|(partition, committed)| (partition.partition, committed.value)).collect();
    let last = &offsets[1].1.offset;
    assert_eq!(offsets[0], (0, offset_entry(20)));
    assert!([Offset(5), Offset(6)].contains(last), "{last:?}");
    assert_eq!(
        fixture.node.groups().committed_offsets("nobody", fixture.node.env().api_deadline()).unwrap(),
        SortedMap::new()
    );
}

#[test]
fn async_commit_completes_on_scheduler_ticks() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 2);
    let pending = fixture
        .node
        .groups()
        .commit_offsets_async("g", None, (vec![(topic_partition("orders", 1), offset_entry(6))], &[]))
        .unwrap();
    for _ in 0..3 {
        fixture.clock.advance(Duration::from_millis(6));
        fixture.node.scheduler().tick();
    }
    assert!(matches!(pending.try_take(), Some(Ok(()))));
    let pending = fixture
        .node
        .groups()
        .commit_offsets_async("g", None, (vec![(topic_partition("orders", 1), offset_entry(7))], &[]))
        .unwrap();
    pending.wait().unwrap();
}

#[test]
fn rebalance_does_not_wait_for_heartbeat_interval() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 6);
    let mut members = vec![TestMember::new(fixture.join("g", "orders", None))];
    members[0].poll();
    let run_briefly = |members: &mut [TestMember]| {
        for _ in 0..10 {
            fixture.clock.advance(Duration::from_millis(50));
            fixture.node.scheduler().tick();
            members.iter_mut().for_each(TestMember::poll);
        }
        members.iter().map(|member| member.owned.len()).collect::<Vec<_>>()
    };
    members.push(TestMember::new(fixture.join("g", "orders", None)));
    assert_eq!(run_briefly(&mut members), [3, 3], "after a member joined");
    fixture
        .node
        .admin()
        .execute("orders", AdminCommand::AddPartitions { name: "orders".to_owned(), total: 8, assignments: Vec::new() })
        .unwrap();
    assert_eq!(run_briefly(&mut members), [4, 4], "after partitions were added");
    members.pop();
    assert_eq!(run_briefly(&mut members), [8], "after a member left");
    // A stable group writes no records.
    let end_offset = fixture.offsets_partition("g").log_end_offset();
    run_briefly(&mut members);
    assert_eq!(fixture.offsets_partition("g").log_end_offset(), end_offset);
}

/// Initializes a transactional producer directly through the coordinator.
/// Acquires `id` without a lease, as Kafka's clients do, so that its transactions outlast a restart.
fn init_producer(fixture: &Fixture, id: &str) -> ProducerIdentity {
    let request = TxnRequest::InitProducerId { timeout: Duration::from_secs(60), lease: None, expected: None };
    let mut attempts = 0;
    let call = fixture.node.txn_client().call(id, request, fixture.node.env().api_deadline(), &mut attempts);
    expect_identity(fixture.node.scheduler().block_on(call).unwrap().unwrap()).unwrap()
}

fn add_offsets_partition(fixture: &Fixture, id: &str, producer: ProducerIdentity, group: &str) {
    let partition = fixture.node.groups().offsets_partition_for(group).unwrap();
    fixture.node.txn_client().add_partitions(id, producer, &[partition]).unwrap();
}

fn commit_in_transaction(fixture: &Fixture, id: &str, producer: ProducerIdentity, group: &str, offset: u64) {
    add_offsets_partition(fixture, id, producer, group);
    fixture
        .node
        .groups()
        .commit_offsets(group, None, (vec![(topic_partition("orders", 0), offset_entry(offset))], &[]), Some(producer))
        .unwrap();
}

fn end_transaction(
    fixture: &Fixture,
    id: &str,
    producer: ProducerIdentity,
    outcome: TransactionResult,
) -> ProducerIdentity {
    let next = fixture.node.txn_client().end_transaction(id, producer, outcome).unwrap();
    fixture.node.txn_client().wait_for_markers(id).unwrap();
    next
}

fn committed_offset(fixture: &Fixture, group: &str) -> Option<u64> {
    let offsets = fixture
        .node
        .groups()
        .fetch_offsets(group, None, /* require stable */ false, fixture.node.env().api_deadline())
        .unwrap();
    offsets.first().map(|(_, committed)| committed.value.offset.0)
}

#[test]
fn transactional_offsets_apply_on_commit() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 1);
    fixture.node.groups().ensure_offsets_topic().unwrap();
    fixture
        .node
        .groups()
        .commit_offsets("g", None, (vec![(topic_partition("orders", 0), offset_entry(1))], &[]), None)
        .unwrap();
    let producer = init_producer(&fixture, "t");
    commit_in_transaction(&fixture, "t", producer, "g", 10);
    assert_eq!(committed_offset(&fixture, "g"), Some(1));
    let unstable = fixture
        .node
        .groups()
        .fetch_offsets("g", None, /* require stable */ true, fixture.node.env().api_deadline())
        .unwrap_err();
    assert!(matches!(unstable, Error::UnstableOffsetCommit { .. }), "{unstable:?}");
    // The commit is still pending after the coordinator reloads.
    let fixture = Fixture::open(fixture.storage.kill());
    let unstable = fixture
        .node
        .groups()
        .fetch_offsets("g", None, /* require stable */ true, fixture.node.env().api_deadline())
        .unwrap_err();
    assert!(matches!(unstable, Error::UnstableOffsetCommit { .. }), "{unstable:?}");
    let producer = end_transaction(&fixture, "t", producer, TransactionResult::Committed);
    assert_eq!(committed_offset(&fixture, "g"), Some(10));
    commit_in_transaction(&fixture, "t", producer, "g", 20);
    let producer = end_transaction(&fixture, "t", producer, TransactionResult::Aborted);
    assert_eq!(committed_offset(&fixture, "g"), Some(10));
    // Interleave commits and markers to check that the shard's record offsets match the log's.
    let mut producer = producer;
    for offset in 30..60 {
        commit_in_transaction(&fixture, "t", producer, "g", offset);
        let pending: Vec<_> = (0..3)
            .map(|_| {
                fixture
                    .node
                    .groups()
                    .commit_offsets_async("h", None, (vec![(topic_partition("orders", 0), offset_entry(offset))], &[]))
                    .unwrap()
            })
            .collect();
        producer = end_transaction(&fixture, "t", producer, TransactionResult::Committed);
        assert_eq!(committed_offset(&fixture, "g"), Some(offset));
        for pending in pending {
            pending.wait().unwrap();
        }
        fixture
            .node
            .groups()
            .commit_offsets("g", None, (vec![(topic_partition("orders", 0), offset_entry(offset - 1))], &[]), None)
            .unwrap();
        assert_eq!(committed_offset(&fixture, "g"), Some(offset - 1));
    }
    commit_in_transaction(&fixture, "t", producer, "i", 7);
    end_transaction(&fixture, "t", producer, TransactionResult::Committed);
    let fixture = Fixture::open(fixture.storage.crash(9));
    assert_eq!(committed_offset(&fixture, "g"), Some(58));
    assert_eq!(committed_offset(&fixture, "h"), Some(59));
    assert_eq!(committed_offset(&fixture, "i"), Some(7));
    let stable = fixture
        .node
        .groups()
        .fetch_offsets("i", None, /* require stable */ true, fixture.node.env().api_deadline())
        .unwrap();
    assert_eq!(stable.len(), 1, "no offset commit should be pending");
}

/// The marker arrives while two offset commits wait for a sync.
#[test]
fn commit_acknowledged_during_marker_write_is_durable() {
    for seed in (0..20).step_by(crate::util::fault_stride()) {
        let fixture = Fixture::new();
        fixture.create_topic("orders", 3);
        fixture.node.groups().ensure_offsets_topic().unwrap();
        let producer = init_producer(&fixture, "t");
        commit_in_transaction(&fixture, "t", producer, "g", 10);
        let pending = [1, 2].map(|index| {
            fixture
                .node
                .groups()
                .commit_offsets_async("g", None, (vec![(topic_partition("orders", index), offset_entry(5))], &[]))
                .unwrap()
        });
        end_transaction(&fixture, "t", producer, TransactionResult::Committed);
        let [first, second] = pending;
        first.wait().unwrap();
        let is_acknowledged = matches!(second.try_take(), Some(Ok(())));
        let fixture = Fixture::open(fixture.storage.crash(seed));
        let offsets = fixture.node.groups().committed_offsets("g", fixture.node.env().api_deadline()).unwrap();
        assert!(offsets.contains_key(&topic_partition("orders", 1)));
        assert!(
            !is_acknowledged || offsets.contains_key(&topic_partition("orders", 2)),
            "an acknowledged commit was lost"
        );
    }
}

/// The partitions of a static member that left are reserved for one session timeout.
#[test]
fn departed_static_member_expires() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 4);
    let static_member = TestMember::new(fixture.join("g", "orders", Some("a")));
    let mut members = vec![static_member, TestMember::new(fixture.join("g", "orders", None))];
    fixture.run_for(&mut members, Duration::from_secs(15));
    let static_member = members.remove(0);
    static_member.membership.close(&CloseTimer::new(&fixture.node)).unwrap();
    fixture.run_for(&mut members, Duration::from_secs(40));
    assert_eq!(members[0].owned.len(), 2);
    fixture.run_for(&mut members, Duration::from_secs(15));
    assert_eq!(members[0].owned.len(), 4);
}

#[test]
fn commit_of_fenced_producer_fails_without_affecting_other_commits() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 1);
    fixture.node.groups().ensure_offsets_topic().unwrap();
    let producer = init_producer(&fixture, "t");
    commit_in_transaction(&fixture, "t", producer, "g", 10);
    let successor = init_producer(&fixture, "t");
    let pending = fixture
        .node
        .groups()
        .commit_offsets_async("g", None, (vec![(topic_partition("orders", 0), offset_entry(3))], &[]))
        .unwrap();
    let stale_commit = fixture.node.groups().commit_offsets(
        "g",
        None,
        (vec![(topic_partition("orders", 0), offset_entry(11))], &[]),
        Some(producer),
    );
    assert!(matches!(stale_commit, Err(Error::ProducerFenced { .. })), "{stale_commit:?}");
    pending.wait().unwrap();
    assert_eq!(committed_offset(&fixture, "g"), Some(3));
    commit_in_transaction(&fixture, "t", successor, "g", 12);
    end_transaction(&fixture, "t", successor, TransactionResult::Committed);
    assert_eq!(committed_offset(&fixture, "g"), Some(12));
}

#[test]
fn load_skips_and_reports_corrupt_records() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 3);
    for index in 0..3 {
        fixture
            .node
            .groups()
            .commit_offsets("g", None, (vec![(topic_partition("orders", index), offset_entry(7))], &[]), None)
            .unwrap();
    }
    let partition = fixture.offsets_partition("g");
    // Append a record with a valid offset commit key and a malformed value.
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(b"\0\x03no position").key(b"\0\x01\0\x01g\0\x06orders\0\0\0\x09")).unwrap();
    let corrupt_offset = partition
        .seal_and_append(&mut batch, AppendOrigin::Coordinator, AppendPreconditions::default())
        .unwrap()
        .offsets
        .start;
    fixture.node.close().unwrap();
    let segment_path = partition.path().join("00000000000000000000.log");
    // Also flip a bit in the second batch.
    let second = batch_positions(&fixture.storage.contents(&segment_path).unwrap())[1];
    fixture.storage.flip_bit(&segment_path, second as u64 + BYTE_IN_FIRST_RECORD, 3).unwrap();
    let fixture = Fixture::open(fixture.storage.kill());
    let offsets = fixture.node.groups().committed_offsets("g", fixture.node.env().api_deadline()).unwrap();
    assert_eq!(offsets.keys().map(|partition| partition.partition).collect::<Vec<_>>(), [0, 2]);
    let errors = fixture.node.groups().local_coordinator().load_errors();
    let error_offset = |error: &Error| match error {
        Error::Corrupt { offsets, .. } => Some(offsets.start),
        Error::CorruptCoordinatorState { offset, .. } => Some(*offset),
        _ => None,
    };
    assert_eq!(errors.iter().map(error_offset).collect::<Vec<_>>(), [Some(Offset(1)), Some(corrupt_offset)]);
    fixture
        .node
        .groups()
        .commit_offsets("g", None, (vec![(topic_partition("orders", 1), offset_entry(8))], &[]), None)
        .unwrap();
}

/// Returns the byte position of each batch in a segment. A batch starts with an 8-byte base offset and the 4-byte
/// length of the remainder.
fn batch_positions(bytes: &[u8]) -> Vec<usize> {
    let length = |position: usize| u32::from_be_bytes(bytes[position + 8..position + 12].try_into().unwrap()) as usize;
    let mut positions = Vec::new();
    let mut position = 0;
    while position + 12 < bytes.len() && length(position) > 0 {
        positions.push(position);
        position += 12 + length(position);
    }
    positions
}

/// The transaction's offsets must not stay pending, take effect, or be committed by a later transaction's marker.
#[test]
fn corrupt_marker_aborts_transaction() {
    use TransactionResult::{Aborted, Committed};
    // Each case lists the transaction's outcome, whether a second transaction follows, and whether the second one's
    // offset commit is also corrupt.
    let cases = [(Aborted, true, false), (Committed, true, false), (Committed, true, true), (Committed, false, false)];
    for (outcome, has_next_txn, corrupt_next_batch) in cases {
        let fixture = Fixture::new();
        fixture.create_topic("orders", 2);
        fixture.node.groups().ensure_offsets_topic().unwrap();
        fixture
            .node
            .groups()
            .commit_offsets("g", None, (vec![(topic_partition("orders", 0), offset_entry(3))], &[]), None)
            .unwrap();
        let producer = init_producer(&fixture, "t");
        commit_in_transaction(&fixture, "t", producer, "g", 10);
        let next = end_transaction(&fixture, "t", producer, outcome);
        let partition = fixture.offsets_partition("g");
        let segment_path = partition.path().join("00000000000000000000.log");
        let marker = batch_positions(&fixture.storage.contents(&segment_path).unwrap()).pop().unwrap();
        if has_next_txn {
            let offsets = (vec![(topic_partition("orders", 1), offset_entry(7))], &[][..]);
            add_offsets_partition(&fixture, "t", next, "g");
            fixture.node.groups().commit_offsets("g", None, offsets, Some(next)).unwrap();
            end_transaction(&fixture, "t", next, TransactionResult::Committed);
        } else {
            // Append more records, because recovery would truncate a corrupt last batch.
            fixture
                .node
                .groups()
                .commit_offsets("h", None, (vec![(topic_partition("orders", 0), offset_entry(1))], &[]), None)
                .unwrap();
            fixture
                .node
                .groups()
                .commit_offsets("g", None, (vec![(topic_partition("orders", 1), offset_entry(7))], &[]), None)
                .unwrap();
        }
        fixture.node.close().unwrap();
        fixture.storage.flip_bit(&segment_path, marker as u64 + BYTE_IN_FIRST_RECORD, 3).unwrap();
        if corrupt_next_batch {
            let next_batch = batch_positions(&fixture.storage.contents(&segment_path).unwrap())
                .into_iter()
                .find(|position| *position > marker)
                .unwrap();
            fixture.storage.flip_bit(&segment_path, next_batch as u64 + BYTE_IN_FIRST_RECORD, 3).unwrap();
        }
        let fixture = Fixture::open(fixture.storage.kill());
        assert_eq!(fixture.node.groups().local_coordinator().load_errors().len(), 1, "{outcome:?}");
        let offsets = fixture
            .node
            .groups()
            .fetch_offsets("g", None, /* require stable */ true, fixture.node.env().api_deadline())
            .unwrap();
        let offsets: Vec<_> =
            offsets.into_iter().map(|(partition, offsets)| (partition.partition, offsets.value.offset.0)).collect();
        let expected = [(0, 3), (1, 7)];
        assert_eq!(
            offsets,
            expected[..2 - usize::from(corrupt_next_batch)],
            "{outcome:?} {has_next_txn} {corrupt_next_batch}"
        );
    }
}

#[test]
fn coordinator_reloads_after_failed_sync() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 1);
    let mut members = vec![TestMember::new(fixture.join("g", "orders", None))];
    fixture.run_for(&mut members, Duration::from_secs(1));
    let identity = members[0].membership.identity();
    let path = fixture.offsets_partition("g").path().to_owned();
    let fail_sync = move |operation: &Operation| {
        let is_target = operation.kind == OperationKind::Sync && operation.path.starts_with(&path);
        is_target.then_some(Fault::Io)
    };
    fixture.storage.fail_when(fail_sync);
    let result = fixture.node.groups().commit_offsets(
        "g",
        identity.clone(),
        (vec![(topic_partition("orders", 0), offset_entry(9))], &[]),
        None,
    );
    assert!(matches!(result, Err(Error::Io { .. } | Error::Poisoned { .. } | Error::LogChanged { .. })), "{result:?}");
    fixture.storage.clear_faults();
    // The member keeps its assignment and the next commit succeeds.
    fixture.run_for(&mut members, Duration::from_secs(10));
    assert_eq!(members[0].owned.len(), 1);
    let identity = members[0].membership.identity();
    fixture
        .node
        .groups()
        .commit_offsets("g", identity, (vec![(topic_partition("orders", 0), offset_entry(10))], &[]), None)
        .unwrap();
    // The reloaded shard has the topic metadata, so it accepts heartbeats.
    fixture.run_for(&mut members, Duration::from_secs(60));
    assert!(members[0].membership.can_fetch());
    assert_eq!(committed_offset(&fixture, "g"), Some(10));
}

#[test]
fn offsets_topic_durability_is_configurable() {
    let fixture = Fixture::new();
    fixture.create_topic("orders", 1);
    fixture.node.groups().ensure_offsets_topic().unwrap();
    let config = fixture.node.local_topics().get(OFFSETS_TOPIC).unwrap().config.clone().durability(Durability::Os);
    fixture
        .node
        .admin()
        .execute(OFFSETS_TOPIC, AdminCommand::SetTopicConfig { name: OFFSETS_TOPIC.to_owned(), config })
        .unwrap();
    let pending = fixture
        .node
        .groups()
        .commit_offsets_async("g", None, (vec![(topic_partition("orders", 0), offset_entry(6))], &[]))
        .unwrap();
    assert!(matches!(pending.try_take(), Some(Ok(()))), "the commit should complete without a sync");
}

/// There are no background threads, so a caller that relied on another to sync its commit would block forever.
#[test]
fn concurrent_callers_sync_their_own_commits() {
    let fixture = Arc::new(with_committed_offset(4));
    let (sender, receiver) = std::sync::mpsc::channel();
    for index in 0..4 {
        let fixture = Arc::clone(&fixture);
        let sender = sender.clone();
        std::thread::spawn(move || {
            for offset in 0..20 {
                wait_for_reply(&fixture, &submit_commit(&fixture, index, offset, None)).unwrap();
            }
            sender.send(()).unwrap();
        });
    }
    for _ in 0..4 {
        receiver.recv_timeout(Duration::from_secs(60)).expect("all commits should complete");
    }
}

/// Submits a commit for one partition of `orders`, without waiting for it.
fn submit_commit(fixture: &Fixture, index: u32, offset: u64, producer: Option<ProducerIdentity>) -> Responder<Reply> {
    let offsets = vec![(topic_partition("orders", index), offset_entry(offset))];
    let commit = Command::CommitOffsets { group: "g".to_owned(), member: None, offsets, producer };
    fixture.node.groups().local_coordinator().submit(commit.into()).unwrap()
}

/// Submits the marker that commits the transaction of `producer`, without waiting for it.
fn submit_marker(fixture: &Fixture, producer: ProducerIdentity) -> MarkerResponder {
    let marker = TxnMarkerEntry {
        producer: ProducerIdentity { epoch: ProducerEpoch(producer.epoch.0 + 1), ..producer },
        result: TransactionResult::Committed,
        version: TransactionVersion::V2,
        coordinator_epoch: LeaderEpoch(0),
    };
    let partition = fixture.offsets_partition("g");
    let coordinator = fixture.node.groups().local_coordinator();
    coordinator.submit_marker(partition.name(), marker, fixture.node.env().now()).unwrap()
}

fn wait_for_reply(fixture: &Fixture, responder: &Responder<Reply>) -> Result<Reply> {
    fixture.node.groups().local_coordinator().wait_for_reply("g", responder);
    responder.wait()
}

/// Returns a fixture in which the group `g` has committed offset 1 for partition 0 of `orders`.
fn with_committed_offset(partitions: u32) -> Fixture {
    let fixture = Fixture::new();
    fixture.create_topic("orders", partitions);
    fixture.node.groups().ensure_offsets_topic().unwrap();
    wait_for_reply(&fixture, &submit_commit(&fixture, 0, 1, None)).unwrap();
    fixture
}

#[test]
fn offsets_and_markers_of_many_transactions_share_one_sync() {
    let fixture = with_committed_offset(20);
    let partition = fixture.offsets_partition("g");
    let syncs_before = partition.flusher().sync_count();
    let mut commits = Vec::new();
    for index in 0..20 {
        let producer = ProducerIdentity { id: ProducerId(index.into()), epoch: ProducerEpoch(0) };
        commits.push(submit_commit(&fixture, index, 7, Some(producer)));
        submit_marker(&fixture, producer);
    }
    assert!(commits.iter().all(|commit| !commit.is_complete()), "no commit may complete before the sync");
    for commit in &commits {
        wait_for_reply(&fixture, commit).unwrap();
    }
    assert_eq!(committed_offset(&fixture, "g"), Some(7));
    assert_eq!(partition.flusher().sync_count() - syncs_before, 1);
}

#[test]
fn commits_that_arrive_during_a_sync_are_appended_after_it() {
    let fixture = with_committed_offset(1);
    let partition = fixture.offsets_partition("g");
    let first = submit_commit(&fixture, 0, 2, None);
    let context = fixture.node.groups().local_coordinator().runtime().context_for("g").unwrap();
    context.lock().inner.driver.sync_turns().unwrap().begin_sync().unwrap();
    let end = partition.log_end_offset();
    let [second, third] = [3, 4].map(|offset| submit_commit(&fixture, 0, offset, None));
    assert_eq!(partition.log_end_offset(), end);

    wait_for_reply(&fixture, &second).unwrap();
    assert_eq!(partition.log_end_offset(), end.plus(2));
    assert!(first.is_complete());
    assert!(third.is_complete());
    assert_eq!(committed_offset(&fixture, "g"), Some(4));
}

#[test]
fn only_one_caller_waits_for_a_running_sync() {
    let fixture = with_committed_offset(1);
    submit_commit(&fixture, 0, 2, None);
    let context = fixture.node.groups().local_coordinator().runtime().context_for("g").unwrap();
    let assign_role = || context.lock().inner.driver.sync_turns().unwrap().assign_role().unwrap();
    let SyncRole::Sync(write) = assign_role() else { panic!("no sync is running") };
    assert_eq!(assign_role(), SyncRole::SyncNext(write));
    assert_eq!(assign_role(), SyncRole::Wait);
    assert_eq!(assign_role(), SyncRole::Wait);
}

#[test]
fn sync_releases_only_the_replies_that_it_covers() {
    let fixture = with_committed_offset(1);
    let synced = submit_commit(&fixture, 0, 2, None);
    fixture.offsets_partition("g").sync().unwrap();
    let unsynced = submit_commit(&fixture, 0, 3, None);
    let fetch = Command::FetchOffsets { group: "g".to_owned(), partitions: None, require_stable: false };
    let fetch = fixture.node.groups().local_coordinator().submit(fetch.into()).unwrap();
    wait_for_reply(&fixture, &synced).unwrap();
    assert!(!unsynced.is_complete());
    assert!(!fetch.is_complete(), "the fetch would reveal an offset that is not durable");
}

/// The first commit takes effect, so it must not get the error of a write that has failed.
#[test]
fn failed_append_leaves_the_outcome_of_earlier_appends_unknown() {
    let fixture = with_committed_offset(1);
    let appended = submit_commit(&fixture, 0, 2, None);
    let path = fixture.offsets_partition("g").path().to_owned();
    fixture.storage.fail_when(move |operation| {
        let is_target = operation.kind == OperationKind::Write && operation.path.starts_with(&path);
        is_target.then_some(Fault::Io)
    });
    let rejected = submit_commit(&fixture, 0, 3, None);
    fixture.storage.clear_faults();
    let rejected = wait_for_reply(&fixture, &rejected);
    assert!(matches!(rejected, Err(Error::Io { .. })), "{rejected:?}");
    let appended = wait_for_reply(&fixture, &appended);
    assert!(matches!(appended, Err(Error::LogChanged { .. })), "{appended:?}");
    assert_eq!(committed_offset(&fixture, "g"), Some(2));
}

/// Submits a commit, and removes its batch from the partition, as a recovery after a failed write can.
fn submit_lost_commit(fixture: &Fixture) -> Responder<Reply> {
    let partition = fixture.offsets_partition("g");
    let end = partition.log_end_offset();
    let commit = submit_commit(fixture, 0, 2, None);
    partition.truncate_to(end, TruncateMode::UncommittedOnly).unwrap();
    commit
}

#[test]
fn batch_is_not_appended_after_an_earlier_one_was_lost() {
    let fixture = with_committed_offset(1);
    let lost = submit_lost_commit(&fixture);
    let later = submit_commit(&fixture, 0, 3, None);
    wait_for_reply(&fixture, &lost).unwrap_err();
    wait_for_reply(&fixture, &later).unwrap_err();
    assert_eq!(committed_offset(&fixture, "g"), Some(1));
}

#[test]
fn marker_at_the_offset_of_a_lost_batch_does_not_commit_that_batch() {
    let fixture = with_committed_offset(1);
    let lost = submit_lost_commit(&fixture);
    submit_marker(&fixture, ProducerIdentity { id: ProducerId(9), epoch: ProducerEpoch(0) });
    fixture.offsets_partition("g").sync().unwrap();
    wait_for_reply(&fixture, &lost).unwrap_err();
    assert_eq!(committed_offset(&fixture, "g"), Some(1));
}

/// A clock that advances on every read.
#[derive(Debug, Default)]
struct AutoAdvancingClock(AtomicU64);

impl Clock for AutoAdvancingClock {
    fn wall(&self) -> Timestamp {
        Timestamp(1_000_000)
    }

    fn monotonic(&self) -> MonotonicTime {
        MonotonicTime(self.0.fetch_add(1, Ordering::SeqCst))
    }
}

/// Urgent work must not use a fresh clock reading as its deadline. That deadline is always later than the timer
/// thread's own reading, so the thread would spin without running the work.
#[test]
fn dropped_member_leaves_immediately_with_advancing_clock() {
    let storage = MemoryStorage::new(1);
    let fixture = Fixture {
        node: Node::with_storage(&storage, Arc::new(AutoAdvancingClock::default())),
        clock: Arc::default(),
        storage,
    };
    fixture.create_topic("orders", 1);
    let member = fixture.join("g", "orders", None);
    (0..3).for_each(|_| fixture.node.scheduler().tick());
    let groups = fixture.node.groups();
    let has_work = |now: ClockReading| groups.deadline().is_some_and(|deadline| deadline <= now.monotonic);
    assert!(!has_work(fixture.node.env().now()), "no work should be scheduled");
    drop(member);
    let now = fixture.node.env().now();
    assert!(has_work(now));
    groups.run(now);
    assert!(!groups.members().has_pending_leaves());
}
