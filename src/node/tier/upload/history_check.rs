//! Checks that the uploaded records are those of the leader's log, before the leader *claims* the manifest that lists
//! them, and so becomes its only writer.
//!
//! The records differ if the log's directory is an old or second copy, or has lost records. The check then records a
//! *conflict*, a lasting note that the manifest contradicts this log. The conflict's [`Scope`] tells how much of the
//! log is in doubt.
//!
//! Each version of a manifest has a sequence number. A standalone log records that number on its disk, in a *sequence
//! file*, before it writes the version. It can thus recognize its own manifest without comparing records. A cluster has
//! no sequence files.

use std::sync::Arc;

use super::led_partition::LedPartition;
use crate::directory::tier::catalog_gate::CatalogGate;
use crate::directory::tier::trust::conflicts::Scope;
use crate::error::{Error, Result, TierProblem};
use crate::tiering::bucket::is_fault;
use crate::tiering::format::Manifest;
use crate::tiering::manifest_reader::manifest_outdated;

pub(super) struct HistoryCheck<'a> {
    pub(super) led: &'a LedPartition,
    pub(super) gate: &'a CatalogGate,
    pub(super) manifest: &'a Arc<Manifest>,
}

/// What the log knows about the last records of the manifest.
#[derive(PartialEq, Eq)]
enum LastRecords {
    /// They are below the log's tiered offset.
    KnownToBeUploaded,
    /// The manifest lists them, and they are not below the local log start offset, so the two sides can be compared.
    Comparable,
    /// They are not below the local log start offset, but the manifest no longer lists any object.
    DeletedFromBucket,
    /// They have left the disk, although the log does not know of their upload.
    DeletedLocally,
}

