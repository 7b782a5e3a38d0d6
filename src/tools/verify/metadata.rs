//! Recovers what is readable of a metadata log, and reconstructs the rest from the partition directories.

use std::io;
use std::path::Path;

use bytes::Bytes;

use super::report::LostSettings;
use crate::config::TopicConfig;
use crate::error::{Error, Result};
use crate::log::metadata::feed::{Snapshot, decode_entry, encode_entry};
use crate::log::metadata::metadata_log::{
    MAX_SNAPSHOT_BYTES, RECEIVED_SNAPSHOT_FILE, SNAPSHOT_FILE, SNAPSHOT_VERSION, parse_snapshot,
};
use crate::log::metadata::quorum::record::RaftRecord;
use crate::log::metadata::quorum::{Entry, HardState, RaftLog, RaftLogLoader};
use crate::log::metadata::state_machine::{Event, MetadataImage, PRODUCER_ID_BLOCK_SIZE, is_internal};
use crate::log::state_machine::{EventContext, RaftStateMachine, StateMachine};
use crate::partition::{Problem, ProblemKind, VerifiedPartition};
use crate::record::batches::Batches;
use crate::record::header::{BatchHeader, HEADER_BYTES, verify_checksum};
use crate::segment::{FileScan, ReadBounds, Region, SegmentFileName};
use crate::storage::Storage;
use crate::storage::checkpoint::framed::{read_correcting, read_framed};
use crate::types::{LeaderEpoch, Offset, ProducerId, TopicId};
use crate::util::collections::SortedMap;
use crate::util::random::Random;

/// The size of the largest batch to search for a flipped bit. The search takes quadratic time.
const MAX_CORRECTABLE_BYTES: usize = 16 << 10;
/// The most bytes of a corrupt range to search for batches. No segment of the metadata log is larger.
const MAX_CORRUPT_BYTES: u64 = 64 << 20;

/// The readable content of a metadata log.
#[derive(Default)]
pub(super) struct RecoveredMetadata {
    /// The Raft log, if nothing was lost.
    pub(super) complete_log: Option<RaftLog>,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) image: MetadataImage,
    /// The last readable config of each topic. Unlike `image`, this includes topics whose creation event was lost.
    configs: SortedMap<TopicId, KnownConfig>,
    /// The number of records that the log has ever had.
    record_count: u64,
}

struct KnownConfig {
    config: TopicConfig,
    imported: bool,
    /// Whether a later Raft entry was lost, which may have changed the config.
    may_be_outdated: bool,
}

impl KnownConfig {
    const fn new(config: TopicConfig, imported: bool) -> Self {
        Self { config, imported, may_be_outdated: false }
    }
}

impl RecoveredMetadata {
    /// Reads the metadata partition, and adds the problems of its content to `verified`.
    pub(super) fn read(storage: &dyn Storage, verified: &mut VerifiedPartition) -> Result<Self> {
        let mut records = Records::default();
        for path in &verified.segments {
            records.read_segment(storage, path).map_err(|error| Error::io("read", path, error))?;
        }
        let offsets = verified.summary.offsets.clone();
        let mut log = records.load_log();
        let mut recovered = Self { record_count: offsets.end.0, ..Self::default() };
        // The id of the snapshot that the Raft log refers to.
        let expected_snapshot = log.as_ref().ok().and_then(RaftLog::snapshot);
        recovered.read_snapshot(storage, verified, SNAPSHOT_FILE)?;
        if recovered.snapshot.as_ref().map(|(id, _)| *id) < expected_snapshot {
            recovered.read_snapshot(storage, verified, RECEIVED_SNAPSHOT_FILE)?;
        }
        if records.has_gap || (records.values.len() as u64) < offsets.end.0 - offsets.start.0 {
            log = Err("records are missing".to_owned());
        }
        let replayed = match records.entries() {
            Ok(entries) => recovered.replay(entries.values()),
            Err(reason) => Err(reason),
        };
        // An undecodable entry with a valid checksum is from a newer release. Report the problem as `Unsupported`, so
        // that a repair does not discard the entry.
        if let Err(reason) = replayed {
            verified.problems.push(Problem::new(ProblemKind::Unsupported, &verified.path, reason));
        }
        if records.last_entry_end < offsets.end {
            recovered.mark_outdated();
        }
        for problem in verified.problems.iter_mut().filter(|problem| problem.kind == ProblemKind::Records) {
            problem.kind = ProblemKind::Metadata;
        }
        match log.and_then(|log| recovered.join_snapshot(log)) {
            Ok(log) => recovered.complete_log = Some(log),
            Err(reason) => {
                let is_reported = verified.problems.iter().any(|problem| problem.kind == ProblemKind::Metadata);
                if !is_reported {
                    verified.problems.push(Problem::new(ProblemKind::Metadata, &verified.path, reason));
                }
            }
        }
        Ok(recovered)
    }

