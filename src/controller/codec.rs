//! Binary encoding of controller events.
//!
//! Integers are big-endian and sizes are in bytes. A `string` is a 2-byte length followed by UTF-8.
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

use super::Event;
use super::decide::{check_allowed_topic_name, check_cluster_id, check_topic_id};
use crate::config::TopicConfig;
use crate::state_machine::field_reader::{FieldReader, put_string};
use crate::types::{ProducerId, TopicId};

type DecodeResult<T> = Result<T, String>;

const VERSION: u8 = 0;
const FORMATTED: u8 = 0;
const TOPIC_CREATED: u8 = 1;
const PARTITIONS_ADDED: u8 = 2;
const CONFIG_CHANGED: u8 = 3;
const TOPIC_DELETED: u8 = 4;
const DELETION_COMPLETED: u8 = 5;
const PRODUCER_IDS_ALLOCATED: u8 = 6;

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
        other => Err(format!("unknown event kind {other}")),
    }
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
