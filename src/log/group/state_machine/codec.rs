//! Encodes and decodes `__consumer_offsets` records in Kafka's format.
//!
//! ```text
//!  key       i16 type, string group (never flexible), then by type:
//!            0, 1:     string topic, i32 partition (type 1 is written)
//!            5, 7, 8:  string member id
//!
//!  type      value (null is a tombstone)
//!  0, 1      i16 version: reads 0 to 4; writes 3, or 4 with a topic id, or 1 with an expire timestamp
//!            v0, v2: i64 offset, string metadata, i64 commit timestamp
//!            v1:     as v0, then i64 expire timestamp (-1 for none)
//!            v3:     i64 offset, i32 leader epoch (-1 for none), string metadata,
//!                    i64 commit timestamp
//!            v4:     as v3, flexible, tag 0: uuid topic id
//!  2         a classic group, see `ClassicGroupRecord`
//!  3         i16 version 0 (flexible, like all below), i32 group epoch
//!  4         subscribed topic metadata (skipped)
//!  5         i16 version 0, string? instance id, string? rack, string client id,
//!            string client host, [string] topics, string? pattern,
//!            i32 rebalance timeout in ms, string? assignor,
//!            tag 0: classic member metadata (skipped)
//!  6         i16 version 0, i32 target assignment epoch
//!  7         i16 version 0, partitions
//!  8         i16 version 0, i32 member epoch (-2 if temporarily left), i32 previous epoch,
//!            i8 state (0 stable, 1 unrevoked, 2 unreleased),
//!            partitions assigned, partitions pending revocation
//!
//!  partitions = [uuid topic id, [i32] partition indexes]
//! ```
//!
//! `string?` is a nullable string. Records of unknown types are skipped and stay in the log. The coordinator does not
//! use type 4, so it decodes only its tombstone. It writes that tombstone when it deletes a group, in case Kafka wrote
//! the record.
//!
//! Decoded epochs and partition indexes are never negative. A negative offset decodes as a cleared one, an unknown
//! assignor as `None`, and a negative timeout as zero. A decoded partition is never both assigned and pending
//! revocation.

use std::sync::Arc;
use std::time::Duration;

use super::offsets::{OffsetAndMetadata, OffsetCommit};
use super::partition_set::PartitionSet;
use super::protocol::{Assignor, Epoch, MemberDetails, ReconciliationPhase, Subscription};
use super::reconcile::{CurrentAssignment, Presence};
use super::{ClassicGroupRecord, Event};
use crate::log::state_machine::CoordinatorRecord;
use crate::log::state_machine::kafka_codec::{Encoding, FlexibleWriter, MessageReader, put_non_flexible_string};
use crate::types::{LeaderEpoch, Timestamp, TopicId, TopicPartition};
use crate::util::collections::SortedSet;

type DecodeResult<T> = Result<T, String>;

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
const TOPIC_ID_TAG: u32 = 0;
const GROUP_RECORD_VERSION: i16 = 0;
/// The member epoch that Kafka stores for a static member that has left temporarily.
const STATIC_LEAVE_EPOCH: i32 = -2;

pub(super) fn encode(event: &Event) -> CoordinatorRecord {
    let group = event.group_id();
    match event {
        Event::OffsetCommit { partition, committed, .. } => {
            let mut key = encode_key(OFFSET_COMMIT_KEY, &[group, &partition.topic]);
            key.extend_from_slice(&partition.partition.to_be_bytes());
            CoordinatorRecord { key, value: committed.as_ref().map(encode_offset_commit) }
        }
        Event::GroupEpoch { epoch, .. } => {
            CoordinatorRecord { key: encode_key(GROUP_EPOCH_KEY, &[group]), value: epoch.map(encode_epoch) }
        }
        Event::TargetEpoch { epoch, .. } => {
            CoordinatorRecord { key: encode_key(TARGET_EPOCH_KEY, &[group]), value: epoch.map(encode_epoch) }
        }
        Event::MemberMetadata { member_id, details, .. } => CoordinatorRecord {
            key: encode_key(MEMBER_METADATA_KEY, &[group, member_id]),
            value: details.as_deref().map(encode_member),
        },
        Event::TargetAssignment { member_id, partitions, .. } => CoordinatorRecord {
            key: encode_key(TARGET_ASSIGNMENT_KEY, &[group, member_id]),
            value: partitions.as_ref().map(encode_target_assignment),
        },
        Event::CurrentAssignment { member_id, current, .. } => CoordinatorRecord {
            key: encode_key(CURRENT_ASSIGNMENT_KEY, &[group, member_id]),
            value: current.as_ref().map(encode_current_assignment),
        },
        Event::ClassicGroup { record, .. } => CoordinatorRecord {
            key: encode_key(CLASSIC_GROUP_KEY, &[group]),
            value: record.as_deref().map(ClassicGroupRecord::encode),
        },
        Event::PartitionMetadataTombstone { .. } => {
            CoordinatorRecord { key: encode_key(PARTITION_METADATA_KEY, &[group]), value: None }
        }
    }
}