    fn read_snapshot(&mut self, storage: &dyn Storage, verified: &mut VerifiedPartition, name: &str) -> Result<()> {
        let path = verified.path.join(name);
        let mut content = read_framed(storage, &path, SNAPSHOT_VERSION, MAX_SNAPSHOT_BYTES);
        if let Err(Error::CorruptFile { reason, .. }) = &content {
            verified.problems.push(Problem::new(ProblemKind::Metadata, &path, reason.to_string()));
            content = read_correcting(storage, &path, SNAPSHOT_VERSION, MAX_SNAPSHOT_BYTES);
        }
        let Some(bytes) = Problem::record_if_invalid(&mut Vec::new(), content)? else { return Ok(()) };
        if let Err(reason) = self.restore_snapshot(&bytes) {
            verified.problems.push(Problem::new(ProblemKind::Unsupported, &path, reason));
        }
        Ok(())
    }

    fn restore_snapshot(&mut self, bytes: &Bytes) -> std::result::Result<(), String> {
        let (id, state) = parse_snapshot(bytes)?;
        self.image = MetadataImage::restore(&state)?;
        self.snapshot = Some((id, state));
        Ok(())
    }

    /// Returns `log` with the snapshot recorded in it. Fails unless the two together contain every entry.
    fn join_snapshot(&self, mut log: RaftLog) -> std::result::Result<RaftLog, String> {
        let id = self.snapshot.as_ref().map(|(id, _)| *id);
        if id < log.snapshot() {
            return Err(format!("{SNAPSHOT_FILE} is missing or outdated"));
        }
        let Some(id) = id else { return Ok(log) };
        if id.index >= log.end_index() {
            return Err(format!("the log ends before entry {id} of the snapshot"));
        }
        log.apply(log.snapshot_marker(id))?;
        Ok(log)
    }

