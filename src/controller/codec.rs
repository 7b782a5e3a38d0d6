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
//!                 1  flags: 1 client only, 2 has a client address
//!                 8  session timeout in nanoseconds
//!                 .. string host, 2 port, if it has a client address
//!
//!  partition   4  leader epoch
//!              4  partition epoch
//!              4  epoch of the latest unclean election, or -1
//!              4  last known leader, which is the leader unless the ISR is empty
//!              4  replica count; for each: 4 node id, 1 state (0 out of sync, 1 in sync, 2 eligible, 3 offline;
//!                 plus 4 if untrusted, or plus 12 if also suspect)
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

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use super::names::{check_allowed_topic_name, check_cluster_id, check_topic_id};
use super::{Event, LossReport, NodeStatus, PartitionImage, Reassignment, Registration};
use crate::config::TopicConfig;
use crate::state_machine::field_reader::{FieldReader, put_string};
use crate::types::{LeaderEpoch, NodeId, Offset, PartitionState, ProducerId, TopicId};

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

const CLIENT_ONLY: u8 = 1;
const HAS_CLIENT_ADDRESS: u8 = 2;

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
    26 + u64::from(partitions) * (24 + 5 * u64::from(replication_factor))
}

/// Returns the size of one partition in an [`Event::PartitionsChanged`].
pub(super) fn partition_bytes(partition: &PartitionImage) -> u64 {
    let size = |reassignment: &Reassignment| 16 + 4 * reassignment.target.len() + 12 * reassignment.added.len();
    (24 + 5 * partition.state.replicas.len() + partition.reassignment.as_deref().map_or(0, size)) as u64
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
            into.extend_from_slice(&report.acknowledged_epoch.map_or(-1, |epoch| epoch.0).to_be_bytes());
            for offset in [report.first_offset, report.end_offset] {
                into.extend_from_slice(&offset.map_or(-1, Offset::to_i64).to_be_bytes());
            }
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
    match reader.u8("the version")? {
        VERSION => {}
        other => return Err(format!("unsupported event version {other}: expected {VERSION}")),
    }
    let event = decode_body(&mut reader)?;
    reader.finish().map(|()| event)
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
            Ok(Event::NodeStatusChanged { node, status: decode_node_status(reader.u8("the node status")?)? })
        }
        kind @ (LOSS_REPORT_CHANGED | LOSS_DETECTED) => Ok(Event::LossReportChanged {
            id: read_topic_id(reader)?,
            index: reader.u32("the partition index")?,
            report: read_loss_report(reader, kind)?,
        }),
        PARTITIONS_CHANGED => Ok(Event::PartitionsChanged {
            id: read_topic_id(reader)?,
            partitions: read_array(reader, "the partition count", |reader| {
                Ok((reader.u32("the partition index")?, read_partition(reader)?))
            })?,
        }),
        other => Err(format!("unknown event kind {other}")),
    }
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

pub(super) fn put_config(config: &TopicConfig, into: &mut Vec<u8>) {
    let settings = config.settings();
    into.extend_from_slice(&config.partitions.to_be_bytes());
    into.extend_from_slice(&config.replication_factor.unwrap_or(0).to_be_bytes());
    into.extend_from_slice(&u16::try_from(settings.len()).unwrap_or(u16::MAX).to_be_bytes());
    for (name, value) in settings {
        put_string(name, into);
        put_string(&value, into);
    }
}

pub(super) fn read_config(reader: &mut FieldReader<'_>) -> DecodeResult<TopicConfig> {
    let mut config = TopicConfig::new().partitions(reader.u32("the partition count")?);
    config.replication_factor = Some(reader.u32("the replication factor")?).filter(|factor| *factor > 0);
    for _ in 0..reader.u16("the setting count")? {
        let name = reader.string("the setting name")?;
        config.apply(name, reader.string("the setting value")?).map_err(|error| error.to_string())?;
    }
    match config.validate_counts() {
        Ok(()) => Ok(config),
        Err((setting, reason)) => Err(format!("setting {setting}: {reason}")),
    }
}

pub(super) fn read_partition_count(reader: &mut FieldReader<'_>) -> DecodeResult<u32> {
    let partitions = reader.u32("the partition count")?;
    match TopicConfig::new().partitions(partitions).validate_counts() {
        Ok(()) => Ok(partitions),
        Err((setting, reason)) => Err(format!("setting {setting}: {reason}")),
    }
}

pub(super) fn read_cluster_id(reader: &mut FieldReader<'_>) -> DecodeResult<String> {
    let cluster_id = reader.string("the cluster id")?;
    check_cluster_id(cluster_id)
        .map(|()| cluster_id.to_owned())
        .map_err(|reason| format!("invalid cluster id {cluster_id:?}: {reason}"))
}

