//! Decides how records become durable, and publishes the result. No sync blocks appends.
//!
//! There are four kinds of sync:
//!
//! | Kind | Started by | What is synced |
//! |---|---|---|
//! | Journal commit | [`Flusher::sync_to`], or the journal itself | a copy of the unsynced records |
//! | Group commit | [`Flusher::sync_to`] | the whole log |
//! | Direct sync | [`Flusher::sync_own_files`] | the whole log |
//! | Sync of sealed segments | [`Flusher::sync_sealed`] | everything except the active segment |
//!
//! A caller that waits for records uses the first two. If the partition belongs to a `Log` and has only a little
//! unsynced data, that data is first offered to the log's journal. The synced offset then covers the data, although the
//! segment itself is synced only later. Otherwise, one waiting thread syncs the whole log on behalf of all of them.
//!
//! A direct sync is for a caller that needs the segment itself to be durable, such as a roll. A sync of the sealed
//! segments advances the recovery point after a roll.
//!
//! The last three kinds call fsync through the [`FileSyncer`]. The high watermark advances afterwards. The recovery
//! point never passes the synced offset.
//!
//! Each truncation or reopen advances the reset count of the group commit. Offsets can be reused afterwards, so a
//! request to sync names both an offset and the reset count at which that offset was observed.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use super::file_syncer::{CompletedSync, FileSyncer};
use super::flush_scheduler::JournalHandle;
use super::flush_state::FlushState;
use super::writer::Writer;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::partition::handles::Handles;
use crate::partition::health::Health;
use crate::partition::journal::{Journal, JournalClient, UnsyncedTail};
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::metadata::synced_marker;
use crate::partition::published::PublishedState;
use crate::partition::replica::high_watermark::HighWatermark;
use crate::partition::replica::role::LeadershipId;
use crate::partition::settings::AtomicSettings;
use crate::segment::SegmentReader;
use crate::types::Offset;
#[cfg(feature = "log")]
use crate::util::size_class::AtomicSizeClass;
use crate::util::sync::{Mutex, MutexGuard};

/// Runs syncs on the calling thread, which must not hold the writer lock.
pub(crate) struct Flusher {
    state: Arc<FlushState>,
    files: FileSyncer,
    journal_commits: AtomicU64,
    writer: Arc<Mutex<Writer>>,
    dir: Arc<PartitionDir>,
    settings: Arc<AtomicSettings>,
    published: Arc<PublishedState>,
    health: Arc<Health>,
    high_watermark: Arc<HighWatermark>,
}

/// Identifies an append so that its durability can be checked later, without borrowing the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppendTicket {
    pub(in crate::partition) end: Offset,
    /// The value, at the time of the append, of a counter that changes on each truncation or reopen. After such a
    /// change, `end` may refer to different records.
    pub(in crate::partition) reset_count: u64,
    /// `None` unless the partition was the leader in a cluster.
    pub(in crate::partition) leadership: Option<LeadershipId>,
}

impl AppendTicket {
    /// Returns the offset after the append's last record.
    pub(crate) fn end(self) -> Offset {
        self.end
    }

    /// Returns whether the log was truncated or reopened, or its leader resigned, between the appends of the two
    /// tickets. If so, the outcome of either append implies nothing about the other.
    pub(crate) fn is_independent_of(self, other: Self) -> bool {
        self.reset_count != other.reset_count || self.leadership != other.leadership
    }
}

/// The offset that a flush must reach, and the state of the log in which that offset was observed.
struct FlushTarget {
    end: Offset,
    /// The reset count of `end`, or an earlier one.
    reset_count: u64,
    reopen_count: u64,
}

impl Flusher {
    pub(in crate::partition) fn new(handles: &Handles, writer: &Arc<Mutex<Writer>>) -> Self {
        Self {
            state: Arc::clone(&handles.flush),
            files: FileSyncer::new(handles, writer),
            journal_commits: AtomicU64::new(0),
            writer: Arc::clone(writer),
            dir: Arc::clone(&handles.dir),
            settings: Arc::clone(&handles.settings),
            published: Arc::clone(&handles.published),
            health: Arc::clone(&handles.health),
            high_watermark: Arc::clone(&handles.high_watermark),
        }
    }

    pub(crate) fn state(&self) -> &FlushState {
        &self.state
    }

    /// Returns whether the partition's latest write was small or bulk. Its syncs and jobs are scheduled by that class.
    #[cfg(feature = "log")]
    pub(crate) fn size_class(&self) -> &Arc<AtomicSizeClass> {
        self.state.scheduler.size_class()
    }

    /// Returns the number of syncs since the partition was opened.
    pub(crate) fn sync_count(&self) -> u64 {
        self.files.whole_log_syncs() + self.journal_commits.load(Ordering::Relaxed)
    }

