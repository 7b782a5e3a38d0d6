//! The leader's side of the followers' fetch sessions (KIP-227). A session remembers the follower's partitions, so that
//! requests and responses contain only those that changed.
//!
//! A fetch is served in four steps:
//!
//! 1. The follower's fetch position for each partition in the request is passed to the local replica.
//! 2. The fetch waits until a replica has something to send. That replica adds its partition id to the `changed` queue
//!    of the [`SessionLink`], which is the part of the session that the replicas share. A follower that has a new
//!    position to report ends the wait with a separate *interrupt* request.
//! 3. The queued partitions are read, from memory or by the workers. A partition may be postponed if a reassignment
//!    throttles it, or if it is catching up and the response has reached its [`CatchUpLimit`].
//! 4. Once there is something to send, the response waits briefly for the reads that are expected to be fast. The other
//!    reads outlive the fetch: the session keeps them, and their results go into a later response. A kept read is
//!    cancelled if the follower changes that partition's position, and dropped if no fetch arrives for a few seconds.
//!
//! A follower is *catching up* on a partition if it lacks committed records, and no commit waits for it.
//!
//! An *offset update* is a response that has only offsets, such as a new high watermark. Every commit causes one. The
//! session delays these updates for a while, because a response with the partition's next records would carry the same
//! offsets. If the session responded at once, the follower would have no fetch waiting when a synchronous producer
//! sends its next batch, and that batch would take two round trips.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use super::catch_up::CatchUpLimit;
use super::messages::{decode_fetch, encode_response, require};
use super::registry::Registry;
use crate::clock::MonotonicTime;
use crate::cluster::replica::{
    ClusterReplica, PartitionFetch, PartitionResponse, ReadPriority, Response, ResponseLimits, SessionLink, WorkQueue,
};
use crate::cluster::replication::FetchDecision;
use crate::cluster::rpc::consumer_sessions::next_epoch;
use crate::cluster::rpc::session_reads::{FinishedRead, KeptReads, SessionReads};
use crate::config::ClusterConfig;
use crate::error::{Error, OtherError, Result};
use crate::ids::{NodeEpoch, PartitionId};
use crate::partition::RawFetch;
use crate::protocol::{FetchRequest, FetchResponse, FetchableTopicResponse, group_by_topic};
use crate::runtime::executor::{Executor, race};
use crate::runtime::next_deadline::earlier;
use crate::runtime::throttle::Throttle;
use crate::types::NodeId;
use crate::util::collections::SortedMap;
use crate::util::mutants;
use crate::util::sync::{Mutex, Notify};

/// The size limit of a response, which may be exceeded by one batch. Kafka: `replica.fetch.response.max.bytes`.
pub(super) const MAX_RESPONSE_BYTES: u32 = 8 << 20;
/// The size limit of one partition's records in a response, unless the [`CatchUpLimit`] adapts it to the link.
const MAX_IN_SYNC_BYTES: usize = 1 << 20;
/// A throttled partition is checked again after at most this time, because its rate may have been raised.
const MAX_THROTTLE_WAIT: Duration = Duration::from_secs(1);
/// The time for which offset updates are collected if consumers read from followers, and so wait for them.
const SHORT_UPDATE_DELAY: Duration = Duration::from_millis(10);
/// The time for which offset updates are collected if consumers read only from leaders. Most partitions get their next
/// batch within this time, and then need no separate response for the offsets.
const LONG_UPDATE_DELAY: Duration = Duration::from_millis(40);

type Reads = SessionReads<PartitionId, Draft>;
type Responses = Vec<(PartitionId, Result<PartitionResponse>)>;

/// A response whose records are being read.
struct Draft {
    fetch: PartitionFetch,
    response: PartitionResponse,
}

/// Serves the followers' fetches. Each registered node has at most one session.
pub(crate) struct FetchSessions {
    executor: Arc<Executor>,
    registry: Arc<Registry>,
    state: Mutex<State>,
    throttle: Arc<Mutex<Throttle>>,
    offset_update_delay: Duration,
}

