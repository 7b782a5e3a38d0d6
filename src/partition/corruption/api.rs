//! The API for finding, acknowledging and repairing corruption.
//!
//! There are two ways to resolve a partition's findings:
//!
//! - Outside a cluster, the application *acknowledges* the loss, and the segments are rewritten without the unreadable
//!   batches.
//! - In a cluster, the node *repairs* a replica with batches from other replicas, through [`Repair`].
//!
//! Either way can end with a *replay*, which rebuilds the producer state and the transaction indexes from the batches.

use std::sync::Arc;

use bytes::Bytes;

use super::findings::Findings;
use super::reserved_tail::ReservedTail;
use super::segment_repair::{CHUNK_BYTES, RepairStep, SegmentRepair, WantedRange};
use super::tracker::Loss;
use crate::error::{Corruption, Error, Result};
use crate::partition::published::{LogOffsets, LogSegments};
use crate::partition::recovery::report::CorruptRange;
use crate::partition::{Partition, PartitionHandle, TruncateMode};
use crate::segment::{Decoding, ReadBounds, SegmentBatches};
use crate::types::Offset;
use crate::util::trace;

impl PartitionHandle {
    /// Returns whether reads and appends fail with [`Error::PartitionOffline`] because durable data is corrupt or
    /// missing. [`Self::recovery`] lists the affected offsets.
    ///
    /// Always `false` in a cluster, and under
    /// [`CorruptionPolicy::Tolerate`](crate::config::CorruptionPolicy::Tolerate).
    #[must_use]
    pub fn is_offline(&self) -> bool {
        !self.is_replicated() && self.inner.dir.corruption.rejects_clients()
    }

    /// Reads every batch, checks its checksum, offsets and leader epoch, and returns the unreadable ranges.
    ///
    /// The ranges are handled as if recovery had found them. They are added to [`Self::recovery`], and the
    /// [`CorruptionPolicy`](crate::config::CorruptionPolicy) applies. In a cluster, the replica starts to repair them.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if a file operation fails, [`Error::LegacyFormat`] for Kafka's old message formats, or
    /// [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    ///
    /// A segment file that was deleted after the partition was opened causes [`Error::Io`]. In a cluster, the replica
    /// instead starts to restore the file, and the call returns either the segment's range or
    /// [`Error::ReplicaUnderRepair`].
    pub fn verify(&self) -> Result<Vec<CorruptRange>> {
        let mut found = self.repair().find_unreadable_ranges()?;
        let _writer = self.inner.lock_writer()?;
        // Reads succeed on a deleted file that is still open or mapped, so check that each file still exists.
        let view = self.inner.published.view();
        for (index, segment) in view.segments.iter().enumerate() {
            if segment.size() == 0 {
                continue;
            }
            if let Err(error) = segment.modified() {
                let Some(range) = self.inner.dir.corruption.repairable_range(&error) else { return Err(error) };
                let end = view.next_base(index).unwrap_or_else(|| self.inner.published.log_end());
                found.add(CorruptRange { offsets: segment.base_offset()..end, ..range });
            }
        }
        for range in &found.ranges {
            self.inner.dir.corruption.add(range);
        }
        self.inner.published.notify();
        self.inner.dir.findings_store().save()?;
        Ok(found.ranges)
    }

    /// Accepts the loss that [`Self::recovery`] reports, clears the report, and brings the partition online.
    ///
    /// Each affected segment is rewritten with all of its valid batches, which needs free space for one segment. The
    /// unreadable offsets become a gap that readers skip. **The corrupt bytes are deleted**, so copy the files first if
    /// you want to examine them.
    ///
    /// A transaction whose marker is lost gets a new one, so that all readers, replicas and backups agree on its
    /// outcome. It stays committed if the partition still knows that, and is aborted otherwise. A transaction that has
    /// lost records, or is aborted in this way, is no longer atomic.
    ///
    /// A tiered partition first downloads what the object store has, and returns [`Error::Tier`] if the store is
    /// unavailable.
    ///
    /// In a cluster, this applies only to the ranges that this replica has failed to find on all other replicas, and
    /// takes effect in the background.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if a file operation fails, [`Error::LogChanged`] after a concurrent truncation, or
    /// [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable. The call can be
    /// repeated.
    pub fn acknowledge_corruption(&self) -> Result<()> {
        let inner = &*self.inner;
        inner.health.check_writable()?;
        if self.is_replicated() {
            inner.dir.corruption.with_state(|state| {
                for loss in state.unrepairable.values_mut() {
                    *loss = Loss::Acknowledged;
                }
            });
        } else {
            if self.corruption().needs_repair() {
                self.downloader().download_if_possible()?;
            }
            let mut cleaner = inner.cleaner.pause();
            cleaner.reset();
            for base in self.corruption().corrupt_segments() {
                self.repair().discard_unreadable(base)?;
            }
            drop(cleaner);
            self.repair().replay_after_repair()?;
        }
        self.repair().clear_reported_losses()
    }
}

