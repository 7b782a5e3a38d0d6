//! Binary encoding of controller events.
//!
//! Integers are big-endian. The number before a field is its size in bytes. A `string` is a 2-byte length followed by
//! UTF-8. In the list of payloads, the first number of each row is the kind.
//!
//! ```text
//!  byte  0  1  version: 0
//!        1  1  kind
//!        2  .. payload, depending on the kind
//!
//!  0 Formatted              string cluster id
//!  1 TopicCreated           string name, 16 topic id, 1 imported (0 or 1), config
//!  2 PartitionsAdded        16 topic id, 4 new partition count
//!  3 ConfigChanged          16 topic id, config
//!  4 TopicDeleted           16 topic id
//!  5 DeletionCompleted      16 topic id
//!  6 ProducerIdsAllocated   8 first unallocated producer id
//!  70 Tier                  see `bucket`
//!  80 SettingChanged        string key, 1 has a value (0 or 1), string value if it has one
//!
//!  Only in a cluster:
//!  16 ClusterEnabled        16 metadata log id
//!  17 NodeRegistered        registration, 8 node epoch
//!  18 NodeStatusChanged     4 node id, 1 status (0 fenced, 1 active, 2 shut down)
//!  19 PartitionsChanged     16 topic id, 4 count; for each: 4 index, partition
//!  20 RegistrationStored    4 node id
//!  50 NodeCordoned          4 node id, 1 cordoned (0 or 1)
//!  51 NodeUnregistered      4 node id, 16 directory id
//!  60 LossReportChanged     16 topic id, 4 index, 4 acknowledged epoch, 8 first offset, 8 end offset
//!                           (each of the last three is -1 if absent)
//!  61 LossReportChanged     the same, followed by 4 leader epoch in which a follower detected the loss
//!
//!  registration   4  node id
//!                 16 incarnation id
//!                 16 directory id
//!                 1  1 if a string with the rack follows, otherwise 0
//!                 1  flags: 1 client only, 2 has a client address, 4 has a peer address
//!                 8  session timeout in nanoseconds
//!                 .. string host, 2 port, if it has a client address
//!                 .. string peer address, if it has one
//!
//!  partition   4  leader epoch
//!              4  partition epoch
//!              4  epoch of the latest unclean election, or -1
//!              4  last known leader, which is the leader unless the ISR is empty
//!              4  replica count; for each: 4 node id, 1 state (0 out of sync, 1 in sync, 2 eligible, 3 offline;
//!                 plus 4 if it may have lost data (untrusted), or 12 if it also shows signs of that (suspect))
//!              .. reassignment, if the highest bit of the replica count is set
//!
//!  reassignment   8  throttle in bytes per second, or 0
//!                 4  target replica count; for each: 4 node id
//!                 4  added replica count; for each: 4 node id, 8 image version
//!
//!  config   4  partition count
//!           4  replication factor, or 0 for the default
//!           2  setting count
//!           .. for each setting: string name, string value
//! ```
//!
//! Settings are stored as text under their Kafka names, so adding one does not change the layout. An unknown setting is
//! rejected, because ignoring it could change how records are retained.
//!
//! Decoding validates names, ids, the partition count and the replication factor. The rest of the configuration is
//! validated when partitions are opened, so a release with stricter checks can still read older events.

use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::arrays::{put_count, read_array};
use super::names::{check_allowed_topic_name, check_cluster_id, check_topic_id};
use super::{Event, LossReport, NodeStatus, PartitionImage, Reassignment, Registration, SettingChange};
use crate::config::TopicConfig;
use crate::error::{Error, TierProblem};
use crate::types::{LeaderEpoch, NodeId, Offset, PartitionState, ProducerId, TopicId};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::field_reader::{FieldReader, put_string};

type DecodeResult<T> = Result<T, String>;

