//! Orders the steps of each change to the log across its segments, metadata and producer state.
//!
//! Readers see the log through the published offsets and the view (`LogSegments`). A failure that leaves the files in
//! an unknown state *poisons* the partition, which then rejects writes until it is reopened.
//!
//! Each longer operation has its own file, and borrows the [`Writer`]: `append.rs`, `follower_append.rs`, `roll.rs`,
//! `truncate.rs` and `pending_sync.rs`. This file has the steps that they share, and the short operations.

use std::io::IoSlice;
use std::sync::Arc;

use super::flush_state::FlushState;
use super::journal_state::JournalState;
use super::local_log::{LocalLog, LocalLogFiles};
use super::quota::QuotaShare;
use super::roll_state::RollState;
use crate::clock::{Clock, MonotonicTime};
use crate::config::{PartitionConfig, PartitionTiering};
use crate::error::{Error, Result};
use crate::partition::handles::Handles;
use crate::partition::health::Health;
use crate::partition::journal::UnsyncedTail;
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::inventory::UpdateMethod;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::metadata::store::{LogMetadata, MetadataStore};
use crate::partition::producers::snapshot_files::RemovedMarker;
use crate::partition::producers::state_manager::{ProducerFiles, ProducerStateManager};
use crate::partition::published::PublishedState;
use crate::partition::recovery::loader::LogLoader;
use crate::partition::recovery::report::RecoveryReport;
use crate::partition::replica::high_watermark::HighWatermark;
use crate::partition::replica::history::ReplicaHistory;
use crate::partition::replica::role::{LeadershipId, Role};
use crate::partition::retention::append_times::{AppendTimes, RecordAges};
use crate::partition::settings::AtomicSettings;
use crate::partition::tier::recovery::fit_tier_to_log;
use crate::record::header::BatchHeader;
use crate::segment::{DiskSpace, Segment, SegmentConfig, SegmentReader};
use crate::storage::checkpoint::skip_if_disk_full;
use crate::storage::directory::probe_directory;
use crate::types::{LeaderEpoch, Offset};
use crate::util::collections::SortedSet;
use crate::util::invariant::debug_invariant;
use crate::util::size_class::SizeClass;
use crate::util::{mutants, trace};

/// The log end offset must be representable too, so no record can have `Offset::MAX`.
pub(crate) const OFFSET_OVERFLOW: &str = "the log end offset would exceed the maximum offset, 2^63 - 1";

/// Performs all changes to the log. The mutex around it is the writer lock.
///
/// Callers check the partition's health after acquiring the lock, and wake readers after releasing it. The exceptions
/// are the methods that move the log start offset, which wake the readers themselves: [`Self::complete_deletion`],
/// [`Self::delete_first_segment`] and [`Self::publish_tier_start`].
pub(crate) struct Writer {
    config: PartitionConfig,
    pub(crate) log: LocalLog,
    pub(crate) metadata: MetadataStore,
    pub(crate) producers: ProducerStateManager,
    pub(super) journal: JournalState,
    pub(super) roll_state: RollState,
    quota: Option<QuotaShare>,
    /// The number of *rewinds*: truncations and reopens. The reset count of `flush` is a separate counter, which also
    /// advances for a truncation that is rejected, and several times during one that succeeds.
    rewind_count: u64,
    /// The value of `rewind_count` at the last append.
    rewind_count_at_append: u64,
    append_times: Arc<AppendTimes>,
    /// The offset from which compaction must keep tombstones, because a group with a hold has yet to read them. `None`
    /// until maintenance has looked up the positions of the groups in the current configuration.
    first_held_offset: Option<Offset>,
    /// The base offsets of the segments whose files were replaced during a reopen that then failed. The next attempt
    /// must not reuse their file handles.
    replaced_segments: SortedSet<Offset>,
    last_checkpoint: MonotonicTime,
    pub(super) dir: Arc<PartitionDir>,
    clock: Arc<dyn Clock>,
    pub(super) settings: Arc<AtomicSettings>,
    pub(super) published: Arc<PublishedState>,
    pub(super) health: Arc<Health>,
    pub(super) flush: Arc<FlushState>,
    pub(super) high_watermark: Arc<HighWatermark>,
    role: Option<Arc<Role>>,
}

/// A deletion of the oldest segments that has been prepared, but is not durable yet.
pub(crate) struct PendingDeletion {
    /// The number of segments to delete.
    count: usize,
    /// The new log start offset.
    pub(crate) start: Offset,
    /// The producer snapshot that must be synced first.
    pub(crate) snapshot: Option<Offset>,
    /// Whether the first remaining segment may be missing after a power loss, unless the directory is synced.
    pub(crate) needs_directory_sync: bool,
}

#[derive(PartialEq, Eq)]
pub(crate) enum ConfigOutcome {
    Applied,
    /// The caller must flush, because syncs have become required, or the flush after such a change has failed.
    NeedsFlush,
}

impl Writer {
    pub(crate) fn new(
        handles: &Handles,
        config: PartitionConfig,
        segment_files: LocalLogFiles,
        metadata: LogMetadata,
        producer_files: ProducerFiles,
    ) -> Self {
        let now = handles.clock.monotonic();
        let writer = Self {
            log: LocalLog::new(handles, segment_files, &config, now),
            metadata: MetadataStore::new(handles, metadata),
            producers: ProducerStateManager::new(handles, producer_files, now),
            journal: JournalState::default(),
            roll_state: RollState::default(),
            config,
            quota: None,
            rewind_count: 0,
            rewind_count_at_append: 0,
            first_held_offset: None,
            append_times: Arc::clone(&handles.append_times),
            replaced_segments: SortedSet::new(),
            last_checkpoint: now,
            dir: Arc::clone(&handles.dir),
            clock: Arc::clone(&handles.clock),
            settings: Arc::clone(&handles.settings),
            published: Arc::clone(&handles.published),
            health: Arc::clone(&handles.health),
            flush: Arc::clone(&handles.flush),
            high_watermark: Arc::clone(&handles.high_watermark),
            role: handles.role.clone(),
        };
        writer.check_invariants();
        writer
    }

