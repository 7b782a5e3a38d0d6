//! Serves clients' reads from the partitions that this node leads: fetches, offset lookups and statistics.
//!
//! A leader does not learn at once that it has been replaced. The records that it returns are still committed, but its
//! end offsets are out of date. Before it returns a result that depends on those offsets, it therefore *confirms* its
//! leadership, from its followers' fetches or the controller's metadata.

#[cfg(feature = "tiering")]
pub(crate) mod remote_search;
mod stats;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::config::ClusterConfig;
use crate::controller::client::{ConfirmationWait, ControllerClient};
use crate::directory::local_topics::LocalTopics;
use crate::directory::replica::Replica;
use crate::directory::retention_loss::LossHistory;
use crate::error::{Error, OtherError, Result};
use crate::ids::PartitionId;
use crate::partition::{FetchData, Partition, ReadOptions};
use crate::runtime::executor::{BoxFuture, Executor};
use crate::runtime::scheduler::Scheduler;
use crate::types::{IsolationLevel, LeaderEpoch, Offset, Timestamp, TopicId};
use crate::util::mutants;

pub(crate) use stats::{LeaderStats, LocateSpec};

/// The extra time allowed for network delays while this node confirms its leadership.
const CONFIRMATION_MARGIN: Duration = Duration::from_millis(750);

/// The part of a request that concerns one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartitionQuery<T> {
    pub(crate) topic_id: TopicId,
    pub(crate) partition: u32,
    /// The leader epoch in the client's metadata, or `None` to accept any.
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    pub(crate) spec: T,
}

impl<T> PartitionQuery<T> {
    pub(crate) const fn new(topic_id: TopicId, partition: u32, spec: T) -> Self {
        Self { topic_id, partition, leader_epoch: None, spec }
    }

    pub(crate) const fn partition_id(&self) -> PartitionId {
        PartitionId::new(self.topic_id, self.partition)
    }

    /// Returns the local replica if it leads the partition in the expected epoch.
    pub(crate) fn leader(&self, topics: &LocalTopics) -> Result<Arc<Replica>> {
        let replica = self.replica(topics)?;
        replica.check_leader(self.leader_epoch)?;
        Ok(replica)
    }

    pub(crate) fn replica(&self, topics: &LocalTopics) -> Result<Arc<Replica>> {
        topics.get_by_id(self.topic_id)?.replica(self.partition).cloned()
    }

    /// Calls `read` with the local leader. If `read` fails and the replica is no longer the leader, returns the
    /// leadership error instead.
    pub(crate) fn read<R>(&self, topics: &LocalTopics, read: impl FnOnce(&Replica) -> Result<R>) -> Result<R> {
        let leader = self.leader(topics)?;
        let result = read(&leader);
        if result.is_err() {
            self.leader(topics)?;
        }
        result
    }
}

/// The offset to look up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OffsetSpec {
    Earliest,
    /// The offset after the last visible record.
    Latest,
    /// The first visible offset whose timestamp is at or after this one, or `Latest` if there is none.
    Time(Timestamp),
    /// The first retained offset that is not in the object store.
    PendingUpload,
    /// Like `PendingUpload`, but the leader also uploads its committed records without waiting for its interval.
    StartUpload,
}

/// What the result of an offset lookup depends on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LookupSource {
    /// The log start offset or the progress of uploads. These are valid even on a leader that has been replaced.
    Start,
    /// The high watermark or the last stable offset.
    End,
    /// The records, up to the end of the log.
    Records,
}

impl LookupSource {
    /// Fails if the result depends on the end of the log, and the high watermark of `leader` may be out of date.
    pub(crate) fn check_available(self, leader: &Replica) -> Result<()> {
        if self == Self::Start {
            return Ok(());
        }
        mutants::inject!(CLUSTER_LATEST_GOES_BACKWARDS, return Ok(()));
        leader.check_offsets_available()
    }
}

