//! The record that stores a classic group (Kafka's `GroupMetadataValue`).
//!
//! A member's metadata and assignment are opaque bytes. If the protocol type is `consumer`, they start, respectively,
//! with a [`ConsumerSubscription`] and a [`ConsumerAssignment`].

use std::time::Duration;

use bytes::Bytes;

use crate::error::Unreadable;
use crate::group::state_machine::{Epoch, PartitionSet, TopicsSnapshot};
use crate::protocol::{Format, decode_prefix, record_structs, round_down_to_millis, split_version, structs};
use crate::types::Timestamp;
use crate::util::collections::SortedSet;

/// The protocol type of consumers and of Kafka Streams.
pub(crate) const CONSUMER_PROTOCOL_TYPE: &str = "consumer";

const WRITTEN_VERSION: i16 = 3;
const FORMAT: Format = Format { versions: 0..=4, flexible_since: Some(4) };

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

record_structs! {
    struct GroupMetadataValue {
        protocol_type: String,
        generation: u32,
        protocol: Option<String>,
        leader: Option<String>,
        timestamp: i64 [versions 2..=4] = -1,
        members: Vec<ClassicMemberRecord>,
    }

    #[derive(PartialEq, Eq)]
    struct ClassicMemberRecord {
        member_id: String,
        instance_id: Option<String> [versions 3..=4],
        client_id: String,
        client_host: String,
        rebalance_timeout: Duration [versions 1..=4],
        session_timeout: Duration,
        /// The member's metadata for the group's protocol.
        metadata: Bytes,
        assignment: Bytes,
    }

    struct ConsumerSubscription {
        version: i16,
        topics: Vec<String>,
    }

    struct ConsumerAssignment {
        version: i16,
        topics: Vec<ConsumerAssignmentTopic>,
    }

    struct ConsumerAssignmentTopic {
        name: String,
        partitions: Vec<u32>,
    }
}

impl ClassicGroupRecord {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut stored = GroupMetadataValue {
            protocol_type: self.protocol_type.clone(),
            generation: self.generation.0,
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            timestamp: Timestamp::to_i64(self.timestamp),
            members: self.members.clone(),
        };
        for member in &mut stored.members {
            member.rebalance_timeout = round_down_to_millis(member.rebalance_timeout);
            member.session_timeout = round_down_to_millis(member.session_timeout);
        }
        FORMAT.encode_record(&stored, WRITTEN_VERSION)
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, Unreadable> {
        let mut stored: GroupMetadataValue = FORMAT.decode_record(value)?;
        let (version, _) = split_version(value)?;
        if version == 0 {
            for member in &mut stored.members {
                member.rebalance_timeout = member.session_timeout;
            }
        }
        Ok(Self {
            protocol_type: stored.protocol_type,
            generation: Epoch(stored.generation),
            protocol: stored.protocol,
            leader: stored.leader,
            timestamp: Timestamp::from_i64(stored.timestamp),
            members: stored.members,
        })
    }
}

impl ClassicMemberRecord {
    /// Parses the topics that a consumer subscribes to. Returns `None` if the metadata is malformed.
    pub(crate) fn subscribed_topics(&self) -> Option<SortedSet<String>> {
        let mut subscription = ConsumerSubscription::default();
        decode_prefix(&mut subscription, 0, /* is_flexible */ false, &mut self.metadata.clone()).ok()?;
        Some(subscription.topics.into_iter().collect())
    }

    /// Parses a consumer's assignment, omitting unknown topics. Returns `None` if it is malformed.
    pub(crate) fn assigned_partitions(&self, topics: &TopicsSnapshot) -> Option<PartitionSet> {
        let mut assignment = ConsumerAssignment::default();
        decode_prefix(&mut assignment, 0, /* is_flexible */ false, &mut self.assignment.clone()).ok()?;
        let mut partitions = PartitionSet::default();
        for topic in &assignment.topics {
            let Some(topic_id) = topics.id(&topic.name) else { continue };
            for index in &topic.partitions {
                partitions.insert(topic_id, *index);
            }
        }
        Some(partitions)
    }
}
