//! Checks that the bucket is this log's before a leader writes to it.
//!
//! The *catalog* is the object that names the bucket's owner and lists its topics. A leader may write a partition's
//! objects once all of these hold:
//!
//! - The catalog has this log's id and *owner epoch*, which increases whenever a restored log takes over the bucket.
//! - The catalog lists the partition, and the metadata records that the catalog exists.
//! - The *startup barrier* is open: since this node started, the log has been compared with the bucket. Each leader
//!   takes part by comparing its log with its *manifest*, the object that lists the partition's uploads.
//! - No *conflict* of the whole log is known. A conflict is an object which shows that the log may be an old or second
//!   copy.
//! - The store has passed the *probe*, a test that it honours the conditions of conditional writes.
//!
//! [`CatalogGate::authorize`] checks the first two conditions, and [`CatalogGate::wait_until_writable`] checks the
//! other three. A leader calls both before it claims a manifest.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::catalog_check;
use super::remote::Remote;
use super::shared_request::SharedRequest;
use super::trust::conflicts::Scope;
use super::trust::startup_barrier::{BarrierState, StartupBarrier};
use super::trust::write_marks;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result, TierProblem};
use crate::metadata::cache::MetadataCache;
use crate::metadata::state_machine::{MetadataImage, TopicImage};
use crate::runtime::executor::BoxFuture;
use crate::tiering::bucket::{Stored, is_fault};
use crate::tiering::format::{CATALOG_KEY, Catalog, PartitionPrefix};
use crate::util::sync::{Mutex, Notify};

/// The time for which a response or an error serves further callers.
pub(crate) const MAX_AGE: Duration = Duration::from_millis(500);

/// Reads the catalog and probes the store, once for all partitions of the node.
pub(crate) struct CatalogGate {
    pub(crate) remote: Arc<Remote>,
    pub(crate) metadata: Arc<MetadataCache>,
    pub(crate) leaders: OnceLock<Box<dyn Leaders>>,
    /// The time at which the store first answered a request for the catalog.
    pub(crate) first_answer: OnceLock<MonotonicTime>,
    pub(crate) startup: StartupBarrier,
    reads: SharedRequest<CatalogRead>,
    /// Counts the calls to [`Self::invalidate`].
    invalidations: AtomicU64,
    /// The highest metadata version that a standalone log may have written to the catalog.
    ///
    /// The version of the current image cannot replace this. Suppose that this directory is an old copy at version 5,
    /// and the original has written a catalog with version 7. Once changes to the topics have brought the image to
    /// version 8, that catalog would no longer look newer than the image.
    own_version: AtomicU64,
    probes: SharedRequest<Result<()>>,
    has_passed_probe: AtomicBool,
    write_failure: Mutex<Option<(MonotonicTime, Error)>>,
}

/// The leaders of the partitions, on whichever nodes they are.
pub(crate) trait Leaders: Send + Sync {
    /// Returns the least progress among the leaders of `partitions`.
    fn progress<'a>(&'a self, partitions: &'a [(&'a TopicImage, u32)]) -> BoxFuture<'a, LeaderProgress>;
}

/// How far a leader is with comparing its log with its manifest, from the least progress to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeaderProgress {
    Pending,
    /// No replica leads yet, and the partition has had an unclean election or an acknowledged loss. The elected replica
    /// may lack uploaded records, and must then take over the manifest and make its log match before it leads. It may
    /// not have read the manifest yet.
    MayAdopt,
    Compared,
}

/// Whether the catalog permits this node to write a partition's objects.
pub(crate) enum Authorization {
    Granted {
        owner_epoch: u64,
    },
    /// The catalog does not list the partition yet, or is newer than this node's metadata. Try again later.
    Pending,
}

#[derive(Clone)]
struct CatalogRead {
    /// The number of invalidations before the request.
    invalidations: u64,
    result: Result<Option<Arc<Catalog>>>,
}