/// The position to fetch from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FetchSpec {
    pub(crate) offset: Offset,
    /// The leader epoch of the record before `offset` (KIP-320).
    pub(crate) last_epoch: Option<LeaderEpoch>,
    pub(crate) max_bytes: usize,
    /// Whether to read from an in-sync follower instead of the leader (KIP-392).
    pub(crate) from_follower: bool,
}

/// Serves queries from local and remote clients. Results are in the order of the queries.
pub(crate) struct ReadService {
    executor: Arc<Executor>,
    topics: Arc<LocalTopics>,
    controller: Arc<ControllerClient>,
    /// The longest wait to confirm a leadership, or `None` if leaders never change.
    confirmation_timeout: Option<Duration>,
    losses: Arc<LossHistory>,
}

impl ReadService {
    pub(crate) fn new(scheduler: &Scheduler, topics: &Arc<LocalTopics>, controller: &Arc<ControllerClient>) -> Self {
        Self {
            executor: Arc::clone(scheduler.executor()),
            topics: Arc::clone(topics),
            controller: Arc::clone(controller),
            confirmation_timeout: scheduler.env().cluster().map(confirmation_timeout),
            losses: Arc::default(),
        }
    }

    pub(crate) const fn executor(&self) -> &Arc<Executor> {
        &self.executor
    }

    pub(crate) const fn topics(&self) -> &Arc<LocalTopics> {
        &self.topics
    }

    pub(crate) const fn losses(&self) -> &Arc<LossHistory> {
        &self.losses
    }

    /// Reads from a standalone log, on the calling thread. If the read cannot advance, waits up to `max_wait` for new
    /// records or a download.
    pub(crate) async fn fetch_standalone(
        &self,
        query: PartitionQuery<FetchSpec>,
        isolation: IsolationLevel,
        max_wait: Duration,
    ) -> Result<FetchData> {
        let FetchSpec { offset, last_epoch, max_bytes, .. } = query.spec;
        let options = ReadOptions::new().isolation_level(isolation).max_bytes(max_bytes);
        let read =
            || query.read(&self.topics, |leader| leader.partition().try_read_with_epoch(offset, last_epoch, options));
        let leader = query.leader(&self.topics)?;
        let read_or_request_sync = || match read() {
            Ok(fetched) if fetched.next_offset() == offset => {
                // The partition may have records that stay invisible until they are synced.
                leader.partition().flusher().expedite_flush();
                None
            }
            result => Some(result),
        };
        let deadline = self.executor.now().after(max_wait);
        match self.executor.timeout_at(deadline, leader.changed().until(read_or_request_sync)).await {
            Some(result) => result,
            None => read(),
        }
    }

    /// Looks up an offset for each query, like Kafka's `ListOffsets`.
    pub(crate) async fn list_offsets(
        &self,
        queries: &[PartitionQuery<OffsetSpec>],
        isolation: IsolationLevel,
    ) -> Vec<Result<Offset>> {
        let source = |spec| match spec {
            OffsetSpec::Earliest | OffsetSpec::PendingUpload | OffsetSpec::StartUpload => LookupSource::Start,
            OffsetSpec::Latest => LookupSource::End,
            OffsetSpec::Time(_) => LookupSource::Records,
        };
        let look_up = move |replica: &Replica, spec: OffsetSpec| {
            source(spec).check_available(replica)?;
            find_offset(replica.partition(), spec, isolation)
        };
        let mut results = if queries.iter().any(|query| source(query.spec) == LookupSource::Records) {
            self.read_each(queries, look_up).await
        } else {
            // These offsets are in memory, so they need not wait for the searches of other clients.
            queries.iter().map(|query| query.read(&self.topics, |replica| look_up(replica, query.spec))).collect()
        };
        self.confirm_lookups(queries, &mut results, source).await;
        #[cfg(feature = "tiering")]
        let results = self.search_remote_offsets(queries, results).await;
        results
    }

