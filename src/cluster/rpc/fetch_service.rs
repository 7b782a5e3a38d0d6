//! Reads batches for consumers on other nodes, and *parks* a fetch while there is nothing to return: it delays the
//! response until records arrive. As an in-sync follower, this node serves only the fetches that ask for a follower.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use crate::error::{ClusterError, Error, Result};
use crate::log::fetch::read_service::{FetchSpec, PartitionQuery, ReadService};
use crate::log::leader::is_routing_error;
use crate::log::manager::local_topics::LocalTopics;
use crate::log::replica::Replica;
use crate::log::runtime::executor::{Executor, current_waker};
use crate::partition::{RawFetch, ReadOptions};
use crate::types::{IsolationLevel, NodeId};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

pub(crate) const MAX_PARTITIONS_PER_REQUEST: usize = 100_000;
/// The size limit of a response, which its last batch can exceed. Kafka: `fetch.max.bytes`.
pub(crate) const MAX_FETCH_BYTES: usize = 4 << 20;
/// The maximum number of waiting fetches from one node. It exceeds the router's limit on outstanding calls, so it is
/// reached only if the node has abandoned some fetches.
const MAX_PARKED_PER_CLIENT: usize = 300;

/// The options that apply to all partitions of a fetch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchLimits {
    pub(crate) isolation: IsolationLevel,
    pub(crate) max_bytes: usize,
    pub(crate) max_wait: Duration,
}

/// Serves the fetches of consumers. Results are in the order of the queries.
pub(crate) struct FetchService {
    executor: Arc<Executor>,
    topics: Arc<LocalTopics>,
    parked: ParkedFetches,
}

impl FetchService {
    pub(crate) fn new(reads: &ReadService) -> Self {
        Self {
            executor: Arc::clone(reads.executor()),
            topics: Arc::clone(reads.topics()),
            parked: ParkedFetches::default(),
        }
    }

    /// Reads the partitions, waiting up to `limits.max_wait` for one of them to make progress or fail. Returns fewer
    /// results than queries if the size limit is reached.
    pub(crate) async fn fetch(
        &self,
        client: NodeId,
        queries: &[PartitionQuery<FetchSpec>],
        limits: FetchLimits,
    ) -> Vec<Result<RawFetch>> {
        let deadline = self.executor.now().after(limits.max_wait);
        let results = read(&self.topics, queries, limits);
        if limits.max_wait.is_zero() || has_progress_or_error(queries, &results) {
            return results;
        }
        let results = self.executor.timeout_at(deadline, self.parked.wait(client, &self.topics, queries, limits)).await;
        results.unwrap_or_else(|| read(&self.topics, queries, limits))
    }
}

/// Returns the local replica if it is an in-sync follower that can serve consumers in the expected epoch.
fn follower(query: &PartitionQuery<FetchSpec>, topics: &LocalTopics) -> Result<Arc<Replica>> {
    let topic = topics.get_by_id(query.topic_id)?;
    let replica = topic.replica(query.partition)?;
    if !topic.route(query.partition)?.is_in_sync() {
        return Err(Error::Cluster(ClusterError::NotLeader { partition: replica.partition().name().clone() }));
    }
    replica.check_readable_follower(query.leader_epoch)?;
    Ok(Arc::clone(replica))
}

/// Reads the partitions in order until the size limit is reached (KIP-74).
fn read(topics: &LocalTopics, queries: &[PartitionQuery<FetchSpec>], limits: FetchLimits) -> Vec<Result<RawFetch>> {
    let mut remaining = limits.max_bytes.clamp(1, MAX_FETCH_BYTES);
    let mut results = Vec::new();
    for query in queries {
        let FetchSpec { offset, last_epoch, max_bytes, from_follower } = query.spec;
        let options = ReadOptions::new().isolation_level(limits.isolation).max_bytes(max_bytes.min(remaining));
        let read = |replica: &Replica| replica.partition().read_raw(offset, last_epoch, options);
        let result = if from_follower {
            follower(query, topics).and_then(|replica| read(&replica))
        } else {
            query.read(topics, read)
        };
        if let Ok(fetched) = &result {
            remaining = remaining.saturating_sub(fetched.records.len());
        }
        results.push(result);
        if remaining == 0 {
            break;
        }
    }
    results
}

/// Returns whether the consumer can act on any of the results.
///
/// [Routing errors](is_routing_error), such as `NotLeader`, do not count. They are resolved by a metadata change on the
/// consumer's node or on the serving node, and both nodes already watch for such changes. The exception is a fetch from
/// a follower, for which every error counts, because the consumer then fetches from the leader.
pub(crate) fn has_progress_or_error(queries: &[PartitionQuery<FetchSpec>], results: &[Result<RawFetch>]) -> bool {
    queries.iter().zip(results).any(|(query, result)| match result {
        Ok(fetched) => fetched.next_offset > query.spec.offset,
        Err(error) => query.spec.from_follower || !is_routing_error(error),
    })
}

/// The fetches that wait for records, like Kafka's fetch purgatory.
///
/// A consumer abandons its fetch without notice when it seeks or is dropped. To keep such fetches from piling up, the
/// oldest one from a node is completed early when that node has too many.
#[derive(Default)]
struct ParkedFetches(Mutex<ParkedState>);

#[derive(Default)]
struct ParkedState {
    next_id: u64,
    wakers: SortedMap<(NodeId, u64), Waker>,
}

impl ParkedFetches {
    /// Reads again after every change until a partition makes progress or fails.
    async fn wait(
        &self,
        client: NodeId,
        topics: &LocalTopics,
        queries: &[PartitionQuery<FetchSpec>],
        limits: FetchLimits,
    ) -> Vec<Result<RawFetch>> {
        let waker = current_waker().await;
        let parked = self.park(client, waker.clone());
        let mut subscribed_version = None;
        let mut replica_subscriptions = Vec::new();
        let _topics_subscription = topics.changed().subscribe(waker.clone());
        poll_fn(|_| {
            // The replicas may have been replaced whenever the topics change.
            let version = topics.version();
            if subscribed_version != Some(version) {
                subscribed_version = Some(version);
                replica_subscriptions.clear();
                for query in queries {
                    if let Ok(replica) = query.replica(topics) {
                        replica_subscriptions.push(replica.changed().subscribe(waker.clone()));
                    }
                }
            }
            let results = read(topics, queries, limits);
            if has_progress_or_error(queries, &results) || parked.is_evicted() {
                Poll::Ready(results)
            } else {
                Poll::Pending
            }
        })
        .await
    }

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