    pub(crate) fn config(&self) -> &PartitionConfig {
        &self.config
    }

    pub(crate) fn settings(&self) -> &AtomicSettings {
        &self.settings
    }

    pub(crate) fn metadata(&self) -> &LogMetadata {
        self.metadata.current()
    }

    pub(crate) fn active_size(&self) -> u64 {
        self.log.active().size()
    }

    /// Returns the number of truncations and reopens. A change invalidates earlier observations of the log.
    pub(crate) fn rewind_count(&self) -> u64 {
        self.rewind_count
    }

    /// Applies `config`. If its durability needs a flush but the partition is poisoned, applies all other settings,
    /// keeps the old durability, and returns the partition's error.
    pub(crate) fn set_config(&mut self, mut config: PartitionConfig) -> Result<ConfigOutcome> {
        if config.retention != self.config.retention {
            self.first_held_offset = None;
        }
        let was_sync_required = self.settings.requires_sync();
        let compacts = config.cleanup_policy.compacts();
        let outcome = if self.needs_flush_for(&config, was_sync_required) {
            self.health.check_open().map(|()| ConfigOutcome::NeedsFlush)
        } else {
            Ok(ConfigOutcome::Applied)
        };
        if outcome.is_err() {
            // A poisoned partition cannot sync records that are already visible, so it keeps its old durability.
            config.durability = self.config.durability;
        }
        self.log.set_config(&config);
        self.settings.set(&config);
        self.config = config;
        if compacts && self.published.view().contiguous {
            // Compaction creates offset gaps, so readers must expect them from now on.
            self.published.update_view(|view| view.contiguous = false);
        }
        if was_sync_required && !self.settings.requires_sync() {
            // The records that were waiting for a sync count as durable under the new setting.
            self.flush.scheduler.cancel();
            self.high_watermark.mark_durable(self.published.log_end());
        }
        outcome
    }

    /// Returns whether a change to `config` must be followed by a flush.
    fn needs_flush_for(&self, config: &PartitionConfig, was_sync_required: bool) -> bool {
        let will_require_sync = self.settings.would_require_sync(config.durability);
        // If syncs were required already, this shows that the flush after an earlier change has not succeeded.
        let has_visible_unsynced = self.published.high_watermark() > self.flush.synced_offset();
        will_require_sync && (!was_sync_required || has_visible_unsynced)
    }

    /// Starts or stops counting the partition's size towards the log's disk quota.
    pub(crate) fn set_quota(&mut self, quota: Option<QuotaShare>) {
        self.quota = quota;
        self.update_quota();
    }

    fn update_quota(&mut self) {
        if let Some(quota) = &mut self.quota {
            quota.set(self.published.view().size_bytes());
        }
    }

    // Invariants. A poisoned partition is exempt, because a failure may have interrupted a change.

    /// Checks everything that holds between two operations. Takes time proportional to the segments and epochs.
    fn check_invariants(&self) {
        if cfg!(debug_assertions) && self.health.is_writable() {
            self.published.view().segments.check_invariants();
            self.metadata().epochs.check_invariants();
            self.check_append_invariants();
        }
    }

    /// Checks the invariants that an append can break. Takes constant time.
    #[inline]
    fn check_append_invariants(&self) {
        if !cfg!(debug_assertions) || !self.health.is_writable() {
            return;
        }
        let (view, offsets) = self.published.load();
        offsets.check_invariants(view.local_log_start);
        let synced = self.flush.synced_offset();
        debug_invariant!(synced <= offsets.log_end, "the synced offset {synced} is within the log: {offsets:?}");
        debug_invariant!(
            view.segments.last().is_some_and(|last| Arc::ptr_eq(last, self.log.active())),
            "the active segment is the last one that readers see"
        );
        if let Some(quota) = &self.quota {
            quota.check_invariants(view.size_bytes());
        }
    }

    // Roles

    /// Implements `PartitionReplication::become_leader`.
    pub(crate) fn become_leader(&mut self, epoch: LeaderEpoch) -> Result<Offset> {
        let role = self.role.as_ref().ok_or(Error::Internal { reason: "only a replicated partition has a role" })?;
        let start = self.metadata.begin_leadership(epoch)?;
        let was_follower = role.leadership().is_none();
        if was_follower {
            // Drop any verification guards (KIP-890) that were set on this follower, because replicated transaction
            // markers do not clear them.
            self.producers.clear_verification_guards();
        }
        // Tell tiered storage how far earlier leaders can have uploaded.
        self.dir.tier.set_inherited_end(self.published.log_end());
        role.become_leader(epoch);
        Ok(start)
    }

    pub(crate) fn become_follower(&mut self) {
        if let Some(role) = &self.role {
            role.become_follower();
            self.producers.clear_verification_guards();
        }
    }

    /// Applies `change` to the replication state in the partition's flags, and stores the result durably.
    pub(crate) fn update_replica_history(&mut self, change: impl FnOnce(&mut ReplicaHistory)) -> Result<()> {
        let mut flags = self.metadata.flags();
        change(&mut flags.replica);
        self.metadata.update_flags(flags)
    }

    pub(crate) fn raise_tombstone_horizon(&mut self, offset: Offset) -> Result<()> {
        self.update_replica_history(|history| history.tombstone_horizon = history.tombstone_horizon.max(offset))
    }

