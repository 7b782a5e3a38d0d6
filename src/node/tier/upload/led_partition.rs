//! A tiered partition that this node leads, with the progress of its uploads.
//!
//! In this file, offsets are *committed* once the partition's manifest, the object that lists its uploads, has been
//! written with them.

use std::ops::Range;
use std::sync::Arc;

use crate::clock::MonotonicTime;
use crate::config::TopicTiering;
use crate::directory::replica::Replica;
use crate::directory::tier::remote::Remote;
use crate::error::{Corruption, Error, Result};
use crate::metadata::state_machine::{MetadataImage, OFFSETS_TOPIC};
use crate::partition::{Partition, UploadStatus};
use crate::tiering::bucket::Bucket;
use crate::tiering::format::PartitionPrefix;
use crate::tiering::retries::StoreBackoff;
use crate::types::{LeaderEpoch, Offset};
use crate::util::collections::SortedMap;
use crate::util::sync::{Mutex, Notify};

/// The state that the node shares with the tasks of one partition in one leader epoch.
pub(crate) struct LedPartition {
    pub(crate) remote: Arc<Remote>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) prefix: PartitionPrefix,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) is_compacted: bool,
    /// Fires when a task makes progress or fails. Appends do not fire it, but [`Self::poll`] does.
    pub(crate) changed: Notify,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The log start offset and the tiered offset that the application waits for.
    requested: Range<Offset>,
    /// The log start offset and the end of the manifest. `None` unless this leader is the manifest's writer. Also
    /// `None` while a manifest of `__consumer_offsets` may be ahead of the uploads of the other topics.
    committed: Option<Range<Offset>>,
    backlog: Backlog,
    failures: SortedMap<Activity, Failure>,
    poll_count: u64,
    has_ended: bool,
}

/// A step that can fail independently of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Activity {
    Claim,
    Commit,
    Upload,
    ReadLog,
    Expire,
    Sweep,
}

impl Activity {
    /// Completes the phrase "failed to".
    const fn description(self) -> &'static str {
        match self {
            Self::Claim => "claim a manifest",
            Self::Commit => "update a manifest",
            Self::Upload => "upload records",
            Self::ReadLog => "read records for an upload",
            Self::Expire => "apply retention to uploaded records",
            Self::Sweep => "delete unused objects",
        }
    }
}

/// The result of the latest attempt at an [`Activity`].
#[derive(Clone)]
pub(crate) struct Failure {
    pub(crate) error: Error,
    pub(crate) time: MonotonicTime,
}

impl LedPartition {
    pub(crate) fn new(
        remote: Arc<Remote>,
        replica: Arc<Replica>,
        prefix: PartitionPrefix,
        epoch: LeaderEpoch,
        is_compacted: bool,
    ) -> Self {
        Self { remote, replica, prefix, epoch, is_compacted, changed: Notify::default(), progress: Mutex::default() }
    }

    pub(crate) fn partition(&self) -> &Partition {
        self.replica.partition()
    }

    pub(crate) fn stores_group_offsets(&self) -> bool {
        self.partition().name().topic == OFFSETS_TOPIC
    }

    /// Returns `false` until the replica has become the leader, and from when it resigns.
    pub(crate) fn is_leading(&self) -> bool {
        self.replica.check_leader(Some(self.epoch)).is_ok()
    }

    /// Returns `true` if the topic still has the same tier in `image`, and the partition has no later leader epoch.
    pub(crate) fn is_leader_in(&self, image: &MetadataImage) -> bool {
        let Some(topic) = image.topic(&self.partition().name().topic) else { return false };
        let partition = topic.partitions.get(self.prefix.partition as usize);
        topic.tier == Some(self.prefix.tier) && partition.is_none_or(|found| found.state.leader_epoch <= self.epoch)
    }

    /// Returns the topic's settings, or `None` if no more records should be uploaded.
    pub(crate) fn copy_settings(&self) -> Option<TopicTiering> {
        let tiering = self.partition().tier().config()?;
        if tiering.id != self.prefix.tier || tiering.settings.is_copy_disabled {
            return None;
        }
        Some(tiering.settings)
    }

    /// Returns the offsets that the manifest should cover now.
    pub(crate) fn wanted_offsets(&self) -> Range<Offset> {
        let start = self.partition().log_start_offset();
        match self.copy_settings() {
            Some(_) => start..self.partition().last_stable_offset(),
            None => start..start,
        }
    }

    /// Lets the tasks look for work. The node calls this once a second.
    pub(crate) fn poll(&self) {
        self.progress.lock().poll_count += 1;
        self.update_status();
    }

    pub(crate) fn poll_count(&self) -> u64 {
        self.progress.lock().poll_count
    }

    fn update_status(&self) {
        let now = self.remote.executor().now();
        let wanted = self.wanted_offsets();
        let tiered = self.partition().tiered_offset().unwrap_or_default();
        let mut progress = self.progress.lock();
        let pending_since = progress.backlog.update(tiered.max(wanted.start)..wanted.end, now);
        let last_error = progress.failures.values().next().map(|failure| failure.error.clone());
        drop(progress);
        self.partition().tier().set_upload_status(UploadStatus { pending_since, last_error });
        self.changed.notify();
    }

