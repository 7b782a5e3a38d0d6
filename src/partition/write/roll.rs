//! Seals the active segment and starts the next one.
//!
//! If the partition requires syncs, a crash must not leave a segment after one that has lost its tail. The thread that
//! starts a roll therefore syncs the active segment, outside the lock, before the next `.log` file may exist.
//!
//! The writer's `roll_state` tracks such a roll. It is *idle* until the roll begins, *waiting* until the sync has
//! completed, and *synced* until the roll finishes. The active segment accepts batches only while the state is idle.
//!
//! Appends on other threads do not wait for the sync. They write to a *pending* segment, `<base>.log.pending`, which
//! is *installed* (renamed to `.log`) once the earlier segments are synced. None of its records counts as synced until
//! the rename is durable. Recovery keeps a pending segment only if the log reaches its base offset. Only the active
//! segment can be pending, and it is installed before any segment is truncated, replaced or deleted.

use std::time::Duration;

use super::writer::Writer;
use crate::error::Result;
use crate::partition::metadata::flags::PartitionFlags;
use crate::record::header::BatchHeader;
use crate::storage::checkpoint::skip_if_disk_full;
use crate::types::Offset;
use crate::util::random::Random;

/// One attempt to start a new segment, under the writer lock.
pub(crate) struct Roll<'w> {
    writer: &'w mut Writer,
    /// The base offset of the new segment. It is at or after the log end offset, unless the log is empty.
    base: Offset,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RollOutcome {
    /// The log has rolled, or did not need to.
    Done,
    /// Release the writer lock, call [`Flusher::sync_for_roll`](super::flusher::Flusher), and try again.
    NeedsSync,
}

impl<'w> Roll<'w> {
    pub(crate) const fn new(writer: &'w mut Writer, base: Offset) -> Self {
        Self { writer, base }
    }

    /// Rolls if the active segment cannot accept the batches with `headers`, whose total size is `bytes`.
    #[inline]
    pub(crate) fn make_room(self, bytes: u64, headers: &[BatchHeader]) -> Result<RollOutcome> {
        let mut max_age = self.writer.config().effective_max_segment_age();
        if self.writer.config().segment_jitter_ms > 0 {
            max_age = max_age.map(|age| age.saturating_sub(self.jitter(age)));
        }
        if self.writer.roll_state.is_idle() && !self.writer.log.needs_roll(self.base, bytes, headers, max_age) {
            return Ok(RollOutcome::Done);
        }
        self.run_for_append()
    }

    /// Like [`Self::run`], but starts a pending segment instead if that is possible.
    #[cold]
    fn run_for_append(self) -> Result<RollOutcome> {
        if self.can_start_pending_segment() {
            self.start_pending_segment()?;
            return Ok(RollOutcome::Done);
        }
        self.run()
    }

    /// Rolls, unless the active segment must be synced first.
    pub(crate) fn run(self) -> Result<RollOutcome> {
        // Check that nobody has removed the segment's file, in which case reading its modification time fails. This is
        // the last chance, because appends notice a removal only after a delay, and never once the segment is sealed.
        self.writer.log.active().modified()?;
        self.run_unchecked()
    }

    /// Like [`Self::run`], but also seals a segment whose file was removed.
    pub(crate) fn run_unchecked(mut self) -> Result<RollOutcome> {
        let may_need_sync = self.writer.active_size() > 0 || self.writer.has_pending_segment();
        if self.writer.roll_state.is_idle() && may_need_sync {
            self.begin()?;
        }
        if self.writer.roll_state.is_waiting() {
            return Ok(RollOutcome::NeedsSync);
        }
        self.finish()?;
        Ok(RollOutcome::Done)
    }

    /// Repeats [`Self::run`] after the sync, unless another thread has rolled in the meantime.
    pub(super) fn resume(self) -> Result<RollOutcome> {
        if self.writer.roll_state.is_idle() { Ok(RollOutcome::Done) } else { self.run() }
    }

