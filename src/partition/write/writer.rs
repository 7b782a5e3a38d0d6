//! Orders the steps of each change to the log across its segments, metadata and producer state.
//!
//! Readers see the log through the published offsets and the *view*, an immutable list of segments (`LogSegments`). The
//! *manifest* is a file that lists the expected segments, so that recovery can detect lost ones. The *journal* is
//! shared by all partitions of a log: they copy their unsynced bytes to it, and one fsync makes all the copies durable.
//! A failure that leaves the files in an unknown state *poisons* the partition, which then rejects writes until it is
//! reopened.
//!
//! # Appends
//!
//! An append runs these steps under the writer lock:
//!
//! 1. **Validate** the partition's health and role, the producer state and the expected log end offset. A duplicate
//!    batch returns here.
//! 2. **Assign** the base offset and leader epoch. The checksum does not cover them, so they are patched in place. A
//!    new epoch is checkpointed durably before the batch is written.
//! 3. **Roll** if the batch does not fit in the active segment. If that segment must be synced first, the append
//!    releases the lock for the sync, and then starts over.
//! 4. **Write** any changed [`PartitionFlags`], then all batches in a single write.
//! 5. **Publish** the producer state, the log end offset and, if no fsync is required, the high watermark, in that
//!    order.
//!
//! A failed write leaves only changes that are harmless on retry, such as an empty segment or a new epoch at the log
//! end. The fsync happens outside the lock (see `flusher.rs`). Follower appends share steps 3 to 5.
//!
//! # Rolls
//!
//! If the partition requires syncs, a crash must not leave a segment after one that has lost its tail. The thread that
//! starts a roll therefore syncs the active segment, outside the lock, before the next `.log` file may exist.
//!
//! Appends on other threads do not wait for that sync. They write to a *pending* segment, `<base>.log.pending`, which
//! is *installed* (renamed to `.log`) once the earlier segments are synced. None of its records counts as synced until
//! the rename is durable. Recovery keeps a pending segment only if the log reaches its base offset. Only the active
//! segment can be pending, and it is installed before any segment is truncated, replaced or deleted.

use std::io::IoSlice;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::batch_split::BatchSplit;
use super::flush_state::{FlushState, PendingSync};
use super::journal_state::JournalState;
use super::local_log::{LocalLog, LocalLogFiles};
use super::quota::QuotaShare;
use crate::clock::{Clock, ClockReading, MonotonicTime};
use crate::config::{PartitionConfig, PartitionTiering};
use crate::error::{ClusterError, Error, RequestError, Result};
use crate::partition::handles::Handles;
use crate::partition::health::Health;
use crate::partition::journal::{MAX_TAIL_BYTES, UnsyncedTail};
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_dir::{PartitionDir, PartitionFlags};
use crate::partition::metadata::store::{LogMetadata, MetadataStore};
use crate::partition::producers::snapshot_files::RemovedMarker;
use crate::partition::producers::state::DuplicateBatch;
use crate::partition::producers::state_manager::{ProducerCheck, ProducerFiles, ProducerStateManager};
use crate::partition::published::{LogSegments, PublishedState};
use crate::partition::recovery::loader::LogLoader;
use crate::partition::recovery::report::RecoveryReport;
use crate::partition::replica::high_watermark::HighWatermark;
use crate::partition::replica::history::ReplicaHistory;
use crate::partition::replica::role::{LeadershipId, Role};
use crate::partition::settings::AtomicSettings;
use crate::partition::tier::recovery::fit_tier_to_log;
use crate::record::header::{self, BatchHeader};
use crate::segment::{DiskSpace, Segment, SegmentConfig, SegmentReader};
use crate::storage::checkpoint::skip_if_disk_full;
use crate::storage::directory::probe_directory;
use crate::types::{LeaderEpoch, Offset};
use crate::util::collections::SortedSet;
use crate::util::random::Random;
use crate::util::{mutants, trace};

/// The log end offset must be representable too, so no record can have `Offset::MAX`.
pub(crate) const OFFSET_OVERFLOW: &str = "the log end offset would exceed the maximum offset, 2^63 - 1";

/// Performs all changes to the log. The mutex around it is the writer lock.
///
/// Callers check the partition's health after acquiring the lock, and wake readers after releasing it. The exceptions
/// are [`Self::complete_deletion`] and [`Self::delete_first_segment`], which wake the readers without help from the
/// caller.
pub(crate) struct Writer {
    config: PartitionConfig,
    log: LocalLog,
    pub(super) metadata: MetadataStore,
    pub(super) producers: ProducerStateManager,
    journal: JournalState,
    roll_state: RollState,
    /// The number of times that a sync has been requested for a roll.
    roll_requests: u64,
    quota: Option<QuotaShare>,
    /// The number of truncations and reopens.
    rewind_count: u64,
    /// The base offsets of the segments whose files were replaced during a reopen that then failed. The next attempt
    /// must not reuse their file handles.
    replaced_segments: SortedSet<Offset>,
    last_checkpoint: MonotonicTime,
    pub(super) dir: Arc<PartitionDir>,
    clock: Arc<dyn Clock>,
    settings: Arc<AtomicSettings>,
    pub(super) published: Arc<PublishedState>,
    health: Arc<Health>,
    pub(super) flush: Arc<FlushState>,
    pub(super) high_watermark: Arc<HighWatermark>,
    role: Option<Arc<Role>>,
}

/// The progress of a roll whose sync runs outside the writer lock. The active segment accepts no further batches
/// unless this is `Idle`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RollState {
    Idle,
    /// The active segment has its final length. The roll is waiting for a sync that starts after this state was
    /// entered.
    NeedsSync,
    /// The active segment is synced, so the roll can finish.
    Synced,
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

