//! Encodes and decodes `__consumer_offsets` records in Kafka's format.
//!
//! A key starts with its type, and a value with its version. A null value is a tombstone. Offset commits are read with
//! key type 0 or 1, and always written with type 1.
//!
//! | Type | Key | Value |
//! |---|---|---|
//! | 0, 1 | [`OffsetCommitKey`] | [`OffsetCommitValue`] |
//! | 2 | [`GroupKey`] | [`ClassicGroupRecord`] |
//! | 3 | [`GroupKey`] | [`EpochValue`] of the group |
//! | 4 | [`GroupKey`] | subscribed topic metadata (skipped) |
//! | 5 | [`MemberKey`] | [`MemberMetadataValue`] |
//! | 6 | [`GroupKey`] | [`EpochValue`] of the target assignment |
//! | 7 | [`MemberKey`] | [`TargetAssignmentValue`] |
//! | 8 | [`MemberKey`] | [`CurrentAssignmentValue`] |
//!
//! Records of unknown types are skipped and stay in the log. The coordinator does not use type 4, so it decodes only
//! its tombstone. It writes that tombstone when it deletes a group, in case Kafka wrote the record.
//!
//! Decoded epochs and partition indexes are never negative. An unknown assignor decodes as `None`, and a negative
//! timeout as zero. A decoded partition is never both assigned and pending revocation. Tags from 10000 up are additions
//! to Kafka's format, which Kafka ignores.

use std::sync::Arc;
use std::time::Duration;

use super::offsets::{Grace, OffsetAndMetadata, OffsetCommit, OffsetSource, OffsetUsage, ResetId};
use super::partition_set::PartitionSet;
use super::protocol::{Assignor, Epoch, MemberDetails, PatternScope, ReconciliationPhase, Subscription};
use super::reconcile::{CurrentAssignment, Presence};
use super::{ClassicGroupRecord, Event};
use crate::error::Unreadable;
use crate::ids::PartitionId;
use crate::protocol::{
    Format, ProcessDescription, TopicPartitions, record_structs, round_down_to_millis, split_version, structs,
};
use crate::state_machine::CoordinatorRecord;
use crate::types::{LeaderEpoch, Timestamp, TopicId, TopicPartition};
use crate::util::collections::SortedMap;

type DecodeResult<T> = Result<T, Unreadable>;

const LEGACY_OFFSET_COMMIT_KEY: i16 = 0;
const OFFSET_COMMIT_KEY: i16 = 1;
const CLASSIC_GROUP_KEY: i16 = 2;
const GROUP_EPOCH_KEY: i16 = 3;
const PARTITION_METADATA_KEY: i16 = 4;
const MEMBER_METADATA_KEY: i16 = 5;
const TARGET_EPOCH_KEY: i16 = 6;
const TARGET_ASSIGNMENT_KEY: i16 = 7;
const CURRENT_ASSIGNMENT_KEY: i16 = 8;

const DEFAULT_OFFSET_VERSION: i16 = 3;
const EXPIRING_OFFSET_VERSION: i16 = 1;
const FLEXIBLE_OFFSET_VERSION: i16 = 4;
const GROUP_RECORD_VERSION: i16 = 0;
/// The member epoch that Kafka stores for a static member that has left temporarily.
const STATIC_LEAVE_EPOCH: i32 = -2;

const KEY_FORMAT: Format = Format { versions: LEGACY_OFFSET_COMMIT_KEY..=CURRENT_ASSIGNMENT_KEY, flexible_since: None };
const OFFSET_FORMAT: Format =
    Format { versions: 0..=FLEXIBLE_OFFSET_VERSION, flexible_since: Some(FLEXIBLE_OFFSET_VERSION) };
const GROUP_FORMAT: Format = Format { versions: 0..=GROUP_RECORD_VERSION, flexible_since: Some(0) };