    fn replay<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) -> std::result::Result<(), String> {
        self.configs = self
            .image
            .topics()
            .map(|topic| (topic.id, KnownConfig::new(topic.config.clone(), topic.imported)))
            .collect();
        let start = match &self.snapshot {
            Some((id, _)) => id.index.plus(1),
            None => Offset::ZERO,
        };
        let mut next_index = start;
        for entry in entries.filter(|entry| entry.index >= start) {
            if entry.index != next_index {
                self.mark_outdated();
            }
            next_index = entry.index.plus(1);
            for event in decode_entry(entry)? {
                self.image.apply(EventContext { offset: entry.index, timestamp: None, producer: None }, &event);
                match event {
                    Event::TopicCreated { id, config, imported, .. } => {
                        self.configs.insert(id, KnownConfig::new(config, imported));
                    }
                    Event::ConfigChanged { id, config } => {
                        self.configs.insert(id, KnownConfig::new(config, /* imported */ false));
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn mark_outdated(&mut self) {
        for known in self.configs.values_mut() {
            known.may_be_outdated = true;
        }
    }

    /// Builds a new Raft log for a standalone log from its `partitions`, which must be in name order.
    ///
    /// Sets the topic id of each partition, and adds the topics whose settings were lost to `lost`. If the cluster id
    /// was lost, the next open takes it from `meta.properties`.
    pub(super) fn reconstruct(
        &self,
        partitions: &mut [VerifiedPartition],
        lost: &mut Vec<LostSettings>,
    ) -> Result<RaftLog> {
        // Any record of the old metadata log may have allocated a block of producer ids. Skip one block per record, so
        // that no id is reused.
        let skipped = i64::try_from(self.record_count).unwrap_or_default().saturating_mul(PRODUCER_ID_BLOCK_SIZE);
        let mut events = vec![Event::ProducerIdsAllocated {
            next: ProducerId(self.image.next_producer_id().0.saturating_add(skipped)),
        }];
        if let Some(id) = self.image.cluster_id() {
            events.push(Event::Formatted { cluster_id: id.to_owned() });
        }
        for (&id, deletion) in self.image.pending_deletions() {
            let name = deletion.name.clone();
            let config = TopicConfig::new().partitions(deletion.partitions);
            if partitions.iter().all(|partition| partition.summary.partition.topic != name) {
                events.push(Event::TopicCreated { name, id, config, imported: false });
                events.push(Event::TopicDeleted { id });
            }
        }
        for topic in partitions.chunk_by_mut(|a, b| a.summary.partition.topic == b.summary.partition.topic) {
            let Some(highest) = topic.last().map(|partition| partition.summary.partition.clone()) else { continue };
            let id = self.choose_topic_id(&highest.topic, topic);
            for partition in topic {
                partition.topic_id = Some(id);
            }
            let known_count = self.image.topic_by_id(id).map_or(0, |topic| topic.config.partitions);
            let count = known_count.max(highest.partition + 1);
            let (config, imported) = match self.configs.get(&id) {
                Some(known) if !known.may_be_outdated || is_internal(&highest.topic) => {
                    (known.config.clone(), known.imported)
                }
                known => {
                    if !is_internal(&highest.topic) {
                        let last_known = known.map(|known| known.config.clone().partitions(count));
                        lost.push(LostSettings { topic: highest.topic.clone(), last_known });
                    }
                    (TopicConfig::with_unlimited_retention(), /* imported */ true)
                }
            };
            events.push(Event::TopicCreated { name: highest.topic, id, config: config.partitions(count), imported });
        }
        log_from_events(events).map_err(|_| Error::Internal { reason: "the reconstructed metadata log is invalid" })
    }

    /// Chooses the id of a topic. An id that its partitions store comes first, preferably one with known settings.
    fn choose_topic_id(&self, name: &str, partitions: &[VerifiedPartition]) -> TopicId {
        let stored_ids = partitions.iter().filter_map(|partition| partition.topic_id);
        if let Some(id) = stored_ids.max_by_key(|id| self.configs.contains_key(id)) {
            return id;
        }
        match self.image.topic(name) {
            Some(topic) => topic.id,
            None => derive_topic_id(name),
        }
    }
}

/// Builds a Raft log with one entry for each event.
fn log_from_events(events: Vec<Event>) -> std::result::Result<RaftLog, String> {
    let epoch = LeaderEpoch(1);
    let mut log = RaftLog::default();
    log.apply(RaftRecord::HardState(HardState { epoch, ..HardState::default() }))?;
    for (index, event) in (0..).zip(events) {
        let entry = Entry { index: Offset(index), epoch, payload: encode_entry(&[event]), voter_set: None };
        log.apply(RaftRecord::Entry(entry))?;
    }
    Ok(log)
}

/// Returns an id for a topic that has none. A repeated repair chooses the same id.
pub(super) fn derive_topic_id(topic: &str) -> TopicId {
    TopicId(Random::seeded(crc32fast::hash(topic.as_bytes()).into()).uuid())
}

/// The record values of all batches that have a valid checksum, whatever their offsets and leader epochs are.
#[derive(Default)]
struct Records {
    values: Vec<Vec<u8>>,
    /// The offset after the last record that holds a Raft entry.
    last_entry_end: Offset,
    /// Whether unreadable bytes follow the last valid batch.
    is_skipping: bool,
    /// Whether a valid batch follows unreadable bytes.
    has_gap: bool,
}

impl Records {
    fn read_segment(&mut self, storage: &dyn Storage, path: &Path) -> io::Result<()> {
        let file = match storage.open_read_only(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            result => result?,
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let base = SegmentFileName::parse_leading_offset(&name, ".log").unwrap_or_default();
        let mut scan = FileScan::new(&*file, base, &ReadBounds { contiguous: true, ..ReadBounds::default() })?;
        while let Some((bytes, region)) = scan.next_region()? {
            match region {
                Region::Batch(_, batch) => self.read_batches(batch),
                Region::Corrupt { .. } | Region::Legacy => {
                    let end = bytes.end.min(bytes.start + MAX_CORRUPT_BYTES);
                    let contents = file.read(bytes.start..end)?;
                    self.read_batches(&contents);
                }
                Region::Zeros => {}
            }
        }
        Ok(())
    }

    /// Adds the batches at the start of `bytes` that are valid, or that become valid when one bit is corrected.
    fn read_batches(&mut self, mut bytes: &[u8]) {
        while bytes.iter().any(|byte| *byte != 0) {
            let Some(batches) = parse_batch(bytes).or_else(|| correct_batch(bytes)) else {
                self.is_skipping = true;
                return;
            };
            if self.is_skipping {
                self.has_gap = true;
            }
            self.is_skipping = false;
            for record in batches.iter().flat_map(|batch| batch.records()) {
                let value = record.value().unwrap_or_default();
                if matches!(RaftRecord::decode(value), Ok(RaftRecord::Entry(_))) {
                    self.last_entry_end = record.offset().plus(1);
                }
                self.values.push(value.to_vec());
            }
            bytes = bytes.get(batches.size_bytes()..).unwrap_or_default();
        }
    }

    /// Replays the records into a Raft log.
    fn load_log(&self) -> std::result::Result<RaftLog, String> {
        let mut loader = RaftLogLoader::default();
        for value in &self.values {
            loader.replay_record(value)?;
        }
        loader.finish()
    }

    fn entries(&self) -> std::result::Result<SortedMap<Offset, Entry>, String> {
        let mut entries = SortedMap::new();
        for value in &self.values {
            if let RaftRecord::Entry(entry) = RaftRecord::decode(value)? {
                entries.insert(entry.index, entry);
            }
        }
        Ok(entries)
    }
}

fn parse_batch(bytes: &[u8]) -> Option<Batches> {
    let header = BatchHeader::parse(bytes).ok()?;
    let batch = bytes.get(..usize::try_from(header.size()).ok()?)?;
    verify_checksum(batch, &header).ok()?;
    Batches::parse(Bytes::copy_from_slice(batch), MAX_CORRECTABLE_BYTES.max(batch.len())).ok()
}

/// Corrects one flipped bit in the first batch of `bytes`. Flips each bit in turn, until the checksums of the batch and
/// of all its records match.
fn correct_batch(bytes: &[u8]) -> Option<Batches> {
    let mut candidate = bytes[..bytes.len().min(MAX_CORRECTABLE_BYTES)].to_vec();
    let size = BatchHeader::parse(bytes).ok().and_then(|header| usize::try_from(header.size()).ok());
    let len = size.unwrap_or(HEADER_BYTES).min(candidate.len());
    for bit in 0..len * 8 {
        let mask = 1 << (bit % 8);
        candidate[bit / 8] ^= mask;
        if let Some(batches) = parse_batch(&candidate)
            && has_only_raft_records(&batches)
        {
            return Some(batches);
        }
        candidate[bit / 8] ^= mask;
    }
    None
}

fn has_only_raft_records(batches: &Batches) -> bool {
    let mut records = batches.iter().flat_map(|batch| batch.records());
    records.all(|record| RaftRecord::decode(record.value().unwrap_or_default()).is_ok())
}