    pub(crate) fn is_follower(&self) -> bool {
        self.role.as_ref().is_some_and(|role| role.leadership().is_none())
    }

    /// Returns the current leadership, or `None` if the partition is not replicated. Fails if a replica is a follower,
    /// rejects clients until it is repaired, or leads in an epoch other than `expected`. Also fails in a read replica,
    /// and while the partition waits to download its lost end from the object store.
    #[inline]
    pub(crate) fn check_leader(&self, expected: Option<LeaderEpoch>) -> Result<Option<LeadershipId>> {
        self.dir.check_tier_writable(self.published.log_end())?;
        let Some(role) = &self.role else { return Ok(None) };
        let not_leader = || Error::NotLeader { partition: self.dir.name.clone() };
        let Some((id, epoch)) = role.leadership() else { return Err(not_leader()) };
        if self.dir.corruption.rejects_clients() {
            return Err(not_leader());
        }
        if expected.is_some_and(|expected| expected != epoch) {
            return Err(not_leader());
        }
        Ok(Some(id))
    }

    /// Fails if a replicated partition is the leader.
    pub(crate) fn check_follower(&self) -> Result<()> {
        if self.role.is_some() && !self.is_follower() {
            return Err(Error::ManagedPartition { reason: "the leader of a partition cannot follow another replica" });
        }
        Ok(())
    }

    // Appending

    /// Prepares for the first batch with a producer id. The `has_producers` flag is not stored until the next sync.
    pub(crate) fn enable_producer_tracking(&mut self) {
        if !self.metadata.flags().has_producers {
            self.producers.write_first_snapshot();
            self.metadata.set_has_producers();
        }
    }

    /// Writes batches to the active segment, and applies them to the producer state.
    #[expect(clippy::inline_always, reason = "the CPU mispredicts function returns that follow a system call")]
    #[inline(always)]
    pub(crate) fn write_batches(&mut self, bytes: &[u8], headers: &[BatchHeader]) -> Result<()> {
        let Some(last) = headers.last() else { return Ok(()) };
        debug_invariant!(self.roll_state.is_idle(), "a segment accepts no batches once its roll has begun");
        if self.dir.epoch_checkpoint.is_outdated() {
            self.dir.epoch_checkpoint.write(self.metadata().epochs.entries())?;
        }
        if let Some(quota) = &mut self.quota {
            // Markers may exceed the quota, so that transactions can end.
            if headers.iter().all(BatchHeader::is_control) {
                quota.add(bytes.len() as u64);
            } else {
                quota.try_add(bytes.len() as u64).map_err(|error| Error::io("append to", &self.dir.path, error))?;
            }
        }
        // An abort marker gets its entry in the transaction index before it is written. The quota already counts the
        // batches, so it must be corrected if this step or the write fails.
        let aborted = match self.producers.index_abort(self.log.active_mut(), bytes, headers) {
            Ok(aborted) => aborted,
            Err(error) => {
                self.update_quota();
                return Err(error);
            }
        };
        if !self.settings.requires_sync() {
            self.log.preallocate_unsynced(bytes.len() as u64);
        } else if self.has_journal_only_records() {
            self.log.preallocate_journaled(bytes.len() as u64);
        }
        self.record_append_time(last.next_offset());
        self.flush.scheduler.size_class().set(SizeClass::for_bytes(bytes.len()));
        let space = if last.is_control() { self.space_for_marker(headers) } else { DiskSpace::Free };
        if let Err(error) = self.log.append(space, bytes, headers, aborted) {
            // The records that get these offsets later must not count from this attempt.
            self.append_times.sample_at_log_end();
            self.update_quota();
            return Err(error);
        }
        if headers.iter().any(|header| header.producer_id().is_some()) {
            self.producers.apply(self.log.active_mut(), bytes, headers, aborted)?;
        }
        Ok(())
    }

    /// Records the time of an append that ends at `end`, from which the age of its records is derived.
    #[inline]
    fn record_append_time(&mut self, end: Offset) {
        let is_first_in_segment = self.active_size() == 0;
        let is_first_after_rewind = self.rewind_count_at_append != self.rewind_count;
        if !is_first_in_segment && !is_first_after_rewind {
            self.append_times.record_append();
        } else {
            self.rewind_count_at_append = self.rewind_count;
            self.append_times.record_first_append(end);
        }
    }

    /// Publishes the end of the written batches and, if they need no sync, advances the high watermark.
    #[inline]
    pub(crate) fn publish_log_end(&self, end: Offset) {
        debug_invariant!(end > self.published.log_end(), "an append advances the log end offset");
        let transactional = self.high_watermark.has_transactions();
        let is_visible_at_once = !transactional && !self.settings.requires_sync() && !self.high_watermark.is_manual();
        if is_visible_at_once {
            // The log end offset, the high watermark and the last stable offset advance together.
            self.published.advance_all(end);
            self.check_append_invariants();
            return;
        }
        self.published.advance_log_end(end);
        let mut requires_sync = self.settings.requires_sync();
        mutants::inject!(VISIBLE_BEFORE_DURABLE, requires_sync = false);
        if !requires_sync {
            self.high_watermark.mark_durable(end);
        }
        // Read the setting again. If the ISR shrinks to this replica, another thread may start to require syncs at any
        // moment (`set_sole_replica`). Either that thread sees this append and requests a flush, or this append sees
        // the new setting and schedules one.
        if self.settings.requires_sync() {
            self.flush.scheduler.schedule();
        }
        self.check_append_invariants();
    }

