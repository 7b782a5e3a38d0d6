//! Checks and writes the target of an export: the directory of a Kafka broker that was formatted but has never started.
//!
//! Formatting creates `meta.properties`, and a *bootstrap snapshot* with the metadata records that the new cluster
//! starts from. [`Target::begin`] renames `meta.properties`, so that Kafka cannot start on a partial copy.
//! [`Target::finish`] adds the exported topics to the snapshot, and restores the name.

use std::path::{Path, PathBuf};

use super::bootstrap::starts_exported_records;
use crate::directory::batch_file::for_each_batch;
use crate::directory::log_dir::{KAFKA_METADATA_DIR, META_PROPERTIES_FILE};
use crate::error::{Error, LogDirProblem, Result};
use crate::partition::CheckpointKind;
use crate::record::{BatchBuilder, ControlRecord, Record, set_base_offset};
use crate::segment::SegmentFileName;
use crate::storage::checkpoint::{OffsetCheckpoint, partition_metadata, properties, write_atomically};
use crate::storage::directory::{
    LOCK_FILE_NAME, acquire_lock, file_exists, list, list_if_exists, restrict_access, sync_directory,
};
use crate::storage::directory_names::DirectoryNames;
use crate::storage::untrusted::check_no_links;
use crate::storage::{LockMode, Storage, StorageLock};
use crate::types::{LeaderEpoch, NodeId, Offset, Timestamp, TopicId, TopicPartition};
use crate::util::collections::SortedMap;

/// The name of `meta.properties` during an export.
const UNFINISHED_FILE: &str = "meta.properties.taffrail";
/// The bootstrap snapshot, in the metadata directory (KIP-1170).
const SNAPSHOT_FILE: &str = "00000000000000000000-0000000000.checkpoint";
/// The bootstrap snapshot of older Kafka versions, in the log directory.
const LEGACY_SNAPSHOT_FILE: &str = "bootstrap.checkpoint";
/// The entries that a directory can have before its first export.
const FORMATTED_ENTRIES: [&str; 5] =
    [META_PROPERTIES_FILE, KAFKA_METADATA_DIR, LEGACY_SNAPSHOT_FILE, LOCK_FILE_NAME, "lost+found"];
/// The size at which a new batch is started.
const BATCH_BYTES: usize = 256 << 10;

pub(super) struct Target<'a> {
    pub(super) storage: &'a dyn Storage,
    pub(super) directory: &'a Path,
    pub(super) node_id: NodeId,
    snapshot: Snapshot,
}

impl<'a> Target<'a> {
    /// Checks and reads the directory, without changing it.
    pub(super) fn read(storage: &'a dyn Storage, directory: &'a Path) -> Result<Self> {
        let properties_path = match read_state(storage, directory)? {
            TargetState::NewlyFormatted => directory.join(META_PROPERTIES_FILE),
            TargetState::UnfinishedExport => directory.join(UNFINISHED_FILE),
        };
        let meta = properties::read(storage, &properties_path)?.ok_or_else(|| invalid(directory))?;
        let mut snapshot = None;
        // An older Kafka version can have both files. `SNAPSHOT_FILE` then lists only the voters, which must be
        // checked too. The legacy file has the metadata records, and is the one that the export extends.
        for path in [directory.join(KAFKA_METADATA_DIR).join(SNAPSHOT_FILE), directory.join(LEGACY_SNAPSHOT_FILE)] {
            if file_exists(storage, &path)?
                && let Some(found) = Snapshot::read(storage, &path)?
            {
                snapshot = Some(found);
            }
        }
        let snapshot = snapshot.ok_or_else(|| invalid(directory))?;
        Ok(Self { storage, directory, node_id: meta.node_id, snapshot })
    }

