//! Downloads the uploaded records that a partition has lost, and keeps its newer ones.
//!
//! Recovery, reads and scrubs find most damage. A gap can also pass for compaction, so a leader compares its log with
//! the bucket's copy too (`comparison.rs`). [`Partition::download_missing`] then rewrites the affected segments
//! (`rewrite.rs`). Whatever the bucket lacks stays in the findings, for other replicas or an operator to resolve.

mod comparison;
mod damage;
mod rewrite;
mod sources;

use std::ops::Range;
use std::sync::{Arc, Weak};

pub(crate) use self::damage::Downloads;
use self::rewrite::Rewrite;
pub(crate) use self::sources::CopySource;
use self::sources::{Author, LocalCopy, UploadedCopy};
use super::upload::original_checksum;
use crate::error::{Error, Result, TierProblem};
use crate::partition::Partition;
use crate::partition::recovery::report::PossibleLoss;
use crate::tiering::format::Manifest;
use crate::types::{LeaderEpoch, Offset};

impl Partition {
    pub(crate) fn set_copy_source(&self, source: Weak<dyn CopySource>) {
        self.inner.downloads.source.get_or_init(|| source);
    }

    /// Returns whether the partition has damage that was not looked up in the bucket yet. Does not block.
    pub(crate) fn awaits_download(&self) -> bool {
        self.inner.dir.awaits_download()
    }

    /// Fails with a retriable error while the partition [awaits a download](Self::awaits_download).
    pub(crate) fn check_downloaded(&self) -> Result<()> {
        self.inner.dir.check_downloaded()
    }

    /// Returns whether it is time to call [`Self::download_missing`]. Does not block.
    pub(crate) fn is_download_due(&self) -> bool {
        let now = self.inner.clock.monotonic();
        let is_retry_due = self.inner.dir.tier.with_state(|state| state.download.is_retry_due(now));
        self.awaits_download() || is_retry_due == Some(true)
    }