// The repairs that truncate or reopen the partition, which a handle cannot do.
impl Partition {
    /// Reads a damaged range of a standalone partition again, and returns the error if it is still damaged.
    ///
    /// If the disk could not read the range before but can now, withdraws the finding and replays its batches. A
    /// finding of any other kind stays, even if the read succeeds.
    pub(crate) fn recheck_range(&self, range: &CorruptRange) -> Result<()> {
        let result = self.repair().read_range(range);
        if range.reason != Corruption::Unreadable {
            return result;
        }
        // The range may be a *reserved tail*: an unreadable end of the log, whose records recovery could not count.
        // Recovery has then reserved one offset for each byte. If 1000 bytes at offset 50 turn out to hold 10 records,
        // the offsets 60..1050 have no record, and must now become a gap.
        match (result, ReservedTail::of(self, range)) {
            (Ok(()), None) => {}
            // The read has skipped the offsets without a record, as it would skip a gap that compaction has left.
            (Ok(()), Some(tail)) => {
                drop(tail);
                self.inner.lock_writer()?.record_gaps()?;
            }
            // If preallocated zeros follow the tail's last batch, the read fails on them although no record is damaged.
            // In that case this call creates the gap and succeeds. Otherwise it returns the error.
            (Err(error), Some(tail)) => tail.resolve_read_error(error)?,
            (Err(error), None) => return Err(error),
        }
        self.corruption().with_state(|state| state.findings.remove_restored(range));
        self.reopen()
    }

    /// Removes a replica's records from `first_corrupt` onwards, so that it fetches them again.
    ///
    /// Records below the log start offset cannot be fetched. A transaction whose marker was among them would stay open
    /// for ever, so in that case the replica starts from nothing, and gets the producer state from its leader.
    pub(crate) fn truncate_at_corruption(&self, first_corrupt: Offset) -> Result<()> {
        if first_corrupt < self.inner.published.view().local_log_start {
            return self.truncate_fully_and_start_at(Offset::ZERO);
        }
        self.truncate_whole_batches(first_corrupt, TruncateMode::Force)?;
        Ok(())
    }

    /// Empties a replica, so that it copies the leader's whole log.
    ///
    /// This is needed because parts of two replicas' compacted logs cannot be combined. One replica may have removed a
    /// tombstone or a transaction marker, while the other still has the records that it applies to.
    pub(crate) fn discard_log(&self) -> Result<()> {
        self.repair().save_discarding_flag(true)?;
        self.truncate_fully_and_start_at(Offset::ZERO)?;
        self.repair().save_discarding_flag(false)
    }
}

/// Resolves the findings of a partition by changing its log. `CorruptionTracker` answers questions about them.
pub(crate) struct Repair<'a> {
    pub(in crate::partition) partition: &'a PartitionHandle,
}