record_structs! {
    struct OffsetCommitKey {
        group: String,
        topic: String,
        partition: u32,
    }

    struct GroupKey {
        group: String,
    }

    struct MemberKey {
        group: String,
        member_id: String,
    }

    struct OffsetCommitValue {
        offset: i64,
        leader_epoch: i32 [versions 3..=4] = -1,
        metadata: String,
        commit_timestamp: Timestamp,
        expire_timestamp: i64 [versions 1..=1] = -1,
        topic_id: Option<TopicId> [tag 0],
        renewal: Option<RenewalValue> [tag 10000],
        grace: Option<GraceValue> [tag 10001],
        initial_partitions: Option<u32> [tag 10002],
        follows_transaction: bool [tag 10003],
        last_reset: u64 [tag 10004],
        is_reset: bool [tag 10005],
    }

    struct RenewalValue {
        renewed_at: Timestamp,
    }

    struct GraceValue {
        as_of: Timestamp,
        elapsed: Duration,
    }

    struct EpochValue {
        epoch: u32,
    }

    struct MemberMetadataValue {
        instance_id: Option<String>,
        rack: Option<String>,
        client_id: String,
        client_host: String,
        topics: Vec<String>,
        pattern: Option<String>,
        rebalance_timeout: Duration,
        assignor: Option<String>,
        authorized_topics: Option<Vec<TopicId>> [tag 10001],
        session_timeout: Option<Duration> [tag 10002],
        process: Option<ProcessDescription> [tag 10003],
    }

    struct TargetAssignmentValue {
        topics: Vec<TopicPartitions>,
    }

    struct CurrentAssignmentValue {
        member_epoch: i32,
        previous_member_epoch: i32,
        state: i8,
        assigned: Vec<HeldPartitions>,
        revoking: Vec<HeldPartitions>,
        reset: Vec<TopicPartitions> [tag 10000],
    }

    struct HeldPartitions {
        topic_id: TopicId,
        partitions: Vec<u32>,
        /// The epoch at which the member received each of `partitions` (KIP-1251). The default is the member's epoch.
        assignment_epochs: Option<Vec<i32>> [tag 0],
    }
}

pub(super) fn encode(event: &Event) -> CoordinatorRecord {
    let group = event.group_id();
    match event {
        Event::OffsetCommit { partition, committed, .. } => {
            let key = OffsetCommitKey {
                group: group.clone(),
                topic: partition.topic.clone(),
                partition: partition.partition,
            };
            let key = KEY_FORMAT.encode_record(&key, OFFSET_COMMIT_KEY);
            CoordinatorRecord { key, value: committed.as_ref().map(encode_offset_commit) }
        }
        Event::GroupEpoch { epoch, .. } => {
            CoordinatorRecord { key: encode_group_key(GROUP_EPOCH_KEY, group), value: epoch.map(encode_epoch) }
        }
        Event::TargetEpoch { epoch, .. } => {
            CoordinatorRecord { key: encode_group_key(TARGET_EPOCH_KEY, group), value: epoch.map(encode_epoch) }
        }
        Event::MemberMetadata { member_id, details, .. } => CoordinatorRecord {
            key: encode_member_key(MEMBER_METADATA_KEY, group, member_id),
            value: details.as_deref().map(encode_member),
        },
        Event::TargetAssignment { member_id, partitions, .. } => CoordinatorRecord {
            key: encode_member_key(TARGET_ASSIGNMENT_KEY, group, member_id),
            value: partitions.as_ref().map(encode_target_assignment),
        },
        Event::CurrentAssignment { member_id, current, .. } => CoordinatorRecord {
            key: encode_member_key(CURRENT_ASSIGNMENT_KEY, group, member_id),
            value: current.as_ref().map(encode_current_assignment),
        },
        Event::ClassicGroup { record, .. } => CoordinatorRecord {
            key: encode_group_key(CLASSIC_GROUP_KEY, group),
            value: record.as_deref().map(ClassicGroupRecord::encode),
        },
        Event::PartitionMetadataTombstone { .. } => {
            CoordinatorRecord { key: encode_group_key(PARTITION_METADATA_KEY, group), value: None }
        }
    }
}