impl CatalogGate {
    pub(crate) fn new(remote: Arc<Remote>, metadata: Arc<MetadataCache>) -> Self {
        Self {
            remote,
            metadata,
            leaders: OnceLock::new(),
            first_answer: OnceLock::new(),
            startup: StartupBarrier::default(),
            reads: SharedRequest::new(),
            invalidations: AtomicU64::new(0),
            own_version: AtomicU64::new(0),
            probes: SharedRequest::new(),
            has_passed_probe: AtomicBool::new(false),
            write_failure: Mutex::default(),
        }
    }

    /// Makes one attempt to find out whether the catalog permits writes under `prefix`. May reuse a read of the catalog
    /// that is up to `max_age` old. Before its first write, the caller must also call [`Self::wait_until_writable`].
    ///
    /// Fails if the log does not own the bucket, the catalog is gone or has another log id or a later owner epoch, or
    /// the store ignores the conditions of writes.
    pub(crate) async fn authorize(&self, prefix: PartitionPrefix, max_age: Duration) -> Result<Authorization> {
        let Some(catalog) = self.published_catalog(max_age).await? else { return Ok(Authorization::Pending) };
        let is_ahead = catalog.metadata_version > self.metadata.image().catalog_version();
        if is_ahead {
            // Either this node's metadata lags, or the controller is about to find a conflict.
            self.remote.check_no_conflict()?;
            return Ok(Authorization::Pending);
        }
        if !lists(&catalog, prefix) {
            return Ok(Authorization::Pending);
        }
        Ok(Authorization::Granted { owner_epoch: catalog.owner_epoch })
    }

    /// Like [`Self::authorize`], with a read that begins after this call.
    pub(crate) async fn authorize_again(&self, prefix: PartitionPrefix) -> Result<Authorization> {
        self.reads.wait_for_running().await;
        self.authorize(prefix, Duration::ZERO).await
    }

    /// Waits until the log has been compared with the bucket since this node started. Fails if the log may be an
    /// old copy, or the store fails the probe.
    pub(crate) async fn wait_until_writable(&self) -> Result<()> {
        // Wake the task that compares the log with the bucket.
        self.startup.progress.fire();
        let outcome = || {
            if let Err(conflict) = self.remote.check_no_conflict() {
                return Some(Err(conflict));
            }
            match self.startup.state() {
                BarrierState::Comparing => None,
                BarrierState::Failed(error) => Some(Err(error)),
                BarrierState::Open => Some(Ok(())),
            }
        };
        self.changed().until(outcome).await?;
        self.probe().await
    }

    pub(crate) fn set_startup_state(&self, state: BarrierState) {
        self.startup.set_state(state);
        self.changed().notify();
    }

    pub(crate) async fn leader_progress(&self, partitions: &[(&TopicImage, u32)]) -> LeaderProgress {
        let Some(leaders) = self.leaders.get() else { return LeaderProgress::Pending };
        leaders.progress(partitions).await
    }

    /// Fails unless the bucket is still this log's, and the catalog still lists a partition that was authorized before.
    ///
    /// Also succeeds in two cases in which the partition's absence is no sign of an outdated catalog. Either this
    /// node's metadata does not record yet that the catalog exists, or the catalog lists the topic's tier as deleted.
    pub(crate) async fn check_listed(&self, prefix: PartitionPrefix, max_age: Duration) -> Result<()> {
        self.remote.check_no_conflict()?;
        let Some(catalog) = self.published_catalog(max_age).await? else { return Ok(()) };
        let is_deleted = catalog.deleted.iter().any(|deleted| deleted.id == prefix.tier);
        if is_deleted || lists(&catalog, prefix) {
            return Ok(());
        }
        let detail = "the object is an earlier version, which lacks uploaded partitions";
        Err(self.remote.bucket.raise(CATALOG_KEY, TierProblem::Missing, detail))
    }

