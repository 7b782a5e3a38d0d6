//! Recovers what is readable of a metadata log, and reconstructs the rest from the partition directories.
//!
//! The metadata log stores the topics and their settings. The records of its partition form a Raft log, whose *entries*
//! hold the controller's *events*. A snapshot file replaces the oldest entries. Applying the remaining events to the
//! snapshot gives the current metadata, the *image*.
//!
//! A verification calls [`RecoveredMetadata::read`], which works in these steps:
//!
//! 1. Collect the records of all valid batches, correcting a single flipped bit where possible.
//! 2. Read the snapshot.
//! 3. Apply the entries that survived. A lost entry may have changed any topic, so the configs that were written before
//!    it are marked as possibly outdated.
//! 4. Check whether the snapshot and the records form a complete Raft log.
//!
//! If they do, a repair writes that log again. Otherwise it builds a new one with [`RecoveredMetadata::reconstruct`].

use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;

use super::report::LostSettings;
use crate::config::TopicConfig;
use crate::error::{Error, Result};
use crate::metadata::feed::{Snapshot, decode_entry, encode_entry, parse_snapshot};
use crate::metadata::metadata_log::{MAX_SNAPSHOT_BYTES, RECEIVED_SNAPSHOT_FILE, SNAPSHOT_FILE, SNAPSHOT_VERSION};
use crate::metadata::quorum::record::RaftRecord;
use crate::metadata::quorum::{Entry, EntryId, HardState, RaftLog, RaftLogLoader};
use crate::metadata::state_machine::{
    BucketImage, Event, MetadataImage, PRODUCER_ID_BLOCK_SIZE, TierEvent, is_internal,
};
use crate::partition::{Problem, ProblemKind, VerifiedPartition};
use crate::record::batches::Batches;
use crate::record::header::{BatchHeader, HEADER_BYTES, verify_checksum};
use crate::segment::{FileScan, IndexSource, ReadBounds, Region, SegmentFileName};
use crate::state_machine::{EventContext, StateMachine};
use crate::storage::Storage;
use crate::storage::checkpoint::framed::{read_correcting, read_framed};
use crate::storage::directory::if_exists;
use crate::storage::unreadable::read_or_zeros;
use crate::types::{LeaderEpoch, Offset, ProducerId, TierId, TopicId};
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
    /// Whether `config` is a placeholder, because the topic is known only from its directories.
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
        let offsets = verified.summary.offsets.clone();
        let records = Records::read(storage, verified)?;
        let loaded_log = records.load_log();
        let required_snapshot = loaded_log.as_ref().ok().and_then(RaftLog::snapshot);

        let mut recovered = Self { record_count: offsets.end.0, ..Self::default() };
        recovered.read_snapshot(storage, verified, SNAPSHOT_FILE)?;
        if !recovered.has_snapshot_through(required_snapshot) {
            // The log refers to a newer snapshot, which the node may have received from the leader of the quorum.
            recovered.read_snapshot(storage, verified, RECEIVED_SNAPSHOT_FILE)?;
        }

        recovered.apply_surviving_entries(&records, verified);

        if records.lacks_any_of(&offsets) {
            recovered.keep_or_report(Err("records are missing".to_owned()), verified);
        } else {
            recovered.keep_or_report(loaded_log, verified);
        }
        Ok(recovered)
    }

    /// Applies the Raft entries in `records` to the image, and marks the configs that a lost entry may have changed.
    fn apply_surviving_entries(&mut self, records: &Records, verified: &mut VerifiedPartition) {
        let replayed = match records.entries() {
            Ok(entries) => self.replay(entries.values()),
            Err(reason) => Err(reason),
        };
        // An undecodable entry with a valid checksum is from a newer release. Report the problem as `Unsupported`, so
        // that a repair does not discard the entry.
        if let Err(reason) = replayed {
            verified.problems.push(Problem::new(ProblemKind::Unsupported, &verified.path, reason));
        }
        // The records after the last readable entry may have included further entries.
        if records.last_entry_end < verified.summary.offsets.end {
            self.mark_outdated();
        }
    }

    /// Keeps `log` if it is complete, and otherwise makes sure that `verified` has a `Metadata` problem.
    fn keep_or_report(&mut self, log: std::result::Result<RaftLog, String>, verified: &mut VerifiedPartition) {
        // In this partition, damaged records are damaged metadata.
        for problem in verified.problems.iter_mut().filter(|problem| problem.kind == ProblemKind::Records) {
            problem.kind = ProblemKind::Metadata;
        }
        match log.and_then(|log| self.join_snapshot(log)) {
            Ok(log) => self.complete_log = Some(log),
            Err(reason) => {
                let is_reported = verified.problems.iter().any(|problem| problem.kind == ProblemKind::Metadata);
                if !is_reported {
                    verified.problems.push(Problem::new(ProblemKind::Metadata, &verified.path, reason));
                }
            }
        }
    }

    /// Returns the id of the last entry that the snapshot covers.
    fn snapshot_id(&self) -> Option<EntryId> {
        self.snapshot.as_ref().map(|(id, _)| *id)
    }

    /// Returns whether the loaded snapshot is the one that ends with the entry `required`, or a newer one. `required`
    /// is `None` if the Raft log refers to no snapshot.
    fn has_snapshot_through(&self, required: Option<EntryId>) -> bool {
        let Some(required) = required else { return true };
        self.snapshot_id().is_some_and(|loaded| loaded >= required)
    }

    /// Loads the snapshot file `name`, if it exists and is valid or correctable.
    fn read_snapshot(&mut self, storage: &dyn Storage, verified: &mut VerifiedPartition, name: &str) -> Result<()> {
        let path = verified.path.join(name);
        let mut content = read_framed(storage, &path, SNAPSHOT_VERSION, MAX_SNAPSHOT_BYTES);
        if let Err(Error::CorruptFile { reason, .. }) = &content {
            verified.problems.push(Problem::new(ProblemKind::Metadata, &path, reason.to_string()));
            content = read_correcting(storage, &path, SNAPSHOT_VERSION, MAX_SNAPSHOT_BYTES);
        }
        let bytes = match content {
            Ok(Some(bytes)) => bytes,
            // The file does not exist, or it could not be corrected and its problem was reported above.
            Ok(None) | Err(Error::CorruptFile { .. }) => return Ok(()),
            Err(error) => return Err(error),
        };
        if let Err(reason) = self.restore_snapshot(&bytes) {
            verified.problems.push(Problem::new(ProblemKind::Unsupported, &path, reason));
        }
        Ok(())
    }

    fn restore_snapshot(&mut self, bytes: &Bytes) -> std::result::Result<(), String> {
        let (id, state) = parse_snapshot(bytes)?;
        self.image = MetadataImage::restore(&state).map_err(|reason| reason.to_string())?;
        self.snapshot = Some((id, state));
        Ok(())
    }

    /// Returns `log` with the snapshot recorded in it. Fails unless the two together contain every entry.
    fn join_snapshot(&self, mut log: RaftLog) -> std::result::Result<RaftLog, String> {
        if !self.has_snapshot_through(log.snapshot()) {
            return Err(format!("{SNAPSHOT_FILE} is missing or outdated"));
        }
        let Some(id) = self.snapshot_id() else { return Ok(log) };
        if id.index >= log.end_index() {
            return Err(format!("the log ends before entry {id} of the snapshot"));
        }
        log.apply(log.snapshot_marker(id))?;
        Ok(log)
    }

    /// Applies the entries after the snapshot to the image, and tracks the latest config of each topic.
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
            for event in decode_entry(entry).map_err(|reason| reason.to_string())? {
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
        self.add_pending_deletions(partitions, &mut events);
        for topic_partitions in partitions.chunk_by_mut(|a, b| a.summary.partition.topic == b.summary.partition.topic) {
            let Some(highest) = topic_partitions.last() else { continue };
            let name = highest.summary.partition.topic.clone();
            let stored_count = highest.summary.partition.partition + 1;
            let id = self.choose_topic_id(&name, topic_partitions);
            for partition in topic_partitions {
                partition.topic_id = Some(id);
            }
            let known_count = self.image.topic_by_id(id).map_or(0, |topic| topic.config.partitions);
            let event = self.recreate_topic(name, id, known_count.max(stored_count), lost);
            events.push(event);
        }
        self.restore_tiers(partitions, &mut events);
        log_from_events(events).map_err(|_| Error::Internal { reason: "the reconstructed metadata log is invalid" })
    }

    /// Adds a creation event and a deletion event for each topic whose deletion was unfinished, so that the log removes
    /// the topic's remaining files. Skips a topic whose name is in use again.
    fn add_pending_deletions(&self, partitions: &[VerifiedPartition], events: &mut Vec<Event>) {
        for (&id, deletion) in self.image.pending_deletions() {
            let name = deletion.name.clone();
            let config = TopicConfig::new().partitions(deletion.partitions);
            if partitions.iter().all(|partition| partition.summary.partition.topic != name) {
                events.push(Event::TopicCreated { name, id, config, imported: false });
                events.push(Event::TopicDeleted { id });
            }
        }
    }

    /// Returns the event that creates a topic with `count` partitions.
    ///
    /// If the config is unknown or may be outdated, the topic gets unlimited retention and is added to `lost`. An
    /// internal topic keeps any known config, and is never added to `lost`.
    fn recreate_topic(&self, name: String, id: TopicId, count: u32, lost: &mut Vec<LostSettings>) -> Event {
        let known = self.configs.get(&id);
        if let Some(known) = known
            && (!known.may_be_outdated || is_internal(&name))
        {
            let config = known.config.clone().partitions(count);
            return Event::TopicCreated { name, id, config, imported: known.imported };
        }
        if !is_internal(&name) {
            let last_known = known.map(|known| known.config.clone().partitions(count).to_description());
            lost.push(LostSettings { topic: name.clone(), last_known });
        }
        // The default config has no retention limits, so it deletes nothing that the lost config would have kept.
        let config = TopicConfig::new().partitions(count);
        Event::TopicCreated { name, id, config, imported: true }
    }

    /// Chooses the id of a topic. Prefers an id that is stored in the partition directories and, if those ids differ,
    /// one whose settings are known.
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

    /// Returns the tier id of a topic, unless a lost entry may have changed it.
    pub(super) fn current_tier(&self, topic: &str) -> Option<TierId> {
        let topic = self.image.topic(topic)?;
        let may_be_outdated = self.complete_log.is_none() && self.configs.get(&topic.id)?.may_be_outdated;
        if may_be_outdated { None } else { topic.tier }
    }

    /// Returns a problem if reconstructed metadata would cut tiered partitions off from their bucket.
    pub(super) fn check_bucket_known(&self, path: &Path, partitions: &[VerifiedPartition]) -> Option<Problem> {
        let is_tiered = partitions.iter().any(|partition| partition.tier.id().is_some());
        if !is_tiered || self.image.bucket().is_some() {
            return None;
        }
        let description = "the identity of the log's bucket is lost; restore the log from its object store";
        Some(Problem::new(ProblemKind::Metadata, path, description))
    }

    /// Keeps the reconstructed topics in `events` attached to their tiers, even if their settings were lost. A topic's
    /// *tier* is its set of objects in the bucket. The partition directories also record the tier's id.
    fn restore_tiers(&self, partitions: &[VerifiedPartition], events: &mut Vec<Event>) {
        /// The bucket's list of topics, its *catalog*, has a version that the lost entries may have advanced. Skip more
        /// versions than can have been lost, so that the catalog does not appear to be newer than the metadata.
        const SKIPPED_VERSIONS: u64 = 1 << 32;

        let Some(identity) = self.image.bucket() else { return };
        let mut tiers = SortedMap::new();
        for partition in partitions {
            if let Some(topic) = partition.topic_id
                && let Some(tier) = partition.tier.id()
            {
                tiers.insert(topic, tier);
            }
        }
        for event in events.iter_mut() {
            if let Event::TopicCreated { name, id, config, .. } = event
                && tiers.contains_key(id)
                && !is_internal(name)
            {
                *config = config.clone().with_remote_storage();
            }
        }
        events.push(Event::Tier(TierEvent::TiersAssigned(tiers.into_iter().collect())));
        events.push(Event::Tier(TierEvent::BucketChanged(BucketImage {
            identity,
            catalog_version: self.image.catalog_version().saturating_add(SKIPPED_VERSIONS),
            retired: self.image.retired_tiers().to_vec(),
        })));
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
    unreadable: UnreadableBytes,
}