    /// Returns whether batches that end with a marker may use the disk reserve. They may only if that marker is the
    /// first of them to end an open transaction. Other markers free nothing, and a producer that keeps aborting its
    /// failed sends would exhaust the reserve with them.
    fn space_for_marker(&self, headers: &[BatchHeader]) -> DiskSpace {
        match self.producers.until_transaction_end(headers) {
            Some(needed) if needed.len() == headers.len() => DiskSpace::Reserved,
            _ => DiskSpace::Free,
        }
    }

    /// Fails if an append of `bytes` would not fit in the quota or on the disk. Writes a temporary file to find out.
    pub(crate) fn probe_write(&mut self, bytes: u64) -> Result<()> {
        /// Covers the other files that an append may write, for example when it rolls.
        const MARGIN_BYTES: u64 = 16 << 10;
        if let Some(quota) = &mut self.quota {
            let counted = quota.try_add(bytes);
            self.update_quota();
            counted.map_err(|error| Error::io("append to", &self.dir.path, error))?;
        }
        let zeros = vec![0; usize::try_from(bytes + MARGIN_BYTES).unwrap_or_default()];
        let written =
            probe_directory(&*self.dir.storage, &self.dir.path, |file| file.write(0, &[IoSlice::new(&zeros)]));
        written.map_err(|error| Error::io("write to", &self.dir.path, error))
    }

    // Changing the list of segments

    pub(crate) fn has_pending_segment(&self) -> bool {
        self.log.active().is_pending()
    }

    /// Installs the pending segment, if there is one and the earlier segments are synced.
    pub(crate) fn install_pending_segment(&mut self) -> Result<()> {
        if self.has_pending_segment() && self.log.unsynced_sealed().is_empty() {
            self.log.install_pending_segment()?;
            self.record_synced_roll();
            self.record_segments();
        }
        Ok(())
    }

    /// Syncs under the writer lock to install any pending segment. A failed sync poisons the partition.
    fn finish_roll(&mut self) -> Result<()> {
        if !self.has_pending_segment() {
            return Ok(());
        }
        self.sync_segments()?;
        self.dir.sync_directory().map_err(|error| self.health.fail_sync(error))?;
        self.health.check_open()?;
        self.install_pending_segment()
    }

    /// Clears the flag `has_unsynced_rolls` if the following rolls will be synced too.
    pub(super) fn record_synced_roll(&mut self) {
        if self.settings.requires_sync() {
            self.metadata.forget_unsynced_rolls();
        }
    }

    /// Durably updates the inventory (the list of expected segments), so that recovery does not report the data at and
    /// after `end` as lost.
    pub(super) fn retract_from(&self, end: Offset) -> Result<()> {
        let view = self.published.view();
        let Some(inventory) = &self.dir.inventory else { return Ok(()) };
        let mut kept = view.segments.sizes();
        kept.truncate(view.segments.count_starting_before(end));
        // Offset gaps can make the log end anywhere in the last kept segment, so record at most that segment's base
        // offset as synced.
        let synced = match kept.last() {
            Some(&(base, _)) => base.min(self.flush.recovery_point()),
            None => Offset::ZERO,
        };
        self.dir.tier.retract_sync(synced)?;
        inventory.retract(kept, &[], synced)
    }

    /// Updates the quota and the inventory after a change to the list of segments or to the log start offset.
    pub(super) fn record_segments(&mut self) {
        self.update_quota();
        self.check_invariants();
        let Some(inventory) = &self.dir.inventory else { return };
        if self.has_pending_segment() {
            // The inventory must not expect a `.log` file that does not exist yet. The installation updates it.
            return;
        }
        // A replica reports missing first segments as lost, unless the log start checkpoint or the inventory shows that
        // they were deleted. After a deletion on a full disk, only the inventory shows it. A power loss could tear the
        // inventory during the update below, so save the checkpoint first.
        if self.dir.kind == PartitionKind::Replica
            && let Err(error) = self.dir.checkpoints.save_staged(CheckpointKind::LogStart)
        {
            trace::warn!(self.dir, error = &error, "failed to record the list of segments");
            return;
        }
        let view = self.published.view();
        let sizes = view.segments.sizes();
        let method = UpdateMethod::for_log(view.contiguous, sizes.len());
        inventory.record_segments(sizes, view.local_log_start, self.flush.recovery_point(), None, method);
    }

    /// Makes the whole log durable under the writer lock.
    pub(super) fn sync_all(&mut self) -> Result<()> {
        self.finish_roll()?;
        let end = self.published.log_end();
        self.metadata.flush_flags()?;
        self.sync_segments()?;
        if self.flush.synced_offset() < end && self.log.unsynced_directory_version().is_some() {
            // Segments that were created before syncs became required may not be durable in the directory yet.
            self.dir.sync_directory().map_err(|error| self.health.fail_sync(error))?;
        }
        self.mark_all_synced();
        Ok(())
    }

    pub(super) fn mark_all_synced(&self) {
        let end = self.published.log_end();
        self.flush.mark_synced(end, || self.high_watermark.mark_durable(end));
        self.flush.scheduler.cancel();
    }

    // Syncing

    /// Syncs all segments under the writer lock. A failed sync poisons the partition.
    fn sync_segments(&mut self) -> Result<()> {
        self.log.sync_segments().map_err(|error| self.health.fail_sync(error))?;
        if self.journal.has_stamp() {
            self.health.check_open()?;
            self.journal.mark_synced(self.published.log_end());
        }
        Ok(())
    }

    /// Returns the offset below which records are synced in their segments, and not only in the journal.
    pub(crate) fn recovery_point(&self) -> Offset {
        self.flush.recovery_point().min(self.journal.journal_only_start().unwrap_or(Offset::MAX))
    }

