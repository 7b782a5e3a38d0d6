//! Serves the fetches of consumers on other nodes. A fetch that has nothing to return is *parked*: its response is
//! delayed until records arrive. A partition is read from its leader, or from an in-sync follower if the fetch asks for
//! that.
//!
//! Each consumer has a [`FetchSession`], which stores each partition in a numbered *slot*. A slot is *ready* if its
//! partition may have changed since it was last read.
//!
//! Unlike a Kafka client, the consumer receives records or an error only once for each position that it sends. The
//! partition is then *suspended*: it is not read until a request lists it again. The consumer therefore need not remove
//! a partition from the session while it still has that partition's records buffered.

use std::sync::Arc;
use std::task::Waker;

use super::consumer_sessions::{ConsumerRead, FetchSession, SessionCache, TopicKey};
use super::session_reads::{FinishedRead, SessionReads};
use crate::clock::MonotonicTime;
use crate::directory::leader::is_routing_error;
use crate::directory::local_topics::LocalTopics;
use crate::directory::replica::Replica;
use crate::error::{Error, OtherError, Result};
use crate::node::fetch::read_service::{FetchSpec, PartitionQuery, ReadService};
use crate::partition::{RawFetch, ReadOptions};
use crate::protocol::{
    AbortedTransaction, FetchPartition, FetchPartitionData, FetchRequest, FetchResponse, FetchableTopicResponse,
};
use crate::runtime::environment::Environment;
use crate::runtime::executor::{Executor, race};
use crate::segment::AbortedRange;
use crate::types::{NodeId, Offset, TopicId};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Mutex;

pub(crate) const MAX_PARTITIONS_PER_REQUEST: usize = 100_000;
/// The size limit of a response, which its last batch can exceed. Kafka: `fetch.max.bytes`.
pub(crate) const MAX_FETCH_BYTES: usize = 16 << 20;
/// The maximum number of waiting fetches from one node. It exceeds the router's limit on outstanding calls, so it is
/// reached only if the node has abandoned some fetches.
const MAX_PARKED_PER_CLIENT: usize = 300;

/// Serves the fetches of consumers.
pub(crate) struct FetchService {
    executor: Arc<Executor>,
    topics: Arc<LocalTopics>,
    sessions: SessionCache,
    parked: ParkedFetches,
}

impl FetchService {
    pub(crate) fn new(env: &Environment, reads: &ReadService) -> Self {
        Self {
            executor: Arc::clone(reads.executor()),
            topics: Arc::clone(reads.topics()),
            sessions: SessionCache::new(env, reads.executor(), reads.topics()),
            parked: ParkedFetches::default(),
        }
    }

    /// Reads the partitions of the request's session, waiting up to `request.max_wait` for a result.
    pub(crate) async fn fetch(&self, client: NodeId, mut request: FetchRequest) -> Result<FetchResponse> {
        let deadline = self.executor.now().after(request.max_wait);
        let owner = client.0.to_be_bytes();
        let Ok(mut session) = self.sessions.begin(&owner, TopicKey::Id, &mut request) else {
            return Err(Error::Other(OtherError::InvalidFetchSession));
        };
        let mut reads = session.reads.resume((request.max_bytes as usize).clamp(1, MAX_FETCH_BYTES));
        // Cancel the reads left by the previous request whose partitions this request has changed or removed.
        reads.cancel_if(|slot, read| requested_read(&mut session, slot, &request) != Some(*read));
        let mut fetch =
            Fetch { service: self, request, session, reads, results: Vec::new(), included: SortedSet::new() };
        fetch.advance();
        if fetch.results.is_empty() && !fetch.request.max_wait.is_zero() {
            let parked = self.parked.park(client, fetch.session.waker());
            while fetch.results.is_empty() && !parked.is_evicted() && self.executor.now() < deadline {
                race(fetch.reads.wait_for_any(), fetch.session.wait(deadline)).await;
                fetch.advance();
            }
        }
        Ok(fetch.finish().await)
    }
}

/// A request that is being served.
struct Fetch<'a> {
    service: &'a FetchService,
    request: FetchRequest,
    session: FetchSession,
    reads: SessionReads<usize, ConsumerRead>,
    results: Vec<FetchableTopicResponse>,
    /// The slots that `results` covers.
    included: SortedSet<usize>,
}