    /// Replaces each result that depends on the end of the log with an error, unless this node was still the leader.
    pub(crate) async fn confirm_lookups<T: Copy + Sync, R: Send>(
        &self,
        queries: &[PartitionQuery<T>],
        results: &mut [Result<R>],
        source: fn(T) -> LookupSource,
    ) {
        mutants::inject!(CLUSTER_LATEST_FROM_STALE_LEADER, return);
        self.confirm(queries, results, |spec, _| source(*spec) != LookupSource::Start).await;
    }

    /// Fails unless the local leader's high watermark covers everything that was committed before this call.
    pub(crate) async fn confirm_end(&self, query: PartitionQuery<()>) -> Result<()> {
        let mut results = [query.read(&self.topics, Replica::check_offsets_available)];
        self.confirm(&[query], &mut results, |(), ()| true).await;
        let [result] = results;
        result
    }

    /// Answers two kinds of query, which share one request:
    ///
    /// - Without a [`LocateSpec`], returns a summary of the partition.
    /// - With one, measures how far a group's committed offset is from the end of the log.
    pub(crate) async fn stats(&self, queries: &[PartitionQuery<Option<LocateSpec>>]) -> Vec<Result<LeaderStats>> {
        let mut results = self.read_each(queries, |replica, spec| LeaderStats::read(replica.partition(), spec)).await;
        self.complete_summaries(queries, &mut results);
        // An offset that seems to be beyond this log may exist on a newer leader, so such a result needs confirmation.
        let seems_beyond_log = |spec: &Option<LocateSpec>, stats: &LeaderStats| {
            let Some(spec) = spec else { return false };
            stats.location.truncated_at.is_some() || spec.offset > stats.location.log_end_offset
        };
        self.confirm(queries, &mut results, seems_beyond_log).await;
        results
    }

    /// Adds the fields that the partition does not know to the result of each query without a [`LocateSpec`].
    fn complete_summaries(&self, queries: &[PartitionQuery<Option<LocateSpec>>], results: &mut [Result<LeaderStats>]) {
        let now = self.executor.now();
        for (query, result) in queries.iter().zip(results) {
            let (None, Ok(summary)) = (query.spec, result) else { continue };
            summary.leader_epoch = query.leader_epoch;
            summary.copied_offset =
                query.replica(&self.topics).ok().and_then(|replica| replica.role()?.copied_offset());
            summary.losses = self.losses.get(query.partition_id(), now);
        }
    }

    /// Calls `read` with the local leader of each query. A read may have to load indexes or decompress batches.
    async fn read_each<T: Copy + Send + Sync + 'static, R: Send + 'static>(
        &self,
        queries: &[PartitionQuery<T>],
        read: impl Fn(&Replica, T) -> Result<R> + Copy + Send + 'static,
    ) -> Vec<Result<R>> {
        let mut jobs = Vec::with_capacity(queries.len());
        for &query in queries {
            jobs.push(self.submit(query, move |replica| read(replica, query.spec)));
        }
        let mut results = Vec::with_capacity(jobs.len());
        for job in jobs {
            results.push(job.await);
        }
        results
    }

