//! Reads a broker's metadata log (KIP-631): the latest snapshot (KIP-630), and then the records after it.
//!
//! Only the record types and leading fields that an import needs are decoded.

use std::path::Path;

use crate::config::MAX_PARTITIONS;
use crate::error::{Corruption, Error, Result};
use crate::log::manager::batch_file::for_each_batch;
use crate::log::state_machine::kafka_codec::{Encoding, MessageReader};
use crate::record::Batch;
use crate::segment::SegmentFileName;
use crate::storage::{DirEntry, Storage};
use crate::tools::kafka_metadata::{
    ABORT_TRANSACTION, BEGIN_TRANSACTION, BROKER_RESOURCE, CONFIG, END_TRANSACTION, FRAME_VERSION, PARTITION,
    PARTITION_CHANGE, PRODUCER_IDS, REMOVE_TOPIC, TOPIC, TOPIC_RESOURCE,
};
use crate::types::{NodeId, Offset, TopicId};
use crate::util::collections::SortedMap;

type DecodeResult<T> = std::result::Result<T, String>;

/// Maps the names of settings to their values.
pub(super) type Settings = SortedMap<String, String>;

/// The tag of the ISR field in a `PartitionChangeRecord`.
const ISR_TAG: u32 = 0;

/// The part of a Kafka cluster's metadata that an import needs.
#[derive(Clone, Default)]
pub(super) struct BrokerMetadata {
    pub(super) topics: SortedMap<TopicId, BrokerTopic>,
    /// The settings by topic name.
    pub(super) topic_settings: SortedMap<String, Settings>,
    /// The dynamic settings by broker id. Those for all brokers have an empty key.
    pub(super) broker_settings: SortedMap<String, Settings>,
    pub(super) next_producer_id: i64,
}

#[derive(Clone)]
pub(super) struct BrokerTopic {
    pub(super) name: String,
    /// The last non-empty ISR of each partition. A change to an empty ISR is ignored, because the last broker to leave
    /// the ISR still has all records.
    pub(super) isrs: SortedMap<u32, Vec<NodeId>>,
}

impl BrokerMetadata {
    /// Reads the metadata log in `directory`, which contains `files`. An incomplete batch at the end is an error only
    /// after a clean shutdown.
    pub(super) fn read(storage: &dyn Storage, directory: &Path, files: &[DirEntry], was_clean: bool) -> Result<Self> {
        let with_suffix = |suffix: &'static str| {
            files.iter().filter_map(move |file| {
                Some((SegmentFileName::parse_leading_offset(&file.name, suffix)?, directory.join(&file.name)))
            })
        };
        let mut replay = Replay::default();
        if let Some((end_offset, path)) = with_suffix(".checkpoint").max() {
            replay.read_snapshot(storage, &path)?;
            replay.next_offset = end_offset;
        }
        let segments: Vec<_> = with_suffix(".log").collect();
        if segments.is_empty() {
            return Err(corrupt(directory, "the broker's metadata log has no segments"));
        }
        let first = segments.iter().rposition(|(base, _)| *base <= replay.next_offset).unwrap_or(0);
        for (index, (base, path)) in segments.iter().enumerate().skip(first) {
            replay.check_no_gap(path, *base)?;
            let is_last = index + 1 == segments.len();
            let may_be_torn = is_last && !was_clean;
            replay.read_segment(storage, path, *base, may_be_torn)?;
        }
        Ok(replay.before_transaction.unwrap_or(replay.metadata))
    }

    fn apply_partition(&mut self, record_type: i8, reader: &mut MessageReader<'_>) -> DecodeResult<()> {
        let index = match u32::try_from(reader.i32("the partition index")?) {
            Ok(index) if index < MAX_PARTITIONS => index,
            _ => return Err("the partition index is out of range".to_owned()),
        };
        let id = TopicId(reader.uuid("the topic id")?);
        let topic = self.topics.get_mut(&id).ok_or_else(|| format!("topic id {id} is unknown"))?;
        let isr = topic.isrs.entry(index).or_default();
        if record_type == PARTITION {
            read_nodes(reader, "the replicas")?;
            *isr = read_nodes(reader, "the ISR")?;
            return Ok(());
        }
        reader.tagged_fields(|tag, field| {
            if tag != ISR_TAG {
                return Ok(false);
            }
            let nodes = read_nodes(field, "the ISR")?;
            if !nodes.is_empty() {
                *isr = nodes;
            }
            Ok(true)
        })
    }

    fn apply_config(&mut self, reader: &mut MessageReader<'_>) -> DecodeResult<()> {
        let resources = match reader.i8("the resource type")? {
            TOPIC_RESOURCE => &mut self.topic_settings,
            BROKER_RESOURCE => &mut self.broker_settings,
            _ => return Ok(()),
        };
        let resource_name = reader.string("the resource name")?;
        let settings = resources.entry(resource_name.to_owned()).or_default();
        let name = reader.string("the setting's name")?;
        match reader.nullable_string("the setting's value")? {
            Some(value) => settings.insert(name.to_owned(), value.to_owned()),
            None => settings.remove(name),
        };
        Ok(())
    }
}