pub(super) fn decode(key: &[u8], value: Option<&[u8]>) -> DecodeResult<Option<Event>> {
    let mut reader = MessageReader::new(key, Encoding::NonFlexible);
    let key_type = reader.i16("the key type")?;
    if !(LEGACY_OFFSET_COMMIT_KEY..=CURRENT_ASSIGNMENT_KEY).contains(&key_type) {
        return Ok(None);
    }
    let group = reader.string("the group id")?.to_owned();
    let event = match key_type {
        LEGACY_OFFSET_COMMIT_KEY | OFFSET_COMMIT_KEY => {
            let topic = reader.string("the topic")?.to_owned();
            let partition = non_negative(reader.i32("the partition")?, "the partition")?;
            let partition = TopicPartition { topic, partition };
            Event::OffsetCommit { group, partition, committed: value.map(decode_offset_commit).transpose()? }
        }
        CLASSIC_GROUP_KEY => {
            let record = value.map(ClassicGroupRecord::decode).transpose()?;
            Event::ClassicGroup { group, record: record.map(Arc::new) }
        }
        PARTITION_METADATA_KEY => {
            reader.finish()?;
            if value.is_some() {
                return Ok(None);
            }
            return Ok(Some(Event::PartitionMetadataTombstone { group }));
        }
        GROUP_EPOCH_KEY => Event::GroupEpoch { group, epoch: value.map(decode_epoch).transpose()? },
        TARGET_EPOCH_KEY => Event::TargetEpoch { group, epoch: value.map(decode_epoch).transpose()? },
        MEMBER_METADATA_KEY => {
            let member_id = reader.string("the member id")?.to_owned();
            let details = value.map(decode_member).transpose()?;
            Event::MemberMetadata { group, member_id, details: details.map(Arc::new) }
        }
        TARGET_ASSIGNMENT_KEY => {
            let member_id = reader.string("the member id")?.to_owned();
            let partitions = value.map(decode_target_assignment).transpose()?;
            Event::TargetAssignment { group, member_id, partitions }
        }
        // Only `CURRENT_ASSIGNMENT_KEY` is left.
        _ => {
            let member_id = reader.string("the member id")?.to_owned();
            let current = value.map(decode_current_assignment).transpose()?;
            Event::CurrentAssignment { group, member_id, current }
        }
    };
    reader.finish()?;
    Ok(Some(event))
}

fn encode_key(key_type: i16, fields: &[&String]) -> Vec<u8> {
    let mut key = key_type.to_be_bytes().to_vec();
    for field in fields {
        put_non_flexible_string(field, &mut key);
    }
    key
}

fn encode_offset_commit(committed: &OffsetCommit) -> Vec<u8> {
    let OffsetCommit { value: offset, commit_timestamp, expire_timestamp, topic_id } = committed;
    let leader_epoch = match offset.leader_epoch {
        Some(epoch) => epoch.0,
        None => -1,
    };
    if let Some(topic_id) = topic_id {
        let mut writer = FlexibleWriter::default();
        writer.put(&FLEXIBLE_OFFSET_VERSION.to_be_bytes());
        writer.put(&offset.kafka_offset().to_be_bytes());
        writer.put(&leader_epoch.to_be_bytes());
        writer.string(&offset.metadata);
        writer.put(&commit_timestamp.0.to_be_bytes());
        writer.tagged_fields(&[(TOPIC_ID_TAG, &topic_id.0)]);
        return writer.into_bytes();
    }
    let version = if expire_timestamp.is_some() { EXPIRING_OFFSET_VERSION } else { DEFAULT_OFFSET_VERSION };
    let mut value = version.to_be_bytes().to_vec();
    value.extend_from_slice(&offset.kafka_offset().to_be_bytes());
    if version == DEFAULT_OFFSET_VERSION {
        value.extend_from_slice(&leader_epoch.to_be_bytes());
    }
    put_non_flexible_string(&offset.metadata, &mut value);
    value.extend_from_slice(&commit_timestamp.0.to_be_bytes());
    if let Some(expire_timestamp) = expire_timestamp {
        value.extend_from_slice(&expire_timestamp.0.to_be_bytes());
    }
    value
}