    /// Returns whether some records are not durable until the next sync.
    pub(crate) fn needs_flush(&self) -> bool {
        self.settings.requires_sync() && self.state.synced_offset() < self.published.log_end()
    }

    /// Returns the time of the next periodic flush, or `None` if none is needed.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        self.state.scheduler.deadline()
    }

    /// Asks the log's flush threads to sync now if any record is not durable. Does not block.
    pub(crate) fn request_flush(&self) {
        if self.needs_flush() && self.health.is_writable() {
            self.state.scheduler.request_flush();
        }
    }

    /// Requests the next periodic flush now instead of at its deadline. Called when a reader has run out of visible
    /// records. Does not block.
    pub(crate) fn expedite_flush(&self) {
        if self.deadline().is_some() && self.needs_flush() && self.health.is_writable() {
            self.state.scheduler.request_flush_for_reader();
        }
    }

    /// Blocks until the append is durable, like `AppendInfo::wait`.
    #[inline]
    pub(crate) fn wait_durable(&self, ticket: AppendTicket) -> Result<()> {
        match self.poll_durable(ticket) {
            Some(result) => result,
            None => self.wait_synced(ticket),
        }
    }

    /// Blocks until the append is synced, even if the partition's durability requires no syncs.
    pub(crate) fn wait_synced(&self, ticket: AppendTicket) -> Result<()> {
        self.sync_to(ticket.end, ticket.reset_count)
    }

    /// Returns the result of [`Self::wait_synced`]. If that would block, asks the log's flush threads for a sync and
    /// returns `None`.
    pub(crate) fn poll_synced(&self, ticket: AppendTicket) -> Option<Result<()>> {
        let result = self.sync_result(ticket);
        if result.is_none() {
            self.state.scheduler.request_flush();
        }
        result
    }

    /// Returns the result of [`Self::wait_durable`], or `None` if it would block.
    pub(crate) fn poll_durable(&self, ticket: AppendTicket) -> Option<Result<()>> {
        if self.settings.requires_sync() { self.sync_result(ticket) } else { Some(Ok(())) }
    }

    /// Like [`Self::poll_durable`], but requires a sync even if the partition's durability does not.
    fn sync_result(&self, ticket: AppendTicket) -> Option<Result<()>> {
        // Check the health before the synced offset, so that records synced by a concurrent close are reported as
        // durable.
        let readable = self.health.check_readable();
        let outcome = self.state.group_commit().try_result(ticket.end.0, ticket.reset_count);
        let is_synced = matches!(outcome, Some(Ok(())));
        if !is_synced && let Err(error) = readable {
            return Some(Err(error));
        }
        outcome
    }

    /// Makes the records below `offset` durable, through the journal or the group commit. `offset` was observed at the
    /// given reset count.
    pub(crate) fn sync_to(&self, offset: Offset, reset_count: u64) -> Result<()> {
        self.flush_flags_before_sync()?;
        self.try_journal_commit(offset, reset_count);
        let publish = |end| {
            self.on_synced(Offset(end));
            self.published.notify();
        };
        let sync = || self.sync_whole_log().map(|synced| synced.end().0);
        self.state.group_commit().sync_to(offset.0, reset_count, sync, publish, || self.writer.lock())
    }

    /// Makes the records below `offset` durable through the journal, if that is possible and worthwhile. It is
    /// worthwhile if the journal is *in demand*: it is committing already, or enough partitions wait to share a commit.
    fn try_journal_commit(&self, offset: Offset, reset_count: u64) {
        let Some(JournalHandle { journal, key, .. }) = self.state.scheduler.journal() else { return };
        let is_done = || self.state.synced_offset() >= offset || self.state.reset_count() != reset_count;
        if !is_done() && journal.is_in_demand() && self.writer.lock().can_journal() {
            journal.commit(*key, is_done);
        }
    }

    /// Publishes a journal commit or a direct sync, both of which run outside the group commit.
    fn publish_synced(&self, end: Offset, reset_count: u64) {
        let is_published = self.state.group_commit().publish_synced(end.0, reset_count, || self.on_synced(end));
        if is_published {
            self.published.notify();
        } else {
            self.reschedule();
        }
    }

    /// Schedules the background flush again after a sync whose result was not published. Every sync cancels the
    /// scheduled flush when it begins, so the records could otherwise stay unsynced.
    fn reschedule(&self) {
        let _writer = self.writer.lock();
        if self.needs_flush() && self.health.check_open().is_ok() {
            self.state.scheduler.schedule();
        }
    }

    /// Writes pending changes to the `PartitionFlags`. This happens before the sync, so that a full disk, or a shortage
    /// of file descriptors or memory, only causes an error. During the sync, a full disk would poison the partition.
    fn flush_flags_before_sync(&self) -> Result<()> {
        if !self.state.has_dirty_flags() {
            return Ok(());
        }
        let writer = self.writer.lock();
        if self.health.check_writable().is_err() {
            // Let the group commit report the result, because closing may have synced the requested offset.
            return Ok(());
        }
        let Err(error) = writer.metadata.flush_flags() else { return Ok(()) };
        if !error.is_disk_full() && !error.is_shortage() {
            return Err(self.health.poison(error));
        }
        self.retry_later(&writer, &error);
        Err(error)
    }

    /// Schedules another flush after one has failed without poisoning the partition. `_writer` proves that the caller
    /// holds the writer lock.
    fn retry_later(&self, _writer: &Writer, error: &Error) {
        self.health.record_failed_write(0, error);
        if self.needs_flush() {
            // A sync cancels the flush, and records appended before syncs became required have not scheduled one.
            self.state.scheduler.schedule();
        }
        self.state.scheduler.retry_soon();
    }

    /// Syncs all records appended before this call, unless they are truncated in the meantime. Later appends are not
    /// waited for, so concurrent writers cannot starve the caller.
    pub(crate) fn flush(&self) -> Result<()> {
        let mut target = self.flush_target();
        loop {
            match self.sync_to(target.end, target.reset_count) {
                Err(Error::LogChanged { .. } | Error::LogEndOffsetMismatch { .. }) => {}
                result => return result,
            }
            target = self.flush_target_after_log_change(&target);
        }
    }

    /// Returns what remains to be synced of `previous` after a truncation or reopen.
    ///
    /// Suppose that a flush must reach offset 100, and that the log is then truncated to 60 and grows to 120. Only the
    /// records below 60 predate the flush, so the new target is 60.
    fn flush_target_after_log_change(&self, previous: &FlushTarget) -> FlushTarget {
        let _truncation_guard = self.writer.lock();
        let mut target = self.flush_target();
        let retained_end = self.state.group_commit().retained_since(previous.reset_count);
        // After a reopen it is unknown which records predate the flush, so sync all of them. The same holds if
        // `retained_end` is `None`, which means that there were more truncations than the group commit remembers.
        let was_reopened = target.reopen_count != previous.reopen_count;
        if !was_reopened && let Some(retained_end) = retained_end {
            target.end = target.end.min(previous.end).min(Offset(retained_end));
        }
        target
    }

    /// Syncs the active segment so that it can be rolled. Call this after `RollOutcome::NeedsSync`.
    pub(crate) fn sync_for_roll(&self) -> Result<()> {
        // Sync through the group commit first, so that a failure reaches everyone who is waiting for these records.
        self.flush()?;
        let is_roll_waiting = self.writer.lock().roll_state.is_waiting();
        if is_roll_waiting {
            self.sync_own_files()?;
        }
        // An append on another thread may have started the next segment in the meantime.
        let _writer = self.finish_roll_and_lock()?;
        Ok(())
    }

    /// Returns the writer lock once any roll in progress has finished. See [`FileSyncer::finish_roll_and_lock`].
    pub(in crate::partition) fn finish_roll_and_lock(&self) -> Result<MutexGuard<'_, Writer>> {
        self.files.finish_roll_and_lock()
    }

    /// Syncs the partition's own files, bypassing the journal and the group commit, even if the synced offset is at the
    /// log end.
    pub(crate) fn sync_own_files(&self) -> Result<()> {
        self.flush_flags_before_sync()?;
        let synced = self.sync_whole_log()?;
        self.publish_synced(synced.end(), synced.reset_count());
        Ok(())
    }

    /// Returns a target that covers the whole log.
    fn flush_target(&self) -> FlushTarget {
        loop {
            // No lock is held, so repeat the reads if a truncation or reopen has come between them.
            let reopen_count = self.state.reopens.published_count();
            let reset_count = self.state.reset_count();
            let end = self.published.log_end();
            if self.state.reset_count() == reset_count {
                return FlushTarget { end, reset_count, reopen_count };
            }
        }
    }

    /// Publishes a completed sync. The reset count cannot change while this runs.
    fn on_synced(&self, end: Offset) {
        if let Some(inventory) = &self.dir.inventory {
            inventory.record_sync(end);
        }
        if self.settings.requires_sync() {
            self.high_watermark.mark_durable(end);
        }
    }

    /// Syncs everything written so far in the partition's own files. After an I/O error, schedules another attempt.
    fn sync_whole_log(&self) -> Result<CompletedSync> {
        let result = self.files.sync_whole_log();
        if let Err(error @ Error::Io { .. }) = &result {
            self.retry_later(&self.writer.lock(), error);
        }
        result
    }

    /// Syncs the unsynced sealed segments outside the writer lock and advances the recovery point. Returns the number
    /// of segments synced.
    pub(crate) fn sync_sealed(&self) -> Result<usize> {
        let (synced, writer) = self.files.sync_sealed_and_lock()?;
        let was_log_reset = synced.reset_count() != self.state.reset_count();
        if !was_log_reset && synced.sealed_segment_count() > 0 {
            // The partition may have switched to requiring syncs since the segments were sealed. The high watermark
            // then depends on this sync, so `on_synced` must run.
            self.state.mark_synced(synced.end(), || self.on_synced(self.state.recovery_point()));
            if synced.end() >= self.published.log_end() {
                self.state.scheduler.cancel();
            }
            drop(writer);
            self.published.notify();
        }
        Ok(synced.sealed_segment_count())
    }

    /// Returns whether the partition was reopened after the append, and recovery has kept the append.
    pub(crate) fn was_recovered(&self, ticket: AppendTicket) -> bool {
        self.state.reopens.recovered_end(ticket.reset_count).is_some_and(|end| ticket.end <= end)
    }

    /// Durably records the synced offset, so that recovery does not mistake damage below it for a torn write. The
    /// partition must never be truncated.
    pub(crate) fn persist_synced_offset(&self) -> Result<()> {
        synced_marker::write(&self.dir, self.state.synced_offset())
    }

    /// Lets the log's journal (a write-ahead log that all its partitions share) make the partition's appends durable.
    pub(crate) fn set_journal(self: &Arc<Self>, journal: &Arc<Journal>) {
        self.state.scheduler.set_journal(Arc::clone(journal), Arc::downgrade(self) as _);
    }

    /// Returns the segments with new bytes that no sync is about to write to the disk.
    pub(crate) fn segments_for_writeback(&self) -> Vec<Weak<SegmentReader>> {
        if self.settings.requires_sync() {
            return Vec::new();
        }
        let view = self.published.view();
        let unsynced = view.segments.range(view.segment_index(self.state.synced_offset())..view.segments.len());
        unsynced.filter(|segment| segment.needs_writeback()).map(Arc::downgrade).collect()
    }
}