#[derive(Default)]
struct State {
    node_epochs: SortedMap<NodeId, NodeEpoch>,
    configured_rates: SortedMap<NodeId, u64>,
    sessions: SortedMap<NodeId, Arc<Session>>,
}

impl FetchSessions {
    pub(super) fn new(executor: Arc<Executor>, registry: Arc<Registry>, config: &ClusterConfig) -> Self {
        let offset_update_delay = if config.fetch_from_followers { SHORT_UPDATE_DELAY } else { LONG_UPDATE_DELAY };
        Self { executor, registry, state: Mutex::default(), throttle: Arc::default(), offset_update_delay }
    }

    /// Sets the nodes that may fetch, and their latest known epochs.
    pub(super) fn set_node_epochs(&self, node_epochs: SortedMap<NodeId, NodeEpoch>) {
        let mut state = self.state.lock();
        state.sessions.retain(|node, _| node_epochs.contains_key(node));
        state.node_epochs = node_epochs;
    }

    /// Sets each follower's limit in bytes per second, for the reassignments that have no throttle of their own.
    pub(super) fn set_configured_rates(&self, rates: SortedMap<NodeId, u64>) {
        self.state.lock().configured_rates = rates;
    }

    fn configured_rate(&self, follower: NodeId) -> Option<NonZeroU64> {
        let rate = *self.state.lock().configured_rates.get(&follower)?;
        // Kafka allows a rate of zero.
        NonZeroU64::new(rate.max(1))
    }

    /// Records the follower's positions, and responds when there is something to send or the wait is over.
    pub(crate) async fn fetch(&self, from: NodeId, request: FetchRequest) -> Result<FetchResponse> {
        let sender_state = request.replica_state.as_ref().filter(|state| state.replica_id == from);
        let replica = require(sender_state, "replica id")?;
        let node_epoch = require(replica.replica_epoch, "node epoch")?;
        let fetches = decode_fetches(&request)?;
        let session = self.find_or_create(from, node_epoch, &request)?;
        let previous_response_at = session.begin_fetch(request.session_epoch)?;
        let mut reads = session.reads.lock().resume(request.max_bytes.clamp(1, MAX_RESPONSE_BYTES) as usize);
        let mut responses = Responses::new();
        // The partitions that the previous response postponed go first.
        session.link.changed.prepend(session.catching_up.drain());
        self.update_partitions(&session.link, &request, fetches, &mut reads, &mut responses);
        // The follower built this request after it received the previous response, and removed any partition that it
        // had stopped following. It therefore still followed the remaining partitions when that response was sent.
        // Record that time, which the replicas use to confirm that they were still the leaders then.
        if let Some(time) = previous_response_at {
            session.link.record_following(time);
            session.catch_up_limit.lock().renew(self.executor.now().since(time));
        }
        self.wait_for_responses(&session, &request, &mut reads, &mut responses).await?;
        // The partitions that have missed this response come first in the next, so that none can starve. Queueing them
        // also starts their reads again, in case the kept reads are dropped before the next fetch.
        session.link.changed.prepend(reads.keys());
        *session.reads.lock() = reads.keep(&self.executor);
        let records = responses.iter().filter_map(|(_, response)| Some(response.as_ref().ok()?.records.len()));
        session.catch_up_limit.lock().record_response(records.sum());
        session.end_fetch(request.session_epoch, self.executor.now());
        Ok(encode_responses(session.id, responses))
    }

    /// Returns the time of the latest response that `follower` is known to have received.
    pub(super) fn followed_at(&self, follower: NodeId) -> Option<MonotonicTime> {
        self.state.lock().sessions.get(&follower)?.link.followed_at()
    }

    /// Makes the fetch with this session id and epoch return without further waiting. This works even if the interrupt
    /// arrives before the fetch.
    pub(crate) fn interrupt(&self, from: NodeId, session_id: i32, session_epoch: i32) {
        let state = self.state.lock();
        if let Some(session) = state.sessions.get(&from)
            && session.id == session_id
        {
            session.interrupt(session_epoch);
        }
    }

