//! The steps of a sync that need the writer lock: collecting the files before, and marking them as synced afterwards.

use std::sync::Arc;

use super::local_log::DirectoryVersion;
use super::roll_state::SyncRequest;
use super::writer::Writer;
use crate::error::Result;
use crate::partition::journal::MAX_TAIL_BYTES;
use crate::segment::SegmentReader;
use crate::types::Offset;

/// Which segments a sync covers. Every sync also covers the producer snapshots and, if it has changed, the directory.
pub(super) enum SyncScope {
    SealedSegments,
    /// The sealed segments and the active one. Appends made during this sync are left to the next one.
    WholeLog {
        active: Arc<SegmentReader>,
        /// Identifies the roll that is waiting for this sync, if any.
        roll_request: Option<SyncRequest>,
    },
}

/// The files that one sync must cover.
pub(super) struct PendingSync {
    /// The offset below which these files hold all unsynced records.
    pub(super) end: Offset,
    /// The reset count. A truncation or reopen advances it, which invalidates this sync.
    pub(super) reset_count: u64,
    pub(super) sealed: Vec<Arc<SegmentReader>>,
    /// Offsets of the unsynced producer snapshots.
    pub(super) snapshots: Vec<Offset>,
    pub(super) scope: SyncScope,
    /// Set if the directory needs a sync.
    pub(super) directory_version: Option<DirectoryVersion>,
    /// Whether the partition may have entries in the journal. If so, the journal may sync the same segment
    /// concurrently, before it overwrites those entries.
    uses_journal: bool,
}

impl PendingSync {
    /// Collects the files to sync, and extends the preallocation so that the same fsync covers it.
    pub(super) fn of_whole_log(writer: &mut Writer) -> Result<Self> {
        if !writer.settings.requires_sync() {
            writer.log.trim_unsynced_preallocation().map_err(|error| writer.health.fail_sync(error))?;
        } else if writer.journal.tail_bytes(writer.log.active()) > MAX_TAIL_BYTES {
            // Writing zeros ahead of this much data costs more than it saves.
            writer.log.restart_preallocation();
        } else if writer.roll_state.is_idle() {
            writer.log.preallocate()?;
        }
        writer.metadata.flush_flags().map_err(|error| writer.health.fail_sync(error))?;
        writer.journal.set_tail_start(writer.active_size());
        writer.flush.running_syncs.forget_failures();
        writer.flush.scheduler.cancel();
        Ok(Self {
            end: writer.published.log_end(),
            scope: SyncScope::WholeLog {
                active: Arc::clone(writer.log.active()),
                roll_request: writer.roll_state.sync_request(),
            },
            ..Self::of_sealed_segments(writer)
        })
    }

    /// Collects the files to sync, except the active segment. The synced offset may advance afterwards only if the
    /// caller has flushed the partition's flags.
    pub(super) fn of_sealed_segments(writer: &Writer) -> Self {
        Self {
            // A failed append may have left an empty segment that starts after the log end offset.
            end: writer.log.active().base_offset().min(writer.published.log_end()),
            reset_count: writer.flush.reset_count(),
            sealed: writer.log.unsynced_sealed().to_vec(),
            snapshots: writer.producers.unsynced_snapshots(),
            scope: SyncScope::SealedSegments,
            directory_version: writer.log.unsynced_directory_version(),
            uses_journal: writer.journal.has_stamp(),
        }
    }

    /// Returns whether neither a segment nor the directory needs this sync.
    pub(super) fn covers_only_snapshots(&self) -> bool {
        matches!(self.scope, SyncScope::SealedSegments) && self.sealed.is_empty() && self.directory_version.is_none()
    }

    fn roll_request(&self) -> Option<SyncRequest> {
        match self.scope {
            SyncScope::SealedSegments => None,
            SyncScope::WholeLog { roll_request, .. } => roll_request,
        }
    }

    /// Returns whether [`Self::complete`] has anything to record. Most syncs can skip it, and with it the writer lock.
    pub(super) fn needs_completion(&self) -> bool {
        let has_other_files = !self.sealed.is_empty() || !self.snapshots.is_empty() || self.directory_version.is_some();
        has_other_files || self.uses_journal || self.roll_request().is_some()
    }

    /// Marks the files as synced, unless a truncation or reopen has invalidated the sync.
    ///
    /// Files stay listed as unsynced until this point, so that a concurrent sync or close covers them too. If the
    /// active segment was sealed in the meantime it stays listed, because it may have grown after its fsync.
    pub(super) fn complete(&self, writer: &mut Writer) {
        writer.producers.mark_snapshots_synced(&self.snapshots);
        if writer.flush.reset_count() != self.reset_count {
            return;
        }
        writer.log.mark_synced(&self.sealed, self.directory_version);
        writer.journal.mark_synced(self.end);
        if let Some(request) = self.roll_request() {
            writer.roll_state.complete_sync(request);
        }
    }
}
