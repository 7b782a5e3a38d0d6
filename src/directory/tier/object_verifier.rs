//! Downloads uploaded records and verifies them, before a replica gives up its own copy.
//!
//! A partition's *manifest* lists its data objects. Each data object has an index, a producer snapshot, and batches
//! that are downloaded in *chunks*.
//!
//! `src/guide/design/tiering.md` explains the design.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use crate::error::{Error, Result, TierProblem};
use crate::runtime::executor::{BoxFuture, join_all};
use crate::runtime::request_pool::RequestPool;
use crate::runtime::scheduler::Scheduler;
use crate::tiering::bucket::Bucket;
use crate::tiering::format::{CATALOG_KEY, Manifest, ObjectEntry, PartitionPrefix};
use crate::tiering::manifest_reader::{ManifestReader, manifest_gone, manifest_outdated};
use crate::tiering::retries::RetryMode;
use crate::types::Offset;
use crate::util::sync::{self, Signal, signal_waker};

/// The time without any downloaded chunk after which a blocked thread takes the store to be unavailable.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// The number of times that the store must fail the test for an outage.
const OUTAGE_ATTEMPTS: u32 = 3;

/// Verifies objects for all partitions of a node. If an object is missing or corrupt, the [`Bucket`] also tells the
/// affected partition, which then stops removing segments from its disk.
pub(crate) struct ObjectVerifier {
    scheduler: Arc<Scheduler>,
    bucket: Bucket,
    pool: Arc<RequestPool>,
    threads: usize,
    verified_chunks: Arc<AtomicU64>,
}

impl ObjectVerifier {
    pub(super) fn new(scheduler: &Arc<Scheduler>, bucket: Bucket, threads: usize) -> Self {
        let pool = RequestPool::with_spare_threads(scheduler, "taffrail-verify", threads);
        Self { scheduler: Arc::clone(scheduler), bucket, pool, threads, verified_chunks: Arc::default() }
    }

    /// Fails unless the bucket has intact records from `verified_end` to `end`. Offsets that have expired are skipped.
    ///
    /// Advances `verified_end` as it goes, so that a caller continues there after an error.
    pub(crate) async fn verify(
        &self,
        prefix: PartitionPrefix,
        manifest: &Arc<Manifest>,
        verified_end: &mut Offset,
        end: Offset,
    ) -> Result<()> {
        while *verified_end < end {
            *verified_end = self.verify_first_objects(prefix, manifest, *verified_end..end).await?;
        }
        Ok(())
    }

    /// Like [`Self::verify`], but stops after one object for each thread. Returns the end of the verified offsets.
    pub(crate) async fn verify_first_objects(
        &self,
        prefix: PartitionPrefix,
        manifest: &Arc<Manifest>,
        offsets: Range<Offset>,
    ) -> Result<Offset> {
        if manifest.end < offsets.end {
            return Err(manifest_outdated(&self.bucket, prefix, manifest.end..offsets.end));
        }
        let Range { start, end } = offsets;
        let manifest = Arc::clone(manifest);
        let max_count = self.threads;
        let list = move |bucket: &Bucket| {
            ManifestReader::new(bucket.clone(), prefix, Arc::clone(&manifest)).first_objects_in(start..end, max_count)
        };
        let objects = self.call(list).await?;
        let mut checks: Vec<BoxFuture<'_, Result<()>>> = Vec::new();
        for object in &objects {
            checks.push(Box::pin(self.verify_object(prefix, *object, start..end)));
        }
        for result in join_all(checks).await {
            result?;
        }
        Ok(objects.last().map_or(end, |last| last.end.min(end)))
    }

    /// Like [`Self::verify`] with the current manifest, but blocks the thread for as long as the store keeps answering.
    pub(super) fn verify_blocking(&self, prefix: PartitionPrefix, offsets: Range<Offset>) -> Result<()> {
        let Range { mut start, end } = offsets;
        self.block_on(prefix, async {
            let manifest = self.call(move |bucket| current_manifest(bucket, prefix)).await?;
            self.verify(prefix, &manifest, &mut start, end).await
        })
    }

    /// Blocks, and returns an error if the whole store is unavailable. One unreadable object does not show that.
    pub(super) fn find_outage(&self, prefix: PartitionPrefix) -> Option<Error> {
        let bucket = self.bucket.clone();
        let test = self.pool.call(move || check_available(&bucket, prefix));
        self.block_on(prefix, test).err().filter(is_unavailable)
    }

    fn block_on(&self, prefix: PartitionPrefix, requests: impl Future<Output = Result<()>>) -> Result<()> {
        let mut requests = pin!(requests);
        let signal = sync::Arc::new(Signal::default());
        let waker = signal_waker(&signal);
        loop {
            self.scheduler.env().check_open()?;
            if let Poll::Ready(result) = requests.as_mut().poll(&mut Context::from_waker(&waker)) {
                return result;
            }
            if !self.scheduler.has_background_threads() {
                self.pool.run_queued_jobs();
            }
            let chunks_before = self.verified_chunks.load(Ordering::Relaxed);
            let was_woken = signal.wait(MAX_SILENCE);
            if !was_woken && self.verified_chunks.load(Ordering::Relaxed) == chunks_before {
                // The pool drops its jobs when the log closes.
                self.scheduler.env().check_open()?;
                return Err(self.bucket.raise(&prefix.to_string(), TierProblem::Unavailable, "no request is answered"));
            }
        }
    }

    /// Verifies the index, the producer snapshot, and the chunks that have any of `offsets`.
    async fn verify_object(&self, prefix: PartitionPrefix, object: ObjectEntry, offsets: Range<Offset>) -> Result<()> {
        let verified_chunks = Arc::clone(&self.verified_chunks);
        let verify = move |bucket: &Bucket| {
            for chunk in bucket.index(prefix, &object)?.chunks {
                if chunk.offsets.start < offsets.end && offsets.start < chunk.offsets.end {
                    bucket.chunk(prefix, &object, &chunk)?;
                    verified_chunks.fetch_add(1, Ordering::Relaxed);
                }
            }
            bucket.producers(prefix, &object).map(drop)
        };
        self.call(verify).await
    }

    /// Does not pause between attempts, because an append may be waiting. The asynchronous callers back off themselves.
    async fn call<T: Send + 'static>(&self, requests: impl FnOnce(&Bucket) -> Result<T> + Send + 'static) -> Result<T> {
        let bucket = self.bucket.with_retries(RetryMode::AtOnce);
        self.pool.call(move || requests(&bucket)).await
    }
}

/// Fails if the store keeps failing the requests for both the manifest and the catalog.
fn check_available(bucket: &Bucket, prefix: PartitionPrefix) -> Result<()> {
    let test = || match bucket.manifest(prefix) {
        Err(error) if is_unavailable(&error) => bucket.catalog().map(drop),
        result => result.map(drop),
    };
    // The last attempt follows the loop.
    for _ in 1..OUTAGE_ATTEMPTS {
        match test() {
            Err(error) if is_unavailable(&error) => {}
            result => return result,
        }
    }
    test()
}

const fn is_unavailable(error: &Error) -> bool {
    matches!(error, Error::Tier { problem: TierProblem::Unavailable, .. })
}

fn current_manifest(bucket: &Bucket, prefix: PartitionPrefix) -> Result<Arc<Manifest>> {
    if bucket.catalog()?.is_none() {
        return Err(bucket.raise(CATALOG_KEY, TierProblem::Missing, "the object existed before, but is gone"));
    }
    let stored = bucket.manifest(prefix)?.ok_or_else(|| manifest_gone(bucket, prefix))?;
    Ok(Arc::new(stored.value))
}