/// The position of the first bytes that are not part of a valid batch.
#[derive(Default, PartialEq, Eq)]
enum UnreadableBytes {
    #[default]
    None,
    AtEnd,
    BeforeValidBatch,
}

impl Records {
    fn read(storage: &dyn Storage, verified: &VerifiedPartition) -> Result<Self> {
        let log_end = verified.summary.offsets.end;
        let mut records = Self::default();
        for path in &verified.segments {
            records.read_segment(storage, path, log_end).map_err(|error| Error::io("read", path, error))?;
        }
        Ok(records)
    }

    /// Returns whether records of the partition, which has `offsets`, were lost.
    ///
    /// Unreadable bytes before a valid batch always count as a loss. At the end of the log, they count only if fewer
    /// records were read than the offsets require.
    fn lacks_any_of(&self, offsets: &Range<Offset>) -> bool {
        let expected_count = offsets.end.0.saturating_sub(offsets.start.0);
        self.unreadable == UnreadableBytes::BeforeValidBatch || (self.values.len() as u64) < expected_count
    }

    /// Adds the batches of a segment, except for any unsynced tail after `log_end`.
    fn read_segment(&mut self, storage: &dyn Storage, path: &Path, log_end: Offset) -> io::Result<()> {
        let Some(file) = if_exists(storage.open_read_only(path))? else { return Ok(()) };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let base = SegmentFileName::parse_leading_offset(&name, ".log").unwrap_or_default();
        let mut scan = FileScan::new(&*file, base, &ReadBounds { contiguous: true, ..ReadBounds::default() })?;
        scan.set_index_source(IndexSource::NextTo(storage, path));
        while scan.next_offset() < log_end
            && let Some((bytes, region)) = scan.next_region()?
        {
            match region {
                Region::Batch(_, batch) => self.read_batches(batch),
                Region::Corrupt { .. } | Region::Legacy => {
                    let end = bytes.end.min(bytes.start + MAX_CORRUPT_BYTES);
                    let contents = read_or_zeros(&*file, bytes.start..end)?;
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
                if self.unreadable == UnreadableBytes::None {
                    self.unreadable = UnreadableBytes::AtEnd;
                }
                return;
            };
            if self.unreadable == UnreadableBytes::AtEnd {
                self.unreadable = UnreadableBytes::BeforeValidBatch;
            }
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

    /// Returns the Raft entries by index, even if there are gaps. A later record replaces an entry with the same index.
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