    /// Returns the session that `request` names. A request with session epoch 0 instead creates a session, which
    /// replaces the follower's previous one.
    fn find_or_create(&self, from: NodeId, node_epoch: NodeEpoch, request: &FetchRequest) -> Result<Arc<Session>> {
        let mut state = self.state.lock();
        let current = state.sessions.get(&from);
        let has_current_epoch = state.node_epochs.get(&from).is_some_and(|registered| node_epoch >= *registered);
        if !has_current_epoch {
            return Err(Error::Other(OtherError::StaleNodeEpoch { node: from }));
        }
        if request.session_epoch != 0 {
            let Some(session) = current else { return Err(Error::Other(OtherError::InvalidFetchSession)) };
            if session.id != request.session_id || session.link.node_epoch != node_epoch {
                return Err(Error::Other(OtherError::InvalidFetchSession));
            }
            return Ok(Arc::clone(session));
        }
        let session = Arc::new(Session {
            id: current.and_then(|session| session.id.checked_add(1)).unwrap_or(1),
            link: SessionLink::new(from, node_epoch),
            progress: Mutex::new(Progress {
                next_epoch: Some(0),
                updates_due_at: Some(MonotonicTime::default()),
                ..Progress::default()
            }),
            interrupted: Notify::default(),
            throttled: WorkQueue::default(),
            catching_up: WorkQueue::default(),
            catch_up_limit: Arc::new(Mutex::new(CatchUpLimit::new())),
            reads: Mutex::default(),
        });
        let replaced = state.sessions.insert(from, Arc::clone(&session));
        if let Some(replaced) = replaced {
            replaced.close();
        }
        Ok(session)
    }

    /// Applies the request's changes to the session, and adds the errors to `responses`.
    fn update_partitions(
        &self,
        link: &Arc<SessionLink>,
        request: &FetchRequest,
        fetches: Vec<(PartitionId, PartitionFetch)>,
        reads: &mut Reads,
        responses: &mut Responses,
    ) {
        // The follower takes every response as the answer to its latest fetch of that partition. If the request changes
        // or removes a partition, a read from its earlier position must therefore be cancelled.
        let mut cancel_read = |id| {
            if reads.contains(id) {
                reads.cancel_if(|other, _| other == id);
            }
        };
        for topic in &request.forgotten_topics_data {
            for id in topic.partitions.iter().map(|index| PartitionId::new(topic.topic_id, *index)) {
                cancel_read(id);
                if let Some(replica) = self.registry.get(id) {
                    replica.as_leader().forget(link.follower);
                }
            }
        }
        for (id, fetch) in fetches {
            cancel_read(id);
            let result = self.replica(id).and_then(|replica| replica.as_leader().on_fetch(link, fetch));
            if let Err(error) = result {
                responses.push((id, Err(error)));
            }
        }
    }

    /// Adds the partitions that change to `responses`, until it is time to respond.
    async fn wait_for_responses(
        &self,
        session: &Session,
        request: &FetchRequest,
        reads: &mut Reads,
        responses: &mut Responses,
    ) -> Result<()> {
        let deadline = self.executor.now().after(request.max_wait);
        let is_interrupted = || session.is_interrupted(request.session_epoch);
        loop {
            let now = self.executor.now();
            session.resume_throttled(now);
            session.release_offset_updates(now, self.offset_update_delay);
            self.collect_reads(session, reads, responses)?;
            self.serve_changed(session, reads, responses);
            // A partition that has reached the `CatchUpLimit` can continue only in the next fetch, which renews the
            // limit. Respond now, so that the follower sends that fetch.
            let has_postponed = !session.catching_up.is_empty();
            if !responses.is_empty() || has_postponed || is_interrupted() || now >= deadline {
                reads.wait_for_fast(&self.executor).await;
                return self.collect_reads(session, reads, responses);
            }
            let Progress { resume_at, updates_due_at, .. } = *session.progress.lock();
            let wake_at = earlier(resume_at, updates_due_at).unwrap_or(deadline).min(deadline);
            let has_work = race(session.link.changed.ready(), reads.wait_for_any());
            let interrupted = session.interrupted.until_true(is_interrupted);
            let woken = race(has_work, interrupted);
            // The first offset update must end the wait, so that the next iteration starts the delay. Once the delay
            // runs, `wake_at` covers it, and further updates need not wake this task.
            let is_delaying_updates = updates_due_at.is_some();
            if is_delaying_updates {
                self.executor.timeout_at(wake_at, woken).await;
            } else {
                self.executor.timeout_at(wake_at, race(woken, session.link.offset_updates.ready())).await;
            }
        }
    }