    /// Locks the directory, marks it as unfinished, and removes the partitions of an earlier attempt.
    pub(super) fn begin(&self) -> Result<Box<dyn StorageLock>> {
        let storage = self.storage;
        check_no_links(storage, self.directory)?;
        let lock = acquire_lock(storage, &self.directory.join(LOCK_FILE_NAME), LockMode::Exclusive)?;
        if read_state(storage, self.directory)? == TargetState::NewlyFormatted {
            self.rename(META_PROPERTIES_FILE, UNFINISHED_FILE)?;
        }
        for entry in list(storage, self.directory)? {
            if entry.is_directory && !FORMATTED_ENTRIES.contains(&entry.name.as_str()) {
                let path = self.directory.join(entry.name);
                let files = list(storage, &path)?;
                let remove_error = |error| Error::io("remove", &path, error);
                for file in &files {
                    storage.remove(&path.join(&file.name)).map_err(remove_error)?;
                }
                storage.sync_directory(&path).map_err(remove_error)?;
                storage.remove_directory(&path).map_err(remove_error)?;
            }
        }
        sync_directory(storage, self.directory)?;
        Ok(lock)
    }

    /// Creates a partition's directory and returns its path. Its permissions grant no more access than those of
    /// `source`.
    pub(super) fn create_partition(&self, name: &TopicPartition, topic_id: TopicId, source: &Path) -> Result<PathBuf> {
        let path = self.directory.join(name.to_string());
        let is_taken = self.storage.list(&path).is_ok();
        if is_taken {
            // A file system that ignores case finds `Orders-0` under the name `orders-0`. `insert` fails in that case.
            DirectoryNames::read(self.storage, self.directory)?.insert(&name.to_string())?;
        }
        restrict_access(self.storage, self.directory, source)?;
        self.storage.create_directory(&path).map_err(|error| Error::io("create", &path, error))?;
        let text = partition_metadata::render(topic_id);
        write_atomically(self.storage, &path.join(partition_metadata::NAME), text.as_bytes())?;
        Ok(path)
    }

    pub(super) fn segment_path(&self, name: &TopicPartition, base_offset: Offset) -> PathBuf {
        self.directory.join(name.to_string()).join(SegmentFileName::log(base_offset).to_string())
    }

    /// Writes a whole segment, and syncs the partition's directory.
    pub(super) fn write_segment(&self, name: &TopicPartition, base_offset: Offset, bytes: &[u8]) -> Result<()> {
        write_atomically(self.storage, &self.segment_path(name, base_offset), bytes)
    }

    pub(super) fn write_checkpoint(
        &self,
        kind: CheckpointKind,
        offsets: &SortedMap<TopicPartition, Offset>,
    ) -> Result<()> {
        let text = OffsetCheckpoint::render(offsets);
        write_atomically(self.storage, &self.directory.join(kind.file_name()), text.as_bytes())
    }

    /// Adds `metadata` to the bootstrap snapshot, and lets Kafka start. Everything else must be durable.
    pub(super) fn finish(&self, metadata: &[Vec<u8>], now: Timestamp) -> Result<()> {
        let Snapshot { path, batches, next_offset, footer } = &self.snapshot;
        let (added, end) = encode_batches(metadata.iter().map(Record::new), *next_offset, LeaderEpoch(0), now)?;
        let mut footer = footer.clone();
        set_base_offset(&mut footer, end);
        write_atomically(self.storage, path, &[&batches[..], &added, &footer].concat())?;
        self.rename(UNFINISHED_FILE, META_PROPERTIES_FILE)
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        let from = self.directory.join(from);
        self.storage.rename(&from, &self.directory.join(to)).map_err(|error| Error::io("rename", from, error))?;
        sync_directory(self.storage, self.directory)
    }
}

/// The bootstrap snapshot as `kafka-storage format` wrote it.
struct Snapshot {
    path: PathBuf,
    /// The batches before the footer.
    batches: Vec<u8>,
    next_offset: Offset,
    footer: Vec<u8>,
}

