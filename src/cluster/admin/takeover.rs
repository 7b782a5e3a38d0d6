//! Gives the bucket of a tiered cluster to the new cluster that is built from its survivors, after it has lost its
//! majority.
//!
//! The *catalog* is the object that lists the bucket's topics. Its *owner epoch* counts the takeovers of the bucket.
//! Each partition has a *manifest*, the list of its uploads. Before a leader uploads, it must *claim* the manifest by
//! recording itself there as the writer.
//!
//! Raising the catalog's owner epoch keeps the former cluster from claiming any manifest. The new leaders claim the
//! manifests with that owner epoch, which ends the uploads of former leaders that are still running.

use crate::directory::tier::remote::TierOptions;
use crate::error::{Error, Result, TierProblem};
use crate::metadata::state_machine::MetadataImage;
use crate::tiering::bucket::{Bucket, Replacement, Stored};
use crate::tiering::format::{CATALOG_KEY, Catalog};

/// The catalog of the next owner epoch, and the version that it replaces.
pub(super) struct Takeover {
    bucket: Bucket,
    pub(super) catalog: Stored<Catalog>,
}

impl Takeover {
    /// Reads the catalog. Returns `None` if the cluster has never written one.
    pub(super) fn plan(image: &MetadataImage, options: &TierOptions, recovery_id: u64) -> Result<Option<Self>> {
        let Some(identity) = image.bucket() else { return Ok(None) };
        let Some(store) = options.store.clone() else {
            let reason = "the cluster uses tiered storage, so its recovery needs the object store".to_owned();
            return Err(Error::InvalidConfig { setting: "object_store", reason });
        };
        let bucket = Bucket::new(store).retrying();
        let fail = |problem, detail| Err(bucket.raise(CATALOG_KEY, problem, detail));
        let Some(mut catalog) = bucket.catalog()? else {
            if identity.is_published {
                return fail(TierProblem::Missing, "this log has written the object, but it does not exist");
            }
            return Ok(None);
        };
        let value = &mut catalog.value;
        if value.log_id != identity.log_id {
            return fail(TierProblem::OtherLog, "the object belongs to another log");
        }
        // An interrupted attempt of this recovery may have raised the owner epoch already. All its attempts write the
        // same `recovery_id`.
        let is_from_earlier_attempt = value.write_id == recovery_id;
        if value.owner_epoch > identity.owner_epoch && !is_from_earlier_attempt {
            return fail(TierProblem::Fenced, "a restore or another recovery has taken over the bucket");
        }
        if value.owner_epoch < identity.owner_epoch {
            return fail(TierProblem::Diverged, "the object is older than the restore that created this log");
        }
        value.owner_epoch = value.owner_epoch.saturating_add(1);
        value.write_id = recovery_id;
        Ok(Some(Self { bucket, catalog }))
    }

    pub(super) fn apply(&self) -> Result<()> {
        match self.bucket.replace(CATALOG_KEY, &self.catalog.value, Some(&self.catalog.version))? {
            Replacement::Written(_) => Ok(()),
            Replacement::Conflict(_) => {
                let detail = "the object changed during the recovery, so the former cluster may still be running";
                Err(self.bucket.raise(CATALOG_KEY, TierProblem::Diverged, detail))
            }
        }
    }
}