    /// Like [`PartitionQuery::read`], for `work` that can wait for the disk. In a cluster, it runs in a queue of the
    /// replica, so that it delays no other partition.
    pub(crate) fn submit<T: Send + 'static, R: Send + 'static>(
        &self,
        query: PartitionQuery<T>,
        work: impl FnOnce(&Replica) -> Result<R> + Send + 'static,
    ) -> BoxFuture<'_, Result<R>> {
        let leader = match query.leader(&self.topics) {
            Ok(leader) => leader,
            Err(error) => return Box::pin(ready(Err(error))),
        };
        let topics = Arc::clone(&self.topics);
        let job = move || query.read(&topics, work);
        match leader.role() {
            Some(role) => Box::pin(role.request_queue().submit_or_run(job)),
            None => Box::pin(self.executor.run_scan(job)),
        }
    }

    /// Confirms that this node was still the leader when it read the results that satisfy `needs_confirmation`.
    /// Replaces a result with an error if that cannot be confirmed.
    async fn confirm<T, R>(
        &self,
        queries: &[PartitionQuery<T>],
        results: &mut [Result<R>],
        needs_confirmation: impl Fn(&T, &R) -> bool,
    ) {
        let Some(timeout) = self.confirmation_timeout else { return };
        let mut selected = Vec::new();
        let mut leaders = Vec::new();
        for (query, result) in queries.iter().zip(results) {
            if result.as_ref().is_ok_and(|value| needs_confirmation(&query.spec, value)) {
                selected.push((query, result));
                if let Ok(leader) = query.leader(&self.topics) {
                    leaders.push(leader);
                }
            }
        }
        let read_at = self.executor.now();
        let is_confirmed = |leader: &Arc<Replica>| is_confirmed_after(leader, read_at);

        // Wait until the followers have confirmed every leader, or this node has the controller's latest metadata.
        let deadline = read_at.after(timeout);
        let all_confirmed = || leaders.iter().all(is_confirmed);
        let wait = self.controller.wait_for_confirmation(&self.executor, deadline, &all_confirmed).await;

        for (query, result) in selected {
            match query.leader(&self.topics) {
                Ok(leader) if wait == ConfirmationWait::MetadataCurrent || is_confirmed(&leader) => {}
                Ok(leader) => {
                    *result = Err(Error::Other(OtherError::OffsetNotAvailable {
                        partition: leader.partition().name().clone(),
                    }));
                }
                Err(error) => *result = Err(error),
            }
        }
    }
}

/// Returns whether the followers have shown that `leader` still led its partition after `read_at`.
fn is_confirmed_after(leader: &Replica, read_at: MonotonicTime) -> bool {
    // The result is the earliest of `limit` and the times at which each electable follower last followed this leader.
    // Set no limit, so that a leader without such followers, which nobody can replace, is always confirmed.
    let limit = MonotonicTime(u64::MAX);
    let Some(confirmed_at) = leader.leadership_confirmed_at(limit) else { return false };
    // Two equal clock readings do not show which event came first, so the confirmation must be strictly later.
    confirmed_at > read_at
}

/// Returns how long a read waits for the confirmation of this node's leadership.
///
/// A follower's fetch proves only that the follower still accepted this node as its leader when this node sent the
/// previous response. An idle follower may therefore need two long polls to confirm the leadership at the time of a
/// read.
fn confirmation_timeout(cluster: &ClusterConfig) -> Duration {
    let timeout = cluster.max_fetch_wait.saturating_mul(2).saturating_add(CONFIRMATION_MARGIN);
    timeout.min(cluster.request_timeout / 2)
}

fn find_offset(partition: &Partition, spec: OffsetSpec, isolation: IsolationLevel) -> Result<Offset> {
    // Read the end before searching, so that records that become visible during the search are not skipped.
    let end = match isolation {
        IsolationLevel::ReadCommitted => partition.last_stable_offset(),
        IsolationLevel::ReadUncommitted => partition.high_watermark(),
    };
    let start = partition.log_start_offset();
    // Never return an end below the start. During deletion, the log start offset advances before the high watermark and
    // last stable offset do.
    let end = end.max(start);
    match spec {
        OffsetSpec::Earliest => Ok(start),
        OffsetSpec::Latest => Ok(end),
        OffsetSpec::PendingUpload => Ok(partition.tiered_log().pending_upload_offset()),
        OffsetSpec::StartUpload => {
            partition.tier().set_due_offset(end);
            Ok(partition.tiered_log().pending_upload_offset())
        }
        OffsetSpec::Time(time) => match partition.offset_for_timestamp_with(time, isolation)? {
            Some(found) => Ok(found.offset),
            None => Ok(end),
        },
    }
}

/// Returns `true` if `error` says that a position is not in the leader's log. The log of a later leader may have it.
pub(crate) fn is_beyond_log(error: &Error) -> bool {
    match error {
        Error::OffsetOutOfRange { requested, log_end_offset, .. } => requested > log_end_offset,
        Error::LogTruncation { .. } => true,
        _ => false,
    }
}