    /// Grows the active segment's preallocated space towards `bytes`, by at most `step` bytes. Returns whether it grew.
    pub(crate) fn grow_preallocation(&mut self, bytes: u64, step: u64) -> Result<bool> {
        if !self.settings.requires_sync() || !self.roll_state.is_idle() {
            return Ok(false);
        }
        let active = self.log.active_mut();
        let wanted = bytes.min(active.preallocated_bytes() + step);
        active.preallocate(wanted, wanted)
    }

    /// Undoes [`Self::grow_preallocation`]. Returns `true` if the active segment has shrunk, and must be synced.
    pub(crate) fn trim_large_preallocation(&mut self) -> Result<bool> {
        if !self.settings.requires_sync() {
            return Ok(false);
        }
        self.log.trim_large_preallocation()
    }

    // The journal. Each entry is a copy of the unsynced end of the active segment. Recovery replays the entries only if
    // the partition's *stamp*, an empty file in its directory, exists.

    /// Returns whether some records have been copied to the journal, but are not yet synced in their segment.
    pub(crate) fn has_journal_only_records(&self) -> bool {
        self.journal.journal_only_start().is_some()
    }

    /// Returns whether one journal entry would make the log durable, because only a small tail of the active segment is
    /// unsynced.
    pub(crate) fn can_journal(&self) -> bool {
        let Some(handle) = self.flush.scheduler.journal() else { return false };
        let active = self.log.active();
        self.settings.requires_sync()
            && self.roll_state.is_idle()
            && self.journal.tail_bytes(active) <= handle.journal.max_tail_bytes()
            && !active.is_txn_index_dirty()
            && !self.flush.has_dirty_flags()
            && self.log.unsynced_sealed().is_empty()
            && self.log.unsynced_directory_version().is_none()
            && self.producers.unsynced_snapshots().is_empty()
            // The entry would start where a running sync ends, so it must not be acknowledged until that sync succeeds.
            && self.flush.running_syncs.have_all_succeeded()
    }

    /// Returns the unsynced tail for a commit of the journal, or `None` if the partition must sync its own files.
    pub(crate) fn take_journal_tail(&mut self) -> Option<UnsyncedTail> {
        let journal = &self.flush.scheduler.journal()?.journal;
        if !self.can_journal() {
            return None;
        }
        let end = self.published.log_end();
        let unsynced = self.flush.recovery_point()..end;
        let has_new_stamp = !self.journal.has_stamp();
        let entry = self.journal.take_tail(journal, &self.dir, self.log.active(), unsynced)?;
        self.flush.scheduler.on_taken_by_journal();
        self.log.restart_preallocation();
        Some(UnsyncedTail { entry, end, reset_count: self.flush.reset_count(), has_new_stamp })
    }

    /// Syncs the records that are only in the journal, and invalidates the partition's journal entries. This must
    /// precede any change to existing bytes of a segment, because a replay of the entries would undo the change. A
    /// failed sync poisons the partition.
    pub(crate) fn leave_journal(&mut self) -> Result<()> {
        if self.has_journal_only_records() {
            self.sync_segments()?;
        }
        self.journal.remove_stamp(&self.dir).map_err(|error| self.health.poison(error))
    }

    /// Prepares for the removal of records from the end of the log.
    pub(super) fn begin_truncation(&mut self) -> Result<()> {
        self.finish_roll()?;
        self.rewind_count += 1;
        self.append_times.sample_at_log_end();
        self.roll_state.reset();
        self.journal.set_tail_start(0);
        mutants::inject!(CLUSTER_JOURNAL_REPLAYS_TRUNCATED, return Ok(()));
        self.leave_journal()
    }

    // Removing records

    /// Durably deletes the first segment when the disk is too full to checkpoint the log start offset. Recovery then
    /// derives that offset from the name of the next segment. Returns `false` if the segment cannot be deleted this
    /// way.
    pub(crate) fn delete_first_segment(&mut self) -> Result<bool> {
        let view = self.published.view();
        let Some(first) = view.segments.first() else { return Ok(false) };
        let Some(next) = view.segments.get(1) else { return Ok(false) };
        // The metadata log cannot be replayed from an arbitrary segment, so it must not lose them one at a time.
        if self.dir.kind == PartitionKind::Metadata {
            return Ok(false);
        }
        if let Some(inventory) = &self.dir.inventory {
            let kept = view.segments.sizes().split_off(1);
            inventory.retract(kept, &[], self.flush.recovery_point())?;
        }
        if self.metadata.flags().has_producers {
            self.producers.ensure_durable_snapshot(next.base_offset())?;
        }
        // Remove earlier segments whose deletion failed. Recovery would otherwise load them and find a gap after them.
        self.log.remove_stray_segments(&view)?;
        self.log.delete_newest_first(std::slice::from_ref(first)).map_err(|error| self.health.poison(error))?;
        let start = next.base_offset().max(view.local_log_start);
        self.publish_log_start(1, start);
        drop(view); // unlinks the files
        self.producers.prune_snapshots();
        // The deletion is already durable, so the checkpoint is optional.
        let _ = self.dir.checkpoints.stage(CheckpointKind::LogStart, start);
        self.record_segments();
        Ok(true)
    }

    /// Prepares to delete the `count` oldest segments, which must be sealed. The caller must hold the partition's
    /// removal lock, which keeps other threads from removing or replacing records, until [`Self::complete_deletion`].
    ///
    /// The new log start offset is the greater of `start` and the first remaining base offset. If no segment is
    /// deleted, it is `start` even if the first segment begins later, because the high watermark may still be below
    /// that segment.
    pub(crate) fn prepare_deletion(&mut self, count: usize, start: Offset) -> Result<PendingDeletion> {
        // Persist `has_producers` first. Without it, recovery would not load producer state from below the log start
        // offset.
        self.metadata.flush_flags()?;
        let view = self.published.view();
        let first_kept = if count > 0 { view.segments.get(count).map(|segment| segment.base_offset()) } else { None };
        let snapshot = match first_kept {
            Some(base) => self.prepare_first_snapshot(base)?,
            None => None,
        };
        let start = match first_kept {
            Some(base) => base.max(start),
            None => start,
        };
        let needs_directory_sync =
            self.log.unsynced_directory_version().is_some() && start >= self.flush.synced_offset();
        Ok(PendingDeletion { count, start, snapshot, needs_directory_sync })
    }

