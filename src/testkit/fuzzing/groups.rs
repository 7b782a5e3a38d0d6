//! Fuzzes the group coordinator's record format, and checks that groups converge from any replayed state.

use std::sync::Arc;

use super::take_up_to;
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::GroupConfig;
use crate::error::Result;
use crate::group::state_machine::{
    Action, AssignableTopic, Command, Epoch, GroupCoordinatorShard, GroupSnapshot, GroupState, HeartbeatIntent,
    HeartbeatRequest, MemberReport, Reply, TopicsSnapshot,
};
use crate::ids::PartitionId;
use crate::record::control::TransactionResult;
use crate::state_machine::{CoordinatorShard, EventContext, ProducerIdentity, StateMachine};
use crate::testkit::group_bench::SimulatedMember;
use crate::types::{Offset, ProducerEpoch, ProducerId, Timestamp, TopicId};
use crate::util::collections::SortedSet;

/// The topic that each newly joining member subscribes to, so all of its partitions must eventually be assigned.
const ORDERS: TopicId = TopicId(*b"orders\0\0\0\0\0\0\0\0\0\0");
/// A second topic, which only replayed members can subscribe to.
const BILLS: TopicId = TopicId(*b"bills\0\0\0\0\0\0\0\0\0\0\0");
/// Convergence is not checked above this group epoch, because the epoch could reach its maximum first.
const MAX_CHECKED_EPOCH: u32 = i32::MAX.unsigned_abs() - 100;

/// Parses `bytes` as group coordinator records, each prefixed with its key and value lengths. The top bit of the key
/// length marks a transactional record, and an empty key ends the transaction. The transaction commits if the value
/// length is even, and aborts otherwise.
///
/// Checks that accepted records decode to the same event after being encoded again, and that a coordinator loaded from
/// them keeps working. Once the replayed members resume heartbeats and stale sessions expire, each partition must have
/// exactly one owner.
pub fn group_state(mut bytes: &[u8]) {
    let mut harness =
        Harness { coordinator: GroupCoordinatorShard::default(), now: ClockReading::default(), offset: Offset::ZERO };
    while let Some((&[key_header, value_len], rest)) = bytes.split_first_chunk() {
        bytes = rest;
        let is_transactional = key_header & 0x80 != 0;
        let key_len = key_header & 0x7f;
        let key = take_up_to(&mut bytes, key_len.into());
        let value = take_up_to(&mut bytes, value_len.into());
        if key.is_empty() {
            let result =
                if value_len.is_multiple_of(2) { TransactionResult::Committed } else { TransactionResult::Aborted };
            harness.end_transaction(result);
            continue;
        }
        let value = if value_len > 0 { Some(value) } else { None };
        if let Ok(Some(event)) = GroupCoordinatorShard::decode(key, value) {
            let producer = if is_transactional { Some(PRODUCER) } else { None };
            harness.apply(producer, &event);
        }
    }
    harness.coordinator.on_loaded(harness.now);
    harness.execute(Command::Configure(GroupConfig::new())).expect("the default config should be accepted");
    harness.set_partition_count(3);
    harness.check_convergence();
}

/// The producer of all transactional records.
const PRODUCER: ProducerIdentity = ProducerIdentity { id: ProducerId(7), epoch: ProducerEpoch(0) };

struct Harness {
    coordinator: GroupCoordinatorShard,
    now: ClockReading,
    offset: Offset,
}

impl Harness {
    /// Applies `event` after checking that it round-trips.
    fn apply(&mut self, producer: Option<ProducerIdentity>, event: &<GroupCoordinatorShard as StateMachine>::Event) {
        let record = GroupCoordinatorShard::encode(event);
        assert_eq!(
            GroupCoordinatorShard::decode(&record.key, record.value.as_deref()).as_ref(),
            Ok(&Some(event.clone()))
        );
        // Every second record has no timestamp, so that both cases are covered.
        let timestamp = if self.offset.0.is_multiple_of(2) { Some(self.now.wall) } else { None };
        self.coordinator.apply(EventContext { offset: self.offset, timestamp, producer }, event);
        self.offset = self.offset.plus(1);
    }

    fn end_transaction(&mut self, result: TransactionResult) {
        self.coordinator.end_transaction(self.offset, PRODUCER, result);
        self.offset = self.offset.plus(1);
    }

    fn execute(&mut self, command: Command) -> Result<Reply> {
        let decision = self.coordinator.decide(self.now, command);
        assert!(decision.reply.is_ok() || decision.events.is_empty());
        for event in &decision.events {
            self.apply(decision.producer, event);
        }
        decision.reply
    }