pub(super) fn decode(key: &[u8], value: Option<&[u8]>) -> DecodeResult<Option<Event>> {
    let (key_type, _) = split_version(key)?;
    let event = match key_type {
        LEGACY_OFFSET_COMMIT_KEY | OFFSET_COMMIT_KEY => {
            let stored: OffsetCommitKey = KEY_FORMAT.decode_record(key)?;
            let partition = TopicPartition { topic: stored.topic, partition: stored.partition };
            let committed = value.map(decode_offset_commit).transpose()?;
            Event::OffsetCommit { group: stored.group, partition, committed }
        }
        CLASSIC_GROUP_KEY => {
            let group = decode_group_key(key)?;
            let record = value.map(ClassicGroupRecord::decode).transpose()?;
            Event::ClassicGroup { group, record: record.map(Arc::new) }
        }
        PARTITION_METADATA_KEY => {
            let group = decode_group_key(key)?;
            if value.is_some() {
                return Ok(None);
            }
            Event::PartitionMetadataTombstone { group }
        }
        GROUP_EPOCH_KEY => {
            Event::GroupEpoch { group: decode_group_key(key)?, epoch: value.map(decode_epoch).transpose()? }
        }
        TARGET_EPOCH_KEY => {
            Event::TargetEpoch { group: decode_group_key(key)?, epoch: value.map(decode_epoch).transpose()? }
        }
        MEMBER_METADATA_KEY => {
            let MemberKey { group, member_id } = KEY_FORMAT.decode_record(key)?;
            let details = value.map(decode_member).transpose()?;
            Event::MemberMetadata { group, member_id, details: details.map(Arc::new) }
        }
        TARGET_ASSIGNMENT_KEY => {
            let MemberKey { group, member_id } = KEY_FORMAT.decode_record(key)?;
            let partitions = value.map(decode_target_assignment).transpose()?;
            Event::TargetAssignment { group, member_id, partitions }
        }
        CURRENT_ASSIGNMENT_KEY => {
            let MemberKey { group, member_id } = KEY_FORMAT.decode_record(key)?;
            let current = value.map(decode_current_assignment).transpose()?;
            Event::CurrentAssignment { group, member_id, current }
        }
        _ => return Ok(None),
    };
    Ok(Some(event))
}

fn encode_group_key(key_type: i16, group: &str) -> Vec<u8> {
    KEY_FORMAT.encode_record(&GroupKey { group: group.to_owned() }, key_type)
}

fn decode_group_key(key: &[u8]) -> DecodeResult<String> {
    let stored: GroupKey = KEY_FORMAT.decode_record(key)?;
    Ok(stored.group)
}

fn encode_member_key(key_type: i16, group: &str, member_id: &str) -> Vec<u8> {
    KEY_FORMAT.encode_record(&MemberKey { group: group.to_owned(), member_id: member_id.to_owned() }, key_type)
}

fn encode_offset_commit(committed: &OffsetCommit) -> Vec<u8> {
    // Only version 4 has tagged fields, and only version 1 has an expire timestamp.
    let follows_transaction = committed.source == OffsetSource::Transaction;
    let needs_tagged_fields = follows_transaction
        || committed.topic_id.is_some()
        || committed.usage != OffsetUsage::default()
        || committed.last_reset != ResetId::default()
        || committed.initial_partitions.is_some();
    let version = if needs_tagged_fields {
        FLEXIBLE_OFFSET_VERSION
    } else if committed.expire_timestamp.is_some() {
        EXPIRING_OFFSET_VERSION
    } else {
        DEFAULT_OFFSET_VERSION
    };
    let leader_epoch = match committed.value.leader_epoch {
        Some(epoch) => epoch.0,
        None => -1,
    };
    let stored = OffsetCommitValue {
        offset: committed.value.kafka_offset(),
        leader_epoch,
        metadata: committed.value.metadata.clone(),
        commit_timestamp: committed.commit_timestamp,
        expire_timestamp: Timestamp::to_i64(committed.expire_timestamp),
        topic_id: committed.topic_id,
        renewal: committed.usage.renewed_at.map(|renewed_at| RenewalValue { renewed_at }),
        grace: committed.usage.grace.map(|Grace { as_of, elapsed }| GraceValue { as_of, elapsed }),
        last_reset: committed.last_reset.0,
        is_reset: committed.is_reset,
        initial_partitions: committed.initial_partitions,
        follows_transaction,
    };
    OFFSET_FORMAT.encode_record(&stored, version)
}

