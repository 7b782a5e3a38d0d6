//! A node's connection to its object store.
//!
//! The store's requests block, so they run on pools of threads. A partition's *copy* is its uploaded records, and its
//! *manifest* is the object that lists them.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::object_verifier::ObjectVerifier;
use super::trigger::Trigger;
use super::trust::conflicts::Conflicts;
use super::trust::fault_router::FaultRouter;
use super::trust::sequence_files::SequenceFiles;
use crate::config::TieringConfig;
use crate::error::{Error, Result, TierProblem};
use crate::metadata::cache::MetadataCache;
use crate::partition::{CopySource, LastWrite, Partition};
use crate::runtime::background_errors::{ERROR_LIFETIME, report_error};
use crate::runtime::environment::Environment;
use crate::runtime::executor::Executor;
use crate::runtime::request_pool::RequestPool;
use crate::runtime::scheduler::Scheduler;
use crate::tiering::bucket::{Bucket, Replacement};
use crate::tiering::format::{Manifest, PartitionPrefix};
use crate::tiering::retries::{MAX_BACKOFF, Pause, RetryMode, StoreBackoff};
use crate::tiering::store::{ObjectStore, ObjectVersion};
use crate::types::{Offset, TopicPartition};

/// A request that keeps failing is added to the background errors once the pause between its attempts is this long.
const REPORTED_PAUSE: Duration = Duration::from_secs(1);
const _: () = assert!(REPORTED_PAUSE.as_millis() <= MAX_BACKOFF.as_millis() / 2, "jitter would hide a lasting error");
const _: () = assert!(MAX_BACKOFF.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");

/// The options of a node that concern tiered storage.
#[derive(Clone, Debug, Default)]
pub(crate) struct TierOptions {
    pub(crate) store: Option<Arc<dyn ObjectStore>>,
    pub(crate) config: TieringConfig,
}

impl TierOptions {
    pub(crate) const fn has_store(&self) -> bool {
        self.store.is_some()
    }

    pub(crate) fn validate(&self) -> Result<()> {
        self.config.validate()
    }
}

/// Lets the executor's tasks use the bucket without blocking.
pub(crate) struct Remote {
    pub(crate) scheduler: Arc<Scheduler>,
    /// Attempts each request once, for callers that lose nothing by starting over.
    pub(crate) bucket: Bucket,
    /// Repeats a failed request at once, for a series of requests on threads that must not sleep.
    pub(crate) retrying_bucket: Bucket,
    /// Repeats a failed request with pauses, and so outlasts a short outage. Without background threads, it is the same
    /// as `retrying_bucket`. For [`Self::read_copy`] and `Log::attach_store`.
    pub(crate) waiting_bucket: Bucket,
    pub(crate) config: TieringConfig,
    /// Remembers the last version of each manifest that this directory has written. `None` in a cluster, where
    /// elections decide which replica of a partition is current.
    pub(crate) sequences: Option<Arc<SequenceFiles>>,
    metadata: Arc<MetadataCache>,
    pub(crate) conflicts: Conflicts,
    /// Tells the replicas when a request finds that one of their objects is missing, corrupt or outdated.
    pub(crate) faults: Arc<FaultRouter>,
    /// Wakes the task that verifies uploaded records before their segments are removed from the disk. It fires after
    /// each maintenance, which may have requested such removals.
    pub(crate) inspections: Trigger,
    pub(crate) verifier: ObjectVerifier,
    /// Runs the small requests, so that they do not queue behind uploads or downloads.
    pool: Arc<RequestPool>,
    /// Runs the work that reads much of a partition's copy.
    repair_pool: Arc<RequestPool>,
}

impl Remote {
    /// Returns `None` if the node has no object store. Sends no request.
    pub(crate) fn new(
        scheduler: &Arc<Scheduler>,
        options: &TierOptions,
        metadata: &Arc<MetadataCache>,
    ) -> Option<Arc<Self>> {
        let faults = Arc::new(FaultRouter::default());
        let bucket = Bucket::new(options.store.clone()?).observed_by(Arc::clone(&faults) as _);
        let pool = RequestPool::with_spare_threads(scheduler, "taffrail-tier", options.config.copier_threads);
        let repair_pool = RequestPool::with_spare_threads(scheduler, "taffrail-repair", options.config.copier_threads);
        let verifier = ObjectVerifier::new(scheduler, bucket.clone(), options.config.reader_threads);
        let env = scheduler.env();
        let retrying_bucket = bucket.with_retries(RetryMode::AtOnce);
        let waiting_bucket = if scheduler.has_background_threads() {
            bucket.with_retries(RetryMode::WithPauses(Arc::new(BackgroundPause(Arc::clone(env)))))
        } else {
            retrying_bucket.clone()
        };
        let sequences = if env.has_failover() { None } else { Some(Arc::new(SequenceFiles::new(Arc::clone(env)))) };
        Some(Arc::new(Self {
            scheduler: Arc::clone(scheduler),
            bucket,
            retrying_bucket,
            waiting_bucket,
            config: options.config,
            sequences,
            metadata: Arc::clone(metadata),
            conflicts: Conflicts::new(Arc::clone(metadata)),
            faults,
            inspections: Trigger::default(),
            verifier,
            pool,
            repair_pool,
        }))
    }

    pub(crate) fn env(&self) -> &Environment {
        self.scheduler.env()
    }

    pub(crate) fn executor(&self) -> &Arc<Executor> {
        self.scheduler.executor()
    }

    /// Makes one attempt at small requests, on another thread.
    ///
    /// `requests` must not decide what to write from what it has just read. It can still be running after the log has
    /// closed and been opened again. It could then read an object of the new run, and overwrite it.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        requests: impl FnOnce(&Bucket) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.call_with(&self.bucket, requests).await
    }

    /// Like [`Self::call`], with the retries of `bucket`.
    pub(crate) async fn call_with<T: Send + 'static>(
        &self,
        bucket: &Bucket,
        requests: impl FnOnce(&Bucket) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let bucket = bucket.clone();
        self.pool.call(move || requests(&bucket)).await
    }

    /// Runs a download or a comparison on another thread, without delaying the small requests.
    pub(crate) async fn read_copy<T: Send + 'static>(
        &self,
        partition: &Partition,
        work: impl FnOnce(&Partition) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let partition = partition.clone();
        self.repair_pool.call(move || work(&partition)).await
    }

    /// Fails if there is a *conflict*: an object in the bucket which shows that this log may be outdated or duplicated,
    /// for example because its directory was restored from a backup. Call this before every change to the bucket.
    pub(crate) fn check_no_conflict(&self) -> Result<()> {
        let Some(key) = self.conflicts.blocking_key() else { return Ok(()) };
        let detail = "the object contradicts this log, which therefore changes nothing in the bucket";
        Err(self.bucket.unobserved().raise(&key, TierProblem::Diverged, detail))
    }

    /// Replaces a manifest if its stored version is `expected`, like [`Bucket::replace`]. A standalone log first
    /// records the new version in its directory.
    pub(crate) async fn replace_manifest(
        &self,
        bucket: &Bucket,
        prefix: PartitionPrefix,
        manifest: Manifest,
        expected: Option<ObjectVersion>,
    ) -> Result<Replacement<Manifest>> {
        self.check_no_conflict()?;
        let sequences = self.sequences.clone();
        let write = move |bucket: &Bucket| {
            if let Some(sequences) = sequences {
                sequences.record(prefix, &manifest)?;
            }
            bucket.replace(&prefix.manifest_key(), &manifest, expected.as_ref())
        };
        self.call_with(bucket, write).await
    }

    /// Adds `error` to the background errors, and waits until the next attempt. `action` completes "failed to".
    pub(crate) async fn back_off(
        &self,
        action: &str,
        partition: Option<&TopicPartition>,
        error: &Error,
        backoff: &mut StoreBackoff,
    ) {
        report_error!(self.env(), error, partition = partition, "failed to {action}");
        self.executor().sleep(backoff.next_delay(self.env().next_seed())).await;
    }
}

