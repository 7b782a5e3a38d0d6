//! Makes a leader the only writer of a *manifest*, the object that lists a partition's uploaded records.
//!
//! The leader *claims* the manifest by incrementing a counter in it. Every write of a manifest is conditional on the
//! version that the writer last saw, so the previous leader's next write fails. The *catalog*, the bucket's list of
//! topics, must list the partition first.

use std::sync::Arc;

use crate::directory::tier::catalog_gate::{self, Authorization, CatalogGate};
use crate::directory::tier::trust::write_marks;
use crate::error::{Error, Result, TierProblem};
use crate::tiering::ObjectVersion;
use crate::tiering::bucket::{Bucket, Replacement, Stored};
use crate::tiering::format::{Manifest, PartitionPrefix, Writer};
use crate::tiering::manifest_reader::manifest_gone;
use crate::types::LeaderEpoch;

/// A manifest that a leader has read, and is entitled to claim.
pub(crate) struct Claimable {
    prefix: PartitionPrefix,
    writer: Writer,
    pub(crate) manifest: Arc<Manifest>,
    /// `None` if the partition has no manifest yet.
    pub(crate) version: Option<ObjectVersion>,
}

impl Claimable {
    /// Waits until the catalog lists the partition, and reads its manifest. Fails if a later leader has claimed it.
    pub(crate) async fn read(gate: &CatalogGate, prefix: PartitionPrefix, leader_epoch: LeaderEpoch) -> Result<Self> {
        let owner_epoch = loop {
            let changed = gate.next_change();
            match gate.authorize(prefix, catalog_gate::MAX_AGE).await? {
                Authorization::Granted { owner_epoch } => break owner_epoch,
                Authorization::Pending => changed.await,
            }
        };
        let remote = &gate.remote;
        let writer = Writer { owner_epoch, leader_epoch, id: remote.env().next_seed() };
        let read = move |bucket: &Bucket| bucket.manifest_unless_new(prefix, || manifest_gone(bucket, prefix));
        let Some(stored) = remote.call(read).await? else {
            return Ok(Self { prefix, writer, manifest: Arc::default(), version: None });
        };
        if writer.is_fenced_by(stored.value.writer) {
            return Err(fenced(&remote.bucket, prefix, writer, stored.value.writer));
        }
        let key = prefix.manifest_key();
        // If `Log::attach_store` has given up lost records, the metadata has the claim number of the manifest that it
        // wrote. A manifest with a lower number predates that loss.
        let claim_of_last_loss = write_marks::get(&gate.metadata.image(), &key);
        if claim_of_last_loss.is_some_and(|claim| stored.value.claim < claim) {
            let detail = "the manifest may list records that this log has given up since (attaching deletes them)";
            return Err(remote.bucket.raise(&key, TierProblem::Diverged, detail));
        }
        Ok(Self { prefix, writer, manifest: Arc::new(stored.value), version: Some(stored.version) })
    }

    /// Claims the manifest. Returns `None` if it has changed since it was read, or if the catalog no longer permits it.
    ///
    /// After an error, start over. If the write has taken effect, the next claim supersedes it.
    pub(crate) async fn claim(self, gate: &CatalogGate) -> Result<Option<Stored<Manifest>>> {
        gate.wait_until_writable().await?;
        let claimed = self.manifest.claimed_by(self.writer);
        let remote = &gate.remote;
        let replacement = remote.replace_manifest(&remote.bucket, self.prefix, claimed.clone(), self.version).await?;
        let Replacement::Written(version) = replacement else { return Ok(None) };
        // Check the catalog again. If the topic's objects were all deleted in the meantime, this write has merely
        // created a new manifest. The leader must not upload records there, and then remove them from its disk.
        match gate.authorize_again(self.prefix).await? {
            Authorization::Granted { .. } => Ok(Some(Stored { value: claimed, version })),
            Authorization::Pending => Ok(None),
        }
    }
}

/// Returns the error of `writer` after it has lost a manifest to `successor`.
pub(crate) fn fenced(bucket: &Bucket, prefix: PartitionPrefix, writer: Writer, successor: Writer) -> Error {
    let claimant = if successor.owner_epoch > writer.owner_epoch {
        format!("the restored log of owner epoch {}", successor.owner_epoch)
    } else if successor.leader_epoch > writer.leader_epoch {
        format!("the leader of epoch {}", successor.leader_epoch)
    } else {
        "a copy of this log".to_owned()
    };
    bucket.raise(&prefix.manifest_key(), TierProblem::Fenced, format!("{claimant} has claimed the manifest"))
}
