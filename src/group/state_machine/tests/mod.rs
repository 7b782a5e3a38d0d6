//! Shared fixtures for testing the group coordinator and the member state machine.

use super::protocol::Incarnation;
use super::reconcile::Presence;
use super::*;
use crate::error::{CloseReason, Error};
use crate::ids::PartitionId;
use crate::types::{LeaderEpoch, ProducerEpoch, ProducerId, Timestamp, TopicId};
use crate::util::collections::{SortedMap, SortedSet};

mod classic;
mod client_side;
mod encoding;
mod expiry;
mod fencing;
mod kafka_clients;
mod offset_commits;
mod reconciliation;
mod reference_codec;
mod running_resets;
mod simulation;
mod static_membership;
mod timing;

const SECOND: Duration = Duration::from_secs(1);
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);
/// Kafka's `max.poll.interval.ms`, which is also the rebalance timeout.
const POLL_TIMEOUT: Duration = Duration::from_secs(60);
const GROUP: &str = "billing";

/// An entry in the simulated offsets partition.
#[derive(Clone, Debug)]
enum LogEntry {
    Record(CoordinatorRecord, EventContext),
    Marker(Offset, ProducerIdentity, TransactionResult),
}

/// A coordinator with an in-memory log and a manual clock.
struct Harness {
    coordinator: GroupCoordinatorShard,
    now: ClockReading,
    log: Vec<LogEntry>,
}

impl Harness {
    /// Creates a coordinator with the given `(name, partition count)` topics.
    fn new(topics: &[(&str, u32)]) -> Self {
        let now = ClockReading { wall: Timestamp(1_000_000), monotonic: MonotonicTime(1) };
        let mut harness = Self { coordinator: GroupCoordinatorShard::default(), now, log: Vec::new() };
        harness.coordinator.on_loaded(now);
        harness.run(Command::Configure(GroupConfig::new().offsets_retention(7 * 86_400 * SECOND))).unwrap();
        harness.set_topics(topics);
        harness
    }

    fn set_topics(&mut self, topics: &[(&str, u32)]) {
        let topics = topics.iter().map(|(name, partitions)| ((*name).to_owned(), topic(name, *partitions)));
        let topics = Arc::new(TopicsSnapshot(topics.collect()));
        assert_eq!(self.run(Command::UpdateTopics(topics)).unwrap(), Reply::Done);
    }

    /// Decides a command and applies its events. Asserts that the records round-trip and that ownership stays
    /// exclusive.
    fn run(&mut self, command: Command) -> Result<Reply> {
        let reply = self.run_unchecked(command);
        assert_exclusive_ownership(&self.coordinator);
        reply
    }

    /// Like [`Self::run`], but skips the ownership check, which can fail if records are corrupt.
    fn run_unchecked(&mut self, command: Command) -> Result<Reply> {
        let decision = self.coordinator.decide(self.now, command);
        assert!(decision.reply.is_ok() || decision.events.is_empty(), "a rejected command must not produce events");
        for event in &decision.events {
            let record = GroupCoordinatorShard::encode(event);
            let decoded = GroupCoordinatorShard::decode(&record.key, record.value.as_deref());
            assert_eq!(decoded.as_ref(), Ok(&Some(event.clone())));
            let offset = Offset(self.log.len() as u64);
            let context = EventContext { offset, timestamp: Some(self.now.wall), producer: decision.producer };
            self.coordinator.apply(context, event);
            self.log.push(LogEntry::Record(record, context));
        }
        decision.reply
    }

    /// Runs a command and returns the number of records it wrote.
    fn run_counting_records(&mut self, command: Command) -> usize {
        let before = self.log.len();
        self.run(command).unwrap();
        self.log.len() - before
    }

    fn end_transaction(&mut self, producer: ProducerIdentity, result: TransactionResult) {
        let marker_offset = Offset(self.log.len() as u64);
        self.log.push(LogEntry::Marker(marker_offset, producer, result));
        self.coordinator.end_transaction(marker_offset, producer, result);
    }

    /// Advances time in small steps, running actions as they become due.
    fn run_for(&mut self, duration: Duration) {
        let end = self.now.monotonic.after(duration);
        while self.now.monotonic < end {
            self.advance_clock(Duration::from_millis(100));
            self.run_due_actions();
        }
    }

    /// Advances time in one step, without running actions.
    fn advance_clock(&mut self, duration: Duration) {
        self.now.monotonic = self.now.monotonic.after(duration);
        self.now.wall.0 += i64::try_from(duration.as_millis()).unwrap();
    }

