//! A node's connection to its object store.

use std::sync::Arc;

use crate::config::TieringConfig;
use crate::error::{Error, Result};
use crate::log::runtime::environment::Environment;
use crate::log::runtime::executor::Executor;
use crate::log::runtime::request_pool::RequestPool;
use crate::log::runtime::scheduler::Scheduler;
use crate::tiering::bucket::{Bucket, StoreBackoff};
use crate::tiering::store::ObjectStore;

/// The options of a node that concern tiered storage.
#[derive(Clone, Debug, Default)]
pub(crate) struct TierOptions {
    pub(crate) store: Option<Arc<dyn ObjectStore>>,
    pub(crate) config: TieringConfig,
}

/// Lets the executor's tasks use the bucket without blocking.
pub(crate) struct Remote {
    pub(crate) scheduler: Arc<Scheduler>,
    pub(crate) bucket: Bucket,
    pub(crate) config: TieringConfig,
    /// Runs the small requests, so that they do not queue behind uploads or downloads.
    pool: Arc<RequestPool>,
}

impl Remote {
    /// Returns `None` if the node has no object store. Sends no request.
    pub(crate) fn new(scheduler: &Arc<Scheduler>, options: &TierOptions) -> Option<Arc<Self>> {
        let bucket = Bucket::new(options.store.clone()?);
        let pool = RequestPool::new(scheduler, "taffrail-tier", options.config.copier_threads);
        Some(Arc::new(Self { scheduler: Arc::clone(scheduler), bucket, config: options.config, pool }))
    }

    pub(crate) fn env(&self) -> &Environment {
        self.scheduler.env()
    }

    pub(crate) fn executor(&self) -> &Arc<Executor> {
        self.scheduler.executor()
    }

    /// Makes one attempt at small requests, on another thread.
    ///
    /// `requests` can outlive the log. It must therefore not decide what to write from what it has just read, because
    /// a later run of the same node may be using the bucket by then.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        requests: impl FnOnce(&Bucket) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let bucket = self.bucket.clone();
        self.pool.call(move || requests(&bucket)).await
    }

    /// Adds `error` to the background errors, and waits until the next attempt. `action` completes "failed to".
    pub(crate) async fn back_off(&self, action: &str, error: &Error, backoff: &mut StoreBackoff) {
        self.env().background_errors().report(action, error);
        self.executor().sleep(backoff.next_delay(self.env().next_seed())).await;
    }
}
