//! Reads the catalog and the manifests for a restore, and takes them over. The old log may still be changing them.
//!
//! The *catalog* lists the topics, and each partition's *manifest* lists its uploaded records. A takeover raises the
//! catalog's *owner epoch*, which counts the takeovers. It then *claims* each manifest: it writes the manifest with the
//! new owner epoch, so that the old log can no longer change it.

use super::{check_topics, try_in_parallel};
use crate::error::{Error, Result, TierProblem};
use crate::metadata::state_machine::{SKIPPED_PRODUCER_IDS, epoch_after_restore};
use crate::runtime::scheduler::Scheduler;
use crate::tiering::bucket::{Bucket, Replacement, RestartPoint, Stored};
use crate::tiering::format::{CATALOG_KEY, Catalog, Manifest, PartitionPrefix, Writer};
use crate::tiering::{ObjectVersion, RestoreMode};
use crate::types::{LeaderEpoch, ProducerId};

/// The limit for repeating a step because another log has changed an object.
pub(super) const MAX_ATTEMPTS: usize = 20;

/// The bucket from which a log is restored.
pub(super) struct Source<'a> {
    pub(super) bucket: Bucket,
    pub(super) scheduler: &'a Scheduler,
}

/// The catalog from which the new log starts.
pub(super) struct NewCatalog {
    /// Has the owner epoch of the new log, and the first producer id and leader epoch that the new log uses.
    pub(super) value: Catalog,
    /// The version of the old log's catalog.
    replaces: ObjectVersion,
}

/// The result of [`Source::take_over`].
pub(super) enum Takeover {
    Complete,
    /// The old log has changed the catalog, and was not fenced.
    CatalogChanged,
    /// The old log was fenced, but had changed a manifest by then.
    ManifestsChanged,
}

impl Source<'_> {
    /// Fences the old log. `restored` has the manifests that the new log continues.
    pub(super) fn take_over(&self, catalog: &NewCatalog, restored: &[RestartPoint]) -> Result<Takeover> {
        let env = self.scheduler.env();
        let replacement = self.bucket.replace(CATALOG_KEY, &catalog.value, Some(&catalog.replaces))?;
        if let Replacement::Conflict(_) = replacement {
            return Ok(Takeover::CatalogChanged);
        }
        let writer =
            Writer { owner_epoch: catalog.value.owner_epoch, leader_epoch: LeaderEpoch(0), id: env.next_seed() };
        let replaced =
            try_in_parallel(self.scheduler, restored, |point| self.claim(point.prefix, &point.manifest, writer))?;
        let is_unchanged = restored.iter().map(|point| &*point.manifest).eq(&replaced);
        Ok(if is_unchanged { Takeover::Complete } else { Takeover::ManifestsChanged })
    }

    pub(super) fn is_outdated(&self, catalog: &NewCatalog) -> Result<bool> {
        Ok(self.read_catalog()?.version != catalog.replaces)
    }

    fn read_catalog(&self) -> Result<Stored<Catalog>> {
        let Some(catalog) = self.bucket.catalog()? else {
            let detail = "there is no log to restore (a wrong bucket looks empty)";
            return Err(self.bucket.raise(CATALOG_KEY, TierProblem::Missing, detail));
        };
        check_topics(&self.bucket, &catalog.value)?;
        Ok(catalog)
    }

    /// Derives the new log's catalog from the old one and from the manifests. Does not write to the bucket.
    pub(super) fn new_catalog(&self, mode: RestoreMode) -> Result<NewCatalog> {
        let Stored { value: mut catalog, version } = self.read_catalog()?;
        let mut prefixes = Vec::new();
        for topic in &catalog.topics {
            let Some(tier) = topic.tier else { continue };
            for partition in 0..topic.config.partitions {
                prefixes.push(PartitionPrefix { tier, partition });
            }
        }
        let stored = try_in_parallel(self.scheduler, &prefixes, |prefix| match self.bucket.manifest(*prefix) {
            // The restore of the partition reports this.
            Err(Error::Tier { problem: TierProblem::Corrupt, .. }) => Ok(None),
            result => result,
        })?;

        let mut highest_epoch = catalog.first_leader_epoch;
        // The manifests can be ahead of a catalog that was recovered from an earlier version.
        let mut highest_owner_epoch = catalog.owner_epoch;
        for Stored { value: manifest, .. } in stored.into_iter().flatten() {
            highest_owner_epoch = highest_owner_epoch.max(manifest.writer.owner_epoch);
            highest_epoch = highest_epoch.max(manifest.writer.leader_epoch);
            if let Some((epoch, _)) = manifest.epochs.last() {
                highest_epoch = highest_epoch.max(*epoch);
            }
        }
        if mode == RestoreMode::TakeOver {
            catalog.owner_epoch = highest_owner_epoch + 1;
            catalog.metadata_version = 0;
            catalog.write_id = self.scheduler.env().next_seed();
        }

        let exhausted =
            || self.bucket.raise(CATALOG_KEY, TierProblem::Corrupt, "no leader epochs or producer ids are left");
        let epoch = epoch_after_restore(highest_epoch, self.scheduler.env().next_seed()).ok_or_else(exhausted)?;
        let producer_id = catalog.next_producer_id.0.checked_add(SKIPPED_PRODUCER_IDS).ok_or_else(exhausted)?;
        catalog.first_leader_epoch = epoch;
        catalog.next_producer_id = ProducerId(producer_id);
        Ok(NewCatalog { value: catalog, replaces: version })
    }

    /// Returns `None` only if the partition has no objects at all, and fails if it has objects but no manifest. The new
    /// log would otherwise start with an empty manifest, and delete those objects as unused.
    pub(super) fn read_manifest(&self, prefix: PartitionPrefix) -> Result<Option<Stored<Manifest>>> {
        let detail = "the partition has objects, but its manifest does not exist";
        let if_lost = || self.bucket.raise(&prefix.manifest_key(), TierProblem::Missing, detail);
        self.bucket.manifest_unless_new(prefix, if_lost)
    }

    /// Claims or creates a manifest, and returns its previous version. `checked` is the one that was restored.
    fn claim(&self, prefix: PartitionPrefix, checked: &Manifest, writer: Writer) -> Result<Manifest> {
        let key = prefix.manifest_key();
        let mut current = self.bucket.manifest(prefix)?;
        for _ in 0..MAX_ATTEMPTS {
            let (manifest, version) = match current {
                Some(stored) => (stored.value, Some(stored.version)),
                None => (Manifest::default(), None),
            };
            if manifest.sequence < checked.sequence {
                let detail = "the manifest was removed during the restore";
                return Err(self.bucket.raise(&key, TierProblem::Missing, detail));
            }
            if writer.is_fenced_by(manifest.writer) {
                return Err(self.bucket.raise(&key, TierProblem::Fenced, "a later restore has taken over"));
            }
            let claimed = manifest.claimed_by(writer);
            match self.bucket.replace(&key, &claimed, version.as_ref())? {
                Replacement::Written(_) => return Ok(manifest),
                Replacement::Conflict(newer) => current = newer,
            }
        }
        Err(self.keeps_changing(&key))
    }

    pub(super) fn keeps_changing(&self, key: &str) -> Error {
        self.bucket.raise(key, TierProblem::Unavailable, "a running log changes the object too often")
    }
}