    /// Adds the finished reads to `responses`. Fails if the follower has started a new session meanwhile, because the
    /// replicas then hold the positions of the new session.
    fn collect_reads(&self, session: &Session, reads: &mut Reads, responses: &mut Responses) -> Result<()> {
        session.check_open()?;
        for FinishedRead { key: id, query: Draft { fetch, mut response }, result } in reads.take_finished() {
            // A read has no result if it has given up, for example because other reads had used up a limit. Try it
            // again.
            let Some(result) = result else {
                session.link.changed.push(id);
                continue;
            };
            let completed = result.and_then(|fetched| {
                match response.summary.decision {
                    FetchDecision::OutOfRange => response.producer_snapshot = Some(fetched.records),
                    _ => response.records = fetched.records,
                }
                self.replica(id)?.as_leader().complete_response(session.link.follower, &fetch, response)
            });
            responses.push((id, completed));
        }
        Ok(())
    }

    /// Responds to the partitions that changed, or starts to read them.
    fn serve_changed(&self, session: &Session, reads: &mut Reads, responses: &mut Responses) {
        if !reads.has_room() {
            return;
        }
        let follower = session.link.follower;
        let default_throttle = self.configured_rate(follower);
        let changed = session.link.changed.take_all();
        responses.reserve(changed.len());
        for id in changed {
            // The partition already has a read, possibly from an earlier fetch, which `collect_reads` will answer with.
            if reads.contains(id) {
                continue;
            }
            let replica = match self.replica(id) {
                Ok(replica) => replica,
                Err(error) => {
                    responses.push((id, Err(error)));
                    continue;
                }
            };
            let limits = ResponseLimits { max_cached_bytes: reads.room_for_cached(), default_throttle };
            match replica.as_leader().respond(follower, limits) {
                Ok(None) => {}
                Ok(Some(Response::Complete(response))) => {
                    reads.record_cached(response.records.len());
                    responses.push((id, Ok(response)));
                }
                Ok(Some(Response::NeedsRead { fetch, response, priority })) => {
                    self.start_read(session, replica, Draft { fetch, response }, priority, reads);
                }
                Err(error) => responses.push((id, Err(error))),
            }
        }
    }

