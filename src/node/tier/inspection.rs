//! Reads a replica's uploaded objects back from the bucket, to check that they are intact. Leaders and followers do the
//! same.
//!
//! Such an *inspection* has two causes:
//!
//! - An *eviction* is about to remove uploaded segments from the disk.
//! - The replica has a *fault*: a sign that a data object, or the *manifest* that lists the objects, is missing,
//!   corrupt or not this log's. A fault stops evictions until an inspection finds that the problem is gone.
//!
//! A [`Fault`] names the part of the bucket that is in doubt: the manifest, or the object at an offset. At first it is
//! only a suspicion, because a request of this replica or of another has failed. An inspection reads that part again.
//! If the part is intact, the inspection *dismisses* the fault. Otherwise it *confirms* a fault in the part that it
//! failed to read, which can be another one, and tries again after a pause.
//!
//! `src/guide/design/tiering.md` explains the design.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::directory::tier::catalog_gate::CatalogGate;
use crate::error::Error;
use crate::partition::{Destruction, Partition};
use crate::runtime::background_errors::{ERROR_LIFETIME, report_error};
use crate::tiering::bucket::{Bucket, is_fault};
use crate::tiering::format::PartitionPrefix;
use crate::tiering::manifest_reader::{ManifestReader, manifest_gone, manifest_outdated};
use crate::tiering::retries::StoreBackoff;
use crate::types::{Fault, Offset};
use crate::util::sync::Mutex;

/// The time between attempts to evict while the store is unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const _: () = assert!(RETRY_DELAY.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");

/// The work on one replica, which lasts while it has faults or an eviction is due.
pub(super) struct Inspection {
    pub(super) gate: Arc<CatalogGate>,
    pub(super) prefix: PartitionPrefix,
    pub(super) partition: Partition,
    /// The offset up to which the records of the eviction have been verified.
    pub(super) verified_end: Offset,
}

struct Failure {
    /// The part of the bucket that was being read.
    part: Fault,
    error: Error,
}

impl Inspection {
    pub(super) fn is_needed(partition: &Partition) -> bool {
        !partition.tier().faults().is_empty() || partition.tiered_log().requested_eviction().is_some()
    }

    /// Returns the offset at which an error has interrupted the verification, if one has. An inspection that follows
    /// at once can continue there.
    pub(super) async fn run(mut self) -> Option<Offset> {
        self.resolve_faults().await;
        let end = self.partition.tiered_log().requested_eviction()?;
        let mut interrupted_at = None;
        if let Err(error) = self.verify_and_evict(end).await {
            if is_fault(&error) {
                self.partition.tiered_log().update_faults(self.prefix.tier, |faults| faults.add_seen(Fault::Manifest));
            } else {
                report_error!(
                    self.gate.remote.env(),
                    &error,
                    partition = self.partition.name(),
                    "failed to check the uploaded records"
                );
                interrupted_at = Some(self.verified_end);
                self.gate.remote.executor().sleep(RETRY_DELAY).await;
            }
        }
        // The next maintenance repeats the request if it still applies.
        self.partition.tier().end_eviction_request(end);
        self.resolve_faults().await;
        interrupted_at
    }

    /// Evicts the segments below `end`, each as soon as its records have been found intact in the bucket.
    async fn verify_and_evict(&mut self, end: Offset) -> Result<(), Error> {
        let remote = &self.gate.remote;
        let end = end.min(self.partition.tier().permitted_end(Destruction::Evict));
        let manifest = self.read_manifest(remote.bucket.clone()).await?.manifest;
        self.verified_end = self.verified_end.max(self.partition.local_log_start_offset());
        while self.verified_end < end {
            let offsets = self.verified_end..end;
            self.verified_end = remote.verifier.verify_first_objects(self.prefix, &manifest, offsets).await?;
            self.evict(self.verified_end).await;
        }
        Ok(())
    }

    async fn evict(&self, end: Offset) {
        let remote = &self.gate.remote;
        let partition = self.partition.clone();
        match remote.executor().run_blocking(move || partition.retention().evict(end)).await {
            Ok(()) | Err(Error::Closed { .. }) => {}
            Err(error) => report_error!(
                remote.env(),
                &error,
                partition = self.partition.name(),
                "failed to remove uploaded segments from the disk"
            ),
        }
    }

