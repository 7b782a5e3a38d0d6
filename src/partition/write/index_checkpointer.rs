//! Bounds the part of the active segment that recovery must read and write again.
//!
//! Recovery can skip the start of a segment if three things hold for an offset in it: an *index checkpoint* confirms
//! the indexes up to that offset, a producer snapshot has the state there, and the recovery point has reached it. An
//! index checkpoint is an empty file, whose name has the offset, the sizes of the segment's files, and a checksum.
//!
//! This module provides all three from time to time. That takes five syncs, and up to two more after a transaction has
//! aborted. None of them holds the writer lock. A partition that is closing syncs its two indexes only if that saves a
//! long scan, and leaves the other three syncs to its shutdown.
//!
//! The amount of new data is measured in index intervals, because recovery can start only at an index entry.
//!
//! | Occasion | New data that justifies a checkpoint | With the default settings |
//! |---|---|---|
//! | Every 2 checkpoint intervals, and after recovery | 8192 index intervals | 32 MiB, every 10 s |
//! | Every 12 checkpoint intervals, and on close | 64 index intervals | 256 KiB, every minute |

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::partition::Components;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::producers::snapshot_files;
use crate::segment::IndexCheckpoint;
use crate::types::Offset;
use crate::util::random::Random;
use crate::util::trace;

/// A log saves its recovery points this often, even if a partition's checkpoint interval is shorter.
pub(crate) const MIN_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
/// The number of checkpoint intervals from one *turn* of a partition to the next. In its turn, a partition checks
/// whether it has grown enough for an index checkpoint.
const INTERVALS_PER_TURN: u32 = 2;
/// The first turn of each *cycle* of this many turns accepts [`Growth::Small`]. The others need [`Growth::Large`].
const TURNS_PER_CYCLE: u32 = 6;

/// The amount of data since the last index checkpoint that justifies another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Growth {
    Small,
    /// Scanning this much takes about as long as syncing both indexes.
    Medium,
    Large,
}

impl Growth {
    fn bytes(self, index_interval_bytes: u32) -> u64 {
        let intervals = match self {
            Self::Small => 64,
            Self::Medium => 2048,
            Self::Large => 8192,
        };
        intervals * u64::from(index_interval_bytes.max(1))
    }
}

/// Decides which syncs a checkpoint needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occasion {
    Running,
    /// The shutdown that follows stores the snapshot, and syncs the directory. Below [`Growth::Medium`], the indexes
    /// are left to the operating system. If a power loss tears them first, they fail the checksum, and recovery uses
    /// the previous checkpoint.
    Closing,
}

/// What the [`IndexCheckpointer`] remembers between its calls.
pub(crate) struct IndexCheckpointState {
    /// Gives each partition its turns at other times, so that the syncs of a node are spread evenly.
    seed: u64,
    last_check: MonotonicTime,
    /// The base offset of the segment that was active when sealed indexes were last synced.
    active_base: Offset,
}

impl IndexCheckpointState {
    pub(crate) fn new(dir: &PartitionDir, active_base: Offset, now: MonotonicTime) -> Self {
        // The nodes of a cluster can share a disk, so the replicas of a partition differ too.
        let identity = format!("{} {:?}", dir.name, dir.node_id);
        Self { seed: crc32fast::hash(identity.as_bytes()).into(), last_check: now, active_base }
    }

    /// If the partition's turn has come since the last call, returns the growth that justifies a checkpoint.
    ///
    /// With a checkpoint interval of 5 s, a turn begins every 10 s and a cycle every 60 s. Each partition has a fixed
    /// shift within the cycle. With a shift of 3 s, its turns begin when the clock shows 7 s, 17 s, 27 s and so on. The
    /// turns at 57 s and 117 s also begin a cycle.
    pub(crate) fn take_turn(&mut self, now: MonotonicTime, checkpoint_interval: Duration) -> Option<Growth> {
        let turn = checkpoint_interval.max(MIN_CHECKPOINT_INTERVAL).saturating_mul(INTERVALS_PER_TURN);
        let cycle = turn.saturating_mul(TURNS_PER_CYCLE);
        let cycle_ms = u64::try_from(cycle.as_millis()).unwrap_or(u64::MAX);
        let shift = Duration::from_millis(Random::seeded(self.seed).below(cycle_ms));
        let previous = self.last_check;
        self.last_check = previous.max(now);

        let periods_until = |time: MonotonicTime, period: Duration| u128::from(time.after(shift).0) / period.as_nanos();
        let has_begun = |period| periods_until(now, period) > periods_until(previous, period);
        if has_begun(cycle) {
            Some(Growth::Small)
        } else if has_begun(turn) {
            Some(Growth::Large)
        } else {
            None
        }
    }
}

/// Stores the index checkpoints of a partition. The caller must not hold the writer lock.
pub(crate) struct IndexCheckpointer<'a> {
    pub(in crate::partition) inner: &'a Components,
}

