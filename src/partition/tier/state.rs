//! Tracks what a partition knows about its tier, and keeps that consistent with its files.
//!
//! The *tier* is the set of objects that the partition's topic has uploaded to the bucket. The partition's *manifest*
//! is the object that lists its part of them.
//!
//! The leader deletes the objects below its log start offset, so damage to the disk must never advance that offset. It
//! is stored in the [`TierFile`]. If that file were lost unnoticed, the log would start at its first local record, and
//! the leader would delete all earlier ones. A bit in the partition's flags therefore records that the file must exist.
//! If the file is lost, the log starts at offset 0 until a manifest or a leader corrects it.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::download_state::DownloadState;
use super::faults::Faults;
use super::file::{TierFile, TierFiles};
use crate::clock::MonotonicTime;
use crate::config::{BucketAccess, PartitionTiering};
use crate::error::{Error, Result, TierProblem};
use crate::storage::{DirEntry, Storage};
use crate::tiering::format::{Manifest, Page};
use crate::types::{Fault, Offset, TierId};
use crate::util::sync::Mutex;

/// The state of a tiered partition.
#[derive(Clone, Debug)]
pub(crate) struct TierState {
    pub(crate) config: PartitionTiering,
    /// The first retained offset, including the records that are only in the bucket.
    pub(crate) log_start: Offset,
    /// The offset below which the records have been uploaded.
    pub(crate) tiered_offset: Offset,
    /// The latest manifest that is known to match the log.
    pub(crate) manifest: Option<Arc<Manifest>>,
    /// The oldest *page* of that manifest, which is a separately stored list of its older objects. With the page,
    /// retention can delete those objects one at a time.
    pub(crate) first_page: Option<Arc<Page>>,
    pub(crate) requests: TierRequests,
    /// The offset below which the leader has found the records in the bucket. It is 0 after a restart.
    pub(crate) confirmed_end: Offset,
    /// Whether the replica has yet to compare its log with the manifest, as a leader and since it was opened.
    pub(crate) awaits_manifest: bool,
    /// The signs that objects in the bucket are missing or damaged.
    pub(crate) faults: Faults,
    /// The location of an object which shows that this log is an old or second copy.
    pub(crate) conflict: Option<String>,
    /// The log end offset when the partition was opened or began to lead. No earlier leader can have uploaded more, so
    /// a manifest that is longer was written either by this leader or by another copy of the log.
    pub(crate) inherited_end: Offset,
    pub(crate) upload_status: UploadStatus,
    pub(crate) download: DownloadState,
}

/// The work that a partition waits for. Each request covers the records below its offset.
#[derive(Clone, Debug, Default)]
pub(crate) struct TierRequests {
    /// An upload that the committed offsets of consumer groups wait for.
    pub(crate) upload_for_commits: Offset,
    /// An upload that would let records leave the disk.
    pub(crate) upload_for_space: Offset,
    /// The removal of uploaded segments from the disk, once their records have been verified in the bucket.
    pub(crate) eviction: Offset,
}

/// The progress of a partition's uploader.
#[derive(Clone, Debug, Default)]
pub(crate) struct UploadStatus {
    /// The time since which stable records have been waiting for their upload.
    pub(crate) pending_since: Option<MonotonicTime>,
    /// The error of the latest attempt, if it has failed.
    pub(crate) last_error: Option<Error>,
}

/// Owns a partition's [`TierState`]. Only recovery and the holder of the removal lock may save it, or change its id.
#[derive(Debug)]
pub(crate) struct TierTracker {
    /// `None` unless the partition is tiered. This lock is never held during I/O.
    state: Mutex<Option<TierState>>,
    files: Mutex<TierFiles>,
    /// The value for [`TierFile::synced_offset`]. Only recovery and the holder of the writer lock may change it.
    synced_offset: Mutex<Offset>,
    flag: Mutex<RequirementFlag>,
    /// Mirrors the access in [`TierState::config`], so that an append needs no lock.
    is_read_replica: AtomicBool,
    /// Mirrors [`TierState::conflict`], for the same reason.
    has_conflict: AtomicBool,
    /// The tier that the directory had when it was opened.
    initial_tier: Option<TierId>,
    /// Compaction is suspended while this has any clones.
    suspension: CompactionSuspension,
}