    fn run_due_actions(&mut self) {
        for action in self.coordinator.actions(self.now) {
            let command = match action {
                Action::Tick => Command::Tick,
                Action::Expire => Command::Expire,
            };
            assert_eq!(self.run(command).unwrap(), Reply::Done);
        }
    }

    /// Reloads the coordinator from its log, with the same configuration and topics.
    fn restart(&mut self) {
        let reloaded = replay(&self.log);
        assert!(reloaded.has_same_groups(&self.coordinator), "replayed state differs from live state");
        let previous = std::mem::replace(&mut self.coordinator, reloaded);
        self.advance_clock(Duration::from_millis(1));
        self.coordinator.on_loaded(self.now);
        self.run(Command::Configure(previous.transient.config)).unwrap();
        if let Some(resolver) = previous.transient.resolver {
            self.run(Command::UpdateTopics(Arc::clone(resolver.topics()))).unwrap();
        }
    }

    fn describe(&mut self) -> GroupSnapshot {
        match self.run(Command::Describe { group: GROUP.to_owned() }).unwrap() {
            Reply::Description(description) => *description,
            other => panic!("{other:?}"),
        }
    }

    fn member(&mut self, member_id: &str) -> Option<MemberDescription> {
        self.describe().members.into_iter().find(|member| member.member_id == member_id)
    }

    fn commit(&mut self, member: Option<MemberIdentity>, topic: &str, offset: u64) -> Result<Reply> {
        self.run(commit_command(member, topic, offset, None))
    }

    fn committed_offset(&mut self, topic: &str) -> Option<u64> {
        let command = Command::FetchOffsets { group: GROUP.to_owned(), partitions: None, require_stable: false };
        let Ok(Reply::Offsets(fetched)) = self.run(command) else { panic!("offset fetch failed") };
        let fetched = fetched.into_iter().find(|(partition, _)| partition.topic == topic);
        fetched.map(|(_, committed)| committed.value.offset.0)
    }
}

fn commit_command(
    member: Option<MemberIdentity>,
    topic: &str,
    offset: u64,
    producer: Option<ProducerIdentity>,
) -> Command {
    let offsets = vec![(partition(topic), offset_and_metadata(offset))];
    Command::CommitOffsets { group: GROUP.to_owned(), member, offsets, producer }
}

/// Returns partition 0 of `topic`.
fn partition(topic: &str) -> TopicPartition {
    TopicPartition { topic: topic.to_owned(), partition: 0 }
}

fn offset_and_metadata(offset: u64) -> OffsetAndMetadata {
    OffsetAndMetadata {
        offset: Offset(offset),
        leader_epoch: Some(LeaderEpoch(3)),
        metadata: "m".to_owned(),
        negative_offset: None,
        known_reset: None,
    }
}

fn producer(id: i64) -> ProducerIdentity {
    ProducerIdentity { id: ProducerId(id), epoch: ProducerEpoch(0) }
}

/// Creates a topic whose id is derived from its name.
fn topic(name: &str, partitions: u32) -> AssignableTopic {
    AssignableTopic {
        id: id(name),
        partitions,
        grown_from: None,
        racks: Vec::new(),
        is_internal: name.starts_with("__"),
        held_groups: Vec::new(),
    }
}

/// Derives a topic id from a topic name.
fn id(name: &str) -> TopicId {
    let mut bytes = [0; 16];
    for (byte, letter) in bytes.iter_mut().zip(name.bytes()) {
        *byte = letter;
    }
    TopicId(bytes)
}

fn partition_set(topic: &str, indexes: impl IntoIterator<Item = u32>) -> PartitionSet {
    indexes.into_iter().map(|index| PartitionId::new(id(topic), index)).collect()
}

fn subscription_to(topics: &[&str]) -> Subscription {
    Subscription { topics: topics.iter().map(|name| (*name).to_owned()).collect(), ..Subscription::default() }
}

/// Returns the details of a dynamic member that subscribes to `topics`.
fn details(topics: &[&str]) -> MemberDetails {
    MemberDetails { subscription: subscription_to(topics), rebalance_timeout: POLL_TIMEOUT, ..MemberDetails::default() }
}

/// Asserts that no partition is in two current assignments of a group.
fn assert_exclusive_ownership(coordinator: &GroupCoordinatorShard) {
    for (_, group) in coordinator.groups() {
        let mut held = SortedSet::new();
        for (member_id, member) in group.consumer_group.members() {
            let Some(current) = &member.current else { continue };
            for partition in current.assigned.iter().chain(current.revoking.iter()) {
                assert!(held.insert(partition), "{partition:?} is held by {member_id} and another member");
            }
        }
    }
}

