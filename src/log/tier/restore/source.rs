//! Reads the catalog and the manifests for a restore, and takes them over. The old log may still be changing them.

use std::sync::Arc;

use super::{check_topics, try_in_parallel};
use crate::error::{Error, Result, TierProblem};
use crate::log::runtime::scheduler::Scheduler;
use crate::tiering::bucket::{Bucket, Replacement, RestartPoint, Stored};
use crate::tiering::format::{CATALOG_KEY, Catalog, Manifest, PartitionPrefix, Writer};
use crate::types::{LeaderEpoch, ProducerId};
use crate::util::collections::SortedMap;

/// More producer ids than a log can have assigned since it last wrote the catalog.
const SKIPPED_PRODUCER_IDS: i64 = 1 << 40;
/// More leader epochs than a partition can have had since the last upload. A consumer that has seen one of those
/// detects the loss of its records only if the epoch is not used again (KIP-320).
const SKIPPED_LEADER_EPOCHS: i32 = 100_000;
/// The limit for repeating a step because another log has changed an object.
const MAX_ATTEMPTS: usize = 20;

/// The bucket from which a log is restored.
pub(super) struct Source<'a> {
    pub(super) bucket: Bucket,
    pub(super) scheduler: &'a Scheduler,
}

/// What the new log starts from.
pub(super) struct Contents {
    /// Its producer id and its leader epoch are the first ones of the new log.
    pub(super) catalog: Catalog,
    /// The manifest of every tiered partition. One that does not exist yet is empty.
    pub(super) manifests: SortedMap<PartitionPrefix, Arc<Manifest>>,
}