/// Controls whether [`Partition::truncate_to`](crate::Partition::truncate_to) may remove committed records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TruncateMode {
    /// Reject truncation below the high watermark.
    #[default]
    UncommittedOnly,
    /// Allow truncation below the high watermark, even though readers may have seen the records.
    Force,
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
        Self {
            log: LocalLog::new(handles, segment_files, &config, now),
            metadata: MetadataStore::new(handles, metadata),
            producers: ProducerStateManager::new(handles, producer_files, now),
            journal: JournalState::default(),
            roll_state: RollState::Idle,
            roll_requests: 0,
            config,
            quota: None,
            rewind_count: 0,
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
        }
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

    /// Applies `config`, and returns whether the caller must flush. If a flush is needed but the partition is poisoned,
    /// applies everything except the durability and fails.
    pub(crate) fn set_config(&mut self, mut config: PartitionConfig) -> Result<bool> {
        let was_sync_required = self.settings.requires_sync();
        let compacts = config.cleanup_policy.compacts();
        let requires_sync = self.settings.would_require_sync(config.durability);
        let enables_sync = !was_sync_required && requires_sync;
        // A poisoned partition cannot sync records that are already visible, so it keeps its old durability.
        let has_visible_unsynced = self.published.high_watermark() > self.flush.synced_offset();
        let needs_flush = requires_sync && (enables_sync || has_visible_unsynced);
        let health = self.health.check_open();
        if needs_flush && health.is_err() {
            config.durability = self.config.durability;
        }
        self.log.set_config(&config);
        self.settings.set(&config);
        self.config = config;
        if compacts && self.published.view().contiguous {
            self.published.update_view(|view| view.contiguous = false);
        }
        if was_sync_required && !self.settings.requires_sync() {
            self.flush.clear_timer();
            self.high_watermark.mark_durable(self.published.log_end());
        }
        if needs_flush {
            health?;
        }
        Ok(needs_flush)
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

    pub(crate) fn begin_leader_epoch(&mut self, epoch: LeaderEpoch) -> Result<()> {
        self.metadata.begin_epoch(epoch)
    }

    // Roles

    /// Implements [`Partition::become_leader`](crate::Partition::become_leader).
    pub(crate) fn become_leader(&mut self, epoch: LeaderEpoch) -> Result<Offset> {
        let role = self.role.as_ref().ok_or(Error::Internal { reason: "only a replicated partition has a role" })?;
        let start = self.metadata.begin_leadership(epoch)?;
        if role.leadership().is_none() {
            // Drop any verification guards that were set on this follower, because replicated transaction markers do
            // not clear them.
            self.producers.clear_verification_guards();
        }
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
    /// rejects clients until it is repaired, or leads in an epoch other than `expected`.
    #[inline]
    pub(crate) fn check_leader(&self, expected: Option<LeaderEpoch>) -> Result<Option<LeadershipId>> {
        self.dir.check_tier_writable(self.published.log_end())?;
        let Some(role) = &self.role else { return Ok(None) };
        let not_leader = || Error::Cluster(ClusterError::NotLeader { partition: self.dir.name.clone() });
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
            return Err(Error::Request(RequestError::ManagedPartition {
                reason: "the leader of a partition cannot follow another replica",
            }));
        }
        Ok(())
    }

    // Appending

    /// Validates a batch against the producer state. Returns the original if it is a duplicate.
    #[inline]
    pub(crate) fn check_producer(
        &self,
        check: ProducerCheck<'_>,
        header: &BatchHeader,
    ) -> Result<Option<DuplicateBatch>> {
        if matches!(check, ProducerCheck::Batch(_)) && header.producer_id().is_none() {
            return Ok(None);
        }
        self.producers.check(check, header)
    }

    /// Appends a sealed batch that has passed producer validation. If `expected` is given, it must equal the log end
    /// offset.
    ///
    /// Returns `None` without appending if a roll needs a sync first. The caller must then call
    /// [`Flusher::sync_for_roll`](super::flusher::Flusher) and try again.
    #[expect(clippy::inline_always, reason = "the CPU mispredicts function returns that follow a system call")]
    #[inline(always)]
    pub(crate) fn append_as_leader(
        &mut self,
        expected: Option<Offset>,
        header: &BatchHeader,
        bytes: &mut [u8],
    ) -> Result<Option<Range<Offset>>> {
        // A partition that is offline because of corruption still accepts transaction markers, so that it does not
        // block transactions that include other partitions.
        if self.role.is_none() && !header.is_control() {
            self.dir.check_online()?;
        }
        let start = self.published.log_end();
        if !header.is_control() {
            self.dir.tier.check_no_conflict(start)?;
        }
        if let Some(expected) = expected
            && expected != start
        {
            return Err(Error::LogEndOffsetMismatch { expected, actual: start });
        }
        let epoch = self.metadata.ensure_epoch(start)?;
        header::set_base_offset(bytes, start);
        header::set_leader_epoch(bytes, epoch);
        let mut header = *header;
        header.assign(start, epoch);
        if header.next_offset() > Offset::MAX {
            return Err(Error::InvalidRecord { reason: OFFSET_OVERFLOW });
        }
        if !self.make_room(start, bytes.len() as u64, std::slice::from_ref(&header))? {
            return Ok(None);
        }
        if header.producer_id().is_some() {
            self.enable_producer_tracking();
            let has_transactions = self.metadata.flags().has_transactions || header.is_transactional();
            self.metadata.update_flags(PartitionFlags { has_transactions, ..self.metadata.flags() })?;
        }
        self.write_and_publish(bytes, std::slice::from_ref(&header))?;
        Ok(Some(start..header.next_offset()))
    }

    /// Appends the batches in chunks that fit in a segment, and removes them from the start of `bytes` and `headers`. A
    /// larger batch gets a segment of its own.
    ///
    /// Stops early if a roll needs a sync first, like [`Self::append_as_leader`].
    pub(crate) fn append_as_follower(&mut self, bytes: &mut &[u8], headers: &mut &[BatchHeader]) -> Result<()> {
        self.check_follower()?;
        let actual = self.published.log_end();
        let Some(first) = headers.first() else { return Ok(()) };
        let limit = u64::from(self.config.effective_segment_bytes());
        if first.base_offset() < actual && !self.prepare_for_spanning_batch(first)? {
            return Err(Error::LogEndOffsetMismatch { expected: first.base_offset(), actual });
        }
        while !headers.is_empty() {
            let (mut count, mut size) = next_chunk_size(headers, limit);
            let chunk = &headers[..count];
            let has_room = self.prepare_follower_append(chunk, size as u64)?;
            if !has_room {
                break;
            }
            if let Err(error) = self.write_and_publish(&bytes[..size], chunk) {
                // The end of an open transaction can still fit, because it may use the disk reserve.
                (count, size) = match self.producers.until_transaction_end(chunk) {
                    Some(leading) if error.is_disk_full() && leading.len() < count => next_chunk_size(leading, limit),
                    _ => return Err(error),
                };
                self.health.check_open()?;
                self.write_and_publish(&bytes[..size], &chunk[..count])?;
            }
            *headers = &headers[count..];
            *bytes = &bytes[size..];
        }
        Ok(())
    }

    /// Returns whether the log is empty and `first` contains its start offset, as happens when the leader's log starts
    /// mid-batch. If so, prepares for the roll that replaces the empty segment with one at the batch's base offset.
    fn prepare_for_spanning_batch(&mut self, first: &BatchHeader) -> Result<bool> {
        let view = self.published.view();
        let end = self.published.log_end();
        let is_empty = view.local_log_start == end && view.segments.len() == 1 && self.active_size() == 0;
        if !is_empty || first.last_offset() < end {
            return Ok(false);
        }
        // Invalidate the journal entries. The new segment may get the name of a deleted segment, whose entries must not
        // be replayed into it.
        self.leave_journal()?;
        // Checkpoint the log start offset, because the new first segment will start below it.
        self.dir.write_checkpoint(CheckpointKind::LogStart, end)?;
        self.log.remove_stray_segments(&view)?;
        Ok(true)
    }

    /// Validates a chunk's leader epochs, then persists the flags and epochs and rolls if needed. Returns `false` if
    /// the roll needs a sync first, like [`Self::make_room`]. The call can then be repeated.
    fn prepare_follower_append(&mut self, chunk: &[BatchHeader], bytes: u64) -> Result<bool> {
        let Some(first) = chunk.first() else { return Ok(true) };
        let epochs = self.metadata.epochs_after_append(chunk)?;
        let mut next_offset = self.published.log_end();
        let mut flags = self.metadata.flags();
        for header in chunk {
            flags.has_gaps |= header.base_offset() > next_offset;
            flags.has_transactions |= header.is_transactional();
            next_offset = header.next_offset();
        }
        if chunk.iter().any(|header| header.producer_id().is_some()) {
            self.enable_producer_tracking();
            flags.has_producers = true;
        }
        self.metadata.update_flags(flags)?;
        if let Some(epochs) = epochs {
            self.metadata.update_epochs(epochs)?;
        }
        self.make_room(first.base_offset(), bytes, chunk)
    }

    /// Prepares for the first batch with a producer id. The `has_producers` flag is not stored until the next sync.
    fn enable_producer_tracking(&mut self) {
        if !self.metadata.flags().has_producers {
            self.producers.write_first_snapshot();
            self.metadata.set_has_producers();
        }
    }

    /// Writes batches to the active segment, then updates the producer state and the published offsets.
    #[expect(clippy::inline_always, reason = "the CPU mispredicts function returns that follow a system call")]
    #[inline(always)]
    fn write_and_publish(&mut self, bytes: &[u8], headers: &[BatchHeader]) -> Result<()> {
        let Some(last) = headers.last() else { return Ok(()) };
        if self.dir.has_deferred_epochs() {
            self.dir.write_epochs(self.metadata().epochs.entries())?;
        }
        if let Some(quota) = &mut self.quota {
            let are_markers = headers.iter().all(BatchHeader::is_control);
            let counted = quota.try_add(bytes.len() as u64, are_markers);
            counted.map_err(|error| Error::io("append to", &self.dir.path, error))?;
        }
        // The quota already counts the batches, so it must be corrected if they are not written.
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
        let space = if last.is_control() { self.space_for_marker(headers) } else { DiskSpace::Free };
        if let Err(error) = self.log.append(space, bytes, headers, aborted) {
            self.update_quota();
            return Err(error);
        }
        let end = last.next_offset();
        if headers.iter().any(|header| header.producer_id().is_some()) {
            self.producers.apply(self.log.active_mut(), bytes, headers, aborted)?;
        }
        let transactional = self.high_watermark.has_transactions();
        if !transactional && !self.settings.requires_sync() && !self.high_watermark.is_manual() {
            self.published.advance_all(end);
            return Ok(());
        }
        self.published.advance_log_end(end);
        let mut requires_sync = self.settings.requires_sync();
        mutants::inject!(VISIBLE_BEFORE_DURABLE, requires_sync = false);
        if !requires_sync {
            self.high_watermark.mark_durable(end);
        }
        // Read the setting again, because an ISR change can switch it concurrently. Either `set_sole_replica` sees this
        // append, or this append sees the new setting.
        if self.settings.requires_sync() {
            self.flush.start_timer();
        }
        Ok(())
    }

    /// Lets batches use the disk reserve only as far as that ends an open transaction. Other markers free nothing, and
    /// a producer that keeps aborting its failed sends would exhaust the reserve with them.
    fn space_for_marker(&self, headers: &[BatchHeader]) -> DiskSpace {
        match self.producers.until_transaction_end(headers) {
            Some(needed) if needed.len() == headers.len() => DiskSpace::Reserved,
            _ => DiskSpace::Free,
        }
    }

    /// Implements [`Partition::probe_write`](crate::Partition::probe_write).
    pub(crate) fn probe_write(&mut self, bytes: u64) -> Result<()> {
        /// Covers the other files that an append may write, for example when it rolls.
        const MARGIN_BYTES: u64 = 16 << 10;
        if let Some(quota) = &mut self.quota {
            let counted = quota.try_add(bytes, /* are markers */ false);
            self.update_quota();
            counted.map_err(|error| Error::io("append to", &self.dir.path, error))?;
        }
        let zeros = vec![0; usize::try_from(bytes + MARGIN_BYTES).unwrap_or_default()];
        let written =
            probe_directory(&*self.dir.storage, &self.dir.path, |file| file.write(0, &[IoSlice::new(&zeros)]));
        written.map_err(|error| Error::io("write to", &self.dir.path, error))
    }

    /// Rolls if the active segment cannot accept the batches. Returns `false` if the roll needs a sync first.
    #[inline]
    fn make_room(&mut self, base: Offset, bytes: u64, headers: &[BatchHeader]) -> Result<bool> {
        let mut max_age = self.config.effective_max_segment_age();
        if self.config.segment_jitter_ms > 0 {
            max_age = max_age.map(|age| age.saturating_sub(self.roll_jitter(age)));
        }
        if self.roll_state == RollState::Idle && !self.log.needs_roll(base, bytes, headers, max_age) {
            return Ok(true);
        }
        if self.can_start_pending_segment(base) {
            self.start_pending_segment(base)?;
            return Ok(true);
        }
        self.try_roll(base)
    }

    /// Returns how long before `max_age` the active segment rolls. It is derived from the partition's name and the
    /// segment's base offset, so a restart does not change it.
    #[cold]
    fn roll_jitter(&self, max_age: Duration) -> Duration {
        const MULTIPLIER: u64 = 1_000_003;
        let name = &self.dir.name;
        let mut seed = self.log.active().base_offset().0;
        for byte in name.topic.bytes().chain(name.partition.to_be_bytes()) {
            seed = seed.wrapping_mul(MULTIPLIER).wrapping_add(byte.into());
        }
        let max_age_ms = u64::try_from(max_age.as_millis()).unwrap_or(u64::MAX);
        let bound = self.config.segment_jitter_ms.min(max_age_ms);
        Duration::from_millis(Random::seeded(seed).below(bound))
    }

    /// Returns whether a roll is waiting for its sync, and a pending segment at `base` would continue the log.
    fn can_start_pending_segment(&self, base: Offset) -> bool {
        // Without syncs, records could be committed in a pending segment, where backups would not find them.
        self.settings.requires_sync()
            && self.is_roll_waiting()
            && !self.has_pending_segment()
            && self.active_size() > 0
            && base == self.published.log_end()
    }

    /// Rolls to a pending segment. The thread that started the roll installs it after its sync.
    #[cold]
    fn start_pending_segment(&mut self, base: Offset) -> Result<()> {
        self.log.active_mut().seal()?;
        self.producers.write_snapshot(self.metadata.flags());
        self.log.start_pending_segment(base)?;
        self.journal.set_tail_start(0);
        self.roll_state = RollState::Idle;
        Ok(())
    }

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

    /// Syncs under the writer lock to install the pending segment, if there is one. A failure poisons the partition.
    fn finish_roll(&mut self) -> Result<()> {
        if !self.has_pending_segment() {
            return Ok(());
        }
        self.sync_segments()?;
        self.dir.sync_directory().map_err(|error| self.health.poison(error))?;
        self.health.check_open()?;
        self.install_pending_segment()
    }

    /// Rolls like [`Self::roll`] and returns `true`, unless the active segment must be synced first. In that case
    /// returns `false`, and the caller must call [`Flusher::sync_for_roll`](super::flusher::Flusher) and try again.
    pub(crate) fn try_roll(&mut self, base: Offset) -> Result<bool> {
        // Reading the modification time fails if the segment's file was removed. Appends notice a removal only after a
        // delay, and never once the segment is sealed.
        self.log.active().modified()?;
        self.try_roll_unchecked(base)
    }

    /// Like [`Self::try_roll`], but also seals a segment whose file was removed.
    pub(crate) fn try_roll_unchecked(&mut self, base: Offset) -> Result<bool> {
        let may_need_sync = self.active_size() > 0 || self.has_pending_segment();
        if self.roll_state == RollState::Idle && may_need_sync {
            // A power loss can undo an unsynced trim and bring the preallocated zeros back. Recovery would not remove
            // them if all records of the sealed segment were synced, because it skips such a segment. In that case the
            // trim needs a sync of its own.
            let was_trimmed = self.log.active_mut().trim_preallocation()?;
            let must_sync_trim = was_trimmed && self.journal.tail_bytes(self.log.active()) == 0;
            let mut must_sync = must_sync_trim || self.roll_requires_sync();
            if !must_sync {
                let is_recorded = skip_if_disk_full(self.record_unsynced_roll())?;
                must_sync = !is_recorded;
            }
            if must_sync {
                self.roll_state = RollState::NeedsSync;
                self.roll_requests += 1;
            }
        }
        if self.is_roll_waiting() {
            return Ok(false);
        }
        self.roll(base)?;
        Ok(true)
    }

    /// Durably records that a crash can damage sealed segments too.
    fn record_unsynced_roll(&mut self) -> Result<()> {
        self.metadata.update_flags(PartitionFlags { has_unsynced_rolls: true, ..self.metadata.flags() })
    }

    /// Undoes [`Self::record_unsynced_roll`] if the following rolls will be synced too.
    fn record_synced_roll(&mut self) {
        if self.settings.requires_sync() {
            self.metadata.forget_unsynced_rolls();
        }
    }

    /// Repeats [`Self::try_roll`] at the log end offset, unless another thread has rolled since the sync was requested.
    pub(crate) fn resume_roll(&mut self) -> Result<bool> {
        if self.roll_state == RollState::Idle {
            return Ok(true);
        }
        self.try_roll(self.published.log_end())
    }

    /// Returns whether a roll is waiting for a sync of the partition's own files.
    pub(crate) fn is_roll_waiting(&self) -> bool {
        self.roll_state == RollState::NeedsSync
    }

    /// Returns whether the active segment must be durable before the next one receives a record.
    fn roll_requires_sync(&self) -> bool {
        // A replica must sync if its log can have offset gaps. Otherwise recovery would mistake the lost tail of a
        // sealed segment for a gap left by compaction, and the replica would rejoin the ISR without those records.
        let could_hide_loss = self.settings.is_replicated() && !self.published.view().contiguous;
        self.settings.requires_sync()
            || could_hide_loss
            || self.has_journal_only_records()
            || self.has_pending_segment()
    }

    /// Seals the active segment and starts a new one at `base`, which must be at or after the log end offset unless the
    /// log is empty. The new segment is durable after the next sync.
    pub(super) fn roll(&mut self, base: Offset) -> Result<()> {
        let is_synced = self.roll_state == RollState::Synced;
        self.roll_state = RollState::Idle;
        let is_empty = self.active_size() == 0;
        if is_empty && self.log.active().base_offset() == base {
            return Ok(());
        }
        if is_empty {
            self.retract_from(self.log.active().base_offset())?;
            self.log.delete_empty_active()?;
        } else {
            if base > self.published.log_end() {
                // Recovery must not take the gap at the end of the segment for lost records.
                self.retract_from(base)?;
            }
            self.log.active_mut().seal()?;
            if is_synced {
                self.mark_all_synced();
                self.record_synced_roll();
            } else {
                self.log.defer_active_sync();
            }
        }
        self.producers.write_snapshot(self.metadata.flags());
        self.journal.set_tail_start(0);
        self.log.start_segment(base)?;
        self.record_segments();
        Ok(())
    }

    /// Durably updates the manifest (the list of expected segments), so that recovery does not report the data at and
    /// after `end` as lost.
    fn retract_from(&self, end: Offset) -> Result<()> {
        let view = self.published.view();
        let Some(manifest) = &self.dir.manifest else { return Ok(()) };
        let mut kept = view.segments.sizes();
        kept.truncate(view.segments.count_starting_before(end));
        // Offset gaps can make the log end anywhere in the last kept segment, so record at most that segment's base
        // offset as synced.
        let synced = match kept.last() {
            Some(&(base, _)) => base.min(self.flush.recovery_point()),
            None => Offset::ZERO,
        };
        self.dir.tier.retract_sync(synced)?;
        manifest.retract(kept, &[], synced)
    }

    /// Updates the quota and the manifest after a change to the list of segments or to the log start offset.
    fn record_segments(&mut self) {
        self.update_quota();
        let Some(manifest) = &self.dir.manifest else { return };
        if self.has_pending_segment() {
            // The manifest must not expect a `.log` file that does not exist yet. The installation updates it.
            return;
        }
        // A replica reports missing first segments as lost, unless the log start checkpoint or the manifest shows that
        // they were deleted. After a deletion on a full disk, only the manifest shows it. A power loss could tear the
        // manifest during the update below, so save the checkpoint first.
        if self.dir.is_replica()
            && let Err(error) = self.dir.save_staged_checkpoint(CheckpointKind::LogStart)
        {
            trace::warn(&self.dir.path, || format!("failed to record the list of segments: {error}"));
            return;
        }
        let view = self.published.view();
        manifest.record_segments(view.segments.sizes(), view.local_log_start, self.flush.recovery_point(), None);
    }

    /// Makes the whole log durable under the writer lock.
    pub(super) fn sync_all(&mut self) -> Result<()> {
        self.finish_roll()?;
        let end = self.published.log_end();
        self.flush_flags()?;
        self.sync_segments()?;
        if self.flush.synced_offset() < end && self.log.unsynced_directory_version().is_some() {
            // Segments that were created before syncs became required may not be durable in the directory yet.
            self.dir.sync_directory().map_err(|error| self.health.poison(error))?;
        }
        self.mark_all_synced();
        Ok(())
    }

    fn mark_all_synced(&self) {
        let end = self.published.log_end();
        self.flush.mark_synced(end);
        self.flush.clear_timer();
        self.high_watermark.mark_durable(end);
    }

    // Syncing

    pub(crate) fn flush_flags(&self) -> Result<()> {
        self.metadata.flush_flags()
    }

    /// Syncs all segments under the writer lock. A failure poisons the partition.
    fn sync_segments(&mut self) -> Result<()> {
        self.log.sync_segments().map_err(|error| self.health.poison(error))?;
        if self.journal.has_token() {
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
        if !self.settings.requires_sync() || self.roll_state != RollState::Idle {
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

    /// Collects the files to sync, and extends the preallocation so that the same fsync covers it.
    pub(crate) fn prepare_sync(&mut self) -> Result<PendingSync> {
        if !self.settings.requires_sync() {
            self.log.trim_unsynced_preallocation().map_err(|error| self.health.poison(error))?;
        } else if self.journal.tail_bytes(self.log.active()) > MAX_TAIL_BYTES {
            // Writing zeros ahead of this much data costs more than it saves.
            self.log.restart_preallocation();
        } else if self.roll_state == RollState::Idle {
            self.log.preallocate()?;
        }
        self.flush_flags().map_err(|error| self.health.poison(error))?;
        self.journal.set_tail_start(self.active_size());
        self.flush.clear_timer();
        Ok(self.pending_sync(self.published.log_end(), Some(Arc::clone(self.log.active()))))
    }

    /// Collects the files to sync, except the active segment.
    pub(crate) fn prepare_sealed_sync(&self) -> Result<PendingSync> {
        self.flush_flags()?;
        Ok(self.sealed_sync())
    }

    /// Like [`Self::prepare_sealed_sync`], but does not write the flags, so the synced offset must not advance.
    pub(crate) fn sealed_sync(&self) -> PendingSync {
        // A failed append may have left an empty segment that starts after the log end offset.
        self.pending_sync(self.log.active().base_offset().min(self.published.log_end()), None)
    }

    fn pending_sync(&self, end: Offset, active: Option<Arc<SegmentReader>>) -> PendingSync {
        let is_for_roll = active.is_some() && self.is_roll_waiting();
        PendingSync {
            end,
            generation: self.flush.generation(),
            sealed: self.log.unsynced_sealed().to_vec(),
            snapshots: self.producers.unsynced_snapshots(),
            roll_request: if is_for_roll { Some(self.roll_requests) } else { None },
            active,
            directory_version: self.log.unsynced_directory_version(),
            uses_journal: self.journal.has_token(),
        }
    }

    /// Marks the files in `pending` as synced. Returns `false` if a truncation or reopen invalidated the sync.
    ///
    /// Files stay listed as unsynced until this point, so that a concurrent sync or close covers them too. If the
    /// active segment was sealed in the meantime it stays listed, because it may have grown after its fsync.
    pub(crate) fn complete_sync(&mut self, pending: &PendingSync) -> bool {
        self.producers.mark_snapshots_synced(&pending.snapshots);
        if self.flush.generation() != pending.generation {
            return false;
        }
        self.log.mark_synced(pending);
        self.journal.mark_synced(pending.end);
        if self.is_roll_waiting() && pending.roll_request == Some(self.roll_requests) {
            self.roll_state = RollState::Synced;
        }
        true
    }

    // The journal. Each entry is a copy of the *tail*, the unsynced end of the active segment. Recovery replays the
    // entries only if the partition's *token* file exists.

    /// Returns whether some records have been copied to the journal, but are not yet synced in their segment.
    pub(crate) fn has_journal_only_records(&self) -> bool {
        self.journal.journal_only_start().is_some()
    }

    /// Returns whether one journal entry would make the log durable, because only a small tail of the active segment is
    /// unsynced.
    pub(crate) fn can_journal(&self) -> bool {
        let Some(handle) = self.flush.journal() else { return false };
        let active = self.log.active();
        self.settings.requires_sync()
            && self.roll_state == RollState::Idle
            && self.journal.tail_bytes(active) <= handle.journal.max_tail_bytes()
            && !active.is_txn_index_dirty()
            && !self.flush.has_dirty_flags()
            && self.log.unsynced_sealed().is_empty()
            && self.log.unsynced_directory_version().is_none()
            && self.producers.unsynced_snapshots().is_empty()
            // The entry would start where a running sync ends, so it must not be acknowledged until that sync succeeds.
            && !self.flush.is_syncing_segment()
    }

    /// Returns the unsynced tail for a commit of the journal, or `None` if the partition must sync its own files.
    pub(crate) fn take_journal_tail(&mut self) -> Option<UnsyncedTail> {
        let journal = &self.flush.journal()?.journal;
        if !self.can_journal() {
            return None;
        }
        let end = self.published.log_end();
        let unsynced = self.flush.recovery_point()..end;
        let entry = match self.journal.take_tail(journal, &self.dir, self.log.active(), unsynced) {
            Ok(Some(entry)) => entry,
            Ok(None) => return None,
            Err(error) => {
                self.health.poison(error);
                return None;
            }
        };
        self.flush.clear_timer_for_journal_commit();
        self.log.restart_preallocation();
        Some(UnsyncedTail { entry, end, generation: self.flush.generation() })
    }

    /// Records that the journal failed to commit the last tail. The next entry starts at the beginning of the segment,
    /// so that it leaves no gap.
    pub(crate) const fn abandon_journal_tail(&mut self) {
        self.journal.set_tail_start(0);
    }

    /// Syncs the records that are only in the journal, and invalidates the partition's journal entries. This must
    /// precede any change to existing bytes of a segment, because a replay of the entries would undo the change. A
    /// failure poisons the partition.
    fn leave_journal(&mut self) -> Result<()> {
        if self.has_journal_only_records() {
            self.sync_segments()?;
        }
        self.journal.remove_token(&self.dir).map_err(|error| self.health.poison(error))
    }

    /// Prepares for the removal of records from the end of the log.
    fn begin_truncation(&mut self) -> Result<()> {
        self.finish_roll()?;
        self.rewind_count += 1;
        self.roll_state = RollState::Idle;
        self.journal.set_tail_start(0);
        mutants::inject!(CLUSTER_JOURNAL_REPLAYS_TRUNCATED, return Ok(()));
        self.leave_journal()
    }

    // Removing records

    /// Implements [`Partition::truncate_to`](crate::Partition::truncate_to). `abort_compaction` must delete any
    /// unfinished compaction output. If such files remained, recovery would discard the segment that replaces a split
    /// batch.
    pub(crate) fn truncate_exactly(
        &mut self,
        offset: Offset,
        mode: TruncateMode,
        abort_compaction: impl FnOnce(),
    ) -> Result<()> {
        let view = self.published.view();
        let end = self.published.log_end();
        view.check_not_deleted(&self.dir.name, offset, end)?;
        let bounds = view.truncation_bounds(offset, end);
        if offset >= end || !BatchSplit::is_needed(&view, offset, &bounds)? {
            return self.truncate_to_boundary(offset, mode, /* keeps_log_start */ true);
        }
        let _suspended = self.high_watermark.suspend_requests();
        self.check_truncation(offset, mode)?;
        abort_compaction();
        let split = BatchSplit::prepare(&self.dir, &view, offset, &bounds, &SegmentConfig::from(&self.config))?;
        self.truncate(&view, offset, Some(split)).map_err(|error| self.health.poison(error))?;
        trace::info(&self.dir.path, || format!("truncated log from offset {end} to {offset}, inside a batch"));
        Ok(())
    }

    /// Implements [`Partition::truncate_whole_batches`](crate::Partition::truncate_whole_batches).
    pub(crate) fn truncate_whole_batches(&mut self, offset: Offset, mode: TruncateMode) -> Result<()> {
        self.check_follower()?;
        // The first segment can start below the log start offset. A replica must not fetch those records again.
        self.truncate_to_boundary(offset, mode, /* keeps_log_start */ self.role.is_some())
    }

    /// Removes the batch that contains `offset` and all later ones. If `keeps_log_start` is set, the log start offset
    /// moves back only if `offset` is below it.
    fn truncate_to_boundary(&mut self, offset: Offset, mode: TruncateMode, keeps_log_start: bool) -> Result<()> {
        let end = self.published.log_end();
        if offset >= end {
            return self.metadata.remove_empty_epoch(end);
        }
        let _suspended = self.high_watermark.suspend_requests();
        let view = self.published.view();
        let boundary = self.log.truncation_point(&view, offset)?;
        let new_end = if keeps_log_start { boundary.max(view.local_log_start.min(offset)) } else { boundary };
        self.check_truncation(new_end, mode)?;
        let removes_all = keeps_log_start && boundary < view.local_log_start;
        // A restart loses the leader epochs and producers of any remote records, so it must precede those too.
        let new_end = if removes_all { new_end.min(view.log_start()) } else { new_end };
        let result = if removes_all { self.restart(&view, new_end) } else { self.truncate(&view, new_end, None) };
        result.map_err(|error| self.health.poison(error))?;
        trace::info(&self.dir.path, || format!("truncated log from offset {end} to {new_end}"));
        Ok(())
    }

    /// Fails if `mode` does not allow the log to end at `new_end`. Requests to advance the high watermark must be
    /// suspended.
    fn check_truncation(&self, new_end: Offset, mode: TruncateMode) -> Result<()> {
        // Invalidate any sync in progress. It could otherwise advance the high watermark after this check, and
        // acknowledge records that are about to be removed.
        self.flush.group_commit().invalidate_in_flight(self.published.log_end().0);
        let high_watermark = self.published.high_watermark();
        if new_end < high_watermark && mode == TruncateMode::UncommittedOnly {
            return Err(Error::Request(RequestError::BelowHighWatermark { requested: new_end, high_watermark }));
        }
        if new_end < high_watermark {
            self.check_may_remove_uploaded()?;
        }
        Ok(())
    }

    /// Implements [`Partition::truncate_fully_and_start_at`](crate::Partition::truncate_fully_and_start_at).
    pub(crate) fn truncate_fully_and_start_at(&mut self, start: Offset) -> Result<()> {
        self.check_follower()?;
        self.check_may_remove_uploaded()?;
        if start > Offset::MAX {
            return Err(Error::InvalidRecord { reason: OFFSET_OVERFLOW });
        }
        let _suspended = self.high_watermark.suspend_requests();
        self.restart(&self.published.view(), start).map_err(|error| self.health.poison(error))?;
        trace::info(&self.dir.path, || format!("truncated the whole log and restarted at offset {start}"));
        Ok(())
    }

    /// Replaces the log with an empty one at `start`.
    ///
    /// The log start offset changes on disk only after all segments, snapshots and epochs are gone. Until then, a crash
    /// leaves a prefix of the old log, as in [`Self::truncate`].
    pub(super) fn restart(&mut self, view: &LogSegments, start: Offset) -> Result<()> {
        self.delete_all_segments(view, start)?;
        self.producers.clear()?;
        self.metadata.set_truncated_epochs(self.metadata.epochs_after_restart(start))?;
        self.dir.tier.restart_at(start)?;
        self.start_empty_log(view, start)
    }

    /// Durably deletes the segments of a log that is about to restart at `start`.
    pub(super) fn delete_all_segments(&mut self, view: &LogSegments, start: Offset) -> Result<()> {
        self.begin_truncation()?;
        let obsolete_count = count_obsolete_segments(view)?;
        let lowest = view.local_log_start.min(start);
        self.flush_flags()?;
        self.metadata.persist_highest_epoch(&LeaderEpochCache::new())?;
        self.flush.truncate(lowest);
        self.retract_from(Offset::ZERO)?;
        self.high_watermark.lower_requested(lowest);
        self.published.lower_all(lowest);
        self.dir.write_checkpoint(CheckpointKind::LogStart, view.local_log_start)?;
        self.dir.write_checkpoint(CheckpointKind::RecoveryPoint, self.flush.recovery_point())?;
        self.dir.write_checkpoint(CheckpointKind::HighWatermark, lowest)?;
        self.metadata.truncate_cleaner_checkpoint(view, lowest)?;
        self.log.remove_stray_segments(view)?;
        // First delete the segments that lie entirely below the log start offset. If a crash left only those, the log
        // would end below its start offset, which recovery reports as a loss.
        let segments = view.segments.to_vec();
        let (obsolete, current) = segments.split_at(obsolete_count);
        for segment in obsolete {
            self.log.delete_newest_first(std::slice::from_ref(segment))?;
        }
        self.log.delete_newest_first(current)?;
        self.forget_corruption_from(Offset::ZERO)
    }

    /// Completes a restart. It takes effect on disk with the checkpoint of the log start offset.
    pub(super) fn start_empty_log(&mut self, view: &LogSegments, start: Offset) -> Result<()> {
        self.dir.write_checkpoint(CheckpointKind::LogStart, start)?;
        self.log.create_first_segment(start)?;
        let segments = vec![Arc::clone(self.log.active())].into();
        let epochs = self.metadata().epochs.entries().to_vec();
        let view = LogSegments {
            segments,
            local_log_start: start,
            tier_start: self.dir.tier.log_start(),
            epochs,
            contiguous: view.contiguous,
        };
        self.published.restart_at(view, start);
        self.producers.record_txn_index_checksum(self.metadata.flags());
        self.sync_after_truncation(start)
    }

    /// Truncates the log to `new_end`, which must be a batch or segment boundary, or inside the batch of `split`.
    ///
    /// The order of the steps ensures that a crash leaves a prefix of the log:
    ///
    /// 1. Lower the recovery point on disk, so that later appends are not mistaken for synced data.
    /// 2. Lower the published offsets, so that readers stop at the new end.
    /// 3. Delete whole segments from newest to oldest, each durably before the next.
    /// 4. Truncate and sync the segment that contains the new end.
    /// 5. Publish the new view. Bytes that readers already hold do not change.
    ///
    /// If `split` is given, steps 2 to 4 keep its original batch whole. That batch is then replaced by the shortened
    /// one (see `batch_split.rs`).
    fn truncate(&mut self, view: &LogSegments, new_end: Offset, split: Option<BatchSplit>) -> Result<()> {
        self.begin_truncation()?;
        let bounds = view.truncation_bounds(new_end, self.published.log_end());
        let unchanged_end;
        let boundary;
        if let Some(split) = &split {
            unchanged_end = split.original.start;
            boundary = split.original.end;
        } else {
            unchanged_end = new_end;
            boundary = new_end;
        }
        let epochs = self.metadata.epochs_after_truncation(new_end);
        self.metadata.persist_highest_epoch(&epochs)?;
        let mut recovery_point = self.flush.recovery_point().min(unchanged_end);
        if !view.contiguous && recovery_point > view.local_log_start {
            // If the recovery point were inside an offset gap, recovery would mistake the gap for a corrupt base
            // offset. Move the recovery point back to the end of a batch.
            recovery_point = self.log.truncation_point(view, recovery_point)?;
        }
        self.dir.write_checkpoint(CheckpointKind::RecoveryPoint, recovery_point)?;
        self.metadata.truncate_cleaner_checkpoint(view, unchanged_end)?;
        self.flush.truncate(new_end);
        self.retract_from(new_end)?;
        self.high_watermark.lower_requested(new_end);
        self.producers.truncate(self.metadata.flags(), boundary)?;
        self.published.lower_all(boundary);
        if self.high_watermark.is_manual() {
            self.dir.write_checkpoint(CheckpointKind::HighWatermark, self.published.high_watermark().min(new_end))?;
        }
        // The checkpoint can be ahead of the view if an earlier segment deletion failed partway.
        self.dir.write_checkpoint(CheckpointKind::LogStart, view.local_log_start.min(new_end))?;
        let mut segments = self.log.truncate(view, new_end, boundary, &bounds)?;
        if let Some(split) = split {
            self.published.update_view(|view| view.segments = segments);
            self.producers.record_txn_index_checksum(self.metadata.flags());
            if self.metadata.flags().has_producers {
                // The earlier segments may now be entirely below the log start offset, and recovery deletes those.
                self.producers.ensure_durable_snapshot(unchanged_end)?;
            }
            segments = self.log.replace_last_batch(split.segment, new_end, &bounds)?;
            self.producers.truncate(self.metadata.flags(), new_end)?;
        }
        self.producers.remove_snapshots_above(new_end)?;
        self.forget_corruption_from(new_end)?;
        self.metadata.set_truncated_epochs(epochs)?;
        self.published.update_view(|view| {
            view.segments = segments;
            view.epochs = self.metadata().epochs.entries().to_vec();
            view.local_log_start = view.local_log_start.min(new_end);
        });
        self.producers.record_txn_index_checksum(self.metadata.flags());
        self.sync_after_truncation(new_end)
    }

    /// Updates the synced offset and high watermark after a truncation. The truncated segment is already synced. If the
    /// partition requires syncs, earlier segments are synced here, because there may be no waiter left to trigger a
    /// sync.
    fn sync_after_truncation(&mut self, new_end: Offset) -> Result<()> {
        // Advance the generation, the counter by which readers detect a truncation. A `RecordRange` that was created
        // during this truncation must fail, because it may already have returned removed records.
        self.flush.group_commit().invalidate_in_flight(new_end.0);
        self.fit_tier_to_log()?;
        self.flush_flags()?;
        if self.settings.requires_sync() {
            self.log.sync_sealed()?;
        }
        // A concurrent sync of another file may have poisoned the partition.
        self.health.check_open()?;
        if self.log.unsynced_sealed().is_empty() {
            self.log.mark_directory_synced();
            self.flush.mark_synced(new_end);
        }
        let durable = if self.settings.requires_sync() { new_end } else { self.published.high_watermark() };
        self.high_watermark.mark_durable(durable);
        self.high_watermark.refresh_last_stable();
        self.record_segments();
        Ok(())
    }

    /// Forgets the known corruption in data that a truncation has removed.
    fn forget_corruption_from(&self, end: Offset) -> Result<()> {
        self.dir.corruption.with_state(|state| {
            for removed in state.findings.ranges.extract_if(.., |range| range.offsets.start >= end) {
                // This range may have been the only reason why no replica could repair its segment, so allow another
                // attempt.
                if let Some(base) = removed.segment() {
                    state.unrepairable.remove(&base);
                }
            }
            if state.findings.replay_from.is_some_and(|offset| offset >= end) {
                state.findings.replay_from = None;
            }
        });
        self.dir.save_findings()
    }

    /// Durably deletes the first segment when the disk is too full to checkpoint the log start offset. Recovery then
    /// derives that offset from the name of the next segment. Returns `false` if the segment cannot be deleted this
    /// way.
    pub(crate) fn delete_first_segment(&mut self) -> Result<bool> {
        let view = self.published.view();
        let Some(first) = view.segments.first() else { return Ok(false) };
        let Some(next) = view.segments.get(1) else { return Ok(false) };
        // This condition identifies the cluster's metadata log. That log cannot be replayed from an arbitrary segment,
        // so its segments must not be deleted one at a time.
        if self.dir.fails_on_corruption() {
            return Ok(false);
        }
        if let Some(manifest) = &self.dir.manifest {
            let kept = view.segments.sizes().split_off(1);
            manifest.retract(kept, &[], self.flush.recovery_point())?;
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
        let _ = self.dir.stage_checkpoint(CheckpointKind::LogStart, start);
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
        self.flush_flags()?;
        let view = self.published.view();
        let first_kept = if count > 0 { view.segments.get(count).map(|segment| segment.base_offset()) } else { None };
        let mut snapshot = None;
        if let Some(offset) = first_kept
            && self.metadata.flags().has_producers
        {
            if self.producers.has_snapshot(offset) {
                snapshot = Some(offset);
            } else {
                // The rebuilt snapshot is synced here, so the caller need not sync it.
                self.ensure_durable_snapshot(offset)?;
            }
        }
        let start = match first_kept {
            Some(base) => base.max(start),
            None => start,
        };
        let needs_directory_sync =
            self.log.unsynced_directory_version().is_some() && start >= self.flush.synced_offset();
        Ok(PendingDeletion { count, start, snapshot, needs_directory_sync })
    }

    /// Syncs the producer snapshot at `offset`, after rebuilding it if it is missing.
    pub(crate) fn ensure_durable_snapshot(&mut self, offset: Offset) -> Result<()> {
        self.producers.ensure_durable_snapshot(offset)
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
        self.leave_journal()?;
        if self.log.unsynced_directory_version().is_some() {
            // The segment after `old` must not be lost while the replacement survives.
            self.dir.sync_directory().map_err(|error| self.health.poison(error))?;
            self.log.mark_directory_synced();
        }
        let flags = self.metadata.flags();
        self.metadata.update_flags(PartitionFlags { has_gaps: has_gaps || flags.has_gaps, ..flags })?;
        if let Some(manifest) = &self.dir.manifest {
            manifest.retract(self.published.view().segments.sizes(), old, self.flush.recovery_point())?;
        }
        self.producers.prepare_swap(old);
        self.log.swap_segments(old, new)?;
        self.record_segments();
        self.producers.complete_swap(new);
        Ok(())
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

    pub(crate) fn set_cleaned_offset(&mut self, cleaned: Offset) -> Result<()> {
        self.metadata.set_cleaned_offset(cleaned)
    }

    // Maintenance, shutdown and recovery

    pub(crate) fn retry_failed_deletes(&mut self) {
        self.log.retry_failed_deletes();
    }

    /// Writes a producer snapshot if the last one has failed.
    pub(crate) fn retry_failed_snapshot(&mut self) {
        let error = self.dir.snapshot_error.lock().take();
        if error.is_some() {
            self.producers.write_snapshot(self.metadata.flags());
        }
    }

    /// Returns the error of the last call to [`Self::retry_failed_deletes`], if any.
    pub(crate) fn delete_error(&self) -> Option<Error> {
        self.log.delete_error()
    }

    pub(crate) fn expire_producers(&mut self, now: ClockReading) -> usize {
        self.producers.expire(now, self.config.producer_id_expiration)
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
        self.dir.stage_progress(self.recovery_point(), self.published.high_watermark())?;
        self.record_checkpoint(now);
        Ok(())
    }

    /// Syncs the log, writes the checkpoints and records a clean shutdown.
    pub(crate) fn shut_down(&mut self) -> Result<()> {
        let end = self.published.log_end();
        self.finish_roll()?;
        self.leave_journal()?;
        let was_trimmed = self.log.active_mut().trim_preallocation()?;
        self.log.active_mut().seal()?;
        self.producers.write_snapshot(self.metadata.flags());
        self.flush_flags()?;
        self.producers.sync_snapshots()?;
        let is_synced = self.flush.synced_offset() >= end
            && self.log.unsynced_sealed().is_empty()
            && self.log.unsynced_directory_version().is_none();
        // A log can have thousands of idle partitions, so skip the fsync if nothing changed.
        let has_outdated_epochs = self.dir.has_deferred_epochs() || self.metadata.has_forgotten_epochs();
        if was_trimmed || !is_synced || self.dir.is_unmanaged() || has_outdated_epochs {
            self.log.sync_segments()?;
            self.dir.sync_directory()?;
            skip_if_disk_full(self.dir.write_epochs(self.metadata().epochs.entries()))?;
        }
        // A concurrent sync of another file may have poisoned the partition.
        self.health.check_open()?;
        self.flush.mark_synced(end);
        if self.settings.requires_sync() {
            self.high_watermark.mark_durable(end);
        }
        if let Some(manifest) = &self.dir.manifest {
            manifest.record_sync(end);
        }
        // The records are durable, so a full disk only causes a recovery on the next open.
        skip_if_disk_full(self.record_clean_shutdown())?;
        Ok(())
    }

    /// Replaces [`Self::shut_down`] if the files are about to be deleted.
    pub(crate) fn discard(&mut self) -> Result<()> {
        self.dir.record_unclean_close();
        // The journal must not wait for this partition, nor be replayed into what is left of it.
        self.journal.remove_token(&self.dir)
    }

    fn record_clean_shutdown(&mut self) -> Result<()> {
        // Recovery may have been unable to save its list of corrupt and lost data, because the disk was full.
        self.dir.save_findings()?;
        self.fit_tier_to_log()?;
        self.write_checkpoints(self.clock.monotonic())?;
        self.dir.stage_checkpoint(CheckpointKind::LogStart, self.published.view().local_log_start)?;
        self.dir.write_clean_shutdown_file()
    }

    /// Makes the next recovery expect every record in the segments.
    pub(crate) fn sync_for_reload(&mut self) -> Result<()> {
        self.sync_all()?;
        self.leave_journal()?;
        self.write_checkpoints(self.clock.monotonic())?;
        Ok(())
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
        if self.journal.has_token() {
            // Recovery removes the journal token, so a journal commit in progress must not acknowledge its entry.
            self.flush.group_commit().invalidate_in_flight(self.published.log_end().0);
            // Recovery replays the journal and syncs the result. The operating system could report a failure of that
            // sync to a concurrent sync instead, so wait until none is running.
            self.flush.wait_for_segment_syncs();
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
        self.roll_state = RollState::Idle;
        self.journal = JournalState::default();
        self.log.reload(loaded.segment_files);
        self.producers.reload(loaded.producers, loaded.producer_files);
        self.metadata.reload(loaded.metadata);
        self.high_watermark.lower_requested(loaded.offsets.log_end);
        self.flush.reset(loaded.synced_offset, loaded.offsets.log_end);
        self.published.replace(loaded.view, loaded.offsets);
        self.high_watermark.refresh_last_stable();
        self.flush.record_reopen();
        self.update_quota();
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
        self.dir.corruption.with_state(|state| state.is_incomplete = false);
        self.fit_tier_to_log()
    }

    fn fit_tier_to_log(&mut self) -> Result<()> {
        let local_start = self.published.view().local_log_start;
        let result = fit_tier_to_log(&self.dir, local_start, self.published.log_end());
        self.publish_tier_start();
        result
    }

    /// Publishes the start of the tier if it has changed.
    pub(crate) fn publish_tier_start(&mut self) {
        let start = self.dir.tier.log_start();
        let view = self.published.view();
        if view.tier_start != start {
            self.published.update_view(|view| view.tier_start = start);
            self.publish_log_start(0, view.local_log_start);
        }
    }

    /// Returns the offset at which compaction must wait for an upload.
    pub(crate) fn cleanable_end(&self) -> Offset {
        self.dir.tier.cleanable_end()
    }

    /// Fails in a tiered partition of a standalone log, which would then contradict its manifest.
    fn check_may_remove_uploaded(&self) -> Result<()> {
        if self.role.is_none() && self.dir.tier.id().is_some() {
            return Err(Error::Request(RequestError::ManagedPartition {
                reason: "cannot truncate the committed records of a tiered partition, because they may be uploaded",
            }));
        }
        Ok(())
    }
}

/// Indexes store offsets relative to the segment's base offset, in 31 bits.
const MAX_RELATIVE_OFFSET: u64 = i32::MAX.unsigned_abs() as u64;

/// Returns the number of leading segments that lie entirely below the log start offset.
fn count_obsolete_segments(view: &LogSegments) -> Result<usize> {
    let index = view.segment_index(view.local_log_start);
    let Some(segment) = view.segments.get(index) else { return Ok(index) };
    let is_sealed = index + 1 < view.segments.len();
    // An offset gap at the end of a sealed segment can contain the log start offset.
    if !view.contiguous && is_sealed && segment.end_offset_before(Offset::MAX)? < view.local_log_start {
        return Ok(index + 1);
    }
    Ok(index)
}

/// Returns the count and total size of the leading batches that fit in one segment. The first batch is always included.
fn next_chunk_size(headers: &[BatchHeader], segment_bytes: u64) -> (usize, usize) {
    let base = headers.first().map_or(Offset::ZERO, BatchHeader::base_offset);
    let mut count = 0;
    let mut size = 0_u64;
    for header in headers {
        let offset_overflows = header.last_offset().0 - base.0 > MAX_RELATIVE_OFFSET;
        if count > 0 && (offset_overflows || size + header.size() > segment_bytes) {
            break;
        }
        size += header.size();
        count += 1;
    }
    (count, usize::try_from(size).unwrap_or(usize::MAX))
}