fn decode_offset_commit(value: &[u8]) -> DecodeResult<OffsetCommit> {
    let stored: OffsetCommitValue = OFFSET_FORMAT.decode_record(value)?;
    let leader_epoch = LeaderEpoch::from_i32(stored.leader_epoch);
    Ok(OffsetCommit {
        value: OffsetAndMetadata::from_kafka(stored.offset, leader_epoch, stored.metadata),
        commit_timestamp: stored.commit_timestamp,
        expire_timestamp: Timestamp::from_i64(stored.expire_timestamp),
        topic_id: stored.topic_id,
        usage: OffsetUsage {
            renewed_at: stored.renewal.map(|renewal| renewal.renewed_at),
            grace: stored.grace.map(|GraceValue { as_of, elapsed }| Grace { as_of, elapsed }),
        },
        last_reset: ResetId(stored.last_reset),
        is_reset: stored.is_reset,
        source: if stored.follows_transaction { OffsetSource::Transaction } else { OffsetSource::Commit },
        initial_partitions: stored.initial_partitions,
    })
}

fn encode_epoch(epoch: Epoch) -> Vec<u8> {
    GROUP_FORMAT.encode_record(&EpochValue { epoch: epoch.0 }, GROUP_RECORD_VERSION)
}

fn decode_epoch(value: &[u8]) -> DecodeResult<Epoch> {
    let stored: EpochValue = GROUP_FORMAT.decode_record(value)?;
    Ok(Epoch(stored.epoch))
}

fn encode_member(details: &MemberDetails) -> Vec<u8> {
    let scope = &details.subscription.pattern_scope;
    let authorized_topics = match scope {
        PatternScope::Authorized(ids) => Some(ids.iter().copied().collect()),
        PatternScope::NonInternal => None,
    };
    let stored = MemberMetadataValue {
        instance_id: details.instance_id.clone(),
        rack: details.rack.clone(),
        client_id: details.client_id.clone(),
        client_host: details.client_host.clone(),
        topics: details.subscription.topics.iter().cloned().collect(),
        pattern: details.subscription.pattern.clone(),
        rebalance_timeout: round_down_to_millis(details.rebalance_timeout),
        assignor: details.assignor.map(|assignor| assignor.name().to_owned()),
        authorized_topics,
        session_timeout: details.session_timeout,
        process: details.process.clone().map(Into::into),
    };
    GROUP_FORMAT.encode_record(&stored, GROUP_RECORD_VERSION)
}

fn decode_member(value: &[u8]) -> DecodeResult<MemberDetails> {
    let stored: MemberMetadataValue = GROUP_FORMAT.decode_record(value)?;
    let pattern_scope = match stored.authorized_topics {
        Some(ids) => PatternScope::Authorized(ids.into_iter().collect()),
        None => PatternScope::NonInternal,
    };
    Ok(MemberDetails {
        instance_id: stored.instance_id,
        rack: stored.rack,
        client_id: stored.client_id,
        client_host: stored.client_host,
        subscription: Subscription {
            topics: stored.topics.into_iter().collect(),
            pattern: stored.pattern,
            pattern_scope,
        },
        assignor: stored.assignor.and_then(|name| name.parse::<Assignor>().ok()),
        rebalance_timeout: stored.rebalance_timeout,
        session_timeout: stored.session_timeout,
        process: stored.process.map(Into::into),
    })
}

fn encode_target_assignment(partitions: &PartitionSet) -> Vec<u8> {
    let stored = TargetAssignmentValue { topics: encode_partitions(partitions) };
    GROUP_FORMAT.encode_record(&stored, GROUP_RECORD_VERSION)
}