/// Suspends a partition's compaction until it is dropped.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompactionSuspension(Arc<()>);

/// Whether the tier file must exist. This is stored as a bit in the partition's flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileRequirement {
    /// The file was never created, so no record has left the disk.
    NotRequired,
    /// If the file is missing, it was lost, and the bucket may have records below the local log start offset.
    Required,
}

/// The [`FileRequirement`] that the partition's flags should have, and the one that they have on the disk.
#[derive(Clone, Copy, Debug)]
struct RequirementFlag {
    wanted: FileRequirement,
    /// `None` after a failed write, because the failed write or any later write of the flags may have changed the bit.
    stored: Option<FileRequirement>,
}

impl TierTracker {
    pub(crate) fn new(storage: &Arc<dyn Storage>, directory: &Path, entries: &[DirEntry]) -> Self {
        Self {
            state: Mutex::new(None),
            files: Mutex::new(TierFiles::new(storage, directory, entries)),
            synced_offset: Mutex::new(TierFile::synced_offset(entries).unwrap_or_default()),
            flag: Mutex::new(RequirementFlag {
                wanted: FileRequirement::NotRequired,
                stored: Some(FileRequirement::NotRequired),
            }),
            is_read_replica: AtomicBool::new(false),
            has_conflict: AtomicBool::new(false),
            initial_tier: TierFile::find(entries).map(|file| file.id),
            suspension: CompactionSuspension::default(),
        }
    }

    pub(crate) fn state(&self) -> Option<TierState> {
        self.state.lock().clone()
    }

    /// Reads or changes the state in memory. Returns `None` if the partition is not tiered.
    pub(crate) fn with_state<T>(&self, access: impl FnOnce(&mut TierState) -> T) -> Option<T> {
        self.state.lock().as_mut().map(access)
    }

    pub(crate) fn id(&self) -> Option<TierId> {
        self.with_state(|state| state.config.id)
    }

    #[inline]
    pub(crate) fn is_read_replica(&self) -> bool {
        self.is_read_replica.load(Ordering::Relaxed)
    }

    pub(crate) fn log_start(&self) -> Option<Offset> {
        self.with_state(|state| state.log_start)
    }

    /// Fails if an append at `log_end` could reuse an offset of another copy of the log.
    #[inline]
    pub(crate) fn check_no_conflict(&self, log_end: Offset) -> Result<()> {
        if !self.has_conflict.load(Ordering::Relaxed) {
            return Ok(());
        }
        let Some(TierState { conflict: Some(location), tiered_offset, .. }) = self.state() else { return Ok(()) };
        let mut detail = "the object contradicts this log, which therefore rejects appends".to_owned();
        if tiered_offset < log_end {
            detail = format!("{detail}, and may have reused the offsets {tiered_offset}..{log_end}");
        }
        Err(Error::Tier { location, problem: TierProblem::Diverged, detail })
    }

    /// See [`TierState::inherited_end`].
    pub(crate) fn set_inherited_end(&self, log_end: Offset) {
        self.with_state(|state| state.inherited_end = log_end);
    }

    /// See [`TierState::conflict`].
    pub(crate) fn set_conflict(&self, location: Option<String>) {
        self.has_conflict.store(location.is_some(), Ordering::Relaxed);
        self.with_state(|state| state.conflict = location);
    }

    pub(super) fn is_compaction_suspended(&self) -> bool {
        Arc::strong_count(&self.suspension.0) > 1
    }

    /// Keeps compaction from changing the log until the result is dropped. Unlike a pin, this allows deletions.
    pub(crate) fn suspend_compaction(&self) -> CompactionSuspension {
        self.suspension.clone()
    }

    /// Returns whether the tier file has been created, so that its absence would mean that it was lost.
    pub(crate) fn requires_file(&self) -> bool {
        self.flag.lock().wanted == FileRequirement::Required
    }

    /// Returns whether the directory had a current tier when it was opened.
    pub(super) const fn was_tiered(&self) -> bool {
        self.initial_tier.is_some()
    }