const VERSION: u8 = 0;
const FORMATTED: u8 = 0;
const TOPIC_CREATED: u8 = 1;
const PARTITIONS_ADDED: u8 = 2;
const CONFIG_CHANGED: u8 = 3;
const TOPIC_DELETED: u8 = 4;
const DELETION_COMPLETED: u8 = 5;
const PRODUCER_IDS_ALLOCATED: u8 = 6;
const CLUSTER_ENABLED: u8 = 16;
const NODE_REGISTERED: u8 = 17;
const NODE_STATUS_CHANGED: u8 = 18;
const PARTITIONS_CHANGED: u8 = 19;
const REGISTRATION_STORED: u8 = 20;
const NODE_CORDONED: u8 = 50;
const NODE_UNREGISTERED: u8 = 51;
const LOSS_REPORT_CHANGED: u8 = 60;
const LOSS_DETECTED: u8 = 61;
const TIER: u8 = 70;
const SETTING_CHANGED: u8 = 80;

/// The reason why a build without the feature `tiering` cannot decode the metadata of a tiered log.
const NEEDS_TIERING: &str = "the log uses tiered storage, but this build lacks the feature `tiering`";

const CLIENT_ONLY: u8 = 1;
const HAS_CLIENT_ADDRESS: u8 = 2;
const HAS_PEER_ADDRESS: u8 = 4;

const OUT_OF_SYNC: u8 = 0;
const IN_SYNC: u8 = 1;
const ELIGIBLE: u8 = 2;
const OFFLINE: u8 = 3;
/// The bits that are added to the state of an untrusted replica, and to that of a suspect one.
const UNTRUSTED: u8 = 4;
const SUSPECT: u8 = 8;
/// The bit that is set in a partition's encoded replica count if a reassignment follows the replicas.
const HAS_REASSIGNMENT: u32 = 1 << 31;

/// Returns the size of an [`Event::PartitionsChanged`] in a log entry, including its 4-byte length. Assumes that none
/// of the partitions is being reassigned.
pub(super) fn partitions_changed_bytes(partitions: u32, replication_factor: u32) -> u64 {
    // The header has 26 bytes: length, version, kind, topic id and count. See the module docs for the other sizes.
    let bytes_per_partition = 24 + 5 * u64::from(replication_factor);
    26 + u64::from(partitions) * bytes_per_partition
}

/// Returns the size of one partition in an [`Event::PartitionsChanged`].
pub(super) fn partition_bytes(partition: &PartitionImage) -> u64 {
    // See the module docs for the sizes.
    let mut bytes = 24 + 5 * partition.state.replicas.len();
    if let Some(reassignment) = &partition.reassignment {
        bytes += 16 + 4 * reassignment.target.len() + 12 * reassignment.added.len();
    }
    bytes as u64
}

/// Returns the size of `config` in an event or a snapshot.
pub(super) fn config_bytes(config: &TopicConfig) -> u64 {
    let mut bytes = Vec::new();
    put_config(config, &mut bytes);
    bytes.len() as u64
}