fn decode_target_assignment(value: &[u8]) -> DecodeResult<PartitionSet> {
    let stored: TargetAssignmentValue = GROUP_FORMAT.decode_record(value)?;
    Ok(decode_partitions(&stored.topics))
}

fn encode_current_assignment(current: &CurrentAssignment) -> Vec<u8> {
    let member_epoch = match current.presence {
        Presence::Active(epoch) => epoch.to_i32(),
        Presence::TemporarilyLeft => STATIC_LEAVE_EPOCH,
    };
    let state = current.phase as i8;
    let stored = CurrentAssignmentValue {
        member_epoch,
        previous_member_epoch: current.previous_epoch.to_i32(),
        state,
        assigned: encode_held(&current.assigned, current),
        revoking: encode_held(&current.revoking, current),
        reset: encode_partitions(&current.reset),
    };
    GROUP_FORMAT.encode_record(&stored, GROUP_RECORD_VERSION)
}

fn decode_current_assignment(value: &[u8]) -> DecodeResult<CurrentAssignment> {
    let stored: CurrentAssignmentValue = GROUP_FORMAT.decode_record(value)?;
    let presence = match stored.member_epoch {
        STATIC_LEAVE_EPOCH => Presence::TemporarilyLeft,
        epoch if epoch < 0 => return Err(format!("the epoch is negative: {epoch}").into()),
        epoch => Presence::Active(Epoch(epoch.cast_unsigned())),
    };
    // Kafka writes -1 if the member has no previous epoch.
    let previous_epoch = Epoch(u32::try_from(stored.previous_member_epoch).unwrap_or(0));
    let phase =
        ReconciliationPhase::from_code(stored.state).ok_or_else(|| format!("unknown member state {}", stored.state))?;
    let assigned: PartitionSet = stored.assigned.iter().flat_map(HeldPartitions::ids).collect();
    let revoking: PartitionSet = stored.revoking.iter().flat_map(HeldPartitions::ids).collect();
    let revoking = revoking.difference(&assigned);
    let reset = decode_partitions(&stored.reset).intersection(&revoking);
    let mut held_since = SortedMap::new();
    for topic in stored.assigned.iter().chain(&stored.revoking) {
        for (partition, &epoch) in topic.ids().zip(topic.assignment_epochs.iter().flatten()) {
            if (0..stored.member_epoch).contains(&epoch) {
                held_since.insert(partition, Epoch(epoch.cast_unsigned()));
            }
        }
    }
    Ok(CurrentAssignment { presence, previous_epoch, phase, assigned, revoking, reset, held_since })
}

impl HeldPartitions {
    fn ids(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().map(|&index| PartitionId::new(self.topic_id, index))
    }
}

/// Encodes some of the partitions that `current` holds.
fn encode_held(partitions: &PartitionSet, current: &CurrentAssignment) -> Vec<HeldPartitions> {
    let mut topics = Vec::new();
    for (topic_id, indexes) in partitions.topics() {
        let partitions = indexes.iter().copied().collect();
        let mut topic = HeldPartitions { topic_id, partitions, assignment_epochs: None };
        if topic.ids().any(|id| current.held_since.contains_key(&id)) {
            let epochs = topic.ids().map(|id| current.assignment_epoch(id).unwrap_or_default().to_i32());
            topic.assignment_epochs = Some(epochs.collect());
        }
        topics.push(topic);
    }
    topics
}

pub(crate) fn encode_partitions(partitions: &PartitionSet) -> Vec<TopicPartitions> {
    let mut topics = Vec::new();
    for (topic_id, indexes) in partitions.topics() {
        topics.push(TopicPartitions { topic_id, partitions: indexes.iter().copied().collect() });
    }
    topics
}

pub(crate) fn decode_partitions(topics: &[TopicPartitions]) -> PartitionSet {
    let mut partitions = PartitionSet::default();
    for topic in topics {
        for index in &topic.partitions {
            partitions.insert(topic.topic_id, *index);
        }
    }
    partitions
}
