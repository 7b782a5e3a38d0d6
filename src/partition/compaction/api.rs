//! The compaction methods of [`Partition`]. They delegate to the `Cleaner` in the parent module.
//!
//! A round of compaction is split into *steps* of bounded size. `EarlyRemoval` selects the records that a round removes
//! without waiting for `delete.retention.ms`.

use super::{CompactionBacklog, CompactionReport, CompactionStatus, DirtyRatio, EarlyRemoval};
use crate::clock::ClockReading;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::partition::Partition;

impl Partition {
    /// Runs compaction for roughly `budget_bytes` of reads and writes. A read counts as at least a sixteenth of its
    /// decompressed size.
    ///
    /// One run of compaction, called a *round*, can span several calls. This call continues the round in progress, or
    /// starts one if `min.cleanable.dirty.ratio` or `max.compaction.lag.ms` is exceeded. Concurrent calls are
    /// serialized.
    ///
    /// The active segment is never compacted; use [`Partition::roll`] to seal it. Compaction also stops at the first
    /// segment protected by an open transaction, a [`RetentionPin`](crate::partition::RetentionPin) or
    /// `min.compaction.lag.ms`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    ///
    /// Other errors, such as [`Error::Io`] and [`Error::Corrupt`], are also reported by
    /// [`Partition::compaction_error`]. After a retriable error, compaction pauses for an increasing multiple of
    /// [`backoff`](crate::config::CleanerConfig::backoff). After any other error, or ten failures in a row, it is
    /// disabled until the partition is reopened. A lack of descriptors or memory does not count towards the ten.
    pub fn compact(&self, budget_bytes: u64) -> Result<CompactionStatus> {
        self.compact_at(self.inner.clock.now(), budget_bytes)
    }

    /// Runs [`Self::compact`] as of `now`.
    pub(crate) fn compact_at(&self, now: ClockReading, budget_bytes: u64) -> Result<CompactionStatus> {
        self.inner.ensure_writable()?;
        self.inner.cleaner.compact(now, budget_bytes)
    }

    /// Compacts everything that is currently cleanable, regardless of the dirty ratio.
    ///
    /// Finishes any round in progress first. Segments that are already clean are rewritten too, which removes expired
    /// tombstones.
    ///
    /// ```
    /// use taffrail::{BatchBuilder, CleanupPolicy, Partition, PartitionConfig, ReadOptions, Record};
    /// # let directory = tempfile::tempdir()?;
    /// # let path = directory.path().join("themes-0");
    /// let partition = Partition::open(&path, PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact))?;
    /// for (user, theme) in [("ana", "dark"), ("bo", "light"), ("ana", "light")] {
    ///     let mut batch = BatchBuilder::new();
    ///     batch.push(&Record::new(theme).key(user))?;
    ///     partition.append(&mut batch)?.wait()?;
    /// }
    /// partition.roll()?;
    /// let report = partition.compact_all()?;
    /// assert_eq!((report.records_kept, report.records_dropped), (2, 1));
    /// let data = partition.read(partition.log_start_offset(), ReadOptions::default())?;
    /// assert_eq!(data.records().next().and_then(|record| record.value_str()), Some("light"));
    /// # partition.close()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns a non-retriable error if the cleanup policy does not include compaction. Otherwise fails like
    /// [`Partition::compact`]. A full disk is reported as
    /// [`DiskFull`](crate::partition::CompactionStopReason::DiskFull) rather than as an error.
    pub fn compact_all(&self) -> Result<CompactionReport> {
        self.compact_all_at(self.inner.clock.now())
    }

    /// Runs [`Self::compact_all`] as of `now`.
    pub(crate) fn compact_all_at(&self, now: ClockReading) -> Result<CompactionReport> {
        self.inner.ensure_writable()?;
        self.inner.cleaner.compact_all(now)
    }

    /// Returns the most recent compaction error, if any.
    ///
    /// If its [kind](Error::kind) is [`ErrorKind::Retriable`], compaction is attempted up to ten times, and a
    /// successful round clears the error. Otherwise compaction is disabled. [`Partition::reopen`] clears the error in
    /// either case.
    #[must_use]
    pub fn compaction_error(&self) -> Option<Error> {
        self.inner.cleaner.compaction_error()
    }

    /// Returns how much is left to compact, or `None` if the partition cannot be compacted at `now`. Waits for a
    /// running compaction step.
    pub(crate) fn compaction_backlog(
        &self,
        now: ClockReading,
        early_removal: EarlyRemoval,
    ) -> Option<CompactionBacklog> {
        self.inner.cleaner.backlog(now, early_removal)
    }

    /// Runs one step like [`Self::compact`], but starts a round regardless of the dirty ratio.
    pub(crate) fn force_compaction_step(
        &self,
        now: ClockReading,
        early_removal: EarlyRemoval,
    ) -> Result<CompactionStatus> {
        self.inner.cleaner.force_step(now, early_removal)
    }

    /// Returns a number that changes whenever compaction may have removed transaction markers or tombstones before
    /// `delete.retention.ms` had passed. If the number changes while a caller reads through the log, that caller may
    /// have missed some of them.
    pub(crate) fn early_removal_count(&self) -> u64 {
        self.inner.cleaner.early_removal_count()
    }

    /// Returns the dirty ratio, or `None` if the partition should not be compacted at `now`.
    pub(crate) fn dirty_ratio(&self, now: ClockReading) -> Result<Option<DirtyRatio>> {
        self.inner.cleaner.dirty_ratio(now)
    }
}