pub(super) fn encode(event: &Event, into: &mut Vec<u8>) {
    into.push(VERSION);
    match event {
        Event::Formatted { cluster_id } => {
            into.push(FORMATTED);
            put_string(cluster_id, into);
        }
        Event::TopicCreated { name, id, config, imported } => {
            into.push(TOPIC_CREATED);
            put_string(name, into);
            into.extend_from_slice(&id.0);
            into.push(u8::from(*imported));
            put_config(config, into);
        }
        Event::PartitionsAdded { id, total } => {
            put_kind_and_id(PARTITIONS_ADDED, *id, into);
            into.extend_from_slice(&total.to_be_bytes());
        }
        Event::ConfigChanged { id, config } => {
            put_kind_and_id(CONFIG_CHANGED, *id, into);
            put_config(config, into);
        }
        Event::TopicDeleted { id } => put_kind_and_id(TOPIC_DELETED, *id, into),
        Event::DeletionCompleted { id } => put_kind_and_id(DELETION_COMPLETED, *id, into),
        Event::ProducerIdsAllocated { next } => {
            into.push(PRODUCER_IDS_ALLOCATED);
            into.extend_from_slice(&next.0.to_be_bytes());
        }
        Event::Tier(event) => {
            into.push(TIER);
            super::bucket::encode(event, into);
        }
        Event::SettingChanged(SettingChange { key, value }) => {
            into.push(SETTING_CHANGED);
            put_string(key, into);
            put_optional_string(value.as_deref(), into);
        }
        Event::ClusterEnabled { log_id } => {
            into.push(CLUSTER_ENABLED);
            into.extend_from_slice(log_id);
        }
        Event::NodeRegistered { registration, epoch } => {
            into.push(NODE_REGISTERED);
            put_registration(registration, into);
            into.extend_from_slice(&epoch.to_be_bytes());
        }
        Event::RegistrationStored { node } => {
            into.push(REGISTRATION_STORED);
            into.extend_from_slice(&node.0.to_be_bytes());
        }
        Event::NodeCordoned { node, is_cordoned } => {
            into.push(NODE_CORDONED);
            into.extend_from_slice(&node.0.to_be_bytes());
            into.push(u8::from(*is_cordoned));
        }
        Event::NodeUnregistered { node, directory_id } => {
            into.push(NODE_UNREGISTERED);
            into.extend_from_slice(&node.0.to_be_bytes());
            into.extend_from_slice(directory_id);
        }
        Event::NodeStatusChanged { node, status } => {
            into.push(NODE_STATUS_CHANGED);
            into.extend_from_slice(&node.0.to_be_bytes());
            into.push(*status as u8);
        }
        Event::LossReportChanged { id, index, report } => {
            let kind = if report.detected_epoch.is_some() { LOSS_DETECTED } else { LOSS_REPORT_CHANGED };
            put_kind_and_id(kind, *id, into);
            into.extend_from_slice(&index.to_be_bytes());
            put_optional_epoch(report.acknowledged_epoch, into);
            put_optional_offset(report.first_offset, into);
            put_optional_offset(report.end_offset, into);
            if let Some(epoch) = report.detected_epoch {
                into.extend_from_slice(&epoch.0.to_be_bytes());
            }
        }
        Event::PartitionsChanged { id, partitions } => {
            put_kind_and_id(PARTITIONS_CHANGED, *id, into);
            put_count(partitions.len(), into);
            for (index, partition) in partitions {
                into.extend_from_slice(&index.to_be_bytes());
                put_partition(partition, into);
            }
        }
    }
}

pub(super) fn decode(bytes: &[u8]) -> DecodeResult<Event> {
    let mut reader = FieldReader::new(bytes);
    let version = reader.u8("the version")?;
    if version != VERSION {
        return Err(format!("unsupported event version {version}: expected {VERSION}"));
    }
    let event = decode_body(&mut reader)?;
    reader.finish()?;
    Ok(event)
}

/// Returns the error to report if decoding has failed for `reason` only because this build lacks a feature.
pub(crate) fn missing_feature_error(directory: &Path, reason: &str) -> Option<Error> {
    if reason != NEEDS_TIERING {
        return None;
    }
    let detail = "the log uses tiered storage".to_owned();
    Some(Error::Tier { location: directory.display().to_string(), problem: TierProblem::FeatureDisabled, detail })
}

