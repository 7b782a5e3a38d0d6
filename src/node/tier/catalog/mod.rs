//! The controller's work on the bucket: it keeps the catalog up to date, and empties the deleted tiers.
//!
//! The *catalog* is the object that lists the log's topics. A *tier* is the set of objects that one topic has uploaded,
//! whose keys start with the tier's id.
//!
//! Every write is conditional on a version that was just read and checked, and never lowers the catalog's metadata
//! version. A stale controller or a late request can therefore only make the active controller read again.

#[cfg(feature = "cluster")]
pub(crate) mod retirement;
mod sweeper;
mod writer;

use std::sync::Arc;

pub(super) use self::writer::check_last_writer;
use crate::clock::MonotonicTime;
use crate::controller::client::{ControllerClient, ControllerMode};
use crate::directory::tier::catalog_gate::CatalogGate;
use crate::directory::tier::trigger::Trigger;
use crate::directory::tier::trust::write_marks;
use crate::error::{Error, Result, TierProblem};
use crate::metadata::state_machine::{BucketIdentity, Command, MetadataImage, Reply};
use crate::runtime::executor::{BoxFuture, race};
use crate::tiering::bucket::{Bucket, Found, Replacement, Stored};
use crate::tiering::format::{CATALOG_KEY, Catalog};
use crate::tiering::retries::{RETRY_TIME, StoreBackoff};
use crate::tiering::store::ObjectVersion;
use crate::util::sync::{self, Notify};

/// The controller of a standalone log, or the active controller of a cluster.
pub(crate) trait CatalogController: Sync {
    /// Returns the latest committed metadata.
    fn image(&self) -> sync::Arc<MetadataImage>;

    /// Fires when there is a new image.
    fn changed(&self) -> &Notify;

    /// Returns once the image reflects the command.
    fn execute(&self, command: Command) -> BoxFuture<'_, Result<Reply>>;

    /// Returns `true` if no other controller had been elected when the call started.
    fn is_active(&self) -> BoxFuture<'_, bool>;
}

/// Maintains the catalog until the future is dropped.
pub(crate) async fn run(gate: &CatalogGate, controller: &dyn CatalogController) {
    let client = CatalogClient { gate, controller, bucket: &gate.remote.bucket };
    let sweeper = Trigger::default();
    race(Box::pin(writer::run(client, &sweeper)), Box::pin(sweeper::run(client, &sweeper))).await;
}

/// Starts [`run`] for a standalone log.
pub(super) fn start_standalone(controller: ControllerLink) {
    let gate = Arc::clone(&controller.gate);
    gate.add_own_version(controller.image().catalog_version());
    gate.remote.executor().spawn_detached(Box::pin(async move { run(&controller.gate, &controller).await }));
}

/// Replaces a missing, corrupt or outdated catalog with one that describes `image`. Any node can do so.
pub(super) async fn rewrite(
    controller: &ControllerLink,
    image: &MetadataImage,
    identity: BucketIdentity,
    found: Found<Catalog>,
) -> Result<()> {
    let remote = &controller.gate.remote;
    let client = CatalogClient { gate: &controller.gate, controller, bucket: &remote.waiting_bucket };
    let catalog = writer::describe(remote, image, identity, found.value).await?;
    let replacement = client.replace(catalog, found.version).await?;
    if let Replacement::Conflict(_) = replacement {
        // The controller or another node may have been faster.
        controller.gate.load(image).await?;
    }
    Ok(())
}

/// The requests that the writer and the sweeper have in common.
#[derive(Clone, Copy)]
struct CatalogClient<'a> {
    gate: &'a CatalogGate,
    controller: &'a dyn CatalogController,
    /// The bucket through which the catalog is written.
    bucket: &'a Bucket,
}