impl Repair<'_> {
    /// Reads the whole log, and returns the ranges that are corrupt.
    fn find_unreadable_ranges(&self) -> Result<Findings> {
        let mut offset = self.partition.inner.published.view().local_log_start;
        let end = self.partition.log_end_offset();
        let mut found = Findings::default();
        while offset < end {
            let result = self
                .partition
                .with_consistent_view(|view, offsets| read_chunk(view, offsets, offset.max(view.local_log_start), end));
            match result {
                Ok(read) if read.next_offset > offset => offset = read.next_offset,
                Ok(_) => break,
                Err(Error::Corrupt { path, position, offsets, reason }) => {
                    // Advance by at least one offset, so that the loop ends even if the range is empty.
                    offset = offsets.end.max(offset.plus(1));
                    found.add(CorruptRange { path, position, offsets, reason, was_durable: true });
                }
                Err(error) => return Err(self.on_read_error(error)),
            }
        }
        Ok(found)
    }

    /// Reads the offsets of `range` that are still in the log, and fails at the first one that is unreadable.
    fn read_range(&self, range: &CorruptRange) -> Result<()> {
        let mut offset = range.offsets.start.max(self.partition.log_state().local_log_start);
        let end = self.partition.log_end_offset();
        while offset < range.offsets.end.min(end) {
            let read = self.partition.with_consistent_view(|view, offsets| read_chunk(view, offsets, offset, end))?;
            if read.next_offset <= offset {
                break;
            }
            offset = read.next_offset;
        }
        Ok(())
    }

    /// Clears the losses that rewriting a segment cannot resolve, such as a lost end of the log. They are removed from
    /// both the findings and the recovery report.
    fn clear_reported_losses(&self) -> Result<()> {
        let inner = &*self.partition.inner;
        let mut writer = inner.lock_writer()?;
        // A *stand-in* is a placeholder range that shows that the findings file itself was lost. Records may then be
        // missing anywhere.
        let has_unknown_loss = inner.dir.corruption.findings().ranges.iter().any(CorruptRange::is_stand_in);
        if has_unknown_loss && !inner.published.view().contiguous {
            // Recovery has accepted any missing offsets as gaps, so later opens must accept them too.
            writer.record_gaps()?;
        }
        inner.dir.corruption.with_state(|state| {
            let findings = &mut state.findings;
            findings.ranges.retain(|range| !range.is_stand_in());
            findings.truncated_tail = None;
            findings.lost_offsets = None;
            findings.restarted_at = None;
        });
        inner.dir.findings_store().save()?;
        let mut recovery = inner.recovery.lock();
        let report = Arc::make_mut(&mut recovery);
        report.truncated_tail = None;
        report.lost_offsets = None;
        report.restarted_at = None;
        report.ignored_files.clear();
        report.unexpected_segment = None;
        Ok(())
    }

    /// Rewrites the segment at `base` without its unreadable batches. Compaction must be paused.
    fn discard_unreadable(&self, base: Offset) -> Result<()> {
        let Some(mut repair) = SegmentRepair::start_with_cleaner_paused(self.partition, base)? else { return Ok(()) };
        loop {
            match repair.advance()? {
                RepairStep::InProgress => {}
                RepairStep::Unreadable(WantedRange { offsets, .. }) => {
                    trace::warn!(
                        self.partition,
                        "discarding the unreadable offsets {}..{}",
                        offsets.start,
                        offsets.end
                    );
                    repair.discard(offsets.end)?;
                }
                RepairStep::Complete => return repair.install(),
            }
        }
    }

    /// Returns whether all records from `offset` to the end of the log are known to be unreadable.
    pub(crate) fn is_unreadable_from(&self, offset: Offset) -> bool {
        let end = self.partition.log_end_offset();
        let ranges = self.partition.corruption().findings().ranges;
        ranges.iter().any(|range| range.offsets.contains(&offset) && range.offsets.end == end)
    }

    /// Stores whether the replica is deleting its whole log, so that segments that survive a crash are not used.
    fn save_discarding_flag(&self, is_discarding: bool) -> Result<()> {
        let _writer = self.partition.inner.lock_writer()?;
        self.partition.corruption().with_state(|state| state.findings.is_discarding = is_discarding);
        self.partition.dir().findings_store().save()
    }

    /// Returns whether this is a compacted log that has lost synced records from its end. The other replicas may
    /// already have removed the tombstones and transaction markers among those records.
    pub(crate) fn has_lost_compacted_tail(&self) -> bool {
        self.partition.config().cleanup_policy.compacts() && self.partition.recovery().lost_offsets.is_some()
    }

    /// Records that no replica can repair the segment at `base`. Reads of its corrupt ranges then report the corruption
    /// instead of a retriable error. Returns `false` if the segment was already marked.
    pub(crate) fn mark_unrepairable(&self, base: Offset) -> bool {
        let is_new = self.partition.corruption().with_state(|state| {
            let is_new = !state.unrepairable.contains_key(&base);
            state.unrepairable.entry(base).or_insert(Loss::Unacknowledged);
            is_new
        });
        self.partition.inner.published.notify();
        is_new
    }

    /// Rebuilds the producer state and the transaction indexes, if they were derived from corrupt data. This changes
    /// neither the replica's role nor its offsets. If the rebuild fails or finds a different log end offset, the
    /// partition is poisoned.
    pub(crate) fn replay_after_repair(&self) -> Result<()> {
        let inner = &*self.partition.inner;
        if inner.dir.corruption.findings().replay_from.is_none() {
            return Ok(());
        }
        let mut cleaner = inner.cleaner.pause();
        cleaner.reset();
        let _removal = inner.lock_removals()?;
        let mut writer = inner.lock_writer()?;
        let report = writer.sync_and_reload().map_err(|error| inner.health.poison(error))?;
        *inner.recovery.lock() = Arc::new(report);
        inner.published.notify();
        Ok(())
    }

    /// Reads the first batches of `wanted` for another replica that is repairing itself. This works whether this
    /// replica is a leader or a follower, and even if it has corruption elsewhere. Returns the batches and the
    /// exclusive end of the offsets that they cover. There are none if `wanted` ends inside its first batch.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OffsetOutOfRange`] or [`Error::Corrupt`] if this replica does not have the first offset.
    pub(crate) fn read_for_repair(&self, wanted: &WantedRange) -> Result<(Bytes, Offset)> {
        let requested = wanted.offsets.start;
        let result = self.partition.with_consistent_view(|view, offsets| {
            let end = matching_end_offset(view, offsets, wanted);
            let log_start_offset = view.local_log_start;
            let log_end_offset = end.min(offsets.log_end);
            if (log_start_offset..log_end_offset).contains(&requested) {
                let read = read_chunk(view, offsets, requested, end.min(wanted.offsets.end))?;
                return Ok((read.batches.into_bytes(), read.next_offset));
            }
            Err(Error::OffsetOutOfRange {
                partition: self.partition.name().clone(),
                requested,
                log_start_offset,
                log_end_offset,
            })
        });
        if let Err(error) = &result {
            // Schedule this replica's own repair. The requester gets the original error, not the `ReplicaUnderRepair`
            // that a client would get.
            let _ = self.on_read_error(error.clone());
        }
        result
    }

    /// Schedules a repair if a replica's read found corruption. Returns the error for the reader.
    #[cold]
    pub(crate) fn on_read_error(&self, error: Error) -> Error {
        let tracker = &self.partition.dir().corruption;
        let Some(range) = tracker.repairable_range(&error) else {
            // A tiered partition may be able to download the damaged records instead.
            self.partition.dir().suspect_cause_of(&error);
            return error;
        };
        let is_new = tracker.add(&range);
        if is_new {
            self.partition.inner.published.notify();
        }
        if tracker.with_state(|state| state.is_unrepairable(&range)) {
            return error;
        }
        Error::ReplicaUnderRepair { partition: self.partition.name().clone() }
    }
}