fn decode_body(reader: &mut FieldReader<'_>) -> DecodeResult<Event> {
    match reader.u8("the kind")? {
        FORMATTED => Ok(Event::Formatted { cluster_id: read_cluster_id(reader)? }),
        TOPIC_CREATED => Ok(Event::TopicCreated {
            name: read_topic_name(reader)?,
            id: read_topic_id(reader)?,
            imported: reader.flag("the imported flag")?,
            config: read_config(reader)?,
        }),
        PARTITIONS_ADDED => {
            Ok(Event::PartitionsAdded { id: read_topic_id(reader)?, total: read_partition_count(reader)? })
        }
        CONFIG_CHANGED => Ok(Event::ConfigChanged { id: read_topic_id(reader)?, config: read_config(reader)? }),
        TOPIC_DELETED => Ok(Event::TopicDeleted { id: read_topic_id(reader)? }),
        DELETION_COMPLETED => Ok(Event::DeletionCompleted { id: read_topic_id(reader)? }),
        PRODUCER_IDS_ALLOCATED => Ok(Event::ProducerIdsAllocated { next: read_producer_id(reader)? }),
        SETTING_CHANGED => Ok(Event::SettingChanged(SettingChange {
            key: reader.string("the setting key")?.to_owned(),
            value: read_optional_string(reader, "the setting value")?,
        })),
        CLUSTER_ENABLED => Ok(Event::ClusterEnabled { log_id: reader.array("the metadata log id")? }),
        NODE_REGISTERED => {
            Ok(Event::NodeRegistered { registration: read_registration(reader)?, epoch: reader.u64("the node epoch")? })
        }
        REGISTRATION_STORED => Ok(Event::RegistrationStored { node: NodeId(reader.u32("the node id")?) }),
        NODE_CORDONED => Ok(Event::NodeCordoned {
            node: NodeId(reader.u32("the node id")?),
            is_cordoned: reader.flag("the cordoned flag")?,
        }),
        NODE_UNREGISTERED => Ok(Event::NodeUnregistered {
            node: NodeId(reader.u32("the node id")?),
            directory_id: reader.array("the directory id")?,
        }),
        NODE_STATUS_CHANGED => {
            let node = NodeId(reader.u32("the node id")?);
            let status = decode_node_status(reader.u8("the node status")?)?;
            Ok(Event::NodeStatusChanged { node, status })
        }
        kind @ (LOSS_REPORT_CHANGED | LOSS_DETECTED) => Ok(Event::LossReportChanged {
            id: read_topic_id(reader)?,
            index: reader.u32("the partition index")?,
            report: read_loss_report(reader, kind)?,
        }),
        PARTITIONS_CHANGED => Ok(Event::PartitionsChanged {
            id: read_topic_id(reader)?,
            partitions: read_array(reader, "the partition count", read_indexed_partition)?,
        }),
        #[cfg(feature = "tiering")]
        TIER => super::bucket::decode(reader).map(Event::Tier),
        #[cfg(not(feature = "tiering"))]
        TIER => Err(NEEDS_TIERING.to_owned()),
        other => Err(format!("unknown event kind {other}")),
    }
}

fn read_indexed_partition(reader: &mut FieldReader<'_>) -> DecodeResult<(u32, PartitionImage)> {
    let index = reader.u32("the partition index")?;
    let partition = read_partition(reader)?;
    Ok((index, partition))
}

fn read_loss_report(reader: &mut FieldReader<'_>, kind: u8) -> DecodeResult<LossReport> {
    let mut report = LossReport {
        acknowledged_epoch: LeaderEpoch::from_i32(reader.i32("the acknowledged epoch")?),
        first_offset: Offset::from_i64(reader.i64("the first lost offset")?),
        end_offset: Offset::from_i64(reader.i64("the end of the lost offsets")?),
        detected_epoch: None,
    };
    if kind == LOSS_DETECTED {
        report.detected_epoch = LeaderEpoch::from_i32(reader.i32("the epoch of the detected loss")?);
    }
    Ok(report)
}

fn put_kind_and_id(kind: u8, id: TopicId, into: &mut Vec<u8>) {
    into.push(kind);
    into.extend_from_slice(&id.0);
}

fn put_optional_string(text: Option<&str>, into: &mut Vec<u8>) {
    into.push(u8::from(text.is_some()));
    if let Some(text) = text {
        put_string(text, into);
    }
}

fn read_optional_string(reader: &mut FieldReader<'_>, field: &str) -> DecodeResult<Option<String>> {
    let is_present = reader.flag(field)?;
    if is_present { Ok(Some(reader.string(field)?.to_owned())) } else { Ok(None) }
}

fn put_optional_epoch(epoch: Option<LeaderEpoch>, into: &mut Vec<u8>) {
    let value = epoch.map_or(-1, |epoch| epoch.0);
    into.extend_from_slice(&value.to_be_bytes());
}

fn put_optional_offset(offset: Option<Offset>, into: &mut Vec<u8>) {
    let value = offset.map_or(-1, Offset::to_i64);
    into.extend_from_slice(&value.to_be_bytes());
}

