//! Connects the partitions to the download queue, and runs its jobs.
//!
//! A job either finds or downloads a *chunk*, a run of uploaded batches. The third kind of job, a *stall check*, waits
//! for a moment and then lets the queue check whether the cache is full of chunks that nobody reads.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use super::objects::{ChunkQuery, ObjectReader};
use super::queue::{DownloadQueue, Job, Read};
use super::retry::{Retry, Runner};
use crate::clock::{ClockReading, MonotonicTime};
use crate::directory::tier::remote::Remote;
use crate::error::Result;
use crate::partition::{ChunkSource, PartitionHandle, RemoteChunk, RemoteRange, RemoteReadMode, WeakPartition};
use crate::runtime::background_errors::report_error;
use crate::runtime::executor::BoxFuture;
use crate::runtime::request_pool::RequestPool;
use crate::runtime::scheduled_task::ScheduledTask;
use crate::runtime::scheduler::Scheduler;
use crate::types::{Offset, Timestamp, TopicPartition};
use crate::util::sync::{self, Mutex, Signal, signal_waker};

/// The objects that are needed to find a chunk (manifests, pages and indexes) get a sixteenth of the cache.
const METADATA_SHARE: u64 = 16;
/// The duration of a stall check. It is real time, so that a stopped clock cannot block readers forever.
const STALL_CHECK_TIME: Duration = Duration::from_millis(500);
/// The interval at which a blocked read checks that its partition still exists and has the offset. Listening to the
/// partition instead would slow down its appends.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A node's cache of remote records, and the threads that fill it.
pub(crate) struct Downloader {
    this: Weak<Self>,
    scheduler: Arc<Scheduler>,
    pool: Arc<RequestPool>,
    objects: Arc<ObjectReader>,
    queue: Mutex<DownloadQueue>,
}

impl Downloader {
    pub(crate) fn new(remote: &Remote) -> Arc<Self> {
        let Remote { scheduler, config, .. } = remote;
        let metadata_bytes = config.cache_bytes / METADATA_SHARE;
        let downloader = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            scheduler: Arc::clone(scheduler),
            // The queue limits the downloads. The extra thread serves stall checks and timestamp lookups.
            pool: RequestPool::new(scheduler, "taffrail-fetch", config.reader_threads + 1),
            objects: Arc::new(ObjectReader::new(remote.bucket.clone(), metadata_bytes)),
            queue: Mutex::new(DownloadQueue::new(config, config.cache_bytes - metadata_bytes)),
        });
        scheduler.register(Arc::downgrade(&downloader) as _);
        downloader
    }

    /// Changes the queue, and carries out the effects.
    fn update<T>(&self, change: impl FnOnce(&mut DownloadQueue, MonotonicTime) -> T) -> T {
        let mut queue = self.queue.lock();
        let now = self.scheduler.executor().now();
        let previous_deadline = queue.deadline();
        let output = change(&mut queue, now);
        let effects = queue.take_effects(now);
        let has_new_deadline = queue.deadline() != previous_deadline;
        drop(queue);

        for job in effects.jobs {
            self.submit(job);
        }
        for (partition, error) in &effects.errors {
            let partition = partition.upgrade();
            let name = partition.as_ref().map(|partition| partition.name());
            report_error!(self.scheduler.env(), error, partition = name, "failed to download records");
        }
        for partition in effects.partitions_to_wake.iter().filter_map(WeakPartition::upgrade) {
            partition.remote().wake_readers();
        }
        if has_new_deadline {
            self.scheduler.wake();
        }
        output
    }

    /// Returns who runs the jobs of a read that blocks. Without background threads, the reader runs them itself.
    fn blocking_runner(&self) -> Runner {
        if self.scheduler.has_background_threads() { Runner::Background } else { Runner::Reader }
    }

    fn submit(&self, job: Job) {
        let this = Weak::clone(&self.this);
        self.pool.submit(Box::new(move || {
            if let Some(this) = this.upgrade() {
                this.run_job(job);
            }
        }));
    }

    fn run_job(&self, job: Job) {
        let env = self.scheduler.env();
        match job {
            Job::Locate(position, query) => match self.objects.locate(query) {
                Ok(location) => self.update(|queue, now| queue.finish_locate(position, location, now)),
                Err(error) => self.update(|queue, now| queue.fail_locate(position, &error, now, env.next_seed())),
            },
            Job::Download(location) => match self.objects.download(&location) {
                Ok(chunk) => self.update(|queue, now| queue.finish_download(&location, chunk, now)),
                Err(error) => self.update(|queue, now| queue.fail_download(&location, &error, now, env.next_seed())),
            },
            Job::CheckStall => {
                if self.scheduler.has_background_threads() {
                    std::thread::sleep(STALL_CHECK_TIME);
                }
                self.update(DownloadQueue::finish_stall_check);
            }
        }
    }

    /// Returns the first offset of the query's range that is in a matching chunk, or else the end of the range.
    async fn find_offset(&self, name: &TopicPartition, query: ChunkQuery) -> Result<Offset> {
        let wanted = query.range.offsets.clone();
        if !self.objects.may_match(&query) {
            return Ok(wanted.end);
        }
        let executor = self.scheduler.executor();
        let mut retry = Retry::new(executor.now(), self.blocking_runner());
        loop {
            let objects = Arc::clone(&self.objects);
            let attempt = ChunkQuery { should_reload_manifest: retry.should_reload_manifest(), ..query.clone() };
            let error = match self.pool.call(move || objects.locate(attempt)).await {
                Ok(Some(location)) => return Ok(location.offsets().start.max(wanted.start)),
                Ok(None) => return Ok(wanted.end),
                Err(error) => error,
            };
            let decision = retry.record_failure(&error, executor.now(), self.scheduler.env().next_seed());
            if decision.should_report {
                return Err(error);
            }
            report_error!(self.scheduler.env(), &error, partition = name, "failed to look up a timestamp");
            executor.sleep(decision.delay).await;
        }
    }
}