/// Builds the metadata from its records.
#[derive(Default)]
struct Replay {
    metadata: BrokerMetadata,
    /// The state to restore unless the current metadata transaction (KIP-868) ends successfully.
    before_transaction: Option<BrokerMetadata>,
    next_offset: Offset,
}

impl Replay {
    fn read_snapshot(&mut self, storage: &dyn Storage, path: &Path) -> Result<()> {
        let mut has_footer = false;
        let is_complete = for_each_batch(storage, path, Offset::ZERO, &mut |batch| {
            // A snapshot begins and ends with a control batch: the header at offset 0, and the footer.
            has_footer = batch.header().is_control() && batch.header().base_offset() > Offset(0);
            self.apply_batch(path, batch)
        })?;
        if has_footer && is_complete { Ok(()) } else { Err(corrupt(path, "the metadata snapshot is incomplete")) }
    }

    fn read_segment(&mut self, storage: &dyn Storage, path: &Path, base: Offset, may_be_torn: bool) -> Result<()> {
        let is_complete = for_each_batch(storage, path, base, &mut |batch| {
            self.check_no_gap(path, batch.header().base_offset())?;
            self.apply_batch(path, batch)?;
            self.next_offset = self.next_offset.max(batch.header().next_offset());
            Ok(())
        })?;
        if may_be_torn || is_complete { Ok(()) } else { Err(corrupt(path, "the last batch is incomplete")) }
    }

    fn check_no_gap(&self, path: &Path, offset: Offset) -> Result<()> {
        if offset > self.next_offset {
            let reason = format!("expected the metadata record at offset {}, found offset {offset}", self.next_offset);
            return Err(corrupt(path, &reason));
        }
        Ok(())
    }

    fn apply_batch(&mut self, path: &Path, batch: &Batch<'_>) -> Result<()> {
        if batch.header().is_control() {
            return Ok(());
        }
        let start = self.next_offset;
        for record in batch.records().filter(|record| record.offset() >= start) {
            if let Err(reason) = self.apply_record(record.value().unwrap_or_default()) {
                let reason = format!("cannot read the metadata record at offset {}: {reason}", record.offset());
                return Err(corrupt(path, &reason));
            }
        }
        Ok(())
    }

    fn apply_record(&mut self, value: &[u8]) -> DecodeResult<()> {
        let mut reader = MessageReader::new(value, Encoding::Flexible);
        let metadata = &mut self.metadata;
        if reader.i8("the frame version")? != FRAME_VERSION {
            return Err("the frame version is not supported".to_owned());
        }
        let record_type = reader.i8("the record type")?;
        let version = reader.i8("the record version")?;
        match (record_type, version) {
            (TOPIC, 0) => {
                let name = reader.string("the topic name")?.to_owned();
                let id = TopicId(reader.uuid("the topic id")?);
                metadata.topics.insert(id, BrokerTopic { name, isrs: SortedMap::new() });
            }
            (PARTITION | PARTITION_CHANGE, 0..=2) => metadata.apply_partition(record_type, &mut reader)?,
            (CONFIG, 0) => metadata.apply_config(&mut reader)?,
            (REMOVE_TOPIC, 0) => {
                let id = TopicId(reader.uuid("the topic id")?);
                if let Some(topic) = metadata.topics.remove(&id) {
                    metadata.topic_settings.remove(&topic.name);
                }
            }
            (PRODUCER_IDS, 0) => {
                reader.i32("the broker id")?;
                reader.i64("the broker epoch")?;
                metadata.next_producer_id = reader.i64("the next producer id")?;
            }
            (TOPIC | PARTITION | CONFIG | PARTITION_CHANGE | REMOVE_TOPIC | PRODUCER_IDS, _) => {
                return Err(format!("version {version} of record type {record_type} is not supported"));
            }
            (BEGIN_TRANSACTION, _) => self.before_transaction = Some(metadata.clone()),
            (END_TRANSACTION, _) => self.before_transaction = None,
            (ABORT_TRANSACTION, _) => *metadata = self.before_transaction.take().ok_or("no transaction is open")?,
            _ => {}
        }
        Ok(())
    }
}

fn read_nodes(reader: &mut MessageReader<'_>, field: &str) -> DecodeResult<Vec<NodeId>> {
    let count = reader.array_len(field)?.unwrap_or(0);
    let mut nodes = Vec::new();
    for _ in 0..count {
        nodes.push(NodeId(reader.i32(field)?.cast_unsigned()));
    }
    Ok(nodes)
}

fn corrupt(path: &Path, reason: &str) -> Error {
    Error::CorruptFile { path: path.to_owned(), reason: Corruption::Malformed { reason: reason.to_owned() } }
}