pub(super) fn put_config(config: &TopicConfig, into: &mut Vec<u8>) {
    let stored = config.to_stored();
    for count in [Some(stored.partitions), stored.replication_factor, stored.min_insync_replicas] {
        into.extend_from_slice(&count.unwrap_or(0).to_be_bytes());
    }
    for settings in [stored.defaults, stored.overrides] {
        let setting_count = u16::try_from(settings.len()).unwrap_or(u16::MAX);
        into.extend_from_slice(&setting_count.to_be_bytes());
        for (name, value) in settings {
            put_string(&name, into);
            put_string(&value, into);
        }
    }
}

pub(super) fn read_config(reader: &mut FieldReader<'_>) -> DecodeResult<TopicConfig> {
    let mut stored = crate::config::StoredTopicConfig {
        partitions: reader.u32("the partition count")?,
        replication_factor: Some(reader.u32("the replication factor")?).filter(|count| *count > 0),
        min_insync_replicas: Some(reader.u32("the minimum ISR size")?).filter(|count| *count > 0),
        ..Default::default()
    };
    for settings in [&mut stored.defaults, &mut stored.overrides] {
        for _ in 0..reader.u16("the setting count")? {
            let name = reader.string("the setting name")?;
            let value = reader.string("the setting value")?;
            settings.push((name.to_owned(), value.to_owned()));
        }
    }
    let config = TopicConfig::from_stored(stored).map_err(|error| error.to_string())?;
    if config.tiering.is_enabled && !cfg!(feature = "tiering") {
        return Err(NEEDS_TIERING.to_owned());
    }
    Ok(config)
}

pub(super) fn read_partition_count(reader: &mut FieldReader<'_>) -> DecodeResult<u32> {
    let partitions = reader.u32("the partition count")?;
    check_counts(&TopicConfig::new().partitions(partitions))?;
    Ok(partitions)
}

fn check_counts(config: &TopicConfig) -> DecodeResult<()> {
    config.validate_counts().map_err(|(setting, reason)| format!("setting {setting}: {reason}"))
}

pub(super) fn read_cluster_id(reader: &mut FieldReader<'_>) -> DecodeResult<String> {
    let cluster_id = reader.string("the cluster id")?;
    check_cluster_id(cluster_id).map_err(|reason| format!("invalid cluster id {cluster_id:?}: {reason}"))?;
    Ok(cluster_id.to_owned())
}

pub(super) fn read_topic_name(reader: &mut FieldReader<'_>) -> DecodeResult<String> {
    let name = reader.string("the topic name")?;
    check_allowed_topic_name(name).map_err(|reason| format!("invalid topic name {name:?}: {reason}"))?;
    Ok(name.to_owned())
}

pub(super) fn read_topic_id(reader: &mut FieldReader<'_>) -> DecodeResult<TopicId> {
    let id = TopicId(reader.array("the topic id")?);
    check_topic_id(id).map_err(str::to_owned)?;
    Ok(id)
}

pub(super) fn read_producer_id(reader: &mut FieldReader<'_>) -> DecodeResult<ProducerId> {
    let id = reader.i64("the next producer id")?;
    if id < 0 {
        return Err(format!("invalid next producer id {id}"));
    }
    Ok(ProducerId(id))
}

pub(super) fn put_registration(registration: &Registration, into: &mut Vec<u8>) {
    into.extend_from_slice(&registration.id.0.to_be_bytes());
    into.extend_from_slice(&registration.incarnation_id);
    into.extend_from_slice(&registration.directory_id);
    put_optional_string(registration.rack.as_deref(), into);
    let mut flags = 0;
    if registration.client_only {
        flags |= CLIENT_ONLY;
    }
    if registration.client_address.is_some() {
        flags |= HAS_CLIENT_ADDRESS;
    }
    if registration.peer_address.is_some() {
        flags |= HAS_PEER_ADDRESS;
    }
    into.push(flags);
    let timeout_nanos = u64::try_from(registration.session_timeout.as_nanos()).unwrap_or(u64::MAX);
    into.extend_from_slice(&timeout_nanos.to_be_bytes());
    if let Some((host, port)) = &registration.client_address {
        put_string(host, into);
        into.extend_from_slice(&port.to_be_bytes());
    }
    if let Some(address) = &registration.peer_address {
        put_string(address, into);
    }
}

