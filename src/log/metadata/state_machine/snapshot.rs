//! Binary encoding of a [`MetadataImage`] snapshot.
//!
//! The content is wrapped in the checksummed frame of `.taffrail` files (see [`framed`]). A standalone log writes
//! version 1 of the format, shown below. The image version in it is the number of events applied. The number before a
//! field is its size in bytes.
//!
//! ```text
//!  8  image version
//!  1  1 if a string with the cluster id follows, otherwise 0
//!  4  topic count; for each, in name order: string name, 16 id, 1 imported (0 or 1), config
//!  4  pending deletion count; for each, in id order: 16 id, string name, 4 partition count
//!  8  first unallocated producer id
//! ```
//!
//! A cluster writes version 2, which has more fields:
//!
//! ```text
//!  after each topic   1  always synced (0 or 1), or 2 if only in partitions with one replica
//!                     .. a `partition` for each of the topic's partitions
//!  at the end         16 metadata log id
//!                     4  node count; for each, in id order: registration, 8 node epoch, 1 status,
//!                        and if the highest bit of the status is set, 8 latest epoch that the node has stored
//!                     4  count of recently deleted topics; for each, oldest first: 16 id
//!                     4  count of recent registrations; for each, oldest first: 8 image version, 16 incarnation id
//!                     .. events that restore cordoned nodes, unregistered nodes, loss reports, tiers and settings;
//!                        for each, until the content ends: 4 length, event
//! ```
//!
//! A standalone log with a bucket or settings writes version 3, which is version 1 followed by such events.
//!
//! Version 0 is also readable. It has no producer id field, which means that no ids were allocated.
//!
//! `string`, `config`, `partition` and `registration` are encoded as in the `codec` module. A topic is *imported* if
//! its partitions were found on disk and it has not been configured since. It is *always synced* if its replicas have
//! always synced records before committing them.

use bytes::Bytes;

use super::arrays::{put_count, read_array};
use super::codec::{
    self, decode_node_status, put_config, put_partition, put_registration, read_cluster_id, read_config,
    read_partition, read_partition_count, read_producer_id, read_registration, read_topic_id, read_topic_name,
};
use super::image::SyncHistory;
use super::{Event, MetadataImage, MetadataPosition, NodeImage, PendingDeletion, SettingChange, TopicImage};
use crate::storage::checkpoint::{ParseError, framed};
use crate::types::{ProducerId, TopicId};
use crate::util::field_reader::{FieldReader, put_string};

type DecodeResult<T> = Result<T, String>;

const VERSION: u16 = 1;
const VERSION_WITHOUT_PRODUCER_IDS: u16 = 0;
const CLUSTER_VERSION: u16 = 2;
const VERSION_WITH_EVENTS: u16 = 3;
/// The bit that is set in a node's encoded status if a stored epoch follows the status. That is the epoch of the latest
/// registration that the node has saved in its directory. It is omitted if it equals the node's current epoch.
const HAS_STORED_EPOCH: u8 = 0x80;

pub(super) fn encode(image: &MetadataImage) -> Vec<u8> {
    let mut content = image.version().to_be_bytes().to_vec();
    content.push(u8::from(image.cluster_id().is_some()));
    if let Some(cluster_id) = image.cluster_id() {
        put_string(cluster_id, &mut content);
    }
    put_count(image.topics().count(), &mut content);
    for topic in image.topics() {
        if image.is_cluster() {
            put_cluster_topic(topic, &mut content);
        } else {
            put_topic(topic, &mut content);
        }
    }
    put_count(image.pending_deletions().len(), &mut content);
    for (id, deletion) in image.pending_deletions() {
        put_pending_deletion(*id, deletion, &mut content);
    }
    content.extend_from_slice(&image.next_producer_id().0.to_be_bytes());

    let mut version = VERSION;
    if let Some(log_id) = image.log_id() {
        version = CLUSTER_VERSION;
        put_cluster_fields(image, log_id, &mut content);
    }
    let events_start = content.len();
    for event in image.tier_events() {
        put_event(&event, &mut content);
    }
    for (key, value) in image.settings().entries() {
        let change = SettingChange { key: key.clone(), value: Some(value.clone()) };
        put_event(&Event::SettingChanged(change), &mut content);
    }
    if !image.is_cluster() && content.len() > events_start {
        version = VERSION_WITH_EVENTS;
    }
    framed::frame(version, &content)
}

