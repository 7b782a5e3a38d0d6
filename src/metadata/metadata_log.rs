//! On-disk storage for the metadata quorum's Raft log and snapshot.
//!
//! ```text
//!   <log>/__taffrail_metadata-0/*.log                 Raft records, one batch per write
//!   <log>/__taffrail_metadata-0/snapshot.taffrail     the latest snapshot, version 0:
//!
//!      byte  0  8  index of the last included entry
//!            8  4  epoch of that entry
//!           12  .. state machine snapshot
//! ```
//!
//! A snapshot is made durable first. The remaining Raft log is then rewritten to a new segment with a *snapshot
//! marker*, a record that names the last entry in the snapshot. Finally, the older segments are deleted.
//!
//! The partition's *synced offset*, the end of its synced records, is itself stored durably before an entry or a vote
//! is acknowledged. Recovery can therefore truncate invalid data above that offset, which was never acknowledged. If
//! there is corruption below that offset, opening the partition fails, because a truncation would lose topics.
//!
//! A snapshot from another voter is ahead of the local log, so it cannot replace the current snapshot until its
//! snapshot marker has been appended to the log. Until then it is kept in `received-snapshot.taffrail`, in the same
//! format.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::feed::{Snapshot, encode_snapshot, parse_snapshot};
use crate::clock::Clock;
use crate::config::{Durability, PartitionConfig};
use crate::error::{Error, Result, Unreadable};
use crate::metadata::quorum::record::RaftRecord;
use crate::metadata::quorum::{EntryId, Persist, RaftLog, RaftLogLoader};
pub(crate) use crate::metadata::state_machine::MAX_SNAPSHOT_BYTES;
use crate::partition::{AppendTicket, LogContext, OffsetCheckpoints, Partition, PartitionKind, ReadLimit, ReadOptions};
use crate::record::builder::{BatchBuilder, Record};
use crate::storage::checkpoint::{check_readable_size, read_framed, write_framed};
use crate::storage::directory::{METADATA_DIR, make_private, sync_directory};
use crate::storage::{Storage, formats};
use crate::types::{Offset, TopicId};
use crate::util::trace;

pub(crate) const SNAPSHOT_FILE: &str = formats::SNAPSHOT.name;
pub(crate) const RECEIVED_SNAPSHOT_FILE: &str = formats::RECEIVED_SNAPSHOT.name;
pub(crate) const SNAPSHOT_VERSION: u16 = formats::SNAPSHOT.version;
/// The topic id of the metadata log. It ends in 1, like the id of Kafka's metadata topic.
pub(crate) const METADATA_TOPIC_ID: TopicId = TopicId(*b"taffrail\0\0\0\0\0\0\0\x01");
/// The size limit of a segment, and also that of a batch. One entry can change every topic and partition, so it can be
/// almost as large as a snapshot.
pub(crate) const SEGMENT_BYTES: u32 = 256 << 20;
/// The approximate batch size for rewriting the Raft log after a snapshot.
const REWRITE_BATCH_BYTES: usize = 512 << 10;

/// The partition and snapshot file that persist a [`RaftLog`].
#[derive(Debug)]
pub(crate) struct MetadataLog {
    partition: Partition,
    storage: Arc<dyn Storage>,
    path: PathBuf,
    clock: Arc<dyn Clock>,
    builder: BatchBuilder,
}

impl MetadataLog {
    /// Opens the metadata partition of the log in `directory`, creating it if necessary.
    pub(crate) fn open(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        checkpoints: &Arc<OffsetCheckpoints>,
        clock: &Arc<dyn Clock>,
    ) -> Result<Self> {
        let path = directory.join(METADATA_DIR);
        let context = LogContext {
            checkpoints: Arc::clone(checkpoints),
            topic_id: METADATA_TOPIC_ID,
            flush_listener: None,
            kind: PartitionKind::Metadata,
            node_id: None,
        };
        let config = PartitionConfig::new()
            .durability(Durability::Sync)
            .segment_bytes(SEGMENT_BYTES)
            .max_message_bytes(SEGMENT_BYTES);
        let partition = Partition::builder(&path)
            .config(config)
            .storage(Arc::clone(storage))
            .clock(Arc::clone(clock))
            .in_log(context)
            .open()?;
        sync_directory(&**storage, directory)?;
        Ok(Self {
            partition,
            storage: Arc::clone(storage),
            path,
            clock: Arc::clone(clock),
            builder: BatchBuilder::new(),
        })
    }

