//! The controller's work on the bucket: it keeps the catalog up to date, and empties the deleted tiers.
//!
//! Every write is conditional on a version that was just read and checked, and never lowers the catalog's metadata
//! version. A stale controller or a late request can therefore only make the active controller read again.

mod sweeper;
mod writer;

use std::sync::Arc;

use super::catalog_check;
use super::catalog_gate::CatalogGate;
use crate::error::{Error, Result};
use crate::log::metadata::cache::MetadataCache;
use crate::log::metadata::controller_client::{ControllerClient, ControllerMode};
use crate::log::metadata::state_machine::{Command, MetadataImage, Reply};
use crate::log::runtime::executor::{BoxFuture, Executor, race};
use crate::tiering::bucket::{Replacement, StoreBackoff, Stored};
use crate::tiering::format::{CATALOG_KEY, Catalog};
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
    let client = CatalogClient { gate, controller };
    let sweeper = sweeper::SweepTrigger::default();
    race(Box::pin(writer::run(client, &sweeper)), Box::pin(sweeper::run(client, &sweeper))).await;
}

/// Starts [`run`] for a standalone log.
pub(crate) fn start_standalone(gate: &Arc<CatalogGate>, client: &Arc<ControllerClient>, metadata: &Arc<MetadataCache>) {
    let executor = gate.remote.executor();
    let controller =
        Standalone { executor: Arc::clone(executor), client: Arc::clone(client), metadata: Arc::clone(metadata) };
    let gate = Arc::clone(gate);
    executor.spawn_detached(Box::pin(async move { run(&gate, &controller).await }));
}

/// The requests that the writer and the sweeper have in common.
#[derive(Clone, Copy)]
struct CatalogClient<'a> {
    gate: &'a CatalogGate,
    controller: &'a dyn CatalogController,
}

impl CatalogClient<'_> {
    /// Reads the catalog and checks it against the metadata. Returns `None` if it was never written.
    async fn load(self) -> Result<Option<Stored<Catalog>>> {
        let remote = &self.gate.remote;
        let stored = catalog_check::load(remote, &self.controller.image()).await?;
        if let Some(stored) = &stored {
            catalog_check::check_not_ahead(&remote.bucket, &stored.value, &self.controller.image())?;
        }
        Ok(stored)
    }

    /// Replaces the version `expected`. Returns `false` if the catalog has changed since.
    async fn replace(self, mut catalog: Catalog, expected: Option<ObjectVersion>) -> Result<bool> {
        let remote = &self.gate.remote;
        self.gate.probe().await?;
        catalog.write_id = remote.env().next_seed();
        let outcome = remote.call(move |bucket| bucket.replace(CATALOG_KEY, &catalog, expected.as_ref())).await;
        if let Err(error) = &outcome {
            self.gate.record_write_failure(error);
        }
        Ok(matches!(outcome?, Replacement::Written(_)))
    }

    /// Waits until the next attempt. Reports `error`, unless it may only mean that this controller was replaced.
    async fn back_off(self, action: &str, error: &Error, backoff: &mut StoreBackoff) {
        let remote = &self.gate.remote;
        if self.controller.is_active().await {
            remote.back_off(action, error, backoff).await;
        } else {
            remote.executor().sleep(backoff.next_delay(remote.env().next_seed())).await;
        }
    }
}

struct Standalone {
    executor: Arc<Executor>,
    client: Arc<ControllerClient>,
    metadata: Arc<MetadataCache>,
}

impl CatalogController for Standalone {
    fn image(&self) -> sync::Arc<MetadataImage> {
        self.metadata.image()
    }

    fn changed(&self) -> &Notify {
        self.metadata.changed()
    }

    fn execute(&self, command: Command) -> BoxFuture<'_, Result<Reply>> {
        let client = Arc::clone(&self.client);
        Box::pin(self.executor.run_blocking(move || {
            let ControllerMode::Standalone(controller) = client.mode() else {
                return Err(Error::Internal { reason: "the log is not standalone" });
            };
            // Maintenance reports and retries the partitions that could not be updated.
            let (reply, _) = controller.lock()?.execute(command);
            reply
        }))
    }

    fn is_active(&self) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(true))
    }
}