fn replay(log: &[LogEntry]) -> GroupCoordinatorShard {
    let mut coordinator = GroupCoordinatorShard::default();
    for entry in log {
        match entry {
            LogEntry::Record(CoordinatorRecord { key, value }, context) => {
                if let Some(event) = GroupCoordinatorShard::decode(key, value.as_deref()).unwrap() {
                    coordinator.apply(*context, &event);
                }
            }
            LogEntry::Marker(marker_offset, producer, result) => {
                coordinator.end_transaction(*marker_offset, *producer, *result);
            }
        }
    }
    coordinator
}

/// Simulates compaction: keeps markers and the latest record of each key, and drops tombstones.
fn compact(log: &[LogEntry]) -> Vec<LogEntry> {
    let mut latest: SortedMap<&[u8], usize> = SortedMap::new();
    for (index, entry) in log.iter().enumerate() {
        if let LogEntry::Record(record, _) = entry {
            latest.insert(&record.key, index);
        }
    }
    let is_latest = |(index, entry): &(usize, &LogEntry)| match entry {
        LogEntry::Record(record, _) => record.value.is_some() && latest[record.key.as_slice()] == *index,
        LogEntry::Marker(..) => true,
    };
    log.iter().enumerate().filter(is_latest).map(|(_, entry)| entry.clone()).collect()
}

/// A member whose heartbeats are driven by the test.
#[derive(Clone)]
struct TestMember {
    id: &'static str,
    details: MemberDetails,
    sequence: u64,
    last_incarnation: Option<Incarnation>,
    epoch: Epoch,
    /// The partitions to report in the next heartbeat.
    owned: PartitionSet,
    /// The assignment from the last response.
    assigned: PartitionSet,
    revocation_timeout: Option<Duration>,
}

impl TestMember {
    fn new(id: &'static str, details: MemberDetails) -> Self {
        Self {
            id,
            details,
            sequence: 0,
            last_incarnation: None,
            epoch: Epoch(0),
            owned: PartitionSet::default(),
            assigned: PartitionSet::default(),
            revocation_timeout: None,
        }
    }

    fn build_request(&mut self, intent: HeartbeatIntent) -> HeartbeatRequest {
        self.sequence += 1;
        HeartbeatRequest {
            group: GROUP.to_owned(),
            member_id: self.id.to_owned(),
            intent,
            details: self.details.clone(),
            report: MemberReport {
                sequence: self.sequence,
                last_incarnation: self.last_incarnation,
                owned: self.owned.clone(),
                revocation: Revocation::OneByOne,
            },
        }
    }

    /// Sends a heartbeat and applies the response. A successful leave is returned as `Error::Closed`.
    fn send(&mut self, harness: &mut Harness, intent: HeartbeatIntent) -> Result<HeartbeatResponse> {
        let request = self.build_request(intent);
        let reported = request.report.owned.clone();
        match harness.run(Command::Heartbeat(Box::new(request)))? {
            Reply::Heartbeat(response) => {
                assert_eq!(response.sequence, self.sequence);
                self.epoch = response.epoch;
                self.last_incarnation = Some(response.incarnation);
                self.assigned = response.assignment.clone().unwrap_or(reported);
                self.revocation_timeout = response.revocation_timeout;
                Ok(response)
            }
            Reply::Left => Err(closed_error()),
            other => panic!("{other:?}"),
        }
    }

    fn join(harness: &mut Harness, id: &'static str, details: MemberDetails) -> Self {
        let mut member = Self::new(id, details);
        member.send(harness, HeartbeatIntent::Join).unwrap();
        member
    }

    fn heartbeat(&mut self, harness: &mut Harness) -> Result<HeartbeatResponse> {
        self.send(harness, HeartbeatIntent::KeepAlive(self.epoch))
    }

    /// Sends enough heartbeats to converge, acknowledging each assignment.
    fn reconcile(&mut self, harness: &mut Harness) {
        for _ in 0..4 {
            self.heartbeat(harness).unwrap();
            self.owned = self.assigned.clone();
        }
    }

    fn leave(&mut self, harness: &mut Harness, intent: HeartbeatIntent) {
        assert!(matches!(self.send(harness, intent), Err(Error::Closed { .. })));
    }

    fn identity(&self) -> MemberIdentity {
        MemberIdentity {
            member_id: self.id.to_owned(),
            instance_id: self.details.instance_id.clone(),
            epoch: self.epoch,
        }
    }
}

/// Sends enough rounds of heartbeats for all members to converge.
fn reconcile_all(harness: &mut Harness, members: &mut [&mut TestMember]) {
    for _ in 0..4 {
        for member in &mut *members {
            member.heartbeat(harness).unwrap();
            member.owned = member.assigned.clone();
        }
    }
}

fn closed_error() -> Error {
    Error::closed("data", CloseReason::ConsumerClosed)
}