    /// Returns once the bucket has none of the replica's faults any more.
    async fn resolve_faults(&self) {
        let mut backoff = StoreBackoff::default();
        while let Some(fault) = self.partition.tier().faults().first()
            && self.has_same_tier()
        {
            let result = self.inspect(fault).await;
            let Err(Failure { part, error }) = result else {
                self.partition.tiered_log().update_faults(self.prefix.tier, |faults| faults.dismiss(fault));
                continue;
            };
            // If the store has merely failed to answer, the faults stay as they are.
            if is_fault(&error) {
                self.partition.tiered_log().update_faults(self.prefix.tier, |faults| {
                    // A damaged object takes the place of `fault`. An unusable manifest does not, because the
                    // inspection has then not reached the object that `fault` may name.
                    if part != Fault::Manifest {
                        faults.dismiss(fault);
                    }
                    faults.confirm(part);
                });
            }
            let name = self.partition.name();
            self.gate.remote.back_off("check the uploaded records", Some(name), &error, &mut backoff).await;
        }
    }

    fn has_same_tier(&self) -> bool {
        self.partition.tier().config().is_some_and(|tier| tier.id == self.prefix.tier)
    }

    async fn inspect(&self, fault: Fault) -> Result<(), Failure> {
        let bucket = self.gate.remote.retrying_bucket.unobserved();
        let reader = self.read_manifest(bucket).await.map_err(|error| Failure { part: Fault::Manifest, error })?;
        // Reading the manifest was the whole check for a fault in the manifest.
        let Fault::Object(offset) = fault else { return Ok(()) };
        let listed = reader.manifest.log_start..reader.manifest.end;
        let reader = Arc::new(Mutex::new(reader));
        let start = offset.max(listed.start);
        if start < listed.end {
            let shared = Arc::clone(&reader);
            let object = self.gate.remote.call(move |_| shared.lock().object_at(start)).await;
            let object = object.map_err(|error| Failure { part: fault, error })?;
            self.verify(&reader, start..object.end).await?;
        }
        if self.partition.tier().faults().confirmed() == Some(fault) {
            // Whatever damaged that object may have damaged others, whose records are still on this disk.
            let local_start = self.partition.local_log_start_offset();
            self.verify(&reader, local_start.max(listed.start)..listed.end).await?;
        }
        Ok(())
    }

    /// Downloads one chunk at a time, so that other requests can use the thread in between.
    async fn verify(&self, reader: &Arc<Mutex<ManifestReader>>, offsets: Range<Offset>) -> Result<(), Failure> {
        let mut offset = offsets.start;
        while offset < offsets.end {
            let reader = Arc::clone(reader);
            let next = self.gate.remote.call(move |_| reader.lock().verify_chunk_at(offset)).await;
            offset = next.map_err(|error| Failure { part: Fault::Object(offset), error })?;
        }
        Ok(())
    }

    /// Fails unless the bucket is this log's, and has a manifest that lists all records that the leader has found
    /// there.
    async fn read_manifest(&self, bucket: Bucket) -> Result<ManifestReader, Error> {
        let prefix = self.prefix;
        // The leader has found the records below this offset in the bucket. Unlike the tiered offset, it is 0 again
        // after a restart.
        let found_end = self.partition.tier().confirmed_end();
        let tiered_offset = self.partition.tiered_offset().unwrap_or_default();
        if tiered_offset == Offset::ZERO && found_end == Offset::ZERO {
            // Nothing was uploaded, so the manifest need not exist yet.
            return Ok(ManifestReader::new(bucket, prefix, Arc::default()));
        }
        self.gate.check_listed(prefix, Duration::ZERO).await?;
        let read = move |_: &Bucket| {
            let manifest = bucket.manifest(prefix)?.ok_or_else(|| manifest_gone(&bucket, prefix))?.value;
            if manifest.end < found_end {
                return Err(manifest_outdated(&bucket, prefix, manifest.end..found_end));
            }
            Ok(ManifestReader::new(bucket, prefix, Arc::new(manifest)))
        };
        self.gate.remote.call(read).await
    }
}