impl Snapshot {
    /// Reads the snapshot, without the records of an earlier export. Returns `None` if it has no metadata records.
    fn read(storage: &dyn Storage, path: &Path) -> Result<Option<Self>> {
        let mut snapshot =
            Self { path: path.to_owned(), batches: Vec::new(), next_offset: Offset::ZERO, footer: Vec::new() };
        let mut has_metadata = false;
        let mut has_reached_earlier_export = false;
        for_each_batch(storage, path, Offset::ZERO, &mut |batch| {
            let is_control = batch.header().is_control();
            for record in batch.records() {
                let value = record.value().unwrap_or_default();
                if is_control {
                    let lists_voters =
                        ControlRecord::parse(record.key(), record.value()) == Ok(ControlRecord::KraftVoters);
                    if lists_voters && !has_single_voter(value) {
                        // Another voter could become the first controller, and would not know the topics.
                        return Err(invalid(&snapshot.path));
                    }
                } else if starts_exported_records(value) {
                    // An export was interrupted after it had extended the snapshot. From here on, keep only the footer.
                    has_reached_earlier_export = true;
                }
            }
            if batch.control() == Some(ControlRecord::SnapshotFooter) {
                snapshot.footer = batch.bytes().to_vec();
            } else if !has_reached_earlier_export {
                has_metadata |= !is_control;
                snapshot.batches.extend_from_slice(batch.bytes());
                snapshot.next_offset = batch.header().next_offset();
            }
            Ok(())
        })?;
        if has_metadata && !snapshot.footer.is_empty() { Ok(Some(snapshot)) } else { Ok(None) }
    }
}

/// Checks the value of a `VotersRecord`, which has a 2-byte version, and then the number of voters plus one.
fn has_single_voter(voters_record: &[u8]) -> bool {
    voters_record.get(2) == Some(&2)
}

/// The states of a directory in which an export can start.
#[derive(PartialEq, Eq)]
enum TargetState {
    NewlyFormatted,
    UnfinishedExport,
}

/// Fails if Kafka has used `directory`, or if it has a finished export.
fn read_state(storage: &dyn Storage, directory: &Path) -> Result<TargetState> {
    let entries = list_if_exists(storage, directory)?.unwrap_or_default();
    let contains = |name| entries.iter().any(|entry| entry.name == name);
    let metadata_files = list_if_exists(storage, &directory.join(KAFKA_METADATA_DIR))?.unwrap_or_default();
    let has_kafka_started = !metadata_files.iter().all(|file| file.name.starts_with(SNAPSHOT_FILE));
    let has_unfinished_export = contains(UNFINISHED_FILE) && !contains(META_PROPERTIES_FILE);
    let is_newly_formatted = entries.iter().all(|entry| FORMATTED_ENTRIES.contains(&entry.name.as_str()));
    if has_kafka_started {
        Err(invalid(directory))
    } else if has_unfinished_export {
        Ok(TargetState::UnfinishedExport)
    } else if is_newly_formatted {
        Ok(TargetState::NewlyFormatted)
    } else {
        Err(invalid(directory))
    }
}

fn invalid(path: &Path) -> Error {
    Error::InvalidLogDir { path: path.to_owned(), reason: LogDirProblem::InvalidExportTarget }
}

/// Encodes `records` as consecutive batches from `offset` on. Also returns the offset after the last record.
pub(super) fn encode_batches<'a>(
    records: impl Iterator<Item = Record<'a>>,
    mut offset: Offset,
    epoch: LeaderEpoch,
    now: Timestamp,
) -> Result<(Vec<u8>, Offset)> {
    let mut records = records.peekable();
    let mut bytes = Vec::new();
    while records.peek().is_some() {
        let mut batch = BatchBuilder::new();
        batch.set_base_offset(offset);
        batch.set_leader_epoch(epoch);
        while batch.size_bytes() < BATCH_BYTES {
            let Some(record) = records.next() else { break };
            batch.push(&record.timestamp(now))?;
        }
        offset = offset.plus(batch.len() as u64);
        bytes.extend_from_slice(batch.encode()?);
    }
    Ok((bytes, offset))
}