    /// Records that this log may have written a catalog with this metadata version.
    pub(crate) fn add_own_version(&self, version: u64) {
        self.own_version.fetch_max(version, Ordering::AcqRel);
    }

    /// Returns the highest metadata version that this log may have written to the catalog.
    pub(crate) fn own_version(&self, image: &MetadataImage) -> u64 {
        if !image.is_cluster() {
            return self.own_version.load(Ordering::Acquire);
        }
        // A cluster records each version in its metadata before it writes that version of the catalog.
        write_marks::get(image, CATALOG_KEY).unwrap_or_else(|| image.catalog_version())
    }

    /// Records a conflict and fails if another copy of the log has written `catalog`. `latest` must have everything
    /// that was committed when the catalog was read.
    pub(crate) fn check_not_ahead(&self, catalog: &Catalog, latest: &MetadataImage) -> Result<()> {
        if catalog.metadata_version <= self.own_version(latest) {
            return Ok(());
        }
        self.remote.conflicts.add(CATALOG_KEY, Scope::Log);
        let detail = "the object is newer than this log's metadata";
        Err(self.remote.bucket.raise(CATALOG_KEY, TierProblem::Diverged, detail))
    }

    /// Returns whether the catalog describes the topics and settings that this node knows now, and every topic that
    /// needs a tier id has one. Makes one attempt, and fails like [`Self::authorize`].
    pub(crate) async fn is_current(&self) -> Result<bool> {
        let image = self.metadata.image();
        if !image.topics_without_tier().is_empty() {
            return Ok(false);
        }
        if image.bucket().is_none() {
            return Ok(true);
        }
        let catalog = self.published_catalog(Duration::ZERO).await?;
        self.remote.check_no_conflict()?;
        if catalog.is_some_and(|catalog| catalog.metadata_version >= image.catalog_version()) {
            return Ok(true);
        }
        // The cause of an older failure may have been fixed already.
        match &*self.write_failure.lock() {
            Some((time, error)) if self.remote.executor().now().since(*time) < MAX_AGE => Err(error.clone()),
            _ => Ok(false),
        }
    }

    /// Lets [`Self::is_current`] report why this node could not write the catalog.
    pub(crate) fn record_write_failure(&self, error: &Error) {
        let now = self.remote.executor().now();
        *self.write_failure.lock() = Some((now, error.clone()));
        self.invalidate();
    }

    /// Fires when this node has updated the catalog, or has new metadata.
    pub(crate) fn changed(&self) -> &Notify {
        self.metadata.changed()
    }

    /// Returns a future that ends after the next [change](Self::changed), or when it is time to check whether another
    /// node has updated the catalog. Call this before the check that it should follow.
    pub(crate) fn next_change(&self) -> impl Future<Output = ()> {
        let invalidations = self.invalidations.load(Ordering::Acquire);
        let image = self.metadata.image();
        let has_changed =
            move || self.invalidations.load(Ordering::Acquire) != invalidations || !self.metadata.is_latest(&image);
        async move {
            let executor = self.remote.executor();
            executor.timeout_at(executor.now().after(MAX_AGE), self.changed().until_true(has_changed)).await;
        }
    }

    /// Discards the earlier reads, including one in progress, after this node has updated the catalog.
    pub(crate) fn invalidate(&self) {
        self.invalidations.fetch_add(1, Ordering::AcqRel);
        self.changed().notify();
    }

    /// Fails if the store ignores conditions. The caller must have checked that the prefix is not another log's.
    pub(crate) async fn probe(&self) -> Result<()> {
        if self.has_passed_probe.load(Ordering::Acquire) {
            return Ok(());
        }
        let random = self.remote.env().next_seed();
        let request =
            self.remote.call_with(&self.remote.retrying_bucket, move |bucket| bucket.probe_conditions(random));
        self.probes.get(self.remote.executor(), MAX_AGE, request).await?;
        self.has_passed_probe.store(true, Ordering::Release);
        Ok(())
    }