impl IndexCheckpointer<'_> {
    /// Stores a checkpoint if the active segment has grown by `growth` since the last one, and syncs the log up to it.
    ///
    /// Returns whether the segment has grown that much. The caller must then checkpoint the recovery point.
    pub(crate) fn store_and_sync(&self, growth: Growth) -> Result<bool> {
        let inner = self.inner;
        let removal = inner.lock_removals()?;
        let Some(end) = self.store_if_grown(growth, Occasion::Running)? else { return Ok(false) };
        drop(removal);
        // If the appends wait for syncs of the segment, one of those has usually covered the checkpoint by now.
        let recovery_point = inner.lock_writer()?.recovery_point();
        if recovery_point < end {
            inner.flusher.sync_own_files()?;
        }
        Ok(true)
    }

    /// Stores a checkpoint if the active segment has grown by `growth`, for a caller that syncs the log by itself. The
    /// caller must hold the removal lock. A failure is only logged.
    pub(crate) fn try_store(&self, growth: Growth, occasion: Occasion) {
        if !self.inner.health.is_writable() {
            return;
        }
        if let Err(error) = self.sync_sealed_indexes() {
            trace::warn!(self.inner.dir, error = &error, "failed to sync the indexes of a sealed segment");
        }
        if let Err(error) = self.store_if_grown(growth, occasion) {
            trace::warn!(self.inner.dir, error = &error, "failed to store an index checkpoint");
        }
    }

    /// Stores a checkpoint and returns its offset, or `None` if the active segment has grown by less than `growth`.
    fn store_if_grown(&self, growth: Growth, occasion: Occasion) -> Result<Option<Offset>> {
        if !self.has_grown(growth)? {
            return Ok(None);
        }
        self.store(occasion).map(Some)
    }

    fn has_grown(&self, growth: Growth) -> Result<bool> {
        let index_interval_bytes = self.inner.lock_writer()?.config().index_interval_bytes;
        Ok(self.new_bytes() >= growth.bytes(index_interval_bytes))
    }

    /// Syncs the indexes of the segments that were sealed since the last call, unless the segment is small. Call this
    /// before the recovery point passes them. Otherwise, the first use of an index that a power loss has torn would
    /// read its whole segment.
    pub(crate) fn sync_sealed_indexes(&self) -> Result<()> {
        let min_bytes = Growth::Small.bytes(self.inner.lock_writer()?.config().index_interval_bytes);
        let view = self.inner.published.view();
        let Some(active) = view.segments.last() else { return Ok(()) };
        let previous_base = mem::replace(&mut self.inner.index_checkpoints.lock().active_base, active.base_offset());
        let active_index = view.segments.len() - 1;
        let first = view.segments.count_starting_before(previous_base).min(active_index);
        for segment in view.segments.range(first..active_index) {
            if segment.size() >= min_bytes {
                segment.sync_sparse_indexes()?;
            }
        }
        Ok(())
    }

    /// Returns the bytes of the active segment that another checkpoint would let recovery skip.
    fn new_bytes(&self) -> u64 {
        let mut writer = self.inner.writer.lock();
        let newest = writer.producers.snapshot_files().checkpoints().last().copied();
        let active = writer.log.active();
        // The indexes of a corrupt segment are provisional, so recovery must scan all of it.
        if active.is_corrupt() {
            return 0;
        }
        match newest {
            Some(checkpoint) if checkpoint.end > active.base_offset() => {
                active.size().saturating_sub(checkpoint.log_bytes)
            }
            _ => active.size(),
        }
    }

    /// Stores a checkpoint and a snapshot at the log end offset, and returns that offset. The caller must hold the
    /// removal lock, which keeps the log from being truncated.
    fn store(&self, occasion: Occasion) -> Result<Offset> {
        let inner = self.inner;
        let dir = &inner.dir;
        let mut writer = inner.lock_writer()?;
        writer.log.active_mut().write_index_entries()?;
        let segment = Arc::clone(writer.log.active());
        let log_bytes = segment.size();
        let end = inner.published.log_end();
        let producers = inner.producers.lock().clone();
        let has_snapshot = writer.producers.has_snapshot(end);
        let txn_checksums = writer.producers.txn_checksums();
        let newest = writer.producers.snapshot_files().checkpoints().last().copied();
        let previous = newest.filter(|checkpoint| checkpoint.end > segment.base_offset());
        drop(writer);

        let Some(checkpoint) = segment.index_checkpoint(previous.as_ref(), end, log_bytes)? else { return Ok(end) };
        // Record the checksum of the transaction index up to `end`. Recovery replays only the batches after the
        // snapshot, so without the checksum it would not notice that the index has lost an earlier abort.
        txn_checksums.lock().record_below(dir, &segment, end)?;
        match occasion {
            Occasion::Closing => {
                if self.has_grown(Growth::Medium)? {
                    segment.sync_sparse_indexes()?;
                }
                self.add(checkpoint)?;
            }
            Occasion::Running => {
                segment.sync_sparse_indexes()?;
                if !has_snapshot {
                    snapshot_files::write_synced(dir, end, &producers)?;
                    inner.writer.lock().producers.snapshot_files().add_synced(end);
                }
                self.add(checkpoint)?;
                dir.sync_directory()?;
                self.prune()?;
            }
        }
        Ok(end)
    }

    fn add(&self, checkpoint: IndexCheckpoint) -> Result<()> {
        self.inner.dir.write_unsynced(&checkpoint.file_name(), &[])?;
        self.inner.writer.lock().producers.snapshot_files().add_checkpoint(checkpoint);
        Ok(())
    }

    /// Removes the obsolete checkpoints and snapshots. Removing a file can wait for the disk, so this does it outside
    /// the writer lock. `prune_snapshots`, which needs that lock, then finds the files already gone.
    fn prune(&self) -> Result<()> {
        let inner = self.inner;
        let mut writer = inner.writer.lock();
        let obsolete = writer.producers.snapshot_files().obsolete_files(&inner.published.view().segments);
        drop(writer);
        for name in obsolete {
            inner.dir.remove(&name)?;
        }
        inner.writer.lock().producers.prune_snapshots();
        Ok(())
    }
}