pub(super) fn read_registration(reader: &mut FieldReader<'_>) -> DecodeResult<Registration> {
    let id = NodeId(reader.u32("the node id")?);
    let incarnation_id = reader.array("the incarnation id")?;
    let directory_id = reader.array("the directory id")?;
    let rack = read_optional_string(reader, "the rack")?;
    let flags = reader.u8("the registration flags")?;
    if flags & !(CLIENT_ONLY | HAS_CLIENT_ADDRESS | HAS_PEER_ADDRESS) != 0 {
        return Err(format!("unknown registration flags {flags}"));
    }
    let session_timeout = Duration::from_nanos(reader.u64("the session timeout")?);
    let has_client_address = flags & HAS_CLIENT_ADDRESS != 0;
    let client_address = if has_client_address {
        let host = reader.string("the host")?.to_owned();
        let port = reader.u16("the port")?;
        Some((host, port))
    } else {
        None
    };
    let has_peer_address = flags & HAS_PEER_ADDRESS != 0;
    let peer_address = if has_peer_address { Some(reader.string("the peer address")?.to_owned()) } else { None };
    let client_only = flags & CLIENT_ONLY != 0;
    Ok(Registration {
        id,
        incarnation_id,
        directory_id,
        rack,
        client_only,
        session_timeout,
        client_address,
        peer_address,
    })
}

pub(super) fn decode_node_status(code: u8) -> DecodeResult<NodeStatus> {
    for status in [NodeStatus::Fenced, NodeStatus::Active, NodeStatus::ShutDown] {
        if status as u8 == code {
            return Ok(status);
        }
    }
    Err(format!("unknown node status {code}"))
}

pub(super) fn put_partition(partition: &PartitionImage, into: &mut Vec<u8>) {
    let state = &partition.state;
    into.extend_from_slice(&state.leader_epoch.0.to_be_bytes());
    into.extend_from_slice(&state.partition_epoch.to_be_bytes());
    put_optional_epoch(partition.unclean_leader_epoch, into);
    into.extend_from_slice(&partition.last_known_leader.0.to_be_bytes());
    let flag = if partition.reassignment.is_some() { HAS_REASSIGNMENT } else { 0 };
    put_count(state.replicas.len() | flag as usize, into);
    for node in &state.replicas {
        into.extend_from_slice(&node.0.to_be_bytes());
        into.push(encode_replica_state(partition, *node));
    }
    if let Some(reassignment) = &partition.reassignment {
        put_reassignment(reassignment, into);
    }
}

fn encode_replica_state(partition: &PartitionImage, node: NodeId) -> u8 {
    let mut code = if partition.state.isr.contains(&node) {
        IN_SYNC
    } else if partition.state.eligible_leaders.contains(&node) {
        ELIGIBLE
    } else if partition.offline_replicas.contains(&node) {
        OFFLINE
    } else {
        OUT_OF_SYNC
    };
    if partition.untrusted_replicas.contains(&node) {
        code |= UNTRUSTED;
    }
    if partition.suspect_replicas.contains(&node) {
        code |= SUSPECT;
    }
    code
}

fn put_reassignment(reassignment: &Reassignment, into: &mut Vec<u8>) {
    let throttle = reassignment.throttle.map_or(0, NonZeroU64::get);
    into.extend_from_slice(&throttle.to_be_bytes());
    put_count(reassignment.target.len(), into);
    for node in &reassignment.target {
        into.extend_from_slice(&node.0.to_be_bytes());
    }
    put_count(reassignment.added.len(), into);
    for (node, version) in &reassignment.added {
        into.extend_from_slice(&node.0.to_be_bytes());
        into.extend_from_slice(&version.to_be_bytes());
    }
}