/// Returns the offset up to which this replica can serve `wanted`. Two replicas are known to have the same record at an
/// offset if it is in the same leader epoch on both. If the requester does not know the epoch, only committed records
/// qualify. If the epochs differ, returns the log start offset, so that nothing qualifies.
fn matching_end_offset(view: &LogSegments, offsets: LogOffsets, wanted: &WantedRange) -> Offset {
    let Some(wanted_epoch) = wanted.leader_epoch else { return offsets.high_watermark };
    let requested = wanted.offsets.start;
    let local_epoch = view.epoch_at(requested.min(offsets.log_end));
    if local_epoch == Some(wanted_epoch) { view.epoch_end(requested) } else { view.local_log_start }
}

/// Reads batches below `up_to` from the segment that contains `offset`, without decoding their records.
fn read_chunk(view: &LogSegments, offsets: LogOffsets, offset: Offset, up_to: Offset) -> Result<SegmentBatches> {
    let index = view.segment_index(offset);
    let up_to = up_to.min(offsets.log_end);
    let Some(segment) = view.segments.get(index) else { return Ok(SegmentBatches::default()) };
    let bounds = ReadBounds { log_end_offset: offsets.log_end, ..view.read_bounds(index, up_to) };
    let read = segment.read_with(offset, CHUNK_BYTES, &bounds, Decoding::ChecksumOnly)?;
    Ok(SegmentBatches { next_offset: read.next_offset.min(up_to), ..read })
}