    /// Sets the initial state. `stored` comes from the partition's flags.
    pub(super) fn load(&self, config: Option<PartitionTiering>, stored: FileRequirement) {
        let log_start = match (self.initial_tier, stored) {
            // The tier file was lost, so any offset may still be in the bucket.
            (None, FileRequirement::Required) => Offset::ZERO,
            // Recovery lowers this to the local log start offset.
            _ => Offset::MAX,
        };
        self.configure(config, log_start);
        // If the topic has another tier now, or none, the stored bit describes the previous tier's file.
        let has_left_tier = self.id() != self.initial_tier && self.was_tiered();
        let wanted = if has_left_tier { FileRequirement::NotRequired } else { stored };
        *self.flag.lock() = RequirementFlag { wanted, stored: Some(stored) };
    }

    /// Applies `config` in memory. A tier that has no file yet starts at `log_start`.
    pub(crate) fn configure(&self, config: Option<PartitionTiering>, log_start: Offset) {
        let is_read_replica = config.is_some_and(|config| config.access == BucketAccess::ReadReplica);
        self.is_read_replica.store(is_read_replica, Ordering::Relaxed);
        if let Some(config) = config
            && self.id() == Some(config.id)
        {
            self.with_state(|state| state.config = config);
            return;
        }
        let state = config.map(|config| self.initial_state(config, log_start));
        *self.state.lock() = state;
        self.flag.lock().wanted = FileRequirement::NotRequired;
    }

    fn initial_state(&self, config: PartitionTiering, log_start: Offset) -> TierState {
        let mut state = TierState {
            config,
            log_start,
            tiered_offset: Offset::ZERO,
            manifest: None,
            first_page: None,
            requests: TierRequests::default(),
            confirmed_end: Offset::ZERO,
            awaits_manifest: true,
            faults: Faults::default(),
            conflict: None,
            inherited_end: Offset::ZERO,
            upload_status: UploadStatus::default(),
            download: DownloadState::default(),
        };
        if let Some(file) = self.files.lock().get(config.id) {
            state.log_start = file.log_start;
            state.tiered_offset = file.tiered_offset;
            if let Some(offset) = file.damaged_offset {
                state.faults.confirm(Fault::Object(offset));
            }
        }
        state
    }

    /// Durably sets the log start offset, and stores the tiered offset.
    ///
    /// Succeeds without storing anything if the disk is too full to create the file. No record has left the disk in
    /// that case, and none may until [`Self::requires_file`] returns `true`.
    pub(crate) fn save(&self, log_start: Offset) -> Result<()> {
        let mut files = self.files.lock();
        let synced_offset = *self.synced_offset.lock();
        let file = self.with_state(|state| TierFile {
            id: state.config.id,
            log_start,
            tiered_offset: state.tiered_offset,
            max_evicted_timestamp: None,
            damaged_offset: state.faults.damaged_offset(),
            synced_offset,
            is_former: false,
        });
        let Some(file) = file else {
            // The partition is not tiered. Keep the file of the previous tier until the stored flags no longer require
            // a file. Otherwise, if the partition got a new tier, that tier's file would count as lost.
            let stored = self.flag.lock().stored;
            return if stored == Some(FileRequirement::NotRequired) { files.save(None) } else { Ok(()) };
        };
        match files.save(Some(file)) {
            Ok(()) => self.flag.lock().wanted = FileRequirement::Required,
            Err(error) if error.is_disk_full() && files.get(file.id).is_none() => {}
            Err(error) => return Err(error),
        }
        self.with_state(|state| state.log_start = log_start);
        Ok(())
    }

    /// Durably forgets the uploads, for a log that starts again at `log_start`.
    pub(crate) fn restart_at(&self, log_start: Offset) -> Result<()> {
        self.with_state(|state| state.tiered_offset = Offset::ZERO);
        self.save(log_start)
    }

    /// Makes the next save record that the log is synced up to `synced`. Does nothing if the recorded offset already
    /// covers the uploaded records, which end at `uploaded_end`.
    ///
    /// A power loss can take back the synced offset in `inventory.taffrail`. Recovery would then mistake a corrupt
    /// uploaded batch for the start of an unsynced tail, and cut the newer records.
    pub(crate) fn record_sync(&self, synced: Offset, uploaded_end: Offset) {
        let mut recorded = self.synced_offset.lock();
        if *recorded < uploaded_end.min(synced) {
            *recorded = synced;
        }
    }