impl Source<'_> {
    /// Reads the bucket without changing it.
    pub(super) fn read(&self) -> Result<Contents> {
        self.read_manifests(self.read_catalog()?.value)
    }

    /// Fences the old log, and returns the manifests as they were claimed.
    pub(super) fn take_over(&self) -> Result<Contents> {
        let Contents { catalog, manifests } = self.raise_generation()?;
        let id = self.scheduler.env().next_seed();
        let writer = Writer { generation: catalog.generation, leader_epoch: LeaderEpoch(0), id };
        let checked: Vec<_> = manifests.into_iter().collect();
        let claimed = try_in_parallel(self.scheduler, &checked, |(prefix, manifest)| {
            Ok((*prefix, self.claim(*prefix, manifest, writer)?))
        })?;
        Ok(Contents { catalog, manifests: claimed.into_iter().collect() })
    }

    /// Calls `consume` with the end of `manifest`. Starts over with a newer manifest if the old log has deleted an
    /// object meanwhile. Returns the manifest that was used.
    pub(super) fn with_restart_point(
        &self,
        prefix: PartitionPrefix,
        mut manifest: Arc<Manifest>,
        consume: &dyn Fn(&RestartPoint) -> Result<()>,
    ) -> Result<Arc<Manifest>> {
        for _ in 0..MAX_ATTEMPTS {
            let result = match self.bucket.restart_point(prefix, Arc::clone(&manifest)) {
                Ok(point) => consume(&point),
                Err(error) => Err(error),
            };
            let missing = match result {
                Ok(()) => return Ok(manifest),
                Err(error @ Error::Tier { problem: TierProblem::Missing, .. }) => error,
                Err(error) => return Err(error),
            };
            match self.bucket.manifest(prefix)? {
                Some(current) if current.value.sequence > manifest.sequence => manifest = Arc::new(current.value),
                _ => return Err(missing),
            }
        }
        Err(self.keeps_changing(&prefix.manifest_key()))
    }

    fn read_catalog(&self) -> Result<Stored<Catalog>> {
        let Some(catalog) = self.bucket.catalog()? else {
            let detail = "there is no log to restore (a wrong bucket looks empty)";
            return Err(self.bucket.error(CATALOG_KEY, TierProblem::Missing, detail));
        };
        check_topics(&self.bucket, &catalog.value)?;
        Ok(catalog)
    }

    fn read_manifests(&self, mut catalog: Catalog) -> Result<Contents> {
        let mut prefixes = Vec::new();
        for topic in &catalog.topics {
            let Some(tier) = topic.tier else { continue };
            for partition in 0..topic.config.partitions {
                prefixes.push(PartitionPrefix { tier, partition });
            }
        }
        let stored = try_in_parallel(self.scheduler, &prefixes, |prefix| self.read_manifest(*prefix))?;

        let mut manifests = SortedMap::new();
        let mut highest_epoch = catalog.first_leader_epoch;
        for (prefix, stored) in prefixes.into_iter().zip(stored) {
            let manifest = stored.map(|stored| stored.value).unwrap_or_default();
            highest_epoch = highest_epoch.max(manifest.writer.leader_epoch);
            if let Some((epoch, _)) = manifest.epochs.last() {
                highest_epoch = highest_epoch.max(*epoch);
            }
            manifests.insert(prefix, Arc::new(manifest));
        }

        let exhausted =
            || self.bucket.error(CATALOG_KEY, TierProblem::Corrupt, "no leader epochs or producer ids are left");
        let epoch = highest_epoch.0.checked_add(SKIPPED_LEADER_EPOCHS).ok_or_else(exhausted)?;
        let producer_id = catalog.next_producer_id.0.checked_add(SKIPPED_PRODUCER_IDS).ok_or_else(exhausted)?;
        catalog.first_leader_epoch = LeaderEpoch(epoch);
        catalog.next_producer_id = ProducerId(producer_id);
        Ok(Contents { catalog, manifests })
    }

    /// Returns `None` only if the partition has never uploaded anything. Its objects would otherwise be swept.
    fn read_manifest(&self, prefix: PartitionPrefix) -> Result<Option<Stored<Manifest>>> {
        if let Some(stored) = self.bucket.manifest(prefix)? {
            return Ok(Some(stored));
        }
        if self.bucket.list(&prefix.to_string(), None)?.is_empty() {
            return Ok(None);
        }
        // A leader creates the manifest before any other object, and may have just done so.
        if let Some(stored) = self.bucket.manifest(prefix)? {
            return Ok(Some(stored));
        }
        let detail = "the partition has objects, but its manifest does not exist";
        Err(self.bucket.error(&prefix.manifest_key(), TierProblem::Missing, detail))
    }

    /// Checks that the restore can succeed, and then writes the catalog of the next generation.
    fn raise_generation(&self) -> Result<Contents> {
        let env = self.scheduler.env();
        for _ in 0..MAX_ATTEMPTS {
            let stored = self.read_catalog()?;
            let mut contents = self.read_manifests(stored.value.clone())?;
            let manifests: Vec<_> = contents.manifests.iter().collect();
            try_in_parallel(self.scheduler, &manifests, |&(prefix, manifest)| {
                self.with_restart_point(*prefix, Arc::clone(manifest), &|_| Ok(()))
            })?;
            self.bucket.probe_conditions(env.next_seed())?;

            let catalog = &mut contents.catalog;
            // The manifests can be ahead of a catalog that was recovered from an earlier version.
            for manifest in contents.manifests.values() {
                catalog.generation = catalog.generation.max(manifest.writer.generation);
            }
            catalog.generation += 1;
            catalog.metadata_version = 0;
            catalog.write_id = env.next_seed();
            let replacement = self.bucket.replace(CATALOG_KEY, &*catalog, Some(&stored.version))?;
            if let Replacement::Written(_) = replacement {
                return Ok(contents);
            }
        }
        Err(self.keeps_changing(CATALOG_KEY))
    }

    /// Claims or creates a manifest. `checked` is the version that was read before the generation was raised.
    fn claim(&self, prefix: PartitionPrefix, checked: &Manifest, writer: Writer) -> Result<Arc<Manifest>> {
        let key = prefix.manifest_key();
        let mut current = self.bucket.manifest(prefix)?;
        for _ in 0..MAX_ATTEMPTS {
            let (manifest, version) = match current {
                Some(stored) => (stored.value, Some(stored.version)),
                None => (Manifest::default(), None),
            };
            if manifest.sequence < checked.sequence {
                return Err(self.bucket.error(
                    &key,
                    TierProblem::Missing,
                    "the manifest was removed during the restore",
                ));
            }
            if writer.is_fenced_by(manifest.writer) {
                return Err(self.bucket.error(&key, TierProblem::Fenced, "a later restore has taken over"));
            }
            let claimed = manifest.claimed_by(writer);
            match self.bucket.replace(&key, &claimed, version.as_ref())? {
                Replacement::Written(_) => return Ok(Arc::new(claimed)),
                Replacement::Conflict(newer) => current = newer,
            }
        }
        Err(self.keeps_changing(&key))
    }

    fn keeps_changing(&self, key: &str) -> Error {
        self.bucket.error(key, TierProblem::Unavailable, "a running log changes the object too often")
    }
}