    /// Gives the active segment its final length, and requests a sync if it needs one.
    fn begin(&mut self) -> Result<()> {
        // Trimming removes the zeros that were preallocated after the last batch. A power loss can undo an unsynced
        // trim and bring the zeros back. If the segment has unsynced records, recovery scans it and removes the zeros
        // again. If all its records are synced, recovery skips it, so the trim needs a sync of its own.
        let was_trimmed = self.writer.log.active_mut().trim_preallocation()?;
        let are_records_synced = || self.writer.journal.tail_bytes(self.writer.log.active()) == 0;
        let must_sync_trim = was_trimmed && are_records_synced();
        if must_sync_trim || self.requires_sync() {
            self.writer.roll_state.request_sync();
            return Ok(());
        }
        // Without a sync, recovery must know that a crash can damage sealed segments too. If the disk is too full to
        // store that flag, sync after all.
        let flags = PartitionFlags { has_unsynced_rolls: true, ..self.writer.metadata.flags() };
        let is_recorded = skip_if_disk_full(self.writer.metadata.update_flags(flags))?;
        if !is_recorded {
            self.writer.roll_state.request_sync();
        }
        Ok(())
    }

    /// Returns whether the active segment must be durable before the next one receives a record.
    fn requires_sync(&self) -> bool {
        let writer = &*self.writer;
        // A replica must sync if its log can have offset gaps. Otherwise recovery would mistake the lost tail of a
        // sealed segment for a gap left by compaction, and the replica would rejoin the ISR without those records.
        let may_have_gaps = || !writer.published.view().contiguous;
        let could_hide_loss = writer.settings.is_replicated() && may_have_gaps();
        writer.settings.requires_sync()
            || could_hide_loss
            || writer.has_journal_only_records()
            || writer.has_pending_segment()
    }

    /// Seals the active segment and starts the new one, which is durable after the next sync. An empty active segment
    /// is kept if it has the right base offset, and is replaced otherwise.
    pub(super) fn finish(self) -> Result<()> {
        let Self { writer, base } = self;
        let is_synced = writer.roll_state.is_synced();
        writer.roll_state.reset();
        let is_empty = writer.active_size() == 0;
        if is_empty && writer.log.active().base_offset() == base {
            return Ok(());
        }
        if is_empty {
            // Recovery must not report the empty segment as lost once it is deleted.
            writer.retract_from(writer.log.active().base_offset())?;
            writer.log.delete_empty_active()?;
        } else {
            if base > writer.published.log_end() {
                // Recovery must not take the gap at the end of the segment for lost records.
                writer.retract_from(base)?;
            }
            writer.log.active_mut().seal()?;
            if is_synced {
                writer.mark_all_synced();
                writer.record_synced_roll();
            } else {
                writer.log.defer_active_sync();
            }
        }
        writer.producers.write_snapshot(writer.metadata.flags());
        writer.journal.set_tail_start(0);
        writer.log.start_segment(base)?;
        writer.record_segments();
        Ok(())
    }

    /// Returns whether a roll is waiting for its sync, and a pending segment would continue the log.
    fn can_start_pending_segment(&self) -> bool {
        let writer = &*self.writer;
        // Without syncs, records could be committed in a pending segment, where backups would not find them.
        writer.settings.requires_sync()
            && writer.roll_state.is_waiting()
            && !writer.has_pending_segment()
            && writer.active_size() > 0
            && self.base == writer.published.log_end()
    }

    /// Rolls to a pending segment. The thread that started the roll installs it after its sync.
    #[cold]
    fn start_pending_segment(self) -> Result<()> {
        let Self { writer, base } = self;
        writer.log.active_mut().seal()?;
        writer.producers.write_snapshot(writer.metadata.flags());
        writer.log.start_pending_segment(base)?;
        writer.journal.set_tail_start(0);
        writer.roll_state.reset();
        Ok(())
    }

    /// Returns how long before `max_age` the active segment rolls. It is derived from the partition's name and the
    /// segment's base offset, so a restart does not change it.
    #[cold]
    fn jitter(&self, max_age: Duration) -> Duration {
        const MULTIPLIER: u64 = 1_000_003;
        let name = &self.writer.dir.name;
        let mut seed = self.writer.log.active().base_offset().0;
        for byte in name.topic.bytes().chain(name.partition.to_be_bytes()) {
            seed = seed.wrapping_mul(MULTIPLIER).wrapping_add(byte.into());
        }
        let max_age_ms = u64::try_from(max_age.as_millis()).unwrap_or(u64::MAX);
        let bound = self.writer.config().segment_jitter_ms.min(max_age_ms);
        Duration::from_millis(Random::seeded(seed).below(bound))
    }
}