    /// Ensures that a producer snapshot exists at `base`, where the first segment is about to start, if the partition
    /// has producers. Returns the offset of a snapshot that the caller must still sync.
    fn prepare_first_snapshot(&mut self, base: Offset) -> Result<Option<Offset>> {
        if !self.metadata.flags().has_producers {
            return Ok(None);
        }
        if self.producers.has_snapshot(base) {
            return Ok(Some(base));
        }
        // This rebuilds the snapshot, and syncs it too.
        self.producers.ensure_durable_snapshot(base)?;
        Ok(None)
    }

    /// Publishes a deletion whose log start offset has been checkpointed, and renames the segments' files.
    pub(crate) fn complete_deletion(&mut self, deletion: &PendingDeletion) {
        let deleted: Vec<_> = self.published.view().segments.iter().take(deletion.count).cloned().collect();
        self.producers.mark_snapshots_synced(deletion.snapshot.as_slice());
        self.publish_log_start(deleted.len(), deletion.start);
        self.record_segments();
        self.log.delete_segments(deleted);
        self.producers.prune_snapshots();
    }

    /// Publishes a view whose local log starts at `start`, and that lacks the `count` oldest segments.
    fn publish_log_start(&mut self, count: usize, start: Offset) {
        self.metadata.forget_epochs_below(self.published.view().log_start_with(start));
        let epochs = self.metadata().epochs.entries().to_vec();
        self.published.update_view(|view| {
            view.segments.remove_first(count);
            view.local_log_start = start;
            view.epochs = epochs;
        });
        self.high_watermark.refresh_last_stable();
        self.published.notify();
    }

    /// Replaces `old` with its compacted version `new`, which lacks the transaction markers in `removed_markers`.
    pub(crate) fn swap_segments(
        &mut self,
        old: &[Arc<SegmentReader>],
        new: &[Segment],
        removed_markers: &[RemovedMarker],
    ) -> Result<()> {
        self.producers.close_transactions(removed_markers)?;
        self.metadata.ensure_cleaner_checkpoint()?;
        if self.high_watermark.is_manual() {
            // After a crash, the records that supersede the removed ones must still count as committed.
            let high_watermark = self.published.high_watermark();
            skip_if_disk_full(self.dir.checkpoints.write(CheckpointKind::HighWatermark, high_watermark))?;
        }
        self.replace_segments(old, new, /* has_gaps */ true)
    }

    /// Replaces the sealed segments `old` with `new`. `has_gaps` tells whether `new` lacks any of their offsets.
    pub(crate) fn replace_segments(
        &mut self,
        old: &[Arc<SegmentReader>],
        new: &[Segment],
        has_gaps: bool,
    ) -> Result<()> {
        self.finish_roll()?;
        self.preserve_log_start(old, new)?;
        self.leave_journal()?;
        if self.log.unsynced_directory_version().is_some() {
            // The segment after `old` must not be lost while the replacement survives.
            self.dir.sync_directory().map_err(|error| self.health.fail_sync(error))?;
            self.log.mark_directory_synced();
        }
        let flags = self.metadata.flags();
        self.metadata.update_flags(PartitionFlags { has_gaps: has_gaps || flags.has_gaps, ..flags })?;
        if let Some(inventory) = &self.dir.inventory {
            inventory.retract(self.published.view().segments.sizes(), old, self.flush.recovery_point())?;
        }
        self.producers.prepare_swap(old);
        self.log.swap_segments(old, new)?;
        self.record_segments();
        self.producers.complete_swap(new);
        // During the swap, the inventory (the list of expected segments) accepted any size for these segments. A power
        // loss must not bring that version back.
        self.dir.sync_directory().map_err(|error| self.health.poison(error))
    }

    /// Durably stores the log start offset and the producer state before it, if `new` starts earlier than `old`. That
    /// happens when a repair restores the batch in which the log starts.
    fn preserve_log_start(&mut self, old: &[Arc<SegmentReader>], new: &[Segment]) -> Result<()> {
        let Some(new_base) = new.first().map(Segment::base_offset) else { return Ok(()) };
        // If `old` is empty, the new segments go before all others.
        let old_base = old.first().map_or(Offset::MAX, |segment| segment.base_offset());
        if new_base >= old_base {
            return Ok(());
        }
        // The name of the first segment will no longer keep the deleted records hidden.
        let log_start = self.published.view().local_log_start;
        self.dir.checkpoints.write(CheckpointKind::LogStart, log_start)?;
        // A snapshot above the log start offset would already include some of the restored batches.
        self.producers.copy_first_snapshot(old_base.min(log_start), new_base)
    }

    /// Announces to readers that records below `end` may have superseded removed ones. This must precede the removal.
    pub(crate) fn raise_compacted_end(&mut self, end: Offset) {
        if self.published.view().compacted_end < end {
            self.published.update_view(|view| view.compacted_end = end);
        }
    }

    /// Durably makes compaction treat the segment at `base` and all later ones as not yet compacted.
    pub(crate) fn mark_dirty_from(&mut self, base: Offset) -> Result<()> {
        self.metadata.truncate_cleaner_checkpoint(&self.published.view(), base)
    }

