//! The record that stores a classic group (Kafka's `GroupMetadataValue`).
//!
//! ```text
//!  i16 version: reads 0 to 4 (4 is flexible), writes 3
//!  string protocol type, i32 generation, string? protocol, string? leader, i64 timestamp (v2+, -1 for none),
//!  [string member id, string? instance id (v3+), string client id, string client host,
//!   i32 rebalance timeout in ms (v1+), i32 session timeout in ms, bytes metadata, bytes assignment]
//! ```
//!
//! The metadata and the assignment are opaque, except that those of the protocol type `consumer` start like this:
//!
//! ```text
//!  metadata     i16 version, [string] topics
//!  assignment   i16 version, [string topic, [i32] partitions]
//! ```

use std::time::Duration;

use bytes::Bytes;

use crate::log::group::state_machine::{Epoch, PartitionSet, TopicsSnapshot};
use crate::log::state_machine::kafka_codec::{Encoding, MessageReader, put_non_flexible_string};
use crate::types::Timestamp;
use crate::util::collections::SortedSet;

/// The protocol type of consumers and of Kafka Streams.
pub(crate) const CONSUMER_PROTOCOL_TYPE: &str = "consumer";

const WRITTEN_VERSION: i16 = 3;
const FLEXIBLE_VERSION: i16 = 4;

/// A classic group at one generation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClassicGroupRecord {
    pub(crate) protocol_type: String,
    pub(crate) generation: Epoch,
    pub(crate) protocol: Option<String>,
    pub(crate) leader: Option<String>,
    /// The time of the write. For an empty group, this is when the last member left.
    pub(crate) timestamp: Option<Timestamp>,
    pub(crate) members: Vec<ClassicMemberRecord>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClassicMemberRecord {
    pub(crate) member_id: String,
    pub(crate) instance_id: Option<String>,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) rebalance_timeout: Duration,
    pub(crate) session_timeout: Duration,
    /// The member's metadata for the group's protocol.
    pub(crate) metadata: Bytes,
    pub(crate) assignment: Bytes,
}

impl ClassicGroupRecord {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = WRITTEN_VERSION.to_be_bytes().to_vec();
        put_non_flexible_string(&self.protocol_type, &mut out);
        out.extend(self.generation.to_i32().to_be_bytes());
        put_nullable_string(self.protocol.as_deref(), &mut out);
        put_nullable_string(self.leader.as_deref(), &mut out);
        out.extend(Timestamp::to_i64(self.timestamp).to_be_bytes());
        put_i32(self.members.len(), &mut out);
        for member in &self.members {
            put_non_flexible_string(&member.member_id, &mut out);
            put_nullable_string(member.instance_id.as_deref(), &mut out);
            put_non_flexible_string(&member.client_id, &mut out);
            put_non_flexible_string(&member.client_host, &mut out);
            put_i32(member.rebalance_timeout.as_millis(), &mut out);
            put_i32(member.session_timeout.as_millis(), &mut out);
            put_bytes(&member.metadata, &mut out);
            put_bytes(&member.assignment, &mut out);
        }
        out
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, String> {
        let version = MessageReader::new(value, Encoding::NonFlexible).i16("the version")?;
        let encoding = match version {
            0..FLEXIBLE_VERSION => Encoding::NonFlexible,
            FLEXIBLE_VERSION => Encoding::Flexible,
            _ => return Err(format!("unsupported record version {version}")),
        };
        let mut reader = MessageReader::new(value.get(2..).unwrap_or_default(), encoding);
        let protocol_type = reader.string("the protocol type")?.to_owned();
        let generation = reader.i32("the generation")?;
        let generation = generation.try_into().map_err(|_| format!("the generation is negative: {generation}"))?;
        let protocol = reader.nullable_string("the protocol")?.map(ToOwned::to_owned);
        let leader = reader.nullable_string("the leader")?.map(ToOwned::to_owned);
        let timestamp = if version >= 2 { Timestamp::from_i64(reader.i64("the timestamp")?) } else { None };
        let mut members = Vec::new();
        for _ in 0..reader.array_len("the number of members")?.unwrap_or(0) {
            members.push(ClassicMemberRecord::read(&mut reader, version)?);
        }
        reader.tagged_fields(|_, _| Ok(false))?;
        reader.finish()?;
        Ok(Self { protocol_type, generation: Epoch(generation), protocol, leader, timestamp, members })
    }
}

