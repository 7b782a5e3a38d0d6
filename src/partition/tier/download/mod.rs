//! Compares a partition's local log with its *copy*, the records that it has uploaded to the bucket. The copy's
//! *manifest* is an object that lists the uploaded data objects, with their offsets and leader epochs.
//!
//! [`CopyDownloader`] has four jobs:
//!
//! - It downloads the uploaded records that the log has lost, and keeps the log's newer records.
//! - It restores the sequence numbers of producers whose batches are no longer on the disk.
//! - It verifies the copy before an *eviction*, which removes uploaded segments from the disk.
//! - It tells a leader whether the manifest contradicts the log.
//!
//! Recovery, reads and scrubs find most damage. However, missing records can look like a gap that compaction has left,
//! so a leader also compares its log with the copy (`comparison.rs`). [`CopyDownloader::download_missing`] then
//! rewrites the affected segments (`rewrite.rs`). Whatever the bucket lacks stays in the findings, for other replicas
//! or an operator to resolve.

mod comparison;
mod damage;
mod rewrite;
mod sources;

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::{Arc, Weak};

pub(crate) use self::damage::Downloads;
use self::rewrite::Rewrite;
use self::sources::{Author, LocalCopy, UploadedCopy};
pub(crate) use self::sources::{CopySource, LastWrite};
use super::contradiction;
use super::upload::original_checksum;
use crate::error::{CloseReason, Error, Result, TierProblem};
use crate::partition::recovery::report::PossibleLoss;
use crate::partition::{Partition, PartitionHandle};
use crate::record::header::BatchHeader;
use crate::storage::checkpoint::skip_if_disk_full;
use crate::tiering::bucket::Bucket;
use crate::tiering::format::{Manifest, PartitionPrefix};
use crate::types::{LeaderEpoch, Offset};

/// Compares a partition with its copy in the bucket, and restores what it lacks.
pub(crate) struct CopyDownloader<'a> {
    pub(in crate::partition) partition: &'a PartitionHandle,
}

/// How the end of a standalone log relates to the end of its manifest.
enum LogEnd {
    /// The log reaches the end of the manifest.
    CoversManifest,
    /// The log has lost its last records. Either recovery has noticed that, or this log wrote the longer manifest.
    Lost,
    /// The manifest is longer, but nothing shows that this log ever had those records.
    Unexplained,
}