fn decode_offset_commit(value: &[u8]) -> DecodeResult<OffsetCommit> {
    let (version, mut reader) = value_reader(value, |version| match version {
        0..=DEFAULT_OFFSET_VERSION => Some(Encoding::NonFlexible),
        FLEXIBLE_OFFSET_VERSION => Some(Encoding::Flexible),
        _ => None,
    })?;
    let offset = reader.i64("the offset")?;
    let has_epoch = version >= DEFAULT_OFFSET_VERSION;
    let leader_epoch = if has_epoch { LeaderEpoch::from_i32(reader.i32("the leader epoch")?) } else { None };
    let metadata = reader.string("the metadata")?.to_owned();
    let commit_timestamp = Timestamp(reader.i64("the commit timestamp")?);
    let expire_timestamp = if version == EXPIRING_OFFSET_VERSION {
        Timestamp::from_i64(reader.i64("the expire timestamp")?)
    } else {
        None
    };
    let mut topic_id = None;
    reader.tagged_fields(|tag, field| {
        if tag != TOPIC_ID_TAG {
            return Ok(false);
        }
        let id = field.uuid("the topic id")?;
        topic_id = if id == [0; 16] { None } else { Some(TopicId(id)) };
        Ok(true)
    })?;
    reader.finish()?;
    let value = OffsetAndMetadata::from_kafka(offset, leader_epoch, metadata);
    Ok(OffsetCommit { value, commit_timestamp, expire_timestamp, topic_id })
}

fn encode_epoch(epoch: Epoch) -> Vec<u8> {
    let mut writer = value_writer();
    writer.put(&epoch.to_i32().to_be_bytes());
    writer.tagged_fields(&[]);
    writer.into_bytes()
}

fn decode_epoch(value: &[u8]) -> DecodeResult<Epoch> {
    let (_, mut reader) = value_reader(value, group_record_encoding)?;
    let epoch = non_negative(reader.i32("the epoch")?, "the epoch")?;
    finish_value(reader)?;
    Ok(Epoch(epoch))
}

fn encode_member(details: &MemberDetails) -> Vec<u8> {
    let mut writer = value_writer();
    writer.nullable_string(details.instance_id.as_deref());
    writer.nullable_string(details.rack.as_deref());
    writer.string(&details.client_id);
    writer.string(&details.client_host);
    writer.array_len(Some(details.subscription.topics.len()));
    for topic in &details.subscription.topics {
        writer.string(topic);
    }
    writer.nullable_string(details.subscription.pattern.as_deref());
    let millis = i32::try_from(details.rebalance_timeout.as_millis()).unwrap_or(i32::MAX);
    writer.put(&millis.to_be_bytes());
    writer.nullable_string(details.assignor.map(Assignor::name));
    writer.tagged_fields(&[]);
    writer.into_bytes()
}

fn decode_member(value: &[u8]) -> DecodeResult<MemberDetails> {
    let (_, mut reader) = value_reader(value, group_record_encoding)?;
    let instance_id = reader.nullable_string("the instance id")?.map(ToOwned::to_owned);
    let rack = reader.nullable_string("the rack")?.map(ToOwned::to_owned);
    let client_id = reader.string("the client id")?.to_owned();
    let client_host = reader.string("the client host")?.to_owned();
    let mut topics = SortedSet::new();
    for _ in 0..reader.array_len("the number of topics")?.unwrap_or(0) {
        topics.insert(reader.string("the topic name")?.to_owned());
    }
    let pattern = reader.nullable_string("the pattern")?.map(ToOwned::to_owned);
    let millis = reader.i32("the rebalance timeout")?;
    let rebalance_timeout = Duration::from_millis(u64::try_from(millis).unwrap_or(0));
    let assignor = reader.nullable_string("the assignor")?.and_then(|name| name.parse::<Assignor>().ok());
    finish_value(reader)?;
    let subscription = Subscription { topics, pattern };
    let session_timeout = None;
    Ok(MemberDetails {
        instance_id,
        rack,
        client_id,
        client_host,
        subscription,
        assignor,
        rebalance_timeout,
        session_timeout,
    })
}

fn encode_target_assignment(partitions: &PartitionSet) -> Vec<u8> {
    let mut writer = value_writer();
    write_partitions(partitions, &mut writer);
    writer.tagged_fields(&[]);
    writer.into_bytes()
}