impl Fetch<'_> {
    /// Collects the finished reads, and starts to read the ready partitions unless the size limit is reached (KIP-74).
    fn advance(&mut self) {
        self.collect_reads();
        let now = self.service.executor.running_time();
        for slot in self.session.take_ready() {
            // Leave the slot for later if the response is full, or if the slot is being read or has a result already.
            if !self.reads.has_room() || self.reads.contains(slot) || self.included.contains(&slot) {
                self.session.mark_ready(slot);
                continue;
            }
            let Some(read) = requested_read(&mut self.session, slot, &self.request) else { continue };
            let immediate_result = self.read_or_queue(slot, read, now).transpose();
            if let Some(result) = immediate_result {
                self.on_result(slot, &read.query, result);
            }
        }
    }

    /// Returns the result if it needs no disk access, and otherwise passes the read to a worker.
    fn read_or_queue(&mut self, slot: usize, read: ConsumerRead, now: MonotonicTime) -> Result<Option<RawFetch>> {
        let topics = &self.service.topics;
        let FetchSpec { offset, last_epoch, max_bytes, .. } = read.query.spec;
        let options = ReadOptions::new().isolation_level(read.isolation);
        with_replica(&read.query, topics, |replica| {
            if let Some(fetched) = replica.partition().read_raw_at_end(offset, last_epoch, options)? {
                return Ok(Some(fetched));
            }
            // The leader keeps its most recent records in memory, for consumers that follow the end of the log. Only
            // requests that continue a session use them. A full request reads the stored records.
            let room = self.reads.room_for_cached();
            let is_incremental = self.request.session_epoch > 0;
            if is_incremental
                && room > 0
                && let Some(cluster) = replica.cluster()
                && let Some(cached) =
                    cluster.as_leader().read_cached(offset, last_epoch, options.max_bytes(max_bytes.min(room)))
            {
                self.reads.record_cached(cached.records.len());
                return Ok(Some(cached));
            }
            let topics = Arc::clone(topics);
            self.reads.start(slot, read, replica.io()?.consumer_reads(offset, now), move |room| {
                let options = options.max_bytes(max_bytes.min(room));
                Some(with_replica(&read.query, &topics, |replica| {
                    replica.partition().read_raw(offset, last_epoch, options)
                }))
            });
            Ok(None)
        })
    }

    fn collect_reads(&mut self) {
        for FinishedRead { key: slot, query: read, result } in self.reads.take_finished() {
            match result {
                Some(result) => self.on_result(slot, &read.query, result),
                // The worker skipped the read, because other reads had filled the response.
                None => self.session.mark_ready(slot),
            }
        }
    }

    fn on_result(&mut self, slot: usize, query: &PartitionQuery<FetchSpec>, result: Result<RawFetch>) {
        let Some(partition) = self.session.partition(slot) else { return };
        // A suspended partition is not read again until the consumer lists it with a new position.
        partition.is_suspended = needs_consumer_action(query, &result);
        let should_send = if partition.is_suspended {
            true
        } else if result.is_ok() {
            // There are no records, but the consumer may have asked for the offsets.
            partition.expects_result
        } else {
            // This is a routing error, such as `NotLeader`. Hold it back if the request can wait, because new metadata
            // may resolve it.
            partition.expects_result && self.request.max_wait.is_zero()
        };
        if result.is_ok() {
            partition.expects_result = false;
        }
        // Two changes do not mark the slot as ready: a follower can stop replicating, and the cause of an error can go
        // away. Check such a slot again later.
        if query.spec.from_follower || result.is_err() {
            self.session.recheck_later(slot);
        }
        if should_send {
            self.included.insert(slot);
            self.session.respond(slot, partition_data(query.partition, result), &mut self.results);
        }
    }

    /// Builds the response, and leaves the slow reads for the next request.
    async fn finish(mut self) -> FetchResponse {
        let FetchService { executor, sessions, .. } = self.service;
        self.reads.wait_for_fast(executor).await;
        self.collect_reads();
        // Without a session, an unfinished read cannot be kept for the next request, so wait for it. A partition whose
        // reads are always slow would otherwise never be served.
        while self.session.id().is_none() && self.reads.has_room() && !self.reads.is_empty() {
            self.reads.wait_for_any().await;
            self.collect_reads();
        }
        // Kept reads expire if the next request is late. Their slots must then be read again.
        for slot in self.reads.keys() {
            self.session.mark_ready(slot);
        }
        self.session.reads = self.reads.keep(executor);
        let session_id = sessions.finish(self.session);
        FetchResponse { session_id, responses: self.results, ..FetchResponse::default() }
    }
}

/// Returns `None` if the slot is free.
fn requested_read(session: &mut FetchSession, slot: usize, request: &FetchRequest) -> Option<ConsumerRead> {
    let partition = session.partition(slot)?;
    Some(ConsumerRead { query: to_query(partition.topic.id, &partition.request), isolation: request.isolation_level })
}

/// Calls `read` with the local replica, if that may serve the consumer.
fn with_replica<T>(
    query: &PartitionQuery<FetchSpec>,
    topics: &LocalTopics,
    read: impl FnOnce(&Replica) -> Result<T>,
) -> Result<T> {
    if query.spec.from_follower {
        let replica = follower(query, topics)?;
        read(&replica)
    } else {
        query.read(topics, read)
    }
}

fn to_query(topic_id: TopicId, partition: &FetchPartition) -> PartitionQuery<FetchSpec> {
    PartitionQuery {
        topic_id,
        partition: partition.partition,
        leader_epoch: partition.current_leader_epoch,
        spec: FetchSpec {
            offset: Offset::from_i64(partition.fetch_offset).unwrap_or(Offset::MAX),
            last_epoch: partition.last_fetched_epoch,
            from_follower: partition.from_follower,
            max_bytes: partition.partition_max_bytes as usize,
        },
    }
}