    pub(crate) const fn partition(&self) -> &Partition {
        &self.partition
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.partition.log_end_offset() == Offset::ZERO
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the latest snapshot and the Raft log that follows it.
    pub(crate) fn load(&self) -> Result<(RaftLog, Option<Snapshot>)> {
        let mut replay = RaftLogLoader::default();
        let mut offset = self.partition.log_start_offset();
        let options = ReadOptions::new().up_to(ReadLimit::LogEnd);
        while offset < self.partition.log_end_offset() {
            let fetched = self.partition.try_read(offset, options)?;
            for record in &fetched {
                let bytes = record.value().unwrap_or_default();
                self.protect_credentials(bytes);
                let result = replay.replay(bytes);
                result.map_err(|reason| self.corruption_error(record.offset(), reason))?;
            }
            offset = fetched.next_offset();
        }
        let mut raft_log = replay.finish().map_err(|reason| self.corruption_error(offset, reason))?;
        let snapshot = self.load_snapshot(&raft_log)?;
        if let Some((last_included, _)) = snapshot {
            // A crash may have prevented the snapshot marker from being written.
            let result = raft_log.apply(raft_log.snapshot_marker(last_included));
            result.map_err(|reason| self.corruption_error(last_included.index, reason))?;
        }
        if !self.partition.recovery().clean_shutdown {
            // Recovery may have kept entries that were never acknowledged. The quorum treats all loaded entries as
            // durable and may acknowledge them, so the stored synced offset must cover them first.
            self.partition.flusher().persist_synced_offset()?;
        }
        Ok((raft_log, snapshot))
    }

    /// Reads and validates the snapshot. After a crash it may be newer than the log's snapshot marker, but never older.
    fn load_snapshot(&self, raft_log: &RaftLog) -> Result<Option<Snapshot>> {
        let mut snapshot = self.read_snapshot_file(SNAPSHOT_FILE, raft_log)?;
        let stored_id = snapshot.as_ref().map(|(last_included, _)| *last_included);
        if missing_snapshot(raft_log, stored_id).is_some()
            && let Some((last_included, bytes)) = self.read_snapshot_file(RECEIVED_SNAPSHOT_FILE, raft_log)?
        {
            // The log has the marker of a newer snapshot, so `install_snapshot` was interrupted. Finish its work.
            self.write_snapshot_file(SNAPSHOT_FILE, last_included, &bytes)?;
            snapshot = Some((last_included, bytes));
        }
        let snapshot_id = snapshot.as_ref().map(|(last_included, _)| *last_included);
        self.check_snapshot_matches_log(snapshot_id, raft_log)?;
        Ok(snapshot)
    }

    /// Returns `None` if the file does not exist. Corruption is reported at the start of `raft_log`.
    fn read_snapshot_file(&self, name: &str, raft_log: &RaftLog) -> Result<Option<Snapshot>> {
        let path = self.path.join(name);
        let Some(bytes) = read_framed(&*self.storage, &path, SNAPSHOT_VERSION, MAX_SNAPSHOT_BYTES)? else {
            return Ok(None);
        };
        self.protect_credentials(&bytes);
        let snapshot =
            parse_snapshot(&bytes).map_err(|reason| self.corruption_error(raft_log.start_index(), reason))?;
        Ok(Some(snapshot))
    }

    /// Checks that neither the log nor the snapshot was lost. `snapshot_id` is the snapshot's last included entry.
    fn check_snapshot_matches_log(&self, snapshot_id: Option<EntryId>, raft_log: &RaftLog) -> Result<()> {
        // A snapshot contains only synced entries, so a shorter log has lost data. New entries would reuse indexes that
        // the snapshot covers, and replay would skip them.
        if let Some(last_included) = snapshot_id
            && last_included.index >= raft_log.end_index()
        {
            return Err(self.corruption_error(
                raft_log.end_index(),
                format!("the log ends here, but the snapshot includes entry {last_included}"),
            ));
        }
        // The log start offset advances only after a snapshot marker has been written, so a missing one means that
        // data was lost.
        if self.partition.log_start_offset() > Offset::ZERO && raft_log.snapshot().is_none() {
            let reason =
                format!("the log starts at offset {} but has no snapshot marker", self.partition.log_start_offset());
            return Err(self.corruption_error(self.partition.log_start_offset(), reason));
        }
        if let Some(missing_id) = missing_snapshot(raft_log, snapshot_id) {
            let reason = format!("the snapshot up to entry {missing_id} is missing");
            return Err(self.corruption_error(raft_log.start_index(), reason));
        }
        Ok(())
    }

    /// Appends the quorum's records as one batch. The caller must wait for the sync by passing the returned ticket to
    /// [`Self::wait_durable`].
    pub(crate) fn append(&mut self, persist: &Persist) -> Result<AppendTicket> {
        let records = RaftRecord::from_persist(persist);
        self.append_records(&records)
    }

    /// Returns once the records of an append may be acknowledged.
    pub(crate) fn wait_durable(&self, ticket: AppendTicket) -> Result<()> {
        self.partition.flusher().wait_durable(ticket)?;
        self.partition.flusher().persist_synced_offset()
    }

    fn append_records(&mut self, records: &[RaftRecord]) -> Result<AppendTicket> {
        self.builder.clear();
        self.builder.default_timestamp(self.clock.wall());
        for record in records {
            let bytes = record.encode();
            let became_private = self.protect_credentials(&bytes);
            if became_private {
                // Another user may have opened the active segment before the directory became private, and could still
                // read it. Write the credentials to a new segment.
                self.partition.roll()?;
            }
            self.builder.push(&Record::new(&bytes))?;
        }
        let appended = self.partition.append(&mut self.builder)?;
        Ok(appended.ticket())
    }

    /// Durably writes a snapshot, rewrites `raft_log` to a new segment, and deletes the older segments. `raft_log` must
    /// already contain the snapshot marker.
    pub(crate) fn write_snapshot(&mut self, raft_log: &RaftLog, last_included: EntryId, snapshot: &[u8]) -> Result<()> {
        self.write_snapshot_file(SNAPSHOT_FILE, last_included, snapshot)?;
        self.partition.roll()?;
        let new_start_offset = self.partition.log_end_offset();
        self.append_all(raft_log)?;
        self.partition.delete_records(new_start_offset)?;
        Ok(())
    }

    /// Durably appends the records that reproduce `raft_log`.
    pub(crate) fn append_all(&mut self, raft_log: &RaftLog) -> Result<()> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for record in raft_log.records() {
            bytes += record.encode().len();
            batch.push(record);
            if bytes >= REWRITE_BATCH_BYTES {
                self.append_records(&batch)?;
                batch.clear();
                bytes = 0;
            }
        }
        if !batch.is_empty() {
            self.append_records(&batch)?;
        }
        self.partition.sync_log()?;
        self.partition.flusher().persist_synced_offset()
    }