    /// Passes the read for a response to a worker, or postpones it if the follower has reached a limit.
    fn start_read(
        &self,
        session: &Session,
        replica: Arc<ClusterReplica>,
        draft: Draft,
        priority: ReadPriority,
        reads: &mut Reads,
    ) {
        let id = replica.id();
        let fetch = draft.fetch;
        let summary = draft.response.summary;
        let queue = Arc::clone(replica.io().follower_reads(fetch.position.offset, summary.high_watermark));
        // Instead of records, read the producer state with which the follower can restart at the log start offset.
        if summary.decision == FetchDecision::OutOfRange {
            reads.start(id, draft, &queue, move |_| {
                let snapshot =
                    replica.partition().replication().snapshot_for_restart(summary.log_start_offset).transpose()?;
                Some(snapshot.map(|records| RawFetch { records, ..RawFetch::default() }))
            });
            return;
        }
        let limit = priority.throttle.map(|rate| RateLimit {
            executor: Arc::clone(&self.executor),
            throttle: Arc::clone(&self.throttle),
            rate,
        });
        if let Some(resume_at) = limit.as_ref().and_then(RateLimit::paused_until) {
            session.postpone(id, resume_at);
            return;
        }
        let read = move |max_bytes| match limit {
            Some(limit) => limit.read(&replica, &fetch, max_bytes),
            None => Some(replica.as_leader().read_for(&fetch, max_bytes)),
        };
        if !priority.is_catching_up {
            reads.start(id, draft, &queue, move |max_bytes| read(max_bytes.min(MAX_IN_SYNC_BYTES)));
        } else if session.catch_up_limit.lock().remaining() == 0 {
            session.catching_up.push(id);
        } else {
            let catch_up_limit = Arc::clone(&session.catch_up_limit);
            reads.start(id, draft, &queue, move |max_bytes| read_within(&catch_up_limit, max_bytes, read));
        }
    }

    fn replica(&self, id: PartitionId) -> Result<Arc<ClusterReplica>> {
        self.registry.get(id).ok_or(Error::Other(OtherError::UnknownTopicId { id: id.topic_id }))
    }
}

fn decode_fetches(request: &FetchRequest) -> Result<Vec<(PartitionId, PartitionFetch)>> {
    let mut fetches = Vec::new();
    for topic in &request.topics {
        fetches.reserve(topic.partitions.len());
        for fetch in &topic.partitions {
            let id = PartitionId::new(topic.topic_id, fetch.partition);
            fetches.push((id, decode_fetch(fetch)?));
        }
    }
    Ok(fetches)
}

fn encode_responses(session_id: i32, responses: Responses) -> FetchResponse {
    let partitions = responses.into_iter().map(|(id, response)| (id.topic_id, encode_response(id.index, response)));
    let mut topics = Vec::new();
    for (topic_id, partitions) in group_by_topic(partitions) {
        topics.push(FetchableTopicResponse { topic_id, partitions, ..Default::default() });
    }
    FetchResponse { session_id, responses: topics, ..FetchResponse::default() }
}

/// Calls `read` with as much of `max_bytes` as `limit` allows. Returns `None` if other reads have used that up.
fn read_within(
    limit: &Mutex<CatchUpLimit>,
    max_bytes: usize,
    read: impl FnOnce(usize) -> Option<Result<RawFetch>>,
) -> Option<Result<RawFetch>> {
    let remaining = limit.lock().remaining();
    if remaining == 0 {
        return None;
    }
    let result = read(max_bytes.min(remaining))?;
    if let Ok(fetched) = &result {
        limit.lock().record_read(fetched.records.len());
    }
    Some(result)
}

/// The rate limit for reading one partition during a reassignment. All partitions count their bytes in the same
/// `throttle`, whose *allowance* is the number of bytes that may be sent now.
struct RateLimit {
    executor: Arc<Executor>,
    throttle: Arc<Mutex<Throttle>>,
    rate: NonZeroU64,
}

impl RateLimit {
    /// Returns the time of the next attempt, if nothing may be sent now.
    fn paused_until(&self) -> Option<MonotonicTime> {
        let now = self.executor.now();
        let throttle = self.throttle.lock();
        if throttle.allowance(self.rate, now) > 0 {
            return None;
        }
        Some(throttle.empty_at(self.rate).min(now.after(MAX_THROTTLE_WAIT)))
    }

    /// Reads as much as the rate allows. Returns `None` if other reads have used up the allowance.
    fn read(&self, replica: &ClusterReplica, fetch: &PartitionFetch, max_bytes: usize) -> Option<Result<RawFetch>> {
        let allowance = self.throttle.lock().allowance(self.rate, self.executor.now());
        if allowance == 0 {
            return None;
        }
        let result = replica.as_leader().read_for(fetch, max_bytes.min(allowance));
        if let Ok(fetched) = &result {
            self.throttle.lock().record(fetched.records.len() as u64, self.rate, self.executor.now());
        }
        Some(result)
    }
}