/// Appends the fields at the end of a cluster's snapshot.
fn put_cluster_fields(image: &MetadataImage, log_id: [u8; 16], into: &mut Vec<u8>) {
    into.extend_from_slice(&log_id);
    put_count(image.nodes().count(), into);
    for node in image.nodes() {
        put_node(node, into);
    }
    put_count(image.recently_deleted().len(), into);
    for id in image.recently_deleted() {
        into.extend_from_slice(&id.0);
    }
    put_count(image.history.registrations().len(), into);
    for position in image.history.registrations() {
        into.extend_from_slice(&position.version.to_be_bytes());
        into.extend_from_slice(&position.incarnation_id);
    }
    let loss_report_events = image.topics().flat_map(TopicImage::loss_report_events);
    for event in image.node_events().chain(loss_report_events) {
        put_event(&event, into);
    }
}

fn put_event(event: &Event, into: &mut Vec<u8>) {
    let mut bytes = Vec::new();
    codec::encode(event, &mut bytes);
    put_count(bytes.len(), into);
    into.extend(bytes);
}

pub(super) fn decode(bytes: &[u8]) -> DecodeResult<MetadataImage> {
    let bytes = Bytes::copy_from_slice(bytes);
    let (format_version, content) = unframe(&bytes)?;
    let has_producer_ids = format_version > VERSION_WITHOUT_PRODUCER_IDS;
    let is_cluster = format_version == CLUSTER_VERSION;
    let mut reader = FieldReader::new(&content);
    let image_version = reader.u64("the image version")?;
    let has_cluster_id = reader.flag("the cluster id flag")?;
    let cluster_id = if has_cluster_id { Some(read_cluster_id(&mut reader)?) } else { None };
    let read_one_topic = if is_cluster { read_cluster_topic } else { read_topic };
    let topics = read_array(&mut reader, "the topic count", read_one_topic)?;
    let pending_deletions = read_array(&mut reader, "the pending deletion count", read_pending_deletion)?;
    let next_producer_id = if has_producer_ids { read_producer_id(&mut reader)? } else { ProducerId(0) };
    let mut image = MetadataImage::from_parts(image_version, cluster_id, topics, pending_deletions, next_producer_id)?;
    if is_cluster {
        restore_cluster_fields(&mut image, &mut reader)?;
    }
    if is_cluster || format_version == VERSION_WITH_EVENTS {
        restore_events(&mut image, reader.remaining())?;
    } else {
        reader.finish()?;
    }
    Ok(image)
}

/// Reads the fields that precede the events at the end of a cluster's snapshot.
fn restore_cluster_fields(image: &mut MetadataImage, reader: &mut FieldReader<'_>) -> DecodeResult<()> {
    let log_id = reader.array("the metadata log id")?;
    let nodes = read_array(reader, "the node count", read_node)?;
    let recently_deleted = read_array(reader, "the deleted topic count", read_topic_id)?;
    image.restore_cluster(log_id, nodes, recently_deleted)?;
    let registrations = read_array(reader, "the registration count", read_position)?;
    for position in registrations {
        image.history.push(position);
    }
    Ok(())
}

/// Applies the events at the end of a snapshot.
fn restore_events(image: &mut MetadataImage, mut bytes: &[u8]) -> DecodeResult<()> {
    while !bytes.is_empty() {
        let mut reader = FieldReader::new(bytes);
        let length = reader.u32("the event length")? as usize;
        let (event, rest) = reader.remaining().split_at_checked(length).ok_or("an event is truncated")?;
        image.restore_event(&codec::decode(event)?);
        bytes = rest;
    }
    Ok(())
}