    /// Like [`Self::write_snapshot`], for a snapshot that includes entries that the stored log may lack.
    pub(crate) fn install_snapshot(
        &mut self,
        raft_log: &RaftLog,
        last_included: EntryId,
        snapshot: &[u8],
    ) -> Result<()> {
        self.write_snapshot_file(RECEIVED_SNAPSHOT_FILE, last_included, snapshot)?;
        let ticket = self.append_records(&[raft_log.snapshot_marker(last_included)])?;
        self.wait_durable(ticket)?;
        self.write_snapshot(raft_log, last_included, snapshot)?;
        let received = self.path.join(RECEIVED_SNAPSHOT_FILE);
        self.storage.remove(&received).map_err(|error| Error::io("remove", received, error))
    }

    fn write_snapshot_file(&self, name: &str, last_included: EntryId, snapshot: &[u8]) -> Result<()> {
        let content = encode_snapshot(last_included, snapshot);
        let path = self.path.join(name);
        check_readable_size(&path, &content, MAX_SNAPSHOT_BYTES)?;
        self.protect_credentials(&content);
        write_framed(&*self.storage, &path, SNAPSHOT_VERSION, &content)
    }

    /// Makes the directory private if `bytes` have credentials, and returns `true` if it was not private before. A
    /// directory without credentials keeps its permissions, so that other users can open the log read-only.
    fn protect_credentials(&self, bytes: &[u8]) -> bool {
        if !has_credentials(bytes) {
            return false;
        }
        match make_private(&*self.storage, &self.path) {
            Ok(has_changed) => has_changed,
            // Some volumes have fixed permissions. A voter must store the quorum's entries nevertheless.
            Err(error) => {
                trace::warn!(self.path, error = &error, "other users may be able to read password hashes");
                false
            }
        }
    }

    pub(crate) fn corruption_error(&self, offset: Offset, reason: impl Into<Unreadable>) -> Error {
        unreadable_log_error(&self.path, offset, reason.into())
    }
}

/// Returns the entry that the log's snapshot marker names, if the snapshot file is absent or ends before that entry.
/// `stored_id` is the last entry that the file includes.
fn missing_snapshot(raft_log: &RaftLog, stored_id: Option<EntryId>) -> Option<EntryId> {
    let marked_id = raft_log.snapshot()?;
    match stored_id {
        Some(stored_id) if stored_id >= marked_id => None,
        _ => Some(marked_id),
    }
}

/// Returns whether encoded metadata has a SCRAM credential, which is text in the format of RFC 5803. This searches the
/// bytes, because a voter stores entries and snapshots before it decodes them.
pub(crate) fn has_credentials(bytes: &[u8]) -> bool {
    bytes.array_windows().any(|text| matches!(text, b"SCRAM-SHA-256$" | b"SCRAM-SHA-512$"))
}

/// Returns the error for a metadata log that is corrupt, or that only another release or build can read.
pub(crate) fn unreadable_log_error(path: &Path, offset: Offset, reason: Unreadable) -> Error {
    reason.into_error(path, |reason| Error::CorruptMetadataLog { path: path.to_owned(), offset, reason })
}