/// One follower's fetch session, which admits its fetches one at a time and in session epoch order. The replicas store
/// the state of the individual partitions.
struct Session {
    id: i32,
    link: Arc<SessionLink>,
    progress: Mutex<Progress>,
    interrupted: Notify,
    /// The partitions that wait for the throttle.
    throttled: WorkQueue,
    /// The partitions that wait for the next response, because of `catch_up_limit`.
    catching_up: WorkQueue,
    catch_up_limit: Arc<Mutex<CatchUpLimit>>,
    reads: Mutex<KeptReads<PartitionId, Draft>>,
}

#[derive(Default)]
struct Progress {
    /// The session epoch that the next fetch must have, or `None` while a fetch is being served.
    next_epoch: Option<i32>,
    /// The session epoch of the fetch that must return without waiting. It starts at 0, so the first fetch never waits:
    /// the follower could not interrupt that fetch, because it does not know the session id yet.
    interrupted_epoch: i32,
    responded_at: Option<MonotonicTime>,
    is_closed: bool,
    /// The time at which the throttled partitions are read again.
    resume_at: Option<MonotonicTime>,
    /// The time at which the offset updates are sent. Those of the first fetch are due at once.
    updates_due_at: Option<MonotonicTime>,
}

impl Session {
    /// Checks the session epoch, and returns the time of the previous response.
    fn begin_fetch(&self, epoch: i32) -> Result<Option<MonotonicTime>> {
        let mut progress = self.progress.lock();
        if progress.next_epoch != Some(epoch) {
            return Err(Error::Other(OtherError::InvalidFetchSession));
        }
        progress.next_epoch = None;
        Ok(progress.responded_at)
    }

    fn end_fetch(&self, epoch: i32, now: MonotonicTime) {
        let mut progress = self.progress.lock();
        progress.next_epoch = Some(next_epoch(epoch));
        progress.responded_at = Some(now);
    }

    fn postpone(&self, id: PartitionId, until: MonotonicTime) {
        self.throttled.push(id);
        let mut progress = self.progress.lock();
        progress.resume_at = earlier(progress.resume_at, Some(until));
    }

    fn resume_throttled(&self, now: MonotonicTime) {
        let mut progress = self.progress.lock();
        let is_due = progress.resume_at.is_some_and(|time| time <= now);
        if !is_due {
            return;
        }
        progress.resume_at = None;
        drop(progress);
        for id in self.throttled.drain() {
            self.link.changed.push(id);
        }
    }

    /// Moves the offset updates to the `changed` queue once the oldest has waited for `delay`.
    fn release_offset_updates(&self, now: MonotonicTime, delay: Duration) {
        if self.link.offset_updates.is_empty() {
            self.progress.lock().updates_due_at = None;
            return;
        }
        let mut progress = self.progress.lock();
        let due_at = *progress.updates_due_at.get_or_insert(now.after(delay));
        if now < due_at {
            return;
        }
        progress.updates_due_at = None;
        drop(progress);
        for id in self.link.offset_updates.take_all() {
            mutants::inject!(CLUSTER_DROPS_OFFSET_UPDATES, continue);
            self.link.changed.push(id);
        }
    }

    fn interrupt(&self, epoch: i32) {
        self.progress.lock().interrupted_epoch = epoch;
        self.interrupted.notify();
    }

    fn is_interrupted(&self, epoch: i32) -> bool {
        let progress = self.progress.lock();
        progress.interrupted_epoch == epoch || progress.is_closed
    }

    fn close(&self) {
        self.progress.lock().is_closed = true;
        self.interrupted.notify();
    }

    fn check_open(&self) -> Result<()> {
        if self.progress.lock().is_closed { Err(Error::Other(OtherError::InvalidFetchSession)) } else { Ok(()) }
    }
}