impl HistoryCheck<'_> {
    /// Fails if the manifest must not be claimed. The checks are, in order:
    ///
    /// 1. The manifest must reach the tiered offset. Otherwise it is an old version.
    /// 2. Its offsets, leader epochs and last batch must match the log.
    /// 3. If either side has deleted the last records, nothing may show that another copy of the log uploaded them.
    /// 4. In a standalone log, the manifest must not have deleted records that this log has never uploaded.
    /// 5. If the last records have left the disk, the sequence file must not show another writer.
    pub(super) async fn run(&self) -> Result<()> {
        let led = self.led;
        let tiered_offset = led.partition().tiered_offset().unwrap_or_default();
        if self.manifest.end < tiered_offset {
            return Err(manifest_outdated(&led.remote.bucket, led.prefix, self.manifest.end..tiered_offset));
        }
        let mut contradiction = self.compare_with_log().await?;
        if contradiction.is_none() {
            contradiction = self.find_foreign_records().await?;
        }
        // A leader in a cluster is exempt. It has the history of its predecessors, and may merely have missed their
        // last deletion.
        if contradiction.is_none() && led.replica.is_standalone() {
            contradiction = self.unknown_deletion();
        }
        if let Some(contradiction) = contradiction {
            self.record_conflict().await?;
            let detail = format!("the manifest contradicts the log of {}: {contradiction}", led.partition().name());
            return Err(led.remote.bucket.raise(&led.prefix.manifest_key(), TierProblem::Diverged, detail));
        }
        // The records could not be compared, so check who wrote the manifest instead.
        if self.last_records() == LastRecords::DeletedLocally {
            self.check_last_writer().await?;
        }
        Ok(())
    }

    fn last_records(&self) -> LastRecords {
        let partition = self.led.partition();
        if partition.tiered_offset().is_some_and(|tiered_offset| self.manifest.end <= tiered_offset) {
            LastRecords::KnownToBeUploaded
        } else if self.manifest.end <= partition.local_log_start_offset() {
            LastRecords::DeletedLocally
        } else if self.manifest.objects.is_empty() {
            LastRecords::DeletedFromBucket
        } else {
            LastRecords::Comparable
        }
    }

    async fn compare_with_log(&self) -> Result<Option<String>> {
        let compared = Arc::clone(self.manifest);
        match self.led.with_partition(move |partition| partition.downloader().contradiction_with(&compared)).await {
            // The local batch is corrupt, and a standalone log may never be able to repair it. That need not stop the
            // upload of later batches, so check who wrote the manifest instead.
            Err(Error::Corrupt { .. }) if self.led.replica.is_standalone() => {
                self.check_last_writer().await?;
                Ok(None)
            }
            result => result,
        }
    }

    /// Detects uploads by another copy of the log, in the cases where the records cannot be compared because either
    /// side has deleted them. An earlier leader of this log cannot have uploaded beyond the log end offset at which
    /// this leader took over.
    async fn find_foreign_records(&self) -> Result<Option<String>> {
        let partition = self.led.partition();
        match self.last_records() {
            LastRecords::KnownToBeUploaded | LastRecords::Comparable => return Ok(None),
            LastRecords::DeletedFromBucket | LastRecords::DeletedLocally => {}
        }
        let is_own = self.has_written().await?;
        let is_beyond_log = !is_own && self.manifest.end > partition.tier().inherited_end();
        // An earlier conflict may already blame another copy for this manifest. That holds even if the log has grown.
        let was_foreign = self.led.remote.conflicts.foreign_keys().contains(&self.led.prefix.manifest_key());
        if is_beyond_log || was_foreign {
            let end = self.manifest.end;
            return Ok(Some(format!("another copy of this log has uploaded the records before offset {end}")));
        }
        Ok(None)
    }

    async fn record_conflict(&self) -> Result<()> {
        let is_own = self.has_written().await?;
        let scope = if is_own {
            // The log wrote the manifest, and has lost records since. Only the partition's own files are in doubt.
            Scope::Files
        } else if self.relies_on_one_replica() {
            Scope::Partition
        } else {
            Scope::Log
        };
        // A replica that has resigned may have changed its log during the comparison.
        if self.led.is_leading() {
            self.led.remote.conflicts.add(&self.led.prefix.manifest_key(), scope);
        }
        Ok(())
    }

    /// Returns `true` if one old disk in an otherwise current cluster can make the leader lack committed records.
    fn relies_on_one_replica(&self) -> bool {
        let image = self.gate.metadata.image();
        let topic = image.topic(&self.led.partition().name().topic);
        image.is_cluster() && topic.is_none_or(|topic| topic.min_insync_replicas() == 1)
    }

    /// Returns `true` if this directory is known to have written the manifest. Returns `false` if it has no
    /// sequence file for the partition.
    async fn has_written(&self) -> Result<bool> {
        let Some(sequences) = self.led.remote.sequences.clone() else { return Ok(false) };
        let prefix = self.led.prefix;
        let recorded = self.led.remote.call(move |_| sequences.get(prefix)).await?;
        let has_same_owner = self.manifest.writer.owner_epoch == self.gate.metadata.image().owner_epoch();
        Ok(has_same_owner && recorded.is_some_and(|sequence| sequence >= self.manifest.sequence))
    }

    /// Fails, and records a conflict, if another copy of the log is known to have written the manifest. Without a
    /// sequence file the writer is unknown, so this succeeds although [`Self::has_written`] returns `false`.
    async fn check_last_writer(&self) -> Result<()> {
        let Some(sequences) = self.led.remote.sequences.clone() else { return Ok(()) };
        let prefix = self.led.prefix;
        let manifest = Arc::clone(self.manifest);
        let result = self.led.remote.call(move |bucket| sequences.check(bucket, prefix, &manifest)).await;
        if result.as_ref().is_err_and(is_fault) {
            self.led.remote.conflicts.add(&prefix.manifest_key(), Scope::Log);
        }
        result
    }

    /// Detects a manifest that would make the log delete records which it has never uploaded. Without objects, nothing
    /// shows that the deleted records were the same ones.
    fn unknown_deletion(&self) -> Option<String> {
        let partition = self.led.partition();
        let known_end = partition.local_log_start_offset().max(partition.tiered_offset()?);
        if !self.manifest.objects.is_empty() || self.manifest.end <= known_end {
            return None;
        }
        Some(format!("the records below offset {} were deleted, but not by this log", self.manifest.end))
    }
}