    /// Durably records that the partition has user metadata. That file must be durable already.
    pub(crate) fn record_user_metadata(&mut self) -> Result<()> {
        self.metadata.update_flags(PartitionFlags { has_user_metadata: true, ..self.metadata.flags() })
    }

    /// Durably records that the log may have offset gaps.
    pub(crate) fn record_gaps(&mut self) -> Result<()> {
        self.metadata.update_flags(PartitionFlags { has_gaps: true, ..self.metadata.flags() })
    }

    // Maintenance, shutdown and recovery

    /// Writes a producer snapshot if the last one has failed.
    pub(crate) fn retry_failed_snapshot(&mut self) {
        let error = self.dir.snapshot_error.lock().take();
        if error.is_some() {
            self.producers.write_snapshot(self.metadata.flags());
        }
    }

    /// Returns the offset from which a hold keeps tombstones. Until the groups' positions are known, it keeps all.
    pub(crate) fn first_held_offset(&self) -> Offset {
        if self.config.retention.held_groups.is_empty() {
            return Offset::MAX;
        }
        self.first_held_offset.unwrap_or(Offset::ZERO)
    }

    pub(crate) const fn set_first_held_offset(&mut self, offset: Offset) {
        self.first_held_offset = Some(offset);
    }

    /// Returns whether anything depends on the age of the records, so that it must outlast a restart.
    pub(crate) fn uses_ages(&self) -> bool {
        self.config.quiet_roll_age().is_some() || self.metadata.flags().has_producers
    }

    pub(crate) fn expire_producers(&mut self, now: MonotonicTime, ages: RecordAges<'_>) -> usize {
        self.producers.expire(now, ages, self.config.producer_id_expiration)
    }

    pub(crate) fn unload_index_if_idle(&mut self, now: MonotonicTime) -> bool {
        self.log.unload_index_if_idle(now, self.config.index_idle_timeout)
    }

    pub(crate) fn is_checkpoint_due(&self, now: MonotonicTime) -> bool {
        now >= self.last_checkpoint.after(self.config.checkpoint_interval)
    }

    pub(crate) const fn record_checkpoint(&mut self, now: MonotonicTime) {
        self.last_checkpoint = now;
    }

    fn write_checkpoints(&mut self, now: MonotonicTime) -> Result<()> {
        self.dir.checkpoints.stage_progress(self.recovery_point(), self.published.high_watermark())?;
        self.record_checkpoint(now);
        Ok(())
    }

    /// Syncs the log, writes the checkpoints and records a clean shutdown.
    pub(crate) fn shut_down(&mut self) -> Result<()> {
        let end = self.published.log_end();
        self.finish_roll()?;
        self.seal_and_sync()?;
        // A concurrent sync of another file may have poisoned the partition.
        self.health.check_open()?;
        self.flush.mark_synced(end, || {
            if self.settings.requires_sync() {
                self.high_watermark.mark_durable(end);
            }
        });
        if let Some(inventory) = &self.dir.inventory {
            inventory.record_sync(end);
        }
        // The records are durable, so a full disk only causes a recovery on the next open.
        skip_if_disk_full(self.record_clean_shutdown())?;
        Ok(())
    }

    /// Gives the files their final contents, and leaves the journal. Syncs each file once, and the directory last.
    fn seal_and_sync(&mut self) -> Result<()> {
        let end = self.published.log_end();
        let was_trimmed = self.log.active_mut().trim_preallocation()?;
        self.log.active_mut().seal()?;
        self.producers.write_snapshot(self.metadata.flags());
        self.metadata.flush_flags()?;

        let unsynced = UnsyncedAtShutdown {
            records: self.flush.synced_offset() < end,
            directory: self.log.unsynced_directory_version().is_some(),
            other_changes: was_trimmed
                || self.has_journal_only_records()
                || !self.log.unsynced_sealed().is_empty()
                || self.dir.epoch_checkpoint.is_outdated()
                || self.metadata.has_forgotten_epochs(),
        };
        if unsynced.needs_segment_sync(self.dir.kind) {
            self.log.sync_segments()?;
            // The journal's entries are still needed if a concurrent sync has failed.
            self.health.check_open()?;
            self.journal.mark_synced(end);
            self.write_final_epochs()?;
        }
        let has_new_snapshots = !self.producers.unsynced_snapshots().is_empty();
        self.producers.sync_snapshots()?;

        if self.journal.has_stamp() {
            // This syncs the directory too.
            return self.journal.remove_stamp(&self.dir);
        }
        if unsynced.needs_directory_sync(self.dir.kind, has_new_snapshots) {
            self.dir.sync_directory()?;
        }
        Ok(())
    }

    /// Writes the leader epoch checkpoint for a shutdown, unless the epochs are provisional or the disk is full. If the
    /// checkpoint stays outdated, the shutdown is recorded as unclean, and the next open determines the epochs again.
    fn write_final_epochs(&self) -> Result<()> {
        let are_epochs_provisional = self.dir.epoch_checkpoint.is_outdated() && self.dir.is_offline();
        if !are_epochs_provisional {
            skip_if_disk_full(self.dir.epoch_checkpoint.write_final(self.metadata().epochs.entries()))?;
        }
        Ok(())
    }

    /// Replaces [`Self::shut_down`] if the files are about to be deleted.
    pub(crate) fn discard(&mut self) -> Result<()> {
        self.dir.checkpoints.record_unclean_close();
        // The journal must not wait for this partition, nor be replayed into what is left of it.
        self.journal.remove_stamp(&self.dir)
    }