    /// Records that this node no longer leads the partition in this epoch.
    pub(crate) fn end(&self) {
        self.progress.lock().has_ended = true;
        self.partition().tier().set_upload_status(UploadStatus::default());
        self.changed.notify();
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.progress.lock().has_ended
    }

    /// Makes the tasks bring the manifest up to date without delay. Returns the offsets that it will then have reached.
    pub(crate) fn request_upload(&self) -> Range<Offset> {
        let wanted = self.wanted_offsets();
        let mut progress = self.progress.lock();
        progress.requested.start = progress.requested.start.max(wanted.start);
        progress.requested.end = progress.requested.end.max(wanted.end);
        drop(progress);
        self.changed.notify();
        wanted
    }

    pub(crate) fn requested(&self) -> Range<Offset> {
        self.progress.lock().requested.clone()
    }

    /// Returns `true` until the manifest is known to have reached the offsets of [`Self::request_upload`].
    pub(crate) fn is_upload_requested(&self) -> bool {
        !self.has_committed(&self.requested())
    }

    /// Returns whether the manifest starts and ends no earlier than `offsets`.
    pub(crate) fn has_committed(&self, offsets: &Range<Offset>) -> bool {
        let progress = self.progress.lock();
        progress.committed.as_ref().is_some_and(|range| range.start >= offsets.start && range.end >= offsets.end)
    }

    pub(crate) fn set_committed(&self, offsets: Option<Range<Offset>>) {
        self.progress.lock().committed = offsets;
        self.update_status();
    }

    /// Returns the failure that keeps records from being committed, if there is one.
    pub(crate) fn blocking_failure(&self) -> Option<Failure> {
        let progress = self.progress.lock();
        let blocking = [Activity::Claim, Activity::Commit, Activity::Upload, Activity::ReadLog];
        blocking.iter().find_map(|activity| progress.failures.get(activity)).cloned()
    }

    /// Reports an error, and waits until the next attempt.
    pub(crate) async fn back_off(&self, activity: Activity, error: &Error, backoff: &mut StoreBackoff) {
        let error = &Self::with_remedy(error);
        let failure = Failure { error: error.clone(), time: self.remote.executor().now() };
        self.progress.lock().failures.insert(activity, failure);
        self.changed.notify();
        self.remote.back_off(activity.description(), Some(self.partition().name()), error, backoff).await;
    }

    /// Explains how to resume the uploads after a corrupt batch.
    pub(crate) fn with_remedy(error: &Error) -> Error {
        let mut error = error.clone();
        if let Error::Corrupt { reason, .. } = &mut error {
            let remedy = "if no other copy can repair the batch, verify the partition and acknowledge the corruption \
                          to resume the uploads";
            *reason = Corruption::Malformed { reason: format!("{reason}; {remedy}") };
        }
        error
    }

    pub(crate) fn clear_failure(&self, activity: Activity) {
        self.progress.lock().failures.remove(&activity);
    }

    pub(crate) fn clear_all_failures(&self) {
        self.progress.lock().failures = SortedMap::new();
    }

    /// Repeats `attempt` until it succeeds. Makes none while the log is in conflict with the bucket.
    pub(crate) async fn retry<T, F: Future<Output = Result<T>>>(
        &self,
        activity: Activity,
        attempt: impl Fn() -> F,
    ) -> T {
        let mut backoff = StoreBackoff::default();
        loop {
            let result = match self.remote.check_no_conflict() {
                Ok(()) => attempt().await,
                Err(error) => Err(error),
            };
            let error = match result {
                Ok(value) => {
                    self.clear_failure(activity);
                    return value;
                }
                Err(error) => error,
            };
            self.back_off(activity, &error, &mut backoff).await;
        }
    }

    /// Repeats a small request until it succeeds.
    pub(crate) async fn retry_request<T: Send + 'static>(
        &self,
        activity: Activity,
        request: impl FnOnce(&Bucket) -> Result<T> + Clone + Send + 'static,
    ) -> T {
        self.retry(activity, || self.remote.call(request.clone())).await
    }

    /// Runs `work`, which may use the disk, without delaying the executor's other tasks.
    pub(crate) async fn with_partition<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Partition) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let partition = self.partition().clone();
        self.remote.call(move |_| work(&partition)).await
    }
}

/// Measures how long records have been waiting, without relying on their timestamps.
///
/// Suppose that the offsets 0..10 are waiting at time 1. The result is time 1 for as long as any of them waits, even if
/// more records arrive. If only 10..30 is waiting at time 5, the result becomes time 5.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The end of the records that were waiting at `since`.
    end: Offset,
    since: MonotonicTime,
}

impl Backlog {
    /// Returns a time at which the first of the offsets in `waiting` was waiting already, or `None` if there are none.
    pub(crate) fn update(&mut self, waiting: Range<Offset>, now: MonotonicTime) -> Option<MonotonicTime> {
        if waiting.is_empty() {
            self.end = Offset::ZERO;
            return None;
        }
        if waiting.start >= self.end {
            self.end = waiting.end;
            self.since = now;
        }
        Some(self.since)
    }
}