/// Verifies the frame and returns the format version and the content.
fn unframe(bytes: &Bytes) -> DecodeResult<(u16, Bytes)> {
    let mut version = VERSION;
    let mut result = framed::unframe(bytes, version);
    // A frame is verified against one version, so try again if it has another version that is readable.
    if let Err(ParseError::UnsupportedVersion { found, .. }) = result
        && let Ok(found) = u16::try_from(found)
        && matches!(found, VERSION_WITHOUT_PRODUCER_IDS | CLUSTER_VERSION | VERSION_WITH_EVENTS)
    {
        version = found;
        result = framed::unframe(bytes, version);
    }
    match result {
        Ok(content) => Ok((version, content)),
        Err(ParseError::UnsupportedVersion { found, .. }) => {
            Err(format!("unsupported snapshot version {found}: expected at most {VERSION_WITH_EVENTS}"))
        }
        Err(ParseError::Malformed(reason)) => Err(reason),
    }
}

fn put_topic(topic: &TopicImage, into: &mut Vec<u8>) {
    put_string(&topic.name, into);
    into.extend_from_slice(&topic.id.0);
    into.push(u8::from(topic.imported));
    put_config(&topic.config, into);
}

fn put_cluster_topic(topic: &TopicImage, into: &mut Vec<u8>) {
    put_topic(topic, into);
    into.push(match topic.sync_history {
        SyncHistory::Unsynced => 0,
        SyncHistory::AlwaysSynced => 1,
        SyncHistory::SyncedIfSole => 2,
    });
    for partition in &topic.partitions {
        put_partition(partition, into);
    }
}

fn put_node(node: &NodeImage, into: &mut Vec<u8>) {
    put_registration(&node.registration, into);
    into.extend_from_slice(&node.epoch.to_be_bytes());
    if node.stored_epoch == node.epoch {
        into.push(node.status as u8);
    } else {
        into.push(node.status as u8 | HAS_STORED_EPOCH);
        into.extend_from_slice(&node.stored_epoch.to_be_bytes());
    }
}

fn put_pending_deletion(id: TopicId, deletion: &PendingDeletion, into: &mut Vec<u8>) {
    into.extend_from_slice(&id.0);
    put_string(&deletion.name, into);
    into.extend_from_slice(&deletion.partitions.to_be_bytes());
}

fn read_topic(reader: &mut FieldReader<'_>) -> DecodeResult<TopicImage> {
    let name = read_topic_name(reader)?;
    let id = read_topic_id(reader)?;
    let imported = reader.flag("the imported flag")?;
    let config = read_config(reader)?;
    Ok(TopicImage::new(name, id, config, imported))
}

fn read_cluster_topic(reader: &mut FieldReader<'_>) -> DecodeResult<TopicImage> {
    let mut topic = read_topic(reader)?;
    topic.sync_history = match reader.u8("the sync history")? {
        0 => SyncHistory::Unsynced,
        1 => SyncHistory::AlwaysSynced,
        2 => SyncHistory::SyncedIfSole,
        other => return Err(format!("unknown sync history {other}")),
    };
    for _ in 0..topic.config.partitions {
        topic.partitions.push(read_partition(reader)?);
    }
    Ok(topic)
}

fn read_node(reader: &mut FieldReader<'_>) -> DecodeResult<NodeImage> {
    let registration = read_registration(reader)?;
    let epoch = reader.u64("the node epoch")?;
    let code = reader.u8("the node status")?;
    let status = decode_node_status(code & !HAS_STORED_EPOCH)?;
    let stored_epoch = if code & HAS_STORED_EPOCH == 0 { epoch } else { reader.u64("the stored epoch")? };
    Ok(NodeImage { registration, epoch, stored_epoch, status })
}

fn read_position(reader: &mut FieldReader<'_>) -> DecodeResult<MetadataPosition> {
    Ok(MetadataPosition {
        version: reader.u64("the image version")?,
        incarnation_id: reader.array("the incarnation id")?,
    })
}

fn read_pending_deletion(reader: &mut FieldReader<'_>) -> DecodeResult<(TopicId, PendingDeletion)> {
    let id = read_topic_id(reader)?;
    let name = read_topic_name(reader)?;
    let partitions = read_partition_count(reader)?;
    Ok((id, PendingDeletion { name, partitions }))
}