impl ClassicMemberRecord {
    fn read(reader: &mut MessageReader<'_>, version: i16) -> Result<Self, String> {
        let member_id = reader.string("the member id")?.to_owned();
        let instance_id = if version >= 3 { reader.nullable_string("the instance id")? } else { None };
        let client_id = reader.string("the client id")?.to_owned();
        let client_host = reader.string("the client host")?.to_owned();
        let rebalance_timeout = if version >= 1 { Some(reader.i32("the rebalance timeout")?) } else { None };
        let session_timeout = reader.i32("the session timeout")?;
        let metadata = Bytes::copy_from_slice(reader.byte_string("the metadata")?);
        let assignment = Bytes::copy_from_slice(reader.byte_string("the assignment")?);
        reader.tagged_fields(|_, _| Ok(false))?;
        Ok(Self {
            member_id,
            instance_id: instance_id.map(ToOwned::to_owned),
            client_id,
            client_host,
            rebalance_timeout: timeout_from_millis(rebalance_timeout.unwrap_or(session_timeout)),
            session_timeout: timeout_from_millis(session_timeout),
            metadata,
            assignment,
        })
    }

    /// Parses the topics that a consumer subscribes to. Returns `None` if the metadata is malformed.
    pub(crate) fn subscribed_topics(&self) -> Option<SortedSet<String>> {
        let mut reader = MessageReader::new(self.metadata.get(2..)?, Encoding::NonFlexible);
        let mut topics = SortedSet::new();
        for _ in 0..read_array_len(&mut reader)? {
            let topic = reader.string("the topic name").ok()?;
            topics.insert(topic.to_owned());
        }
        Some(topics)
    }

    /// Parses a consumer's assignment, omitting unknown topics. Returns `None` if it is malformed.
    pub(crate) fn assigned_partitions(&self, topics: &TopicsSnapshot) -> Option<PartitionSet> {
        let mut reader = MessageReader::new(self.assignment.get(2..)?, Encoding::NonFlexible);
        let mut partitions = PartitionSet::default();
        for _ in 0..read_array_len(&mut reader)? {
            let name = reader.string("the topic name").ok()?;
            let topic = topics.id(name);
            for _ in 0..read_array_len(&mut reader)? {
                let index = reader.i32("the partition index").ok()?;
                let index = u32::try_from(index).ok()?;
                if let Some(topic) = topic {
                    partitions.insert(topic, index);
                }
            }
        }
        Some(partitions)
    }
}

/// Reads the length of an array. Returns `None` if the array is null or its length is malformed.
fn read_array_len(reader: &mut MessageReader<'_>) -> Option<u32> {
    reader.array_len("the array length").ok().flatten()
}

/// Converts a stored timeout. A negative one becomes zero.
fn timeout_from_millis(millis: i32) -> Duration {
    Duration::from_millis(u64::try_from(millis).unwrap_or(0))
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_i32(bytes.len(), out);
    out.extend_from_slice(bytes);
}

fn put_nullable_string(text: Option<&str>, out: &mut Vec<u8>) {
    match text {
        Some(text) => put_non_flexible_string(text, out),
        None => out.extend((-1_i16).to_be_bytes()),
    }
}

fn put_i32(value: impl TryInto<i32>, out: &mut Vec<u8>) {
    out.extend(value.try_into().unwrap_or(i32::MAX).to_be_bytes());
}