impl CopyDownloader<'_> {
    pub(crate) fn set_copy_source(&self, source: Weak<dyn CopySource>) {
        self.partition.inner.downloads.source.get_or_init(|| source);
    }

    /// Fails unless the bucket has an intact copy of the local records below `end`. Blocks while it downloads them.
    pub(crate) fn verify_uploaded(&self, end: Offset) -> Result<()> {
        let partition = self.partition;
        let Some(tier) = partition.tier().id() else { return Ok(()) };
        let source = partition.inner.downloads.source.get().and_then(Weak::upgrade);
        let source = source.ok_or_else(|| Error::closed(partition.path(), CloseReason::LogClosed))?;
        let prefix = PartitionPrefix { tier, partition: partition.name().partition };
        source.verify(prefix, partition.local_log_start_offset()..end)
    }

    /// Blocks, and returns an error if the store answers no requests at all.
    pub(crate) fn find_outage(&self) -> Option<Error> {
        let partition = self.partition;
        let prefix = PartitionPrefix { tier: partition.tier().id()?, partition: partition.name().partition };
        let source = partition.inner.downloads.source.get()?.upgrade()?;
        source.find_outage(prefix)
    }

    /// Verifies and evicts the segments whose eviction has been requested. If another thread is already evicting them,
    /// only waits for that thread.
    pub(crate) fn evict_requested(&self) -> Result<()> {
        let retention = self.partition.retention();
        let Some(end) = retention.unserved_eviction() else { return Ok(()) };
        match self.verify_uploaded(end) {
            Ok(()) => retention.evict(end),
            // The eviction stays requested. The node's background task repeats the verification, and reports the error.
            Err(Error::Tier { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns whether it is time to call [`Self::download_missing`]. Does not block.
    pub(crate) fn is_download_due(&self) -> bool {
        let now = self.partition.inner.clock.monotonic();
        let is_retry_due = self.partition.tier().with_state(|state| state.download.is_retry_due(now));
        self.partition.dir().awaits_download() || is_retry_due == Some(true)
    }

    /// Restores the damaged ranges that the bucket has. Blocks on the store and the disk, and can be repeated after an
    /// error or a crash. A replica must call `Repair::replay_after_repair` afterwards.
    pub(crate) fn download_missing(&self) -> Result<()> {
        let _running = self.partition.inner.downloads.running.lock();
        // Compaction must not pass the end of the manifest that is read next.
        let _suspension = self.partition.tier().suspend_compaction();
        let Some(mut copy) = UploadedCopy::load(self.partition)? else {
            self.finish_download(&self.partition.dir().damaged_offsets());
            return Ok(());
        };
        if self.partition.is_replicated() {
            self.limit_to_shared_history(&mut copy)?;
        } else {
            self.adopt_history(&mut copy)?;
        }
        self.scan_corrupt_segments()?;
        let mut searched = Vec::new();
        while let Some(damaged) = self.partition.dir().first_damage_outside(&searched) {
            if copy.covers_any(&damaged)? {
                self.download_range(&mut copy, &damaged)?;
            }
            searched.push(damaged);
        }
        if !self.partition.is_replicated() {
            self.replace_lost_markers(&copy)?;
        }
        self.finish_download(&searched);
        Ok(())
    }

    /// Like [`Self::download_missing`], for a caller that goes on without the bucket if its manifest is unusable.
    pub(crate) fn download_if_possible(&self) -> Result<()> {
        match self.download_missing() {
            Err(Error::Tier {
                problem: TierProblem::Missing | TierProblem::Corrupt | TierProblem::Diverged, ..
            }) => {
                self.finish_download(&self.partition.dir().damaged_offsets());
                Ok(())
            }
            result => result,
        }
    }

    /// Makes a replica whose log is a prefix of the uploaded one continue at the end of `manifest`. It rejects clients
    /// until a download has filled the offsets in between.
    pub(crate) fn expect_uploaded_records(&self, manifest: &Manifest) -> Result<()> {
        self.extend_to(manifest, self.partition.log_end_offset())?;
        self.partition.corruption().mark_all_ranges_for_repair();
        self.partition.corruption().mark_incomplete();
        self.partition.inner.published.notify();
        let _writer = self.partition.inner.lock_writer()?;
        self.partition.dir().findings_store().save()
    }

    /// Restores the epochs and sequence numbers of the producers whose last batch is below the local log start offset,
    /// if the disk may have lost that state. It comes from the producer snapshot in the last uploaded object. The log
    /// must not contradict `manifest`. Blocks on the store and the disk.
    pub(crate) fn restore_earlier_producers(
        &self,
        bucket: &Bucket,
        prefix: PartitionPrefix,
        manifest: Arc<Manifest>,
    ) -> Result<()> {
        // If later batches were deleted before their upload, the copy has outdated sequence numbers.
        let is_outdated = manifest.end < self.partition.local_log_start_offset();
        if is_outdated || self.can_replay_earlier_producers()? {
            return Ok(());
        }
        self.adopt_earlier_producers(&UploadedCopy::new(bucket, prefix, manifest))
    }

    /// Returns whether a replay of the local log can rebuild the producer state at the local log start offset.
    ///
    /// The replay needs the snapshot at the base offset of the first segment, and all batches of that segment. If the
    /// log starts in the middle of the segment, the batches before the start may be gone, because a download does not
    /// restore them.
    fn can_replay_earlier_producers(&self) -> Result<bool> {
        let inner = &*self.partition.inner;
        let mut writer = inner.lock_writer()?;
        let view = inner.published.view();
        let Some(first) = view.segments.first() else { return Ok(true) };
        let base = first.base_offset();
        let (snapshot_offset, producers) = writer.producers.read_snapshot(base)?;
        drop(writer);
        // Recovery can replace a lost snapshot with an empty one.
        let may_have_lost_snapshot = snapshot_offset < base || producers.iter().len() == 0;
        if base > Offset::ZERO && may_have_lost_snapshot {
            return Ok(false);
        }
        if view.local_log_start <= base {
            return Ok(true);
        }
        Ok(first.header_at(0)?.is_some_and(|header| header.base_offset() == base))
    }

    fn adopt_earlier_producers(&self, copy: &UploadedCopy) -> Result<()> {
        match copy.producers()? {
            Some(snapshot) => self.partition.replication().restore_producers(&snapshot.0),
            None => Ok(()),
        }
    }

    /// Restores the records in `damaged`. At the start of the log, also restores what is known about earlier records.
    fn download_range(&self, copy: &mut UploadedCopy, damaged: &Range<Offset>) -> Result<()> {
        if damaged.contains(&copy.offsets.start) {
            self.adopt_log_start(copy)?;
        }
        let local_start = self.partition.local_log_start_offset();
        // The batches below the local log start offset have left the disk, so no replay can find their producers.
        let has_earlier_batches = local_start > Offset::ZERO;
        let is_start_damaged = damaged.start <= local_start;
        if has_earlier_batches && is_start_damaged {
            self.adopt_earlier_producers(copy)?;
        }
        let result = Rewrite::run(self.partition, copy, damaged.start);
        if self.partition.is_replicated() {
            // The caller of `download_missing` replays a replica's log.
            return result;
        }
        // Even a failed rewrite may have replaced segments.
        self.partition.repair().replay_after_repair()?;
        result?;
        if has_earlier_batches {
            // The snapshots that the replay has written lack the producers of the batches below `local_start`.
            skip_if_disk_full(self.partition.inner.lock_writer()?.tier().save_producers())?;
        }
        Ok(())
    }

    /// Advances the log start offset to that of the copy, whose first batch may begin with deleted records.
    ///
    /// Stops at the first readable local batch. A download only reads the manifest, whereas a leader first checks it
    /// against the log and becomes its only writer. Until then, the manifest is no reason to delete readable records.
    fn adopt_log_start(&self, copy: &UploadedCopy) -> Result<()> {
        let local = LocalCopy::new(self.partition);
        let first_readable = local.first_header_from(local.view.local_log_start)?;
        let limit = first_readable.map_or(local.log_end, |header| header.base_offset());
        self.partition.retention().adopt_log_start(copy.tier(), copy.offsets.start.min(limit))
    }

    /// Makes `copy` end where its leader epochs stop matching those of this replica, and checks that both have the same
    /// batch there. The replica keeps its end offset and its epochs, because only an election may change them.
    fn limit_to_shared_history(&self, copy: &mut UploadedCopy) -> Result<()> {
        let local = LocalCopy::new(self.partition);
        copy.offsets.end = self.partition.log_state().matching_end(&copy.manifest());
        self.check_same_records(local.last_header_in(&copy.offsets)?, copy)
    }

    /// Checks that a standalone log and its copy have the same history, and restores the log's end offset and leader
    /// epochs from the manifest.
    fn adopt_history(&self, copy: &mut UploadedCopy) -> Result<()> {
        let local = LocalCopy::new(self.partition);
        let manifest = copy.manifest();
        self.check_same_history(&local, &manifest, copy)?;
        match self.compare_ends(local.log_end, manifest.end, copy.author) {
            LogEnd::CoversManifest => {
                self.partition.inner.lock_writer()?.tier().adopt_epochs(&manifest, manifest.end)?;
                self.partition.repair().replay_after_repair()
            }
            LogEnd::Lost => self.extend_to(&manifest, local.log_end),
            LogEnd::Unexplained => Err(copy.diverged("the local log ends before the manifest")),
        }
    }

    /// Fails if the local batches on either side of the manifest's end contradict the copy.
    fn check_same_history(&self, local: &LocalCopy, manifest: &Manifest, copy: &mut UploadedCopy) -> Result<()> {
        let start = local.view.local_log_start.min(manifest.log_start);
        let last_local = local.last_header_in(&(start..manifest.end))?;
        self.check_same_records(last_local, copy)?;
        let last_epoch = manifest.epochs.last().map(|(epoch, _)| *epoch);
        if self.continues_before_epoch(manifest.end, last_epoch)? {
            return Err(copy.diverged("the local log continues in an earlier leader epoch"));
        }
        // Unlike `check_same_records`, this check reads no data object. It therefore also detects a manifest that
        // predates a restore, even if the objects of that manifest are gone.
        if let Some(local_epoch) = last_local.and_then(|header| header.leader_epoch())
            && last_epoch.is_none_or(|uploaded_epoch| local_epoch > uploaded_epoch)
        {
            return Err(copy.diverged("the local log has records of a later leader epoch at the same offsets"));
        }
        Ok(())
    }

    fn compare_ends(&self, log_end: Offset, manifest_end: Offset, author: Author) -> LogEnd {
        let has_lost_end = self.partition.dir().has_lost_end(log_end);
        // If synced records may be missing after a crash, recovery cannot tell how many. It then reports one extra
        // offset as lost, which stands for all of them.
        let is_end_unknown = has_lost_end && self.partition.recovery().possible_loss == PossibleLoss::Synced;
        match log_end.cmp(&manifest_end) {
            // Suppose that the extra offset is 150, and that the log and the manifest both end at 151. The download
            // fills offset 150, after which nothing would report the records that were never uploaded. `extend_to`
            // therefore makes offset 151 the extra one, and the log ends at 152.
            Ordering::Equal if is_end_unknown => LogEnd::Lost,
            Ordering::Equal | Ordering::Greater => LogEnd::CoversManifest,
            Ordering::Less if has_lost_end || author == Author::ThisLog => LogEnd::Lost,
            Ordering::Less => LogEnd::Unexplained,
        }
    }

    /// Returns how the log contradicts `manifest`, or `None` if it can be uploaded from the manifest's end. Compares
    /// the offsets, the leader epochs and the checksum of the last batch. Reads from the disk.
    pub(crate) fn contradiction_with(&self, manifest: &Manifest) -> Result<Option<String>> {
        self.partition.with_view(|view, offsets| contradiction::find(view, offsets.log_end, manifest))
    }

    /// Returns whether the first readable batch from `offset` on has a leader epoch below `epoch`. Returns `false` if
    /// either epoch is unknown.
    pub(crate) fn continues_before_epoch(&self, offset: Offset, epoch: Option<LeaderEpoch>) -> Result<bool> {
        let Some(header) = LocalCopy::new(self.partition).first_header_from(offset)? else { return Ok(false) };
        match (header.leader_epoch(), epoch) {
            (Some(local), Some(epoch)) => Ok(local < epoch),
            _ => Ok(false),
        }
    }

    /// Fails if `last`, the last local batch below the end of the copy, differs from the uploaded batch at its offset.
    /// One batch is enough, because histories that have diverged never agree again. Succeeds if the copy is unreadable
    /// at that offset, or starts after it.
    fn check_same_records(&self, last: Option<BatchHeader>, copy: &mut UploadedCopy) -> Result<()> {
        let Some(last) = last.filter(|last| last.last_offset() >= copy.offsets.start) else { return Ok(()) };
        let Ok(batches) = copy.read(last.last_offset())?.batches else { return Ok(()) };
        let is_same = match batches.iter().find(|(header, _)| header.last_offset() == last.last_offset()) {
            Some((uploaded, _)) => {
                // A batch that compaction has changed has no original checksum, so only its epoch is compared.
                let checksums = original_checksum(&last).zip(original_checksum(uploaded));
                last.leader_epoch() == uploaded.leader_epoch() && checksums.is_none_or(|(ours, theirs)| ours == theirs)
            }
            // The copy has no such batch. It may have been uploaded from a log that was compacted further: that of
            // another replica, or this one before a download.
            None => self.partition.is_replicated() || copy.author == Author::ThisLog,
        };
        if is_same { Ok(()) } else { Err(copy.diverged("the manifest and the local log have different records")) }
    }

    /// Reports the offsets from `log_end` to the end of `manifest` as lost, so that new records follow them. If both
    /// ends are equal, reports one more offset as lost.
    fn extend_to(&self, manifest: &Manifest, log_end: Offset) -> Result<()> {
        let inner = &*self.partition.inner;
        let mut cleaner = inner.cleaner.pause();
        cleaner.reset();
        let _removal = inner.lock_removals()?;
        let mut writer = inner.lock_writer()?;
        writer.check_follower()?;
        if self.partition.log_end_offset() != log_end {
            return Err(Error::LogChanged { offset: log_end });
        }
        let report = writer.tier().report_lost_end(manifest).map_err(|error| inner.health.poison(error))?;
        *inner.recovery.lock() = Arc::new(report);
        inner.published.notify();
        Ok(())
    }

    /// Finds all unreadable ranges of the corrupt segments. The findings may list only the first.
    fn scan_corrupt_segments(&self) -> Result<()> {
        let local = LocalCopy::new(self.partition);
        for base in self.partition.corruption().corrupt_segments() {
            let mut offset = base.max(local.view.local_log_start);
            while offset < local.segment_end(base) {
                let piece = local.read(offset)?;
                if piece.batches.is_err() {
                    self.partition.dir().suspect(offset..piece.end);
                }
                offset = piece.end;
            }
        }
        Ok(())
    }

    /// Appends new markers for the transactions whose records were uploaded, but whose markers were lost before their
    /// upload. The last uploaded object records the outcome of each transaction that is open at its end.
    fn replace_lost_markers(&self, copy: &UploadedCopy) -> Result<()> {
        let end = copy.offsets.end;
        // If an uploaded range is still damaged, a transaction may only look open because its marker is in that range.
        // The last object does not record the outcome of such a transaction.
        let has_earlier_damage = self.partition.dir().damaged_offsets().iter().any(|offsets| offsets.start < end);
        if has_earlier_damage || self.partition.open_transactions().is_empty() {
            return Ok(());
        }
        let log_end = self.partition.log_end_offset();
        // The markers are appended, which only a `Partition` can do.
        let partition = Partition { handle: self.partition.clone() };
        partition.restore().end_uploaded_transactions(&copy.restart_point()?, self.partition.leader_epoch())?;
        if self.partition.log_end_offset() != log_end {
            self.partition.corruption().advance_version();
        }
        Ok(())
    }

    /// Records that the bucket cannot restore the remaining damage in the `searched` ranges.
    fn finish_download(&self, searched: &[Range<Offset>]) {
        self.partition.dir().finish_download(searched, self.partition.inner.clock.monotonic());
        self.partition.inner.published.notify();
    }
}