pub(super) fn read_topic_name(reader: &mut FieldReader<'_>) -> DecodeResult<String> {
    let name = reader.string("the topic name")?;
    check_allowed_topic_name(name)
        .map(|()| name.to_owned())
        .map_err(|reason| format!("invalid topic name {name:?}: {reason}"))
}

pub(super) fn read_topic_id(reader: &mut FieldReader<'_>) -> DecodeResult<TopicId> {
    let id = reader.array("the topic id").map(TopicId)?;
    check_topic_id(id).map(|()| id).map_err(str::to_owned)
}

pub(super) fn read_producer_id(reader: &mut FieldReader<'_>) -> DecodeResult<ProducerId> {
    match reader.i64("the next producer id")? {
        id @ 0.. => Ok(ProducerId(id)),
        other => Err(format!("invalid next producer id {other}")),
    }
}

pub(super) fn put_count(count: usize, into: &mut Vec<u8>) {
    into.extend_from_slice(&u32::try_from(count).unwrap_or(u32::MAX).to_be_bytes());
}

/// Reads a count and that many elements. Each element consumes input, so the input size bounds the allocation.
pub(super) fn read_array<T>(
    reader: &mut FieldReader<'_>,
    count_field: &str,
    read_element: fn(&mut FieldReader<'_>) -> DecodeResult<T>,
) -> DecodeResult<Vec<T>> {
    let count = reader.u32(count_field)?;
    (0..count).map(|_| read_element(reader)).collect()
}

pub(super) fn put_registration(registration: &Registration, into: &mut Vec<u8>) {
    into.extend_from_slice(&registration.id.0.to_be_bytes());
    into.extend_from_slice(&registration.incarnation_id);
    into.extend_from_slice(&registration.directory_id);
    into.push(u8::from(registration.rack.is_some()));
    if let Some(rack) = &registration.rack {
        put_string(rack, into);
    }
    let flag = |is_set, bit| if is_set { bit } else { 0 };
    into.push(
        flag(registration.client_only, CLIENT_ONLY) | flag(registration.client_address.is_some(), HAS_CLIENT_ADDRESS),
    );
    into.extend_from_slice(&u64::try_from(registration.session_timeout.as_nanos()).unwrap_or(u64::MAX).to_be_bytes());
    if let Some((host, port)) = &registration.client_address {
        put_string(host, into);
        into.extend_from_slice(&port.to_be_bytes());
    }
}

pub(super) fn read_registration(reader: &mut FieldReader<'_>) -> DecodeResult<Registration> {
    let id = NodeId(reader.u32("the node id")?);
    let (incarnation_id, directory_id) = (reader.array("the incarnation id")?, reader.array("the directory id")?);
    let rack = reader.flag("the rack flag")?.then(|| reader.string("the rack").map(str::to_owned)).transpose()?;
    let flags = reader.u8("the registration flags")?;
    if flags & !(CLIENT_ONLY | HAS_CLIENT_ADDRESS) != 0 {
        return Err(format!("unknown registration flags {flags}"));
    }
    let session_timeout = Duration::from_nanos(reader.u64("the session timeout")?);
    let client_address = match flags & HAS_CLIENT_ADDRESS {
        0 => None,
        _ => Some((reader.string("the host")?.to_owned(), reader.u16("the port")?)),
    };
    let client_only = flags & CLIENT_ONLY != 0;
    Ok(Registration { id, incarnation_id, directory_id, rack, client_only, session_timeout, client_address })
}

pub(super) fn decode_node_status(code: u8) -> DecodeResult<NodeStatus> {
    let mut statuses = [NodeStatus::Fenced, NodeStatus::Active, NodeStatus::ShutDown].into_iter();
    statuses.find(|status| *status as u8 == code).ok_or_else(|| format!("unknown node status {code}"))
}

pub(super) fn put_partition(partition: &PartitionImage, into: &mut Vec<u8>) {
    let state = &partition.state;
    into.extend_from_slice(&state.leader_epoch.0.to_be_bytes());
    into.extend_from_slice(&state.partition_epoch.to_be_bytes());
    into.extend_from_slice(&partition.unclean_leader_epoch.map_or(-1, |epoch| epoch.0).to_be_bytes());
    into.extend_from_slice(&partition.last_known_leader.0.to_be_bytes());
    let flag = if partition.reassignment.is_some() { HAS_REASSIGNMENT } else { 0 };
    put_count(state.replicas.len() | flag as usize, into);
    let sets = [(IN_SYNC, &state.isr), (ELIGIBLE, &state.eligible_leaders), (OFFLINE, &partition.offline_replicas)];
    for node in &state.replicas {
        into.extend_from_slice(&node.0.to_be_bytes());
        let mut code = sets.iter().find(|(_, members)| members.contains(node)).map_or(OUT_OF_SYNC, |(code, _)| *code);
        if partition.untrusted_replicas.contains(node) {
            code |= UNTRUSTED;
        }
        if partition.suspect_replicas.contains(node) {
            code |= SUSPECT;
        }
        into.push(code);
    }
    if let Some(Reassignment { target, added, throttle }) = partition.reassignment.as_deref() {
        into.extend_from_slice(&throttle.map_or(0, NonZeroU64::get).to_be_bytes());
        put_count(target.len(), into);
        into.extend(target.iter().flat_map(|node| node.0.to_be_bytes()));
        put_count(added.len(), into);
        for (node, version) in added {
            into.extend_from_slice(&node.0.to_be_bytes());
            into.extend_from_slice(&version.to_be_bytes());
        }
    }
}

fn read_reassignment(reader: &mut FieldReader<'_>, replicas: &[NodeId]) -> DecodeResult<Arc<Reassignment>> {
    let throttle = NonZeroU64::new(reader.u64("the throttle")?);
    let target = read_array(reader, "the target replica count", |reader| reader.u32("the replica id").map(NodeId))?;
    let added = BTreeMap::from_iter(read_array(reader, "the added replica count", |reader| {
        Ok((NodeId(reader.u32("the replica id")?), reader.u64("the image version")?))
    })?);
    let mut unused: BTreeSet<_> = replicas.iter().collect();
    if target.is_empty() || !target.iter().all(|node| unused.remove(node)) {
        return Err("the target of a reassignment must be a non-empty subset of the replicas".to_owned());
    }
    if added.len() >= replicas.len() || !added.keys().eq(replicas.iter().skip(replicas.len() - added.len())) {
        return Err("the added replicas must follow the original ones".to_owned());
    }
    Ok(Arc::new(Reassignment { target, added, throttle }))
}

pub(super) fn read_partition(reader: &mut FieldReader<'_>) -> DecodeResult<PartitionImage> {
    let leader_epoch = LeaderEpoch::from_i32(reader.i32("the leader epoch")?).ok_or("the leader epoch is negative")?;
    let partition_epoch = reader.u32("the partition epoch")?;
    let unclean_leader_epoch = LeaderEpoch::from_i32(reader.i32("the unclean leader epoch")?);
    let last_known_leader = NodeId(reader.u32("the last known leader")?);
    let [mut replicas, mut isr, mut eligible_leaders, mut offline_replicas] = [const { Vec::new() }; 4];
    let mut untrusted_replicas = Vec::new();
    let mut suspect_replicas = Vec::new();
    let mut seen = BTreeSet::new();
    let count = reader.u32("the replica count")?;
    for _ in 0..count & !HAS_REASSIGNMENT {
        let node = NodeId(reader.u32("the replica id")?);
        if !seen.insert(node) {
            return Err(format!("duplicate replica {node}"));
        }
        replicas.push(node);
        let code = reader.u8("the replica state")?;
        match (code & !(UNTRUSTED | SUSPECT), code & UNTRUSTED != 0, code & SUSPECT != 0) {
            (IN_SYNC, false, false) => isr.push(node),
            (ELIGIBLE, false, false) => eligible_leaders.push(node),
            (OUT_OF_SYNC, false, false) | (OUT_OF_SYNC, true, _) => {}
            (OFFLINE, false, false) | (OFFLINE, true, _) => offline_replicas.push(node),
            _ => return Err(format!("unknown replica state {code}")),
        }
        if code & UNTRUSTED != 0 {
            untrusted_replicas.push(node);
        }
        if code & SUSPECT != 0 {
            suspect_replicas.push(node);
        }
    }
    // Earlier releases recorded only the last known leader of a partition whose replicas may all have lost data.
    if isr.is_empty() && eligible_leaders.is_empty() && untrusted_replicas.is_empty() {
        untrusted_replicas.push(last_known_leader);
        suspect_replicas.push(last_known_leader);
    }
    let (leader, candidates) = if isr.is_empty() { (None, &replicas) } else { (Some(last_known_leader), &isr) };
    if !candidates.contains(&last_known_leader) {
        return Err(format!("invalid last known leader {last_known_leader}"));
    }
    let reassignment = (count & HAS_REASSIGNMENT != 0).then(|| read_reassignment(reader, &replicas)).transpose()?;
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