    /// Returns whether the log lacks uploaded records that no other replica can be trusted to have.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.inner.dir.corruption.is_incomplete()
    }

    /// Restores the damaged ranges that the bucket has. Blocks on the store and the disk, and can be repeated after an
    /// error or a crash. A replica must call [`Self::replay_after_repair`] afterwards.
    pub(crate) fn download_missing(&self) -> Result<()> {
        let _running = self.inner.downloads.running.lock();
        // Compaction must not pass the end of the manifest that is read next.
        let _suspension = self.suspend_compaction();
        let Some(mut copy) = UploadedCopy::load(self)? else {
            self.finish_download(&self.inner.dir.damaged_offsets());
            return Ok(());
        };
        self.adopt_history(&mut copy)?;
        self.scan_corrupt_segments()?;
        let mut searched = Vec::new();
        while let Some(damaged) = self.inner.dir.first_damage_outside(&searched) {
            if copy.covers_any(&damaged)? {
                let result = Rewrite::run(self, &mut copy, damaged.start);
                // Even a failed rewrite may have replaced segments.
                if !self.is_replicated() {
                    self.replay_after_repair()?;
                }
                result?;
            }
            searched.push(damaged);
        }
        if !self.is_replicated() {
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
                self.finish_download(&self.inner.dir.damaged_offsets());
                Ok(())
            }
            result => result,
        }
    }

    /// Returns whether the log lacks the last offsets or leader epochs of `manifest`. Does not block.
    pub(crate) fn is_behind(&self, manifest: &Manifest) -> bool {
        let (view, offsets) = self.inner.published.load();
        let local_epoch = view.epochs.last().map(|(epoch, _)| *epoch);
        offsets.log_end < manifest.end || local_epoch < manifest.epochs.last().map(|(epoch, _)| *epoch)
    }

    /// Makes a replica whose log is a prefix of the uploaded one continue at the end of `manifest`. It rejects clients
    /// until a download has filled the offsets in between.
    pub(crate) fn expect_uploaded_records(&self, manifest: &Manifest) -> Result<()> {
        self.extend_to(manifest, self.log_end_offset())?;
        self.repair_remaining_ranges();
        self.inner.dir.corruption.mark_incomplete();
        self.inner.published.notify();
        let _writer = self.inner.lock_writer()?;
        self.inner.dir.save_findings()
    }

    /// Checks that the log and the copy have the same history, and restores the log's end offset and leader epochs.
    fn adopt_history(&self, copy: &mut UploadedCopy) -> Result<()> {
        let local = LocalCopy::new(self);
        let manifest = copy.manifest();
        if self.is_replicated() {
            // Only an election may change a replica's history.
            copy.offsets.end = self.log_state().matching_end(&manifest);
            return self.check_same_records(&local, copy);
        }
        self.check_same_records(&local, copy)?;
        let last_epoch = manifest.epochs.last().map(|(epoch, _)| *epoch);
        if self.continues_before_epoch(manifest.end, last_epoch)? {
            return Err(copy.diverged("the local log continues in an earlier leader epoch"));
        }
        // After a crash, the last of the lost offsets stands for an unknown number of records.
        let has_lost_end = self.inner.dir.has_lost_end(local.log_end);
        let is_end_unknown = has_lost_end && self.recovery().possible_loss == PossibleLoss::Synced;
        if local.log_end < manifest.end || (local.log_end == manifest.end && is_end_unknown) {
            if !has_lost_end && copy.author != Author::ThisLog {
                return Err(copy.diverged("the local log ends before the manifest"));
            }
            return self.extend_to(&manifest, local.log_end);
        }
        self.inner.lock_writer()?.tier().adopt_epochs(&manifest, manifest.end)?;
        self.replay_after_repair()
    }

    /// Returns whether the first readable batch from `offset` on has a leader epoch below `epoch`.
    pub(crate) fn continues_before_epoch(&self, offset: Offset, epoch: Option<LeaderEpoch>) -> Result<bool> {
        let Some(header) = LocalCopy::new(self).first_header_from(offset)? else { return Ok(false) };
        Ok(header.leader_epoch().is_some_and(|local| Some(local) < epoch))
    }

    /// Compares the last local batch that the copy should have. Histories that have diverged never agree again.
    fn check_same_records(&self, local: &LocalCopy, copy: &mut UploadedCopy) -> Result<()> {
        let Some(last) = local.last_header_in(&copy.offsets)? else { return Ok(()) };
        let Ok(batches) = copy.read(last.last_offset())?.batches else { return Ok(()) };
        let is_same = match batches.iter().find(|(header, _)| header.last_offset() == last.last_offset()) {
            Some((uploaded, _)) => {
                let checksums = original_checksum(&last).zip(original_checksum(uploaded));
                last.leader_epoch() == uploaded.leader_epoch() && checksums.is_none_or(|(ours, theirs)| ours == theirs)
            }
            // Another replica may have compacted its log further, and so may this one before a download.
            None => self.is_replicated() || copy.author == Author::ThisLog,
        };
        if is_same { Ok(()) } else { Err(copy.diverged("the manifest and the local log have different records")) }
    }

    /// Reports the offsets from `log_end` to the end of `manifest` as lost, so that new records follow them.
    fn extend_to(&self, manifest: &Manifest, log_end: Offset) -> Result<()> {
        let inner = &*self.inner;
        let mut cleaner = inner.cleaner.pause();
        cleaner.reset();
        let _removal = inner.lock_removals()?;
        let mut writer = inner.lock_writer()?;
        writer.check_follower()?;
        if self.log_end_offset() != log_end {
            return Err(Error::LogChanged { offset: log_end });
        }
        let report = writer.tier().extend_to(manifest).map_err(|error| inner.health.poison(error))?;
        *inner.recovery.lock() = Arc::new(report);
        inner.published.notify();
        Ok(())
    }

    /// Finds all unreadable ranges of the corrupt segments. The findings may list only the first.
    fn scan_corrupt_segments(&self) -> Result<()> {
        let local = LocalCopy::new(self);
        for base in self.corrupt_segments() {
            let mut offset = base.max(local.view.local_log_start);
            while offset < local.segment_end(base) {
                let piece = local.read(offset)?;
                if piece.batches.is_err() {
                    self.inner.dir.suspect(offset..piece.end);
                }
                offset = piece.end;
            }
        }
        Ok(())
    }

    /// Ends the uploaded transactions whose markers were lost before their upload.
    fn replace_lost_markers(&self, copy: &UploadedCopy) -> Result<()> {
        let end = copy.offsets.end;
        // The last object knows nothing about the markers before it.
        let has_earlier_damage = self.inner.dir.damaged_offsets().iter().any(|offsets| offsets.start < end);
        if has_earlier_damage || self.open_transactions().is_empty() {
            return Ok(());
        }
        let log_end = self.log_end_offset();
        self.end_uploaded_transactions(&copy.restart_point()?, self.leader_epoch())?;
        if self.log_end_offset() != log_end {
            self.inner.dir.corruption.advance_version();
        }
        Ok(())
    }

    /// Records that the bucket cannot restore the remaining damage in the `searched` ranges.
    fn finish_download(&self, searched: &[Range<Offset>]) {
        self.inner.dir.finish_download(searched, self.inner.clock.monotonic());
        self.inner.published.notify();
    }
}