impl ChunkSource for Downloader {
    fn chunk(
        &self,
        partition: &PartitionHandle,
        range: &RemoteRange,
        mode: RemoteReadMode,
    ) -> Result<Option<Arc<RemoteChunk>>> {
        self.scheduler.env().check_open()?;
        let runner = match mode {
            // A poll does not wait for the download.
            RemoteReadMode::Poll => Runner::Background,
            RemoteReadMode::Scan | RemoteReadMode::Lookup => self.blocking_runner(),
        };
        let read = Read { partition: partition.downgrade(), range, mode, runner };
        self.update(|queue, now| queue.read(read, now))
    }

    fn release(&self, range: &RemoteRange, mode: RemoteReadMode) {
        self.update(|queue, now| queue.release(range, mode, now));
    }

    fn skip_older<'a>(
        &'a self,
        partition: &'a PartitionHandle,
        range: &'a RemoteRange,
        timestamp: Timestamp,
    ) -> BoxFuture<'a, Result<Offset>> {
        Box::pin(self.find_offset(
            partition.name(),
            ChunkQuery {
                partition: partition.downgrade(),
                range: range.clone(),
                min_timestamp: timestamp,
                should_reload_manifest: false,
            },
        ))
    }

    /// Unlike [`Scheduler::block_on`], this runs no background work other than downloads.
    fn block_on(&self, poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<Result<()>>) -> Result<()> {
        let signal = sync::Arc::new(Signal::default());
        let waker = signal_waker(&signal);
        // This raises the signal at shutdown and, without background threads, for each new job.
        let _listener = self.scheduler.listen(&signal);
        loop {
            if let Poll::Ready(result) = poll(&mut Context::from_waker(&waker)) {
                return result;
            }
            self.scheduler.env().check_open()?;
            if !self.scheduler.has_background_threads() {
                self.pool.run_queued_jobs();
            }
            signal.wait(RECHECK_INTERVAL);
        }
    }
}

impl ScheduledTask for Downloader {
    fn deadline(&self) -> Option<MonotonicTime> {
        self.queue.lock().deadline()
    }

    fn run(&self, _now: ClockReading) {
        // Even without a change, an update starts the jobs that have become due.
        self.update(|_, _| {});
    }

    fn close(&self) {
        self.queue.lock().close();
    }
}