impl CopySource for Remote {
    #[expect(clippy::misnamed_getters, reason = "the callers block, so their requests may pause between attempts")]
    fn bucket(&self) -> &Bucket {
        &self.waiting_bucket
    }

    fn verify(&self, prefix: PartitionPrefix, offsets: Range<Offset>) -> Result<()> {
        self.verifier.verify_blocking(prefix, offsets)
    }

    fn find_outage(&self, prefix: PartitionPrefix) -> Option<Error> {
        self.verifier.find_outage(prefix)
    }

    fn last_write(&self, prefix: PartitionPrefix) -> Result<Option<LastWrite>> {
        let Some(sequences) = &self.sequences else { return Ok(None) };
        let owner_epoch = self.metadata.image().owner_epoch();
        Ok(sequences.get(prefix)?.map(|sequence| LastWrite { owner_epoch, sequence }))
    }
}

/// Sleeps on a thread for requests. Reports a failure that lasts, and ends the attempts when the log closes.
struct BackgroundPause(Arc<Environment>);

impl Pause for BackgroundPause {
    fn wait(&self, delay: Duration, cause: &Error) -> Result<()> {
        if delay >= REPORTED_PAUSE {
            report_error!(self.0, cause, "failed to reach the object store");
        }
        std::thread::sleep(delay);
        self.0.check_open()
    }
}

impl fmt::Debug for BackgroundPause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackgroundPause").finish_non_exhaustive()
    }
}