fn read_reassignment(reader: &mut FieldReader<'_>, replicas: &[NodeId]) -> DecodeResult<Arc<Reassignment>> {
    let throttle = NonZeroU64::new(reader.u64("the throttle")?);
    let target = read_array(reader, "the target replica count", read_replica_id)?;
    let mut added = SortedMap::new();
    let added_count = reader.u32("the added replica count")?;
    for _ in 0..added_count {
        let node = read_replica_id(reader)?;
        let version = reader.u64("the image version")?;
        added.insert(node, version);
    }

    let distinct_targets: SortedSet<_> = target.iter().collect();
    let all_replicas: SortedSet<_> = replicas.iter().collect();
    let has_duplicates = distinct_targets.len() < target.len();
    if target.is_empty() || has_duplicates || !distinct_targets.is_subset(&all_replicas) {
        return Err("the target of a reassignment must be a non-empty subset of the replicas".to_owned());
    }
    let original_count = replicas.len().saturating_sub(added.len());
    let after_originals = replicas.iter().skip(original_count);
    if original_count == 0 || !added.keys().eq(after_originals) {
        return Err("the added replicas must follow the original ones".to_owned());
    }
    Ok(Arc::new(Reassignment { target, added, throttle }))
}

fn read_replica_id(reader: &mut FieldReader<'_>) -> DecodeResult<NodeId> {
    reader.u32("the replica id").map(NodeId)
}

pub(super) fn read_partition(reader: &mut FieldReader<'_>) -> DecodeResult<PartitionImage> {
    let leader_epoch = LeaderEpoch::from_i32(reader.i32("the leader epoch")?).ok_or("the leader epoch is negative")?;
    let partition_epoch = reader.u32("the partition epoch")?;
    let unclean_leader_epoch = LeaderEpoch::from_i32(reader.i32("the unclean leader epoch")?);
    let last_known_leader = NodeId(reader.u32("the last known leader")?);
    let count_and_flag = reader.u32("the replica count")?;
    let replica_count = count_and_flag & !HAS_REASSIGNMENT;
    let has_reassignment = count_and_flag & HAS_REASSIGNMENT != 0;

    let mut replicas = Vec::new();
    let mut isr = Vec::new();
    let mut eligible_leaders = Vec::new();
    let mut offline_replicas = Vec::new();
    let mut untrusted_replicas = Vec::new();
    let mut suspect_replicas = Vec::new();
    let mut seen = SortedSet::new();
    for _ in 0..replica_count {
        let node = read_replica_id(reader)?;
        let is_first_occurrence = seen.insert(node);
        if !is_first_occurrence {
            return Err(format!("duplicate replica {node}"));
        }
        replicas.push(node);

        let code = reader.u8("the replica state")?;
        let is_untrusted = code & UNTRUSTED != 0;
        let is_suspect = code & SUSPECT != 0;
        if is_suspect && !is_untrusted {
            return Err(format!("unknown replica state {code}"));
        }
        match code & !(UNTRUSTED | SUSPECT) {
            IN_SYNC if !is_untrusted => isr.push(node),
            ELIGIBLE if !is_untrusted => eligible_leaders.push(node),
            OUT_OF_SYNC => {}
            OFFLINE => offline_replicas.push(node),
            _ => return Err(format!("unknown replica state {code}")),
        }
        if is_untrusted {
            untrusted_replicas.push(node);
        }
        if is_suspect {
            suspect_replicas.push(node);
        }
    }
    // If all replicas may have lost data, a snapshot from an older version names only the last known leader. Mark that
    // replica as untrusted and suspect, so that an election has a candidate.
    if isr.is_empty() && eligible_leaders.is_empty() && untrusted_replicas.is_empty() {
        untrusted_replicas.push(last_known_leader);
        suspect_replicas.push(last_known_leader);
    }
    let possible_leaders = if isr.is_empty() { &replicas } else { &isr };
    if !possible_leaders.contains(&last_known_leader) {
        return Err(format!("invalid last known leader {last_known_leader}"));
    }
    let leader = if isr.is_empty() { None } else { Some(last_known_leader) };
    let reassignment = if has_reassignment { Some(read_reassignment(reader, &replicas)?) } else { None };
    let state = PartitionState { replicas, isr, eligible_leaders, leader, leader_epoch, partition_epoch };
    Ok(PartitionImage {
        state,
        last_known_leader,
        untrusted_replicas,
        suspect_replicas,
        offline_replicas,
        unclean_leader_epoch,
        reassignment,
    })
}