fn decode_target_assignment(value: &[u8]) -> DecodeResult<PartitionSet> {
    let (_, mut reader) = value_reader(value, group_record_encoding)?;
    let partitions = read_partitions(&mut reader)?;
    finish_value(reader)?;
    Ok(partitions)
}

fn encode_current_assignment(current: &CurrentAssignment) -> Vec<u8> {
    let mut writer = value_writer();
    let epoch = match current.presence {
        Presence::Active(epoch) => epoch.to_i32(),
        Presence::TemporarilyLeft => STATIC_LEAVE_EPOCH,
    };
    writer.put(&epoch.to_be_bytes());
    writer.put(&current.previous_epoch.to_i32().to_be_bytes());
    let phase: u8 = match current.phase {
        ReconciliationPhase::Stable => 0,
        ReconciliationPhase::Unrevoked => 1,
        ReconciliationPhase::Unreleased => 2,
    };
    writer.put(&[phase]);
    write_partitions(&current.assigned, &mut writer);
    write_partitions(&current.revoking, &mut writer);
    writer.tagged_fields(&[]);
    writer.into_bytes()
}

fn decode_current_assignment(value: &[u8]) -> DecodeResult<CurrentAssignment> {
    let (_, mut reader) = value_reader(value, group_record_encoding)?;
    let presence = match reader.i32("the epoch")? {
        STATIC_LEAVE_EPOCH => Presence::TemporarilyLeft,
        epoch => Presence::Active(Epoch(non_negative(epoch, "the epoch")?)),
    };
    // Kafka writes -1 if the member has no previous epoch.
    let previous_epoch = Epoch(u32::try_from(reader.i32("the previous epoch")?).unwrap_or(0));
    let phase = match reader.i8("the state")? {
        0 => ReconciliationPhase::Stable,
        1 => ReconciliationPhase::Unrevoked,
        2 => ReconciliationPhase::Unreleased,
        other => return Err(format!("unknown member state {other}")),
    };
    let assigned = read_partitions(&mut reader)?;
    let revoking = read_partitions(&mut reader)?.difference(&assigned);
    finish_value(reader)?;
    Ok(CurrentAssignment { presence, previous_epoch, phase, assigned, revoking })
}

fn write_partitions(partitions: &PartitionSet, writer: &mut FlexibleWriter) {
    writer.array_len(Some(partitions.topics().count()));
    for (topic, indexes) in partitions.topics() {
        writer.put(&topic.0);
        writer.array_len(Some(indexes.len()));
        for index in indexes {
            writer.put(&index.to_be_bytes());
        }
        writer.tagged_fields(&[]);
    }
}

fn read_partitions(reader: &mut MessageReader<'_>) -> DecodeResult<PartitionSet> {
    let mut partitions = PartitionSet::default();
    for _ in 0..reader.array_len("the number of topics")?.unwrap_or(0) {
        let topic = TopicId(reader.uuid("the topic id")?);
        for _ in 0..reader.array_len("the number of partitions")?.unwrap_or(0) {
            let index = non_negative(reader.i32("the partition index")?, "the partition index")?;
            partitions.insert(topic, index);
        }
        reader.tagged_fields(|_, _| Ok(false))?;
    }
    Ok(partitions)
}

/// Starts a flexible value by writing its version.
fn value_writer() -> FlexibleWriter {
    let mut writer = FlexibleWriter::default();
    writer.put(&GROUP_RECORD_VERSION.to_be_bytes());
    writer
}

const fn group_record_encoding(version: i16) -> Option<Encoding> {
    if version == GROUP_RECORD_VERSION { Some(Encoding::Flexible) } else { None }
}

/// Returns the version of `value` and a reader for the rest, in that version's encoding.
fn value_reader(value: &[u8], encoding: impl Fn(i16) -> Option<Encoding>) -> DecodeResult<(i16, MessageReader<'_>)> {
    let version = MessageReader::new(value, Encoding::NonFlexible).i16("the version")?;
    let encoding = encoding(version).ok_or_else(|| format!("unsupported record version {version}"))?;
    Ok((version, MessageReader::new(value.get(2..).unwrap_or_default(), encoding)))
}

/// Skips the tagged fields and checks that no bytes remain.
fn finish_value(mut reader: MessageReader<'_>) -> DecodeResult<()> {
    reader.tagged_fields(|_, _| Ok(false))?;
    reader.finish()
}

fn non_negative(value: i32, field: &str) -> DecodeResult<u32> {
    u32::try_from(value).map_err(|_| format!("{field} is negative: {value}"))
}