impl JournalClient for Flusher {
    fn directory(&self) -> &Path {
        &self.dir.path
    }

    /// Returns the unsynced end of the active segment for the journal to copy. After `None`, the records stay unsynced
    /// until a later commit of the journal takes them, or until the partition syncs its own files.
    fn begin_commit(&self) -> Option<UnsyncedTail> {
        // Waiting for the lock would let one slow partition delay all the others.
        let Some(mut writer) = self.writer.try_lock() else {
            self.state.scheduler.offer_to_journal();
            return None;
        };
        if self.health.check_open().is_err() {
            return None;
        }
        // A sync of the whole log cancels the deadline when it begins, and the next append sets a new one.
        let has_new_appends = || self.deadline().is_some();
        if !self.state.running_syncs.have_all_succeeded() && has_new_appends() {
            // A sync of the segment is running or has failed, so the journal cannot take the new appends yet. Offer
            // them to its next commit. Otherwise, whenever the journal syncs this segment to free its own space, the
            // appends during that sync would need a second sync of the segment.
            self.state.scheduler.offer_to_journal();
            return None;
        }
        writer.take_journal_tail()
    }

    /// Makes the *stamp* durable: an empty file in the partition's directory, without which recovery ignores the
    /// partition's entries in the journal. Returns whether that has succeeded.
    fn sync_stamp(&self) -> bool {
        let Err(error) = self.dir.sync_directory() else { return true };
        let mut writer = self.writer.lock();
        // If the partition has closed in the meantime, its directory may be gone, or belong to another partition.
        if self.health.check_open().is_ok() {
            // This keeps the partition out of the journal until its directory is synced.
            writer.log.mark_directory_changed();
            self.health.fail_sync(error);
        }
        false
    }

    fn finish_commit(&self, end: Offset, reset_count: u64) {
        self.journal_commits.fetch_add(1, Ordering::Relaxed);
        self.publish_synced(end, reset_count);
    }

    fn abort_commit(&self) {
        // The journal may lack the entry of this commit. Start the next entry at the beginning of the segment, so that
        // it covers the same bytes again.
        self.writer.lock().journal.set_tail_start(0);
        self.reschedule();
    }

    fn start_writeback(&self) {
        if let Some(active) = self.published.view().segments.last() {
            active.log_file().start_writeback(0..u64::MAX);
        }
    }

    /// Syncs the records that are durable only in the journal. Returns `false` if that fails.
    fn sync_segment(&self) -> bool {
        let needs_sync = self.writer.lock().has_journal_only_records();
        if !needs_sync {
            return true;
        }
        self.sync_own_files().is_ok()
    }
}