    /// Durably lowers the synced offset to at most `end`. This must precede the removal of any records above it.
    pub(crate) fn retract_sync(&self, end: Offset) -> Result<()> {
        if *self.synced_offset.lock() <= end {
            return Ok(());
        }
        let mut files = self.files.lock();
        files.save_synced_offset(end)?;
        *self.synced_offset.lock() = end;
        Ok(())
    }

    /// Stores the faults in an existing file. Changes nothing else, and so needs no removal lock.
    pub(super) fn save_faults(&self) -> Result<()> {
        let mut files = self.files.lock();
        let Some(state) = self.state() else { return Ok(()) };
        let synced_offset = *self.synced_offset.lock();
        match files.get(state.config.id) {
            Some(file) if !file.is_former => {
                files.save(Some(TierFile { damaged_offset: state.faults.damaged_offset(), synced_offset, ..file }))
            }
            _ => Ok(()),
        }
    }

    /// Updates an existing file, so that the next run knows the tiered offset before it has read the manifest.
    pub(crate) fn save_tiered_offset(&self) -> Result<()> {
        match self.log_start() {
            Some(log_start) if self.requires_file() => self.save(log_start),
            _ => Ok(()),
        }
    }

    /// Returns whether the partition's flags on the disk are known to agree with [`Self::requires_file`].
    pub(super) fn is_flag_stored(&self) -> bool {
        let flag = self.flag.lock();
        flag.stored == Some(flag.wanted)
    }

    pub(super) fn mark_flag_unknown(&self) {
        self.flag.lock().stored = None;
    }

    pub(super) fn mark_flag_stored(&self) {
        let mut flag = self.flag.lock();
        flag.stored = Some(flag.wanted);
    }

    /// Returns the partition's tier and its settings. Does not block.
    pub(crate) fn config(&self) -> Option<PartitionTiering> {
        self.with_state(|state| state.config)
    }

    /// Returns the manifest last passed to `TieredLog::set_manifest`, which may be out of date. Does not block.
    pub(crate) fn manifest(&self) -> Option<Arc<Manifest>> {
        self.with_state(|state| state.manifest.clone())?
    }

    /// See [`TierState::confirmed_end`].
    pub(crate) fn confirmed_end(&self) -> Offset {
        self.with_state(|state| state.confirmed_end).unwrap_or_default()
    }

    /// See [`TierState::inherited_end`].
    pub(crate) fn inherited_end(&self) -> Offset {
        self.with_state(|state| state.inherited_end).unwrap_or_default()
    }

    /// See [`TierState::awaits_manifest`].
    pub(crate) fn awaits_manifest(&self) -> bool {
        self.with_state(|state| state.awaits_manifest).unwrap_or_default()
    }

    pub(crate) fn faults(&self) -> Faults {
        self.with_state(|state| state.faults.clone()).unwrap_or_default()
    }

    /// See [`UploadStatus::last_error`].
    pub(crate) fn upload_error(&self) -> Option<Error> {
        self.with_state(|state| state.upload_status.last_error.clone())?
    }

    /// Records the progress of the uploader, for statistics and alerts. Does not block.
    pub(crate) fn set_upload_status(&self, status: UploadStatus) {
        self.with_state(|state| state.upload_status = status);
    }

    /// Asks the node to verify the uploaded records below `end`, and then to remove their segments from the disk. Does
    /// not block.
    pub(crate) fn request_eviction(&self, end: Offset) {
        self.with_state(|state| state.requests.eviction = state.requests.eviction.max(end));
    }

    /// Forgets the request for an eviction, unless one for more than `end` has arrived since. Does not block.
    pub(crate) fn end_eviction_request(&self, end: Offset) {
        self.with_state(|state| {
            if state.requests.eviction <= end {
                state.requests.eviction = Offset::ZERO;
            }
        });
    }

    /// Returns the offset below which records should not wait for the upload interval. Does not block.
    pub(crate) fn due_offset(&self) -> Offset {
        self.with_state(|state| state.requests.upload_for_commits).unwrap_or_default()
    }

    pub(crate) fn set_due_offset(&self, offset: Offset) {
        self.with_state(|state| state.requests.upload_for_commits = offset);
    }
}