    fn record_clean_shutdown(&mut self) -> Result<()> {
        // Recovery may have been unable to save its list of corrupt and lost data, because the disk was full.
        self.dir.findings_store().save()?;
        self.fit_tier_to_log()?;
        self.dir.checkpoints.stage_all(&[
            (CheckpointKind::RecoveryPoint, self.recovery_point()),
            (CheckpointKind::HighWatermark, self.published.high_watermark()),
            (CheckpointKind::LogStart, self.published.view().local_log_start),
        ])?;
        if self.dir.epoch_checkpoint.is_outdated() {
            // The next open must recover the partition, and so determine the leader epochs again.
            self.dir.checkpoints.record_unclean_close();
            return Ok(());
        }
        self.dir.checkpoints.record_clean_close()
    }

    /// Makes the next recovery expect every record in the segments.
    pub(crate) fn sync_for_reload(&mut self) -> Result<()> {
        self.sync_all()?;
        self.leave_journal()?;
        self.write_checkpoints(self.clock.monotonic())
    }

    /// Runs recovery on an open log. Fails if the end of the log has been lost in the meantime.
    pub(crate) fn sync_and_reload(&mut self) -> Result<RecoveryReport> {
        self.sync_for_reload()?;
        let end = self.published.log_end();
        let report = self.reload()?;
        let replica_lost_records = self.role.is_some() && report.lost_offsets.is_some();
        if self.published.log_end() != end || replica_lost_records {
            return Err(Error::LogChanged { offset: end });
        }
        Ok(report)
    }

    /// Recovers the log from disk and replaces the in-memory state with the result.
    pub(crate) fn reload(&mut self) -> Result<RecoveryReport> {
        let _suspended = self.high_watermark.suspend_requests();
        if self.journal.has_stamp() {
            // Recovery removes the journal stamp, so a journal commit in progress must not acknowledge its entry.
            self.flush.group_commit().invalidate_in_flight(self.published.log_end().0);
            // Recovery replays the journal and syncs the result. The operating system could report a failure of that
            // sync to a concurrent sync instead, so wait until none is running.
            self.flush.running_syncs.wait();
        }
        let previous_view = self.published.view();
        let loaded = LogLoader {
            dir: &self.dir,
            config: &self.config,
            segment_config: &SegmentConfig::from(&self.config),
            clock: &*self.clock,
            open_segments: &previous_view.segments.to_vec(),
            replaced: &mut self.replaced_segments,
            clean_shutdown: false,
            requested_high_watermark: Some(self.high_watermark.requested()),
        }
        .load()?;
        self.replaced_segments.clear();
        self.rewind_count += 1;
        self.roll_state.reset();
        self.journal = JournalState::default();
        self.log.reload(loaded.segment_files);
        self.producers.reload(loaded.producers, loaded.producer_files, loaded.view.local_log_start);
        self.metadata.reload(loaded.metadata);
        self.high_watermark.lower_requested(loaded.offsets.log_end);
        self.flush.reset(loaded.offsets.log_end);
        self.published.replace(loaded.view, loaded.offsets);
        self.high_watermark.refresh_last_stable();
        self.flush.reopens.mark_published();
        self.update_quota();
        self.check_invariants();
        Ok(loaded.report)
    }

    /// Applies the settings of the partition's tier. If its id changes, the caller must hold the removal lock, and the
    /// log then starts at its first local offset. Only storing the change can fail. Eviction and closing retry it.
    pub(crate) fn set_tier(&mut self, config: Option<PartitionTiering>) -> Result<()> {
        let previous = self.dir.tier.id();
        self.dir.tier.configure(config, self.published.view().local_log_start);
        if self.dir.tier.id() == previous {
            return Ok(());
        }
        // Stop waiting for the download of missing records from the previous tier.
        self.dir.corruption.with_state(|state| state.is_incomplete = false);
        self.fit_tier_to_log()
    }

    /// Durably adjusts the offsets of tiered storage to the local log, so that new records do not count as uploaded.
    pub(super) fn fit_tier_to_log(&mut self) -> Result<()> {
        let local_start = self.published.view().local_log_start;
        let result = fit_tier_to_log(&self.dir, local_start, self.published.log_end());
        self.publish_tier_start();
        result
    }

    /// Publishes the first retained offset in the object store, if it has changed.
    pub(crate) fn publish_tier_start(&mut self) {
        let start = self.dir.tier.log_start();
        let view = self.published.view();
        if view.tier_start != start {
            self.published.update_view(|view| view.tier_start = start);
            // The local log is unchanged. This drops the leader epochs below the new start, and wakes the readers.
            self.publish_log_start(0, view.local_log_start);
        }
    }

    /// Returns the offset at which compaction must wait for an upload.
    pub(crate) fn cleanable_end(&self) -> Offset {
        self.dir.tier.cleanable_end()
    }
}

/// What a shutdown finds unsynced. A log can have thousands of idle partitions, which must close without an fsync.
struct UnsyncedAtShutdown {
    /// The synced offset is below the log end offset.
    records: bool,
    /// A file has been created, renamed or removed since the last directory sync.
    directory: bool,
    /// A segment's file has other unsynced changes, or the checkpoint of the leader epochs must be written.
    other_changes: bool,
}

impl UnsyncedAtShutdown {
    const fn any(&self) -> bool {
        self.records || self.directory || self.other_changes
    }

    fn needs_segment_sync(&self, kind: PartitionKind) -> bool {
        // An unmanaged partition is one outside a `Log`, and always syncs.
        self.any() || kind == PartitionKind::Unmanaged
    }

    fn needs_directory_sync(&self, kind: PartitionKind, has_new_snapshots: bool) -> bool {
        if kind == PartitionKind::Unmanaged {
            // An unmanaged partition syncs this directory anyway when it writes its checkpoints, which is early enough
            // for most files. Only a segment's name must be durable sooner, before the recovery point passes its
            // records. If those records already count as synced, the name is durable too.
            self.records && self.directory
        } else {
            self.any() || has_new_snapshots
        }
    }
}