    fn set_partition_count(&mut self, partitions: u32) {
        let topic = |id| AssignableTopic {
            id,
            partitions,
            grown_from: None,
            racks: Vec::new(),
            is_internal: false,
            held_groups: Vec::new(),
        };
        let topics = [("orders".to_owned(), topic(ORDERS)), ("bills".to_owned(), topic(BILLS))];
        self.execute(Command::UpdateTopics(Arc::new(TopicsSnapshot(topics.into()))))
            .expect("the topic update should be accepted");
    }

    fn advance_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now.monotonic = MonotonicTime(self.now.monotonic.0 + 1_000_000_000);
            self.now.wall = Timestamp(self.now.wall.0 + 1000);
            for action in self.coordinator.actions(self.now) {
                let command = match action {
                    Action::Tick => Command::Tick,
                    Action::Expire => Command::Expire,
                };
                self.execute(command).expect("a scheduled action should succeed");
            }
        }
    }

    fn list_groups(&mut self) -> Vec<String> {
        let Ok(Reply::Groups(groups)) = self.execute(Command::List) else { panic!("listing groups failed") };
        groups.into_iter().map(|listing| listing.group).collect()
    }

    fn describe(&mut self, group: &str) -> Option<GroupSnapshot> {
        match self.execute(Command::Describe { group: group.to_owned() }) {
            Ok(Reply::Description(description)) => Some(*description),
            Ok(other) => panic!("{other:?}"),
            Err(_) => None,
        }
    }

    /// Checks that each group reaches a stable assignment, and can be deleted after its members have left.
    fn check_convergence(&mut self) {
        let groups = self.list_groups();
        let mut clients = Vec::new();
        for group in &groups {
            clients.extend(self.resumable_members(group));
        }
        // Run for long enough that stale sessions expire. Midway, add a partition, and a new member to each group.
        for round in 0..16 {
            self.advance_seconds(5);
            clients.retain_mut(|client| self.heartbeat(client));
            if round == 6 {
                self.set_partition_count(4);
                for group in groups.iter().filter(|group| !group.is_empty()) {
                    clients.push(SimulatedMember::joining(group, "\u{1f6a2} new-member".to_owned()));
                }
            }
        }
        for group in groups.iter().filter(|group| !group.is_empty()) {
            let description = self.describe(group).expect("a group with a member should exist");
            if description.epoch <= Epoch(MAX_CHECKED_EPOCH) {
                assert_stable_assignment(&description);
            }
        }
        for client in &mut clients {
            client.request.intent = HeartbeatIntent::Leave;
            self.heartbeat(client);
        }
        self.end_transaction(TransactionResult::Aborted);
        self.advance_seconds(GroupConfig::new().session_timeout.as_secs() + 1);
        for group in groups {
            // The group may have been removed when its offsets expired.
            if self.describe(&group).is_some() {
                let deleted = self.execute(Command::DeleteGroup { group });
                assert!(matches!(deleted, Ok(Reply::Done)), "{deleted:?}");
            }
        }
        assert_eq!(self.list_groups(), Vec::<String>::new());
    }

    /// Returns the members of `group` that have enough state to resume heartbeats.
    fn resumable_members(&mut self, group: &str) -> Vec<SimulatedMember> {
        let Some(description) = self.describe(group) else { return Vec::new() };
        let mut clients = Vec::new();
        for member in description.members {
            if member.is_replaced {
                continue;
            }
            let Some(epoch) = member.epoch else { continue };
            let Some(details) = member.details else { continue };
            let owned = member.assigned.iter().chain(member.revoking.iter()).collect();
            let request = HeartbeatRequest {
                group: group.to_owned(),
                member_id: member.member_id,
                intent: HeartbeatIntent::KeepAlive(epoch),
                details,
                report: MemberReport { owned, ..MemberReport::default() },
            };
            clients.push(SimulatedMember { request });
        }
        clients
    }

    /// Sends a heartbeat and applies the assignment immediately. Returns `true` if the client is still a member.
    fn heartbeat(&mut self, client: &mut SimulatedMember) -> bool {
        let reply = self.execute(client.next_heartbeat());
        let Ok(Reply::Heartbeat(response)) = reply else { return false };
        client.apply(response);
        true
    }
}

fn assert_stable_assignment(description: &GroupSnapshot) {
    let mut owned = SortedSet::new();
    for member in &description.members {
        for partition in member.assigned.iter().chain(member.revoking.iter()) {
            let is_first_owner = owned.insert(partition);
            assert!(is_first_owner, "{partition:?} has two owners: {description:?}");
        }
    }
    assert_eq!(description.state, GroupState::Stable, "{description:?}");
    assert!((0..4).all(|partition| owned.contains(&PartitionId::new(ORDERS, partition))), "{description:?}");
}