impl CatalogClient<'_> {
    /// Reads the catalog and checks it against the metadata. Returns `None` if it was never written.
    async fn load(self) -> Result<Option<Stored<Catalog>>> {
        let stored = self.gate.load(&self.controller.image()).await?;
        // The catalog is newer than any that this log is known to have written. Either a later controller wrote it, or
        // another copy of the log did.
        if let Some(stored) = &stored
            && stored.value.metadata_version > self.gate.own_version(&self.controller.image())
        {
            let is_active = self.controller.is_active().await;
            if !is_active {
                let detail = "a later controller has written the object";
                return Err(self.gate.remote.bucket.raise(CATALOG_KEY, TierProblem::Unavailable, detail));
            }
            self.gate.check_not_ahead(&stored.value, &self.controller.image())?;
        }
        self.gate.remote.check_no_conflict()?;
        Ok(stored)
    }

    /// Replaces the version `expected`, unless the catalog has changed since.
    async fn replace(self, mut catalog: Catalog, expected: Option<ObjectVersion>) -> Result<Replacement<Catalog>> {
        let remote = &self.gate.remote;
        self.gate.probe().await?;
        // Record the version before writing it, so that this log recognizes the catalog as its own even if the reply is
        // lost. A cluster records it in the metadata too, for the next controller.
        self.gate.add_own_version(catalog.metadata_version);
        let image = self.controller.image();
        if image.is_cluster() && !is_version_recorded(&image, catalog.metadata_version) {
            self.controller.execute(write_marks::raise(&image, CATALOG_KEY, catalog.metadata_version)).await?;
        }
        catalog.write_id = remote.env().next_seed();
        let write = move |bucket: &Bucket| bucket.replace(CATALOG_KEY, &catalog, expected.as_ref());
        let outcome = remote.call_with(self.bucket, write).await;
        if let Err(error) = &outcome {
            self.gate.record_write_failure(error);
        }
        outcome
    }

    /// Waits until the next attempt. Reports `error`, unless it may only mean that this controller was replaced.
    async fn back_off(self, action: &str, error: &Error, backoff: &mut StoreBackoff) {
        let remote = &self.gate.remote;
        if self.controller.is_active().await {
            remote.back_off(action, /* partition */ None, error, backoff).await;
        } else {
            remote.executor().sleep(backoff.next_delay(remote.env().next_seed())).await;
        }
    }
}

/// Returns whether the metadata records that this log may have written the catalog at `version` or a later one.
fn is_version_recorded(image: &MetadataImage, version: u64) -> bool {
    write_marks::get(image, CATALOG_KEY).is_some_and(|recorded| recorded >= version)
}

/// Any node's connection to the controller.
#[derive(Clone)]
pub(crate) struct ControllerLink {
    pub(super) gate: Arc<CatalogGate>,
    pub(super) client: Arc<ControllerClient>,
}

impl ControllerLink {
    /// Returns an image with everything that was committed before the call.
    pub(super) async fn latest_image(&self) -> Result<sync::Arc<MetadataImage>> {
        self.client.try_sync_metadata(self.deadline()).await?;
        Ok(self.image())
    }

    /// Stores in the metadata this node's changes to the *conflicts*, the notes that an object contradicts this log.
    pub(super) async fn save_conflicts(&self) -> Result<()> {
        let conflicts = &self.gate.remote.conflicts;
        let changes = conflicts.unsaved_changes();
        if !changes.is_empty() {
            self.execute(Command::ChangeSettings { changes: changes.clone() }).await?;
            conflicts.mark_saved(&changes);
        }
        Ok(())
    }

    fn deadline(&self) -> MonotonicTime {
        self.gate.remote.executor().now().after(RETRY_TIME)
    }
}

impl CatalogController for ControllerLink {
    fn image(&self) -> sync::Arc<MetadataImage> {
        self.gate.metadata.image()
    }

    fn changed(&self) -> &Notify {
        self.gate.changed()
    }

    fn execute(&self, command: Command) -> BoxFuture<'_, Result<Reply>> {
        if let Some(member) = self.client.cluster() {
            return member.execute(command, self.deadline());
        }
        let client = Arc::clone(&self.client);
        Box::pin(self.gate.remote.executor().run_blocking(move || {
            let ControllerMode::Standalone(controller) = client.mode() else {
                return Err(Error::Internal { reason: "the log is not standalone" });
            };
            // Maintenance reports and retries the partitions that could not be updated.
            let (reply, _) = controller.lock()?.execute(command);
            reply
        }))
    }

    fn is_active(&self) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(self.client.cluster().is_none()))
    }
}