fn partition_data(partition_index: u32, result: Result<RawFetch>) -> FetchPartitionData {
    let empty = FetchPartitionData { partition_index, ..FetchPartitionData::default() };
    match result {
        Ok(fetched) => FetchPartitionData {
            high_watermark: Some(fetched.high_watermark),
            last_stable_offset: Some(fetched.last_stable_offset),
            log_start_offset: Some(fetched.log_start_offset),
            aborted_transactions: Some(fetched.aborted.into_iter().map(aborted_transaction).collect()),
            records: fetched.records,
            next_offset: Some(fetched.next_offset),
            last_fetched_epoch: fetched.leader_epoch,
            compacted_end: Some(fetched.compacted_end).filter(|end| *end > Offset::ZERO),
            ..empty
        },
        Err(error) => FetchPartitionData { error: Some(error), ..empty },
    }
}

const fn aborted_transaction(range: AbortedRange) -> AbortedTransaction {
    AbortedTransaction {
        producer_id: range.producer_id,
        first_offset: range.first_offset,
        last_offset: Some(range.last_offset),
    }
}

/// Returns the local replica if it is an in-sync follower that can serve consumers in the expected epoch.
fn follower(query: &PartitionQuery<FetchSpec>, topics: &LocalTopics) -> Result<Arc<Replica>> {
    let topic = topics.get_by_id(query.topic_id)?;
    let replica = topic.replica(query.partition)?;
    if !topic.route(query.partition)?.is_in_sync() {
        return Err(Error::NotLeader { partition: replica.partition().name().clone() });
    }
    replica.check_readable_follower(query.leader_epoch)?;
    Ok(Arc::clone(replica))
}

/// Returns whether the consumer can act on a result. Such a result suspends its partition.
///
/// [Routing errors](is_routing_error), such as `NotLeader`, do not count. They are resolved by a metadata change on the
/// consumer's node or on the serving node, and both nodes already watch for such changes. The exception is a fetch from
/// a follower, for which every error counts, because the consumer then fetches from the leader.
pub(crate) fn needs_consumer_action(query: &PartitionQuery<FetchSpec>, result: &Result<RawFetch>) -> bool {
    match result {
        Ok(fetched) => fetched.next_offset > query.spec.offset,
        Err(_) if query.spec.from_follower => true,
        // The consumer's node also calls this function, and must reach the same answer. It receives these errors as the
        // routing error `NodeUnavailable`.
        Err(Error::Closed { .. } | Error::Forked | Error::Locked { .. }) => false,
        Err(error) => !is_routing_error(error),
    }
}

/// The fetches that wait for records, like Kafka's fetch purgatory.
///
/// A consumer abandons its fetch when it seeks or is dropped. To keep such fetches from piling up, the
/// oldest one from a node is completed early when that node has too many.
#[derive(Default)]
struct ParkedFetches(Mutex<ParkedState>);

#[derive(Default)]
struct ParkedState {
    next_id: u64,
    wakers: SortedMap<(NodeId, u64), Waker>,
}

impl ParkedFetches {
    fn park(&self, client: NodeId, waker: Waker) -> ParkedFetch<'_> {
        let mut state = self.0.lock();
        let key = (client, state.next_id);
        state.next_id += 1;
        state.wakers.insert(key, waker);
        let mut newest_first = state.wakers.range((client, 0)..=key).rev();
        if let Some((&oldest_key, _)) = newest_first.nth(MAX_PARKED_PER_CLIENT) {
            let evicted = state.wakers.remove(&oldest_key);
            if let Some(waker) = evicted {
                waker.wake();
            }
        }
        ParkedFetch { fetches: self, key }
    }
}

struct ParkedFetch<'a> {
    fetches: &'a ParkedFetches,
    key: (NodeId, u64),
}

impl ParkedFetch<'_> {
    fn is_evicted(&self) -> bool {
        !self.fetches.0.lock().wakers.contains_key(&self.key)
    }
}

impl Drop for ParkedFetch<'_> {
    fn drop(&mut self) {
        self.fetches.0.lock().wakers.remove(&self.key);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn too_many_parked_fetches_evict_the_oldest_of_the_same_node() {
        let fetches = ParkedFetches::default();
        let park = |node| fetches.park(NodeId(node), Waker::noop().clone());
        let other = park(1);
        let oldest = park(2);
        let newer: Vec<_> = (0..MAX_PARKED_PER_CLIENT).map(|_| park(2)).collect();
        assert!(oldest.is_evicted() && !other.is_evicted() && !newer.iter().any(ParkedFetch::is_evicted));
        drop(other);
        drop(oldest);
        drop(newer);
        assert!(fetches.0.lock().wakers.is_empty());
    }
}
