//! Reads a broker's metadata log (KIP-631): the latest snapshot (KIP-630), and then the records after it.
//!
//! Only the record types that an import needs are decoded.

use std::path::Path;

use bytes::Bytes;

use crate::config::MAX_PARTITIONS;
use crate::directory::batch_file::for_each_batch;
use crate::error::{Error, Result};
use crate::protocol::{Field, decode_prefix};
use crate::record::Batch;
use crate::segment::SegmentFileName;
use crate::storage::{DirEntry, Storage};
use crate::tools::kafka_metadata::{
    ABORT_TRANSACTION, BEGIN_TRANSACTION, BROKER_RESOURCE, CONFIG, ConfigRecord, END_TRANSACTION, FRAME_VERSION,
    PARTITION, PARTITION_CHANGE, PRODUCER_IDS, PartitionChangeRecord, PartitionRecord, ProducerIdsRecord, REMOVE_TOPIC,
    RecordHeader, RemoveTopicRecord, TOPIC, TOPIC_RESOURCE, TopicRecord,
};
use crate::types::{NodeId, Offset, TopicId};
use crate::util::collections::SortedMap;

type DecodeResult<T> = std::result::Result<T, String>;

/// Maps the names of settings to their values.
pub(super) type Settings = SortedMap<String, String>;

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
            return Err(Error::malformed_file(directory, "the broker's metadata log has no segments"));
        }
        // Skip the segments that the snapshot covers entirely.
        let first = segments.iter().rposition(|(base, _)| *base <= replay.next_offset).unwrap_or(0);
        for (index, (base, path)) in segments.iter().enumerate().skip(first) {
            replay.check_no_gap(path, *base)?;
            let is_complete = for_each_batch(storage, path, *base, &mut |batch| replay.apply_log_batch(path, batch))?;
            let may_be_torn = index + 1 == segments.len() && !was_clean;
            if !is_complete && !may_be_torn {
                return Err(Error::malformed_file(path, "the last batch is incomplete"));
            }
        }
        // Discard the changes of a metadata transaction that has not ended.
        Ok(replay.before_transaction.unwrap_or(replay.metadata))
    }

    /// Returns the ISR of a partition. Adds the partition if it is new.
    fn isr_mut(&mut self, id: TopicId, index: u32) -> DecodeResult<&mut Vec<NodeId>> {
        if index >= MAX_PARTITIONS {
            return Err("the partition index is out of range".to_owned());
        }
        let topic = self.topics.get_mut(&id).ok_or_else(|| format!("topic id {id} is unknown"))?;
        Ok(topic.isrs.entry(index).or_default())
    }

    fn apply_config(&mut self, record: ConfigRecord) {
        let resources = match record.resource_type {
            TOPIC_RESOURCE => &mut self.topic_settings,
            BROKER_RESOURCE => &mut self.broker_settings,
            _ => return,
        };
        let settings = resources.entry(record.resource_name).or_default();
        match record.value {
            Some(value) => settings.insert(record.name, value),
            None => settings.remove(&record.name),
        };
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
        if has_footer && is_complete {
            Ok(())
        } else {
            Err(Error::malformed_file(path, "the metadata snapshot is incomplete"))
        }
    }

    fn apply_log_batch(&mut self, path: &Path, batch: &Batch<'_>) -> Result<()> {
        self.check_no_gap(path, batch.header().base_offset())?;
        self.apply_batch(path, batch)?;
        self.next_offset = self.next_offset.max(batch.header().next_offset());
        Ok(())
    }

    fn check_no_gap(&self, path: &Path, offset: Offset) -> Result<()> {
        if offset > self.next_offset {
            let reason = format!("expected the metadata record at offset {}, found offset {offset}", self.next_offset);
            return Err(Error::malformed_file(path, reason));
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
                return Err(Error::malformed_file(path, reason));
            }
        }
        Ok(())
    }

    fn apply_record(&mut self, value: &[u8]) -> DecodeResult<()> {
        let mut input = Bytes::copy_from_slice(value);
        let mut header = RecordHeader::default();
        decode_prefix(&mut header, 0, /* is_flexible */ false, &mut input)?;
        let RecordHeader { frame_version, record_type, version } = header;
        if frame_version != FRAME_VERSION {
            return Err("the frame version is not supported".to_owned());
        }
        let mut decode =
            |record: &mut dyn Field| decode_prefix(record, version.into(), /* is_flexible */ true, &mut input);
        let metadata = &mut self.metadata;
        match (record_type, version) {
            (TOPIC, 0) => {
                let mut record = TopicRecord::default();
                decode(&mut record)?;
                metadata.topics.insert(record.topic_id, BrokerTopic { name: record.name, isrs: SortedMap::new() });
            }
            (PARTITION, 0..=2) => {
                let mut record = PartitionRecord::default();
                decode(&mut record)?;
                let isr = metadata.isr_mut(record.topic_id, record.partition_id)?;
                *isr = record.isr;
            }
            (PARTITION_CHANGE, 0..=2) => {
                let mut record = PartitionChangeRecord::default();
                decode(&mut record)?;
                let isr = metadata.isr_mut(record.topic_id, record.partition_id)?;
                if let Some(nodes) = record.isr
                    && !nodes.is_empty()
                {
                    *isr = nodes;
                }
            }
            (CONFIG, 0) => {
                let mut record = ConfigRecord::default();
                decode(&mut record)?;
                metadata.apply_config(record);
            }
            (REMOVE_TOPIC, 0) => {
                let mut record = RemoveTopicRecord::default();
                decode(&mut record)?;
                if let Some(topic) = metadata.topics.remove(&record.topic_id) {
                    metadata.topic_settings.remove(&topic.name);
                }
            }
            (PRODUCER_IDS, 0) => {
                let mut record = ProducerIdsRecord::default();
                decode(&mut record)?;
                metadata.next_producer_id = record.next_producer_id;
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
