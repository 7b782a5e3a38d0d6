//! The catalog: the object `metadata`, from which a restore learns the topics.
//!
//! A *tier* is the set of objects that hold one topic's records. Their keys start with the tier id, which is chosen at
//! random whenever the topic's remote storage is enabled.
//!
//! ```text
//! size  field
//!   16  log id, which survives a restore
//!    8  owner epoch: the number of restores that have taken over the bucket
//!    8  catalog version of the metadata, or 0 just after a restore
//!    8  a random value for each write
//!    8  first unallocated producer id at the time of the write
//!    4  leader epoch with which the latest restore has continued, or 0
//!   ..  list of topics: name (string), topic id (16), optional tier id (16), config
//!   ..  list of deleted tiers: tier id (16), optional time since which it has been empty (8)
//! ```
//!
//! All topics but `__transaction_state` are listed. A *config* is the partition count (4), the replication factor or 0
//! (4), the minimum ISR size or 0 (4), and two lists of key (string) and value (string): the defaults and the explicit
//! settings.

use bytes::BufMut;

use super::codec::{Encoded, check_bounded, put_count};
use crate::config::{StoredTopicConfig, TopicConfig};
use crate::error::Unreadable;
use crate::ids::TieredLogId;
use crate::protocol::stored;
use crate::types::{LeaderEpoch, ProducerId, TierId, Timestamp, TopicId};
use crate::util::field_reader::{FieldReader, put_string};

/// Identifies the log that owns the bucket, and lists its topics. Only that log's controller writes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Catalog {
    /// A random id. Unlike the cluster id, it survives a restore and a conversion to a cluster.
    pub(crate) log_id: TieredLogId,
    /// The number of restores that have taken over the bucket.
    pub(crate) owner_epoch: u64,
    /// Counts the changes to the topics that this catalog includes. It never decreases within an owner epoch.
    pub(crate) metadata_version: u64,
    /// A random value for each write, so that no two versions have the same bytes.
    pub(crate) write_id: u64,
    /// The first unallocated producer id at the time of the write. A restore continues far above it.
    pub(crate) next_producer_id: ProducerId,
    /// The leader epoch with which the latest restore has continued the partitions, or 0.
    pub(crate) first_leader_epoch: LeaderEpoch,
    pub(crate) topics: Vec<CatalogTopic>,
    pub(crate) deleted: Vec<DeletedTier>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CatalogTopic {
    pub(crate) name: String,
    pub(crate) id: TopicId,
    /// `None` if the bucket has only the topic's settings.
    pub(crate) tier: Option<TierId>,
    pub(crate) config: TopicConfig,
}

/// The tier of a topic that was deleted, or whose remote storage was disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeletedTier {
    pub(crate) id: TierId,
    /// The controller repeatedly *sweeps* a deleted tier: it lists the tier's objects, and deletes them. This is the
    /// time since which every sweep has found none.
    pub(crate) empty_since: Option<Timestamp>,
}

impl Encoded for Catalog {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_slice(&self.log_id.0);
        out.put_u64(self.owner_epoch);
        out.put_u64(self.metadata_version);
        out.put_u64(self.write_id);
        out.put_i64(self.next_producer_id.0);
        out.put_i32(self.first_leader_epoch.0);
        put_count(self.topics.len(), out);
        for topic in &self.topics {
            put_topic(topic, out);
        }
        put_count(self.deleted.len(), out);
        for tier in &self.deleted {
            out.put_slice(&tier.id.0);
            out.put_u8(tier.empty_since.is_some().into());
            if let Some(time) = tier.empty_since {
                out.put_i64(time.0);
            }
        }
    }

    fn read(reader: &mut FieldReader<'_>) -> Result<Self, Unreadable> {
        let mut catalog = Self {
            log_id: TieredLogId(reader.array("the log id")?),
            owner_epoch: reader.u64("the owner epoch")?,
            metadata_version: reader.u64("the metadata version")?,
            write_id: reader.u64("the write id")?,
            next_producer_id: ProducerId(reader.i64("the next producer id")?),
            first_leader_epoch: LeaderEpoch::from_i32(reader.i32("the leader epoch")?)
                .ok_or("the leader epoch is negative")?,
            topics: Vec::new(),
            deleted: Vec::new(),
        };
        check_bounded(catalog.owner_epoch, "the owner epoch")?;
        for _ in 0..reader.u32("the topic count")? {
            catalog.topics.push(read_topic(reader)?);
        }
        for _ in 0..reader.u32("the count of deleted tiers")? {
            let mut tier = DeletedTier { id: TierId(reader.array("a deleted tier id")?), empty_since: None };
            if reader.flag("the flag of an empty tier")? {
                tier.empty_since = Some(Timestamp(reader.i64("the time of a sweep")?));
            }
            catalog.deleted.push(tier);
        }
        Ok(catalog)
    }
}

fn put_topic(topic: &CatalogTopic, out: &mut Vec<u8>) {
    put_string(&topic.name, out);
    out.put_slice(&topic.id.0);
    out.put_u8(topic.tier.is_some().into());
    if let Some(tier) = topic.tier {
        out.put_slice(&tier.0);
    }
    let config = topic.config.to_stored();
    out.put_u32(config.partitions);
    out.put_u32(config.replication_factor.unwrap_or(0));
    out.put_u32(config.min_insync_replicas.unwrap_or(0));
    put_settings(&config.defaults, out);
    put_settings(&config.overrides, out);
}

fn put_settings(settings: &[(String, String)], out: &mut Vec<u8>) {
    put_count(settings.len(), out);
    for (key, value) in settings {
        put_string(key, out);
        put_string(value, out);
    }
}

fn read_topic(reader: &mut FieldReader<'_>) -> Result<CatalogTopic, Unreadable> {
    let name = reader.string("a topic name")?.to_owned();
    let id = TopicId(reader.array("a topic id")?);
    let mut tier = None;
    if reader.flag("the flag of a tiered topic")? {
        tier = Some(TierId(reader.array("a tier id")?));
    }
    let stored = StoredTopicConfig {
        partitions: reader.u32("the partition count")?,
        replication_factor: non_zero(reader.u32("the replication factor")?),
        min_insync_replicas: non_zero(reader.u32("the minimum ISR size")?),
        defaults: read_settings(reader)?,
        overrides: read_settings(reader)?,
        has_reduced_default_factor: false,
    };
    let config = stored::topic_config(stored)?;
    config.validate().map_err(|error| format!("topic {name:?} is invalid: {error}"))?;
    Ok(CatalogTopic { name, id, tier, config })
}

fn read_settings(reader: &mut FieldReader<'_>) -> Result<Vec<(String, String)>, String> {
    let mut settings = Vec::new();
    for _ in 0..reader.u32("the count of settings")? {
        let key = reader.string("the key of a setting")?;
        let value = reader.string("the value of a setting")?;
        settings.push((key.to_owned(), value.to_owned()));
    }
    Ok(settings)
}

const fn non_zero(count: u32) -> Option<u32> {
    if count == 0 { None } else { Some(count) }
}
