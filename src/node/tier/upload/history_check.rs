//! Checks that the uploaded records are those of the leader's log, before the leader *claims* the manifest that lists
//! them, and so becomes its only writer.
//!
//! The records differ if the log's directory is an old or second copy, or has lost records. The check then records a
//! *conflict*, a lasting note that the manifest contradicts this log. The conflict's [`Scope`] tells how much of the
//! log is in doubt.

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
    KnownToBeUploaded,
    /// They are not below the local log start offset, so they can be compared with the log.
    Comparable,
    /// They have left the disk, although the log does not know of their upload.
    DeletedLocally,
}

impl HistoryCheck<'_> {
    /// Fails if the manifest must not be claimed.
    pub(super) async fn run(&self) -> Result<()> {
        let led = self.led;
        let tiered_offset = led.partition().tiered_offset().unwrap_or_default();
        if self.manifest.end < tiered_offset {
            return Err(manifest_outdated(&led.remote.bucket, led.prefix, self.manifest.end..tiered_offset));
        }
        let mut contradiction = self.find_contradiction().await?;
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
        if Some(self.manifest.end) <= partition.tiered_offset() {
            LastRecords::KnownToBeUploaded
        } else if self.manifest.end > partition.local_log_start_offset() {
            LastRecords::Comparable
        } else {
            LastRecords::DeletedLocally
        }
    }

    async fn find_contradiction(&self) -> Result<Option<String>> {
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
            LastRecords::KnownToBeUploaded => return Ok(None),
            LastRecords::Comparable if !self.manifest.objects.is_empty() => return Ok(None),
            LastRecords::Comparable | LastRecords::DeletedLocally => {}
        }
        let is_own = self.has_written().await?;
        let is_beyond_log = !is_own && self.manifest.end > partition.tier().inherited_end();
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

    /// Returns `true` if this directory is known to have written the manifest. Only a standalone log records that.
    async fn has_written(&self) -> Result<bool> {
        let Some(sequences) = self.led.remote.sequences.clone() else { return Ok(false) };
        let prefix = self.led.prefix;
        let recorded = self.led.remote.call(move |_| sequences.get(prefix)).await?;
        let has_same_owner = self.manifest.writer.owner_epoch == self.gate.metadata.image().owner_epoch();
        Ok(has_same_owner && recorded >= Some(self.manifest.sequence))
    }

    /// Fails if another copy of a standalone log has written the manifest.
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