    pub(crate) fn check_may_write(&self) -> Result<()> {
        if !self.metadata.image().may_write_to_bucket() {
            return Err(self.remote.bucket.raise(CATALOG_KEY, TierProblem::NotOwner, "this log only reads the bucket"));
        }
        Ok(())
    }

    /// Returns the catalog, or `None` until the metadata records that it exists.
    ///
    /// Uploads must wait for that record. Without it, a log that restarts with the wrong, empty bucket would assume
    /// that it had never written the catalog.
    async fn published_catalog(&self, max_age: Duration) -> Result<Option<Arc<Catalog>>> {
        self.check_may_write()?;
        let catalog = self.cached_catalog(max_age).await?;
        let is_published = self.metadata.image().bucket().is_some_and(|identity| identity.is_published);
        if is_published { Ok(catalog) } else { Ok(None) }
    }

    /// Returns the checked catalog, or `None` if it was never written. Shares the result of [`Self::load_and_probe`]
    /// among callers, for up to `max_age`.
    pub(crate) async fn cached_catalog(&self, max_age: Duration) -> Result<Option<Arc<Catalog>>> {
        let executor = self.remote.executor();
        let mut read = self.reads.get(executor, max_age, self.read_for_cache()).await;
        // A read that began before the latest call to `invalidate` may lack this node's own update.
        while read.invalidations != self.invalidations.load(Ordering::Acquire) {
            read = self.reads.get(executor, Duration::ZERO, self.read_for_cache()).await;
        }
        read.result
    }

    /// Notes the number of invalidations, and then calls [`Self::load_and_probe`].
    async fn read_for_cache(&self) -> CatalogRead {
        let invalidations = self.invalidations.load(Ordering::Acquire);
        CatalogRead { invalidations, result: self.load_and_probe().await }
    }

    /// Reads the catalog, and fails if it contradicts `image`. Returns `None` if the catalog was never written.
    ///
    /// The caller must take `image` before this request starts. The metadata keeps the tier id of a deleted topic only
    /// until the catalog lists it as deleted. A later image may thus have forgotten an id that the response still shows
    /// in use, which would look like a contradiction.
    pub(crate) async fn load(&self, image: &MetadataImage) -> Result<Option<Stored<Catalog>>> {
        let result = catalog_check::load(&self.remote, image).await;
        // A *fault*, such as a missing or corrupt catalog, is an answer too, unlike a failure to reach the store.
        let has_answered = result.is_ok() || result.as_ref().is_err_and(is_fault);
        if has_answered {
            self.first_answer.get_or_init(|| self.remote.executor().now());
        }
        let Some(stored) = result? else { return Ok(None) };
        // Only a standalone log can tell here that a newer catalog is a conflict. In a cluster, this node's metadata
        // may merely lag behind the catalog.
        if !image.is_cluster() {
            self.check_not_ahead(&stored.value, image)?;
        }
        match catalog_check::find_contradiction(&stored.value, image) {
            Some(detail) => Err(self.remote.bucket.raise(CATALOG_KEY, TierProblem::Diverged, detail)),
            None => Ok(Some(stored)),
        }
    }

    /// [Loads](Self::load) the catalog for the current metadata, and probes the store if the startup barrier is open.
    async fn load_and_probe(&self) -> Result<Option<Arc<Catalog>>> {
        let image = self.metadata.image();
        if image.bucket().is_none() {
            return Ok(None);
        }
        let stored = self.load(&image).await?;
        // The probe writes an object, so it must wait for the startup barrier like any other write.
        if self.startup.is_open() {
            self.probe().await?;
        }
        Ok(stored.map(|stored| Arc::new(stored.value)))
    }
}

pub(crate) fn lists(catalog: &Catalog, prefix: PartitionPrefix) -> bool {
    catalog.topics.iter().any(|topic| topic.tier == Some(prefix.tier) && prefix.partition < topic.config.partitions)
}
